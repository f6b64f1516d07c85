//! The queues in which the cluster thread passes each group's events, lease and cluster version to its member.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::Mono;
use ha_cluster::node::ClusterVersion;
use ha_cluster::node::group::GroupEvent;

/// The maximum number of unread events. A reader that falls further behind loses its membership, because the other members do not
/// wait for it.
const UNREAD_EVENTS_MAX: usize = 16 * 1024;

/// The maximum total size of unread messages. A reader that exceeds it also loses its membership.
const UNREAD_BYTES_MAX: usize = 32 << 20;

#[derive(Default)]
struct EventQueueState {
    events: VecDeque<GroupEvent>,
    bytes: usize,
    ended: bool,
    cluster_version: ClusterVersion,
}

/// The queue in which the cluster thread puts a group's events.
#[derive(Default)]
pub(super) struct GroupEventQueue {
    state: Mutex<EventQueueState>,
    available: Condvar,
    /// The expiry of the node's lease in nanoseconds, or 0 if it has none.
    lease_expiry_ns: AtomicU64,
}

fn payload_bytes(event: &GroupEvent) -> usize {
    if let GroupEvent::Message { bytes, .. } = event { bytes.len() } else { 0 }
}

impl GroupEventQueue {
    fn lock_state(&self) -> MutexGuard<'_, EventQueueState> {
        base::lock(&self.state)
    }

    /// Queues an event without waiting for the reader. Returns false if the reader is too slow or the group has already ended.
    fn push(&self, event: GroupEvent) -> bool {
        let mut state = self.lock_state();
        if state.ended {
            return false;
        }

        state.bytes += payload_bytes(&event);
        state.events.push_back(event);

        let keeps_up = state.events.len() <= UNREAD_EVENTS_MAX && state.bytes <= UNREAD_BYTES_MAX;
        if !keeps_up {
            let reason = "this member has too many unread events";
            state.events = [GroupEvent::Ended { reason: reason.into() }].into();
            state.bytes = 0;
        }

        state.ended = matches!(state.events.back(), Some(GroupEvent::Ended { .. }));
        self.available.notify_all();
        keeps_up
    }

    pub fn lease_expiry(&self) -> Mono {
        Mono::from_nanos(self.lease_expiry_ns.load(Ordering::Acquire))
    }

    pub fn cluster_version(&self) -> ClusterVersion {
        self.lock_state().cluster_version
    }

    pub fn next(&self, timeout: Duration) -> Option<GroupEvent> {
        let is_waiting = |state: &mut EventQueueState| state.events.is_empty() && !state.ended;
        let state = self.available.wait_timeout_while(self.lock_state(), timeout, is_waiting);
        let mut state = state.unwrap_or_else(PoisonError::into_inner).0;
        let event = state.events.pop_front()?;

        state.bytes -= payload_bytes(&event);
        Some(event)
    }
}

#[derive(Default)]
struct MembershipEntry {
    queue: Arc<GroupEventQueue>,
    active: bool,
    /// Whether the member has been active and has not been evicted since.
    holds_resources: bool,
    /// The version in `queue`. With this copy, the cluster thread takes the lock only for a change.
    cluster_version: ClusterVersion,
}

/// The node's group memberships, owned by the cluster thread.
#[derive(Default)]
pub(super) struct GroupMemberships(BTreeMap<String, MembershipEntry>);

impl GroupMemberships {
    pub fn insert(&mut self, group: String, queue: Arc<GroupEventQueue>) {
        self.0.insert(group, MembershipEntry { queue, ..MembershipEntry::default() });
    }

    /// Removes a membership if `queue` belongs to it, and returns whether it did.
    pub fn remove(&mut self, group: &str, queue: &Arc<GroupEventQueue>) -> bool {
        self.0.get(group).is_some_and(|entry| Arc::ptr_eq(&entry.queue, queue))
            && self.0.remove(group).is_some()
    }

