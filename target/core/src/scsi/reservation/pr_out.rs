//! PERSISTENT RESERVE OUT (SPC-4 6.16, 5.12.7 to 5.12.11).

use std::collections::HashSet;
use std::sync::Arc;

use super::{
    PersistentReservation, Registrant, ReservationAttention, ReservationEffect, ReservationError,
    ReservationType, Reservations, TargetPortId, TransportId,
};
use crate::scsi::cdb::{be16, be32, be64};
use crate::scsi::{InitiatorPort, Nexus};

/// Length of the parameter list without TransportIDs.
const BASIC_LIST_BYTES: usize = 24;
const SPEC_I_PT: u8 = 0x08;
const ALL_TG_PT: u8 = 0x04;
const APTPL: u8 = 0x01;
const UNREG: u8 = 0x02;

/// The initiator port and target port that identify a nexus in a registration.
type NexusPorts = (Arc<InitiatorPort>, TargetPortId);

/// The basic parameter list (SPC-4 table 207).
struct PrOutParameters<'a> {
    key: u64,
    action_key: u64,
    flags: u8,
    transport_ids: &'a [u8],
}

impl<'a> PrOutParameters<'a> {
    fn parse(data: &'a [u8], action: u8) -> Result<Self, ReservationError> {
        let flags = *data.get(20).ok_or(ReservationError::ParameterListLength)?;
        let mut transport_ids: &[u8] = &[];

        if flags & SPEC_I_PT != 0 {
            if action != 0x00 {
                return Err(ReservationError::InvalidFieldInParameters(20, Some(3)));
            }

            if data.len() < BASIC_LIST_BYTES + 4
                || data.len() - BASIC_LIST_BYTES - 4 != be32(data, BASIC_LIST_BYTES) as usize
            {
                return Err(ReservationError::ParameterListLength);
            }

            transport_ids = &data[BASIC_LIST_BYTES + 4..];
        } else if data.len() != BASIC_LIST_BYTES {
            return Err(ReservationError::ParameterListLength);
        }

        Ok(PrOutParameters { key: be64(data, 0), action_key: be64(data, 8), flags, transport_ids })
    }

    fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

impl Reservations {
    /// PERSISTENT RESERVE OUT with its parameter list. A refused command changes nothing.
    pub fn handle_pr_out(
        &mut self,
        nexus: &Nexus,
        cdb: &[u8],
        data: &[u8],
    ) -> Result<ReservationEffect, ReservationError> {
        let cdb = cdb.first_chunk::<10>().ok_or(ReservationError::InvalidFieldInCdb(0, None))?;

        let action = cdb[1] & 0x1f;
        if action > 0x07 {
            return Err(ReservationError::InvalidFieldInCdb(1, Some(4)));
        }

        let data = data.get(..be32(cdb, 5) as usize).ok_or(ReservationError::ParameterListLength)?;
        if self.legacy.is_some() {
            return Err(ReservationError::Conflict);
        }
        if action == 0x07 {
            return self.register_and_move(nexus, data);
        }

        let p = PrOutParameters::parse(data, action)?;
        let scope = cdb[2] >> 4;
        let kind = cdb[2] & 0x0f;
        let kind = if scope == 0 { ReservationType::from_code(kind) } else { None };

        match action {
            0x00 => self.register(nexus, &p, false),
            0x06 => self.register(nexus, &p, true),
            0x01 => self.persistent_reserve(nexus, &p, kind.ok_or(invalid_scope_or_type(scope))?),
            0x02 => self.persistent_release(nexus, &p, kind),
            0x03 => self.clear(nexus, &p),
            _ => self.preempt(nexus, &p, kind.ok_or(invalid_scope_or_type(scope)), action == 0x05),
        }
    }

