//! Admission: how this target fences a cluster node, so that none of the node's I/O reaches a backing store.
//!
//! ```text
//!   close ─▶ logins are refused ─┬─▶ the refusal is durable ───────────────────────┐
//!                                └─▶ sessions are dropped on every thread ─▶ their commands have ended ─▶ Ok
//! ```
//!
//! A node names its incarnation ([`NodeIncarnation`]) in its logins. A fenced incarnation is refused forever, but later incarnations of the
//! same node are not. Initiators that do not name an incarnation are refused by name until the node rejoins the cluster.
//!
//! Invariants:
//!
//! - A fence is not confirmed while any of the node's commands may still change a backing store, either in this daemon or in a
//!   killed previous one.
//! - A confirmed fence survives a restart and a power failure. An unreadable state file is an error at startup, so it never
//!   causes a fenced node to be admitted.
//! - If a LUN of this target can move to another node, a fence is confirmed only after all members of the target's cluster
//!   enforce it too.
//! - A fence is confirmed only after the pools in which the node sees a volume have it on their disks, because those disks may be
//!   imported on a host that has no other record of it.

use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use base::NodeIncarnation;
use base::text::same_name;
use runtime::task;
use target_config::admission::{FenceParams, FencedNode};
use target_config::cluster::{FenceChange, FenceEntry};

use super::admission_store::AdmissionStore;
use super::keepers::KeepingPool;
use super::message::{FenceProgress, WorkerMessage};
use super::shared::EngineShared;
use crate::fence_error::FenceError;
use crate::fences::FenceTarget;
use crate::ledger_driver::LedgerStore;

/// The initial and maximum intervals for polling the commands still in flight.
const DRAIN_POLL_BACKOFF: (Duration, Duration) = (Duration::from_micros(500), Duration::from_millis(10));
/// How long one attempt to enforce the cluster's fences waits for commands and for the disk.
const ENFORCE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an unfence waits for the other members, which apply it later if they miss it.
const UNFENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a fence from another node of the cluster waits for this node's pools. After that, the other node must ask again.
const POOL_TIMEOUT: Duration = Duration::from_secs(60);

/// A cloneable handle for fencing and unfencing nodes. All calls block the calling thread. The handle may outlive the daemon, and
/// keeps none of its resources open.
#[derive(Clone)]
pub struct Admission {
    admission_store: Arc<AdmissionStore>,
    shared: Weak<EngineShared>,
}

impl Admission {
    pub(crate) fn new(shared: &Arc<EngineShared>) -> Self {
        Admission { admission_store: Arc::clone(&shared.admission), shared: Arc::downgrade(shared) }
    }

    /// Fences a node. The fence covers all of the node's incarnations up to `last`, and any initiator in `initiators` that logs in
    /// without an incarnation.
    ///
    /// From now on, logins of the fenced initiators are refused, including logins in progress, and their sessions are ended. The call
    /// succeeds once the fence is durable and all of their commands that could touch a backing store have ended. That includes I/O in
    /// the kernel, copies between LUNs, and background work that outlives its command. A sanitize or format operation that a fenced
    /// initiator started is abandoned, and the LUN reports this to all initiators.
    ///
    /// After `limit`, the call fails with an error that names the LUNs with unfinished commands. The logins stay refused, and
    /// calling again resumes the wait. Any number of nodes may be fenced concurrently, and fencing a node again is harmless.
    ///
    /// The node's persistent reservations and registrations are left unchanged. They belong to the nexus, and tools such as
    /// fence_scsi preempt them.
    pub fn close(
        &self,
        last: &NodeIncarnation,
        initiators: &[String],
        limit: Duration,
    ) -> Result<(), FenceError> {
        let started = Instant::now();
        let mut fence = FenceParams::new(last, initiators)?;
        let table_write = self.admission_store.close(&mut fence)?;
        let ledger = self.ledger_store();
        let broadcast =
            ledger.as_ref().map(|ledger| ledger.broadcast_fence(FenceChange::Close(fence.entry())));

        let fence = Arc::new(fence);
        let progress = self.drain(&fence, started + limit)?;
        table_write.wait(started + limit)?;
        self.admission_store.wait_for_predecessor(started + limit)?;
        self.store_in_pools(&fence, started + limit)?;

        if let Some((ledger, confirmation)) = ledger.zip(broadcast.transpose()?.flatten()) {
            ledger.await_fence(&confirmation, started + limit)?;
        }

        tracing::info!(
            node = %last.node,
            cluster = %last.cluster,
            sessions_closed = progress.sessions,
            commands_drained = progress.commands,
            elapsed_ms = %started.elapsed().as_millis(),
            "fenced a node"
        );
        Ok(())
    }

