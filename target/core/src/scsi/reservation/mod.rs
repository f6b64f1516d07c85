//! Reservations of one logical unit: SCSI-2 RESERVE and RELEASE (SPC-2 5.5) and persistent reservations (SPC-4 5.12).
//!
//! This is a pure state machine. It tracks the attached nexuses, the registrations and the holder. A command changes the state
//! immediately, and returns a [`ReservationEffect`]. The effect says which nexuses to notify, whose tasks to abort, and whether the
//! change must be durable before GOOD.
//!
//! ```text
//!            REGISTER                  RESERVE, PREEMPT of the holder
//!  unknown ───────────▶ registered ────────────────────────────────▶ holder
//!     ▲                  │   ▲  ▲                                     │  │
//!     │ REGISTER key 0,  │   │  └──────── RELEASE, REGISTER AND MOVE ─┘  │
//!     └─ PREEMPT, CLEAR ─┘   └── all registrants type: everyone holds    │
//!     ▲                                                                  │
//!     └──────────── REGISTER key 0, PREEMPT, CLEAR: reservation ends ────┘
//! ```
//!
//! Invariants ([`Reservations::check`] verifies them, and tests call it after every command):
//! * A holder is registered, and there is no reservation without a registrant.
//! * No two registrations have the same initiator port and target port, and no key is 0.
//! * The number of registrations never exceeds the capacity.
//! * A SCSI-2 reservation and a registration never exist together (SPC-2 5.5.1).
//!
//! A registration belongs to an initiator port (name and ISID) and a target port (target and portal group), not to a session. It
//! outlives the session, and applies again when the same port reconnects (SPC-4 5.12.4). Several targets may export one disk, and
//! then share its reservations ([`crate::scsi::logical_unit::shared_disk`]).

mod aptpl;
pub(crate) mod clustered;
mod conflicts;
mod invariants;
mod pending;
mod pr_in;
mod pr_out;
mod transport_id;

#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use aptpl::{AptplImage, ImageError, InvalidRegistration};
use base::text::same_name;
pub use conflicts::{CdbSelector, ConflictRule, RULES, conflicts};
pub use invariants::InvalidReservations;
pub use transport_id::{TransportId, TransportIdError};

use crate::scsi::{InitiatorPort, Nexus, NexusId};

/// Persistent reservation type (SPC-4 6.15.3.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum ReservationType {
    /// Others may not write.
    WriteExclusive = 1,
    /// Others may not read or write.
    ExclusiveAccess = 3,
    /// Unregistered nexuses may not write.
    WriteExclusiveRegistrantsOnly = 5,
    /// Unregistered nexuses may not read or write.
    ExclusiveAccessRegistrantsOnly = 6,
    /// Unregistered nexuses may not write, and every registrant is a holder.
    WriteExclusiveAllRegistrants = 7,
    /// Unregistered nexuses may not read or write, and every registrant is a holder.
    ExclusiveAccessAllRegistrants = 8,
}

impl ReservationType {
    /// Every type.
    pub const ALL: [ReservationType; 6] = [
        ReservationType::WriteExclusive,
        ReservationType::ExclusiveAccess,
        ReservationType::WriteExclusiveRegistrantsOnly,
        ReservationType::ExclusiveAccessRegistrantsOnly,
        ReservationType::WriteExclusiveAllRegistrants,
        ReservationType::ExclusiveAccessAllRegistrants,
    ];

    /// The type with this code.
    pub fn from_code(code: u8) -> Option<ReservationType> {
        ReservationType::ALL.into_iter().find(|&k| k as u8 == code)
    }

    /// Whether every registrant is a holder.
    pub fn all_registrants(self) -> bool {
        matches!(
            self,
            ReservationType::WriteExclusiveAllRegistrants | ReservationType::ExclusiveAccessAllRegistrants
        )
    }

    /// Whether every registrant has the holder's access (registrants only and all registrants types).
    pub fn registrants_have_access(self) -> bool {
        !matches!(self, ReservationType::WriteExclusive | ReservationType::ExclusiveAccess)
    }

