//! This node's lockspaces, each with its group and the threads that receive from and send to that group.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::{Mono, NodeId};
use ha_cluster::node::group::GroupEvent;
use runtime::task;

use super::{Driver, DriverInput};
use crate::locks::cluster::GroupMember;
use crate::locks::error::{LockFailure, spawn_errno};

/// The maximum number of queued messages to a group.
const QUEUED_BROADCASTS_MAX: usize = 4096;
/// How often to check whether this node has left a group.
const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A longer suspension counts as a loss of quorum. Members agree on a new view faster than this, even with a slow disk.
const SUSPENDED_MAX: Duration = Duration::from_secs(3);
/// How long a process is given to stop using its lost locks, if the lock manager cannot observe that it has stopped.
const LOST_LOCK_GRACE: Duration = Duration::from_secs(2);
/// The number of checks, about ten seconds' worth, after which lingering users are logged.
const POLLS_BEFORE_WARNING: u32 = 100;

/// A lockspace of this node.
pub(crate) struct LockspaceEntry {
    pub member: Arc<dyn GroupMember>,
    pub broadcasts: SyncSender<Vec<u8>>,
    pub is_joined: bool,
    /// The group has been activated on this node. Activation is a separate event that follows the join, and requests are refused until
    /// it arrives.
    was_active: bool,
    /// The failed incarnations that await fencing and may still hold locks.
    pub awaiting_fence: Vec<base::NodeIncarnation>,
    /// When this node was suspended, or `None` while it is active.
    suspended_since: Option<Mono>,
    /// When the current recovery from a membership change began.
    recovering_since: Option<Mono>,
    /// The node is active, or its suspension is still too short to count as a loss of quorum.
    pub is_quorate: bool,
    /// The callers that wait until the lockspace is usable.
    pub join_waiters: Vec<SyncSender<()>>,
    /// The callers that wait until this node has left the lockspace.
    pub leave_waiters: Vec<SyncSender<()>>,
}

impl LockspaceEntry {
    /// Whether joining is complete, so that a first request is not refused for lack of quorum.
    pub fn is_ready(&self) -> bool {
        self.is_joined && self.was_active
    }

    /// Wakes the callers that wait for [`Self::is_ready`].
    pub fn complete_joins(&mut self) {
        if self.is_ready() {
            notify_each(&mut self.join_waiters);
        }
    }
}

/// A caller that waits for the loss of a lockspace. The entry expires when the caller stops waiting.
pub(crate) struct LossWatcher {
    pub lockspace: String,
    pub waker: SyncSender<()>,
    pub caller_alive: Weak<()>,
}

impl Driver {
    /// Records when this node was suspended. `None` means that it is active.
    pub fn set_suspended(&mut self, name: &str, suspended_since: Option<Mono>) {
        if let Some(space) = self.spaces.get_mut(name) {
            (space.suspended_since, space.is_quorate) =
                (suspended_since, suspended_since.is_none() || space.is_quorate);
            space.was_active |= suspended_since.is_none();
            space.complete_joins();
        }
    }

    /// Logs a membership change or the fencing of a failed member.
    pub fn log_group_event(&mut self, now: Mono, name: &str, event: &GroupEvent) {
        let list = |nodes: &mut dyn Iterator<Item = NodeId>| {
            nodes.map(|node| format!(" {node}")).collect::<String>()
        };
        match event {
            GroupEvent::Members(group) => {
                let all = list(&mut group.all.iter().copied());
                let left = list(&mut group.left.iter().copied());
                let [joined, awaiting_fence] = [&group.joined, &group.awaiting_fence]
                    .map(|incarnations| list(&mut incarnations.iter().map(|incarnation| incarnation.node)));

                self.log.record(
                    name,
                    format!("members{all}; joined{joined}; left{left}; to be fenced{awaiting_fence}"),
                );

                self.spaces.get_mut(name).map(|space| space.recovering_since.get_or_insert(now));
            }
            GroupEvent::Fenced(incarnation) => {
                self.log.record(
                    name,
                    format!("node {} was fenced or has left: its locks are released", incarnation.node),
                );
            }
            _ => {}
        }
    }

    pub fn log_finished_recoveries(&mut self, now: Mono) {
        for (name, space) in self.spaces.iter_mut().filter(|(_, space)| space.is_joined) {
            let Some(since) = space.recovering_since else { continue };
            let Some(locks) = self.dlm.lockspace(name) else { continue };
            let change = locks.change();
            if change.sequence.0 == change.sequence.1 && change.fencing.is_empty() {
                space.recovering_since = None;
                let ms = now.since(since).as_millis();
                let (count, ..) = locks.counts();
                self.log.record(
                    name,
                    format!(
                        "recovery from membership change {} finished after {ms} ms, with {count} locks",
                        change.sequence.0
                    ),
                );
            }
        }
    }

    /// Detects a loss of quorum. Every membership change suspends all members briefly, but a longer suspension means that quorum
    /// is lost. It is unknown how long the other nodes will wait, so processes must stop using their locks.
    pub fn detect_quorum_loss(&mut self, now: Mono) {
        let is_expired = |space: &LockspaceEntry| {
            space.is_quorate && space.suspended_since.is_some_and(|since| now.since(since) >= SUSPENDED_MAX)
        };
        let lost = self.spaces.iter_mut().filter(|(_, space)| is_expired(space));
        let lost: Vec<String> = lost
            .map(|(name, space)| {
                space.is_quorate = false;
                name.clone()
            })
            .collect();

        for name in lost {
            tracing::warn!(lockspace = %name, "quorum lost; terminating the commands that hold locks");
            self.log.record(&name, "quorum lost: terminating the commands that hold locks".into());
            self.notify_lock_loss(&name);
        }
    }

