//! Asymmetric logical unit access (SPC-4 5.15): target port groups, their states, and the commands that each state allows.
//!
//! Each portal group is a target port group with one target port, whose relative identifier is the portal group tag. The
//! high-availability layer changes states with [`LogicalUnit::set_access_state`](crate::scsi::LogicalUnit::set_access_state) (implicit). An initiator changes
//! them with SET TARGET PORT GROUPS (explicit).
//!
//! ```text
//!   active/optimized ◀──▶ active/non-optimized ◀──▶ standby ◀──▶ unavailable      any state to any other;
//!          └──────────────── transitioning ◀──────────────────────────┘           transitioning is implicit only
//! ```

use std::collections::BTreeMap;

use crate::scsi::LuConfig;
use crate::scsi::cdb::{ParameterDataBuilder, be16, u8_at};
use crate::scsi::sense::{Asc, Sense, SenseKey};

/// Maximum number of target port groups per LUN. Further portal groups have no state of their own, and are active/optimized.
pub const PORT_GROUPS_MAX: usize = 1024;

/// ASYMMETRIC ACCESS STATE (SPC-4 table 248).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum AccessState {
    /// All commands, at full speed.
    #[default]
    ActiveOptimized = 0x0,
    /// All commands, over a slower path.
    ActiveNonOptimized = 0x1,
    /// Management commands, but no medium access.
    Standby = 0x2,
    /// Only the commands that identify the LUN and its ports.
    Unavailable = 0x3,
    /// Changing from one state to another.
    Transitioning = 0xf,
}

impl AccessState {
    fn from_code(code: u8) -> Option<AccessState> {
        use AccessState::*;
        [ActiveOptimized, ActiveNonOptimized, Standby, Unavailable, Transitioning]
            .into_iter()
            .find(|&s| s as u8 == code)
    }

    /// Whether all commands are allowed.
    pub fn is_active(self) -> bool {
        matches!(self, AccessState::ActiveOptimized | AccessState::ActiveNonOptimized)
    }

    /// Checks whether this state allows a command (SPC-4 5.15.2.4 to 5.15.2.7). The error is NOT READY, with the state as the
    /// reason.
    pub(crate) fn admit(self, cdb: &[u8]) -> Result<(), Sense> {
        let asc = match self {
            AccessState::ActiveOptimized | AccessState::ActiveNonOptimized => return Ok(()),
            AccessState::Standby => Asc::NOT_ACCESSIBLE_STANDBY,
            AccessState::Unavailable => Asc::NOT_ACCESSIBLE_UNAVAILABLE,
            AccessState::Transitioning => Asc::NOT_ACCESSIBLE_TRANSITION,
        };

        let passes = match (u8_at(cdb, 0), u8_at(cdb, 1) & 0x1f) {
            // REQUEST SENSE, INQUIRY, REPORT LUNS, REPORT TARGET PORT GROUPS
            (0x03 | 0x12 | 0xa0, _) | (0xa3, 0x0a) => true,
            // SET TARGET PORT GROUPS
            (0xa4, 0x0a) => self != AccessState::Transitioning,
            // MODE SELECT, MODE SENSE, RECEIVE DIAGNOSTIC RESULTS, SEND DIAGNOSTIC, LOG SELECT, LOG SENSE,
            // PERSISTENT RESERVE IN, PERSISTENT RESERVE OUT
            (0x15 | 0x55 | 0x1a | 0x5a | 0x1c | 0x1d | 0x4c | 0x4d | 0x5e | 0x5f, _) => {
                self == AccessState::Standby
            }
            // REPORT SUPPORTED OPERATION CODES and TASK MANAGEMENT FUNCTIONS describe only the device server.
            (0xa3, 0x0c | 0x0d) => self == AccessState::Standby,
            _ => false,
        };

        if passes { Ok(()) } else { Err(Sense::new(SenseKey::NotReady, asc)) }
    }
}

/// STATUS CODE (SPC-4 table 249).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
enum AluaStatusCode {
    #[default]
    None = 0,
    Explicit = 1,
    Implicit = 2,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PortGroupState {
    state: AccessState,
    preferred: bool,
    cause: AluaStatusCode,
}

/// The target port groups of a LUN.
#[derive(Debug, Default)]
pub(crate) struct Alua {
    groups: BTreeMap<u16, PortGroupState>,
    /// If several nodes serve the LUN, the target ports of all those nodes, each with whether it is usable.
    cluster_ports: Vec<(u16, bool)>,
}

impl Alua {
    /// Adds a group through which the LUN is reached.
    pub(crate) fn add_group(&mut self, group: u16) {
        if self.groups.len() < PORT_GROUPS_MAX {
            self.groups.entry(group).or_default();
        }
    }

