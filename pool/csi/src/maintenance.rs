//! A node's periodic work: it restores missing paths, and lets the pools reuse the LUNs for which it no longer has a disk.
//!
//! A release also confirms that no multipath map of a detached volume can be revived. The controller waits for that.

use std::collections::BTreeSet;
use std::sync::PoisonError;
use std::time::Duration;

use pool_api::rest::Method;
use pool_catalog::api::{HostView, LunRelease, Outcome, PoolState, PoolView, VolumeView};
use pool_catalog::{Secret, Transport};
use tonic::{Code, Status};

use crate::CsiResult;
use crate::ids;
use crate::mounts::Mount;
use crate::multipath::{is_fenced, map_wwn};
use crate::node::{NodeService, RequestGuard};
use crate::rest::{PoolApi, found};
use crate::sysfs::Disk;

const RESTORE_INTERVAL: Duration = Duration::from_secs(60);
/// Shorter, because an NVMe host cannot follow a failover to a node that it has not connected to.
const NVME_RESTORE_INTERVAL: Duration = Duration::from_secs(10);

pub struct Maintenance<'a> {
    pub node: &'a NodeService,
    pub api: &'a PoolApi,
}

fn warn(what: &str) -> impl Fn(Status) {
    move |status| tracing::warn!(error = status.message(), "{what}")
}

fn is_in_use(disk: &Disk) -> CsiResult<bool> {
    Ok(Mount::of_disk(disk)?.is_some() || !disk.holders()?.is_empty())
}

