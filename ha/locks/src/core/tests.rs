//! Tests of each grant rule on a single resource.

use super::*;
use crate::LockStatus;

/// A single resource and the notifications for its holders.
struct SingleResource {
    core: LockTable,
    r: u32,
    now: Mono,
}

use Mode::*;

impl SingleResource {
    fn new() -> SingleResource {
        let mut core = LockTable::new();
        let r = core.find_or_create_resource(&ResourceName::new(b"r").unwrap(), 0);
        SingleResource { core, r, now: Mono::from_nanos(1) }
    }

    fn submit(&mut self, mode: Mode, flags: Flags) -> u32 {
        let l = self.core.create_lock(self.r, LOCAL_HOLDER, 0);
        let lock = self.core.lock_mut(l);
        lock.requested = mode;
        lock.flags = flags;
        lock.since = self.now;
        self.core.request(self.now, l);
        l
    }

    fn acquire(&mut self, mode: Mode) -> u32 {
        let l = self.submit(mode, Flags::NONE);
        assert_eq!(self.completed(), [(l, LockStatus::Granted)]);
        l
    }

    fn convert(&mut self, l: u32, mode: Mode, flags: Flags) {
        let lock = self.core.lock_mut(l);
        lock.requested = mode;
        lock.flags = flags;
        self.core.convert(self.now, l);
    }

    /// Returns the requests that completed since the last call.
    fn completed(&mut self) -> Vec<(u32, LockStatus)> {
        let effects = std::mem::take(&mut self.core.effects);
        let done = effects.into_iter().filter_map(|effect| match effect {
            HolderNotification::Done(done) => Some((done.id as u32, done.status)),
            _ => None,
        });

        done.collect()
    }

    /// Returns the locks that received a blocking notification, each with the blocked mode.
    fn blocked(&mut self) -> Vec<(u32, Mode)> {
        let effects = std::mem::take(&mut self.core.effects);
        let blocks = effects.into_iter().filter_map(|effect| match effect {
            HolderNotification::Blocks { id, mode, .. } => Some((id as u32, mode)),
            _ => None,
        });

        blocks.collect()
    }
}

#[test]
fn requests_are_granted_in_order() {
    let mut resource = SingleResource::new();
    let a = resource.acquire(Pr);
    let b = resource.submit(Ex, Flags::NONE);
    let c = resource.submit(Pr, Flags::NONE);

    assert_eq!(resource.completed(), [], "a compatible request must still wait behind an earlier one");
    resource.core.unlock(resource.now, a);
    assert_eq!(resource.completed(), [(a, LockStatus::Unlocked), (b, LockStatus::Granted)]);

    resource.core.unlock(resource.now, b);
    assert_eq!(resource.completed(), [(b, LockStatus::Unlocked), (c, LockStatus::Granted)]);
}

#[test]
fn queue_flags_bypass_grant_order() {
    let mut resource = SingleResource::new();
    let a = resource.acquire(Pr);
    let b = resource.submit(Ex, Flags::NONE);
    let nl = resource.submit(Nl, Flags::NONE);

    assert_eq!(resource.completed(), [], "even an NL request must wait");
    let expedited = resource.submit(Nl, Flags::EXPEDITE);
    let unordered = resource.submit(Pr, Flags::NOORDER);
    assert_eq!(resource.completed(), [(expedited, LockStatus::Granted), (unordered, LockStatus::Granted)]);

    let first = resource.submit(Pw, Flags::HEADQUE);
    resource.core.unlock(resource.now, unordered);
    resource.core.unlock(resource.now, a);

    let unlocked = [(unordered, LockStatus::Unlocked), (a, LockStatus::Unlocked)];
    assert_eq!(resource.completed(), [unlocked[0], unlocked[1], (first, LockStatus::Granted)]);

    resource.core.unlock(resource.now, first);
    assert_eq!(
        resource.completed(),
        [(first, LockStatus::Unlocked), (b, LockStatus::Granted), (nl, LockStatus::Granted)]
    );
}

#[test]
fn noqueue_request_is_not_queued() {
    let mut resource = SingleResource::new();
    let a = resource.acquire(Ex);
    let b = resource.submit(Cr, Flags::NOQUEUE);
    assert_eq!(resource.blocked(), [], "the holder must not be notified");

    let c = resource.submit(Cr, Flags::NOQUEUE | Flags::NOQUEUEBAST);
    assert_eq!(resource.blocked(), [(a, Cr)]);
    assert_eq!((b, c, resource.core.lock_count), (b, b, 1), "refused requests must leave no lock behind");
}

#[test]
fn conversions_take_priority_and_are_granted_in_place() {
    let mut resource = SingleResource::new();
    let a = resource.acquire(Cr);
    let b = resource.acquire(Cr);
    let new = resource.submit(Ex, Flags::NONE);

    resource.convert(a, Pr, Flags::NONE);
    assert_eq!(
        resource.completed(),
        [(a, LockStatus::Granted)],
        "a conversion must be granted before waiting requests"
    );

    resource.convert(b, Ex, Flags::NONE);
    resource.core.unlock(resource.now, a);
    assert_eq!(resource.completed(), [(a, LockStatus::Unlocked), (b, LockStatus::Granted)]);

    resource.convert(b, Nl, Flags::NONE);
    assert_eq!(resource.completed(), [(b, LockStatus::Granted), (new, LockStatus::Granted)]);
}

#[test]
fn quecvt_queues_conversion_behind_others() {
    for (flags, expected) in [(Flags::NONE, 1), (Flags::QUECVT, 0)] {
        let mut resource = SingleResource::new();
        let a = resource.acquire(Nl);
        let b = resource.acquire(Nl);
        let _c = resource.acquire(Cr);

        resource.convert(a, Ex, Flags::NONE);
        resource.convert(b, Cr, flags);
        assert_eq!(resource.completed().len(), expected);
    }
}

