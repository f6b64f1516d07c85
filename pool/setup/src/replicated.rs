//! A pool as a service on a replica.
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base::shell_command;
use ha_admin::names::resolve;
use ha_conf::draft::Element;
use ha_conf::rm::Resource;
use ha_engine::agents::AddressLocality;
use pool_api::operations::{DiskAction, DiskRequest, INITIAL_FORMAT, LATEST_FORMAT};

use crate::cluster::facts::{FactsRequest, HostFacts};
use crate::cluster::inventory::POOL_DISK_BYTES_MIN;
use crate::cluster::replicated::{self, Advice, ReplicatedSpec, Workload};
use crate::cluster::resource_file::{self, ResourceFile};
use crate::cluster::service::{POOL_AGENT, ServiceSpec};
use crate::cluster::steps::{Host, Step};
use crate::setup::{PoolSetup, pool_resource};

/// How long a replica may take to stop or to grow.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn check_size(bytes: u64) -> Result<()> {
    ensure!(
        bytes >= POOL_DISK_BYTES_MIN,
        "it has {bytes} bytes, but a pool needs at least {} MiB",
        POOL_DISK_BYTES_MIN >> 20
    );
    Ok(())
}

struct PoolWorkload {
    /// The target's name, if the service does not exist yet.
    target: String,
    /// Whether hosts may still use the address of the node that had the pool alone.
    accepts_node_addresses: bool,
    format: u32,
    further_disks: u32,
    encryption: Option<pool_catalog::api::KeySource>,
}

impl Workload for PoolWorkload {
    fn resources(&self, service: &ServiceSpec, device: &str) -> Vec<Element> {
        vec![pool_resource(
            &ServiceSpec { iqn: Some(self.target.clone()), ..service.clone() },
            device,
            ("node_addresses", if self.accepts_node_addresses { "true" } else { "" }),
        )]
    }

    fn check_existing(&self, name: &str, resources: &[Resource]) -> Result<()> {
        ensure!(
            resources.iter().any(|resource| resource.agent == POOL_AGENT),
            "the cluster already has another kind of service called {name}; choose a different name"
        );
        Ok(())
    }

    fn check_size(&self, bytes: u64) -> Result<()> {
        check_size(bytes)
    }

    fn check_earlier_targets(&self, chosen: &str, earlier: &[&String]) -> Result<()> {
        Ok(pool_engine::claims::target_names::check_unused(chosen, earlier.iter().copied())?)
    }

    fn format(&self, name: &str, device: &str) -> Option<Step> {
        Some(Step::PoolDisk(DiskRequest {
            format: Some(self.format),
            further_disks: self.further_disks,
            encryption: self.encryption.clone(),
            ..DiskRequest::new(name, DiskAction::FormatReplica(device.to_owned()))
        }))
    }

    fn advice(&self) -> Advice {
        Advice {
            rename: "use a different pool name",
            local_data: "use --overwrite to discard it, or see `plinth pool import` if it is a pool",
            peer_data: "if that copy is obsolete, run `drbdadm down` and `drbdadm wipe-md` for it there",
        }
    }
}

/// One side of a pool's replica.
pub(crate) struct ReplicaNode {
    pub host: Host,
    pub ip: IpAddr,
    /// Its disks in the resource's file, by volume.
    pub disks: Vec<String>,
    /// Its index in the resource's file.
    pub side: usize,
}

impl ReplicaNode {
    pub fn is_called(&self, name: &str) -> bool {
        self.host.is_local && name == Host::local().name || resolve(name).contains(&self.ip)
    }
}

impl PoolSetup {
    /// Refuses a peer that could not take the pool over.
    fn check_peer_format(&self, peer: &str) -> Result<()> {
        let facts = self.runner.hosts.facts(&Host::remote(peer), FactsRequest::default())?;
        if facts.pool_format >= Some(LATEST_FORMAT) {
            return Ok(());
        }

        match self.client.pool(&self.name)?.format {
            Some(format) if Some(format) > facts.pool_format => {
                bail!("{peer} cannot read pools of format {format}; upgrade Plinth there")
            }
            _ => Ok(()),
        }
    }

