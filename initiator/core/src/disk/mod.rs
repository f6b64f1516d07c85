//! A logical unit as a disk: the sans-IO state machine that turns block requests into SCSI commands, over one or several paths.
//!
//! [`LunScan`] discovers and identifies a session's LUNs. A [`Disk`] is one logical unit, with every path whose LUN has the same
//! designator.

mod api;
mod probe;
mod safety_rules;
mod scan;
mod state_machine;

pub use api::*;
pub use scan::{LunScan, ScanError, ScanResult};
pub use state_machine::Disk;

#[cfg(test)]
mod tests;
