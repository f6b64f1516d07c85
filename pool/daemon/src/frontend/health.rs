//! The problems and counters of a pool's target and replica.

use std::collections::{BTreeMap, BTreeSet};

use ha_agents::AddressLocality;
use pool_catalog::api::{Timing, VolumeActivity};
use pool_catalog::{ErrorKind, PoolResult};
use pool_client::operations::PoolKind;
use replicator_wire::{ConnectionState, DiskState};
use target_daemon::LunActivity;

use super::{TargetFrontend, closed};

impl TargetFrontend {
    /// Describes a loss of redundancy.
    pub fn replication_problem(&self) -> Option<String> {
        let Some(resources) =
            (self.pool.kind == PoolKind::Replicated).then(|| self.host.replicas().view())?
        else {
            return Some("the replicator is not responding".to_owned());
        };
        let (resource, state) = resources.iter().find_map(|resource| {
            Some((resource, resource.volumes.iter().find(|volume| volume.device == self.pool.device)?.state))
        })?;
        let name = &self.pool.name;
        let no_disk = |node| {
            format!(
                "the disk of the {node} node has failed or is detached; run `plinth pool replace-disk {name} --disk DEV` on that node"
            )
        };
        match (state.disk, state.peer_disk, state.connection) {
            (DiskState::Diskless, DiskState::UpToDate, _) => Some(no_disk("serving")),
            (DiskState::UpToDate, DiskState::Diskless, _) => Some(no_disk("standby")),
            (.., ConnectionState::SyncSource | ConnectionState::SyncTarget) => Some(
                "it has only one complete copy until the resync has finished; see `plinth replica status`"
                    .to_owned(),
            ),
            _ => (!resource.is_healthy()).then(|| replicator_daemon::status::problem(resource)),
        }
    }

    /// Describes the floating addresses that this node lacks.
    pub fn address_problems(&self) -> impl Iterator<Item = String> {
        let addresses = self.config.portals.iter().map(|portal| portal.address.ip());
        let missing = addresses
            .filter(|ip| AddressLocality::of(*ip).is_ok_and(|locality| locality != AddressLocality::Local));
        missing.map(|ip| {
            format!("hosts cannot reach it at {ip}; see `plinth service explain {}`", self.pool.name)
        })
    }

    /// Describes the hosts that still use the node's own address after the pool was given a peer.
    pub fn pinned_hosts_problem(&self) -> Option<String> {
        let floating = self.config.portals.first().filter(|_| self.config.accepts_node_addresses)?.address;
        let mut connections = self.host.service_targets().connections(&self.pool.target);
        connections.retain(|(local, _)| {
            self.config.portals.iter().all(|portal| portal.address.ip() != local.ip().to_canonical())
        });
        let hosts: BTreeSet<String> =
            connections.iter().map(|(_, peer)| peer.ip().to_canonical().to_string()).collect();
        let hosts = Some(Vec::from_iter(hosts).join(", ")).filter(|hosts| !hosts.is_empty())?;
        Some(format!(
            "the sessions from {hosts} use this node's own address, so they cannot fail over; connect those hosts to {floating}"
        ))
    }

    /// The time that writes have taken on the local disk and on the peer, if the pool is replicated.
    pub fn replica_timing(&self) -> Option<[Timing; 2]> {
        let resources = (self.pool.kind == PoolKind::Replicated).then(|| self.host.replicas().view())??;
        let volume = resources
            .iter()
            .flat_map(|resource| &resource.volumes)
            .find(|volume| volume.device == self.pool.device)?;
        Some(volume.done.write_timing.map(|(count, nanoseconds)| Timing { count, nanoseconds }))
    }

    fn lun_activity(&self) -> PoolResult<impl Iterator<Item = (&String, LunActivity)>> {
        let mut all = self.engine.lun_activity(&self.pool.target).ok_or_else(closed)?;
        Ok(self.luns.iter().filter_map(move |(name, (_, slot))| Some((name, all.remove(slot)?))))
    }

    pub fn volume_activity(&self) -> PoolResult<BTreeMap<String, VolumeActivity>> {
        let counters = |(name, LunActivity { stats, .. }): (&String, _)| {
            let [reads, writes] = [&stats.read, &stats.write]
                .map(|io| Timing { count: io.latency.count(), nanoseconds: io.latency.sum_ns() });
            (
                name.clone(),
                VolumeActivity { reads, writes, bytes: stats.read.done_bytes + stats.write.done_bytes },
            )
        };
        Ok(self.lun_activity()?.map(counters).collect())
    }

    pub fn check_unreserved(&self) -> PoolResult {
        let Some((name, _)) = self.lun_activity()?.find(|(_, lun)| lun.is_reserved) else { return Ok(()) };
        Err(ErrorKind::InUse.error(format!(
            "volume {name} has SCSI reservations or registrations, which would be lost; stop the hosts' cluster, and clear them first"
        )))
    }
}
