//! Pools on a disk that several nodes can reach. Unlike a replica, such a disk accepts writes from any node, so only fencing prevents
//! two writers.

use std::rc::Rc;

use ha_conf::{ClusterNode, FenceKind, MethodDevice};
use pool_catalog::{ErrorKind, PoolResult};
use pool_client::operations::SharedDisk;
use pool_store::layout::{self, DiskContents};
use reactor::SystemEntropy;

use crate::disks::PoolDisk;
use crate::manager::PoolManager;

/// Checks that every way of fencing a node also stops its writes to `disk`. A node without methods waits for an operator.
pub(crate) fn check_fencing(cluster_conf: &str, disk: &str) -> PoolResult {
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

impl PoolManager {
    /// Fails if another node might be serving the pool on `disk`.
    pub(crate) fn check_not_clustered(&self, disk: &PoolDisk) -> PoolResult {
        match layout::probe(disk) {
            Ok(DiskContents::Pool { name, is_clustered: true, .. })
                if self.clustered_pools().iter().any(|pool| pool.name == name) =>
            {
                Err(ErrorKind::InUse
                    .error(format!("the disk belongs to pool {name}; run `plinth pool delete {name}` first")))
            }
            _ => Ok(()),
        }
    }

    /// Opens a shared disk, and checks that the pool may use it.
    pub(crate) fn check_shared(
        &self,
        SharedDisk { pool, path, overwrite, adopt, .. }: &SharedDisk,
    ) -> PoolResult<Rc<PoolDisk>> {
        let host = self.host()?;
        check_fencing(&host.cluster_conf().unwrap_or_default(), path)?;
        let disk = PoolDisk::open_shared(&*host, path)?;
        self.check_not_clustered(&disk)?;
        crate::disks::check_unreplicated(&*host, path)?;
        match layout::probe(&*disk)? {
            DiskContents::Pool { name, uuid, .. } if name == *pool && adopt.as_ref() == Some(&uuid) => {
                if layout::read_label(&*disk)?.is_some_and(|label| label.members.len() > 1) {
                    return Err(ErrorKind::Refused
                        .error(format!("pool {pool} has several disks, but a shared pool has one")));
                }
            }
            _ if adopt.is_some() => {
                return Err(ErrorKind::Refused.error(format!("{path} holds no pool {pool} with that UUID")));
            }
            _ if *overwrite => {}
            DiskContents::Claimed(_) => {}
            DiskContents::Empty if disk.is_blank()? => {}
            DiskContents::Pool { name, uuid, .. } => {
                return Err(ErrorKind::Refused.error(format!(
                    "{path} holds pool {name}; if no other cluster or host uses it, add `--adopt {uuid}` to serve it, or --overwrite to destroy it"
                )));
            }
            _ => {
                return Err(
                    ErrorKind::Refused.error(format!("{path} contains data; use --overwrite to destroy it"))
                );
            }
        }

        Ok(disk)
    }

    /// Claims or formats a shared disk, and returns the pool's UUID.
    pub(crate) fn format_shared(&self, request: &SharedDisk) -> PoolResult<String> {
        let disk = self.check_shared(request)?;
        if let Some(uuid) = &request.adopt {
            return Ok(uuid.clone());
        }

        let uuid = layout::claim(&*disk, &mut SystemEntropy)?;
        layout::erase(&*disk, disk.tail())?;
        if let Some(format) = request.format {
            disk.format(&request.pool, &uuid, format, 0)?;
        }

        Ok(uuid)
    }
}
