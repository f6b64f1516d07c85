//! Repairs a GFS2 file system that is not mounted on any node.
//!
//! ```text
//!   block size ─▶ replay ─▶ locate resource groups ─▶ reference scan (read-only): links and block ownership
//!     ─▶ inodes ─▶ directories ─▶ system files ─▶ lost+found ─▶ counts ─▶ bitmaps ─▶ final check by gfs2/formats/src/check
//! ```
//!
//! Invariants:
//! 1. No block is allocated before the reference scan has finished. A block that the scan found in use is never allocated, whatever
//!    the bitmap says.
//! 2. A block with two owners is never modified. An owner that needs to change it gets a copy.
//! 3. New blocks reach stable storage before anything points to them, and bitmaps are written last. An interrupted repair can be
//!    run again. Until it completes, the lock protocol starts with `fsck_`, which prevents mounting.
//! 4. Each step depends on the earlier ones. A declined repair is therefore made in memory only, and so are all later repairs. The
//!    exception is the repair of a count that nothing else depends on, which can be declined individually. A dry run works in memory
//!    from the start.
//!
//! Memory use: six bits per block, about 150 bytes per inode, the entries of one directory, up to [`DUPLICATE_CLAIMS_MAX`] multiply claimed
//! blocks, and up to [`OVERLAY_BYTES_MAX`] of unwritten repairs.

mod allocation_map;
mod counts;
mod disk_writer;
mod fix_directory;
mod inode;
mod inode_summary;
mod journals;
mod lost_found;
mod pointer_tree;
mod quota;
mod read_directory;
mod rebuild;
mod reference_scan;
mod resource_groups;
mod run;
mod superblock;
mod system_files;
mod write_bitmaps;
mod xattr;

use block::IoError;

use crate::ondisk::{Disk, FieldFault, StatfsChange};

/// The maximum number of claims on blocks that already have an owner.
pub const DUPLICATE_CLAIMS_MAX: usize = 1 << 22;
/// The maximum size of the replayed and repaired blocks that a run keeps in memory instead of writing them.
pub const OVERLAY_BYTES_MAX: u64 = 2 << 30;

/// The options of a repair run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairOptions {
    /// Write nothing and do not prompt.
    pub is_dry_run: bool,
    /// The current time, in seconds since 1970 and nanoseconds.
    pub now: (i64, u32),
    /// The UUID to use if the superblock must be recreated.
    pub uuid: [u8; 16],
}

/// A fault and its proposed repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The fault, with its location and the expected value.
    pub fault: FieldFault,
    /// The repair, in the imperative and without a full stop.
    pub remedy: &'static str,
    /// The repair discards directory entries or data, or is a guess.
    pub is_risky: bool,
}

/// The decision about a [`Finding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairDecision {
    /// Repair it.
    Yes,
    /// Leave it.
    No,
    /// Leave it, and end the run.
    Stop,
}

/// The passes of a run, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairPass {
    /// Replays the journals.
    Replay,
    /// Locates and reads the resource groups.
    Groups,
    /// Gathers all references.
    Scan,
    /// Repairs inode fields, pointers and attributes.
    Inodes,
    /// Repairs hash tables, leaves and directory entries.
    Directories,
    /// Repairs system files, lost inodes and counts.
    System,
    /// Repairs bitmaps and totals.
    Bitmaps,
    /// Verifies the result with gfs2/formats/src/check.
    Verify,
}

/// Decides on each repair, and receives progress reports.
pub trait RepairPrompter {
    /// Decides whether to repair a finding.
    fn prompt(&mut self, finding: &Finding) -> RepairDecision;
    /// Reports a finding that will not be repaired.
    fn report(&mut self, finding: &Finding);
    /// Reports that `done` of about `all` items of a pass are finished.
    fn progress(&mut self, pass: RepairPass, done: u64, all: u64);
}

/// The result of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairOutcome {
    /// The number of findings that were repaired.
    pub repaired: u64,
    /// The number of findings that were not repaired.
    pub unrepaired: u64,
    /// The block and inode totals with all repairs applied.
    pub totals: StatfsChange,
    /// The lock protocol still starts with `fsck_`, because some repairs have been written but are not yet reflected in the bitmaps.
    pub has_fsck_marker: bool,
}

/// Why a run ended early.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RepairError {
    /// An I/O error.
    #[error("{0}")]
    Io(#[from] IoError),
    /// Nothing on the disk looks like GFS2.
    #[error(
        "no GFS2 file system found: no superblock at byte 65536, and no inodes in resource groups after it"
    )]
    NoFileSystem,
    /// Any repair would cause more damage.
    #[error("{0}")]
    Unrepairable(FieldFault),
    /// A repair needs more free blocks than there are.
    #[error("not enough free space: a repair needs {0} free blocks")]
    Full(u64),
    /// The unwritten repairs exceed [`OVERLAY_BYTES_MAX`].
    #[error(
        "journal replay and repairs exceed {OVERLAY_BYTES_MAX} bytes, which is too much to simulate in memory without writing"
    )]
    OverlayFull,
    /// The process cannot allocate this many bytes.
    #[error("not enough memory: checking this file system needs at least {} MiB; add memory or swap, or raise the limit", .0.div_ceil(1 << 20))]
    OutOfMemory(u64),
    /// The prompter stopped the run.
    #[error("check stopped; the unchecked parts may also be corrupt")]
    Stopped,
}

/// Finds the faults in the file system on `disk`, and makes the repairs that `prompter` accepts.
pub fn repair(
    disk: &mut dyn Disk,
    options: RepairOptions,
    prompter: &mut dyn RepairPrompter,
) -> Result<RepairOutcome, RepairError> {
    let found = superblock::find(disk)?;
    run::RepairRun::new(disk, found, options, prompter).finish()
}
