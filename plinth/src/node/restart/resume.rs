//! The new daemon's part. It touches nothing that its predecessor has left until it knows that no other node can have taken it over.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::{Incarnation, lock};
use gfs2_engine::{InheritedMounts, MountManager};
use reactor::clock;
use runtime::task::{StopSignal, Worker};

use super::handover::{Handover, Protection};
use crate::node::context::NodeContext;
use crate::node::file_systems::{self, MountEnvironment};
use crate::node::running::attachments;
use crate::node::running::cluster::{self, ClusterMember};
use crate::node::running::restart::{RestartState, Resumption};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The delay after an attempt that has left something waiting.
const RETRY_DELAY: Duration = Duration::from_millis(50);

#[derive(Default)]
struct Inheritance {
    /// What the previous daemon has left, until the worker starts.
    taken: Mutex<Option<(Handover, InheritedMounts)>>,
    worker: Mutex<Option<Worker>>,
}

/// Why a restart has not been resumed completely.
#[derive(Debug, thiserror::Error)]
enum ResumeFailure {
    #[error("the other nodes have not waited for this one")]
    NotAwaited,
    #[error("its timeout has expired")]
    TimedOut,
    #[error("the daemon is stopping")]
    Stopping,
}

/// Takes what the previous daemon has left. If any of it is unusable, this daemon starts as after a crash.
pub fn take_handover(context: &NodeContext) {
    let handover = Handover::take(&context.root);
    let mounts = InheritedMounts::take(&file_systems::socket_directory(&context.root));
    let report = |error: &dyn std::fmt::Display| {
        tracing::error!(%error, "cannot resume after the restart; users of the previous daemon's mounts get errors");
    };

    let (handover, mounts) = match (handover, mounts) {
        (Err(error), _) => return report(&error),
        (_, Err(error)) => return report(&error),
        (Ok(None), _) => return,
        (Ok(Some(handover)), _) if clock::now() >= handover.deadline() => {
            return report(&ResumeFailure::TimedOut);
        }
        (Ok(Some(handover)), Ok(mounts)) => (handover, mounts),
    };

    let predecessor = match handover.protection {
        Protection::NoCluster if cluster::is_configured(&context.root) => {
            return report(&ResumeFailure::NotAwaited);
        }
        Protection::NoCluster | Protection::SoleNode => None,
        Protection::Announced(incarnation) => Some(Incarnation(incarnation)),
    };

    let resumption = Resumption { predecessor, mounts: mounts.numbers(), obstacles: Vec::new() };
    *lock(&context.state::<RestartState>().resumption) = Some(resumption);
    *lock(&context.state::<Inheritance>().taken) = Some((handover, mounts));
}

/// Starts to resume what [`take_handover`] has taken.
pub fn start(context: &Arc<NodeContext>) -> std::io::Result<()> {
    let inheritance = context.state::<Inheritance>();
    let Some((handover, mut mounts)) = lock(&inheritance.taken).take() else { return Ok(()) };
    let owner = Arc::clone(context);

    let worker = Worker::start("resume", move |stop| {
        let resumed = resume(&owner, handover, &mut mounts, stop);
        drop(mounts);
        finish(&owner, resumed);
    });

    *lock(&inheritance.worker) = Some(worker.inspect_err(|_| finish(context, Err(ResumeFailure::Stopping)))?);
    Ok(())
}

pub fn stop(context: &NodeContext) {
    lock(&context.state::<Inheritance>().worker).take();
}

/// Whether this host's state is still protected. `None` while that is unknown.
fn is_protected(context: &NodeContext, protection: Protection) -> Option<bool> {
    if protection == Protection::NoCluster {
        return Some(true);
    }

    let verdict = context.state::<ClusterMember>().query(move |node, _, _| {
        let may_resume = node.fencing().may_resume().filter(|_| node.is_usable(node.me()))?;
        Some(if protection == Protection::SoleNode { node.conf().nodes.len() == 1 } else { may_resume })
    });
    verdict.ok().flatten()
}

fn resume(
    context: &Arc<NodeContext>,
    handover: Handover,
    mounts: &mut InheritedMounts,
    stop: &StopSignal,
) -> Result<(), ResumeFailure> {
    let is_in_time = || clock::now() < handover.deadline();
    let is_awaited = || is_in_time() && is_protected(context, handover.protection) == Some(true);

    while is_in_time() {
        let (obstacles, delay) = match is_protected(context, handover.protection) {
            None => (vec!["this node has not been admitted to its cluster yet".to_owned()], POLL_INTERVAL),
            Some(false) => return Err(ResumeFailure::NotAwaited),
            Some(true) => {
                let mut obstacles = resume_attachments(context);
                let errors =
                    mounts.resume(&context.state::<MountManager>(), &MountEnvironment(context), &is_awaited);
                obstacles.extend(errors.iter().map(ToString::to_string));
                (obstacles, RETRY_DELAY)
            }
        };

        if obstacles.is_empty() {
            return Ok(());
        }

        if let Some(resumption) = &mut *lock(&context.state::<RestartState>().resumption) {
            resumption.mounts = mounts.numbers();
            resumption.obstacles = obstacles;
        }

        if stop.wait(delay) {
            return Err(ResumeFailure::Stopping);
        }
    }

    Err(ResumeFailure::TimedOut)
}

/// Describes the attachments that the other nodes must still wait for. Outside a cluster, an attachment may wait indefinitely.
fn resume_attachments(context: &NodeContext) -> Vec<String> {
    let Some(manager) = attachments::manager(context).filter(|_| cluster::is_configured(&context.root))
    else {
        return Vec::new();
    };

    manager.resume_held();
    let waiting = manager.list().into_iter().filter(|attachment| attachment.waiting);
    waiting.map(|a| format!("{} is waiting for its device {}", a.path.display(), a.name)).collect()
}

/// Discards the attachments that have not been resumed, and then lets the other nodes continue.
fn finish(context: &NodeContext, resumed: Result<(), ResumeFailure>) {
    let state = context.state::<RestartState>();
    let mut discarded = Ok(());

    if let Err(error) = resumed {
        let obstacles =
            lock(&state.resumption).iter().flat_map(|r| r.obstacles.clone()).collect::<Vec<_>>().join("; ");
        tracing::error!(%error, %obstacles, "cannot resume after the restart; users of the remaining mounts get errors");

        if let Some(manager) = attachments::manager(context).filter(|_| cluster::is_configured(&context.root))
        {
            discarded = manager.detach_waiting();
        }
    } else {
        tracing::info!("resumed after the restart");
    }

    match discarded {
        Ok(()) => context.state::<ClusterMember>().end_restart(),
        Err(error) => tracing::error!(%error, "the other nodes will fence this node"),
    }
    lock(&state.resumption).take();
}
