//! Creates GFS2 file systems that a stock kernel can mount.
//!
//! ```text
//!   │ superblock │ group with journal 0 │ group with journal 1 │ ... │ group: system files, root │ group │ ...
//! ```
//!
//! [`Plan::new`] computes the layout without reading the disk, and [`Plan::write`] writes it. The superblock is written last, so
//! an interrupted run leaves no file system.

mod directory;
mod options;
mod plan;
#[cfg(test)]
mod tests;
mod tree;
mod write;

pub use options::{JOURNALS_MAX, Options, Refused};
pub use plan::Plan;
pub use write::Step;
