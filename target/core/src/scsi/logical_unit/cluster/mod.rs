//! A clustered LUN is one whose state the cluster persists. This module defines the LUN's requests to the cluster, and the
//! methods that the cluster calls on the LUN.
//!
//! ```text
//!   task ── ClusterRequest ──▶ LunCluster ── total order ──▶ every node that serves the LUN: LogicalUnit::install, hold, ...
//!     ▲                                                           │
//!     └───────────────── ClusterVerdict ◀── applied by all of them, and durable
//! ```
//!
//! While [`LunCluster::serves`] returns false, no task of the LUN advances, so nothing is changed and no reply is sent.

pub mod shared_writes;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use base::Mono;
use serde::{Deserialize, Serialize};

use crate::scsi::logical_unit::AtomicWriteGuard;
use crate::scsi::logical_unit::cluster::shared_writes::{PollState, WriteTable};
use crate::scsi::range_lock::{ByteRange, RangeAccess, RangeLockTicket};
pub use crate::scsi::reservation::clustered::{
    ChangeCause, LegacyHolder, REGISTRATIONS_MAX, ReservationProposal, ReservationRegistry,
};
use crate::scsi::sanitize_state::{InterruptedSanitize, SanitizeState};
use crate::scsi::sense::Asc;
use crate::scsi::{LogicalUnit, LuConfig, NexusId, Waker};

/// The cluster, as one of its LUNs sees it. All methods can be called from any thread, and never block.
pub trait LunCluster: Send + Sync + std::fmt::Debug {
    /// Whether this node has the LUN's state and currently holds a valid lease.
    fn serves(&self) -> bool;
    /// Reads the clock. Unlike [`StepContext::now`](crate::scsi::StepContext::now), the result is current even if the calling thread has just been paused.
    fn now(&self) -> Mono;
    /// Submits a request. Its [`VerdictCallback`] is called once.
    fn submit(&self, request: ClusterRequest);
}

/// The result of a request to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterVerdict {
    /// All nodes have applied the request, and it survives any crash.
    Committed,
    /// Another request came first, or the LUN is not served here. The request can be retried.
    Retry,
    /// The cluster has no capacity for the request.
    Full,
}

/// Callback that receives a verdict.
pub type VerdictCallback = Box<dyn FnOnce(ClusterVerdict) + Send>;

/// A LUN's request to its cluster.
pub enum ClusterRequest {
    /// Change the reservations.
    Reserve(ReservationProposal, VerdictCallback),
    /// Persist [`LogicalUnit::settings`].
    PersistSettings(VerdictCallback),
    /// The LUN was reset on this node, and the other nodes must reset it too.
    Reset(VerdictCallback),
    /// The task set was cleared on this node, and the other nodes must clear it too.
    Clear(VerdictCallback),
    /// Lock this byte range for the requesting task on all nodes, until [`ClusterRequest::Unlock`] with the same number.
    Lock(u64, std::ops::Range<u64>, VerdictCallback),
    /// Release a lock, whether or not it was granted.
    Unlock(u64),
    /// [`LogicalUnit::path`] may have changed, or a nexus was lost.
    Refresh,
    /// The device was taken away from this node: drop the LUN's sessions without any response.
    DropSessions,
}

/// The LUN state that initiators have changed, apart from reservations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LunSettings {
    /// The mode parameter WCE. Like `swp` and `descriptor_sense`, it is set only if MODE SELECT changed the configured value.
    write_cache: Option<bool>,
    swp: Option<bool>,
    descriptor_sense: Option<bool>,
    /// An unfinished sanitize or format operation.
    interrupted: Option<InterruptedSanitize>,
}

/// One node's path to a LUN.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePath {
    /// The node's portal groups.
    pub groups: Vec<u16>,
    /// Whether the node's device accepts requests.
    pub is_usable: bool,
}

/// A LUN's link to its cluster.
#[derive(Debug)]
pub(crate) struct ClusterLink {
    pub(crate) cluster: Box<dyn LunCluster>,
    /// Whether other nodes serve the LUN at the same time.
    pub(crate) is_shared: bool,
    is_usable: AtomicBool,
    locks: AtomicU64,
    pub(crate) writes: Mutex<WriteTable>,
    pub(crate) polls: Mutex<PollState>,
}

