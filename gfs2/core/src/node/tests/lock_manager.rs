//! A model lock manager that follows the rules of ha/locks. It has no notion of time; the simulation delivers its messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::random::SeededRandom;
use world::RandomExt;

use crate::node::{Glock, GlockMode, GlockRequest, GlockValue, NodeEvent};

/// The index of one mount on one node.
pub type MountIndex = usize;

#[derive(Debug, Default)]
struct LockResource {
    /// For each holder: its granted mode, and the highest mode in the demote requests that it has been sent since the grant.
    holders: BTreeMap<MountIndex, (Option<GlockMode>, Option<GlockMode>)>,
    queue: VecDeque<(MountIndex, GlockMode)>,
    /// A shared holder that waits, ahead of the queue, to convert to exclusive. The conversion fails as soon as another node also
    /// requests exclusive mode.
    upgrade: Option<MountIndex>,
    is_value_invalid: bool,
    value: GlockValue,
}

fn excludes(held: Option<GlockMode>, wanted: GlockMode) -> bool {
    held.is_some_and(|held| held.max(wanted) == GlockMode::Exclusive)
}

impl LockResource {
    fn is_free(&self, mount: MountIndex, mode: GlockMode) -> bool {
        !self.holders.iter().any(|(other, (held, _))| *other != mount && excludes(*held, mode))
    }

    fn remove_waiter(&mut self, mount: MountIndex) {
        self.queue.retain(|(other, _)| *other != mount);
        self.upgrade.take_if(|other| *other == mount);
    }

    fn grant(&mut self, mount: MountIndex, glock: Glock, mode: GlockMode) -> (MountIndex, Glock, NodeEvent) {
        self.holders.insert(mount, (Some(mode), None));
        (mount, glock, NodeEvent::Granted(glock, mode, Some(self.value).filter(|_| !self.is_value_invalid)))
    }
}

#[derive(Debug, Default)]
pub struct ModelLockManager {
    resources: BTreeMap<Glock, LockResource>,
    pub awaiting_fence: BTreeSet<MountIndex>,
    /// One bit for each shard of glocks whose master has failed and is not yet fenced.
    stalled: u8,
    pub outbox: Vec<(MountIndex, Glock, NodeEvent)>,
}

impl ModelLockManager {
    fn is_stalled(&self, glock: Glock) -> bool {
        self.stalled & shard_bit(glock) != 0
    }

    pub fn handle_request(&mut self, mount: MountIndex, request: GlockRequest, random: &mut SeededRandom) {
        let glock = glock_of(request);
        let is_stalled = self.is_stalled(glock);
        let resource = self.resources.entry(glock).or_default();
        let held = resource.holders.get(&mount).and_then(|(held, _)| *held);

        assert!(
            resource.queue.iter().all(|(other, _)| *other != mount),
            "{mount}: {request:?} while an earlier request is pending"
        );
        assert_ne!(resource.upgrade, Some(mount), "{request:?} while an earlier request is pending");

        match request {
            GlockRequest::Acquire(_, mode) => {
                assert_eq!(held, None, "{mount}: {request:?}");
                resource.queue.push_back((mount, mode));
            }
            GlockRequest::Try(..) if held.is_some() && resource.upgrade.is_none() && !random.one_in(3) => {
                resource.upgrade = Some(mount);
            }
            GlockRequest::Try(_, mode) => {
                let is_next = resource.queue.is_empty() || held.is_some() && random.one_in(2);
                let is_free =
                    !is_stalled && is_next && resource.upgrade.is_none() && resource.is_free(mount, mode);
                self.outbox.push(if is_free {
                    resource.grant(mount, glock, mode)
                } else {
                    (mount, glock, NodeEvent::Busy(glock))
                });
            }
            GlockRequest::Lower(_, to, value) => {
                assert!(held.is_some() && to <= held, "{mount}: {request:?} with {held:?}");
                if let Some(value) = value {
                    assert_eq!(held, Some(GlockMode::Exclusive), "{mount}: {request:?}");
                    resource.value = value;
                    resource.is_value_invalid = false;
                }

                resource.holders.entry(mount).and_modify(|(held, _)| *held = to);
            }
            GlockRequest::Drop(_) => {
                resource.holders.remove(&mount);
                self.outbox.push((mount, glock, NodeEvent::Dropped(glock)));
            }
        }

        self.grant_pending(glock, random);
    }

