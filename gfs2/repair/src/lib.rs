//! Repairs a GFS2 file system that is mounted nowhere.
//!
//! ```text
//!   size of a block ─▶ replay ─▶ places of the groups ─▶ survey: who names and has what; it only reads
//!     ─▶ inodes ─▶ directories ─▶ the file system's own files ─▶ lost+found ─▶ counts ─▶ bitmaps ─▶ gfs2/check has the last word
//! ```
//!
//! Invariants:
//! 1. No block is given out before the survey is over, and none that the survey saw in anybody's hands, whatever a bitmap says.
//! 2. A block that two claim is never changed: who needs it otherwise gets a copy.
//! 3. New blocks are on the medium before what points to them, and bitmaps come last. Cut off anywhere, it can be run again; until
//!    that is done the lock protocol begins with `fsck_`, and nobody mounts the file system.
//! 4. Each step stands on those before it. So a repair that is declined is made in memory, and so are all after it; only counts
//!    that nothing else depends on can be declined by themselves. A dry run is one that is in memory from its start.
//!
//! Memory: six bits for each block, about 150 bytes for each inode, the names of one directory, [`SHARED_MAX`] blocks that are claimed
//! twice, and [`HELD_BYTES_MAX`] of repairs that are not written.

mod attributes;
mod bitmaps;
mod counts;
mod directory;
mod groups;
mod inode;
mod journals;
mod lost;
mod map;
mod names;
mod quota;
mod rebuild;
mod run;
mod store;
mod superblock;
mod survey;
mod system;
mod tree;

use block::IoError;
use gfs2_ondisk::{Disk, Fault, StatfsChange};

/// Claims of blocks that somebody has already, at most.
pub const SHARED_MAX: usize = 1 << 22;
/// Bytes of replayed and repaired blocks that a run keeps in memory instead of writing them, at most.
pub const HELD_BYTES_MAX: u64 = 2 << 30;

/// How to go about it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Nothing is written, and nobody is asked.
    pub is_dry: bool,
    /// Seconds since 1970, and nanoseconds.
    pub now: (i64, u32),
    /// For a superblock that has to be made anew.
    pub uuid: [u8; 16],
}

/// Something that is wrong, and what can be done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What, where, and what would be right.
    pub fault: Fault,
    /// In the imperative, without a full stop.
    pub remedy: &'static str,
    /// The remedy gives up names or content, or is a guess.
    pub is_risky: bool,
}

/// What is to be done about a [`Finding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Repair it.
    Yes,
    /// Leave it.
    No,
    /// Leave it, and end.
    Stop,
}

/// A part of a run, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// Journals are replayed.
    Replay,
    /// Resource groups are found and read.
    Groups,
    /// All references are gathered.
    Survey,
    /// Fields, pointers and attributes.
    Inodes,
    /// Tables, leaves and names.
    Directories,
    /// The file system's own files, lost inodes, counts.
    System,
    /// Bitmaps and totals.
    Bitmaps,
    /// gfs2/check reads all of it again.
    Verify,
}

/// Who decides, and hears how far it is.
pub trait Judge {
    /// Is this to be repaired?
    fn ask(&mut self, finding: &Finding) -> Answer;
    /// This stays as it is, whatever anybody says.
    fn tell(&mut self, finding: &Finding);
    /// So many of about so many things of a pass are done.
    fn progress(&mut self, pass: Pass, done: u64, all: u64);
}

/// How it ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Findings that were repaired.
    pub repaired: u64,
    /// Findings that were not.
    pub left: u64,
    /// Blocks and inodes, as they are with all repairs.
    pub totals: StatfsChange,
    /// The lock protocol still begins with `fsck_`: repairs were begun, and the bitmaps do not know of them.
    pub is_marked: bool,
}

/// Why a run ended early.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The disk.
    #[error("{0}")]
    Io(#[from] IoError),
    /// Nothing on it looks like one.
    #[error(
        "no GFS2 file system: there is neither a superblock at byte 65536, nor inodes in resource groups behind it"
    )]
    NoFileSystem,
    /// Whatever was done would do harm.
    #[error("{0}")]
    Hopeless(Fault),
    /// A repair needs blocks.
    #[error("a repair needs {0} free blocks, and the file system has fewer")]
    Full(u64),
    /// See [`HELD_BYTES_MAX`].
    #[error(
        "what would be replayed and repaired is more than {HELD_BYTES_MAX} bytes, too much to look at without writing it"
    )]
    TooMuch,
    /// The process cannot allocate so many bytes.
    #[error("not enough memory: checking this file system needs at least {} MiB; add memory or swap, or raise the limit", .0.div_ceil(1 << 20))]
    OutOfMemory(u64),
    /// The judge said so.
    #[error("stopped; what was not looked at may be damaged, too")]
    Stopped,
}

/// Finds what is wrong with the file system on `disk`, and repairs what `judge` agrees to.
pub fn repair(disk: &mut dyn Disk, options: Options, judge: &mut dyn Judge) -> Result<Outcome, Failure> {
    run::Run::new(disk, options, judge)?.finish()
}
