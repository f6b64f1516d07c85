//! A node's periodic work: it restores missing paths, and lets the pools reuse the LUNs for which it no longer has a disk.

use std::time::Duration;

use pool_catalog::api::{HostView, Outcome, PoolState, PoolView, StaleLuns};
use pool_client::rest::Method;

use crate::CsiResult;
use crate::ids;
use crate::node::NodeService;
use crate::rest::{PoolApi, found};
use crate::sysfs::Disk;

pub struct Maintenance<'a> {
    pub node: &'a NodeService,
    pub api: &'a PoolApi,
}

fn warn(what: &str) -> impl Fn(tonic::Status) {
    move |status| tracing::warn!(error = status.message(), "{what}")
}

impl Maintenance<'_> {
    pub fn run(&self, interval: Duration) -> ! {
        loop {
            let pools = self.api.list::<PoolView>("pools", "").map_err(warn("cannot list the pools"));
            for pool in pools.iter().flatten().filter(|pool| pool.state != PoolState::Offline) {
                self.release(pool).unwrap_or_else(warn("cannot release stale LUNs"));
                if self.node.initiator.uses_multipath {
                    self.restore_paths(pool).unwrap_or_else(warn("cannot restore missing paths"));
                }
            }

            std::thread::sleep(interval);
        }
    }

    /// An initiator recovers a session by itself, but does not retry a first login that has failed.
    fn restore_paths(&self, pool: &PoolView) -> CsiResult<()> {
        let initiator = &self.node.initiator;
        let sessions = initiator.kernel_sessions(&pool.target)?.len();

        // Without a mapping, the node must stay logged out, so that its secret can change.
        if sessions < pool.portals.len() && self.has_volumes(pool)? {
            for portal in &pool.portals {
                initiator
                    .logins
                    .restore(&pool.target, portal)
                    .unwrap_or_else(warn("cannot restore a session"));
            }
        }

        let Ok(_guard) = self.node.staging.try_write() else { return Ok(()) };
        initiator.scan_missing_paths(&pool.target)
    }

    fn has_volumes(&self, pool: &PoolView) -> CsiResult<bool> {
        let (name, _) = ids::node(&self.node.id)?;
        let host = found(self.api.get::<HostView>(&format!("hosts/{name}?pool={}", pool.name)))?;
        Ok(host.is_some_and(|host| host.connected && !host.volumes.is_empty()))
    }

    fn stale_luns(&self, path: &str) -> CsiResult<Option<StaleLuns>> {
        let initiator = &self.node.initiator_name;
        Ok(self
            .api
            .list::<StaleLuns>(path, initiator)?
            .into_iter()
            .find(|stale| stale.initiator == *initiator))
    }

    fn release(&self, pool: &PoolView) -> CsiResult<()> {
        let path = format!("pools/{}/stale-luns", pool.name);
        if self.stale_luns(&path)?.is_none() {
            return Ok(());
        }

        // A volume may be mapped again at any time, so nothing may be staged between the query and the release.
        let Ok(_guard) = self.node.staging.try_write() else { return Ok(()) };
        let Some(mut stale) = self.stale_luns(&path)? else { return Ok(()) };

        // Removing a leftover disk would free its device number, to which a container's device file may still refer.
        for (lun, disk) in Disk::of_target(&pool.target)? {
            if stale.luns.remove(&lun) {
                tracing::warn!(device = disk.path(), lun, "a detached volume still has a disk");
            }
        }

        stale.releases().iter().try_for_each(|release| {
            self.api.send::<Outcome>(&Method::POST, &format!("{path}/release"), release).map(drop)
        })
    }
}
