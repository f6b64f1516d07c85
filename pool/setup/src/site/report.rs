//! What a host reports about itself.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use base::Root;
use ha_admin::daemon;
use ha_cluster::node::api::{ClusterStatus, NodeStanding};
use ha_engine::services::operations::GetStatus;
use ha_services::manager::api::{ManagerStatus, ServiceState};
use pool_api::PoolClient;
use pool_api::operations::{ListPools, PoolDefinition, PoolKind};
use pool_catalog::api::{Caller, Credential, VolumeView, typed};
use replicator_formats::wire::{DiskState, Role};
use runtime::control::{self, CallError, Failure};
use serde::{Deserialize, Serialize};

/// The state of a host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostReport {
    /// The name under which it was asked.
    #[serde(skip)]
    pub name: String,
    /// What `plinth status --wait` would wait for.
    pub problems: Vec<String>,
    /// Its daemon's program has been replaced since it started.
    pub is_outdated: bool,
    /// `None` unless it is a member of a cluster.
    pub membership: Option<Membership>,
    pub pools: Vec<PoolReport>,
    /// The number of clusters that it is the witness of.
    pub witnessed_clusters: usize,
}

/// The cluster as a member sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Membership {
    pub is_quorate: bool,
    /// The votes of all members, and of the witness or quorum disk.
    pub total_votes: u32,
    pub needed_votes: u32,
    pub own_votes: u32,
    pub is_tiebreaker_offline: bool,
    /// The service manager has nothing left to do.
    pub is_settled: bool,
}

/// A pool as one node sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PoolReport {
    pub name: String,
    pub kind: PoolKind,
    pub is_served_here: bool,
    /// If it is served here: the hosts that are logged in.
    pub hosts: BTreeSet<String>,
    /// Its replica, if that is up on this node.
    pub replica: Option<ReplicaReport>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// One of the connected nodes is primary.
    pub is_in_use: bool,
    pub is_up_to_date: bool,
    pub is_peer_up_to_date: bool,
}

#[derive(Serialize, Deserialize)]
struct DaemonProblems {
    degraded: Vec<String>,
    #[serde(default)]
    pending: Vec<String>,
}

fn membership(cluster: &ClusterStatus, services: &ManagerStatus) -> Option<Membership> {
    let me =
        cluster.nodes.iter().find(|node| node.id == cluster.me && node.standing == NodeStanding::Member)?;

    Some(Membership {
        is_quorate: cluster.quorum.quorate,
        total_votes: cluster.quorum.total,
        needed_votes: cluster.quorum.quorum,
        own_votes: me.votes,
        is_tiebreaker_offline: cluster.disk.as_ref().is_some_and(|device| !device.online),
        is_settled: services.settled && services.config_version >= cluster.config_version,
    })
}

fn replica(root: &Root, device: &str) -> Result<Option<ReplicaReport>> {
    let resources = tool::query::<replicator_engine::api::op::View>(root)?;
    let resource =
        resources.iter().find(|resource| resource.volumes.iter().any(|volume| volume.device == device));

    Ok(resource.map(|resource| {
        let states = || resource.volumes.iter().map(|volume| &volume.state);
        ReplicaReport {
            is_in_use: states().any(|state| [state.role, state.peer].contains(&Role::Primary)),
            is_up_to_date: states().all(|state| state.disk == DiskState::UpToDate),
            is_peer_up_to_date: states().all(|state| state.peer_disk == DiskState::UpToDate),
        }
    }))
}

fn pool(root: &Root, definition: PoolDefinition, running: &[&str]) -> Result<PoolReport> {
    let PoolDefinition { name, device, kind, .. } = definition;
    let is_served_here = kind == PoolKind::Local || running.contains(&name.as_str());

    let caller =
        Caller { name: "maintenance".to_owned(), credential: Credential::Role(pool_catalog::Role::Admin) };
    let client = PoolClient::new(root, caller).without_retries();
    let mut hosts = BTreeSet::new();

    // A local pool may be offline, and then has no sessions.
    if is_served_here && client.pool(&name)?.usage.is_some() {
        let volumes: Vec<VolumeView> = client.list(Some(&name), typed::Volumes)?;
        hosts.extend(volumes.into_iter().flat_map(|volume| volume.connected));
    }

    let replica = if kind == PoolKind::Replicated { replica(root, &device)? } else { None };
    Ok(PoolReport { name, kind, is_served_here, hosts, replica })
}

/// Fails if the daemon does not answer.
pub fn gather(root: &Root) -> Result<HostReport> {
    let status = daemon::status(root)?.context("plinthd is not running")?;
    let DaemonProblems { degraded, pending } = tool::query::<control::GetStatus<DaemonProblems>>(root)?;
    let program = std::fs::read_link(format!("/proc/{}/exe", status.pid));

    let mut report = HostReport {
        problems: [degraded, pending].concat(),
        is_outdated: program.is_ok_and(|path| path.to_string_lossy().ends_with("/plinth (deleted)")),
        witnessed_clusters: status.witness.map_or(0, |witness| witness.clusters.len()),
        ..HostReport::default()
    };

    let mut running = Vec::new();
    if let Some(cluster) = daemon::cluster(root)? {
        let services = tool::query::<GetStatus>(root)?;
        report.membership = membership(&cluster, &services);

        let me = cluster.nodes.iter().find(|node| node.id == cluster.me).map(|node| &node.name);
        running.extend(services.services.into_iter().filter(|service| {
            service.state == ServiceState::Started && me.is_some_and(|me| service.owners.contains(me))
        }));
    }

    let definitions = match tool::query::<ListPools>(root) {
        Err(CallError::Refused(failure)) if failure.kind == Failure::UNKNOWN_OP => Vec::new(),
        definitions => definitions??,
    };
    let running = Vec::from_iter(running.iter().map(|service| service.name.as_str()));
    for definition in definitions {
        report.pools.push(pool(root, definition, &running)?);
    }

    Ok(report)
}
