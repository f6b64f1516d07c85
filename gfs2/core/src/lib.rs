//! A mounted GFS2, without input and output of its own.
//!
//! ```text
//!   user ─▶ an operation ─▶ Look: reads blocks that are in memory ─▶ answer, and where on the disk content is
//!                        └▶ Change: new blocks over the old ones ─▶ taken over as a whole, or not at all
//!                                          │ a block or its glock is missing: it is fetched, and the operation begins again
//!                                          ▼
//!   FileSystem::commit ─▶ the journal ─▶ FileSystem::checkpoint ─▶ the blocks' own places
//! ```
//!
//! # How an engine uses this
//! 1. [`Mount::open`] finds the file system, replays its journals and takes one. [`Mount`] does what the steps below say on one [`Disk`], one after
//!    the other; gfs2/node does the same with a [`FileSystem`].
//! 2. [`FileSystem::look`] and [`FileSystem::change`] run an operation: functions of [`files`], [`names`], [`directory`] and [`attributes`]. [`Stop`] says what
//!    has to happen before it can be run again.
//! 3. A change says what content goes where on the disk ([`Put`]). That is written before the next commit begins, and before anybody reads there.
//! 4. [`FileSystem::commit`] gives what goes into the journal: the blocks, a flush, the header, a flush. Whoever waits for an fsync waits for the end of the
//!    next commit, and all of them for the same one.
//! 5. [`FileSystem::checkpoint`] gives what goes to its place, so that the journal has room again.
//!
//! Invariants, which the tests hold against disks that lose what was not flushed:
//! 1. What is in its place was in a whole transaction before.
//! 2. A block that was freed goes to nobody else before that is in the journal: a crash would give it back to its old user.
//! 3. A block that was metadata and is free has a revoke as long as the journal has a copy of it.
//! 4. Content is on the disk before a transaction that speaks of its blocks: nobody reads what somebody else left there.
//!
//! [`Disk`]: gfs2_ondisk::Disk

mod accounts;
pub mod acl;
pub mod attributes;
mod change;
pub mod directory;
pub mod files;
mod glock;
mod groups;
pub mod grow;
mod leaves;
mod log;
mod map;
mod mount;
pub mod names;
pub mod orphans;
mod perform;
pub mod quota;
mod stop;
mod store;
#[cfg(test)]
mod tests;
mod view;

pub use accounts::Quotas;
pub use change::{Change, Put, Source};
pub use glock::{Glock, Map, Mode};
pub use log::{Commit, Why, Write};
pub use mount::{FileSystem, Options, Replays, Unmountable};
pub use perform::{Failure, Mount};
pub use stop::{Refused, Step, Stop};
pub use view::{Look, Reading, Time, View};
