//! Checks every structure, reference and count of a GFS2 file system.
//!
//! ```text
//!   superblock ─▶ resource groups and their bitmaps ─▶ linked inodes ─▶ unlinked inodes ─▶ bitmaps, totals, journals
//! ```
//!
//! The check is read-only. It needs memory for two compressed copies of the bitmaps and one record per inode. A journal that needs replay is
//! itself a fault, and may cause other faults. To check the state after recovery, replay the journal first. If the disk must not
//! change, replay the journal on a [`crate::ondisk::Overlay`].
//!
//! A stock kernel can mount and use a file system that has no faults. Unlinked inodes that a crashed kernel left allocated are
//! reported, but are not faults.

mod bitmaps;
mod directory;
mod inode;
mod journals;
#[cfg(test)]
mod tests;
mod totals;
mod walk;
mod xattr;

use std::collections::BTreeMap;

pub use journals::check_journal_headers;

use crate::journal::FsReadError;
use crate::ondisk::{Disk, FieldFault, Owner};

/// The maximum number of faults in a report. Further faults are only counted.
pub const FAULTS_MAX: usize = 1000;

/// The result of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckReport {
    /// The faults found, up to [`FAULTS_MAX`].
    pub faults: Vec<FieldFault>,
    /// The number of faults beyond that limit.
    pub omitted_faults: u64,
    /// The number of inodes.
    pub inodes: u64,
    /// Unlinked inodes that are still allocated. The next mount frees them.
    pub unlinked: Vec<u64>,
    /// The IDs of the journals that need replay.
    pub dirty: Vec<usize>,
    /// The number of blocks that each user and group owns, excluding system files.
    pub usage: BTreeMap<Owner, u64>,
}

impl CheckReport {
    /// Whether no fault was found.
    pub fn is_clean(&self) -> bool {
        self.faults.is_empty()
    }

    fn add(&mut self, faults: impl IntoIterator<Item = FieldFault>) {
        for fault in faults {
            match self.faults.len() < FAULTS_MAX {
                true => self.faults.push(fault),
                false => self.omitted_faults += 1,
            }
        }
    }
}

/// Checks the file system on `disk`. Fails if the disk cannot be read or does not contain GFS2.
pub fn check(disk: &mut dyn Disk) -> Result<CheckReport, FsReadError> {
    walk::Checker::new(disk)?.run()
}
