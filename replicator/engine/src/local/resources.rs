//! Looks up this host's resources in drbd.conf.
use std::collections::BTreeSet;

use anyhow::anyhow;
use base::Root;
use replicator_api::guard::config_files::{self, NODE_VARIABLE};
use replicator_formats::conf::{HostAddress, HostIdentity, HostSection, LocalHost};

/// The addresses of this host, including its cluster addresses on networks that are down.
pub fn node_addresses(root: &Root) -> BTreeSet<String> {
    let mut all = config_files::addresses();
    let nodes = ha_engine::cluster::configured(root)
        .map(|conf| ha_engine::cluster::redundant_addresses(&conf))
        .unwrap_or_default();

    if let Some(own) = nodes.iter().find(|node| node.iter().any(|ip| all.contains(&ip.to_string()))) {
        all.extend(own.iter().map(ToString::to_string));
    }
    all
}

/// Returns two lists of the resource's host names from drbd.conf: the names of the host that listens on `address`, and the names of
/// the other hosts. A list is empty if the configuration does not provide the names.
pub fn host_names(root: &Root, resource: &str, address: &HostAddress) -> [Vec<String>; 2] {
    let Ok(Ok(parsed)) = config_files::read(root, None, &[]) else { return Default::default() };
    let resource = parsed.configuration.resource(resource);
    let hosts = resource.into_iter().flat_map(|r| &r.hosts);
    let (matching, others): (Vec<_>, Vec<_>) =
        hosts.partition(|host| (&host.address.ip, host.address.port) == (&address.ip, address.port));

    [matching, others].map(|hosts| hosts.into_iter().flat_map(section_names).collect())
}

/// The address of this host's peer for `resource` in the drbd.conf at `file`. `None` if the resource has no other host.
///
/// # Errors
/// The file is unreadable or invalid, or does not have the resource for this host.
pub fn peer_address(root: &Root, file: &str, resource: &str) -> anyhow::Result<Option<HostAddress>> {
    let path = root.join(file).to_string_lossy().into_owned();
    let configuration = read_files(root, &[path]).map_err(|all| anyhow!(all.join("; ")))?.configuration;
    let hosts = configuration.resource(resource).map(|r| r.hosts.clone()).unwrap_or_default();

    let (_, local_host) = local_host_sections(root, configuration, std::env::var(NODE_VARIABLE).ok())?
        .into_iter()
        .find(|(name, _)| name == resource)
        .ok_or_else(|| anyhow!("{file} has no resource {resource} for this host"))?;

    Ok(hosts.into_iter().map(|host| host.address).find(|address| *address != local_host.address))
}

/// The resources of this host, or of the host `name`, each with that host's section.
///
/// # Errors
/// The host name cannot be determined.
pub fn local_host_sections(
    root: &Root,
    configuration: replicator_formats::conf::Configuration,
    name: Option<String>,
) -> anyhow::Result<Vec<(String, replicator_formats::conf::HostSection)>> {
    let host_name = name.map_or_else(config_files::host_name, Ok)?;
    let local_addresses = node_addresses(root);
    let has_address = |address: &str| local_addresses.contains(&config_files::normalize_address(address));
    let node = LocalHost { name: &host_name, has_address: &has_address };
    let resources = configuration.resolved_for_host(&host_name).resources;

    Ok(resources.iter().filter_map(|r| Some((r.name.clone(), node.host(r)?.clone()))).collect())
}

/// Reads the files `paths` and their includes as one configuration.
///
/// # Errors
/// All problems that were found.
pub fn read_files(
    root: &Root,
    paths: &[String],
) -> Result<replicator_formats::conf::ParsedConfig, Vec<String>> {
    let read =
        config_files::read(root, paths.first().map(String::as_str), paths.get(1..).unwrap_or_default());
    read.map_err(|error| vec![error.to_string()])?
        .map_err(|all| all.iter().map(ToString::to_string).collect())
}

/// The drbd.conf in effect below `root`.
pub fn main_file(root: &Root) -> Option<std::path::PathBuf> {
    config_files::CONFIG_PATHS.iter().map(|config_path| root.join(config_path)).find(|path| path.exists())
}

/// Reads drbd.conf, if it exists.
pub fn configuration(root: &Root) -> anyhow::Result<Option<replicator_formats::conf::Configuration>> {
    let Some(file) = main_file(root) else { return Ok(None) };
    let parsed = read_files(root, &[file.to_string_lossy().into_owned()]);

    Ok(Some(parsed.map_err(|all| anyhow::anyhow!(all.join("; ")))?.configuration))
}

/// The host names of a section.
pub fn section_names(host: &HostSection) -> Vec<String> {
    match &host.identity {
        HostIdentity::Names(names) | HostIdentity::Stacked { names, .. } => names.clone(),
        HostIdentity::Address => Vec::new(),
    }
}