    /// REGISTER and REGISTER AND IGNORE EXISTING KEY (5.12.7, tables 61 and 62).
    fn register(
        &mut self,
        nexus: &Nexus,
        p: &PrOutParameters<'_>,
        ignore: bool,
    ) -> Result<ReservationEffect, ReservationError> {
        let current_key = self.find(nexus).map(|r| r.key);
        if !ignore {
            if p.key != current_key.unwrap_or(0) {
                return Err(ReservationError::Conflict);
            }
            if current_key.is_some() && p.has(SPEC_I_PT) {
                return Err(ReservationError::InvalidFieldInCdb(1, Some(4)));
            }
        }

        let target_ports =
            if p.has(ALL_TG_PT) { self.known_target_ports() } else { vec![self.target_port(nexus)] };
        let sender_ports =
            target_ports.iter().map(|&target_port| (Arc::clone(&nexus.initiator), target_port));

        if p.action_key == 0 {
            let removed: Vec<usize> =
                sender_ports.filter_map(|(i, target_port)| self.position(&i, target_port)).collect();
            self.check_all_tg_pt_key(&removed, p, ignore)?;

            if removed.is_empty() {
                return Ok(ReservationEffect::default());
            }

            return Ok(self.unregister(nexus, &removed, p.has(APTPL)));
        }

        let mut ports: Vec<NexusPorts> = sender_ports.collect();
        let existing: Vec<usize> =
            ports.iter().filter_map(|(i, target_port)| self.position(i, *target_port)).collect();
        self.check_all_tg_pt_key(&existing, p, ignore)?;

        for initiator in self.named_ports(p.transport_ids, BASIC_LIST_BYTES + 4)? {
            for &target_port in &target_ports {
                // An already registered nexus keeps its registration (table 61: "each unregistered I_T nexus").
                let known = ports.iter().any(|(i, h)| *h == target_port && super::same_port(i, &initiator));
                if !known && self.position(&initiator, target_port).is_none() {
                    ports.push((Arc::clone(&initiator), target_port));
                }
            }
            if ports.len() > self.capacity.saturating_add(target_ports.len()) {
                return Err(ReservationError::NoRegistrationResources);
            }
        }

        if self.registrants.len() + ports.len() - existing.len() > self.capacity {
            return Err(ReservationError::NoRegistrationResources);
        }

        for (initiator, target_port) in ports {
            self.set_key(initiator, target_port, p.action_key);
        }

        self.aptpl = p.has(APTPL);
        Ok(self.changed(ReservationEffect::default(), true))
    }

    /// With ALL_TG_PT, REGISTER's reservation key must match every nexus that is already registered.
    fn check_all_tg_pt_key(
        &self,
        at: &[usize],
        p: &PrOutParameters<'_>,
        ignore: bool,
    ) -> Result<(), ReservationError> {
        let keys_match = ignore || at.iter().all(|&i| self.registrants[i].key == p.key);
        if keys_match { Ok(()) } else { Err(ReservationError::Conflict) }
    }

    fn set_key(&mut self, initiator: Arc<InitiatorPort>, target_port: TargetPortId, key: u64) {
        match self.position(&initiator, target_port) {
            Some(i) => self.registrants[i].key = key,
            None => self.registrants.push(Registrant { initiator, target_port, key }),
        }
    }

    /// The initiator ports of a TransportID list that starts at byte `base` of the parameter list.
    fn named_ports(&self, list: &[u8], base: usize) -> Result<Vec<Arc<InitiatorPort>>, ReservationError> {
        let invalid_field = |at: usize| {
            ReservationError::InvalidFieldInParameters(u16::try_from(base + at).unwrap_or(u16::MAX), None)
        };
        let mut ports = Vec::new();
        let mut devices = HashSet::new();
        let mut at = 0;

        while at < list.len() {
            let (id, length) = TransportId::parse(&list[at..]).map_err(|e| invalid_field(at + e.0))?;
            match id {
                TransportId::Port(port) => ports.push(Arc::new(port)),
                TransportId::Device(name) => {
                    // "All initiator ports known to the device server" (7.6.4.6). If none is known, the entry would do nothing,
                    // so it is an error. A repeated name adds no port, and is not looked up again.
                    if devices.contains(&name) {
                        at += length;
                        continue;
                    }

                    let known = self.known_initiator_ports(&name);
                    if known.is_empty() {
                        return Err(invalid_field(at + 4));
                    }

                    ports.extend(known);
                    devices.insert(name);
                }
            }

            if ports.len() > self.capacity {
                return Err(ReservationError::NoRegistrationResources);
            }

            at += length;
        }

        Ok(ports)
    }

    /// Removes registrations on behalf of their owner (5.12.11.3).
    fn unregister(&mut self, nexus: &Nexus, removed: &[usize], aptpl: bool) -> ReservationEffect {
        let mut effect = ReservationEffect::default();
        let ends = self.removal_ends_reservation(removed);
        self.remove(removed);

        if ends
            && let Some(held) = self.reservation.take()
            && held.kind.registrants_have_access()
        {
            self.notify_registrants(&mut effect, nexus, ReservationAttention::ReservationsReleased);
        }

        self.aptpl = aptpl;
        self.changed(effect, true)
    }

    /// Whether removing these registrations ends the reservation.
    fn removal_ends_reservation(&self, removed: &[usize]) -> bool {
        self.reservation.as_ref().is_some_and(|h| match h.kind.all_registrants() {
            true => removed.len() == self.registrants.len(),
            false => removed.iter().any(|&i| self.is_holder(&self.registrants[i])),
        })
    }

