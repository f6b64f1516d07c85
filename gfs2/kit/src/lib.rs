//! Shared support for GFS2 tests: file-backed disks, tree listings, a tree that uses every feature, and corruption.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests have files")]

mod corruption;
mod disk;
mod fixture;
mod fuzz;
mod listing;
mod populate;
#[cfg(test)]
mod repair_tests;
#[cfg(test)]
mod tests;

pub use corruption::CorruptedImage;
pub use disk::FileDisk;
pub use fixture::{FsFixture, run_fsck};
pub use fuzz::fuzz;
pub use listing::{ListingLine, list_tree};
pub use populate::fill;
