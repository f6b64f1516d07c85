//! SCSI for an initiator: the commands that it sends, and parsers for parameter data and sense data. The module has no transport
//! and no state. It also defines what a session carries ([`Command`], [`CompletedCommand`]), so that the disk and session state machines
//! need not depend on each other.
//!
//! All data from a device is parsed with bounds checks, and leniently: a field that a short page lacks is absent or zero.

mod big_endian;
pub mod cdb;
mod command;
pub mod designator;
pub mod parameter_data;
mod sense;
pub mod vpd;

pub use command::{Command, CommandData, CommandOutcome, CompletedCommand, Status};
pub use sense::{Sense, SenseKey};
