//! The old daemon's part. All that can fail happens before it is told to stop, and can be undone.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::lock;
use gfs2_engine::{MountManager, MountRestartError};
use ha_cluster::fence::{RestartRefusal, RestartStage};
use reactor::clock;
use replicator_engine::RestartObstacle;
use runtime::control::Failure;
use runtime::task;

use super::handover::{Handover, HandoverError, Protection};
use super::{Preparation, guard};
use crate::node::context::NodeContext;
use crate::node::replicas;
use crate::node::running::attachments;
use crate::node::running::cluster::{self, ClusterMember};
use crate::node::running::restart::{RestartState, resumption};

/// How long the mounts may take to pause.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the other nodes may take to confirm the restart.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// How much longer the other nodes wait than this host does. Its programs then have errors before it is fenced, and a successor that
/// has discarded what it could not restore has time to say so.
const FENCE_MARGIN: Duration = Duration::from_secs(5);
const CONFIRM_POLL_INTERVAL: Duration = Duration::from_millis(2);
const TURN_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Default)]
enum Phase {
    #[default]
    Idle,
    Prepared(Handover),
    /// The stop has not come in time, so the mounts are served again. If it comes within the restart's timeout, which is given here
    /// with its end, the restart is prepared again.
    Expired(Duration, Instant),
    Stopping,
}

/// The lock is held while a restart is being prepared or cancelled.
#[derive(Default)]
struct CurrentPhase(Mutex<Phase>);