    /// Removes registrations by index.
    fn remove(&mut self, removed: &[usize]) -> Vec<Registrant> {
        let mut out = Vec::with_capacity(removed.len());
        let mut i = 0;
        self.registrants.retain(|r| {
            let is_removed = removed.contains(&i);
            if is_removed {
                out.push(r.clone());
            }

            i += 1;
            !is_removed
        });
        out
    }

    /// Checks that the nexus is registered with this key. Otherwise the command ends with RESERVATION CONFLICT (5.12.5).
    fn authorize(&self, nexus: &Nexus, key: u64) -> Result<(), ReservationError> {
        match self.find(nexus) {
            Some(r) if r.key == key => Ok(()),
            _ => Err(ReservationError::Conflict),
        }
    }

    /// RESERVE (5.12.9).
    fn persistent_reserve(
        &mut self,
        nexus: &Nexus,
        p: &PrOutParameters<'_>,
        kind: ReservationType,
    ) -> Result<ReservationEffect, ReservationError> {
        self.authorize(nexus, p.key)?;
        match &self.reservation {
            // The holder may repeat its reservation. This also writes any state that an earlier failure left unwritten.
            Some(held) if self.is_held_by(nexus) && held.kind == kind => Ok(self.unchanged()),
            Some(_) => Err(ReservationError::Conflict),
            None => {
                self.reservation = Some(self.reservation_for(nexus, kind));
                Ok(self.changed(ReservationEffect::default(), false))
            }
        }
    }

    /// RELEASE (5.12.11.2). `kind` is `None` if the scope or type is invalid.
    fn persistent_release(
        &mut self,
        nexus: &Nexus,
        p: &PrOutParameters<'_>,
        kind: Option<ReservationType>,
    ) -> Result<ReservationEffect, ReservationError> {
        self.authorize(nexus, p.key)?;
        let Some(held) = self.reservation.as_ref().filter(|_| self.is_held_by(nexus)) else {
            return Ok(self.unchanged());
        };

        let held = held.kind;
        if kind != Some(held) {
            return Err(ReservationError::InvalidRelease);
        }

        self.reservation = None;
        let mut effect = ReservationEffect::default();

        if held.registrants_have_access() {
            self.notify_registrants(&mut effect, nexus, ReservationAttention::ReservationsReleased);
        }

        Ok(self.changed(effect, false))
    }

    /// CLEAR (5.12.11.6).
    fn clear(
        &mut self,
        nexus: &Nexus,
        p: &PrOutParameters<'_>,
    ) -> Result<ReservationEffect, ReservationError> {
        self.authorize(nexus, p.key)?;
        let mut effect = ReservationEffect::default();
        self.notify_registrants(&mut effect, nexus, ReservationAttention::ReservationsPreempted);
        self.reservation = None;
        self.registrants.clear();

        Ok(self.changed(effect, true))
    }

    /// PREEMPT and PREEMPT AND ABORT (5.12.11.4, 5.12.11.5). `kind` matters only if the reservation is taken over.
    fn preempt(
        &mut self,
        nexus: &Nexus,
        p: &PrOutParameters<'_>,
        kind: Result<ReservationType, ReservationError>,
        abort: bool,
    ) -> Result<ReservationEffect, ReservationError> {
        self.authorize(nexus, p.key)?;
        let sender_port = self.target_port(nexus);
        let is_sender = |r: &Registrant| r.is(&nexus.initiator, sender_port);
        let all = self.reservation.as_ref().is_some_and(|h| h.kind.all_registrants());

        let takeover = match &self.reservation {
            None => false,
            Some(_) if all => p.action_key == 0,
            Some(_) => self.registrants.iter().any(|r| r.key == p.action_key && self.is_holder(r)),
        };
        if !takeover && p.action_key == 0 {
            return Err(ReservationError::InvalidFieldInParameters(8, None));
        }

        let takeover = if takeover { Some(kind?) } else { None };
        let lost: Vec<usize> = (0..self.registrants.len())
            .filter(|&i| {
                let r = &self.registrants[i];
                match takeover {
                    Some(_) => (all || r.key == p.action_key) && !is_sender(r),
                    None => r.key == p.action_key,
                }
            })
            .collect();

        if takeover.is_none() && lost.is_empty() {
            return Err(ReservationError::Conflict);
        }

        // Without a takeover, there are two cases. If the reservation has a single holder, that holder's key is not the preempted key,
        // so the reservation stays. An all registrants reservation ends if its last registrant is removed.
        let ends = takeover.is_none() && self.removal_ends_reservation(&lost);
        let mut effect = ReservationEffect::default();

        for r in self.remove(&lost) {
            for id in self.session_of(&r).filter(|&id| id != nexus.id) {
                effect.attentions.push((id, ReservationAttention::RegistrationsPreempted));
                if abort {
                    effect.abort.push(id);
                }
            }
        }

        if ends {
            self.reservation = None;
        }

        if let Some(kind) = takeover {
            let held = self.reservation_for(nexus, kind);
            let before = self.reservation.replace(held);
            if before.is_some_and(|b| b.kind != kind) {
                self.notify_registrants(&mut effect, nexus, ReservationAttention::ReservationsReleased);
            }
        }

        Ok(self.changed(effect, true))
    }

