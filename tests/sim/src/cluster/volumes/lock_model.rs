//! A global model of all lock clients, which knows more than any node. It checks each grant and the contents of each value block.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Mono, NodeId, NodeIncarnation};
use ha_locks::{Completion, Flags, LockId, LockReply, LockRequest, LockStatus, Mode, VALUE_BYTES};
use world::RandomExt;

use super::super::fence_devices::WRITE_DRAIN_TIME;
use super::{ClientId, ClusterSim, Mutation, VolumeSim};
use crate::{Failure, fail};

/// Roughly how long a resource without locks is retained.
const RESOURCE_RETENTION: Duration = Duration::from_secs(9);

/// An event delivered to a client.
#[derive(Clone, Debug)]
pub(in crate::cluster) enum ClientEvent {
    /// The client's timer has expired.
    Timer,
    /// The client has read the disks.
    Read,
    /// The last requested lock was granted, with the contents of its value block.
    Granted(Option<u64>),
    /// The lock was refused.
    Refused,
    /// The lock was released.
    Unlocked(u64),
    /// All nodes have replied to this request. The flag says whether all succeeded.
    Replied(u64, bool),
    /// A write has completed. The flag says whether it was persisted.
    WriteCompleted(u64, bool),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClientLockState {
    Requested {
        may_queue: bool,
    },
    Held,
    /// The client has stopped using the lock and requested its release.
    Releasing,
    /// The node has lost the lock, but has not yet stopped the work that relied on it.
    Lost,
}

/// A lock as its client sees it.
#[derive(Clone, Debug)]
pub(super) struct ClientLock {
    pub node: NodeId,
    incarnation: u64,
    holder: NodeIncarnation,
    client: ClientId,
    pub name: String,
    pub mode: Mode,
    id: Option<LockId>,
    state: ClientLockState,
}

/// A node, its boot number, and the incarnation as which it writes.
type WriterId = (NodeId, u64, NodeIncarnation);

/// The history of a value block.
#[derive(Debug, Default)]
struct ValueBlockHistory {
    /// The written values in order. Values that are not yet confirmed carry their writer.
    all: Vec<(u64, Option<WriterId>)>,
    /// When a lock was last granted or released.
    used: Mono,
    /// The number of values that may have been forgotten, because the resource was unused for a long time.
    forgettable_count: usize,
    /// The last lock granted in a mode that relies on the value.
    granted: u64,
    /// The value that the holder of `granted` wrote after it was fenced.
    late_value: Option<u64>,
}

/// The model of all locks and value blocks.
#[derive(Debug, Default)]
pub(super) struct LockModel {
    /// The locks, by the token used in all their requests.
    pub all: BTreeMap<u64, ClientLock>,
    values: BTreeMap<String, ValueBlockHistory>,
}

impl LockModel {
    /// Removes a node's locks once the work that relied on them has stopped.
    pub fn remove_locks(&mut self, node: NodeId, only_lost: bool) {
        self.all.retain(|_, lock| lock.node != node || only_lost && lock.state != ClientLockState::Lost);
    }

    /// Records a grant or release. The value of a resource that was unused for a long time may have been forgotten.
    fn record_use(&mut self, now: Mono, name: &str) {
        let values = self.values.entry(name.to_owned()).or_default();
        if now.since(values.used) >= RESOURCE_RETENTION {
            values.forgettable_count = values.all.len();
        }

        values.used = now;
    }

    /// Marks all values as forgotten, because no node is left that could know them.
    pub fn forget_values(&mut self) {
        for values in self.values.values_mut() {
            values.forgettable_count = values.all.len();
        }
    }

    /// Marks all of a node's locks as lost. Its pending requests must have completed before.
    pub fn mark_locks_lost(&mut self, node: NodeId) -> Result<(), Failure> {
        for (token, lock) in self.all.iter_mut().filter(|(_, lock)| lock.node == node) {
            if matches!(lock.state, ClientLockState::Requested { .. } | ClientLockState::Releasing) {
                fail!("node {node} lost its locks, but request {token} for {} never completed", lock.name);
            }
            lock.state = ClientLockState::Lost;
        }
        Ok(())
    }
}

fn bytes(number: u64) -> [u8; VALUE_BYTES] {
    let mut bytes = [7; VALUE_BYTES];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    bytes
}

impl ClientId {
    fn pid(self) -> u32 {
        match self {
            ClientId::Command => 1,
            ClientId::Activation(at) => 10 + at as u32,
            ClientId::Other(at) => 20 + at as u32,
        }
    }
}

impl VolumeSim {
    /// Requests a lock for a client. Returns `None` if the node cannot request locks now.
    pub fn lock(
        &mut self,
        cluster: &mut ClusterSim,
        (node, client): (NodeId, ClientId),
        name: &str,
        (mode, flags): (Mode, Flags),
    ) -> Option<u64> {
        let token = self.number();
        let live = self.nodes.get(&node)?;
        let incarnation = live.incarnation;
        let writer = live.active_incarnation.clone()?;
        let now = cluster.time.now();
        let state = ClientLockState::Requested { may_queue: !flags.has(Flags::NOQUEUE) };

        let lock = ClientLock {
            node,
            incarnation,
            holder: writer,
            client,
            name: name.to_owned(),
            mode,
            id: None,
            state,
        };

        self.locks.all.insert(token, lock);
        let flags = flags | Flags::VALBLK;
        let request = LockRequest { name: name.as_bytes(), mode, flags, pid: client.pid(), token };
        cluster.trace.log(now, format_args!("{node}: {client:?} requests {mode:?} on {name}: {token}"));

        match self.query_locks(cluster, node, |space, now| space.lock(now, &request)) {
            Some(Ok(LockReply::Done(done))) => self.done(cluster, node, &done),
            Some(Ok(LockReply::Pending(id))) => {
                self.locks.all.entry(token).and_modify(|lock| lock.id = Some(id));
            }
            _ => {
                self.locks.all.remove(&token);
                return None;
            }
        }

        Some(token)
    }