    /// Whether the type also excludes reads.
    pub fn excludes_reads(self) -> bool {
        matches!(
            self,
            ReservationType::ExclusiveAccess
                | ReservationType::ExclusiveAccessRegistrantsOnly
                | ReservationType::ExclusiveAccessAllRegistrants
        )
    }
}

/// A unit attention that a reservation command raises for another nexus (SPC-4 5.12.11).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReservationAttention {
    /// RESERVATIONS PREEMPTED, 2A/03.
    ReservationsPreempted,
    /// RESERVATIONS RELEASED, 2A/04.
    ReservationsReleased,
    /// REGISTRATIONS PREEMPTED, 2A/05.
    RegistrationsPreempted,
}

impl ReservationAttention {
    /// Additional sense code and qualifier.
    pub fn code(self) -> (u8, u8) {
        match self {
            ReservationAttention::ReservationsPreempted => (0x2a, 0x03),
            ReservationAttention::ReservationsReleased => (0x2a, 0x04),
            ReservationAttention::RegistrationsPreempted => (0x2a, 0x05),
        }
    }
}

/// Why a reservation command was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReservationError {
    /// Status RESERVATION CONFLICT.
    Conflict,
    /// INVALID FIELD IN CDB, at this byte (and bit).
    InvalidFieldInCdb(u16, Option<u8>),
    /// INVALID FIELD IN PARAMETER LIST, at this byte (and bit).
    InvalidFieldInParameters(u16, Option<u8>),
    /// PARAMETER LIST LENGTH ERROR.
    ParameterListLength,
    /// INVALID RELEASE OF PERSISTENT RESERVATION.
    InvalidRelease,
    /// INSUFFICIENT REGISTRATION RESOURCES.
    NoRegistrationResources,
}

/// The side effects of a successful command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReservationEffect {
    /// Unit attentions to raise.
    pub attentions: Vec<(NexusId, ReservationAttention)>,
    /// Nexuses whose tasks must be aborted before the status is sent (PREEMPT AND ABORT). Never includes the requesting nexus.
    pub abort: Vec<NexusId>,
    /// Set if the state must be durable before the status is sent. Afterwards, pass the number to [`Reservations::persisted`].
    pub persist: Option<u64>,
}

/// One nexus's current access: the column of the conflict table that applies to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum NexusAccess {
    /// No restriction.
    #[default]
    Free = 0,
    /// Another nexus has a SCSI-2 reservation.
    Legacy = 1,
    /// A write exclusive reservation excludes this nexus.
    WriteExclusive = 2,
    /// An exclusive access reservation excludes this nexus.
    ExclusiveAccess = 3,
}

impl NexusAccess {
    /// Whether the command must end with RESERVATION CONFLICT. Always false for RESERVE, RELEASE and the PERSISTENT RESERVE
    /// commands, which the state machine checks itself.
    pub fn conflicts(self, cdb: &[u8]) -> bool {
        self != NexusAccess::Free && conflicts(self, cdb)
    }
}

/// A target port: a portal group of one of the targets that export the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct TargetPortId {
    /// An index into [`Reservations::targets`].
    target: usize,
    group: u16,
}

/// A registration.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Registrant {
    initiator: Arc<InitiatorPort>,
    target_port: TargetPortId,
    key: u64,
}

impl Registrant {
    fn is(&self, initiator: &InitiatorPort, target_port: TargetPortId) -> bool {
        self.target_port == target_port && same_port(&self.initiator, initiator)
    }
}

