//! Reservations of a clustered LUN ([`crate::scsi::cluster`]).
//!
//! A command computes the new reservations, and proposes them together with the number of the state that they are based on. If several
//! proposals are based on the same state, the first wins and the other commands start again. Each node that serves the LUN installs
//! the result, notifies its own nexuses, and aborts their tasks.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    InvalidReservations, PersistentReservation, Registrant, ReservationAttention, ReservationError,
    ReservationType, Reservations, TargetPortId,
};
use crate::scsi::{InitiatorPort, NexusId};

/// Maximum number of registrations of a clustered LUN. Even with the longest names, they fit into one cluster message.
pub const REGISTRATIONS_MAX: usize = 512;

/// A placeholder for a nexus on another node.
const REMOTE_NEXUS: NexusId = NexusId(u64::MAX);

/// Persistent reservations with their generation, whether APTPL is set or not.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReservationRegistry {
    generation: u32,
    aptpl: bool,
    registrations: Vec<Registration>,
    /// The reservation's type, and the index of the registration that holds it.
    reservation: Option<(u8, u16)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Registration {
    initiator: String,
    isid: [u8; 6],
    /// Relative target port identifier.
    port: u16,
    key: u64,
}

impl ReservationRegistry {
    /// PRGENERATION.
    pub fn generation(&self) -> u32 {
        self.generation
    }

    /// The keys that are registered.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = u64> {
        self.registrations.iter().map(|r| r.key)
    }

    /// The type of the reservation, if there is one.
    pub fn reservation(&self) -> Option<u8> {
        self.reservation.map(|(kind, _)| kind)
    }

    /// Checks that commands could have produced this state.
    pub fn check(&self) -> Result<(), InvalidReservations> {
        if self.registrations.len() > REGISTRATIONS_MAX {
            return Err(InvalidReservations::OverLimit);
        }
        if !self.registrations.iter().all(|r| super::aptpl::is_name(&r.initiator)) {
            return Err(InvalidReservations::InitiatorName);
        }

        let mut trial = Reservations::default();
        trial.load_registry(self);

        if trial.reservation.is_some() != self.reservation.is_some() {
            return Err(InvalidReservations::InvalidReservation);
        }

        trial.check()
    }
}

/// The holder of a RESERVE(6) or RESERVE(10) reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LegacyHolder {
    /// A nexus of this node.
    Local(NexusId),
    /// A nexus of another node.
    Remote,
}

/// The command that caused a change, as far as it affects other nexuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeCause {
    /// None of the following.
    Other,
    /// CLEAR.
    Clear,
    /// PREEMPT.
    Preempt,
    /// PREEMPT AND ABORT.
    PreemptAndAbort,
}

/// The reservations that would result from a command.
#[derive(Clone, Debug)]
pub struct ReservationProposal {
    /// The number of the state that the command started from.
    pub base: u64,
    /// The nexus that sent the command.
    pub by: NexusId,
    /// The kind of command.
    pub cause: ChangeCause,
    /// The resulting persistent reservations.
    pub registry: ReservationRegistry,
    /// Whether `by` holds a RESERVE(6) or RESERVE(10) reservation afterwards. If not, the LUN has none.
    pub reserves: bool,
}

/// The cluster-related state of a LUN's reservations.
#[derive(Clone, Debug, Default)]
pub(super) struct ClusteredState {
    /// The number of the last installed state.
    number: u64,
    /// Set while a change is not yet durable, or not yet known to all nodes. Commands that report or change reservations wait until it
    /// is cleared.
    pub(super) is_unsettled: bool,
    pub(super) node_index: u16,
    /// The target ports of all nodes, if several serve the LUN.
    pub(super) ports: Vec<u16>,
}

impl Reservations {
    pub(crate) fn enable_clustering(&mut self) {
        self.cluster_state = Some(ClusteredState::default());
        self.capacity = REGISTRATIONS_MAX;
    }

    pub(crate) fn set_node_index(&mut self, node_index: u16) {
        for clustered in self.cluster_state.iter_mut() {
            clustered.node_index = node_index;
        }
    }

    pub(crate) fn set_all_ports(&mut self, ports: Vec<u16>) {
        if let Some(clustered) = &mut self.cluster_state {
            clustered.ports = ports;
        }
    }

    /// Tries the command `cdb` of the nexus `by` on a copy. If it changes anything, returns the proposal, and unsettles the state.
    pub(crate) fn propose_to_cluster(
        &mut self,
        by: NexusId,
        cdb: &[u8],
        command: impl FnOnce(&mut Reservations) -> Result<(), ReservationError>,
    ) -> Result<Option<ReservationProposal>, ReservationError> {
        let mut next = self.scratch_copy();
        command(&mut next)?;

        let registry = next.registry();
        let changes = next.legacy != self.legacy || registry != self.registry();
        let Some(clustered) = self.cluster_state.as_mut().filter(|_| changes) else { return Ok(None) };

        clustered.is_unsettled = true;
        let cause = match cdb {
            [0x5f, action, ..] if action & 0x1f == 0x03 => ChangeCause::Clear,
            [0x5f, action, ..] if action & 0x1f == 0x04 => ChangeCause::Preempt,
            [0x5f, action, ..] if action & 0x1f == 0x05 => ChangeCause::PreemptAndAbort,
            _ => ChangeCause::Other,
        };

        Ok(Some(ReservationProposal {
            base: clustered.number,
            by,
            cause,
            registry,
            reserves: next.legacy.is_some(),
        }))
    }

