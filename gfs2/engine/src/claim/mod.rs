//! Cluster-wide claims on the device of a file system. Every mount and every tool that writes holds one.
//!
//! A device and its copy have the same UUID, and one device can have different names on different nodes. A new user therefore
//! challenges the current users of the UUID to write a fresh [`stamp`] to their device, and then looks for the stamp on its own
//! device. This enforces two rules:
//!
//! 1. Mounts that share a lockspace use the same device. Otherwise a node would replay the journal of a failed node on a copy.
//! 2. Users of the same device share a lockspace. This keeps out `lock_nolock`, another lock table, fsck.gfs2 and mkfs.gfs2.
//!
//! Each user announces itself by holding a shared lock. New users are admitted one at a time, under a gate lock. Spectators cannot
//! reply to a challenge, and neither can mounts of older releases that do not take claims. Both kinds of mount are detected through
//! their `Mounted` glock. If they are the only mounts, every user outside their lockspace is refused.

mod session;
mod stamp;
pub mod tools;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use base::Entropy;
use gfs2_formats::ondisk::{Superblock, text};
use ha_engine::cluster::PeerRestarts;
use ha_engine::locks::api::LockParty;
use ha_locks::Mode;
use reactor::SystemEntropy;
use runtime::task;

pub use self::session::LossHandler;
use self::session::{ChallengeScope, ClaimMessage, ClaimSession, POLL_INTERVAL, Responder};
pub use self::stamp::StampDevice;
use crate::lockspace::Lockspace;
use crate::mount_host::{ClusterState, MountHost};