/// iSCSI names are compared case-insensitively (RFC 3722).
fn same_port(a: &InitiatorPort, b: &InitiatorPort) -> bool {
    a.isid == b.isid && same_name(&a.name, &b.name)
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct PersistentReservation {
    kind: ReservationType,
    /// The holder's initiator port and target port. For the all registrants types, they identify the nexus that created the
    /// reservation, but do not affect access.
    initiator: Arc<InitiatorPort>,
    target_port: TargetPortId,
}

/// The reservation state machine of one disk.
#[derive(Debug)]
pub struct Reservations {
    registrants: Vec<Registrant>,
    reservation: Option<PersistentReservation>,
    generation: u32,
    aptpl: bool,
    legacy: Option<NexusId>,
    attached: Vec<Nexus>,
    /// The names of the known targets. If the persisted state did not record the first target's name, that entry stays empty until the
    /// first nexus attaches and supplies the name.
    targets: Vec<String>,
    /// Portal groups of each target.
    groups: Vec<u16>,
    capacity: usize,
    epoch: u64,
    /// Counts changes to the state that is persisted.
    change: u64,
    durable: u64,
    /// Whether stable storage holds registrations. If it does, a change that clears APTPL must also be persisted.
    has_stored_registrations: bool,
    pending: pending::PendingReservation,
    /// Set if the LUN is clustered.
    cluster_state: Option<clustered::ClusteredState>,
}

impl Default for Reservations {
    fn default() -> Self {
        Reservations::new(base::limits::REGISTRATIONS_MAX)
    }
}

impl Reservations {
    /// Creates an empty state with space for at most `capacity` registrations.
    pub fn new(capacity: usize) -> Self {
        Reservations {
            registrants: Vec::new(),
            reservation: None,
            generation: 0,
            aptpl: false,
            legacy: None,
            attached: Vec::new(),
            targets: Vec::new(),
            groups: Vec::new(),
            capacity,
            epoch: 1,
            change: 0,
            durable: 0,
            has_stored_registrations: false,
            pending: pending::PendingReservation::default(),
            cluster_state: None,
        }
    }

    /// Sets the portal groups through which the LUN can be reached, for ALL_TG_PT and REGISTER AND MOVE. The portal groups of attached
    /// nexuses and of registrations are always included as well.
    pub fn set_ports(&mut self, mut groups: Vec<u16>) {
        groups.sort_unstable();
        groups.dedup();
        self.groups = groups;
    }

    fn target_port(&self, nexus: &Nexus) -> TargetPortId {
        let group = nexus.target.portal_group;
        match &self.cluster_state {
            // The port number identifies the port, whatever the target is called on this node.
            Some(clustered) => TargetPortId {
                target: 0,
                group: crate::scsi::config::port_number(clustered.node_index, group),
            },
            None => TargetPortId { target: target_index(&self.targets, &nexus.target.name), group },
        }
    }

    /// Attaches a nexus. If its ports are registered, that registration applies to the nexus from now on.
    pub fn attach(&mut self, nexus: &Nexus) {
        self.detach(nexus.id);
        intern_target(&mut self.targets, &nexus.target.name);
        self.attached.push(nexus.clone());
    }

    /// Handles the loss of a nexus. Its SCSI-2 reservation ends (SPC-2 5.5.1), but its registration stays.
    pub fn detach(&mut self, id: NexusId) {
        self.attached.retain(|n| n.id != id);
        if self.legacy == Some(id) {
            self.legacy = None;
            self.epoch += 1;
        }
    }

    /// Detaches nexuses that move to another set of reservations. Their SCSI-2 reservation ends.
    pub(crate) fn detach_nexuses(&mut self, ids: &[NexusId]) -> Vec<Nexus> {
        let detached: Vec<Nexus> = self.attached.iter().filter(|n| ids.contains(&n.id)).cloned().collect();
        for id in ids.iter() {
            self.detach(*id);
        }
        detached
    }

    /// Whether an initiator has reserved the LUN or registered a key.
    pub(crate) fn is_in_use(&self) -> bool {
        self.reserved() || !self.registrants.is_empty()
    }

    /// Acts as if the initiators had set APTPL.
    pub(crate) fn force_aptpl(&mut self) {
        self.aptpl = true;
    }

    pub(crate) fn ports(&self) -> &[u16] {
        &self.groups
    }

    /// Handles a LUN reset. SCSI-2 reservations end, but persistent ones stay (SPC-4 5.12.1).
    pub fn reset(&mut self) {
        if self.legacy.take().is_some() {
            self.epoch += 1;
        }
    }

    /// Changes whenever a [`NexusAccess`] may have changed.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// What `nexus` may do.
    pub fn view(&self, nexus: &Nexus) -> NexusAccess {
        if let Some(holder) = self.legacy {
            return if holder == nexus.id { NexusAccess::Free } else { NexusAccess::Legacy };
        }

        let Some(held) = &self.reservation else { return NexusAccess::Free };
        if self.is_held_by(nexus) || (held.kind.registrants_have_access() && self.find(nexus).is_some()) {
            NexusAccess::Free
        } else if held.kind.excludes_reads() {
            NexusAccess::ExclusiveAccess
        } else {
            NexusAccess::WriteExclusive
        }
    }

    /// Whether a SCSI-2 or persistent reservation exists.
    pub fn reserved(&self) -> bool {
        self.legacy.is_some() || self.reservation.is_some()
    }

    /// RESERVE(6), RESERVE(10) (SPC-2 7.21, 7.22, with the exceptions of SPC-3 5.6.3).
    pub fn reserve(&mut self, nexus: &Nexus, cdb: &[u8]) -> Result<(), ReservationError> {
        check_legacy_cdb(cdb)?;
        if !self.registrants.is_empty() {
            return if self.legacy_reserve_is_noop(nexus) { Ok(()) } else { Err(ReservationError::Conflict) };
        }

        match self.legacy {
            Some(holder) if holder != nexus.id => Err(ReservationError::Conflict),
            Some(_) => Ok(()),
            None => {
                self.legacy = Some(nexus.id);
                self.epoch += 1;
                Ok(())
            }
        }
    }

    /// RELEASE(6), RELEASE(10). Does nothing if there is no reservation or another nexus holds it (SPC-2 7.16, 7.17).
    pub fn release(&mut self, nexus: &Nexus, cdb: &[u8]) -> Result<(), ReservationError> {
        check_legacy_cdb(cdb)?;
        if !self.registrants.is_empty() {
            return if self.legacy_reserve_is_noop(nexus) { Ok(()) } else { Err(ReservationError::Conflict) };
        }

        if self.legacy == Some(nexus.id) {
            self.legacy = None;
            self.epoch += 1;
        }
        Ok(())
    }

    /// Whether `nexus` has access through a persistent reservation. Its RESERVE and RELEASE then return GOOD and do nothing (SPC-3
    /// 5.6.3, as CRH=1 declares).
    fn legacy_reserve_is_noop(&self, nexus: &Nexus) -> bool {
        self.reservation.as_ref().is_some_and(|h| {
            self.is_held_by(nexus) || (h.kind.registrants_have_access() && self.find(nexus).is_some())
        })
    }

    /// Records that the write requested by a [`ReservationEffect::persist`] has succeeded.
    pub fn persisted(&mut self, ticket: u64) {
        self.durable = self.durable.max(ticket);
        // If there were further changes in the meantime, another write follows and updates this flag.
        self.has_stored_registrations = self.aptpl || ticket != self.change;
    }

    /// Registrations, for management.
    pub fn registrations(&self) -> impl Iterator<Item = (&InitiatorPort, u16, u64)> {
        self.registrants.iter().map(|r| (&*r.initiator, r.target_port.group, r.key))
    }

    /// The persistent reservation's type and, except for all registrants types, its holder.
    pub fn reservation(&self) -> Option<(ReservationType, Option<(&InitiatorPort, u16)>)> {
        self.reservation
            .as_ref()
            .map(|h| (h.kind, (!h.kind.all_registrants()).then_some((&*h.initiator, h.target_port.group))))
    }

    /// Verifies the module's invariants. The error names the broken one.
    pub fn check(&self) -> Result<(), InvalidReservations> {
        let r = &self.registrants;
        if r.len() > self.capacity {
            return Err(InvalidReservations::OverCapacity);
        }
        if r.iter().any(|x| x.key == 0) {
            return Err(InvalidReservations::ZeroKey);
        }
        if r.iter().enumerate().any(|(i, x)| r[..i].iter().any(|y| y.is(&x.initiator, x.target_port))) {
            return Err(InvalidReservations::DuplicateNexus);
        }

        if let Some(h) = &self.reservation {
            if r.is_empty() {
                return Err(InvalidReservations::NoRegistrants);
            }
            if !h.kind.all_registrants() && self.position(&h.initiator, h.target_port).is_none() {
                return Err(InvalidReservations::UnregisteredHolder);
            }
        }

        if self.legacy.is_some() && !r.is_empty() {
            return Err(InvalidReservations::LegacyReservation);
        }

        Ok(())
    }

    fn position(&self, initiator: &InitiatorPort, target_port: TargetPortId) -> Option<usize> {
        self.registrants.iter().position(|r| r.is(initiator, target_port))
    }

    fn find(&self, nexus: &Nexus) -> Option<&Registrant> {
        self.position(&nexus.initiator, self.target_port(nexus)).map(|i| &self.registrants[i])
    }

    fn is_held_by(&self, nexus: &Nexus) -> bool {
        self.find(nexus).is_some_and(|r| self.is_holder(r))
    }

    fn is_holder(&self, r: &Registrant) -> bool {
        self.reservation
            .as_ref()
            .is_some_and(|h| h.kind.all_registrants() || r.is(&h.initiator, h.target_port))
    }

    fn known_target_ports(&self) -> Vec<TargetPortId> {
        let targets = 0..self.targets.len().max(1);
        let groups =
            self.cluster_state.as_ref().map(|t| &t.ports).filter(|p| !p.is_empty()).unwrap_or(&self.groups);
        let mut all: Vec<TargetPortId> = targets
            .flat_map(|target| groups.iter().map(move |&group| TargetPortId { target, group }))
            .collect();

        all.extend(self.attached.iter().map(|n| self.target_port(n)));
        all.extend(self.registrants.iter().map(|r| r.target_port));
        all.sort_unstable();
        all.dedup();
        all
    }

    /// All known initiator ports with this name.
    fn known_initiator_ports(&self, name: &str) -> Vec<Arc<InitiatorPort>> {
        let mut found: Vec<Arc<InitiatorPort>> = Vec::new();
        let all =
            self.attached.iter().map(|n| &n.initiator).chain(self.registrants.iter().map(|r| &r.initiator));
        for port in all.filter(|p| same_name(&p.name, name)) {
            if !found.iter().any(|f| same_port(f, port)) {
                found.push(Arc::clone(port));
            }
        }

        found
    }

    /// The current session of this registration, if there is one.
    fn session_of<'a>(&'a self, r: &'a Registrant) -> impl Iterator<Item = NexusId> + 'a {
        self.attached.iter().filter(|n| r.is(&n.initiator, self.target_port(n))).map(|n| n.id)
    }
}

/// The index of a target. An unknown target gets the next free index.
fn target_index(targets: &[String], name: &str) -> usize {
    targets.iter().position(|t| t.is_empty() || t == name).unwrap_or(targets.len())
}

/// The index of a target, adding it if it is unknown.
fn intern_target(targets: &mut Vec<String>, name: &str) -> usize {
    let at = target_index(targets, name);
    match targets.get_mut(at) {
        Some(unnamed) if unnamed.is_empty() => name.clone_into(unnamed),
        Some(_) => {}
        None => targets.push(name.to_owned()),
    }
    at
}

/// Third-party reservations and extents are not supported (SPC-2 7.21: 3RDPTY, LONGID, EXTENT).
fn check_legacy_cdb(cdb: &[u8]) -> Result<(), ReservationError> {
    let flags = cdb.get(1).copied().unwrap_or(0);

    // LONGID exists only in the 10-byte commands.
    let long = if matches!(cdb.first(), Some(0x56 | 0x57)) { 0x02 } else { 0 };
    match flags & (0x10 | 0x01 | long) {
        0 => Ok(()),
        bad => Err(ReservationError::InvalidFieldInCdb(1, Some((7 - bad.leading_zeros()) as u8))),
    }
}
