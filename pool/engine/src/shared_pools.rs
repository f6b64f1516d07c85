//! Pools on a disk that several nodes can reach. Unlike a replica, such a disk accepts writes from any node and any cluster, so a
//! pool gets it only if the nodes can be fenced, and nothing else uses it.

use std::rc::Rc;
use std::time::{Duration, Instant};

use base::shell_command;
use ha_conf::{ClusterNode, FenceKind, MethodDevice};
use pool_api::operations::SharedDisk;
use pool_catalog::{ErrorKind, PoolResult};
use pool_store::layout::{self, DiskContents};
use reactor::SystemEntropy;

use crate::claims::{
    EarlierTarget, Heartbeat, Owner, answering_portal, describe_server, serving_host, target_names,
};
use crate::disk_claim::{CHECK_INTERVAL, local_owner, pool_uuid};
use crate::disks::{FormatOptions, PoolDisk};
use crate::manager::PoolManager;

/// How long a disk may still be in use, because its pool is stopping or a client is closing it.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a LUN's heartbeat must stand still before the LUN is taken by force.
const SILENCE_PERIOD: Duration = CHECK_INTERVAL.saturating_mul(5);
/// How long a cluster gets to notice that its LUN was taken, in case it is running after all.
const EVICTION_DELAY: Duration = CHECK_INTERVAL.saturating_mul(3);

/// Checks that every way of fencing a node also stops its writes to `disk`. A node without methods waits for an operator.
pub(crate) fn check_fencing(cluster_conf: &str, disk: &str) -> PoolResult {
    // The next node blocklists the previous one, whatever has fenced it.
    if remote::is_image(disk) {
        return Ok(());
    }

    let conf = ha_conf::parse(cluster_conf)
        .map_err(|_| ErrorKind::Refused.error("a shared pool needs a cluster with a valid cluster.conf"))?;
    let stops_writes = |node: &ClusterNode, device: &MethodDevice| {
        conf.parameters(device).is_ok_and(|parameters| match ha_conf::agent_name(&parameters) {
            ha_conf::SCSI_AGENT => parameters
                .get("devices")
                .is_some_and(|disks| disks.split([',', ' ']).any(|listed| listed == disk)),
            agent => {
                !ha_conf::is_storage_fence_agent(agent)
                    && conf.declared_kind(node, &device.name) != Some(FenceKind::Fabric)
            }
        })
    };

    for node @ ClusterNode { name, methods, .. } in &conf.nodes {
        if let Some(method) =
            methods.iter().find(|method| !method.devices.iter().any(|device| stops_writes(node, device)))
        {
            return Err(ErrorKind::Refused.error(format!(
                "fence method {} of {name} might not stop its writes to the shared disk {disk}; each method needs a power switch, or \
                 fence_scsi with that disk in `devices`",
                method.name
            )));
        }
    }

    Ok(())
}

/// Checks that a new pool can fail over. A node without a fence method could never be replaced, or be stopped from writing.
fn check_fence_methods(cluster_conf: &str) -> PoolResult {
    let mut nodes = ha_conf::parse(cluster_conf).into_iter().flat_map(|conf| conf.nodes);

    nodes.find(|node| node.methods.is_empty()).map_or(Ok(()), |node| {
        Err(ErrorKind::Refused.error(format!(
            "a shared pool needs fencing, but node {} has no fence device; add one with `pcs stonith create`",
            node.name
        )))
    })
}

/// Fails if the owner of a LUN is alive, and reaches the LUN.
fn check_silent(disk: &PoolDisk, path: &str, owner: &Owner) -> PoolResult {
    let first = Heartbeat::read(disk)?;
    let started = Instant::now();

    while started.elapsed() < SILENCE_PERIOD {
        std::thread::sleep(RELEASE_POLL_INTERVAL);
        if Heartbeat::read(disk)? != first {
            return Err(ErrorKind::InUse.error(format!(
                "{path} is in use by {owner}, which is still writing to it; stop the pool there"
            )));
        }
    }

    Ok(())
}

