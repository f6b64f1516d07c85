//! Removes this node's devices for detached volumes, and then lets the pools reuse their LUNs.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::time::Duration;

use pool_catalog::api::{Outcome, PoolState, PoolView, StaleLuns};
use pool_client::rest::Method;
use service::mounts::MountEntry;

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
        // A volume may be mapped again at any time, so nothing may be staged between the query and the removal of its disk.
        let Ok(_guard) = self.node.staging.try_write() else { return Ok(()) };
        let Some(mut stale) = self.stale_luns(&path)? else { return Ok(()) };
        let mounts = mounts_of_all_namespaces().map_err(file_error("the mount tables"))?;
        for (lun, disk) in Disk::of_target(&pool.target).map_err(file_error("/sys/block"))? {
            if !stale.luns.contains(&lun) {
                continue;
            }
            // Removing a disk would free its device number, to which a block volume's mount still refers.
            if disk.is_mounted(&mounts)? {
                tracing::warn!(device = disk.path(), lun, "a detached volume is still mounted");
                stale.luns.remove(&lun);
            } else {
                disk.remove()?;
            }
        }
        stale.releases().iter().try_for_each(|release| {
            self.api.send::<Outcome>(&Method::POST, &format!("{path}/release"), release).map(drop)
        })
    }
}

fn mounts_of_all_namespaces() -> io::Result<Vec<MountEntry>> {
    let (mut mounts, mut seen) = (Vec::new(), BTreeSet::new());
    for process in std::fs::read_dir("/proc")? {
        let process = process?.path();
        // A process sees only the mounts below its root directory.
        let view = process.join("ns/mnt").read_link().ok().zip(process.join("root").read_link().ok());
        if view.as_ref().is_some_and(|view| seen.contains(view)) {
            continue;
        }
        match service::mounts::of_process(&process) {
            Ok(table) => {
                mounts.extend(table);
                seen.extend(view);
            }
            // The entry is not a process, or the process has exited.
            Err(e) if e.kind() == ErrorKind::InvalidInput || !process.join("mountinfo").exists() => {}
            Err(e) => return Err(e),
        }
    }
    Ok(mounts)
}
