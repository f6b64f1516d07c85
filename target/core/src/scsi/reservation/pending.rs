//! A reservation change that takes effect only once it is durable. Until then the old state applies, so a change that cannot be
//! persisted has no effect. Only one change is pending at a time, and other commands wait for it.

use super::{
    AptplImage, PersistentReservation, Registrant, ReservationEffect, ReservationError, Reservations,
};
use crate::scsi::{NexusId, Waker};

/// The part of the state that a change replaces.
#[derive(Clone, Debug)]
struct ReservationSnapshot {
    registrants: Vec<Registrant>,
    reservation: Option<PersistentReservation>,
    generation: u32,
    aptpl: bool,
}

/// The pending change, if any, and the tasks that wait for it.
#[derive(Default)]
pub(super) struct PendingReservation {
    next: Option<ReservationSnapshot>,
    waiting: Vec<Waker>,
}

impl std::fmt::Debug for PendingReservation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Pending({:?}, {} waiting)", self.next, self.waiting.len())
    }
}

impl Reservations {
    /// Applies a change, or leaves it pending if it must be persisted. In that case, [`Reservations::commit`] or
    /// [`Reservations::discard_pending`] must follow.
    pub(crate) fn propose(
        &mut self,
        change: impl FnOnce(&mut Self) -> Result<ReservationEffect, ReservationError>,
    ) -> Result<ReservationEffect, ReservationError> {
        let before = self.snapshot();
        let effect = change(self)?;
        if effect.persist.is_some() {
            self.pending.next = Some(self.exchange(before));
        }
        Ok(effect)
    }

    /// Returns whether a change is pending. If so, registers a waker that is called when the change finishes.
    pub(crate) fn wait_if_busy(&mut self, waker: &dyn Fn() -> Waker) -> bool {
        let busy = self.pending.next.is_some()
            || self.cluster_state.as_ref().is_some_and(|clustered| clustered.is_unsettled);
        if busy {
            self.pending.waiting.push(waker());
        }
        busy
    }

    /// Makes the pending change effective, now that it is durable. Returns the sessions that lost their registration, and the
    /// tasks to wake.
    pub(crate) fn commit(&mut self, ticket: u64) -> (Vec<NexusId>, Vec<Waker>) {
        let Some(next) = self.pending.next.take() else { return Default::default() };
        let before = self.exchange(next);
        self.epoch += 1;
        self.persisted(ticket);

        let lost = before.registrants.iter().filter(|r| self.position(&r.initiator, r.target_port).is_none());
        let sessions = lost.flat_map(|r| self.session_of(r)).collect();
        (sessions, std::mem::take(&mut self.pending.waiting))
    }

    /// Discards a change that could not be written. The state on disk is now unknown, so the next command writes it again.
    pub(crate) fn discard_pending(&mut self) -> Vec<Waker> {
        self.has_stored_registrations |= self.pending.next.take().is_some();
        std::mem::take(&mut self.pending.waiting)
    }

    /// The state to persist, including the pending change.
    pub(crate) fn image_to_persist(&mut self) -> Option<AptplImage> {
        let Some(next) = self.pending.next.take() else { return self.image() };
        let current = self.exchange(next);
        let image = self.image();
        self.pending.next = Some(self.exchange(current));
        image
    }

    fn snapshot(&self) -> ReservationSnapshot {
        let registrants = self.registrants.clone();
        let held = self.reservation.clone();
        ReservationSnapshot { registrants, reservation: held, generation: self.generation, aptpl: self.aptpl }
    }

    fn exchange(&mut self, new: ReservationSnapshot) -> ReservationSnapshot {
        ReservationSnapshot {
            registrants: std::mem::replace(&mut self.registrants, new.registrants),
            reservation: std::mem::replace(&mut self.reservation, new.reservation),
            generation: std::mem::replace(&mut self.generation, new.generation),
            aptpl: std::mem::replace(&mut self.aptpl, new.aptpl),
        }
    }
}
