//! The persistent state of the cluster's LUNs (target_engine::ledger_driver). Every cluster node stores it.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use base::{Mono, NodeId, Root};
use ha_cluster::node::group::{GroupEvent, GroupSendError};
use ha_engine::cluster::Group;
use ha_engine::cluster::operations::NOT_JOINED;
use pool_engine::ha_target::agents::is_built_in_target;
use runtime::control::{ControlRequest, Done, Failure, Operation};
use serde_json::Value;
use target_engine::ledger_driver::{LedgerCluster, LedgerGroupMember, LedgerStore};
use target_engine::ledger_error::{ClusterUnavailable, LedgerStoreError};
use target_engine::operations::{AcceptUnitState, ForgetUnit, ListUnits};

use super::context::NodeContext;
use super::membership::Membership;
use super::running::cluster;
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;

/// The subsystem that stores the state of clustered LUNs.
pub struct LunStateStore;

struct LunClusterLink(Weak<NodeContext>, Root);

impl LunClusterLink {
    fn context(&self) -> Result<Arc<NodeContext>, ClusterUnavailable> {
        self.0.upgrade().ok_or_else(|| "the node daemon is shutting down".into())
    }
}

impl LedgerCluster for LunClusterLink {
    fn is_configured(&self) -> bool {
        cluster::is_configured(&self.1)
    }

    fn name(&self) -> Option<String> {
        ha_engine::cluster::configured(&self.1).ok().map(|conf| conf.name)
    }

    fn has_failover_target(&self) -> bool {
        let text = self.context().ok().and_then(|context| cluster::configuration(&context));
        let parsed = text.and_then(|text| ha_conf::rm::read(&text).ok());
        parsed.is_some_and(|parsed| {
            parsed.rm.resources.iter().any(|resource| is_built_in_target(&self.1, resource))
        })
    }

    fn check_fencing(&self, disk: &str) -> Result<(), ClusterUnavailable> {
        Ok(super::fence_coverage::check_shared_lun(&*self.context()?, disk)?)
    }

    fn nodes(&self) -> Result<(NodeId, BTreeSet<NodeId>), ClusterUnavailable> {
        let incarnation = self.context()?.state::<Membership>().for_session()?;
        let me = incarnation.ok_or("this node is not in a cluster")?.node;
        let conf = ha_engine::cluster::configured(&self.1)?;
        Ok((me, conf.nodes.iter().map(|node| node.id).collect()))
    }

    fn join(&self, group: &str) -> Result<Arc<dyn LedgerGroupMember>, ClusterUnavailable> {
        Ok(Arc::new(GroupMembership(cluster::join(&*self.context()?, group)?)))
    }
}

struct GroupMembership(Group);

impl LedgerGroupMember for GroupMembership {
    fn next(&self, timeout: Duration) -> Option<GroupEvent> {
        self.0.next(timeout)
    }

    fn send(&self, message: &[u8], limit: Duration) -> Result<(), GroupSendError> {
        self.0.send(message, limit)
    }

    fn released(&self) {
        self.0.released();
    }

    fn lease_expiry(&self) -> Mono {
        self.0.lease_expiry()
    }
}

type LunStoreState = OnceLock<Arc<LedgerStore>>;

/// Returns the node's LUN state store, creating it on first use.
pub fn ledger_store(context: &Arc<NodeContext>) -> Arc<LedgerStore> {
    let link = || Box::new(LunClusterLink(Arc::downgrade(context), context.root.clone()));
    Arc::clone(context.state::<LunStoreState>().get_or_init(|| LedgerStore::new(&context.root, link())))
}

impl Subsystem for LunStateStore {
    fn name(&self) -> &'static str {
        "units"
    }

    fn prepare(&self, context: &Arc<NodeContext>) {
        let store = ledger_store(context);
        context.state::<Membership>().subscribe(move || {
            store.notify_cluster_joined().unwrap_or_else(|error| tracing::error!("{error}"));
        });
    }

    fn start(&self, _: &Arc<NodeContext>) -> anyhow::Result<()> {
        Ok(())
    }

    fn is_running(&self, _: &NodeContext) -> bool {
        true
    }

    fn operations(&self) -> &'static [&'static str] {
        &[ListUnits::NAME, AcceptUnitState::NAME, ForgetUnit::NAME]
    }

    fn views(&self) -> &'static [&'static str] {
        &[ListUnits::NAME]
    }

    fn serve_request(
        &self,
        context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        let store = ledger_store(context);
        match request.op {
            ListUnits::NAME => request.serve::<ListUnits>(|(), _| {
                store.report().ok_or_else(|| Failure::new(NOT_JOINED, LedgerStoreError::NoCluster))
            }),
            AcceptUnitState::NAME => {
                request.serve::<AcceptUnitState>(|(), _| Ok(store.accept().map(|()| Done {})?))
            }
            ForgetUnit::NAME => {
                request.serve::<ForgetUnit>(|name, _| Ok(store.delete_state(&name).map(|()| Done {})?))
            }
            _ => Err(request.unknown()),
        }
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        let Some(report) = context.state::<LunStoreState>().get().and_then(|store| store.report()) else {
            return;
        };

        let unserved_problem = |unit: &target_config::cluster::UnitReport| {
            Some(format!(
                "clustered LUN {} is not served on this node: {}",
                unit.name,
                unit.wait_reason.as_ref()?
            ))
        };

        // The target precedes this subsystem in `SUBSYSTEMS`, so its summary is already in `status`.
        let luns =
            || status.target.iter().flat_map(|summary| &summary.targets).flat_map(|target| &target.units);

        for unit in &report.units {
            for problem in unserved_problem(unit).into_iter().chain(unit.delay()) {
                let local = luns().filter(|lun| lun.cluster_name.as_ref() == Some(&unit.name));
                problems.subjects.add_all(local.filter_map(|lun| lun.path.clone()), &problem);
            }
        }

        problems.missing.extend(report.units.iter().filter_map(unserved_problem).chain(report.persist_error));
        problems.missing.extend(report.units.iter().filter_map(target_config::cluster::UnitReport::delay));
    }

    /// Does nothing. The store runs until the cluster subsystem stops and notifies it.
    fn stop(&self, _: &NodeContext, _: Duration) {}
}