    fn grant_pending(&mut self, glock: Glock, random: &mut SeededRandom) {
        if self.is_stalled(glock) {
            return;
        }

        let resource = self.resources.entry(glock).or_default();
        if let Some(mount) = resource.upgrade.take() {
            if resource.is_free(mount, GlockMode::Exclusive) {
                self.outbox.push(resource.grant(mount, glock, GlockMode::Exclusive));
            } else if resource.queue.iter().any(|(_, mode)| *mode == GlockMode::Exclusive) {
                self.outbox.push((mount, glock, NodeEvent::Busy(glock)));
            } else {
                resource.upgrade = Some(mount);
            }
        }

        while let Some((mount, mode)) = resource
            .queue
            .front()
            .copied()
            .filter(|(mount, mode)| resource.upgrade.is_none() && resource.is_free(*mount, *mode))
        {
            resource.queue.pop_front();
            self.outbox.push(resource.grant(mount, glock, mode));
        }

        let upgrade = resource.upgrade.map(|mount| (mount, GlockMode::Exclusive));
        for (requester, mode) in upgrade.iter().chain(&resource.queue) {
            for (mount, (held, notified_mode)) in &mut resource.holders {
                if mount != requester && excludes(*held, *mode) && *notified_mode < Some(*mode) {
                    *notified_mode = Some(*mode);
                    self.outbox.push((*mount, glock, NodeEvent::DemoteRequested(glock, *mode)));
                }
            }
        }

        if resource.holders.is_empty() && resource.queue.is_empty() && random.one_in(2) {
            self.resources.remove(&glock);
        }
    }

    /// Handles the failure of a node that was the master of `shards`.
    pub fn handle_failure(&mut self, mount: MountIndex, shards: u8, random: &mut SeededRandom) {
        self.awaiting_fence.insert(mount);
        self.stalled |= shards;

        for resource in self.resources.values_mut() {
            resource.remove_waiter(mount);
        }

        self.grant_all_pending(random);
    }

    /// Releases the locks of a node that has left or has been fenced.
    pub fn release_locks(&mut self, mount: MountIndex, random: &mut SeededRandom) {
        self.awaiting_fence.remove(&mount);
        if self.awaiting_fence.is_empty() {
            self.stalled = 0;
        }

        for resource in self.resources.values_mut() {
            resource.remove_waiter(mount);
            let removed = resource.holders.remove(&mount);
            resource.is_value_invalid |= matches!(removed, Some((Some(GlockMode::Exclusive), _)));
        }

        self.grant_all_pending(random);
    }

    fn grant_all_pending(&mut self, random: &mut SeededRandom) {
        for glock in self.resources.keys().copied().collect::<Vec<_>>() {
            self.grant_pending(glock, random);
        }
    }

    /// Describes the waiters and holders of each contended glock.
    pub fn describe_waiters(&self) -> String {
        let waited = self.resources.iter().filter(|(_, resource)| !resource.queue.is_empty());
        waited.map(|(glock, r)| format!("{glock:?}: {:?} wait for {:?}\n", r.queue, r.holders)).collect()
    }
}

/// Returns the bit of the glock's shard. Glocks in the same shard have the same master.
pub fn shard_bit(glock: Glock) -> u8 {
    let (kind, number) = glock.type_and_number();
    1 << ((u64::from(kind) + number) % 8)
}

pub fn glock_of(request: GlockRequest) -> Glock {
    let (GlockRequest::Acquire(glock, _)
    | GlockRequest::Try(glock, _)
    | GlockRequest::Lower(glock, ..)
    | GlockRequest::Drop(glock)) = request;
    glock
}
