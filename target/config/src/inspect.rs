//! The daemon state that `tgt-admin` needs to plan a change.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::backend::{Backend, Tid};
use super::error::{MgmtError, TgtError};
use super::saved_state::ReadySelector;
use super::{ControlState, SavedState};
use crate::mgmt::MgmtResponse;

/// The daemon's reply to an inspect request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InspectReply {
    /// Increases with every change.
    pub revision: u64,
    /// The daemon's process ID.
    pub pid: u32,
    /// Whether the configuration survives a restart of the daemon.
    pub persistent: bool,
    /// The number of sessions of each target that is in use.
    pub sessions: BTreeMap<Tid, usize>,
    /// The configuration, including secrets. If one target was requested, the others are listed without their LUNs.
    pub state: SavedState,
}

impl ControlState {
    /// Inspects the target `name`, or all targets if `name` is empty.
    pub(super) fn inspect(&self, name: &str, backend: &dyn Backend) -> MgmtResponse {
        let state =
            self.conf.saved_state_with_luns(ReadySelector::Now, |t| name.is_empty() || t.name == name);
        let counts = backend.session_counts();
        let count = |t: &super::SavedTarget| Some((t.tid, *counts.get(&t.name)?));

        let inspected = InspectReply {
            revision: self.revision,
            pid: self.pid,
            persistent: self.persistent,
            sessions: state.targets.iter().filter_map(count).collect(),
            state,
        };

        serde_json::to_string(&inspected).map_err(|e| MgmtError::new(TgtError::Unknown, e.to_string()))
    }
}
