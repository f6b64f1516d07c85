//! The persistent state of the cluster's LUNs (target_daemon::keeper). Every cluster node stores it.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use base::{Mono, NodeId, Root};
use control::Failure;
use ha_engine::Group;
use ha_node::api::NOT_JOINED;
use ha_node::group::{GroupEvent, GroupSendError};
use serde_json::Value;
use target_daemon::ledger_driver::{LedgerCluster, LedgerGroupMember, LedgerStore};

use super::cluster;
use super::context::NodeContext;
use super::control_request::{ControlRequest, answer, done};
use super::ha_target::TARGET_AGENT;
use super::membership::Membership;
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;
use crate::unit::{ACCEPT, FORGET, LIST};

/// The subsystem that stores the state of clustered LUNs.
pub struct LunStateStore;

struct LunClusterLink(Weak<NodeContext>, Root);

impl LunClusterLink {
    fn context(&self) -> Result<Arc<NodeContext>, String> {
        self.0.upgrade().ok_or_else(|| "the daemon ends".into())
    }
}

impl LedgerCluster for LunClusterLink {
    fn is_configured(&self) -> bool {
        cluster::is_configured(&self.1)
    }

    fn name(&self) -> Option<String> {
        ha_engine::configured(&self.1).ok().map(|conf| conf.name)
    }

    fn has_failover_target(&self) -> bool {
        let text = self.context().ok().and_then(|context| cluster::configuration(&context));
        let reading = text.and_then(|text| ha_conf::rm::read(&text).ok());
        reading
            .is_some_and(|reading| reading.rm.resources.iter().any(|resource| resource.agent == TARGET_AGENT))
    }

    fn nodes(&self) -> Result<(NodeId, BTreeSet<NodeId>), String> {
        let life = self.context()?.state::<Membership>().for_session().map_err(|e| e.message)?;
        let me = life.ok_or("this node is not in its cluster")?.node;
        let conf = ha_engine::configured(&self.1).map_err(|e| e.to_string())?;
        Ok((me, conf.nodes.iter().map(|node| node.id).collect()))
    }

    fn join(&self, group: &str) -> Result<Arc<dyn LedgerGroupMember>, String> {
        Ok(Arc::new(GroupMembership(cluster::join(&*self.context()?, group).map_err(|e| e.to_string())?)))
    }
}

struct GroupMembership(Group);

impl LedgerGroupMember for GroupMembership {
    fn next(&self, patience: Duration) -> Option<GroupEvent> {
        self.0.next(patience)
    }

    fn send(&self, message: &[u8], limit: Duration) -> Result<(), GroupSendError> {
        self.0.send(message, limit)
    }

    fn released(&self) {
        self.0.released();
    }

    fn acts_until(&self) -> Mono {
        self.0.acts_until()
    }
}

type LunStoreState = OnceLock<Arc<LedgerStore>>;

/// Returns the node's LUN state store, creating it on first use.
pub fn keeper(context: &Arc<NodeContext>) -> Arc<LedgerStore> {
    let link = || Box::new(LunClusterLink(Arc::downgrade(context), context.root.clone()));
    Arc::clone(context.state::<LunStoreState>().get_or_init(|| LedgerStore::new(&context.root, link())))
}

impl Subsystem for LunStateStore {
    fn name(&self) -> &'static str {
        "units"
    }

    fn prepare(&self, context: &Arc<NodeContext>) {
        let keeper = keeper(context);
        context
            .state::<Membership>()
            .follow(move || keeper.came().unwrap_or_else(|why| tracing::error!("{why}")));
    }

    fn start(&self, _: &Arc<NodeContext>) -> anyhow::Result<()> {
        Ok(())
    }

    fn is_running(&self, _: &NodeContext) -> bool {
        true
    }

    fn operations(&self) -> &'static [&'static str] {
        &[LIST, ACCEPT, FORGET]
    }

    fn views(&self) -> &'static [&'static str] {
        &[LIST]
    }

    fn answer(
        &self,
        context: &Arc<NodeContext>,
        question: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        let keeper = keeper(context);
        let result = match question.op {
            LIST => {
                return answer(
                    keeper.report().ok_or(Failure::new(NOT_JOINED, "this node is in no cluster"))?,
                );
            }
            ACCEPT => keeper.accept(),
            FORGET => keeper.forget(&question.body::<String>()?),
            _ => return Err(question.unknown()),
        };
        result.map(|()| done()).map_err(|why| Failure::new("unit", why))
    }

    fn status(&self, context: &NodeContext, _: &mut DaemonStatus, problems: &mut Problems) {
        let Some(report) = context.state::<LunStoreState>().get().and_then(|keeper| keeper.report()) else {
            return;
        };
        let waits = |unit: &target_cluster::UnitReport| {
            Some(format!("the cluster's unit {} is not served here: {}", unit.name, unit.waits.as_ref()?))
        };
        problems.missing.extend(report.units.iter().filter_map(waits).chain(report.trouble));
        problems.missing.extend(report.units.iter().filter_map(target_cluster::UnitReport::delay));
    }

    /// Does nothing. The store runs until the cluster subsystem stops and notifies it.
    fn stop(&self, _: &NodeContext, _: Duration) {}
}
