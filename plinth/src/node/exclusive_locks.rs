//! Exclusive rights to volumes whose groups have no locking of their own. While the node is in a cluster, each right is a cluster
//! lock.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::lock;
use ha_dlm::{LockRefusal, Mode};
use ha_locks::api::{HeldLockRef, TakeLockRequest};
use ha_locks::{LockManager, LockManagerError};

use super::cluster::{self, MembershipStatus};
use super::context::NodeContext;
use super::locks;
use super::membership::Membership;

/// The lockspace of these locks.
const LOCKSPACE: &str = "plinth_volumes";
/// How long to tolerate a suspension. Every membership change suspends a node briefly.
const SUSPENSION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the members of a quorate cluster may take to report their locks.
const LOCKSPACE_JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Default)]
struct ExclusiveLocks {
    /// The lock ID of each right, by name.
    locks: Mutex<BTreeMap<String, u64>>,
    /// When a background thread started to join the lockspace. That can take as long as the cluster lacks quorum.
    joining: Mutex<Option<Instant>>,
}

fn gives(lock: u64) -> HeldLockRef {
    HeldLockRef { lockspace: LOCKSPACE.to_owned(), lock, value: None }
}

/// Joins the lockspace. This delays the volumes of other groups, so it waits only while the join can be expected to succeed.
fn join(
    context: &NodeContext,
    manager: &Arc<LockManager>,
    rights: &Arc<ExclusiveLocks>,
) -> Result<(), String> {
    let space = || manager.lockspaces().unwrap_or_default().into_iter().find(|space| space.name == LOCKSPACE);
    if space().is_some_and(|space| space.is_joined && space.is_quorate) {
        return Ok(());
    }
    let since = *lock(&rights.joining).get_or_insert_with(|| {
        let (manager, rights) = (Arc::clone(manager), Arc::clone(rights));
        std::thread::spawn(move || {
            if let Err(e) = manager.join(LOCKSPACE) {
                tracing::info!("{e}");
            }
            *lock(&rights.joining) = None;
        });
        Instant::now()
    });
    let began = Instant::now();
    loop {
        let space = space();
        if space.as_ref().is_some_and(|space| space.is_joined && space.is_quorate) {
            return Ok(());
        }
        let is_late = since.elapsed() >= SUSPENSION_TIMEOUT;
        match cluster::seat(context) {
            MembershipStatus::Out => return Err("not to be had: this node has left its cluster".to_owned()),
            MembershipStatus::NoQuorum(why) if is_late || space.is_some_and(|space| !space.is_quorate) => {
                return Err(format!("not to be had: this node has {why}"));
            }
            MembershipStatus::Waits if is_late => {
                return Err("not to be had: this node is not let in yet; `fence_tool ls` says which fencing that waits for".to_owned());
            }
            _ if began.elapsed() >= LOCKSPACE_JOIN_TIMEOUT => {
                return Err("not to be had: the other nodes have not said yet what they use".to_owned());
            }
            _ => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Acquires a right unless this node already holds it, waiting up to `patience` for the current holder. Outside a cluster, it
/// always succeeds.
///
/// # Errors
/// A message that names the holder, or says why the right is unavailable.
pub fn take(context: &Arc<NodeContext>, name: &str, patience: Duration) -> Result<(), String> {
    if matches!(context.state::<Membership>().for_session(), Ok(None)) {
        return Ok(());
    }
    let manager = locks::manager(context).map_err(|e| format!("not to be had: {}", e.message))?;
    let rights = context.state::<ExclusiveLocks>();
    join(context, &manager, &rights)?;
    let known = lock(&rights.locks).get(name).copied();
    if let Some(known) = known {
        // Keep the lock unless it is certainly gone, because its volume may be active.
        if manager.has(&gives(known)).map_err(|e| format!("not to be had: {e}"))? {
            return Ok(());
        }
        lock(&rights.locks).remove(name);
    }
    let (lockspace, name, pid) = (LOCKSPACE.to_owned(), name.to_owned(), std::process::id());
    let wanted =
        TakeLockRequest { lockspace, name, mode: Mode::Ex, patience_ms: patience.as_millis() as u64, pid };
    let began = Instant::now();
    let held = loop {
        match manager.lock(&wanted) {
            Err(LockManagerError::Refused(LockRefusal::NoQuorum)) if began.elapsed() < SUSPENSION_TIMEOUT => {
                std::thread::sleep(POLL_INTERVAL);
            }
            taken => break taken,
        }
    };
    let held = held.map_err(|trouble| match trouble {
        LockManagerError::Busy(_) => {
            let why = manager.why(LOCKSPACE, &wanted.name).map(|why| why.holders).unwrap_or_default();
            why.first().map_or_else(
                || "in use on another node".to_owned(),
                |party| format!("in use on node {}, for {:.0} s", party.node, party.seconds),
            )
        }
        trouble => format!("not to be had: {trouble}"),
    })?;
    lock(&rights.locks).insert(wanted.name, held.lock);
    Ok(())
}

/// Releases a right.
pub fn give_back(context: &Arc<NodeContext>, name: &str) {
    let Some(known) = lock(&context.state::<ExclusiveLocks>().locks).remove(name) else { return };
    if let Err(e) = locks::manager(context).map(|manager| manager.unlock(&gives(known))) {
        tracing::debug!("{name}: {}", e.message);
    }
}
