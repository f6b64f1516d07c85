//! Shared support for GFS2 tests: file-backed disks, tree listings, a tree that uses every feature, and corruption.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests have files")]

mod damage;
mod disk;
mod fill;
mod hostile;
#[cfg(test)]
mod repairs;
mod specimen;
#[cfg(test)]
mod tests;
mod tree;

pub use damage::Damage;
pub use disk::FileDisk;
pub use fill::fill;
pub use hostile::fuzz;
pub use specimen::{Specimen, mend};
pub use tree::{Line, tree};
