//! The node's lock manager (ha_lockd), and its connection to the cluster subsystem.

use std::sync::{Arc, Weak};
use std::time::Duration;

use base::{NodeId, NodeIncarnation, Root};
use ha_engine::cluster::Group;
use ha_engine::cluster::PeerRestarts;
use ha_engine::lock_service::{LockHost, LockService, QuorumState};
use ha_engine::locks::{ClusterError, LockManager};
use runtime::control::{ControlRequest, Failure};
use serde_json::Value;

use super::context::NodeContext;
use super::membership::Membership;
use super::running::cluster::{self, MembershipStatus};
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;

/// The subsystem that runs the lock manager.
pub struct Locks;

struct NodeLockHost {
    context: Weak<NodeContext>,
    root: Root,
    membership: Arc<Membership>,
    peer_restarts: Arc<PeerRestarts>,
}

impl LockHost for NodeLockHost {
    fn root(&self) -> &Root {
        &self.root
    }

    fn incarnation(&self) -> Result<NodeIncarnation, ClusterError> {
        self.membership.for_session().map_err(|_| ClusterError::Evicted)?.ok_or(ClusterError::NotJoined)
    }

    fn join_group(&self, name: &str) -> Result<Group, ClusterError> {
        let context = self.context.upgrade().ok_or(ClusterError::Exiting)?;
        cluster::join(&context, name).map_err(|reason| ClusterError::Engine(reason.to_string()))
    }

    fn quorum(&self) -> QuorumState {
        match self.context.upgrade().map(|context| cluster::membership_status(&context)) {
            None | Some(MembershipStatus::Out) => QuorumState::Outside,
            Some(MembershipStatus::NoQuorum(reason)) => QuorumState::Inquorate(reason),
            Some(MembershipStatus::AwaitingAdmission) => QuorumState::AwaitingAdmission,
            Some(MembershipStatus::In) => QuorumState::Member,
        }
    }

    fn is_peer_restarting(&self) -> bool {
        self.peer_restarts.is_in_progress()
    }

    fn members(&self) -> Vec<NodeId> {
        self.context.upgrade().map(|context| cluster::members(&context)).unwrap_or_default()
    }
}

/// Returns the [`LockHost`] through which [`LockService`] reaches this node.
pub fn host(context: &Arc<NodeContext>) -> Arc<dyn LockHost> {
    let membership = context.state::<Membership>();
    Arc::new(NodeLockHost {
        context: Arc::downgrade(context),
        root: context.root.clone(),
        membership,
        peer_restarts: context.state(),
    })
}

/// Returns the lock manager, starting it if necessary.
pub fn manager(context: &Arc<NodeContext>) -> Result<Arc<LockManager>, Failure> {
    context.state::<LockService>().manager(&host(context))
}

impl Subsystem for Locks {
    fn name(&self) -> &'static str {
        "locks"
    }

    fn start(&self, _: &Arc<NodeContext>) -> anyhow::Result<()> {
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        context.state::<LockService>().running().is_some()
    }

    fn operations(&self) -> &'static [&'static str] {
        LockService::OPERATIONS
    }

    fn views(&self) -> &'static [&'static str] {
        LockService::READ_ONLY_OPERATIONS
    }

    fn serve_request(
        &self,
        context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        context.state::<LockService>().handle_request(&host(context), request)
    }

    fn status(&self, context: &NodeContext, _: &mut DaemonStatus, problems: &mut Problems) {
        problems.missing.extend(context.state::<LockService>().problems());
    }

    fn stop(&self, context: &NodeContext, _: Duration) {
        context.state::<LockService>().stop();
    }
}
