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
//! - A confirmed fence survives a restart and a power failure. An unreadable state file is an error at startup, and never admits
//!   anyone.
//! - If a LUN of this target can move to another node, a fence is confirmed only after all members of the target's cluster
//!   enforce it too.

mod error;
mod store;

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use base::NodeIncarnation;
use target_cluster::{FenceChange, FenceEntry};
use target_control::admission::FencedNode;

pub use error::FenceError;
pub(crate) use store::AdmissionStore;
pub(crate) use target_control::admission::FenceParams;

use crate::engine::EngineShared;
use crate::engine::message::WorkerMessage;
use crate::ledger_driver::LedgerStore;

/// The initial and maximum intervals for polling the commands still in flight.
const DRAIN_POLL_BACKOFF: (Duration, Duration) = (Duration::from_micros(500), Duration::from_millis(10));
/// How long one attempt to enforce the cluster's fences waits for commands and for the disk.
const ENFORCE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an unfence waits for the other members, which apply it later if they miss it.
const UNFENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// One thread's progress in enforcing a fence.
#[derive(Debug, Default)]
pub(crate) struct FenceProgress {
    /// The number of the fenced node's sessions that were found.
    pub sessions: usize,
    /// The number of those sessions' commands.
    pub commands: usize,
    /// Whether all of them have ended.
    pub over: bool,
    /// The LUNs that still have commands running.
    pub units: Vec<String>,
}

/// A cloneable handle for fencing and unfencing nodes. All calls block the calling thread. The handle may outlive the daemon, and
/// keeps none of its resources open.
#[derive(Clone)]
pub struct Admission {
    book: Arc<AdmissionStore>,
    shared: Weak<EngineShared>,
}

impl Admission {
    pub(crate) fn new(shared: &Arc<EngineShared>) -> Self {
        Admission { book: Arc::clone(&shared.admission), shared: Arc::downgrade(shared) }
    }

    /// Fences a node: all of its incarnations up to `last`, and the named initiators if they name no incarnation.
    ///
    /// From now on their logins are refused, including those in progress, and their sessions are ended. The call succeeds once
    /// the fence is durable and all of their commands that could touch a backing store have ended. That includes I/O in the
    /// kernel, copies between LUNs, and background work that outlives its command. A sanitize or format operation of theirs is
    /// abandoned, and the LUN reports that to all initiators.
    ///
    /// After `limit`, the call fails with an error that names the LUNs with unfinished commands. The logins stay refused, and
    /// calling again resumes the wait. Any number of nodes may be fenced concurrently, and fencing a node again is harmless.
    ///
    /// The node's persistent reservations and registrations are left unchanged. They belong to the nexus, and preempting them is
    /// up to their users (fence_scsi).
    pub fn close(
        &self,
        last: &NodeIncarnation,
        initiators: &[String],
        limit: Duration,
    ) -> Result<(), FenceError> {
        let began = Instant::now();
        let mut closing = FenceParams::new(last, initiators)?;
        let kept = self.book.close(&mut closing)?;
        let keeper = self.keeper();
        let shared =
            keeper.as_ref().map(|keeper| keeper.broadcast_fence(FenceChange::Close(closing.entry())));
        let closing = Arc::new(closing);
        let swept = self.drain(&closing, began + limit)?;
        kept.wait(began + limit)?;
        self.book.wait_for_predecessor(began + limit)?;
        if let Some((keeper, confirmation)) = keeper.zip(shared.transpose()?.flatten()) {
            keeper.await_fence(&confirmation, began + limit)?;
        }
        tracing::info!(
            "fence: node {} of {}: {} sessions closed, {} commands drained in {} ms",
            last.node,
            last.cluster,
            swept.sessions,
            swept.commands,
            began.elapsed().as_millis()
        );
        Ok(())
    }

    /// Unfences a node that has rejoined the cluster as `back`: initiators that were refused by name are admitted again. Its
    /// fenced incarnations stay refused.
    pub fn open(&self, back: &NodeIncarnation) -> Result<(), FenceError> {
        self.book.unfence_node(back)?;
        if let Some(keeper) = self.keeper()
            && let Some(confirmation) = keeper.broadcast_fence(FenceChange::Open(back.clone()))?
            && keeper.await_fence(&confirmation, Instant::now() + UNFENCE_TIMEOUT).is_err()
        {
            tracing::warn!("unfence of {back}: not all nodes of this target's cluster have confirmed it yet");
        }
        Ok(())
    }