    /// Unfences a node that has rejoined the cluster as `rejoined`: initiators that were refused by name are admitted again. Its
    /// fenced incarnations stay refused.
    pub fn open(&self, rejoined: &NodeIncarnation) -> Result<(), FenceError> {
        self.admission_store.unfence_node(rejoined)?;
        if let Some(ledger) = self.ledger_store()
            && let Some(confirmation) = ledger.broadcast_fence(FenceChange::Open(rejoined.clone()))?
            && ledger.await_fence(&confirmation, Instant::now() + UNFENCE_TIMEOUT).is_err()
        {
            tracing::warn!(
                incarnation = %rejoined,
                "unfence is not yet confirmed by all nodes of this target's cluster"
            );
        }

        Ok(())
    }

    /// Durably refuses the logins of nodes that were fenced at another target, before that target's LUNs move here. The entries must be
    /// valid.
    pub fn adopt(&self, nodes: &[FencedNode]) -> Result<(), FenceError> {
        self.admission_store.merge(nodes)?.wait(Instant::now() + ENFORCE_TIMEOUT)
    }

    /// Waits only for the pools in which the node sees a volume, so that a hung pool does not delay the fences of other pools' hosts.
    fn store_in_pools(&self, fence: &FenceParams, until: Instant) -> Result<(), FenceError> {
        let services = Arc::clone(&self.shared.upgrade().ok_or(FenceError::ShutDown)?.config.services);
        let initiators = self.admission_store.initiators_of(fence);
        let is_fenced = |name: &String| {
            initiators.as_ref().is_none_or(|all| all.iter().any(|own| same_name(own.as_str(), name)))
        };

        // A clustered pool may itself be waiting for the fence of a member.
        let is_member = self.ledger_store().and_then(|ledger| ledger.cluster.name()).as_ref()
            == Some(&fence.last.cluster);
        let is_affected =
            |pool: &KeepingPool| !(pool.is_clustered && is_member) && pool.initiators.iter().any(is_fenced);

        services
            .keepers
            .store_fences(is_affected, until)
            .map_err(|pools| FenceError::NotInPools(fence.last.clone(), pools))
    }

    fn ledger_store(&self) -> Option<Arc<LedgerStore>> {
        self.shared.upgrade()?.config.ledger_store.clone()
    }

    /// Why logins of this incarnation are refused. `None` if they are not.
    pub fn is_closed(&self, incarnation: &NodeIncarnation) -> Option<String> {
        let last = self.admission_store.refuses(incarnation)?;
        let until = if last.incarnation.0 == u64::MAX {
            String::new()
        } else {
            format!("incarnation {} and ", last.incarnation.0)
        };

        Some(format!(
            "node {} of cluster {} is fenced up to {until}epoch {}",
            last.node, last.cluster, last.epoch
        ))
    }

    /// All nodes that are fenced now or were fenced before.
    pub fn closed(&self) -> Vec<FencedNode> {
        self.admission_store.closed()
    }

    /// The number of logins refused since startup.
    pub fn refused(&self) -> u64 {
        self.admission_store.refused()
    }

