//! The services that this host provides to the clusters whose keys it has: it fences their failed nodes from its target, and acts
//! as their witness (ha_engine::cluster::witness).

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::{NodeIncarnation, lock};
use ha_engine::agents::AddressLocality;
use ha_engine::cluster::KEY_PATH;
use ha_engine::cluster::witness::{
    Admission, AdmissionError, KEYS_DIR, PortalOwner, WitnessService, is_configured, read_keys,
};
use ha_engine::state::{SectionRules, StateHandle};
use pool_api::share_clusters::{self, ShareCluster};
use prometheus_client::encoding::DescriptorEncoder;
use target_config::service_targets::covers;

use super::context::NodeContext;
use super::metrics::gauge;
use super::running::client_keys::ClientKeys;
use super::running::state;
use super::running::target::RunningTarget;
use super::status::{DaemonStatus, Problems, ServedCluster, WitnessView};
use super::subsystem::{EnablingConfig, Subsystem};

/// The subsystem that runs the witness and storage fencing service.
pub struct Witness;

type WitnessState = Mutex<WitnessService>;

#[derive(Debug, thiserror::Error)]
#[error(
    "the target is not running on this host, and fence_plinth requires it even if it exports nothing: run \
     `mkdir -p /etc/tgt; touch /etc/tgt/targets.conf; systemctl reload plinthd` on that host"
)]
struct NoTarget;

/// The node's target, as storage that can fence nodes.
struct FenceableTarget {
    target: Arc<RunningTarget>,
    keys: Arc<ClientKeys>,
    state: StateHandle,
}

impl FenceableTarget {
    fn admission(&self) -> Result<target_engine::Admission, NoTarget> {
        self.target.admission().ok_or(NoTarget)
    }
}

impl Admission for FenceableTarget {
    fn check_key(&self, cluster: &str) -> Result<(), AdmissionError> {
        Ok(self.keys.admission_of(cluster)?)
    }

    fn check_initiators(&self, cluster: &str, initiators: &[String]) -> Result<(), AdmissionError> {
        let state = self.state.read();
        let Some(entry) = state.get(share_clusters::SECTION, cluster) else { return Ok(()) };

        Ok(ShareCluster::decode(&entry.value)?.check_initiators(initiators)?)
    }

    fn close(
        &self,
        last: &NodeIncarnation,
        initiators: &[String],
        limit: Duration,
    ) -> Result<(), AdmissionError> {
        Ok(self.admission()?.close(last, initiators, limit)?)
    }

    fn open(&self, incarnation: &NodeIncarnation) -> Result<(), AdmissionError> {
        Ok(self.admission()?.open(incarnation)?)
    }

    fn is_closed(&self, incarnation: &NodeIncarnation) -> Option<String> {
        self.admission().ok()?.is_closed(incarnation)
    }

    fn check(&self) -> Result<(), AdmissionError> {
        Ok(self.admission().map(drop)?)
    }

    fn portal_owner(&self, target: &str, address: SocketAddr) -> Result<PortalOwner, AdmissionError> {
        let Some(daemon) = self.target.handle() else { return Ok(PortalOwner::Other) };
        let summary = daemon.summary().ok_or(NoTarget)?;
        if !summary.targets.iter().any(|served| served.name.eq_ignore_ascii_case(target)) {
            return Ok(PortalOwner::Other);
        }
        if !address.ip().is_loopback() && AddressLocality::of(address.ip())? != AddressLocality::Local {
            return Ok(PortalOwner::Remote);
        }

        let services = daemon.service_targets().into_iter().map(|service| service.target);
        let own = services.filter(|service| service.name.eq_ignore_ascii_case(target));
        let mut portals = own.flat_map(|service| service.portals.clone()).chain(daemon.portals());

        Ok(if portals.any(|portal| covers(portal.address, address)) {
            PortalOwner::Server
        } else {
            PortalOwner::Other
        })
    }
}