    /// Refuses the nodes that were fenced at any target of this cluster, and waits until their commands have ended. Does nothing
    /// if the target has shut down.
    pub(crate) fn enforce(&self, entries: &[FenceEntry]) -> Result<(), FenceError> {
        let until = Instant::now() + ENFORCE_TIMEOUT;
        let Some(stored) = self.book.add(entries) else { return Ok(()) };
        for closing in entries.iter().flat_map(|entry| entry.closed.fence_requests()) {
            self.drain(&Arc::new(closing), until)?;
        }
        stored.wait(until)?;
        self.book.wait_for_predecessor(until)
    }

    fn keeper(&self) -> Option<Arc<LedgerStore>> {
        self.shared.upgrade()?.config.keeper.clone()
    }

    /// Why logins of this incarnation are refused. `None` if they are not.
    pub fn is_closed(&self, life: &NodeIncarnation) -> Option<String> {
        let last = self.book.refuses(life)?;
        let until = if last.incarnation.0 == u64::MAX {
            String::new()
        } else {
            format!("incarnation {} and ", last.incarnation.0)
        };
        Some(format!("node {} of {} is fenced up to {until}epoch {}", last.node, last.cluster, last.epoch))
    }

    /// All nodes that are or were fenced.
    pub fn closed(&self) -> Vec<FencedNode> {
        self.book.closed()
    }

    /// The number of logins refused since startup.
    pub fn refused(&self) -> u64 {
        self.book.refused()
    }

    /// Ends the fenced node's sessions and commands on all threads, and returns how many there were.
    fn drain(&self, closing: &Arc<FenceParams>, until: Instant) -> Result<FenceProgress, FenceError> {
        let mut first = None;
        let mut pause = DRAIN_POLL_BACKOFF.0;
        loop {
            let swept = self.sweep(closing, until)?;
            if swept.over {
                return Ok(first.unwrap_or(swept));
            }
            if Instant::now() >= until {
                return Err(FenceError::CommandsInFlight(closing.last.clone(), swept.units));
            }
            first.get_or_insert(swept);
            std::thread::sleep(pause.min(until.saturating_duration_since(Instant::now())));
            pause = (pause * 2).min(DRAIN_POLL_BACKOFF.1);
        }
    }

    /// Sends the fence to every thread once, and collects their progress.
    fn sweep(&self, closing: &Arc<FenceParams>, until: Instant) -> Result<FenceProgress, FenceError> {
        let shared = self.shared.upgrade().ok_or(FenceError::ShutDown)?;
        let posts = shared.posts();
        let (answer, answers): (SyncSender<(usize, FenceProgress)>, Receiver<_>) =
            sync_channel(posts.len().max(1));
        let to_all = shared.to_all();
        for (index, post) in posts.iter().enumerate() {
            let mut mail =
                WorkerMessage::Fence { closing: Arc::clone(closing), index, answer: answer.clone() };
            while let Err(full) = post.send(mail) {
                if !post.is_open() {
                    return Err(FenceError::ShutDown);
                }
                if Instant::now() >= until {
                    return Err(FenceError::CommandsInFlight(closing.last.clone(), shared.held_by(&[index])));
                }
                mail = full.0;
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        drop((answer, to_all));
        let mut silent: Vec<usize> = (0..posts.len()).collect();
        let mut all = FenceProgress { over: true, ..FenceProgress::default() };
        while !silent.is_empty() {
            // A thread replies within one loop iteration unless a backing store blocks it, so allow a moment even after the
            // deadline.
            let left = until.saturating_duration_since(Instant::now()).max(DRAIN_POLL_BACKOFF.1);
            match answers.recv_timeout(left) {
                Ok((index, part)) => {
                    silent.retain(|&i| i != index);
                    all.sessions += part.sessions;
                    all.commands += part.commands;
                    all.over &= part.over;
                    all.units.extend(part.units);
                }
                Err(RecvTimeoutError::Timeout) => {
                    all.units.extend(shared.held_by(&silent));
                    return Err(FenceError::CommandsInFlight(closing.last.clone(), all.units));
                }
                Err(RecvTimeoutError::Disconnected) => return Err(FenceError::WorkerExited),
            }
        }
        Ok(all)
    }
}