impl Maintenance<'_> {
    /// Paths have their own thread, because a login to a failed portal takes its whole timeout.
    pub fn run(&self, release_interval: Duration) -> ! {
        std::thread::scope(|scope| {
            if self.node.initiator.uses_multipath {
                scope.spawn(|| {
                    self.repeat(RESTORE_INTERVAL, Self::restore_paths, "cannot restore missing paths")
                });
            }

            scope.spawn(|| {
                // A node that has switched to iSCSI can still stage a volume that was attached before.
                while !self.uses_nvme() {
                    std::thread::sleep(NVME_RESTORE_INTERVAL);
                }
                self.repeat(NVME_RESTORE_INTERVAL, Self::restore_nvme_paths, "cannot restore missing paths")
            });

            self.repeat(release_interval, Self::release, "cannot release stale LUNs")
        })
    }

    fn repeat(&self, interval: Duration, task: fn(&Self, &PoolView) -> CsiResult<()>, failure: &str) -> ! {
        loop {
            let pools = self.api.list::<PoolView>("pools", "").map_err(warn("cannot list the pools"));
            for pool in pools.iter().flatten().filter(|pool| pool.state != PoolState::Offline) {
                task(self, pool).unwrap_or_else(warn(failure));
            }

            std::thread::sleep(interval);
        }
    }

    /// An initiator recovers a session by itself, but does not retry a first login that has failed.
    fn restore_paths(&self, pool: &PoolView) -> CsiResult<()> {
        let initiator = &self.node.initiator;
        let sessions = initiator.kernel_sessions(&pool.target)?.len();

        // Without a mapping, the node must stay logged out, so that its secret can change.
        if sessions < pool.portals.len()
            && self
                .host(pool, Transport::Iscsi)?
                .is_some_and(|host| host.connected && !host.volumes.is_empty())
        {
            for portal in &pool.portals {
                initiator
                    .logins
                    .restore(&pool.target, portal)
                    .unwrap_or_else(warn("cannot restore a session"));
            }
        }

        initiator.scan_missing_paths(&pool.target)
    }

    fn uses_nvme(&self) -> bool {
        Transport::of(&self.node.names.initiator) == Transport::Nvme || self.node.nvme.has_connected()
    }

    fn restore_nvme_paths(&self, pool: &PoolView) -> CsiResult<()> {
        let nvme = &self.node.nvme;

        // As with iSCSI, a node without a mapping stays disconnected.
        if let Some(view) = &pool.nvme
            && nvme.lacks_paths(view)?
            && self.host(pool, Transport::Nvme)?.is_some_and(|host| !host.volumes.is_empty())
        {
            nvme.restore_paths(view)?;
        }
        Ok(())
    }

    fn host(&self, pool: &PoolView, transport: Transport) -> CsiResult<Option<HostView>> {
        let name = ids::transport_host(&self.node.names.host, transport);
        found(self.api.get(&format!("hosts/{name}?pool={}", pool.name)))
    }

    /// The pool ignores the release of a LUN that it has mapped again since the query.
    fn release(&self, pool: &PoolView) -> CsiResult<()> {
        let iscsi = self.release_iscsi(pool);
        self.release_nvme(pool).and(iscsi)
    }

    fn release_nvme(&self, pool: &PoolView) -> CsiResult<()> {
        let nvme = &self.node.nvme;
        let Some(view) = pool.nvme.as_ref().filter(|_| self.uses_nvme()) else { return Ok(()) };
        let name = nvme.name().map_err(|error| Status::internal(error.to_string()))?;
        let Some(mut stale) = self.api.stale_luns(&pool.name, &name)? else { return Ok(()) };

        let _guards = self.lock_luns(&view.subsystem, &mut stale.luns);
        nvme.remove_devices(&view.subsystem, &mut stale.luns)?;

        let secrets = || {
            let key = nvme.saved(&view.subsystem)?.and_then(|saved| saved.key);
            Ok(key.iter().map(|key| Secret(key.reveal())).collect())
        };
        stale.releases().into_iter().try_for_each(|release| self.send_release(pool, release, &secrets))
    }

    fn release_iscsi(&self, pool: &PoolView) -> CsiResult<()> {
        let Some(name) = &self.node.names.iscsi else { return Ok(()) };
        let Some(mut stale) = self.api.stale_luns(&pool.name, name)? else { return Ok(()) };

        self.fence_maps(pool, &stale.luns)?;
        self.remove_devices(&pool.target, &mut stale.luns)?;

        let secrets = || self.node.initiator.logins.stored_secrets(&pool.target);
        stale.releases().into_iter().try_for_each(|release| self.send_release(pool, release, &secrets))
    }

    /// Sends the node's secret only if the pool asks for it, which depends on the token.
    fn send_release(
        &self,
        pool: &PoolView,
        mut release: LunRelease,
        secrets: &dyn Fn() -> CsiResult<BTreeSet<Secret>>,
    ) -> CsiResult<()> {
        let path = format!("pools/{}/stale-luns/release", pool.name);
        let send = |release: &LunRelease| self.api.send::<Outcome>(&Method::POST, &path, release).map(drop);
        let is_denied =
            |result: &CsiResult<()>| result.as_ref().is_err_and(|e| e.code() == Code::PermissionDenied);

        let mut result = send(&release);
        if !is_denied(&result) {
            return result;
        }

        for secret in secrets().map_err(warn("cannot read this node's CHAP secret")).into_iter().flatten() {
            release.secret = Some(secret);
            result = send(&release);
            if !is_denied(&result) {
                break;
            }
        }

        result
    }

    /// Fences the maps of detached volumes. It waits for no request, because a request may be waiting for their I/O.
    fn fence_maps(&self, pool: &PoolView, stale: &BTreeSet<u16>) -> CsiResult<()> {
        let initiator = &self.node.initiator;
        let mut stale_disks = Disk::of_target(&pool.target)?;
        stale_disks.retain(|(lun, _)| stale.contains(lun));

        for map in &Disk::all()? {
            let Some(wwn) = map_wwn(map) else { continue };
            let paths = map.paths()?;

            // After a logout, a map has no path that would reveal its LUN.
            let is_detached = stale_disks.iter().any(|(_, disk)| paths.contains(disk))
                || paths.is_empty() && !is_fenced(map) && self.is_unmapped(pool, &wwn)?;

            if is_detached {
                tracing::warn!(device = map.path(), wwn, "failing all I/O to a volume that was detached");
                let _devices = initiator.devices.write().unwrap_or_else(PoisonError::into_inner);
                initiator.multipath.fence(&wwn)?;
            }
        }
        Ok(())
    }

    /// Whether the pool has a volume with this WWN, and this node does not see it.
    fn is_unmapped(&self, pool: &PoolView, wwn: &str) -> CsiResult<bool> {
        let volumes = self.api.list::<VolumeView>(&format!("pools/{}/volumes", pool.name), "")?;
        let Some(volume) = volumes.iter().find(|volume| volume.wwn == wwn) else { return Ok(false) };

        let name = format!("{}/{}", pool.name, volume.name);
        Ok(self.host(pool, Transport::Iscsi)?.is_none_or(|host| !host.volumes.contains(&name)))
    }

    /// Retains in `luns` only those that no request is using, and keeps requests away from them.
    fn lock_luns(&self, target: &str, luns: &mut BTreeSet<u16>) -> Vec<RequestGuard<'_>> {
        let mut guards = Vec::new();
        luns.retain(|lun| self.node.lock_lun(target, *lun).map(|guard| guards.push(guard)).is_ok());

        guards
    }

    /// Removes the unused devices of stale LUNs, and retains in `luns` only those that may be reused.
    ///
    /// A device that is in use must stay, because another volume would get the device number that a container or a request refers to.
    fn remove_devices(&self, target: &str, luns: &mut BTreeSet<u16>) -> CsiResult<()> {
        let initiator = &self.node.initiator;
        let _guards = self.lock_luns(target, luns);

        let _devices = initiator.devices.write().unwrap_or_else(PoisonError::into_inner);
        let mut disks = Disk::of_target(target)?;
        disks.retain(|(lun, _)| luns.contains(lun));

        for (lun, disk) in &disks {
            if is_in_use(disk)? {
                tracing::warn!(device = disk.path(), lun, "a detached volume's disk is still in use");
                luns.remove(lun);
            } else {
                disk.remove()?;
            }
        }

        for map in Disk::all()?.iter().filter(|disk| is_fenced(disk)) {
            let Some(wwn) = map_wwn(map) else { continue };
            if let Ok(_guard) = self.node.lock_wwn(&wwn)
                && !is_in_use(map)?
            {
                initiator
                    .multipath
                    .remove(&wwn)
                    .unwrap_or_else(warn("cannot remove a detached volume's map"));
            }
        }
        Ok(())
    }
}
