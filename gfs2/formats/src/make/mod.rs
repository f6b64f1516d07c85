//! Creates GFS2 file systems that a stock kernel can mount.
//!
//! ```text
//!   │ superblock │ group with journal 0 │ group with journal 1 │ ... │ group: system files, root │ group │ ...
//! ```
//!
//! [`MkfsPlan::new`] computes the layout without reading the disk, and [`MkfsPlan::write`] writes it. The superblock is written last, so
//! an interrupted run leaves no file system.

mod directory;
mod options;
mod plan;
mod pointer_tree;
#[cfg(test)]
mod tests;
mod write;

pub use options::{JOURNALS_MAX, MkfsError, MkfsOptions};
pub use plan::MkfsPlan;
pub use write::MkfsProgress;
