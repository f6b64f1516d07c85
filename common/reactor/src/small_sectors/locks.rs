//! Orders the changes of a disk around those that cover only a part of a sector.
//!
//! A change waits for each earlier one that shares a sector with it, if either of them is partial. So none starves, and changes of
//! whole sectors never wait for each other.

use std::ops::Range;
use std::sync::Mutex;

use base::lock;
use block::ChannelNotifier;

/// Identifies a granted or waiting change.
pub(super) type Ticket = u64;

#[derive(Debug)]
struct Claim {
    ticket: Ticket,
    sectors: Range<u64>,
    is_partial: bool,
    /// Set while the change waits.
    waiter: Option<ChannelNotifier>,
}

impl Claim {
    fn waits_for(&self, earlier: &[Claim]) -> bool {
        earlier.iter().any(|other| {
            (self.is_partial || other.is_partial)
                && self.sectors.start < other.sectors.end
                && other.sectors.start < self.sectors.end
        })
    }
}

#[derive(Debug, Default)]
struct Claims {
    /// In the order of their tickets. There is one for each change in flight, which the disk's users limit.
    queue: Vec<Claim>,
    /// Without partial changes, nothing waits, and the queue need not be searched.
    partial_count: usize,
    last_ticket: Ticket,
}

impl Claims {
    fn position(&self, ticket: Ticket) -> Option<usize> {
        self.queue.binary_search_by_key(&ticket, |claim| claim.ticket).ok()
    }
}

/// The changes in flight on one disk, from all threads.
#[derive(Debug, Default)]
pub struct SectorLocks(Mutex<Claims>);

impl SectorLocks {
    /// Claims the byte range `sectors`, and returns whether that is granted already. Otherwise, `waiter` is notified when it is.
    pub(super) fn claim(
        &self,
        sectors: Range<u64>,
        is_partial: bool,
        waiter: impl FnOnce() -> ChannelNotifier,
    ) -> (Ticket, bool) {
        let mut claims = lock(&self.0);
        claims.last_ticket += 1;
        claims.partial_count += usize::from(is_partial);

        let ticket = claims.last_ticket;
        let mut claim = Claim { ticket, sectors, is_partial, waiter: None };
        let must_wait = claims.partial_count > 0 && claim.waits_for(&claims.queue);

        claim.waiter = must_wait.then(waiter);
        claims.queue.push(claim);
        (ticket, !must_wait)
    }

    pub(super) fn is_granted(&self, ticket: Ticket) -> bool {
        let claims = lock(&self.0);
        claims.position(ticket).is_some_and(|at| claims.queue[at].waiter.is_none())
    }

    pub(super) fn release(&self, ticket: Ticket) {
        let mut claims = lock(&self.0);
        let Some(position) = claims.position(ticket) else {
            return debug_assert!(false, "a ticket is released once");
        };

        let may_have_waiters = claims.partial_count > 0;
        let released = claims.queue.remove(position);
        claims.partial_count -= usize::from(released.is_partial);

        for at in (position..claims.queue.len()).take_while(|_| may_have_waiters) {
            let (earlier, later) = claims.queue.split_at_mut(at);
            if let Some(claim) = later.first_mut().filter(|claim| claim.waiter.is_some())
                && claim.waits_for(std::slice::from_ref(&released))
                && !claim.waits_for(earlier)
                && let Some(waiter) = claim.waiter.take()
            {
                waiter.notify();
            }
        }
    }
}