    /// Replaces the groups. Those that remain keep their state.
    pub(crate) fn set_groups(&mut self, groups: &[u16]) {
        self.groups.retain(|g, _| groups.contains(g));
        for &g in groups {
            self.add_group(g);
        }
    }

    /// Sets a group's state on behalf of the high-availability layer. Returns whether the state changed.
    pub(crate) fn set_implicitly(&mut self, group: u16, to: AccessState, preferred: bool) -> bool {
        self.add_group(group);
        if let Some(g) = self.groups.get_mut(&group) {
            g.preferred = preferred;
        }

        self.set(group, to, AluaStatusCode::Implicit)
    }

    /// This node's groups.
    pub(crate) fn groups(&self) -> Vec<u16> {
        self.groups.keys().copied().collect()
    }

    /// Sets the ports of all nodes. Returns whether they changed.
    pub(crate) fn set_cluster_ports(&mut self, cluster_ports: Vec<(u16, bool)>) -> bool {
        std::mem::replace(&mut self.cluster_ports, cluster_ports) != self.cluster_ports
    }

    pub(crate) fn state(&self, group: u16) -> AccessState {
        self.groups.get(&group).map_or(AccessState::ActiveOptimized, |g| g.state)
    }

    /// TPGS of standard INQUIRY data (SPC-4 table 145), in bits 5 (explicit) and 4 (implicit) of byte 5.
    pub(crate) fn tpgs(config: &LuConfig) -> u8 {
        u8::from(!config.is_shared && !config.is_cluster_managed) << 5 | 1 << 4
    }

    fn set(&mut self, group: u16, state: AccessState, cause: AluaStatusCode) -> bool {
        let Some(g) = self.groups.get_mut(&group) else { return false };
        let changes = g.state != state;
        g.state = state;

        if changes {
            g.cause = cause;
        }
        changes
    }

    /// The parameter data of REPORT TARGET PORT GROUPS (SPC-4 6.37).
    pub(crate) fn report(&self, config: &LuConfig, extended: bool) -> Vec<u8> {
        // T_SUP, U_SUP, S_SUP, AN_SUP, AO_SUP.
        const SUPPORTED: u8 = 0x80 | 0x08 | 0x04 | 0x02 | 0x01;

        let mut b = ParameterDataBuilder::default();
        b.u32(0);

        if extended {
            b.bytes(&[0x10, 0, 0, 0]);
        }

        let local_groups = self.groups.iter().map(|(&group, g)| (config.port_number(group), *g));
        let down = PortGroupState {
            state: AccessState::Unavailable,
            preferred: false,
            cause: AluaStatusCode::Implicit,
        };

        let cluster_groups = self
            .cluster_ports
            .iter()
            .map(|&(id, is_usable)| (id, if is_usable { PortGroupState::default() } else { down }));
        for (id, g) in cluster_groups.chain(local_groups.filter(|_| self.cluster_ports.is_empty())) {
            b.u8(u8::from(g.preferred) << 7 | g.state as u8);
            b.u8(SUPPORTED);
            b.u16(id);
            b.u8(0);
            b.u8(g.cause as u8);
            b.u8(0);
            b.u8(1);
            b.u16(0);
            b.u16(id);
        }

        b.patch_len32(0);
        b.0
    }