    /// Delivers an event to a group's queue.
    pub fn deliver(&mut self, group: &str, event: GroupEvent) {
        let Some(MembershipEntry { queue, active, holds_resources, .. }) = self.0.get_mut(group) else {
            return;
        };

        match event {
            GroupEvent::Active { .. } => (*active, *holds_resources) = (true, true),
            GroupEvent::Suspended => *active = false,
            GroupEvent::Evicted { .. } => (*active, *holds_resources) = (false, false),
            // No further `Active` events will arrive, so keep the lease running while the member releases what it holds.
            GroupEvent::Ended { .. } => *active = *holds_resources,
            _ => {}
        }

        *active &= queue.push(event);
        if !*active {
            queue.lease_expiry_ns.store(0, Ordering::Release);
        }
    }

    /// Publishes the cluster version to all members.
    pub fn set_cluster_version(&mut self, version: ClusterVersion) {
        for member in self.0.values_mut().filter(|member| member.cluster_version != version) {
            member.cluster_version = version;
            member.queue.lock_state().cluster_version = version;
        }
    }

    /// Publishes the node's lease to the active members. Called after each loop iteration.
    pub fn renew(&self, lease_expiry: Option<Mono>) {
        for MembershipEntry { queue, .. } in self.0.values().filter(|member| member.active) {
            queue.lease_expiry_ns.store(lease_expiry.map_or(0, Mono::as_nanos), Ordering::Release);
        }
    }
}

impl Drop for GroupMemberships {
    /// Notifies all readers that the cluster thread has ended, whatever the reason.
    fn drop(&mut self) {
        for MembershipEntry { queue, .. } in self.0.values() {
            queue.push(GroupEvent::Ended { reason: "the cluster thread has exited".into() });
            queue.lease_expiry_ns.store(0, Ordering::Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_that_stops_reading_is_removed_from_group() {
        let queue = Arc::new(GroupEventQueue::default());
        let mut memberships = GroupMemberships::default();
        memberships.0.insert(
            "g".into(),
            MembershipEntry {
                queue: Arc::clone(&queue),
                active: true,
                holds_resources: true,
                ..MembershipEntry::default()
            },
        );

        memberships.renew(Some(Mono::NEVER));
        let event = || GroupEvent::Message { from: base::NodeId(1), bytes: vec![0; 1 << 20].into() };

        for _ in 0..UNREAD_BYTES_MAX >> 20 {
            memberships.deliver("g", event());
        }

        assert_eq!(
            (queue.next(Duration::from_millis(1)), queue.lease_expiry_ns.load(Ordering::Acquire)),
            (Some(event()), u64::MAX)
        );

        memberships.deliver("g", event());
        memberships.deliver("g", event());
        assert_eq!(queue.lease_expiry_ns.load(Ordering::Acquire), 0);
        assert!(matches!(queue.next(Duration::from_millis(1)), Some(GroupEvent::Ended { .. })));
        assert_eq!(queue.next(Duration::MAX), None);

        memberships.renew(Some(Mono::NEVER));
        assert_eq!(queue.lease_expiry_ns.load(Ordering::Acquire), 0);
    }

    #[test]
    fn ended_member_regains_lease_if_suspended_but_not_if_evicted() {
        for evicted in [false, true] {
            let queue = Arc::new(GroupEventQueue::default());
            let mut memberships = GroupMemberships::default();
            memberships.0.insert(
                "g".into(),
                MembershipEntry {
                    queue: Arc::clone(&queue),
                    active: true,
                    holds_resources: true,
                    ..MembershipEntry::default()
                },
            );

            let reason = String::new();
            memberships
                .deliver("g", if evicted { GroupEvent::Evicted { reason } } else { GroupEvent::Suspended });
            memberships.deliver("g", GroupEvent::Ended { reason: String::new() });
            memberships.renew(None);
            assert_eq!(queue.lease_expiry_ns.load(Ordering::Acquire), 0);

            memberships.renew(Some(Mono::NEVER));
            assert_eq!(queue.lease_expiry_ns.load(Ordering::Acquire) > 0, !evicted);
        }
    }
}
