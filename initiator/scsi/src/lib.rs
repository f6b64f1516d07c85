//! SCSI for an initiator: the commands that it sends, and parsers for parameter data and sense data. The crate has no transport
//! and no state. It also defines what a session carries ([`Command`], [`Completed`]), so that the disk and session state machines
//! need not depend on each other.
//!
//! All data from a device is parsed with bounds checks, and leniently: a field that a short page lacks is absent or zero.

pub mod answers;
mod bytes;
pub mod cdb;
mod exchange;
pub mod named;
mod sense;
pub mod vpd;

pub use exchange::{Command, Completed, Data, Outcome, Status};
pub use sense::{Key, Sense};