#[derive(Debug, thiserror::Error)]
enum PrepareError {
    #[error("{user} cannot be kept across a restart, because {refusal}")]
    Refused { user: String, refusal: RestartRefusal },
    #[error("{user} cannot be kept across a restart, because {obstacle}")]
    Replica { user: String, obstacle: RestartObstacle },
    #[error("the other nodes have not confirmed the restart: see `plinth cluster status`")]
    Unconfirmed,
    #[error("plinthd is already restarting: wait until `plinth status` shows that it has finished")]
    InProgress,
    #[error("cannot ask the cluster: {0}")]
    Cluster(#[from] Failure),
    #[error(transparent)]
    Mount(#[from] MountRestartError),
    #[error("cannot record the restart: {0}")]
    Record(#[from] HandoverError),
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}

impl PrepareError {
    /// Whether the restart only has to wait for that of another node.
    fn is_other_restart(&self) -> bool {
        matches!(self, PrepareError::Refused { refusal: RestartRefusal::Busy(_), .. })
    }
}

/// Names something that would not survive a stop and a start without preparation.
fn first_user(context: &NodeContext) -> Option<String> {
    if let Some(path) = context.state::<MountManager>().working_paths().first() {
        return Some(format!("the GFS2 file system at {path}"));
    }

    let manager = attachments::manager(context).filter(|_| cluster::is_configured(&context.root))?;
    let paths: Vec<_> = manager.list().into_iter().map(|attachment| attachment.path).collect();
    let mut usages = paths.iter().zip(attach::usage::of_all(&paths));
    usages.find_map(|(path, usage)| Some(format!("{}, which {},", path.display(), usage?)))
}

/// Decides how a restart would be protected. Returns `None` if there is nothing to protect.
fn protection(context: &NodeContext) -> Result<Option<Protection>, PrepareError> {
    if resumption(context).is_some() {
        return Err(PrepareError::InProgress);
    }

    let Some(user) = first_user(context) else { return Ok(None) };
    if !cluster::is_configured(&context.root) {
        return Ok(Some(Protection::NoCluster));
    }

    let replicator = replicas::replicator(context);
    if let Some(Err(obstacle)) = replicator.map(|replicator| replicator.check_return_after_restart()) {
        return Err(PrepareError::Replica { user, obstacle });
    }

    // If cluster.conf exists, the next daemon joins the cluster, even if this one has not.
    let checked = context.state::<ClusterMember>().query(|node, _, _| match node.check_restart() {
        Ok(()) => Ok(Protection::Announced(node.incarnation().incarnation.0)),
        Err(RestartRefusal::Alone) if node.conf().nodes.len() == 1 => Ok(Protection::SoleNode),
        // Another node's restart changes the membership twice, and this node is briefly inactive each time.
        Err(refusal) => match node.fencing().restart().filter(|restart| restart.node != node.me()) {
            Some(restart) => Err(RestartRefusal::Busy(node.conf().node_name(restart.node))),
            None => Err(refusal),
        },
    });

    let protection = checked.unwrap_or(Err(RestartRefusal::NotActive));
    protection.map(Some).map_err(|refusal| PrepareError::Refused { user, refusal })
}

/// Lists what a restart could not keep now.
pub fn blockers(context: &NodeContext) -> Vec<String> {
    let mounts = context.state::<MountManager>().restart_blockers();
    let unprotected = protection(context).err().filter(|error| !error.is_other_restart());
    let peers = replicas::replicator(context).and_then(|r| r.check_peers_during_restart().err());

    let mut blockers: Vec<String> = mounts.iter().map(ToString::to_string).collect();
    blockers.extend(unprotected.map(|error| error.to_string()));
    blockers.extend(peers.map(|obstacle| obstacle.to_string()));
    blockers
}

/// Prepares a restart whose successor has `timeout` to resume. Waits for as long for the restart of another node.
pub fn prepare(context: &Arc<NodeContext>, timeout: Duration) -> Preparation {
    let turn_deadline = Instant::now() + timeout;
    let stop_within = timeout / 3;

    loop {
        let mut blockers = blockers(context);
        if !blockers.is_empty() {
            return Preparation { blockers, stop_within_s: None };
        }

        match try_prepare(context, timeout, stop_within) {
            Err(error) if error.is_other_restart() && Instant::now() < turn_deadline => {
                std::thread::sleep(TURN_POLL_INTERVAL);
            }
            result => {
                blockers.extend(result.as_ref().err().map(ToString::to_string));
                let stop_within_s =
                    result.is_ok_and(|is_prepared| is_prepared).then_some(stop_within.as_secs());
                return Preparation { blockers, stop_within_s };
            }
        }
    }
}

/// Returns whether there was anything to prepare.
fn try_prepare(
    context: &Arc<NodeContext>,
    timeout: Duration,
    stop_within: Duration,
) -> Result<bool, PrepareError> {
    let current = context.state::<CurrentPhase>();
    let mut phase = lock(&current.0);
    if matches!(*phase, Phase::Prepared(_) | Phase::Stopping) {
        return Err(PrepareError::InProgress);
    }

    let Some(handover) = pause_and_announce(context, timeout)? else { return Ok(false) };
    let weak = Arc::downgrade(context);
    let body = move || {
        std::thread::sleep(stop_within);
        if let Some(context) = weak.upgrade() {
            expire(&context, handover, timeout);
        }
    };

    task::detach("restart-expiry", body).inspect_err(|_| undo(context))?;
    *phase = Phase::Prepared(handover);
    Ok(true)
}

/// Returns `None` if there is nothing to keep.
fn pause_and_announce(context: &NodeContext, timeout: Duration) -> Result<Option<Handover>, PrepareError> {
    let Some(protection) = protection(context)? else { return Ok(None) };

    // The announcement comes last, because it makes programs on the other nodes wait.
    context.state::<MountManager>().pause(PAUSE_TIMEOUT)?;
    let handover = Handover::new(protection, clock::now() + timeout);
    handover.write(&context.root).inspect_err(|_| undo(context))?;
    if matches!(protection, Protection::Announced(_)) {
        announce(context, timeout + FENCE_MARGIN).inspect_err(|_| undo(context))?;
    }

    tracing::info!("prepared a restart");
    Ok(Some(handover))
}

fn expire(context: &NodeContext, handover: Handover, timeout: Duration) {
    let current = context.state::<CurrentPhase>();
    let mut phase = lock(&current.0);

    if matches!(*phase, Phase::Prepared(prepared) if prepared == handover) {
        tracing::warn!("serving the mounts again, because the daemon has not been stopped for its restart");
        undo(context);
        *phase = Phase::Expired(timeout, Instant::now() + timeout);
    }
}

/// Returns once all other nodes wait for this one.
fn announce(context: &NodeContext, timeout: Duration) -> Result<(), PrepareError> {
    let member = context.state::<ClusterMember>();
    let refused = |refusal| PrepareError::Refused { user: "mounts".into(), refusal };
    member.query(move |node, _, cx| node.announce_restart(cx, timeout))?.map_err(refused)?;

    let deadline = Instant::now() + CONFIRM_TIMEOUT;
    while Instant::now() < deadline {
        let progress = member.query(|node, _, _| match node.fencing().restart() {
            Some(restart) if restart.node != node.me() => {
                Err(RestartRefusal::Busy(node.conf().node_name(restart.node)))
            }
            restart => Ok(restart.map(|restart| restart.stage)),
        });

        if progress?.map_err(refused)? == Some(RestartStage::Confirmed) {
            return Ok(());
        }
        std::thread::sleep(CONFIRM_POLL_INTERVAL);
    }

    Err(PrepareError::Unconfirmed)
}

fn undo(context: &NodeContext) {
    if let Err(error) = Handover::remove(&context.root) {
        tracing::error!(%error, "cannot remove the record of a cancelled restart");
    }

    context.state::<ClusterMember>().end_restart();
    context.state::<MountManager>().unpause();
}

/// Makes the next stop an ordinary one.
pub fn cancel(context: &NodeContext) {
    let current = context.state::<CurrentPhase>();
    let mut phase = lock(&current.0);

    match *phase {
        Phase::Prepared(_) => undo(context),
        Phase::Expired(..) => {}
        Phase::Idle | Phase::Stopping => return,
    }
    *phase = Phase::Idle;
}

/// Called when the daemon begins to stop. From now on, no restart is prepared or cancelled.
pub fn commit(context: &NodeContext) {
    // No successor follows, and the host's mounts must be served while it unmounts them.
    let current = context.state::<CurrentPhase>();
    if !matches!(*lock(&current.0), Phase::Idle) && runtime::service::host_shutdown::is_in_progress() {
        cancel(context);
    }

    let phase = std::mem::replace(&mut *lock(&current.0), Phase::Stopping);
    let handover = match phase {
        Phase::Prepared(handover) => Some(handover),
        Phase::Expired(timeout, end) if Instant::now() < end => pause_and_announce(context, timeout)
            .inspect_err(|error| tracing::error!(%error, "cannot prepare the restart again; the mounts end"))
            .unwrap_or_default(),
        Phase::Idle | Phase::Expired(..) | Phase::Stopping => None,
    };

    let Some(handover) = handover else { return };
    context.state::<RestartState>().successor_deadline.get_or_init(|| handover.deadline());

    if handover.protection != Protection::NoCluster
        && let Err(error) = guard::start(&context.root)
    {
        tracing::error!(%error, "cannot start the restart guard; attached disks wait until a daemon starts");
    }
}