/// Fails if anything else may be writing to a shared disk.
fn check_unused(disk: &PoolDisk, SharedDisk { path, force, overwrite, .. }: &SharedDisk) -> PoolResult {
    let in_use = |reason: String| Err(ErrorKind::InUse.error(format!("{path} {reason}")));
    let image = disk.remote.as_ref().and_then(|disk| disk.image());
    let clients = image.map(|image| image.other_clients()).transpose();
    let clients = clients.map_err(|e| ErrorKind::Unavailable.error(format!("{path}: {e}")))?;

    if let Some(watcher) = clients.as_ref().and_then(|clients| clients.watchers.first()) {
        return in_use(format!(
            "is in use by the Ceph client {watcher}; stop that client, or if its host is down, try again in 30 s"
        ));
    }

    let Some(uuid) = pool_uuid(disk)? else { return Ok(()) };
    let owner = Owner::read(disk, &uuid)?.filter(|owner| owner.is_serving);
    if clients.as_ref().is_some_and(|clients| *force || clients.holder.is_none()) {
        return Ok(());
    }
    if *force && let Some(owner) = &owner {
        return check_silent(disk, path, owner);
    }

    let portal = match (&owner, layout::read_label(disk)?) {
        (Some(owner), _) => answering_portal(&owner.portals),
        // An earlier release records its portals only in the label.
        (None, Some(label)) if label.is_clustered => answering_portal(&label.service.portals),
        (None, _) => serving_host(disk),
    };
    if let Some(portal) = portal {
        // A server without a record has no heartbeat, which would tell its disk from a copy, and it would not notice a takeover.
        let can_force = owner.is_some() || image.is_some();
        let advice = if can_force { ", or if the disk is a copy, add --force" } else { "" };

        return in_use(format!(
            "holds a pool whose address {portal} still answers; stop the pool there{advice}"
        ));
    }

    // Silence proves nothing, and only Ceph can cut off another cluster's node.
    match owner {
        Some(owner) if image.is_none() => {
            let option = if *overwrite {
                shell_command!("--force")
            } else {
                shell_command!("--adopt {} --force", uuid)
            };
            in_use(format!(
                "is in use by {owner}; stop the pool there, or if that cluster is gone for good, add `{option}`"
            ))
        }
        _ => Ok(()),
    }
}

fn wait_until_unused(disk: &PoolDisk, request: &SharedDisk) -> PoolResult {
    let started = Instant::now();

    loop {
        match check_unused(disk, request) {
            Err(error) if error.kind == ErrorKind::InUse && started.elapsed() < RELEASE_TIMEOUT => {
                std::thread::sleep(RELEASE_POLL_INTERVAL);
            }
            result => return result,
        }
    }
}

impl PoolManager {
    /// Fails if a cluster or another host might be serving the pool on a disk that is to be overwritten.
    pub(crate) fn check_not_served(&self, disk: &PoolDisk, path: &str) -> PoolResult {
        self.check_not_own(disk)?;

        describe_server(disk, path)?
            .map_or(Ok(()), |pool| Err(ErrorKind::InUse.error(format!("{path} holds {pool}"))))
    }

    /// Fails if a cluster might be serving the pool on a disk that this host is to use alone.
    pub(crate) fn check_not_clustered(&self, disk: &PoolDisk, path: &str) -> PoolResult {
        match layout::probe(disk) {
            Ok(DiskContents::Pool { is_clustered: true, .. }) => self.check_not_served(disk, path),
            _ => Ok(()),
        }
    }

    /// Fails if the hosts of an earlier pool could reach a new one on `disk` that has this target.
    pub(crate) fn check_new_target(&self, disk: &PoolDisk, path: &str, target: &str) -> PoolResult {
        let recorded =
            target_names::recorded(self.host()?.root()).map_err(|e| ErrorKind::Storage.error(e))?;
        target_names::check_unused(target, &recorded)?;

        EarlierTarget::read(disk).check(target, path)
    }

    /// Fails if a pool of this cluster is on `disk`.
    fn check_not_own(&self, disk: &PoolDisk) -> PoolResult {
        match layout::probe(disk) {
            Ok(DiskContents::Pool { name, is_clustered: true, .. })
                if self.clustered_pools().iter().any(|pool| pool.name == name) =>
            {
                Err(ErrorKind::InUse.error(format!(
                    "the disk belongs to pool {name}; run `{}` first",
                    shell_command!("plinth pool delete {}", name)
                )))
            }
            _ => Ok(()),
        }
    }

