//! Parses and writes open-iscsi's records: nodes, discovery portals, interfaces, `iscsid.conf` and `initiatorname.iscsi`.
//!
//! ```text
//!   # BEGIN RECORD 2.1.8            Record::parse ──▶  NodeRecord { name, startup, session, conn, iface, .. }
//!   node.name = iqn.2020-01.com.x   ◀── Record::write
//!   ...
//!   # node.plinth.shared = Yes      Plinth-specific keys, which open-iscsi treats as comments
//!   # END RECORD
//! ```
//!
//! Each record is a plain struct with a table that maps every key to its field ([`field::RecordField`]). Parsing, writing, showing and
//! `--op update` all use that table. Unknown keys are preserved, because a newer open-iscsi may have written them. An invalid
//! line or value is an error with its line number. This module does no file I/O.

pub mod discovery;
pub mod field;
pub mod iface;
pub mod initiator_name;
pub mod iscsid_conf;
pub mod key_value;
pub mod node;
mod record;
pub mod value;

#[cfg(test)]
mod tests;

pub use discovery::DiscoveryRecord;
pub use iface::IfaceRecord;
pub use initiator_name::InitiatorName;
pub use iscsid_conf::IscsidConf;
pub use key_value::LineError;
pub use node::NodeRecord;
pub use record::{Record, RecordEntry, SetError, ShowOptions, VERSION};
