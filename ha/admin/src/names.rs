//! The names of hosts and clusters.
use std::net::IpAddr;
use std::time::Duration;

use ha_conf::draft::Draft;

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The cluster's name in the cluster.conf `text`, which may be incomplete.
pub fn cluster_name(text: &str) -> String {
    Draft::open(text).map(|draft| draft.cluster().text("name").to_owned()).unwrap_or_default()
}

/// This host's name.
pub fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

/// The addresses of `name`. The result is empty if the name does not resolve.
pub fn resolve(name: &str) -> Vec<IpAddr> {
    ha_engine::cluster::addresses_of(name, 0, RESOLVE_TIMEOUT)
        .unwrap_or_default()
        .iter()
        .map(|at| at.ip())
        .collect()
}
