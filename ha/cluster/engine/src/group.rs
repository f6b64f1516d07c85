//! The blocking interface to membership in a group ([`ha_node::group`]).
//!
//! ```no_run
//! # use std::time::Duration;
//! # use ha_node::group::GroupEvent;
//! # fn example(engine: &plinth_ha_engine::Engine) -> Result<(), Box<dyn std::error::Error>> {
//! let group = engine.join("counter", Duration::from_secs(1))??;
//! group.send(b"+1", Duration::from_secs(1))?;
//! let mut count = 0;
//! while let Some(event) = group.next(Duration::MAX) {
//!     match event {
//!         GroupEvent::Message { .. } => count += 1,
//!         GroupEvent::Evicted { .. } => {
//!             count = 0;
//!             group.released();
//!         }
//!         GroupEvent::Ended { .. } => break,
//!         _ => {}
//!     }
//!     if group.has_lease() {
//!         println!("{count}");
//!     }
//! }
//! # Ok(())
//! # }
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base::Mono;
use ha_node::ClusterVersion;
use ha_node::group::{GroupEvent, GroupJoinError, GroupSendError};

use super::driver::Inbox;
use super::{Engine, NodeUnavailable};

/// The maximum number of unread events. A reader that falls further behind loses its membership, because the other members do not
/// wait for it.
const UNREAD_EVENTS_MAX: usize = 16 * 1024;
/// The maximum total size of unread messages. A reader that exceeds it also loses its membership.
const UNREAD_BYTES_MAX: usize = 32 << 20;
/// The retry delay when too many messages are in flight.
const SEND_RETRY_DELAY: Duration = Duration::from_millis(1);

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

    fn next(&self, timeout: Duration) -> Option<GroupEvent> {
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

/// This node's membership in a group. Dropping it leaves the group, so its owner must have stopped all activity by then.
pub struct Group {
    name: String,
    queue: Arc<GroupEventQueue>,
    inbox: Arc<Inbox>,
}

impl Engine {
    /// Joins a group. The outer error means that the node is unavailable, and the inner one that the join was refused.
    pub fn join(
        &self,
        group: &str,
        timeout: Duration,
    ) -> Result<Result<Group, GroupJoinError>, NodeUnavailable> {
        self.start.check_running()?;
        let name = group.to_owned();
        let queue = Arc::new(GroupEventQueue::default());

        // Create the handle before sending the request. If the request times out, the handle is dropped, which leaves the group again.
        let member = Group { name: name.clone(), queue: Arc::clone(&queue), inbox: Arc::clone(&self.inbox) };
        let (reply_tx, reply_rx) = sync_channel(1);
        self.inbox.push(Box::new(move |driver, cx| {
            let result = driver.node.join(cx, &name);
            if result.is_ok() {
                driver.groups.0.insert(name, MembershipEntry { queue, ..MembershipEntry::default() });
            }

            // The caller may have timed out.
            let _ = reply_tx.send(result);
        }));

        match reply_rx.recv_timeout(timeout) {
            Ok(result) => Ok(result.map(|()| member)),
            Err(error) => Err(error.into()),
        }
    }
}

impl Group {
    /// Waits for the group's next event. Returns `None` on timeout, or if the group has ended.
    pub fn next(&self, timeout: Duration) -> Option<GroupEvent> {
        self.queue.next(timeout)
    }

    /// Whether this node holds a valid lease right now. The check costs one clock read, and is correct even if the daemon was
    /// stalled.
    pub fn has_lease(&self) -> bool {
        reactor::clock::now().as_nanos() < self.queue.lease_expiry_ns.load(Ordering::Acquire)
    }

    /// Returns the expiry of the lease, or zero if there is none.
    pub fn lease_expiry(&self) -> Mono {
        Mono::from_nanos(self.queue.lease_expiry_ns.load(Ordering::Acquire))
    }

    /// Returns the lowest releases in the cluster, without waiting for the cluster thread. The version covers all nodes of the
    /// cluster, whichever groups they have joined, and is at least as recent as the last [`GroupEvent::Members`].
    pub fn cluster_version(&self) -> ClusterVersion {
        self.queue.lock_state().cluster_version
    }

    /// Sends a message to all members, including this one. Waits for buffer space, but not for delivery.
    pub fn send(&self, message: &[u8], timeout: Duration) -> Result<(), GroupSendError> {
        let deadline = Instant::now() + timeout;
        loop {
            let name = self.name.clone();
            let bytes = message.to_vec();
            let (reply_tx, reply_rx) = sync_channel(1);
            self.inbox.push(Box::new(move |driver, cx| {
                // A caller that has already timed out needs no reply.
                let _ = reply_tx.send(driver.node.send(cx, &name, &bytes));
            }));

            let remaining = deadline.saturating_duration_since(Instant::now()).max(SEND_RETRY_DELAY);
            let reply = match reply_rx.recv_timeout(remaining) {
                Ok(reply) => reply,
                // The cluster thread is busy, so the message may still be sent.
                Err(RecvTimeoutError::Timeout) => Err(GroupSendError::TimedOut),
                // The node has stopped, and so has the group.
                Err(RecvTimeoutError::Disconnected) => Err(GroupSendError::NoMember),
            };

            match reply {
                Err(GroupSendError::Full) if Instant::now() < deadline => {
                    std::thread::sleep(SEND_RETRY_DELAY);
                }
                result => return result,
            }
        }
    }

    /// Confirms, after [`GroupEvent::Evicted`], that this member has released all its state. The member then rejoins without state.
    pub fn released(&self) {
        let name = self.name.clone();
        self.inbox.push(Box::new(move |driver, cx| driver.node.released(cx, &name)));
    }

    /// Starts a thread that calls `on_event` for each event until the group ends.
    pub fn listen(
        self,
        mut on_event: impl FnMut(&Group, GroupEvent) + Send + 'static,
    ) -> io::Result<task::Task> {
        let body = move || {
            while let Some(event) = self.next(Duration::MAX) {
                on_event(&self, event);
            }
        };
        task::spawn("cluster-group", body)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let name = std::mem::take(&mut self.name);
        let queue = Arc::clone(&self.queue);
        self.inbox.push(Box::new(move |driver, cx| {
            // If this handle never joined, the membership with this name belongs to another handle.
            if driver.groups.0.get(&name).is_some_and(|entry| Arc::ptr_eq(&entry.queue, &queue)) {
                driver.groups.0.remove(&name);
                driver.node.leave_group(cx, &name);
            }
        }));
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
            (queue.next(SEND_RETRY_DELAY), queue.lease_expiry_ns.load(Ordering::Acquire)),
            (Some(event()), u64::MAX)
        );

        memberships.deliver("g", event());
        memberships.deliver("g", event());
        assert_eq!(queue.lease_expiry_ns.load(Ordering::Acquire), 0);
        assert!(matches!(queue.next(SEND_RETRY_DELAY), Some(GroupEvent::Ended { .. })));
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
