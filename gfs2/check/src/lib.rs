//! Checks a GFS2 file system: every structure, every reference, every count.
//!
//! ```text
//!   superblock ─▶ groups and their bitmaps ─▶ every inode that has a name ─▶ those that have none ─▶ bitmaps, totals, journals
//! ```
//!
//! It only reads. What it needs in memory is twice the bitmaps, and a line for each inode. A journal with something to replay is a fault
//! of its own, and others may follow from it: whoever wants to know about the file system as it will be replays it first, on an
//! [`gfs2_ondisk::Overlay`] if the disk is to stay as it is.
//!
//! A file system without faults is one that a stock kernel mounts and goes on with; what a kernel leaves behind when it is cut off
//! (inodes that are unlinked and still there) is told, and is no fault.

mod attributes;
mod directory;
mod inode;
mod journals;
mod map;
#[cfg(test)]
mod tests;
mod totals;
mod walk;

use std::collections::BTreeMap;

use gfs2_journal::Trouble;
use gfs2_ondisk::{Disk, Fault, Owner};

pub use journals::judge_journal;

/// Faults that are kept; of more, only the number is.
pub const FAULTS_MAX: usize = 1000;

/// What was found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// What is wrong, up to [`FAULTS_MAX`].
    pub faults: Vec<Fault>,
    /// How many more there are.
    pub more: u64,
    /// Inodes.
    pub inodes: u64,
    /// Inodes without a name that are still to be freed, as the next mount does.
    pub unlinked: Vec<u64>,
    /// Journals, by their numbers, that have something to replay.
    pub dirty: Vec<usize>,
    /// Blocks that each user and each group has, without the file system's own files.
    pub usage: BTreeMap<Owner, u64>,
}

impl Report {
    /// Whether nothing is wrong.
    pub fn is_clean(&self) -> bool {
        self.faults.is_empty()
    }

    fn add(&mut self, faults: impl IntoIterator<Item = Fault>) {
        for fault in faults {
            match self.faults.len() < FAULTS_MAX {
                true => self.faults.push(fault),
                false => self.more += 1,
            }
        }
    }
}

/// Checks the file system on `disk`. Fails where the disk cannot be read, and where there is no GFS2 to begin with.
pub fn check(disk: &mut dyn Disk) -> Result<Report, Trouble> {
    walk::Walk::new(disk)?.run()
}
