//! Lets the pools reuse the LUNs for which this node no longer has a disk.

use std::time::Duration;

use pool_catalog::api::{Outcome, PoolState, PoolView, StaleLuns};
use pool_client::rest::Method;

use crate::CsiResult;
use crate::node::NodeService;
use crate::rest::PoolApi;
use crate::sysfs::Disk;

pub struct LunReleaser<'a> {
    pub node: &'a NodeService,
    pub api: &'a PoolApi,
}

impl LunReleaser<'_> {
    pub fn run(&self, interval: Duration) -> ! {
        let warn =
            |status: tonic::Status| tracing::warn!(error = status.message(), "cannot release stale LUNs");
        loop {
            let pools = self.api.list::<PoolView>("pools", "").map_err(warn);
            for pool in pools.iter().flatten().filter(|pool| pool.state != PoolState::Offline) {
                self.release(pool).unwrap_or_else(warn);
            }

            std::thread::sleep(interval);
        }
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
