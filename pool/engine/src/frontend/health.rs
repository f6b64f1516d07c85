//! The problems and counters of a pool's target and replica.

use std::collections::{BTreeMap, BTreeSet};

use base::shell_command;
use ha_engine::agents::AddressLocality;
use pool_api::operations::{PoolDefinition, PoolKind};
use pool_catalog::api::{PoolDetails, Timing, VolumeActivity};
use pool_catalog::{ErrorKind, PoolResult};
use replicator_engine::api::{ResourceStatus, VolumeStatus};
use replicator_formats::wire::{ConnectionState, DiskState};
use target_config::backend::SessionView;
use target_engine::LunActivity;

use super::{TargetFrontend, closed};
use crate::host::PoolHost;

/// A pool's replica without the volume that it has `removed`, unless it has none or the replicator is not responding.
pub(crate) fn replica(
    host: &dyn PoolHost,
    pool: &PoolDefinition,
    removed: Option<&String>,
) -> Option<ResourceStatus> {
    let resources = (pool.kind == PoolKind::Replicated).then(|| host.replicas().view())??;
    let mut own = resources
        .into_iter()
        .find(|resource| resource.volumes.iter().any(|volume| volume.device == pool.device))?;

    own.volumes.retain(|volume| Some(&volume.device) != removed);
    Some(own)
}

/// The states of both disks of each replicated pair.
pub(crate) fn disk_states(
    host: &dyn PoolHost,
    pool: &PoolDefinition,
    removed: Option<&String>,
) -> Vec<[DiskState; 2]> {
    let volumes = replica(host, pool, removed).into_iter().flat_map(|resource| resource.volumes);

    volumes.map(|volume| [volume.state.disk, volume.state.peer_disk]).collect()
}

impl TargetFrontend {
    fn replica(&self) -> Option<ResourceStatus> {
        replica(&*self.host, &self.pool, self.removed_device.as_ref())
    }

    pub fn is_replicated(&self) -> bool {
        self.pool.kind == PoolKind::Replicated
    }

    pub fn disk_states(&self) -> Vec<[DiskState; 2]> {
        disk_states(&*self.host, &self.pool, self.removed_device.as_ref())
    }

    /// Whether the pool is replicated, and no disk of either node has a volatile cache.
    pub(super) fn replica_lacks_caches(&self) -> bool {
        self.replica().is_some_and(|resource| resource.volumes.iter().all(|volume| volume.lacks_disk_caches))
    }

    /// Describes a pair's loss of redundancy.
    fn pair_problem(&self, number: usize, volume: &VolumeStatus, is_only_pair: bool) -> Option<String> {
        let name = &self.pool.name;
        let no_disk = |node| {
            let (disk, options) = if is_only_pair {
                ("the disk".to_owned(), shell_command!("--disk DEV"))
            } else {
                (format!("disk {number}"), shell_command!("--old {} --disk DEV", number))
            };
            let command = shell_command!("plinth pool replace-disk {}", name).append(&options);
            format!("{disk} of the {node} node has failed or is detached; run `{command}` on that node")
        };

        match (volume.state.disk, volume.state.peer_disk, volume.state.connection) {
            (DiskState::Diskless, DiskState::UpToDate, _) => Some(no_disk("serving")),
            (DiskState::UpToDate, DiskState::Diskless, _) => Some(no_disk("standby")),
            (.., ConnectionState::SyncSource | ConnectionState::SyncTarget) => {
                let subject = if is_only_pair { "it".to_owned() } else { format!("disk {number}") };
                let left = volume.progress.as_ref().filter(|progress| progress.bytes_per_second > 0.0).map(
                    |progress| {
                        format!(
                            ", in about {:.0} min",
                            (progress.remaining_bytes as f64 / progress.bytes_per_second / 60.0).ceil()
                        )
                    },
                );

                Some(format!(
                    "{subject} has only one complete copy until the resync has finished{}; see `plinth replica status`",
                    left.unwrap_or_default()
                ))
            }
            _ => None,
        }
    }

