//! The NVMe subsystems of a node, and the table of their controllers.
//!
//! A subsystem is a second way into a target, whose LUNs, access list and state decide every command. It is configured separately,
//! because it also exists while another node runs the target.

mod controllers;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use base::Mono;
use controllers::ControllerTable;
use target_nvme::{ControllerIdentity, HostAccess};

/// Until when a node may report the sizes that it has. Clones share that time, so renewing it does not change the configuration.
#[derive(Clone, Debug, Default)]
pub struct SizeLease(Arc<AtomicU64>);

impl SizeLease {
    /// Makes it last until `expiry`.
    pub fn set(&self, expiry: Mono) {
        self.0.store(expiry.as_nanos(), Ordering::Release);
    }

    /// Whether it has not expired.
    pub fn is_valid(&self) -> bool {
        reactor::clock::now().as_nanos() < self.0.load(Ordering::Acquire)
    }
}

impl PartialEq for SizeLease {
    fn eq(&self, other: &SizeLease) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for SizeLease {}

/// A subsystem as one node offers it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subsystem {
    /// The name of the target whose LUNs are its namespaces.
    pub target: String,
    /// Where this node accepts its hosts. An address may be a wildcard, or not be assigned yet.
    pub addresses: Vec<SocketAddr>,
    /// What discovery lists, on all nodes. A wildcard stands for the address that the host has asked.
    pub portals: Vec<SocketAddr>,
    /// Its hosts, by their NQNs in lowercase.
    pub hosts: BTreeMap<String, Arc<HostAccess>>,
    /// False while the namespaces are unknown. A host that was shown none would remove its disks, so it must wait.
    pub is_ready: bool,
    /// Limits how long the sizes in `hosts` count.
    pub size_lease: SizeLease,
}

/// Everything that a node offers through NVMe/TCP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NvmeConfig {
    /// The subsystems, by their NQNs.
    pub subsystems: BTreeMap<String, Subsystem>,
    /// A further port on the same addresses, at which hosts expect discovery.
    pub discovery_port: Option<u16>,
    /// A number below [`base::NODES_MAX`] that no other node has. It keeps their controller IDs apart.
    pub node_number: u16,
}

impl NvmeConfig {
    /// The name of the [`LoginGate`](super::LoginGate) that says whether the configuration has the latest hosts and secrets.
    pub const GATE: &str = "nvme";

    /// The sockets that accept all of those addresses.
    pub(super) fn listeners(&self) -> Vec<SocketAddr> {
        let addresses = self.subsystems.values().flat_map(|subsystem| &subsystem.addresses);
        let with_ports = |address: &SocketAddr| {
            [Some(*address), self.discovery_port.map(|port| SocketAddr::new(address.ip(), port))]
        };

        let mut all = Vec::from_iter(addresses.flat_map(with_ports).flatten());
        all.sort_unstable();
        all.dedup();

        let is_covered = |address: &SocketAddr| {
            all.iter()
                .any(|other| other != address && target_config::service_targets::covers(*other, *address))
        };
        all.iter().copied().filter(|address| !is_covered(address)).collect()
    }
}

/// The state that the workers share.
#[derive(Default)]
pub(crate) struct NvmeShared {
    /// The configuration, and how often it has changed.
    config: RwLock<(Arc<NvmeConfig>, u64)>,
    pub controllers: Mutex<ControllerTable>,
}

impl NvmeShared {
    pub fn versioned_config(&self) -> (Arc<NvmeConfig>, u64) {
        self.config.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn config(&self) -> Arc<NvmeConfig> {
        self.versioned_config().0
    }

    /// Returns whether it has changed.
    pub fn set_config(&self, config: NvmeConfig) -> bool {
        let (old, generation) = self.versioned_config();
        let has_changed = *old != config;
        if has_changed {
            *self.config.write().unwrap_or_else(PoisonError::into_inner) = (Arc::new(config), generation + 1);
        }

        has_changed
    }

    /// The controllers that admitted hosts have enabled, including those of discovery.
    pub fn controllers(&self) -> Vec<ControllerIdentity> {
        base::lock(&self.controllers).enabled().map(|controller| controller.identity.clone()).collect()
    }

    /// The name of each of those controllers' targets.
    pub fn targets_of_controllers(&self) -> Vec<String> {
        let config = self.config();
        let controllers = self.controllers();

        controllers
            .iter()
            .filter_map(|identity| Some(config.subsystems.get(&identity.subsystem)?.target.clone()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_listener_replaces_the_addresses_that_it_covers() {
        let subsystem = |addresses: &[&str]| Subsystem {
            addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
            ..Subsystem::default()
        };
        let subsystems = [
            ("a".into(), subsystem(&["10.0.0.1:4420", "[fd00::1]:4420"])),
            ("b".into(), subsystem(&["0.0.0.0:4420", "[fd00::1]:4420"])),
        ];
        let config = NvmeConfig { subsystems: subsystems.into(), discovery_port: Some(8009), node_number: 0 };

        assert_eq!(
            Vec::from_iter(config.listeners().iter().map(ToString::to_string)),
            ["0.0.0.0:4420", "0.0.0.0:8009", "[fd00::1]:4420", "[fd00::1]:8009"]
        );
    }
}
