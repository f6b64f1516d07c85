//! Erases the disks that others have replaced in a replicated pool.
//!
//! Such a disk is the only second copy until the resync ends, so it is erased only then. A file lists it meanwhile, so that a repeated
//! command continues.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use base::Root;
use replicator_api::op::View;
use replicator_formats::wire::DiskState;
use runtime::state;
use serde::{Deserialize, Serialize};
use tool::Progress;

use crate::cluster::erasure::Erasure;
use crate::cluster::facts::DiskUsage;
use crate::cluster::steps::Step;
use crate::replicated::ReplicaNode;
use crate::setup::PoolSetup;

/// How long the resync may make no progress before the command stops waiting for it.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const DISKS_MAX: usize = 2 * pool_api::operations::DISKS_MAX;

#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct RetiredDisk {
    /// See [`ReplicaNode::side`].
    side: usize,
    volume: usize,
    path: String,
    /// Whether the disk is known to have held the pool. Once its erasure has begun, it no longer shows that.
    is_checked: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct RetiredDisks {
    disks: Vec<RetiredDisk>,
}

impl state::Stored for RetiredDisks {
    const VERSION: u32 = 1;
}

/// The file that lists a pool's retired disks.
struct RetiredList(PathBuf);

impl RetiredList {
    fn of(root: &Root, pool: &str) -> RetiredList {
        RetiredList(root.join(format!("/var/lib/plinth/retired-{pool}")))
    }

    fn read(&self) -> Result<Vec<RetiredDisk>> {
        Ok(state::read::<RetiredDisks>(&self.0)?.unwrap_or_default().disks)
    }

    fn store(&self, disks: Vec<RetiredDisk>) -> Result<()> {
        if disks.is_empty() {
            return Ok(ha_admin::files::remove(&self.0)?);
        }

        Ok(state::write(&self.0, &RetiredDisks { disks }, 0o644)?)
    }
}

impl PoolSetup {
    /// Lists a disk that is about to be replaced.
    pub(crate) fn record_retired_disk(
        &mut self,
        node: &ReplicaNode,
        volume: usize,
        path: &str,
    ) -> Result<()> {
        if self.is_dry_run() {
            return self
                .runner
                .perform(&format!("erase {path} on {} after the resync", node.host.name), || Ok(()))
                .map(drop);
        }

        let list = RetiredList::of(&self.root(), &self.name);
        let mut disks = list.read()?;
        disks.retain(|disk| disk.side != node.side || disk.path != path);
        anyhow::ensure!(disks.len() < DISKS_MAX, "too many replaced disks wait for a resync");

        disks.push(RetiredDisk { side: node.side, volume, path: path.to_owned(), is_checked: false });
        list.store(disks)
    }

    /// Whether a listed disk holds the pool, and nothing uses it.
    fn can_erase(&mut self, node: &ReplicaNode, path: &str) -> bool {
        match self.runner.hosts.find_pool(&node.host, path) {
            Ok(found) => found.is_some_and(|pool| pool.name == self.name),
            Err(error) => {
                self.warn(format!(
                    "{path} on {} was not erased, and may still hold data and the hosts' secrets: {error:#}",
                    node.host.name
                ));
                false
            }
        }
    }

    /// Waits until both disks of these volumes are up to date. Returns false if that makes no progress.
    fn wait_for_resync(&self, numbers: &[usize]) -> Result<bool> {
        let bar = Progress::bytes(Some(0), false);
        let (mut total, mut previous, mut last_change) = (0, u64::MAX, Instant::now());

        let is_complete = loop {
            let resource =
                tool::query::<View>(&self.root())?.into_iter().find(|other| other.name == self.name);
            let all = resource.into_iter().flat_map(|resource| resource.volumes).enumerate();
            let volumes =
                Vec::from_iter(all.filter(|(index, _)| numbers.contains(index)).map(|(_, volume)| volume));

            let mut states = volumes.iter().flat_map(|volume| [volume.state.disk, volume.state.peer_disk]);
            if !volumes.is_empty() && states.all(|state| state == DiskState::UpToDate) {
                break true;
            }

            let remaining: u64 = volumes.iter().filter_map(|volume| volume.out_of_sync_bytes).sum();
            if remaining != previous {
                (total, previous, last_change) = (total.max(remaining), remaining, Instant::now());
                bar.of(total);
                bar.at(total - remaining);
            } else if last_change.elapsed() > STALL_TIMEOUT {
                break false;
            }
            std::thread::sleep(POLL_INTERVAL);
        };

        bar.done();
        Ok(is_complete)
    }

    /// Erases the listed disks after the resync, and returns whether there were any.
    pub(crate) fn erase_retired_disks(&mut self) -> Result<bool> {
        let list = RetiredList::of(&self.root(), &self.name);
        let mut disks = list.read()?;
        if disks.is_empty() || self.is_dry_run() {
            return Ok(false);
        }

        let (_, [local, peer]) = self.replica()?;
        let node_of = |disk: &RetiredDisk| if disk.side == local.side { &local } else { &peer };

        // The operator may have put a listed disk back.
        for disk in std::mem::take(&mut disks) {
            let node = node_of(&disk);
            let usage = match self.facts(node, disk.volume, Some(&disk.path)) {
                Ok(facts) => facts.disk.usage,
                Err(error) => {
                    self.warn(format!(
                        "{} on {} was not erased, because it is unknown whether the pool uses it: {error:#}",
                        disk.path, node.host.name
                    ));
                    continue;
                }
            };
            let is_member = matches!(usage, Some(DiskUsage::Own | DiskUsage::OtherVolume(_)));

            if !is_member && (disk.is_checked || self.can_erase(node, &disk.path)) {
                disks.push(disk);
            }
        }

        let volumes = Vec::from_iter(disks.iter().map(|disk| disk.volume));
        let erasures = Vec::from_iter(disks.iter().map(|disk| (node_of(disk), disk.path.clone())));
        list.store(disks.into_iter().map(|disk| RetiredDisk { is_checked: true, ..disk }).collect())?;
        if erasures.is_empty() {
            return Ok(true);
        }

        self.runner.perform("wait for the resync", || Ok(()))?;
        if !self.wait_for_resync(&volumes)? {
            self.warn("the old disk was kept, because the pool is still degraded; once it is not, repeat the command to erase that disk");
            return Ok(true);
        }

        for (node, path) in erasures {
            let consequence =
                format!("{path} on {} may still hold data and the hosts' secrets", node.host.name);
            let step = Step::Erase(Erasure::Retired { path, pool: self.name.clone() });
            self.runner.apply_or_warn(&node.host, &step, &consequence);
        }

        list.store(Vec::new()).map(|()| true)
    }
}