impl ClusterLink {
    /// Submits a request. `wake` is called when the verdict arrives.
    pub(crate) fn submit(
        &self,
        wake: Waker,
        request: impl FnOnce(VerdictCallback) -> ClusterRequest,
    ) -> PendingVerdict {
        let pending = PendingVerdict::default();
        let slot = Arc::clone(&pending.0);
        self.cluster.submit(request(Box::new(move |verdict| {
            slot.get_or_init(|| verdict);
            wake();
        })));
        pending
    }

    /// Returns an unused number for [`ClusterRequest::Lock`].
    pub(crate) fn next_lock(&self) -> u64 {
        self.locks.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn set_usable(&self, is_usable: bool) {
        if self.is_usable.load(Ordering::Acquire) != is_usable {
            self.is_usable.store(is_usable, Ordering::Release);
            self.cluster.submit(ClusterRequest::Refresh);
        }
    }
}

/// A pending request to the cluster.
#[derive(Debug, Default)]
pub(crate) struct PendingVerdict(Arc<OnceLock<ClusterVerdict>>);

impl PendingVerdict {
    pub(crate) fn verdict(&self) -> Option<ClusterVerdict> {
        self.0.get().copied()
    }
}

/// A cluster-wide exclusive lock on a byte range of a shared LUN, granted or pending.
#[derive(Debug)]
pub(crate) struct ClusterRangeLock {
    unit: Arc<LogicalUnit>,
    number: u64,
    pub(crate) pending_verdict: PendingVerdict,
}

impl ClusterRangeLock {
    /// Requests the lock. `wake` is called when the verdict arrives. Returns `None` if the LUN is not shared with other nodes.
    pub(crate) fn request(unit: &Arc<LogicalUnit>, bytes: std::ops::Range<u64>, wake: Waker) -> Option<Self> {
        let link = unit.shared_link()?;
        let number = link.next_lock();
        let pending = link.submit(wake, |callback| ClusterRequest::Lock(number, bytes, callback));
        Some(ClusterRangeLock { unit: Arc::clone(unit), number, pending_verdict: pending })
    }

    /// Whether the cluster has refused the lock. A refused lock can be requested again.
    pub(crate) fn is_refused(&self) -> bool {
        self.pending_verdict.verdict().is_some_and(|verdict| verdict != ClusterVerdict::Committed)
    }
}

impl Drop for ClusterRangeLock {
    fn drop(&mut self) {
        self.unit.submit_to_cluster(ClusterRequest::Unlock(self.number));
    }
}

/// A guard on a byte range. No task of this node writes to the range, and reads that run while the guard exists are repeated.
#[derive(Debug)]
pub struct RangeGuard {
    unit: Arc<LogicalUnit>,
    ticket: RangeLockTicket,
    _atomic: AtomicWriteGuard,
}

impl Drop for RangeGuard {
    fn drop(&mut self) {
        self.unit.ranges.release(self.ticket);
    }
}

impl LogicalUnit {
    /// Connects a new LUN to the cluster. `is_shared` means that other nodes serve it at the same time.
    pub fn attach_to_cluster(&self, cluster: Box<dyn LunCluster>, is_shared: bool) {
        let (locks, writes, polls) = Default::default();
        self.cluster_link.get_or_init(|| ClusterLink {
            cluster,
            is_shared,
            is_usable: true.into(),
            locks,
            writes,
            polls,
        });

        let state = &mut *self.lock();
        for config in [&mut state.config, &mut state.defaults] {
            config.is_cluster_managed = true;
            config.is_shared = is_shared;
            config.node_index = 0;
        }

        state.reservations.lock().enable_clustering();
    }

    /// Whether this node currently executes the LUN's commands.
    pub fn is_served(&self) -> bool {
        self.cluster_link.get().is_none_or(|link| link.cluster.serves())
    }

    /// Whether the cluster persists the LUN's state.
    pub fn is_clustered(&self) -> bool {
        self.cluster_link.get().is_some()
    }

