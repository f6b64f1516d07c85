//! Exclusive locks on volumes whose volume groups have no locking of their own. They are cluster locks, so they are taken only
//! while the node is in a cluster. A holder can weaken its lock to a shared one, if other nodes may use the volume too.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::lock;
use ha_locks::{LockRefusal, Mode};
use runtime::control::Failure;
use runtime::task;

use crate::lock_service::host::{LockHost, QuorumState};
use crate::locks::api::{HeldLockRef, TakeLockRequest};
use crate::locks::{LockManager, LockManagerError};

/// The lockspace of the exclusive locks.
const LOCKSPACE: &str = "plinth_volumes";
/// How long to wait while locking is suspended. Every membership change suspends it briefly.
const SUSPENSION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the members of a quorate cluster may take to report their locks.
const LOCKSPACE_JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The reason why this node did not get the exclusive lock on a volume.
#[derive(Debug, thiserror::Error)]
pub enum ExclusiveLockError {
    /// Another node holds the lock.
    #[error("in use on node {node}, for {seconds:.0} s")]
    Held {
        /// The holder's node ID.
        node: u32,
        /// How long it has held the lock.
        seconds: f64,
    },
    /// Another node holds the lock, but its ID is unknown.
    #[error("in use on another node")]
    HeldByUnknown,
    /// A restarting node has released its locks, but may still use the volume.
    #[error("unavailable: another node is restarting and may be using it; try again in a moment")]
    PeerRestarting,
    /// The node left its cluster while it was joining the lockspace.
    #[error("unavailable: this node has left its cluster")]
    LeftCluster,
    /// The node has no quorum, with this explanation.
    #[error("unavailable: this node has {0}")]
    Inquorate(String),
    /// The cluster has not admitted the node yet.
    #[error(
        "unavailable: this node has not been admitted to the cluster yet; run `fence_tool ls` to see which fencing is pending"
    )]
    NotAdmitted,
    /// The other members did not report their locks in time.
    #[error("unavailable: the other nodes have not reported their locks yet")]
    JoinTimeout,
    /// The thread that joins the lockspace could not be started.
    #[error("unavailable: cannot start a thread: {0}")]
    Thread(std::io::Error),
    /// The lock manager is not available.
    #[error("unavailable: {0}")]
    NoLockManager(Failure),
    /// The lock request failed.
    #[error("unavailable: {0}")]
    Request(LockManagerError),
}

#[derive(Default)]
pub(crate) struct ExclusiveLocks {
    /// The ID and the mode of each held lock, by name.
    locks: Mutex<BTreeMap<String, (u64, Mode)>>,
    /// The start time of the background join, if one is in flight. A join blocks for as long as the cluster lacks quorum.
    joining: Mutex<Option<Instant>>,
}

fn lock_ref(lock: u64) -> HeldLockRef {
    HeldLockRef { lockspace: LOCKSPACE.to_owned(), lock, value: None }
}

/// Starts to join the lockspace in the background, unless a join is already in flight. Returns when that join began.
fn start_join(manager: &Arc<LockManager>, exclusive: &Arc<ExclusiveLocks>) -> std::io::Result<Instant> {
    let mut joining = lock(&exclusive.joining);
    if let Some(since) = *joining {
        return Ok(since);
    }

    let manager = Arc::clone(manager);
    let shared = Arc::clone(exclusive);
    task::detach("lock-join", move || {
        if let Err(e) = manager.join(LOCKSPACE) {
            tracing::info!(lockspace = LOCKSPACE, error = %e, "cannot join the lockspace");
        }
        *lock(&shared.joining) = None;
    })?;

    Ok(*joining.insert(Instant::now()))
}