    /// Releases a client's lock, and optionally writes the value block.
    pub fn unlock(&mut self, cluster: &mut ClusterSim, node: NodeId, token: u64, value: Option<u64>) {
        let held = |lock: &&ClientLock| lock.state == ClientLockState::Held;
        let Some((lock, id)) =
            self.locks.all.get(&token).filter(held).and_then(|lock| Some((lock, lock.id?)))
        else {
            return;
        };

        // The node may have been fenced without knowing it. Its value then takes effect only if the lock's master does not know about
        // the fencing either.
        let is_defunct = self.is_incarnation_defunct(cluster, (node, lock.incarnation, &lock.holder));
        let Some(lock) = self.locks.all.get_mut(&token) else { return };
        lock.state = ClientLockState::Releasing;

        let value = value.filter(|_| lock.mode.writes());
        let by = (node, lock.incarnation, lock.holder.clone());
        let now = cluster.time.now();
        cluster.trace.log(now, format_args!("{node}: releases {token}, {value:?}"));

        let values = self.locks.values.entry(lock.name.clone()).or_default();
        values.all.extend(value.filter(|_| !is_defunct).map(|value| (value, Some(by))));

        if is_defunct && values.granted == token {
            values.late_value = value;
        }

        let value = value.map(bytes);
        let result = self.query_locks(cluster, node, |space, now| {
            space.unlock(now, id, Flags::VALBLK, token, value.as_ref())
        });
        match result {
            Some(Ok(LockReply::Done(done))) => self.done(cluster, node, &done),
            Some(Ok(LockReply::Pending(_))) | None => {}
            Some(Err(error)) => {
                cluster.check(Err(Failure(format!("node {node} cannot release lock {token}: {error}"))));
            }
        }
    }

    /// Handles the completion of a lock request.
    pub fn done(&mut self, cluster: &mut ClusterSim, node: NodeId, done: &Completion) {
        let twice = cluster.mutation == Some(Mutation::AnswerTwice) && self.random.one_in(20);
        for _ in 0..=u32::from(twice) {
            let checked = self.check_completion(cluster, node, done);
            cluster.check(checked);
        }
    }

    fn check_completion(
        &mut self,
        cluster: &mut ClusterSim,
        node: NodeId,
        done: &Completion,
    ) -> Result<(), Failure> {
        let token = done.token;
        let now = cluster.time.now();
        cluster.trace.log(now, format_args!("{node}: {token} completed with {:?}", done.status));

        let Some(lock) = self.locks.all.get_mut(&token).filter(|lock| lock.node == node) else {
            fail!("node {node} received a second completion for request {token}: {:?}", done.status);
        };

        let client = lock.client;
        let name = lock.name.clone();
        let event = match (lock.state, done.status) {
            (ClientLockState::Requested { .. }, LockStatus::Granted) if done.mode == Some(lock.mode) => {
                lock.state = ClientLockState::Held;
                lock.id = Some(done.lock);

                let lock = lock.clone();
                if self.is_incarnation_defunct(cluster, (node, lock.incarnation, &lock.holder)) {
                    // The lock was granted before the node was fenced, and the node does not know about the fencing.
                    ClientEvent::Granted(None)
                } else {
                    self.locks.record_use(now, &name);
                    self.check_compatible(cluster, &lock)?;

                    if let Some(values) = self.locks.values.get_mut(&name).filter(|_| lock.mode > Mode::Cr) {
                        let arrived =
                            values.late_value.take().filter(|late| done.value == Some(bytes(*late)));
                        values.all.extend(arrived.map(|late| (late, None)));
                        values.granted = token;
                    }

                    ClientEvent::Granted(self.check_value_block(cluster, &lock, done)?)
                }
            }
            (ClientLockState::Requested { may_queue: false }, LockStatus::WouldBlock) => {
                self.locks.all.remove(&token);
                ClientEvent::Refused
            }
            (ClientLockState::Releasing, LockStatus::Unlocked) => {
                self.locks.all.remove(&token);
                self.locks.record_use(now, &name);

                let values = self.locks.values.entry(name).or_default();
                let is_own = |by: &mut Option<WriterId>| by.as_ref().is_some_and(|by| by.0 == node);
                for by in values.all.iter_mut().filter_map(|(_, by)| is_own(by).then_some(by)) {
                    *by = None;
                }

                ClientEvent::Unlocked(token)
            }
            (ClientLockState::Requested { .. } | ClientLockState::Releasing, LockStatus::Lost) => {
                self.locks.all.remove(&token);
                return Ok(());
            }
            (state, status) => {
                fail!(
                    "request {token} of node {node} for {name} completed with {status:?} in state {state:?}"
                )
            }
        };

        cluster.trace_event("lock", &[u64::from(node.0), token, done.status as u64]);
        self.client_events.push_back((node, client, event));
        Ok(())
    }

