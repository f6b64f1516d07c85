//! Access to the other LUNs of a target.

use std::sync::Arc;

use crate::scsi::logical_unit::LogicalUnit;

/// The target's LUNs, for commands that involve more than one.
pub trait LunInventory {
    /// The LUNs that the nexus may use, as 8-byte LUN fields (SAM-5 4.7).
    fn luns(&self) -> Vec<u64>;
    /// The target's LUN that the nexus may use and that satisfies `matches` ([`LogicalUnit::has_designator`]).
    fn unit_by_designator(&self, matches: &dyn Fn(&LogicalUnit) -> bool) -> Option<Arc<LogicalUnit>>;
}