/// The lockspace for claims on file systems whose lock table does not belong to this cluster.
const FALLBACK_LOCKSPACE: &str = "gfs2_devices";
/// How long a user without glocks waits for the other nodes. A cluster mount waits without a limit, as it does for its journal.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(12);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Why a claim is refused.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    #[error(
        "node {0} has the device mounted or is running a tool on it; unmount it there (`gfs2_tool list` on that node shows the mounts)"
    )]
    InUse(u32),
    #[error(
        "node {0} has mounted another device with the same UUID and lock table, so one of the two is a copy; mount a copy with \
         `-o lockproto=lock_nolock`, or give it its own lock table with `tunegfs2 -o locktable=CLUSTER:NAME`"
    )]
    Copy(u32),
    #[error(
        "node {0} has mounted a file system with this UUID as a spectator or with an older release, so it cannot prove which device it \
         uses; unmount it there"
    )]
    Unverifiable(u32),
    #[error(
        "cannot check whether other nodes have the device mounted: timed out after {} s; run `plinth dlm explain` to see the cause",
        ADMISSION_TIMEOUT.as_secs()
    )]
    Timeout,
    #[error(
        "cannot check whether other nodes have the device mounted: {0}; if you are sure that none has, run `cman_tool leave` on this \
         node and try again"
    )]
    NoQuorum(String),
    #[error(
        "cannot check whether other nodes have the device mounted: this node was evicted from its cluster"
    )]
    Evicted,
    #[error("cannot check whether other nodes have the device mounted: {0}")]
    Locks(#[from] ha_engine::locks::LockManagerError),
    #[error("cannot check whether other nodes have the device mounted: {0}")]
    Io(#[from] std::io::Error),
}

/// How a claimant uses the device.
#[derive(Clone)]
pub enum ClaimUsage {
    /// A mount that writes, with its glocks in this lockspace.
    Shared(Lockspace),
    /// A mount that never writes, with its glocks in this lockspace.
    Spectator(Lockspace),
    /// A tool or a `lock_nolock` mount.
    Exclusive,
}

/// The right to use a device. Dropping the claim releases it. On a node outside any cluster, the claim holds no locks.
#[derive(Default)]
pub struct Claim {
    sessions: Vec<ClaimSession>,
    /// The file system belongs to this cluster, so writes must stop when the claim is lost.
    pub is_mandatory: bool,
}

impl Claim {
    /// Claims the device that has `superblock`. While it waits, it reports the reason to `progress` once a second.
    pub fn acquire(
        host: &dyn MountHost,
        superblock: &Superblock,
        usage: &ClaimUsage,
        open: &dyn Fn() -> std::io::Result<StampDevice>,
        progress: &mut dyn FnMut(String),
    ) -> Result<Claim, ClaimError> {
        let table = text(&superblock.lock_table);
        let is_clustered = text(&superblock.lock_protocol).ends_with("_dlm");
        let name_in =
            |cluster: &str| table.strip_prefix(cluster)?.strip_prefix(':').filter(|name| !name.is_empty());

        let (cluster_lockspace, is_mandatory) = match host.cluster() {
            ClusterState::Member { locks, cluster } => {
                let name = name_in(&cluster).unwrap_or(FALLBACK_LOCKSPACE).to_owned();
                (Some(Lockspace { locks, name }), is_clustered && name_in(&cluster).is_some())
            }
            ClusterState::Inquorate { cluster, reason }
                if is_clustered
                    && cluster.as_deref().is_none_or(|name| name_in(name).is_some())
                    && matches!(usage, ClaimUsage::Exclusive) =>
            {
                return Err(ClaimError::NoQuorum(reason));
            }
            ClusterState::Inquorate { .. } | ClusterState::Outside => (None, false),
        };

        let lockspaces = match usage {
            ClaimUsage::Spectator(glock_lockspace) => vec![glock_lockspace.clone()],
            ClaimUsage::Shared(glock_lockspace) => cluster_lockspace
                .filter(|candidate| candidate.name != glock_lockspace.name)
                .into_iter()
                .chain([glock_lockspace.clone()])
                .collect(),
            ClaimUsage::Exclusive => cluster_lockspace.into_iter().collect(),
        };

        let mut claim = Claim { sessions: Vec::new(), is_mandatory };
        for lockspace in lockspaces {
            let device = Arc::new(open()?);
            let is_abandoned = Arc::default();
            let admission = Admission {
                lockspace,
                uuid: superblock.uuid,
                usage: usage.clone(),
                device,
                is_abandoned,
                peer_restarts: host.peer_restarts(),
            };

            claim.sessions.extend(admission.wait(progress)?);
        }

        Ok(claim)
    }

    /// Whether the claim holds no locks, as on a node outside any cluster.
    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// Registers `handler`, which must stop all writes. If this node loses a mandatory claim, the handler runs before other nodes
    /// can be admitted.
    pub fn on_loss(&self, handler: &LossHandler) -> Result<(), ClaimError> {
        let mut sessions = self.sessions.iter().filter(|_| self.is_mandatory);
        sessions.try_for_each(|session| session.on_loss(Arc::clone(handler)))
    }
}

/// The admission check of one new user in one lockspace.
struct Admission {
    lockspace: Lockspace,
    uuid: [u8; 16],
    usage: ClaimUsage,
    device: Arc<StampDevice>,
    is_abandoned: Arc<AtomicBool>,
    peer_restarts: PeerRestarts,
}

struct ChallengeResult {
    node: u32,
    is_same_device: bool,
    lockspace: Option<String>,
}

impl Admission {
    /// Runs the check on a thread of its own, because joining a lockspace cannot be interrupted.
    fn wait(self, progress: &mut dyn FnMut(String)) -> Result<Option<ClaimSession>, ClaimError> {
        let lockspace = self.lockspace.clone();
        let is_abandoned = Arc::clone(&self.is_abandoned);
        let peer_restarts = self.peer_restarts.clone();
        let deadline =
            matches!(self.usage, ClaimUsage::Exclusive).then(|| Instant::now() + ADMISSION_TIMEOUT);
        let (sender, result) = sync_channel(1);

        // A result that comes too late is dropped, which releases the claim.
        task::detach("gfs2-admission", move || drop(sender.send(self.run())))?;
        loop {
            match result.recv_timeout(PROGRESS_INTERVAL) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Timeout) if deadline.is_none_or(|end| Instant::now() < end) => {
                    progress(admission_blocker(&lockspace, &peer_restarts));
                }
                Err(_) => {
                    is_abandoned.store(true, Ordering::Release);
                    return Err(ClaimError::Timeout);
                }
            }
        }
    }

    fn check_not_abandoned(&self) -> Result<(), ClaimError> {
        if self.is_abandoned.load(Ordering::Acquire) { Err(ClaimError::Timeout) } else { Ok(()) }
    }

    fn lock_name(&self, kind: &str) -> String {
        format!("gfs2 {kind} {:032x}", u128::from_be_bytes(self.uuid))
    }

    /// Runs the check until no restart has overlapped it, because a restarting node uses its device without a claim.
    fn run(&self) -> Result<Option<ClaimSession>, ClaimError> {
        loop {
            let restarts = self.peer_restarts.count();
            if restarts.is_multiple_of(2) {
                let session = self.check()?;
                if self.peer_restarts.count() == restarts {
                    return Ok(session);
                }
            }

            self.check_not_abandoned()?;
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn check(&self) -> Result<Option<ClaimSession>, ClaimError> {
        let session = ClaimSession::open(&self.lockspace)?;
        let check_abandoned = &|| self.check_not_abandoned();
        let gate = session.lock(&self.lock_name("gate"), Mode::Ex, check_abandoned)?;

        let glock_lockspace = match &self.usage {
            ClaimUsage::Shared(glock_lockspace) | ClaimUsage::Spectator(glock_lockspace) => {
                Some(glock_lockspace.name.clone())
            }
            ClaimUsage::Exclusive => None,
        };

        let is_peer = glock_lockspace.as_ref() == Some(&self.lockspace.name);
        let is_spectator = matches!(self.usage, ClaimUsage::Spectator(_));
        let peers = self.lock_name("peer");
        let others = self.lock_name("other");
        for holder in self.holders(&session, &others)?.iter().filter(|_| !is_spectator) {
            let proof =
                self.challenge(&session, &others, ChallengeScope::Holder(holder.node, holder.lock))?;
            if proof.is_some_and(|proof| {
                proof.is_same_device && (glock_lockspace.is_none() || proof.lockspace != glock_lockspace)
            }) {
                return Err(ClaimError::InUse(holder.node));
            }
        }

        // All peers use one device, so the first reply applies to all of them.
        match self.challenge(&session, &peers, ChallengeScope::Peers)? {
            Some(ChallengeResult { node, is_same_device: false, .. }) if is_peer => {
                return Err(ClaimError::Copy(node));
            }
            Some(ChallengeResult { node, is_same_device: true, .. }) if !is_peer => {
                return Err(ClaimError::InUse(node));
            }
            None if !is_peer => {
                if let Some(holder) =
                    self.holders(&session, &gfs2_core::node::Node::mounted_glock(self.uuid).name())?.first()
                {
                    return Err(ClaimError::Unverifiable(holder.node));
                }
            }
            _ => {}
        }

        if is_spectator {
            return Ok(None);
        }

        let held = session.lock(if is_peer { &peers } else { &others }, Mode::Pr, check_abandoned)?;
        let address = if is_peer {
            ChallengeScope::Peers
        } else {
            ChallengeScope::Holder(self.lockspace.locks.me().0, held.0)
        };

        session.set_responder(Responder {
            uuid: self.uuid,
            address,
            lockspace: glock_lockspace,
            device: Arc::clone(&self.device),
        });

        session.unlock(gate, check_abandoned)?;
        Ok(Some(session))
    }

    /// Returns the holders of the lock `name`. Waits until that list is certain to be complete.
    fn holders(&self, session: &ClaimSession, name: &str) -> Result<Vec<LockParty>, ClaimError> {
        loop {
            self.check_not_abandoned()?;
            let mut contention = self.lockspace.locks.explain_contention(&self.lockspace.name, name)?;
            if !contention.is_partial && contention.blockers.is_empty() && !session.awaits_fence() {
                contention.holders.retain(|holder| holder.mode.is_some_and(|mode| mode != Mode::Nl));
                return Ok(contention.holders);
            }

            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Challenges holders of the lock `name` until one replies. Returns `None` if no such holder is left.
    fn challenge(
        &self,
        session: &ClaimSession,
        name: &str,
        to: ChallengeScope,
    ) -> Result<Option<ChallengeResult>, ClaimError> {
        let is_addressed = |holder: &LockParty| {
            to == ChallengeScope::Peers || to == ChallengeScope::Holder(holder.node, holder.lock)
        };
        let mut pending = None;

        while let Some(holder) = self.holders(session, name)?.into_iter().find(is_addressed) {
            let (nonce, before) = match pending.take() {
                Some(pending) => pending,
                None => (SystemEntropy.below(u64::MAX), self.device.read()?),
            };
            let Some(ClaimMessage::Stamped { lockspace, .. }) = session.challenge(self.uuid, to, nonce)?
            else {
                pending = Some((nonce, before));
                continue;
            };

            if let Some(is_same_device) = stamp::is_same_device(&before, &self.device.read()?, nonce) {
                return Ok(Some(ChallengeResult { node: holder.node, is_same_device, lockspace }));
            }
        }

        Ok(None)
    }
}

/// Describes what an admission check is waiting for.
fn admission_blocker(lockspace: &Lockspace, peer_restarts: &PeerRestarts) -> String {
    if peer_restarts.is_in_progress() {
        return "another node to finish its restart".into();
    }

    let all = lockspace.locks.lockspaces().unwrap_or_default();
    match all.iter().find(|space| space.name == lockspace.name) {
        Some(space) if !space.fencing.is_empty() => {
            format!("the fencing of node {} (`fence_tool ls`)", space.fencing[0])
        }
        Some(space) if space.is_joined && !space.is_quorate => "quorum (`cman_tool status`)".into(),
        _ => "other nodes to prove which device they use (`plinth dlm explain`)".into(),
    }
}