    /// REGISTER AND MOVE (5.12.8, table 63; parameter list: table 208).
    fn register_and_move(
        &mut self,
        nexus: &Nexus,
        data: &[u8],
    ) -> Result<ReservationEffect, ReservationError> {
        if data.len() < BASIC_LIST_BYTES || data.len() - BASIC_LIST_BYTES != be32(data, 20) as usize {
            return Err(ReservationError::ParameterListLength);
        }

        let key = be64(data, 0);
        let action_key = be64(data, 8);
        let flags = data[17];
        let Some(registrant) = self.find(nexus) else { return Err(ReservationError::Conflict) };

        let Some(held) = self.reservation.clone().filter(|_| self.is_held_by(nexus)) else {
            return Err(ReservationError::InvalidFieldInCdb(1, Some(4)));
        };

        // An all registrants reservation cannot be moved.
        if registrant.key != key || held.kind.all_registrants() {
            return Err(ReservationError::Conflict);
        }
        if action_key == 0 {
            return Err(ReservationError::InvalidFieldInParameters(8, None));
        }

        let group = be16(data, 18);
        let sender_port = self.target_port(nexus);

        // RELATIVE TARGET PORT IDENTIFIER is the portal group. Prefer the group of the same target.
        let named = self.known_target_ports().into_iter().filter(|target_port| target_port.group == group);
        let Some(target_port) = named.min_by_key(|target_port| target_port.target != sender_port.target)
        else {
            return Err(ReservationError::InvalidFieldInParameters(18, None));
        };

        let ports = self.named_ports(&data[BASIC_LIST_BYTES..], BASIC_LIST_BYTES)?;
        let [port] = ports.as_slice() else {
            return Err(ReservationError::InvalidFieldInParameters(24, None));
        };
        if target_port == sender_port && super::same_port(port, &nexus.initiator) {
            return Err(ReservationError::InvalidFieldInParameters(24, None));
        }

        let is_new = self.position(port, target_port).is_none();
        let unregisters = flags & UNREG != 0;
        if is_new && !unregisters && self.registrants.len() >= self.capacity {
            return Err(ReservationError::NoRegistrationResources);
        }

        if unregisters && let Some(i) = self.position(&nexus.initiator, sender_port) {
            self.registrants.remove(i);
        }

        self.set_key(Arc::clone(port), target_port, action_key);
        self.reservation =
            Some(PersistentReservation { kind: held.kind, initiator: Arc::clone(port), target_port });
        self.aptpl = flags & APTPL != 0;

        Ok(self.changed(ReservationEffect::default(), true))
    }

    /// Adds a unit attention for every attached registrant except `nexus`.
    fn notify_registrants(
        &self,
        effect: &mut ReservationEffect,
        nexus: &Nexus,
        attention: ReservationAttention,
    ) {
        for r in &self.registrants {
            effect
                .attentions
                .extend(self.session_of(r).filter(|&id| id != nexus.id).map(|id| (id, attention)));
        }
    }

    fn reservation_for(&self, nexus: &Nexus, kind: ReservationType) -> PersistentReservation {
        PersistentReservation {
            kind,
            initiator: Arc::clone(&nexus.initiator),
            target_port: self.target_port(nexus),
        }
    }

    /// Finishes a command that changed something. RESERVE and RELEASE do not increment the generation (6.15.2).
    fn changed(&mut self, mut effect: ReservationEffect, increments_generation: bool) -> ReservationEffect {
        if increments_generation {
            self.generation = self.generation.wrapping_add(1);
        }

        self.epoch += 1;
        self.change += 1;
        effect.persist = self.unwritten();
        effect
    }

    /// Finishes a command that changed nothing. Any state that an earlier write failed to persist is written now.
    fn unchanged(&self) -> ReservationEffect {
        ReservationEffect { persist: self.unwritten(), ..ReservationEffect::default() }
    }

    /// The number of the latest change, if it must be persisted and is not durable yet.
    pub(crate) fn unwritten(&self) -> Option<u64> {
        (self.durable != self.change && (self.aptpl || self.has_stored_registrations)).then_some(self.change)
    }
}

/// The error for a scope other than LU_SCOPE, or for an invalid type.
fn invalid_scope_or_type(scope: u8) -> ReservationError {
    ReservationError::InvalidFieldInCdb(2, Some(if scope == 0 { 3 } else { 7 }))
}
