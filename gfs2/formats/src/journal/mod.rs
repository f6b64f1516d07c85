//! The first steps in opening a file system: finding its system files, and replaying the journals of crashed mounts.
//!
//! ```text
//!   Disk ─▶ SystemFiles::find: superblock, master directory, resource groups ─▶ JournalLocation::open ─▶ head ─▶ replay ─▶ clean
//!   a node's changes ─▶ Transaction::encode ─▶ its journal
//! ```
//!
//! A journal is a ring of transactions. Each ends with a header that records the tail, where a replay starts. The newest valid
//! header is the head. A replay writes the blocks between tail and head in place, except for copies that a later revoke cancels.
//! Replay is idempotent.

mod encode;
mod file_reader;
mod head;
mod replay;
mod system_files;

pub use encode::{Transaction, needed};
pub use file_reader::{FileReader, FsReadError, SYSTEM_BYTES_MAX};
pub use head::{JournalLocation, write_clean};
pub use replay::{ReplayStats, replay, replay_without_statfs};
pub use system_files::{PerNodeFiles, SystemFiles};