    /// Adds the states and the problems of a replicated pool's disks.
    pub fn describe_replica(&self, details: &mut PoolDetails) {
        let Some(resource) = self.replica() else {
            return details.problems.push("the replicator is not responding".to_owned());
        };

        for (view, volume) in details.disks.iter_mut().zip(&resource.volumes) {
            view.local_disk = volume.disk.clone().filter(|_| volume.state.disk != DiskState::Diskless);
            view.states = Some([volume.state.disk, volume.state.peer_disk].map(|state| state.to_string()));
        }
        if resource.volumes.len() > details.disks.len() {
            details.problems.push(
                "a disk has not been added completely; run `plinth pool add-disk` again with the same disks"
                    .to_owned(),
            );
        }

        let problems = Vec::from_iter(
            resource
                .volumes
                .iter()
                // A disk that the pool does not use yet needs no replacement.
                .take(details.disks.len())
                .enumerate()
                .filter_map(|(number, volume)| {
                    self.pair_problem(number, volume, resource.volumes.len() == 1)
                }),
        );
        if problems.is_empty() && !resource.is_healthy() {
            details.problems.push(replicator_engine::daemon::status::problem(&resource));
        }
        details.problems.extend(problems);
    }

    /// Describes the floating addresses that this node lacks.
    pub fn address_problems(&self) -> impl Iterator<Item = String> {
        let addresses = self.config.portals.iter().map(|portal| portal.address.ip());
        let missing = addresses
            .filter(|ip| AddressLocality::of(*ip).is_ok_and(|locality| locality != AddressLocality::Local));
        missing.map(|ip| {
            format!(
                "hosts cannot reach it at {ip}; see `{}`",
                shell_command!("plinth service explain {}", self.pool.name)
            )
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
        let mut sums = [Timing::default(); 2];

        for volume in self.replica()?.volumes {
            for (sum, (count, nanoseconds)) in sums.iter_mut().zip(volume.done.write_timing) {
                sum.count += count;
                sum.nanoseconds += nanoseconds;
            }
        }
        Some(sums)
    }

    pub fn check_incarnation(&self) -> PoolResult {
        self.config.check_incarnation(&*self.host)
    }

    pub fn session_views(&self) -> PoolResult<Vec<SessionView>> {
        self.engine.service_sessions(&self.pool.target).ok_or_else(closed)
    }

    pub fn lun_activity(&self) -> PoolResult<impl Iterator<Item = (&String, LunActivity)>> {
        let mut all = self.engine.lun_activity(&self.pool.target).ok_or_else(closed)?;
        Ok(self.luns.iter().filter_map(move |(name, (_, slot))| Some((name, all.remove(slot)?))))
    }

    pub fn volume_activity(&self, luns: &[(&String, LunActivity)]) -> BTreeMap<String, VolumeActivity> {
        let counters = |&(name, LunActivity { ref stats, .. }): &(&String, _)| {
            let [reads, writes] = [&stats.read, &stats.write]
                .map(|io| Timing { count: io.latency.count(), nanoseconds: io.latency.sum_ns() });
            let wwn = self.luns[name].0.wwn.clone();
            let read_bytes = stats.read.done_bytes;
            let bytes = read_bytes + stats.write.done_bytes;

            (name.clone(), VolumeActivity { wwn, reads, writes, bytes, read_bytes })
        };
        luns.iter().map(counters).collect()
    }

    pub fn check_unreserved(&self) -> PoolResult {
        let Some((name, _)) = self.lun_activity()?.find(|(_, lun)| lun.is_reserved) else { return Ok(()) };
        Err(ErrorKind::InUse.error(format!(
            "volume {name} has SCSI reservations or registrations, which would be lost; stop the hosts' cluster, and clear them first"
        )))
    }
}