    /// Handles the loss of all of this node's locks in a lockspace. The other nodes are notified once nothing on this node uses
    /// those locks any more.
    pub fn handle_lockspace_lost(&mut self, name: &str) {
        self.notify_lock_loss(name);

        // The unsent frames belong to a membership that has ended.
        for peer in std::mem::take(&mut self.unsent).into_keys() {
            self.dlm.handle_connection_closed(reactor::clock::now(), peer);
        }

        let mut users = self.drop_claims(name);
        users.extend(self.sessions.notify_lockspace_lost(name));
        users.extend(self.lock_dependents.iter().cloned());

        let grace = if self.watched_pids.is_empty() { Duration::ZERO } else { LOST_LOCK_GRACE };
        let Some(space) = self.spaces.get_mut(name) else { return };
        space.is_joined = false;
        space.was_active = false;

        let member = Arc::clone(&space.member);
        let name = name.to_owned();
        let body = move || {
            std::thread::sleep(grace);
            for poll in 0u32.. {
                if users.iter().all(|user| user.strong_count() == 0) {
                    break;
                }

                if poll == POLLS_BEFORE_WARNING {
                    tracing::error!(lockspace = %name, "commands that lost their locks have not exited; the lockspace is not released until they do");
                }

                std::thread::sleep(GROUP_POLL_INTERVAL);
            }

            member.released();
        };

        if let Err(e) = task::detach("lock-release", body) {
            tracing::error!(error = %e, "cannot start a thread to release a lost lockspace; this node cannot rejoin the cluster until it restarts");
        }
    }

    fn notify_lock_loss(&mut self, name: &str) {
        self.terminate_lock_users(name);
        for watcher in self.watchers.extract_if(.., |watcher| watcher.lockspace == name) {
            // The watcher may have stopped waiting.
            let _ = watcher.waker.try_send(());
        }
    }

    /// Removes a lockspace that this node is no longer a member of.
    pub fn remove_lockspace(&mut self, name: &str) {
        // The state machine may not have reported the loss of its locks yet.
        if self.spaces.get(name).is_some_and(|space| space.is_joined) {
            self.handle_lockspace_lost(name);
        }
        self.forget_lockspace(name);
    }

    /// Like `remove_lockspace`, but for a lockspace in which this node has no locks.
    pub fn forget_lockspace(&mut self, name: &str) {
        self.notify_lock_loss(name);
        self.drop_claims(name);
        self.sessions.notify_lockspace_lost(name);
        self.dlm.remove_lockspace(name);

        if let Some(mut space) = self.spaces.remove(name) {
            self.log.record(name, "left".into());
            notify_each(&mut space.leave_waiters);
        }
    }

    /// Adds a lockspace. This node is a member as soon as the group confirms it.
    pub fn add_lockspace(
        &mut self,
        name: &str,
        tail: u8,
        member: &Arc<dyn GroupMember>,
    ) -> Result<(), LockFailure> {
        self.dlm.join(name, tail).map_err(LockFailure::JoinRefused)?;
        let (broadcasts, outgoing) = sync_channel::<Vec<u8>>(QUEUED_BROADCASTS_MAX);
        let thread = |body: Box<dyn FnOnce() + Send>| {
            task::detach("lock-group", body).map_err(|e| LockFailure::GroupThread(spawn_errno(&e)))
        };
        let weak_member = Arc::downgrade(member);

        let inbox = self.inbox.clone();
        let group = name.to_owned();
        thread(Box::new(move || {
            for broadcast in outgoing {
                let Some(member) = weak_member.upgrade() else { return };
                if let Err(error) = member.send(&broadcast) {
                    let _ = inbox.send(DriverInput::GroupEnded(group, error.to_string()));
                    return;
                }
            }
        }))?;

        let weak_member = Arc::downgrade(member);
        let inbox = self.inbox.clone();
        let group = name.to_owned();
        thread(Box::new(move || {
            loop {
                // Hold only a weak reference, because the node leaves the group when the last strong one is dropped.
                let Some(member) = weak_member.upgrade() else { return };
                let Some(event) = member.next(GROUP_POLL_INTERVAL) else { continue };
                let is_last = matches!(event, GroupEvent::Ended { .. });

                if inbox.send(DriverInput::GroupEvent(group.clone(), event)).is_err() {
                    return;
                }
                if is_last {
                    break;
                }
            }
            let _ = inbox.send(DriverInput::GroupEnded(group, "this node has left the cluster".into()));
        }))?;

        let join_waiters = Vec::new();
        let leave_waiters = Vec::new();
        let member = Arc::clone(member);

        let space = LockspaceEntry {
            member,
            broadcasts,
            is_joined: false,
            was_active: false,
            awaiting_fence: Vec::new(),
            suspended_since: None,
            recovering_since: None,
            is_quorate: true,
            join_waiters,
            leave_waiters,
        };

        self.spaces.insert(name.to_owned(), space);
        Ok(())
    }
}

fn notify_each(waiting: &mut Vec<SyncSender<()>>) {
    for waiter in waiting.drain(..) {
        // The caller may have stopped waiting.
        let _ = waiter.try_send(());
    }
}