    /// Whether an incarnation of a node can no longer have any effect.
    pub fn is_incarnation_defunct(
        &self,
        cluster: &ClusterSim,
        (node, incarnation, writer): (NodeId, u64, &NodeIncarnation),
    ) -> bool {
        let host = &cluster.hosts[&node];
        if cluster.devices.refuses(writer) && !cluster.has_lock_lease(node) {
            return true;
        }

        if host.node.is_none() || host.incarnation != incarnation {
            // Wait until its writes in flight have reached the storage.
            return host.stopped_at.is_none_or(|at| cluster.now() >= at + WRITE_DRAIN_TIME);
        }

        self.nodes
            .get(&node)
            .is_some_and(|live| live.active_incarnation.as_ref().is_some_and(|now| now != writer))
    }

    /// Checks that no other client holds an incompatible lock.
    fn check_compatible(&self, cluster: &ClusterSim, lock: &ClientLock) -> Result<(), Failure> {
        for other in self.locks.all.values().filter(|other| other.name == lock.name) {
            let is_held = matches!(other.state, ClientLockState::Held | ClientLockState::Lost);
            let key = |lock: &ClientLock| (lock.node, lock.client);
            if !is_held || key(other) == key(lock) || other.mode.is_compatible(lock.mode) {
                continue;
            }

            let node = other.node;
            let mode = other.mode;
            let name = &lock.name;

            if other.state == ClientLockState::Held && cluster.has_lock_lease(node) {
                fail!(
                    "node {} was granted {:?} on {name} while node {node}, which has a valid lease, holds {mode:?}",
                    lock.node,
                    lock.mode
                );
            }

            if !self.is_incarnation_defunct(cluster, (node, other.incarnation, &other.holder)) {
                fail!(
                    "node {} was granted {:?} on {name} while node {node}, which is not fenced, holds {mode:?}",
                    lock.node,
                    lock.mode
                );
            }
        }
        Ok(())
    }

    /// Checks and returns the value block, if the client may rely on it. It must be the last value written, except that values
    /// from failed writers may be missing.
    fn check_value_block(
        &self,
        cluster: &ClusterSim,
        lock: &ClientLock,
        done: &Completion,
    ) -> Result<Option<u64>, Failure> {
        let Some(value) = done.value.filter(|_| !done.is_value_invalid && lock.mode > Mode::Cr) else {
            return Ok(None);
        };

        let read = value.first_chunk().map_or(0, |number| u64::from_le_bytes(*number));
        let values = &self.locks.values[&lock.name];
        let mut least = values.all.len();
        while let Some((number, by)) = least.checked_sub(1).map(|last| &values.all[last]) {
            if *number == read {
                return Ok(Some(read));
            }

            let is_lost = |(node, incarnation, writer): &WriterId| {
                self.is_incarnation_defunct(cluster, (*node, *incarnation, writer))
            };
            if !by.as_ref().is_some_and(is_lost) {
                break;
            }

            least -= 1;
        }

        if read == 0 && least <= values.forgettable_count {
            return Ok(None);
        }

        let last = values.all.last().map_or(0, |last| last.0);
        fail!(
            "node {} read {read} from the value block of {}, but {last} was written last",
            lock.node,
            lock.name
        )
    }

    /// Checks that a writer of metadata holds the volume group's lock, or held it when its node failed.
    pub fn check_metadata_writer(
        &self,
        cluster: &ClusterSim,
        writer: &NodeIncarnation,
    ) -> Result<(), Failure> {
        let has = |lock: &ClientLock| {
            lock.holder == *writer
                && lock.name == super::commands::VG_LOCK
                && lock.mode == Mode::Ex
                && lock.state != ClientLockState::Releasing
        };
        if self
            .locks
            .all
            .values()
            .any(|lock| has(lock) && !matches!(lock.state, ClientLockState::Requested { .. }))
        {
            return Ok(());
        }

        let runs = cluster.hosts[&writer.node].node.is_some();
        let now = if runs { "runs" } else { "is off" };
        fail!("node {}, which {now}, wrote the volume group's metadata without its lock", writer.node)
    }
}
