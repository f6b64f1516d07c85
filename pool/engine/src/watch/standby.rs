//! Checks that another node could take a pool over, and could then fence the nodes of the hosts' clusters.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use base::lock;
use pool_api::operations::PoolKind;
use pool_catalog::api::EncryptionView;
use runtime::task::Worker;
use serde_json::Value;

use super::grace::GraceTimer;
use crate::credentials::node_without_credential;
use crate::host::{FenceService, PoolHost};
use crate::router::Router;

/// Precedes a node's name in a router's address. No pool has such a name, so earlier releases decline the request.
pub(crate) const FENCE_SERVICE_PREFIX: &str = "fence-service/";
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// It outlasts the reboot of a server.
const ABSENCE_GRACE_PERIOD: Duration = Duration::from_secs(300);
/// It outlasts the distribution of a new key.
const FENCE_GRACE_PERIOD: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Findings {
    /// The clusters that have sessions to the pool.
    clients: BTreeSet<String>,
    absence: GraceTimer,
    fence: GraceTimer,
    encryption: Option<EncryptionView>,
    key: GraceTimer,
}

/// The checks wait for other nodes, so they have their own thread.
pub(super) struct StandbyWatch {
    findings: Arc<Mutex<Findings>>,
    _worker: Worker,
}

/// Why `cluster`, which fences at the service `own` of this node, could not do so at `standby` after a failover.
fn fence_gap(cluster: &str, own: SocketAddr, node: &str, standby: Option<&FenceService>) -> Option<String> {
    let cause = match standby {
        None => "its fence service is not running; see `plinth status` there".to_owned(),
        Some(service) if !service.clusters.iter().any(|served| served == cluster) => {
            "it lacks that cluster's key; see `plinth status` there".to_owned()
        }
        Some(FenceService { address, .. })
            if address.port() != own.port() || !address.ip().is_unspecified() && address.ip() != own.ip() =>
        {
            let command = base::shell_command!("plinthd --witness {}", own);
            format!("its fence service listens at {address}; start it with `{command}`")
        }
        Some(_) => return None,
    };

    Some(format!("cluster {cluster} could not fence its nodes after a failover to {node}, because {cause}"))
}

fn find_fence_gap(
    router: &Router,
    own: &FenceService,
    clients: &[&String],
    nodes: &[&str],
) -> Option<String> {
    nodes.iter().filter(|_| !clients.is_empty()).find_map(|node| {
        // A node that does not reply is leaving, or runs an earlier release.
        let reply = router.forward(&format!("{FENCE_SERVICE_PREFIX}{node}"), Value::Null).ok()?;
        let standby = serde_json::from_value::<Option<FenceService>>(reply).ok()?;

        clients.iter().find_map(|cluster| fence_gap(cluster, own.address, node, standby.as_ref()))
    })
}

/// Returns `None` while this node is not a member.
fn check(host: &dyn PoolHost, router: &Router, kind: PoolKind, findings: &Mutex<Findings>) -> Option<()> {
    let conf = ha_conf::parse(&host.cluster_conf()?).ok()?;
    let own = host.cluster_incarnation()?;
    let members = router.members()?;

    let others = Vec::from_iter(conf.nodes.iter().filter(|node| node.id != own.node));
    let present = others.iter().filter(|node| members.contains(&node.id));
    let present = Vec::from_iter(present.map(|node| node.name.as_str()));

    // A replica reports its missing peer itself.
    let absence = (kind == PoolKind::Shared && present.is_empty() && !others.is_empty()).then(|| {
        let names = Vec::from_iter(others.iter().map(|node| node.name.as_str())).join(" or ");
        format!("it cannot fail over, because no other node is in the cluster; start {names}, and see `plinth cluster status`")
    });

    // A cluster whose key this node lacks fences in another way.
    let clients = lock(findings).clients.clone();
    let fence = host.fence_service().and_then(|service| {
        let fencing = clients.iter().filter(|name| **name != own.cluster && service.clusters.contains(name));
        find_fence_gap(router, &service, &Vec::from_iter(fencing), &present)
    });

    let encryption = lock(findings).encryption.clone();
    let key = encryption.and_then(|EncryptionView { credential, key_id, .. }| {
        let name = credential?;
        let node = node_without_credential(host, router, &name, &key_id)?;
        Some(format!("node {node} could not unlock it, because it lacks the credential {name}; give its daemon the same one"))
    });

    let now = reactor::clock::now();
    let mut findings = lock(findings);
    findings.absence.update(now, ABSENCE_GRACE_PERIOD, absence);
    findings.fence.update(now, FENCE_GRACE_PERIOD, fence);
    findings.key.update(now, Duration::ZERO, key);
    Some(())
}

impl StandbyWatch {
    pub fn start(
        host: Weak<dyn PoolHost>,
        router: Arc<Router>,
        kind: PoolKind,
    ) -> std::io::Result<StandbyWatch> {
        let findings = Arc::<Mutex<Findings>>::default();
        let shared = Arc::clone(&findings);

        let worker = Worker::every("pool-standby", CHECK_INTERVAL, move || {
            let Some(host) = host.upgrade() else { return ControlFlow::Break(()) };
            check(&*host, &router, kind, &shared);
            ControlFlow::Continue(())
        })?;
        Ok(StandbyWatch { findings, _worker: worker })
    }

    pub fn set_clients(&self, clusters: BTreeSet<String>) {
        lock(&self.findings).clients = clusters;
    }

    pub fn set_encryption(&self, encryption: Option<EncryptionView>) {
        lock(&self.findings).encryption = encryption;
    }

    pub fn problems(&self) -> Vec<String> {
        let findings = lock(&self.findings);

        [&findings.absence, &findings.fence, &findings.key]
            .into_iter()
            .filter_map(GraceTimer::problem)
            .cloned()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standby_must_serve_the_cluster_at_the_floating_address() {
        let gap = |service: Option<(&str, &str)>| {
            let service = service.map(|(address, cluster)| FenceService {
                address: address.parse().unwrap(),
                clusters: vec![cluster.to_owned()],
            });
            fence_gap("web", "[::]:5406".parse().unwrap(), "san2", service.as_ref())
        };

        assert_eq!(gap(Some(("0.0.0.0:5406", "web"))), None);
        assert!(gap(None).unwrap().contains("not running"));
        assert!(gap(Some(("[::]:5406", "db"))).unwrap().contains("lacks that cluster's key"));
        assert!(gap(Some(("[::]:5000", "web"))).unwrap().contains("listens at [::]:5000"));
        assert!(gap(Some(("10.0.0.2:5406", "web"))).unwrap().contains("listens at 10.0.0.2:5406"));
    }
}