    /// Whether other nodes serve the LUN at the same time.
    #[inline]
    pub fn is_shared(&self) -> bool {
        self.shared_link().is_some()
    }

    #[inline]
    pub(crate) fn shared_link(&self) -> Option<&ClusterLink> {
        self.cluster_link.get().filter(|link| link.is_shared)
    }

    /// Submits a request to the LUN's cluster. Returns false if the LUN is not clustered.
    pub fn submit_to_cluster(&self, request: ClusterRequest) -> bool {
        self.cluster_link.get().map(|link| link.cluster.submit(request)).is_some()
    }

    /// The state to persist, apart from reservations.
    pub fn settings(&self) -> LunSettings {
        let state = self.lock();
        let differs =
            |of: fn(&LuConfig) -> bool| Some(of(&state.config)).filter(|&on| on != of(&state.defaults));
        LunSettings {
            write_cache: differs(|c| c.write_cache),
            swp: differs(|c| c.swp),
            descriptor_sense: differs(|c| c.descriptor_sense),
            interrupted: state.reservations.activity().interrupted(),
        }
    }

    /// Adopts the settings that another node left behind. Call this before the LUN's first command. `node_index` is this node's index,
    /// which distinguishes its ports from those of other nodes.
    pub fn adopt(&self, settings: LunSettings, node_index: u16) {
        let mut state = self.lock();
        state.defaults.node_index = node_index;

        let configured = state.defaults.clone();
        state.config = LuConfig {
            write_cache: settings.write_cache.unwrap_or(configured.write_cache),
            swp: settings.swp.unwrap_or(configured.swp),
            descriptor_sense: settings.descriptor_sense.unwrap_or(configured.descriptor_sense),
            ..configured
        };

        self.set_write_through(!state.config.write_cache);
        *state.reservations.activity_lock() =
            settings.interrupted.map_or(SanitizeState::Idle, SanitizeState::from);
        state.reservations.lock().set_node_index(node_index);
        drop(state);
        self.device_reopened();
        self.advance_epoch();
    }

    /// Reports that the LUN's device was reopened.
    pub fn device_reopened(&self) {
        if let Some(link) = self.cluster_link.get() {
            link.set_usable(true);
        }
    }

    /// This node's path to the LUN.
    pub fn path(&self) -> NodePath {
        let is_usable = self.cluster_link.get().is_none_or(|link| link.is_usable.load(Ordering::Acquire));
        let state = self.lock();
        NodePath { groups: state.alua.groups(), is_usable: is_usable && state.loaded().is_ok() }
    }

    /// Sets the paths of all nodes, ordered by node index. A change raises a unit attention.
    pub fn set_paths(&self, paths: &[NodePath]) {
        let numbered = (0..).zip(paths).flat_map(|(node_index, path)| {
            path.groups
                .iter()
                .map(move |&group| (crate::scsi::config::port_number(node_index, group), path.is_usable))
        });

        let ports: Vec<(u16, bool)> = numbered.collect();
        let mut state = self.lock();
        state.reservations.lock().set_all_ports(ports.iter().map(|&(number, _)| number).collect());

        if state.alua.set_cluster_ports(ports) {
            state.raise(Asc::ALUA_STATE_CHANGED, None);
            drop(state);
            self.advance_epoch();
        }
    }

    /// Whether the nexus is attached.
    pub fn has_nexus(&self, nexus: NexusId) -> bool {
        self.lock().nexuses.contains_key(&nexus)
    }

    /// Locks a byte range on this node, on behalf of an atomic write that may run on any node. If the returned flag is false, writes
    /// are in flight in the range, and `waker` is called when they end.
    pub fn lock_range(
        self: &Arc<Self>,
        bytes: std::ops::Range<u64>,
        waker: &dyn Fn() -> Waker,
    ) -> (RangeGuard, bool) {
        let _atomic = self.atomic_write();
        let (ticket, is_held) = self.ranges.acquire(
            ByteRange { start: bytes.start, end: bytes.end },
            RangeAccess::Exclusive,
            waker,
        );

        (RangeGuard { unit: Arc::clone(self), ticket, _atomic }, is_held)
    }
}
