//! What somebody who opens a file system does first: finds its own files, and brings in what a journal has of a life that was cut off.
//!
//! ```text
//!   Disk ─▶ System::find: superblock, master directory, groups ─▶ Journal::open ─▶ Journal::head ─▶ replay ─▶ clean
//!   changes of a node ─▶ Transaction::encode ─▶ its journal
//! ```
//!
//! A journal is a ring of transactions, each of which ends with a header that says where a replay begins. The newest whole header counts.
//! What lies between is copied to its place, but for copies that a later revoke takes back; doing it again changes nothing.

mod encode;
mod files;
mod head;
mod replay;
mod system;

pub use encode::{Transaction, needed};
pub use files::{Files, SYSTEM_BYTES_MAX, Trouble};
pub use head::{Journal, write_clean};
pub use replay::{Replayed, bring_in, replay};
pub use system::{Node, System};
