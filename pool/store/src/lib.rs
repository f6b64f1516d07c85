//! A storage pool on its disks. Sans-IO: the caller supplies blocking I/O, the time and the iSCSI target.
//!
//! ```text
//!   disk:  | LVM metadata | labels, and on the first disk, the journal | checksums | thin metadata, twice | write log | thin data |
//!
//!   edit:  suspend volumes ─▶ create thin devices ─▶ commit to the journal ─▶ resume ─▶ export ─▶ delete unreferenced devices
//! ```
//!
//! Invariants, which the simulation in tests/ checks with a crash at any I/O:
//! 1. The journal commit is the only step that changes what users see. An edit has therefore either happened or not.
//! 2. Every device that the catalog refers to exists. All other devices are deleted, at the latest after the next open.
//! 3. An initiator sees exactly the volumes that the committed catalog maps to it.
//! 4. If the outcome of a commit is unknown, no volume completes I/O until the pool has been reopened.
//! 5. The pool opens only with all of its disks, and not with one that has missed a change of the labels' generation.

mod copies;
mod damage;
mod disk;
mod disk_set;
mod editor;
mod encryption;
mod exports;
mod fairness;
mod fill_level;
mod frontend;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod journal;
mod label;
mod labels;
pub mod layout;
mod log_access;
mod metadata_growth;
mod offline;
mod open_pool;
mod queries;
mod ranges;
mod removal;
mod replacement;
mod space;
mod standby;
mod storage;
#[cfg(test)]
mod tests;
mod thin_devices;
mod transfers;
mod trash;
mod written;

pub use disk::{DiskIo, PinnedDisk};
pub use disk_set::{DISKS_MAX, DiskSet, MemberDisk, disk_base};
pub use frontend::{ExportedVolume, Frontend, LunUse};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use label::{Label, Service};
pub use offline::{CheckReport, OfflinePool, Salvage};
pub use open_pool::{NewMember, OpenPool};
