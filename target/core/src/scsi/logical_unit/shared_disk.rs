//! The state shared by LUNs that several targets export under one identity. To initiators, these LUNs are paths to one disk. A
//! reservation made through one LUN applies to all of them. While one LUN sanitizes the disk, none of them serves I/O.
//!
//! Lock order: a LUN's state first, and then these locks.

use std::sync::{Arc, Mutex, MutexGuard, Weak};

use crate::scsi::reservation::{ReservationAttention, Reservations};
use crate::scsi::sanitize_state::SanitizeState;
use crate::scsi::sense::Asc;
use crate::scsi::{LogicalUnit, NexusId};

/// The reservations and whole-disk activity of one disk, and the LUNs that export it.
#[derive(Debug, Default)]
pub(crate) struct SharedDiskState {
    reservations: Mutex<Reservations>,
    activity: Mutex<SanitizeState>,
    units: Mutex<Vec<Weak<LogicalUnit>>>,
}

impl SharedDiskState {
    /// The reservations.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Reservations> {
        base::lock(&self.reservations)
    }

    /// The current whole-disk operation.
    pub(crate) fn activity(&self) -> SanitizeState {
        *self.activity_lock()
    }

    /// Locks the activity. Commands see a change once their LUNs' epochs advance ([`SharedDiskState::advance_epoch`]).
    pub(crate) fn activity_lock(&self) -> MutexGuard<'_, SanitizeState> {
        base::lock(&self.activity)
    }

    /// The LUNs that export the disk.
    pub(crate) fn units(&self) -> Vec<Arc<LogicalUnit>> {
        let units = base::lock(&self.units);
        units.iter().filter_map(Weak::upgrade).collect()
    }

    /// Advances the LUNs' epochs, so that every command checks the reservations again.
    pub(crate) fn advance_epoch(&self) {
        for unit in self.units().iter() {
            unit.advance_epoch();
        }
    }

    /// Makes the pending change effective, now that it is durable. Returns the sessions that lost their registration.
    pub(crate) fn commit(&self, ticket: u64) -> Vec<NexusId> {
        let (lost, waiting) = self.lock().commit(ticket);
        self.advance_epoch();

        for wake in waiting {
            wake();
        }
        lost
    }

    /// Discards the pending change.
    pub(crate) fn discard_pending(&self) {
        let waiting = self.lock().discard_pending();
        for wake in waiting {
            wake();
        }
    }

    /// Raises unit attentions for nexuses, on whichever LUN they use.
    pub(crate) fn raise_attentions(&self, attentions: &[(NexusId, ReservationAttention)]) {
        if attentions.is_empty() {
            return;
        }
        for unit in self.units() {
            let mut state = unit.lock();
            for &(nexus, attention) in attentions {
                let (asc, ascq) = attention.code();
                state.raise_for(nexus, Asc(u16::from_be_bytes([asc, ascq])));
            }

            drop(state);
            unit.advance_epoch();
        }
    }

    pub(crate) fn add_lun(&self, unit: &Arc<LogicalUnit>) {
        let mut units = base::lock(&self.units);
        units.retain(|u| u.strong_count() > 0);
        units.push(Arc::downgrade(unit));
    }

    fn remove_lun(&self, unit: &LogicalUnit) {
        let mut units = base::lock(&self.units);
        units.retain(|u| !std::ptr::eq(u.as_ptr(), unit));
    }
}

impl LogicalUnit {
    /// Makes this LUN and `other` one disk. This LUN takes the reservations of `other`.
    pub fn share_reservations(self: &Arc<Self>, other: &LogicalUnit) {
        let other_state = Arc::clone(&other.lock().reservations);
        self.adopt_reservations(&other_state);
    }

    /// Makes this LUN a separate disk without any reservation.
    pub fn unshare_reservations(self: &Arc<Self>) {
        self.adopt_reservations(&Arc::default());
    }

    /// Whether an initiator has reserved the LUN or registered a key.
    pub fn has_reservations(&self) -> bool {
        let disk = Arc::clone(&self.lock().reservations);
        disk.lock().is_in_use()
    }

    /// Makes the registrations and the reservation part of [`LogicalUnit::durable_state`], as if the initiators had set APTPL.
    pub fn make_reservations_durable(&self) {
        let disk = Arc::clone(&self.lock().reservations);
        disk.lock().force_aptpl();
    }

    fn adopt_reservations(self: &Arc<Self>, new: &Arc<SharedDiskState>) {
        let mut state = self.lock();
        if Arc::ptr_eq(&state.reservations, new) {
            return;
        }

        let old = std::mem::replace(&mut state.reservations, Arc::clone(new));
        let nexuses: Vec<NexusId> = state.nexuses.keys().copied().collect();
        let mut before = old.lock();
        let present = before.detach_nexuses(&nexuses);
        let groups = before.ports().to_vec();

        drop(before);
        let mut current = new.lock();
        current.set_ports(groups);

        for nexus in present.iter() {
            current.attach(nexus);
        }

        drop(current);

        // A new identity does not repair the data, so copy the state of a failed sanitize or format operation to the new disk. Also
        // copy the state of an operation that is still starting. A running operation needs no copy, because it publishes its own
        // state.
        let activity = old.activity();
        match (activity, &mut *new.activity_lock()) {
            (SanitizeState::Failed { .. }, state)
            | (SanitizeState::Starting { .. }, state @ SanitizeState::Idle) => *state = activity,
            _ => {}
        }

        drop(state);
        old.remove_lun(self);
        new.add_lun(self);
        old.advance_epoch();
        new.advance_epoch();
    }
}
