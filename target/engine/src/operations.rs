//! The control socket operations on the LUNs whose reservations the cluster stores.

use runtime::control::{self, Done, Failure, FailureKind};
use target_config::cluster::LedgerReport;

use crate::ledger_error::LedgerStoreError;

/// A request about a clustered LUN failed.
pub const UNIT: FailureKind = FailureKind::new("unit");

control::operations! {
    /// Reports this node's view of the cluster's LUNs.
    ListUnits = "unit.list": () => LedgerReport;
    /// Continues with the most recent state that any present node has.
    AcceptUnitState = "unit.accept": () => Done;
    /// Deletes the state of the named LUN.
    ForgetUnit = "unit.forget": String => Done;
}

impl From<LedgerStoreError> for Failure {
    fn from(error: LedgerStoreError) -> Failure {
        Failure::new(UNIT, error)
    }
}