    /// Installs the state that the cluster agreed on as `number`. Returns the unit attentions to raise.
    pub(crate) fn install(
        &mut self,
        number: u64,
        registry: &ReservationRegistry,
        reserver: Option<LegacyHolder>,
        change: Option<(ChangeCause, Option<NexusId>)>,
    ) -> Vec<(NexusId, ReservationAttention)> {
        let (cause, by) = change.unwrap_or((ChangeCause::Other, None));
        let mut attentions = self.transition_registry(registry, cause);

        attentions.retain(|&(id, _)| change.is_some() && Some(id) != by);
        self.legacy = match reserver {
            Some(LegacyHolder::Local(id)) => self.attached.iter().any(|n| n.id == id).then_some(id),
            Some(LegacyHolder::Remote) => Some(REMOTE_NEXUS),
            None => None,
        };

        for clustered in self.cluster_state.iter_mut() {
            (clustered.number, clustered.is_unsettled) = (number, true);
        }

        attentions
    }

    pub(crate) fn mark_settled(&mut self) {
        if let Some(clustered) = &mut self.cluster_state {
            clustered.is_unsettled = false;
        }
    }

    fn registry(&self) -> ReservationRegistry {
        let registration = |r: &Registrant| Registration {
            initiator: r.initiator.name.clone(),
            isid: r.initiator.isid,
            port: r.target_port.group,
            key: r.key,
        };

        // The nexus that created an all registrants reservation may have unregistered. The first registrant is then recorded as
        // the holder.
        let holder =
            |h: &PersistentReservation| self.position(&h.initiator, h.target_port).unwrap_or(0) as u16;
        ReservationRegistry {
            generation: self.generation,
            aptpl: self.aptpl,
            registrations: self.registrants.iter().map(registration).collect(),
            reservation: self.reservation.as_ref().map(|h| (h.kind as u8, holder(h))),
        }
    }

    fn load_registry(&mut self, registry: &ReservationRegistry) {
        let registrant = |r: &Registration| Registrant {
            initiator: Arc::new(InitiatorPort { name: r.initiator.clone(), isid: r.isid }),
            target_port: TargetPortId { target: 0, group: r.port },
            key: r.key,
        };

        self.registrants = registry.registrations.iter().map(registrant).collect();
        self.reservation = registry.reservation.and_then(|(kind, holder)| {
            let r = self.registrants.get(usize::from(holder))?;
            Some(PersistentReservation {
                kind: ReservationType::from_code(kind)?,
                initiator: Arc::clone(&r.initiator),
                target_port: r.target_port,
            })
        });

        self.generation = registry.generation;
        self.aptpl = registry.aptpl;
        self.epoch += 1;
    }

    /// A copy to try a command on.
    fn scratch_copy(&self) -> Reservations {
        Reservations {
            registrants: self.registrants.clone(),
            reservation: self.reservation.clone(),
            attached: self.attached.clone(),
            targets: self.targets.clone(),
            groups: self.groups.clone(),
            cluster_state: self.cluster_state.clone(),
            pending: super::pending::PendingReservation::default(),
            ..*self
        }
    }

    /// Switches to `registry`, and returns the unit attentions that the change causes (SPC-4 5.12.11).
    fn transition_registry(
        &mut self,
        registry: &ReservationRegistry,
        cause: ChangeCause,
    ) -> Vec<(NexusId, ReservationAttention)> {
        let before = std::mem::take(&mut self.registrants);
        let held = self.reservation.as_ref().map(|h| h.kind);
        self.load_registry(registry);

        let preempts = matches!(cause, ChangeCause::Preempt | ChangeCause::PreemptAndAbort);
        let is_released = match (held, self.reservation.as_ref().map(|h| h.kind)) {
            (Some(old), None) => cause == ChangeCause::Other && old.registrants_have_access(),
            (Some(old), Some(new)) => preempts && old != new,
            (None, _) => false,
        };

        let mut attentions = Vec::new();
        for r in &before {
            let attention = match self.position(&r.initiator, r.target_port) {
                None if cause == ChangeCause::Clear => ReservationAttention::ReservationsPreempted,
                None if preempts => ReservationAttention::RegistrationsPreempted,
                Some(_) if is_released => ReservationAttention::ReservationsReleased,
                _ => continue,
            };
            attentions.extend(self.session_of(r).map(|id| (id, attention)));
        }

        attentions
    }
}
