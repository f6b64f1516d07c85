//! What a host offers to a pool: its disks and its networks.
use std::io::{ErrorKind, Seek, SeekFrom};
use std::net::IpAddr;
use std::os::unix::fs::FileTypeExt;
use std::time::Duration;

use anyhow::{Context as _, Result};
use base::{Root, SharedSort};
use linux::disks::{self, Binding, Bindings, Disk};
use pool_api::operations::{ListPools, PoolKind};
use pool_api::procedures::{Node, NodeDisk, NodeDiskState, NodeNetwork};
use runtime::control::CallError;
use runtime::service;

use crate::cluster::networks::{InterfaceAddress, floating_addresses};
use crate::cluster::quoting::check_disk_path;
use crate::cluster::{disk_list, facts};

/// The directory in which root offers image files, or links to other devices, as disks.
pub const EXTRA_DISKS_DIR: &str = "/var/lib/plinth/disks";
/// The smallest disk that a pool accepts.
pub const POOL_DISK_BYTES_MIN: u64 = 64 << 20;
/// How long each disk is searched for data. A host can have dozens, and a setup searches its own disks again.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(200);

/// The disks in this host's configuration, each with the pool or resource that it belongs to.
struct ConfiguredDisks(Vec<(String, String)>);

impl ConfiguredDisks {
    fn read(root: &Root) -> Result<ConfiguredDisks> {
        let mut all = Vec::new();
        for disk in replicator_engine::local::backing_disks(root)? {
            all.extend(disk.resolve(root).ok().zip(disk.user.resource().map(str::to_owned)));
        }

        let pools = match tool::query::<ListPools>(root) {
            Ok(pools) => pools?,
            Err(CallError::NoDaemon { .. }) => Vec::new(),
            Err(error) => return Err(error.into()),
        };
        for pool in pools.iter().filter(|pool| pool.kind != PoolKind::Replicated) {
            // A binding, and not the current name, says which of the kernel's disks belongs to a local pool.
            let is_unbound = |path: &&String| pool.kind == PoolKind::Shared || Disk::at(path).is_none();
            all.extend(pool.devices().filter(is_unbound).map(|path| (path.clone(), pool.name.clone())));
        }

        Ok(ConfiguredDisks(all))
    }

    fn owner(&self, path: &str) -> Option<String> {
        self.0.iter().find(|(known, _)| facts::is_same_file(known, path)).map(|(_, owner)| owner.clone())
    }
}

fn bound_owner(binding: &Binding) -> Option<String> {
    binding.user.pool().or(binding.user.resource()).filter(|_| binding.is_exclusive).map(str::to_owned)
}

/// Sets the state of a disk that is present. It opens only a disk that nothing is known to use.
fn examine(disk: &mut NodeDisk, path: &str, is_used: bool) {
    if let Some(pool) = disk.pool.as_ref().filter(|_| disk.uses.is_empty()) {
        disk.uses.push(format!("pool {pool}"));
    }

    disk.state = if is_used || disk.pool.is_some() {
        NodeDiskState::InUse
    } else if disk.size_bytes.is_some_and(|bytes| bytes < POOL_DISK_BYTES_MIN) {
        NodeDiskState::TooSmall
    } else {
        match facts::examine_disk(path, None, SEARCH_TIMEOUT) {
            Ok(facts) if facts.has_data => NodeDiskState::HasData,
            Ok(_) => NodeDiskState::Free,
            Err(error) if error.kind() == ErrorKind::ResourceBusy => NodeDiskState::InUse,
            Err(error) => {
                disk.uses.push(error.to_string());
                NodeDiskState::Unreadable
            }
        }
    };
}

fn kernel_disks(root: &Root, configured: &ConfiguredDisks) -> Result<Vec<NodeDisk>> {
    let bindings = Bindings::load(root)?;
    let mounts = service::mounts::all()?;
    let present = disks::scan(root);
    let mut all = Vec::new();

    for disk in &present {
        let stable = Some(disks::stable_path(&disk.path)).filter(|path| check_disk_path(path).is_ok());
        let mut view = NodeDisk {
            id: stable.unwrap_or_else(|| disk.path.clone()),
            path: Some(disk.path.clone()),
            size_bytes: Some(disk.size_bytes),
            model: disk.model.clone(),
            serial: disk.identity.serial.clone(),
            state: NodeDiskState::Free,
            pool: bindings.on(disk).find_map(bound_owner).or_else(|| configured.owner(&disk.path)),
            uses: disk_list::uses(disk, &bindings, &mounts),
        };

        let is_used = bindings.on(disk).any(|binding| !disk_list::is_former(binding))
            || disk_list::mount_of(disk, &mounts).is_some()
            || !disk.holders().is_empty();
        examine(&mut view, &disk.path, is_used);
        all.push(view);
    }

    for binding in disk_list::missing(&bindings, &present) {
        all.push(NodeDisk {
            id: binding.path.clone(),
            path: None,
            size_bytes: None,
            model: None,
            serial: binding.identity.serial.clone(),
            state: NodeDiskState::Missing,
            pool: bound_owner(binding),
            uses: vec![binding.user.to_string()],
        });
    }
    Ok(all)
}

fn extra_disks(root: &Root, configured: &ConfiguredDisks) -> Result<Vec<NodeDisk>> {
    let directory = root.join(EXTRA_DISKS_DIR);
    let entries = match std::fs::read_dir(&directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| directory.display().to_string())?,
    };

    let mut all = Vec::new();
    for entry in entries {
        let path = entry?.path().to_string_lossy().into_owned();
        let is_disk = |kind: std::fs::FileType| kind.is_file() || kind.is_block_device();
        if !std::fs::metadata(&path).is_ok_and(|metadata| is_disk(metadata.file_type())) {
            continue;
        }

        let mut view = NodeDisk {
            id: path.clone(),
            path: Some(path.clone()),
            size_bytes: std::fs::File::open(&path).and_then(|mut file| file.seek(SeekFrom::End(0))).ok(),
            model: None,
            serial: None,
            state: NodeDiskState::Free,
            pool: configured.owner(&path),
            uses: Vec::new(),
        };
        examine(&mut view, &path, false);
        all.push(view);
    }

    all.shared_sort_by(|a, b| a.id.cmp(&b.id));
    Ok(all)
}

fn networks(root: &Root) -> Result<Vec<NodeNetwork>> {
    let floating = floating_addresses(&ha_admin::files::read_conf(root)?.unwrap_or_default());
    let is_offered = |own: &InterfaceAddress| {
        let is_link_local = matches!(own.ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        !own.ip.is_loopback() && !is_link_local && !floating.contains(&own.ip)
    };
    let network = |InterfaceAddress { ip, prefix, interface, mtu, .. }| NodeNetwork {
        interface,
        address: ip,
        prefix,
        mtu,
    };

    Ok(InterfaceAddress::all()?.into_iter().filter(is_offered).map(network).collect())
}

/// Examines this host. It changes nothing.
pub(crate) fn gather(root: &Root) -> Result<Node> {
    let configured = ConfiguredDisks::read(root)?;
    let mut disks = kernel_disks(root, &configured)?;
    disks.extend(extra_disks(root, &configured)?);

    Ok(Node { disks, ..gather_without_disks(root)? })
}

/// This host's release and networks.
pub(crate) fn gather_without_disks(root: &Root) -> Result<Node> {
    Ok(Node {
        version: Some(env!("CARGO_PKG_VERSION").to_owned()),
        networks: networks(root)?,
        ..Node::default()
    })
}