    /// Opens a shared disk, and checks that the pool may use it.
    pub(crate) fn check_shared(&self, request: &SharedDisk) -> PoolResult<Rc<PoolDisk>> {
        let SharedDisk { pool, path, overwrite, adopt, chosen_target, .. } = request;
        let host = self.host()?;
        let cluster_conf = host.cluster_conf().unwrap_or_default();
        check_fencing(&cluster_conf, path)?;
        // For Ceph, the setup adds the missing ones.
        if !remote::is_image(path) {
            check_fence_methods(&cluster_conf)?;
        }

        // All users of an image in this process share one client, so Ceph does not list them.
        let was_open = remote::find(path).is_some();
        let disk = PoolDisk::open_shared(&*host, path)?;
        self.check_not_own(&disk)?;
        crate::disks::check_unreplicated(&*host, path)?;
        if was_open {
            return Err(
                ErrorKind::InUse.error(format!("{path} is in use on this node; see `plinth remote list`"))
            );
        }
        wait_until_unused(&disk, request)?;

        match layout::probe(&*disk)? {
            DiskContents::Pool { name, uuid, .. } if name == *pool && adopt.as_ref() == Some(&uuid) => {
                if layout::read_label(&*disk)?.is_some_and(|label| label.members.len() > 1) {
                    return Err(ErrorKind::Refused
                        .error(format!("pool {pool} has several disks, but a shared pool has one")));
                }
                host.key_store().check_unlocks(&*disk)?;
            }
            _ if adopt.is_some() => {
                return Err(ErrorKind::Refused.error(format!("{path} holds no pool {pool} with that UUID")));
            }
            _ if *overwrite => {}
            DiskContents::Claimed(_) => {}
            DiskContents::Empty if disk.is_blank()? => {}
            DiskContents::Pool { name, uuid, .. } => {
                return Err(ErrorKind::Refused.error(format!(
                    "{path} holds pool {name}; if no other cluster or host uses it, add `{}` to serve it, or --overwrite to destroy it", shell_command!("--adopt {}", uuid))));
            }
            _ => {
                return Err(
                    ErrorKind::Refused.error(format!("{path} contains data; use --overwrite to destroy it"))
                );
            }
        }

        if let Some(source) = &request.encryption {
            host.key_store().check(source)?;
        }
        if let (None, Some(target)) = (adopt, chosen_target) {
            self.check_new_target(&disk, path, target)?;
        }
        Ok(disk)
    }

    /// Claims or formats a shared disk, and returns the pool's UUID.
    pub(crate) fn format_shared(&self, request: &SharedDisk) -> PoolResult<String> {
        let disk = self.check_shared(request)?;
        disk.take_lock()?;

        // The former cluster must not start the pool again.
        if let Some(uuid) = pool_uuid(&disk)? {
            let was_serving = Owner::read(&*disk, &uuid)?.is_some_and(|owner| owner.is_serving);
            Owner { is_adopted: request.adopt.is_some(), ..local_owner(&*self.host()?, &uuid)? }
                .write(&*disk)?;

            if was_serving && disk.remote.is_none() {
                std::thread::sleep(EVICTION_DELAY);
            }
        }

        if let Some(uuid) = &request.adopt {
            return Ok(uuid.clone());
        }

        let uuid = layout::claim(&*disk, &mut SystemEntropy)?;
        layout::erase(&*disk, disk.tail())?;
        if request.format.is_some() || request.encryption.is_some() {
            let options = FormatOptions {
                format: request.format,
                further_disks: 0,
                encryption: request.encryption.as_ref(),
            };
            disk.format(&*self.host()?, &request.pool, &uuid, options)?;
        }

        Ok(uuid)
    }

    /// Erases the disk of a shared pool that has stopped. Returns whether the disk held the pool.
    pub(crate) fn erase_shared(&self, pool: &str, path: &str) -> PoolResult<bool> {
        let host = self.host()?;
        let disk = PoolDisk::open_shared(&*host, path)?;

        if let DiskContents::Pool { name, uuid, .. } = layout::probe(&*disk)?
            && name == pool
        {
            local_owner(&*host, &uuid)?.check_not_replaced(&*disk)?;
            disk.take_lock()?;
        }

        host.key_store().erase_pool(&*disk, || disk.erase(pool))
    }
}
