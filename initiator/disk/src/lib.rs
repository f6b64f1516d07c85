//! A logical unit as a disk: the sans-IO state machine that turns block requests into SCSI commands, over one or several paths.
//!
//! [`LunScan`] discovers and identifies a session's LUNs. A [`Disk`] is one logical unit, with every path whose LUN has the same
//! designator.

mod api;
mod disk;
mod probe;
mod safety_rules;
mod scan;

pub use api::*;
pub use disk::Disk;
pub use scan::{LunScan, ScanError, ScanResult};

#[cfg(test)]
mod tests;
