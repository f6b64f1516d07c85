//! Maps drbd.conf's protection against split brain to the Plinth cluster: DRBD 9's quorum, and the fencing handlers that were
//! written for other cluster managers.
//!
//! Both become `fencing resource-and-stonith`. With that policy, the node asks its cluster which replica continues. If the cluster is
//! removed later, the policy remains, so a node that loses its peer suspends I/O instead of continuing unprotected.

use std::net::{IpAddr, ToSocketAddrs};

use base::{Root, shell_command};
use ha_conf::{ClusterConf, ClusterNode};
use replicator_formats::conf::options::{Fencing, OptionSection};
use replicator_formats::conf::{Configuration, HostSection, ResourceSection, Setting, VolumeSection};
use tool::{ExitError, Terminal};

use super::selection::{SelectedResource, diskless_client_error, display_name};
use super::{DrbdadmContext, EXIT_INVALID_CONFIG, stock_scripts};

/// The commands that bring up a resource or a part of it.
const STARTING_COMMANDS: [&str; 7] =
    ["up", "adjust", "adjust-with-progress", "new-resource", "new-minor", "attach", "connect"];
/// The commands that guides run on a diskless tiebreaker.
const TIEBREAKER_COMMANDS: [&str; 6] =
    ["up", "adjust", "adjust-with-progress", "down", "create-md", "status"];

/// Why the cluster cannot provide quorum for a resource.
#[derive(Debug, thiserror::Error)]
enum QuorumGap {
    #[error("this host is not a node of a Plinth cluster")]
    NoCluster,
    #[error(transparent)]
    InvalidCluster(#[from] ha_engine::cluster::SetupError),
    #[error("its host {0} is not a node in cluster.conf")]
    ForeignHost(String),
    #[error("the cluster has two nodes and no witness")]
    NoThirdVote,
}

/// Whether a host section describes a cluster node, by its name or else by its address.
fn is_node(conf: &ClusterConf, host: &HostSection) -> bool {
    let has_address = |node: &ClusterNode| {
        let names = std::iter::once(&node.name).chain(&node.alternatives);
        let mut addresses = names.flat_map(|name| (name.as_str(), 0).to_socket_addrs().into_iter().flatten());
        addresses.any(|address| host.address.ip.parse::<IpAddr>() == Ok(address.ip()))
    };
    replicator_engine::local::section_names(host).iter().any(|name| conf.node_of_host(name).is_some())
        || conf.nodes.iter().any(has_address)
}

/// Returns the cluster's configuration if all hosts of the resource are its nodes.
fn cluster_of(root: &Root, resource: &ResourceSection) -> Result<ClusterConf, QuorumGap> {
    if !ha_engine::cluster::is_configured(root) {
        return Err(QuorumGap::NoCluster);
    }

    let conf = ha_engine::cluster::configured(root)?;
    match resource.hosts.iter().find(|host| !is_node(&conf, host)) {
        Some(host) => Err(QuorumGap::ForeignHost(display_name(host))),
        None => Ok(conf),
    }
}

/// Whether all hosts of the resource are nodes of this host's cluster.
pub(super) fn is_clustered(root: &Root, resource: &ResourceSection) -> bool {
    cluster_of(root, resource).is_ok()
}

fn check_third_vote(root: &Root, resource: &ResourceSection) -> Result<(), QuorumGap> {
    let conf = cluster_of(root, resource)?;
    let voters = conf.nodes.iter().filter(|node| node.votes > 0).count();
    let has_device = conf.device_votes().is_some_and(|votes| votes > 0);
    if voters > 2 || has_device { Ok(()) } else { Err(QuorumGap::NoThirdVote) }
}

/// The steps that give a resource its quorum.
fn witness_instructions(resource: &ResourceSection) -> String {
    let name = &resource.name;
    let witness = resource.diskless_hosts.first().map_or("THIRD_HOST", String::as_str);
    let hosts = resource.hosts.iter().map(display_name);
    let init = shell_command!("plinth cluster init CLUSTER").args(hosts).args(["--witness", witness]);

    format!(
        "Plinth takes quorum from a cluster of both hosts with a witness. To set it up:\n  \
         1. Run `{init}` on one host. If the cluster exists, run\n     \
         `{}` instead.\n  \
         2. Copy /etc/cluster/cluster.conf and /etc/cluster/key to the other host, and the key to /etc/cluster/keys/CLUSTER on {witness}.\n  \
         3. Restart plinthd on all three hosts. For automatic failover, also configure fencing.\n\
         Resource {name} cannot start until its cluster has a witness, or you set `quorum off;`",
        shell_command!("pcs quorum device add model net host={}", witness)
    )
}

impl DrbdadmContext<'_> {
    /// If the command brings resources up, removes those whose quorum the cluster does not provide from `selection`. Returns the
    /// exit code for them, or 0 if there are none.
    pub(super) fn refuse_without_quorum(
        &self,
        selection: &mut Vec<SelectedResource<'_>>,
        t: &mut Terminal<'_>,
    ) -> i32 {
        let mut code = 0;
        if STARTING_COMMANDS.contains(&self.command.name) {
            selection.retain(|SelectedResource { resource, .. }| {
                let Some(Setting { location, value, .. }) = self.configuration.quorum(resource) else {
                    return true;
                };

                let Err(gap) = check_third_vote(self.root, resource) else { return true };
                let name = &resource.name;
                let steps = witness_instructions(resource);
                t.print_stderr(&format!(
                    "drbdadm: {location}: resource {name} sets quorum {value}, but {gap}.\n{steps}\n"
                ));
                code = EXIT_INVALID_CONFIG;
                false
            });
        }

        code
    }

