//! Removes this node's devices for detached volumes, and then lets the pools reuse their LUNs.

use std::collections::BTreeSet;
use std::time::Duration;

use pool_catalog::api::{LunRelease, Outcome, PoolState, PoolView, StaleLuns};
use pool_client::rest::Method;

use crate::CsiResult;
use crate::iscsi::Disk;
use crate::node::NodeService;
use crate::programs::file_error;
use crate::rest::PoolApi;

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

    fn stale_luns(&self, path: &str) -> CsiResult<BTreeSet<u16>> {
        let initiator = &self.node.initiator_name;
        let all = self.api.list::<StaleLuns>(path, initiator)?;
        Ok(all
            .into_iter()
            .filter(|stale| stale.initiator == *initiator)
            .flat_map(|stale| stale.luns)
            .collect())
    }

    fn release(&self, pool: &PoolView) -> CsiResult<()> {
        let path = format!("pools/{}/stale-luns", pool.name);
        if self.stale_luns(&path)?.is_empty() {
            return Ok(());
        }
        // A volume may be mapped again at any time, so nothing may be staged between the query and the release.
        let Ok(_guard) = self.node.staging.try_write() else { return Ok(()) };
        let mut luns = self.stale_luns(&path)?;
        let mounts = service::mounts::all().map_err(file_error("the mount table"))?;
        for (lun, disk) in Disk::of_target(&pool.target).map_err(file_error("/sys/block"))? {
            if !luns.contains(&lun) {
                continue;
            }
            // Removing a disk would free its device number, to which a block volume's mount still refers.
            if disk.is_mounted(&mounts)? {
                tracing::warn!(device = disk.path(), lun, "a detached volume is still mounted");
                luns.remove(&lun);
            } else {
                disk.remove()?;
            }
        }
        LunRelease::batches(&self.node.initiator_name, luns).iter().try_for_each(|release| {
            self.api.send::<Outcome>(&Method::POST, &format!("{path}/release"), release).map(drop)
        })
    }
}
