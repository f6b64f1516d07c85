//! Parses and writes open-iscsi's records: nodes, discovery portals, interfaces, `iscsid.conf` and `initiatorname.iscsi`.
//!
//! ```text
//!   # BEGIN RECORD 2.1.8            Record::parse ──▶  Node { name, startup, session, conn, iface, .. }
//!   node.name = iqn.2020-01.com.x   ◀── Record::write
//!   ...
//!   # node.plinth.shared = Yes      Plinth-specific keys, which open-iscsi treats as comments
//!   # END RECORD
//! ```
//!
//! Each record is a plain struct with a table that maps every key to its field ([`field::Field`]). Parsing, writing, showing and
//! `--op update` all use that table. Unknown keys are preserved, because a newer open-iscsi may have written them. An invalid
//! line or value is an error with its line number. This crate does no file I/O.

pub mod config;
pub mod discovery;
pub mod field;
pub mod iface;
pub mod initiator;
pub mod node;
mod record;
pub mod text;
pub mod value;

#[cfg(test)]
mod tests;

pub use config::Config;
pub use discovery::Discovery;
pub use iface::Iface;
pub use initiator::InitiatorName;
pub use node::Node;
pub use record::{Entry, Record, SetError, Show, VERSION};
pub use text::LineError;