    /// Returns the `fencing` setting that overrides the file's policy `configured`, if the cluster must protect the volume.
    fn cluster_fencing(&self, resource: &ResourceSection, configured: Fencing) -> Option<Setting> {
        let replaces_handler = || {
            let line = self.configuration.handler(resource, "fence-peer").unwrap_or_default();
            stock_scripts::needs_cluster(&line) && is_clustered(self.root, resource)
        };

        let is_needed = self.configuration.quorum(resource).is_some()
            || configured == Fencing::ResourceOnly && replaces_handler();
        let option = OptionSection::Disk.option("fencing").filter(|_| is_needed)?;
        let value = Fencing::ResourceAndStonith.word().to_owned();

        Some(Setting { option, value, location: resource.location.clone() })
    }

    /// A volume with the disk options that the cluster's protection adds.
    pub(super) fn protected_volume(
        &self,
        resource: &ResourceSection,
        volume: &VolumeSection,
    ) -> VolumeSection {
        let configured = self.configuration.disk_options(resource, volume, &|_| None).fencing;
        let mut volume = volume.clone();
        volume.disk_options.extend(self.cluster_fencing(resource, configured));
        volume
    }

    /// Handles a command that names only resources for which this host is a tiebreaker. Returns whether it did.
    pub(super) fn run_as_tiebreaker(&self, t: &mut Terminal<'_>) -> Result<bool, ExitError> {
        let resources = named_resources(self.configuration, &self.arguments.names);
        let is_own = |resource: &&ResourceSection| self.is_diskless_in(resource);
        let is_idle = resources.iter().all(|resource| self.node.host(resource).is_none());
        if !TIEBREAKER_COMMANDS.contains(&self.command.name) || !is_idle || !resources.iter().any(is_own) {
            return Ok(false);
        }

        for resource in resources.into_iter().filter(is_own) {
            let name = &resource.name;
            let starts = STARTING_COMMANDS.contains(&self.command.name);
            if starts && self.configuration.quorum(resource).is_none() {
                return Err(diskless_client_error(name));
            }

            if starts && !ha_engine::cluster::witness::is_configured(self.root) {
                let steps = witness_instructions(resource);
                return Err(format!(
                    "this host is the tiebreaker of {name}, but has no cluster key.\n{steps}"
                )
                .into());
            }

            t.print(&format!(
                "{name}: nothing to do on a diskless host; plinthd votes as the cluster's witness (see `plinth status`)\n"
            ));
        }

        Ok(true)
    }

    /// Whether this host has `disk none` in the resource.
    pub(super) fn is_diskless_in(&self, resource: &ResourceSection) -> bool {
        resource.diskless_hosts.iter().any(|name| name == self.node.name || (self.node.has_address)(name))
    }
}

/// The resources that `names` refer to. Empty if one of the names is unknown.
fn named_resources<'c>(configuration: &'c Configuration, names: &[String]) -> Vec<&'c ResourceSection> {
    if names.is_empty() || names.iter().any(|name| name == "all") {
        return configuration.resources.iter().collect();
    }

    let found = names.iter().map(|name| configuration.volume_name(name).map(|(resource, _)| resource));
    found.collect::<Option<_>>().unwrap_or_default()
}