fn view(service: &WitnessService) -> Option<WitnessView> {
    let server = service.server()?;
    let status = server.status();
    let cluster = |(name, vote): (String, Option<base::NodeId>)| ServedCluster { name, vote };
    Some(WitnessView {
        address: server.address().to_string(),
        clusters: status.clusters.into_iter().map(cluster).collect(),
        requests: status.requests,
        refused: status.refused,
    })
}

/// This node's service, if it is running.
pub fn fence_service(context: &NodeContext) -> Option<pool_engine::FenceService> {
    let address = lock(&context.state::<WitnessState>()).server()?.address();

    // The server also reads a key that has appeared since the last reload.
    Some(pool_engine::FenceService { address, clusters: read_keys(&context.root).0.into_keys().collect() })
}

impl Subsystem for Witness {
    fn name(&self) -> &'static str {
        "witness"
    }

    fn configuration(&self) -> Option<EnablingConfig> {
        Some(EnablingConfig {
            description: "Witness and storage fencing service for clusters",
            is_enabled_by: is_configured,
            advice: format!("copy a cluster's {KEY_PATH} to {KEYS_DIR}/CLUSTER"),
        })
    }

    fn prepare(&self, context: &Arc<NodeContext>) {
        state::handle(context).register_section(SectionRules {
            section: share_clusters::SECTION,
            validate: |_, value, _| Ok(ShareCluster::decode(value).map(drop)?),
        });
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        context.state::<ClientKeys>().read_own_cluster(&context.root);

        let target =
            FenceableTarget { target: context.state(), keys: context.state(), state: state::handle(context) };
        let admission: Arc<dyn Admission> = Arc::new(target);
        lock(&context.state::<WitnessState>()).start(&context.root, context.settings.witness, &admission)?;
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        lock(&context.state::<WitnessState>()).server().is_some()
    }

    fn read_files(&self, context: &NodeContext) -> anyhow::Result<()> {
        let state = context.state::<WitnessState>();
        let mut service = lock(&state);
        context.state::<ClientKeys>().read_own_cluster(&context.root);
        service.reload(&context.root);

        anyhow::ensure!(service.problems().is_empty(), "{}", service.problems().join("\n"));
        Ok(())
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        let state = context.state::<WitnessState>();
        let service = lock(&state);
        status.witness = view(&service);
        problems
            .failures
            .extend(service.problems().iter().map(|p| format!("the witness cannot serve a cluster: {p}")));
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let view = view(&lock(&context.state::<WitnessState>()));
        let votes = view.into_iter().flat_map(|w| w.clusters);
        let votes = votes.map(|c| (vec![("cluster", c.name)], c.vote.map_or(0, |node| i64::from(node.0))));
        gauge(
            &mut encoder,
            "witness_vote",
            "ID of the node that holds the witness's vote, or 0 for none",
            votes,
        )
    }

    fn stop(&self, context: &NodeContext, _limit: Duration) {
        let server = lock(&context.state::<WitnessState>()).take_server();
        drop(server);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::context::NodeSettings;

    #[test]
    fn cluster_is_served_only_while_its_key_exists() {
        let dir = world::TestDir::new();
        let put =
            |name: &str| dir.write_file(&format!("{KEYS_DIR}/{name}"), "a key of thirty-two bytes for it");
        put("one");

        let settings =
            NodeSettings { witness: Some("127.0.0.1:0".parse().unwrap()), ..NodeSettings::default() };
        let context = Arc::new(NodeContext::new(dir.root().clone(), settings).unwrap());
        Witness.start(&context).unwrap();

        let served = || {
            Witness.read_files(&context).unwrap();
            let view = view(&lock(&context.state::<WitnessState>())).unwrap();
            view.clusters.into_iter().map(|c| c.name).collect::<Vec<_>>()
        };

        assert_eq!(served(), ["one"]);
        std::fs::remove_file(dir.path(&format!("{KEYS_DIR}/one"))).unwrap();
        assert!(served().is_empty(), "removing the last key should stop serving its cluster");

        put("two");
        assert_eq!(served(), ["two"]);

        Witness.stop(&context, Duration::ZERO);
    }
}
