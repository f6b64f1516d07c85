//! Connects the cluster member to the daemon's other subsystems.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use base::Root;
use ha_engine::cluster::{AttachedAs, DaemonServices, DiskIds, EventWatcher, PeerRestarts, ProposalCheck};
use member::{MemberHost, Membership};
use runtime::control::Failure;
use runtime::health;

use super::fence_agents;
use crate::node::context::NodeContext;
use crate::node::running::{attachments, restart};
use crate::node::{fence_coverage, initiator};

/// The daemon, as the cluster member sees it.
pub struct DaemonHost<'a>(pub &'a Arc<NodeContext>);

impl MemberHost for DaemonHost<'_> {
    fn root(&self) -> &Root {
        &self.0.root
    }

    fn membership(&self) -> Arc<Membership> {
        self.0.state()
    }

    fn daemon_services(&self, watcher: EventWatcher) -> DaemonServices {
        let context = self.0;
        DaemonServices {
            watcher,
            agent: fence_agents::built_in(context),
            registry: Arc::clone(&context.registry),
            attached_as: attached_as(context),
            node_problem: Arc::new(|| health::verdict().node_problem().map(ToString::to_string)),
            uses_iscsi: uses_iscsi(context),
            disk_ids: disk_ids(context),
            check_proposal: check_proposal(context),
            peer_restarts: PeerRestarts::clone(&context.state()),
            predecessor: restart::resumption(context).and_then(|resumption| resumption.predecessor),
        }
    }

    fn without_services(&self, leave: impl FnOnce() -> Result<(), Failure>) -> Result<(), Failure> {
        let Some(runner) = self.0.state::<ha_engine::services::RunnerCell>().get().cloned() else {
            return leave();
        };
        runner.without_services(leave).map_err(|error| Failure::new(Failure::BUSY, error))?
    }

    fn shared_mounts(&self) -> Vec<String> {
        self.0.state::<gfs2_engine::MountManager>().shared()
    }

    fn check_configuration(&self, text: &str) -> Result<Option<String>, Failure> {
        fence_coverage::check_proposal(self.0, text)
            .map_err(|error| Failure::new(Failure::INVALID, error))?;

        let checked = self
            .0
            .state::<ha_engine::services::RunnerCell>()
            .get()
            .map_or(Ok(None), |runner| runner.check(text));
        checked.map_err(|error| Failure::new(Failure::INVALID, error))
    }
}

/// Returns a function that maps the device number of an attached block device to the device's name.
fn attached_as(context: &Arc<NodeContext>) -> AttachedAs {
    let context = Arc::downgrade(context);
    Arc::new(move |number| {
        let manager = attachments::manager(&*context.upgrade()?)?;
        let has_number = |path: &Path| std::fs::metadata(path).is_ok_and(|m| m.rdev() == number);
        manager.list().into_iter().find(|a| has_number(&a.path)).map(|a| a.name)
    })
}

/// Returns a function that checks whether this node has iSCSI sessions. If that is unknown, the function returns true.
fn uses_iscsi(context: &Arc<NodeContext>) -> Arc<dyn Fn() -> bool + Send + Sync> {
    let context = Arc::downgrade(context);
    Arc::new(move || {
        let Some(context) = context.upgrade() else { return true };
        let running = context.state::<initiator::RunningInitiator>();
        let Ok(engine) = running.engine() else { return false };
        running.is_first_login_pending() || !engine.sessions().is_ok_and(|sessions| sessions.is_empty())
    })
}

fn disk_ids(context: &NodeContext) -> DiskIds {
    let running = context.state::<initiator::RunningInitiator>();
    Box::new(move || running.engine().ok().map(initiator_engine::Initiator::disk_ids))
}

fn check_proposal(context: &Arc<NodeContext>) -> ProposalCheck {
    let context = Arc::downgrade(context);
    Box::new(move |proposed, me| {
        let context = context.upgrade().ok_or("the node daemon is shutting down")?;
        Ok(fence_coverage::check_vote(&context, proposed, me)?)
    })
}
