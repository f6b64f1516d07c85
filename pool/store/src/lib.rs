//! A storage pool on its disk. Sans-IO: the caller supplies blocking I/O, the time and the iSCSI target.
//!
//! ```text
//!   disk:  | LVM metadata | _catalog: the journal | _pool: thin metadata | _pool: thin data |
//!
//!   edit:  suspend volumes ─▶ create thin devices ─▶ commit to the journal ─▶ resume ─▶ export ─▶ delete unreferenced devices
//! ```
//!
//! Invariants, which the simulation in tests/ checks with a crash at any I/O:
//! 1. The journal commit is the only step that changes what users see. An edit has therefore either happened or not.
//! 2. Every device that the catalog refers to exists. All other devices are deleted, at the latest after the next open.
//! 3. An initiator sees exactly the volumes that the committed catalog maps to it.
//! 4. If the outcome of a commit is unknown, no volume completes I/O until the pool has been reopened.

mod damage;
mod disk;
mod exports;
mod journal;
pub mod layout;
mod open_pool;
mod queries;
#[cfg(test)]
mod tests;
mod thin_devices;
mod transfers;

pub use disk::{DiskIo, PinnedDisk};
pub use exports::ExportedVolume;
pub use open_pool::{Frontend, OpenPool};
pub use queries::to_reply;