    fn workload(&self, spec: &ReplicatedSpec) -> Result<PoolWorkload> {
        spec.check()?;
        if self.existing()?.is_some() {
            self.check_peer_format(&spec.peer)?;
        }

        Ok(PoolWorkload {
            target: crate::target_name::for_new_pool(&spec.service)?,
            accepts_node_addresses: spec.data.is_kept(),
            format: self.format.unwrap_or(INITIAL_FORMAT),
            further_disks: self.further_disks,
            encryption: self.encryption.clone(),
        })
    }

    /// Runs only the checks of [`Self::complete`], which reports their warnings.
    pub(crate) fn rehearse(&mut self, spec: &ReplicatedSpec) -> Result<()> {
        let workload = self.workload(spec)?;
        replicated::prepare(&mut self.runner, spec, &workload)?;
        self.runner.warnings.clear();
        Ok(())
    }

    /// Creates whatever is missing of a replicated pool.
    pub(crate) fn complete(&mut self, spec: &ReplicatedSpec) -> Result<()> {
        ensure!(
            !self.is_being_deleted(),
            "pool {} is partly deleted; run `{}` again first",
            self.name,
            shell_command!("plinth pool delete {}", self.name)
        );
        let workload = self.workload(spec)?;
        let planned = replicated::prepare(&mut self.runner, spec, &workload)?;

        self.runner.warnings.extend(planned.fencing_warning());
        self.runner.warnings.extend(planned.waste_warnings);
        self.runner.apply(&planned.plan)
    }

    /// The resource's file, with this node and its peer.
    pub(crate) fn replica(&self) -> Result<(ResourceFile, [ReplicaNode; 2])> {
        let path = resource_file::path(&self.name);
        let text = std::fs::read_to_string(self.root().join(&path)).with_context(|| {
            format!("run this command on a node that has one of the pool's disks: cannot read {path}")
        })?;
        let file = ResourceFile::parse(&self.name, &text)?;
        let cluster = ha_conf::parse(&ha_admin::files::read_conf(&self.root())?.unwrap_or_default())
            .map_err(crate::cluster::service::first_diagnostic)?;

        let is_first_local = AddressLocality::of(file.sides[0].address.ip())? == AddressLocality::Local;
        let order = if is_first_local { [0, 1] } else { [1, 0] };
        let [local, peer] = order.map(|side| {
            let ip = file.sides[side].address.ip();
            let name = cluster
                .nodes
                .iter()
                .find(|node| resolve(&node.name).contains(&ip))
                .map_or_else(|| ip.to_string(), |node| node.name.clone());

            ReplicaNode {
                host: Host { name, is_local: side == order[0] },
                ip,
                disks: file.sides[side].disks.clone(),
                side,
            }
        });

        ensure!(
            AddressLocality::of(local.ip)? == AddressLocality::Local,
            "run this command on {} or {}",
            local.host.name,
            peer.host.name
        );
        Ok((file, [local, peer]))
    }

    /// The facts about a node's side of a volume, and about `disk`.
    pub(crate) fn facts(&self, node: &ReplicaNode, volume: usize, disk: Option<&str>) -> Result<HostFacts> {
        self.runner.hosts.facts(&node.host, self.facts_request(volume, disk))
    }

    pub(crate) fn facts_request(&self, volume: usize, disk: Option<&str>) -> FactsRequest {
        FactsRequest {
            name: self.name.clone(),
            volume: volume as u16,
            disk: disk.map(str::to_owned),
            ..FactsRequest::default()
        }
    }

    /// Waits until `is_done`, and returns false after a timeout.
    pub(crate) fn wait_for_replica(
        &self,
        node: &ReplicaNode,
        volume: usize,
        is_done: impl Fn(&HostFacts) -> bool,
    ) -> Result<bool> {
        tool::wait_until(Some(REPLICA_TIMEOUT), || {
            Ok(self.is_dry_run() || is_done(&self.facts(node, volume, None)?))
        })
    }
}