#[test]
fn conversion_deadlock_is_detected_and_resolved() {
    let mut resource = SingleResource::new();
    let a = resource.acquire(Pr);
    let b = resource.acquire(Pr);
    resource.convert(a, Ex, Flags::NONE);
    resource.convert(b, Ex, Flags::NONE);
    assert_eq!(resource.completed(), [(b, LockStatus::Deadlock)]);
    assert_eq!(resource.core.lock(b).mode, Some(Pr), "the victim must keep its granted mode");

    resource.convert(b, Ex, Flags::CONVDEADLK);
    assert_eq!(
        resource.completed(),
        [(a, LockStatus::Granted)],
        "CONVDEADLK must demote the requesting lock, so that the other conversion is granted"
    );

    resource.core.unlock(resource.now, a);
    let done = std::mem::take(&mut resource.core.effects);
    let Some(HolderNotification::Done(last)) = done.last() else { panic!("{done:?}") };
    assert_eq!(
        (last.id as u32, last.status, last.mode, last.status_flags),
        (b, LockStatus::Granted, Some(Ex), DEMOTED)
    );
}

#[test]
fn alternate_mode_is_granted_if_compatible() {
    let mut resource = SingleResource::new();
    let _a = resource.acquire(Pr);
    resource.submit(Ex, Flags::ALTPR);

    let done = std::mem::take(&mut resource.core.effects);
    let Some(HolderNotification::Done(last)) = done.first() else { panic!("{done:?}") };
    assert_eq!((last.status, last.mode, last.status_flags), (LockStatus::Granted, Some(Pr), ALTMODE));

    let other = resource.submit(Ex, Flags::ALTCW);
    assert_eq!(resource.completed(), [], "the alternate mode is incompatible too");
    assert_eq!(resource.core.lock(other).requested, Ex);
}

#[test]
fn holders_get_one_blocking_callback_per_stronger_mode() {
    let mut resource = SingleResource::new();
    let a = resource.acquire(Pr);
    let b = resource.acquire(Cr);
    let cw = resource.submit(Cw, Flags::NONE);

    assert_eq!(resource.blocked(), [(a, Cw)]);
    let ex = resource.submit(Ex, Flags::NONE);
    resource.submit(Ex, Flags::NONE);
    assert_eq!(resource.blocked(), [(a, Ex), (b, Ex)]);

    resource.core.cancel(resource.now, ex, LockStatus::Cancelled);
    assert_eq!(resource.blocked(), []);

    resource.convert(a, Cr, Flags::NONE);
    assert_eq!(
        resource.blocked(),
        [(a, Ex), (cw, Ex)],
        "a holder must be notified again after its mode changes"
    );
}

#[test]
fn cancelled_conversion_keeps_mode_and_unblocks_waiters() {
    let mut resource = SingleResource::new();
    let a = resource.acquire(Cr);
    let b = resource.acquire(Pw);
    resource.convert(a, Ex, Flags::NONE);

    let c = resource.submit(Cr, Flags::NONE);
    resource.core.cancel(resource.now, a, LockStatus::Cancelled);
    assert_eq!(resource.completed(), [(a, LockStatus::Cancelled), (c, LockStatus::Granted)]);

    resource.core.cancel(resource.now, b, LockStatus::Cancelled);
    assert_eq!((resource.completed(), resource.core.lock(a).mode), (vec![], Some(Cr)));
}

#[test]
fn recovered_pr_cw_conversion_gets_compatible_mode() {
    // The previous master had granted CW to the second lock. It had also granted the first lock's conversion to CW, but the first
    // lock's owner never got that reply.
    let mut resource = SingleResource::new();
    let a = resource.acquire(Pr);
    let b = resource.acquire(Nl);
    resource.core.dequeue(a);
    resource.core.lock_mut(a).requested = Cw;
    resource.core.enqueue(a, LockQueue::Converting, false);
    resource.core.dequeue(b);
    resource.core.lock_mut(b).mode = Some(Cw);
    resource.core.enqueue(b, LockQueue::Granted, false);
    resource.core.finish_rebuild(resource.now, resource.r, true);
    assert_eq!(
        (resource.completed(), resource.core.lock(a).mode),
        (vec![(a, LockStatus::Granted)], Some(Cw))
    );
}

#[test]
fn lock_and_resource_slots_are_reused() {
    let mut core = LockTable::new();
    let name = |n: u32| ResourceName::new(&n.to_le_bytes()).unwrap();

    for round in 0..3 {
        let all: Vec<u32> =
            (0..1000).map(|n| core.find_or_create_resource(&name(n), (n % 7) as u16)).collect();
        assert_eq!(core.resources.len(), 1000);

        for n in (0..1000).step_by(2 + round) {
            core.drop_resource(all[n as usize]);
        }

        let found = |n: u32| core.find(name(n).as_bytes()).is_some();
        assert!((0..1000).all(|n| found(n) != n.is_multiple_of(2 + round as u32)));

        let listed: usize = (0..7).map(|shard| core.shard_resources(shard).len()).sum();
        assert_eq!(listed, core.resource_count);
    }

    let r = core.find_or_create_resource(&name(1), 0);
    let old = core.create_lock(r, LOCAL_HOLDER, 0);
    let id = core.lock(old).id;
    core.free(old);
    assert_eq!(
        (core.create_lock(r, LOCAL_HOLDER, 0), core.local_lock(id)),
        (old, None),
        "the ID of the slot's previous lock must not be found"
    );
}