    /// Ends the fenced node's sessions and commands on all threads, and returns how many there were.
    fn drain(&self, fence: &Arc<FenceParams>, until: Instant) -> Result<FenceProgress, FenceError> {
        let mut first_progress = None;
        let mut poll_interval = DRAIN_POLL_BACKOFF.0;

        loop {
            let progress = self.sweep(fence, until)?;
            if progress.is_drained {
                return Ok(first_progress.unwrap_or(progress));
            }
            if Instant::now() >= until {
                return Err(FenceError::CommandsInFlight(fence.last.clone(), progress.busy_luns));
            }

            first_progress.get_or_insert(progress);
            std::thread::sleep(poll_interval.min(until.saturating_duration_since(Instant::now())));
            poll_interval = (poll_interval * 2).min(DRAIN_POLL_BACKOFF.1);
        }
    }

    /// Sends the fence to every thread once, and collects their progress.
    fn sweep(&self, fence: &Arc<FenceParams>, until: Instant) -> Result<FenceProgress, FenceError> {
        let shared = self.shared.upgrade().ok_or(FenceError::ShutDown)?;
        let mailboxes = shared.mailboxes.all();
        let (reply, replies) = task::reply_channel(mailboxes.len().max(1));
        let broadcast_guard = shared.mailboxes.broadcast_lock();

        for (index, mailbox) in mailboxes.iter().enumerate() {
            let mut message = WorkerMessage::Fence { fence: Arc::clone(fence), index, reply: reply.clone() };
            while let Err(full) = mailbox.send(message) {
                if !mailbox.is_open() {
                    return Err(FenceError::ShutDown);
                }

                if Instant::now() >= until {
                    return Err(FenceError::CommandsInFlight(
                        fence.last.clone(),
                        shared.units.luns_blocking_workers(&[index]),
                    ));
                }

                message = full.0;
                std::thread::sleep(Duration::from_millis(1));
            }
        }

        drop((reply, broadcast_guard));
        let mut pending_workers: Vec<usize> = (0..mailboxes.len()).collect();
        let mut total = FenceProgress { is_drained: true, ..FenceProgress::default() };

        while !pending_workers.is_empty() {
            // A thread replies within one loop iteration unless a backing store blocks it, so allow a moment even after the
            // deadline.
            let timeout = until.saturating_duration_since(Instant::now()).max(DRAIN_POLL_BACKOFF.1);
            match replies.recv_timeout(timeout) {
                Ok((index, part)) => {
                    pending_workers.retain(|&i| i != index);
                    total.sessions += part.sessions;
                    total.commands += part.commands;
                    total.is_drained &= part.is_drained;
                    total.busy_luns.extend(part.busy_luns);
                }
                Err(RecvTimeoutError::Timeout) => {
                    total.busy_luns.extend(shared.units.luns_blocking_workers(&pending_workers));
                    return Err(FenceError::CommandsInFlight(fence.last.clone(), total.busy_luns));
                }
                Err(RecvTimeoutError::Disconnected) => return Err(FenceError::WorkerExited),
            }
        }

        Ok(total)
    }
}

impl FenceTarget for Admission {
    fn fenced_nodes(&self) -> Vec<FencedNode> {
        self.closed()
    }

    fn enforce(&self, entries: &[FenceEntry]) -> Result<(), FenceError> {
        let until = Instant::now() + ENFORCE_TIMEOUT;
        let Some(table_write) = self.admission_store.add(entries) else { return Ok(()) };

        for fence in entries.iter().flat_map(|entry| entry.closed.fence_requests()) {
            self.drain(&Arc::new(fence), until)?;
        }

        table_write.wait(until)?;
        self.admission_store.wait_for_predecessor(until)
    }

    fn await_pools(&self, node: &FencedNode) -> Result<(), FenceError> {
        let until = Instant::now() + POOL_TIMEOUT;

        match node.fence_requests().into_iter().try_for_each(|fence| self.store_in_pools(&fence, until)) {
            // A target that has shut down serves no pool.
            Err(FenceError::ShutDown) => Ok(()),
            result => result,
        }
    }
}
