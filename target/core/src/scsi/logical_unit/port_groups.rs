//! Changes to a LUN's target port groups, and the unit attentions that they raise.

use super::cluster::ClusterRequest;
use super::{LogicalUnit, LogicalUnitState};
use crate::scsi::alua::AccessState;
use crate::scsi::api::NexusId;
use crate::scsi::sense::{Asc, Sense};

impl LogicalUnit {
    /// Sets the portal groups through which the LUN is reached. Each is both a target port and a target port group. New groups start
    /// as active/optimized, and the state of removed groups is discarded.
    pub fn set_port_groups(&self, groups: &[u16]) {
        let mut state = self.lock();
        state.reservations.lock().set_ports(groups.to_vec());
        state.alua.set_groups(groups);

        drop(state);
        self.submit_to_cluster(ClusterRequest::Refresh);
        self.advance_epoch();
    }

    /// Sets a target port group's state. If it changed, every nexus gets a unit attention.
    pub fn set_access_state(&self, group: u16, to: AccessState, preferred: bool) {
        let mut state = self.lock();
        let changed = state.alua.set_implicitly(group, to, preferred);

        if changed {
            state.raise(Asc::ALUA_STATE_CHANGED, None);
        }

        drop(state);
        if changed {
            self.advance_epoch();
        }
    }

    /// The state of a target port group.
    pub fn access_state(&self, group: u16) -> AccessState {
        self.lock().alua.state(group)
    }

    pub(crate) fn set_target_port_groups(&self, by: NexusId, list: &[u8]) -> Result<(), Sense> {
        let mut state = self.lock();

        let LogicalUnitState { alua, config, .. } = &mut *state;
        let changed = alua.set_explicitly(config, list)?;
        if changed {
            state.raise(Asc::ALUA_STATE_CHANGED, Some(by));
        }

        drop(state);
        if changed {
            self.advance_epoch();
        }
        Ok(())
    }
}