    /// Applies a SET TARGET PORT GROUPS parameter list atomically (SPC-4 6.45). Returns whether a state changed.
    pub(crate) fn set_explicitly(&mut self, config: &LuConfig, list: &[u8]) -> Result<bool, Sense> {
        let descriptors = list.get(4..).unwrap_or_default();
        if !descriptors.len().is_multiple_of(4) || list.len() < 4 {
            return Err(Sense::illegal(Asc::PARAMETER_LIST_LENGTH));
        }

        let mut wanted = Vec::with_capacity(descriptors.len() / 4);
        for (i, d) in descriptors.chunks_exact(4).enumerate() {
            let at = 4 + 4 * i;
            let state = AccessState::from_code(d[0] & 0x0f)
                .filter(|&s| s != AccessState::Transitioning)
                .ok_or(Sense::parameter_bit(at, 3))?;

            // The mapping between portal groups and port numbers is its own inverse.
            let group = config.port_number(be16(d, 2));
            if !self.groups.contains_key(&group) || wanted.iter().any(|&(g, _)| g == group) {
                return Err(Sense::parameter(at + 2));
            }

            wanted.push((group, state));
        }

        let mut changed = false;
        for (group, state) in wanted {
            changed |= self.set(group, state, AluaStatusCode::Explicit);
        }
        Ok(changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two_groups() -> Alua {
        let mut a = Alua::default();
        a.add_group(1);
        a.add_group(2);
        a
    }

    #[test]
    fn port_groups_are_reported_in_basic_and_extended_format() {
        let mut a = two_groups();
        assert!(a.set(2, AccessState::Standby, AluaStatusCode::Implicit));
        assert!(!a.set(2, AccessState::Standby, AluaStatusCode::Explicit), "no change");

        let group = |id: u8, state, cause| [state, 0x8f, 0, id, 0, cause, 0, 1, 0, 0, 0, id];
        let one = group(1, 0, 0);
        let other = group(2, 2, 2);
        assert_eq!(a.report(&LuConfig::default(), false), [&[0, 0, 0, 24][..], &one, &other].concat());
        assert_eq!(
            a.report(&LuConfig::default(), true),
            [&[0, 0, 0, 28, 0x10, 0, 0, 0][..], &one, &other].concat()
        );
    }

    #[test]
    fn explicit_state_changes_are_validated_before_any_is_applied() {
        let mut a = two_groups();
        let list = |d: &[[u8; 4]]| [&[0; 4][..], &d.concat()].concat();
        assert_eq!(
            a.set_explicitly(&LuConfig::default(), &list(&[[1, 0, 0, 1], [2, 0, 0, 3]])),
            Err(Sense::parameter(10))
        );
        assert_eq!(
            a.set_explicitly(&LuConfig::default(), &list(&[[1, 0, 0, 1], [0xf, 0, 0, 2]])),
            Err(Sense::parameter_bit(8, 3))
        );
        assert_eq!(
            a.set_explicitly(&LuConfig::default(), &list(&[[4, 0, 0, 1]])),
            Err(Sense::parameter_bit(4, 3))
        );
        assert_eq!(
            a.set_explicitly(&LuConfig::default(), &list(&[[1, 0, 0, 1], [0, 0, 0, 1]])),
            Err(Sense::parameter(10)),
            "twice"
        );

        for n in [1, 3, 5, 7] {
            let e = a.set_explicitly(&LuConfig::default(), &list(&[[1, 0, 0, 1]])[..n]).unwrap_err();
            assert_eq!(e.asc, Asc::PARAMETER_LIST_LENGTH);
        }

        assert_eq!(a.state(1), AccessState::ActiveOptimized, "nothing was changed");
        assert_eq!(a.set_explicitly(&LuConfig::default(), &list(&[[1, 0, 0, 1], [3, 0, 0, 2]])), Ok(true));
        assert_eq!((a.state(1), a.state(2)), (AccessState::ActiveNonOptimized, AccessState::Unavailable));
        assert_eq!(a.set_explicitly(&LuConfig::default(), &list(&[[1, 0, 0, 1]])), Ok(false));
    }

    #[test]
    fn access_states_are_consistent_with_command_table() {
        for e in crate::scsi::commands::table() {
            let cdb = [e.opcode(), e.service_action.map_or(0, |action| action as u8)];
            let passes = |state: AccessState| state.admit(&cdb).is_ok();
            assert!(!e.needs.ignores_attention || passes(AccessState::Unavailable), "{}", e.name);
            assert!(!e.needs.medium || !passes(AccessState::Standby), "{}", e.name);
        }
    }

    #[test]
    fn each_access_state_admits_only_its_permitted_commands() {
        use AccessState::*;

        let states = [ActiveOptimized, ActiveNonOptimized, Standby, Unavailable, Transitioning];
        let row = |cdb: &[u8]| states.map(|s| s.admit(cdb).is_ok());
        assert_eq!(row(&[0x12, 0]), [true; 5], "INQUIRY");
        assert_eq!(row(&[0xa3, 0x0a]), [true; 5], "REPORT TARGET PORT GROUPS");
        assert_eq!(row(&[0xa3, 0x2a]), [true; 5], "REPORT TARGET PORT GROUPS with the extended header");
        assert_eq!(row(&[0xa4, 0x0a]), [true, true, true, true, false], "SET TARGET PORT GROUPS");
        assert_eq!(row(&[0x5f, 0]), [true, true, true, false, false], "PERSISTENT RESERVE OUT");

        for cdb in [[0x00, 0], [0x28, 0], [0x2a, 0], [0x25, 0], [0x9e, 0x10], [0x16, 0]] {
            assert_eq!(row(&cdb), [true, true, false, false, false], "{cdb:02x?}");
        }

        let senses = states.map(|s| s.admit(&[0x00]).err().map(|e| (e.key, e.asc.0)));
        let not_ready = |asc| Some((SenseKey::NotReady, asc));
        assert_eq!(senses, [None, None, not_ready(0x040b), not_ready(0x040c), not_ready(0x040a)]);
    }
}