/// Joins the lockspace. A wait here also delays the volumes of other volume groups, so this function waits only while the join is
/// likely to succeed.
fn join(
    host: &dyn LockHost,
    manager: &Arc<LockManager>,
    exclusive: &Arc<ExclusiveLocks>,
) -> Result<(), ExclusiveLockError> {
    let space = || manager.lockspaces().unwrap_or_default().into_iter().find(|space| space.name == LOCKSPACE);
    if space().is_some_and(|space| space.is_joined && space.is_quorate) {
        return Ok(());
    }

    let since = start_join(manager, exclusive).map_err(ExclusiveLockError::Thread)?;
    let started_at = Instant::now();

    loop {
        let space = space();
        if space.as_ref().is_some_and(|space| space.is_joined && space.is_quorate) {
            return Ok(());
        }

        let is_late = since.elapsed() >= SUSPENSION_TIMEOUT;
        match host.quorum() {
            QuorumState::Outside => return Err(ExclusiveLockError::LeftCluster),
            QuorumState::Inquorate(reason) if is_late || space.is_some_and(|space| !space.is_quorate) => {
                return Err(ExclusiveLockError::Inquorate(reason));
            }
            QuorumState::AwaitingAdmission if is_late => {
                return Err(ExclusiveLockError::NotAdmitted);
            }
            _ if started_at.elapsed() >= LOCKSPACE_JOIN_TIMEOUT => {
                return Err(ExclusiveLockError::JoinTimeout);
            }
            _ => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

impl ExclusiveLocks {
    /// Acquires the lock `name` unless this node already holds it in `mode` or exclusively, waiting up to `timeout` for other holders.
    pub fn acquire(
        self: &Arc<Self>,
        host: &dyn LockHost,
        manager: &Arc<LockManager>,
        name: &str,
        mode: Mode,
        timeout: Duration,
    ) -> Result<(), ExclusiveLockError> {
        join(host, manager, self)?;

        let held = self.held(manager, name).map_err(ExclusiveLockError::Request)?;
        if held.is_some_and(|(_, held_mode)| held_mode == mode || held_mode == Mode::Ex) {
            return Ok(());
        }

        let lockspace = LOCKSPACE.to_owned();
        let name = name.to_owned();
        let pid = std::process::id();
        let request = TakeLockRequest { lockspace, name, mode, timeout_ms: timeout.as_millis() as u64, pid };
        let started_at = Instant::now();

        let granted = loop {
            let result = match held {
                Some((id, _)) => manager.convert((LOCKSPACE, id), &request.name, mode, timeout).map(|()| id),
                None => manager.lock(&request).map(|granted| granted.lock),
            };

            match result {
                Err(LockManagerError::Refused(LockRefusal::NoQuorum))
                    if started_at.elapsed() < SUSPENSION_TIMEOUT =>
                {
                    std::thread::sleep(POLL_INTERVAL);
                }
                result => break result,
            }
        };

        let id = granted.map_err(|error| match error {
            LockManagerError::Busy(_) => {
                let holders = manager
                    .explain_contention(LOCKSPACE, &request.name)
                    .map(|contention| contention.holders)
                    .unwrap_or_default();
                let other = holders.iter().find(|party| party.node != manager.me().0);

                other.map_or(ExclusiveLockError::HeldByUnknown, |party| ExclusiveLockError::Held {
                    node: party.node,
                    seconds: party.seconds,
                })
            }
            error => ExclusiveLockError::Request(error),
        })?;

        lock(&self.locks).insert(request.name.clone(), (id, mode));
        if !host.is_peer_restarting() {
            return Ok(());
        }

        // The restarting node must find the lock as it has left it.
        let undone = match held {
            Some(_) => self.weaken(manager, &request.name),
            None => self.take(&request.name).map_or(Ok(()), |held| manager.unlock(&held).map(drop)),
        };
        Err(undone.map_or_else(ExclusiveLockError::Request, |()| ExclusiveLockError::PeerRestarting))
    }

    /// The ID and the mode of the lock `name`, if this node still holds it.
    pub fn held(&self, manager: &LockManager, name: &str) -> Result<Option<(u64, Mode)>, LockManagerError> {
        let Some((id, mode)) = lock(&self.locks).get(name).copied() else { return Ok(None) };

        // Keep the lock unless it is certainly gone, because its volume may be active.
        if manager.has(&lock_ref(id))? {
            return Ok(Some((id, mode)));
        }

        lock(&self.locks).remove(name);
        Ok(None)
    }

    /// Makes the lock `name` shared, if this node holds it exclusively.
    pub fn weaken(&self, manager: &LockManager, name: &str) -> Result<(), LockManagerError> {
        let Some((id, Mode::Ex)) = lock(&self.locks).get(name).copied() else { return Ok(()) };

        // The record comes first, because a conversion that has failed may still take effect.
        lock(&self.locks).insert(name.to_owned(), (id, Mode::Pr));
        manager.convert((LOCKSPACE, id), name, Mode::Pr, Duration::ZERO)
    }

    /// Forgets the exclusive lock `name`, and returns it for the caller to release.
    pub fn take(&self, name: &str) -> Option<HeldLockRef> {
        lock(&self.locks).remove(name).map(|(id, _)| lock_ref(id))
    }
}
