//! The settings of a pool, and their form in cluster.conf.
use std::net::IpAddr;

use base::NodeIncarnation;
use ha_conf::rm::{Resource, Rm};
use pool_api::operations::{PoolDefinition, PoolKind};
use pool_catalog::api::KeySource;
use pool_catalog::{ErrorKind, PoolResult, names};
use target_config::backend::Portal;

use crate::ha_target::agents::{self, POOL_AGENT, value_in};
use crate::host::PoolHost;

/// Everything that is needed to open a pool.
#[derive(Clone, Debug)]
pub(crate) struct PoolConfig {
    pub definition: PoolDefinition,
    /// The UUID of a local or shared pool, whose path may refer to another disk after a reboot.
    pub uuid: Option<String>,
    /// The target's own portals. Without any, it uses the daemon's.
    pub portals: Vec<Portal>,
    /// Whether it uses the daemon's portals in addition to its own.
    pub accepts_node_addresses: bool,
    /// For a shared disk: the incarnation on which the cluster started the pool. After it has ended, another node may own the disk.
    pub incarnation: Option<NodeIncarnation>,
    /// The format that a local pool gets if its disk is only claimed.
    pub format: Option<u32>,
    /// How many disks it will get after that one.
    pub further_disks: u32,
    /// Whether it is then encrypted.
    pub encryption: Option<KeySource>,
    /// Whether an import has started it.
    pub is_imported: bool,
}

impl PoolConfig {
    /// Fails if another node may have taken over, so that this node's catalog could be stale.
    pub fn check_lease(&self, host: &dyn PoolHost) -> PoolResult {
        if self.definition.kind.is_clustered() && !host.service_targets().has_lease() {
            return Err(
                ErrorKind::Unavailable.error("the pool's node has no quorum; see `plinth cluster explain`")
            );
        }
        self.check_incarnation(host)
    }

    pub fn check_incarnation(&self, host: &dyn PoolHost) -> PoolResult {
        if self.definition.kind == PoolKind::Shared
            && (self.incarnation.is_none() || self.incarnation != host.cluster_incarnation())
        {
            return Err(
                ErrorKind::Unavailable.error("this node has left its cluster since the pool was started")
            );
        }
        Ok(())
    }
}

pub(crate) fn pool_resources(rm: &Rm) -> impl Iterator<Item = &Resource> {
    rm.resources.iter().filter(|resource| resource.agent == POOL_AGENT)
}

/// The addresses that the cluster moves between nodes.
pub(crate) fn floating_addresses(cluster_conf: &str) -> Vec<IpAddr> {
    let resources = ha_conf::rm::read(cluster_conf).into_iter().flat_map(|parsed| parsed.rm.resources);
    let addresses = resources.filter(|resource| resource.agent.contains("IPaddr"));
    addresses.filter_map(|resource| value_in(&resource.parameters, "ip")?.parse().ok()).collect()
}

/// Parses a resource's parameters.
pub(crate) fn config(parameters: &[(String, String)]) -> PoolResult<PoolConfig> {
    let value = |name| {
        value_in(parameters, name)
            .map(str::to_owned)
            .ok_or_else(|| ErrorKind::Invalid.error(format!("a pool needs the parameter {name}")))
    };

    let uuid = value("uuid").ok();
    let definition = PoolDefinition {
        name: value("pool")?,
        device: value("device")?,
        more_devices: Vec::new(),
        target: value("iqn")?,
        kind: if uuid.is_some() { PoolKind::Shared } else { PoolKind::Replicated },
    };

    names::check_pool(&definition.name)?;
    names::check_target(&definition.target)?;

    let portals = agents::read_portals(value("portals")?.split_whitespace(), false)
        .map_err(|e| ErrorKind::Invalid.error(e))?;
    let accepts_node_addresses = value_in(parameters, "node_addresses")
        .map_or(Ok(false), str::parse)
        .map_err(|_| ErrorKind::Invalid.error("invalid node_addresses: expected true or false"))?;

    Ok(PoolConfig {
        definition,
        uuid,
        portals,
        accepts_node_addresses,
        incarnation: None,
        format: None,
        further_disks: 0,
        encryption: None,
        is_imported: false,
    })
}
