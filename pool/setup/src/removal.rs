//! Removes a disk from a pool that is in use.
//!
//! The pool moves the data by itself, and keeps a record until the last step here. A repeated command therefore continues.

use anyhow::{Context as _, Result, bail, ensure};
use pool_api::operations::{DiskAction, PoolKind};
use pool_catalog::ErrorKind;
use pool_catalog::api::{DiskChange, DiskRemovalView, typed};
use replicator_cli::admin::ReplicaChange;

use crate::cluster::service::update_step;
use crate::cluster::steps::{Plan, Step};
use crate::disks::is_same_file;
use crate::setup::PoolSetup;

impl PoolSetup {
    fn change_disks(&self, change: DiskChange) -> Result<bool> {
        Ok(self.client.send(&self.name, typed::Disks(change))?.changed)
    }

    /// The pool's name for the disk at `path`, or for the pair that has it on this node. Returns `None` if the pool has none.
    fn find_device(&self, path: &str) -> Result<Option<String>> {
        let details = self.client.send(&self.name, typed::Pool)?;
        let removed = details.disk_removal.map(|removal| removal.device);
        let mut devices = details.disks.into_iter().map(|disk| disk.device).chain(removed);

        if let Some(device) = devices.find(|device| is_same_file(device, path)) {
            return Ok(Some(device));
        }
        if self.definition()?.kind != PoolKind::Replicated {
            return Ok(None);
        }

        let (file, [local, _]) = self.replica()?;
        let listed = || local.disks.iter().position(|disk| disk == path);
        Ok(self
            .find_volume(&local, path)
            .unwrap_or_else(|_| listed())
            .map(|volume| file.volume(volume).device()))
    }

    /// Fails unless the disk can be removed. Returns whether that would start now.
    pub fn check_removal(&self, path: &str) -> Result<bool> {
        match self.find_device(path)? {
            Some(device) => self.change_disks(DiskChange::CheckRemoval(device)),
            None => Ok(false),
        }
    }

    /// Keeps a disk whose removal is unfinished.
    pub fn cancel_removal(&mut self, path: &str) -> Result<()> {
        let device = self.find_device(path)?;
        let removal = self.client.send(&self.name, typed::Pool)?.disk_removal;
        ensure!(
            removal.is_some_and(|removal| Some(removal.device) == device),
            ErrorKind::NotFound.error(format!("{path} is not being removed from pool {}", self.name))
        );

        let cancel = || Ok(self.client.send(&self.name, typed::Disks(DiskChange::CancelRemoval))?);
        self.runner.perform(&format!("keep {path} in the pool"), cancel).map(drop)
    }

    /// Moves the data off a disk or a pair, and erases it. `progress` gets the processed and the total bytes.
    pub fn remove_disk(&mut self, path: &str, progress: &dyn Fn(u64, u64)) -> Result<()> {
        let is_replicated = self.definition()?.kind == PoolKind::Replicated;
        let Some(device) = self.find_device(path)? else {
            let removal = self.client.send(&self.name, typed::Pool)?.disk_removal;

            // An interrupted command may have taken the disk out of the configuration already.
            return match removal.filter(|removal| removal.index.is_none()) {
                Some(removal) if is_replicated => self.release_pair(&removal.device),
                _ if self.finish_erasure()? | (is_replicated && self.erase_retired_disks()?) => Ok(()),
                _ => bail!(
                    ErrorKind::NotFound
                        .error(format!("pool {} has no disk {path}; see `plinth pool show`", self.name))
                ),
            };
        };

        if is_replicated {
            let (_, [_, peer]) = self.replica()?;
            self.facts(&peer, 0, None).context("both nodes must be up")?;
        }

        let client = self.client.clone().across_restarts();
        let name = self.name.clone();
        self.runner.perform(&format!("move the data of {path} to the other disks"), || {
            client.send(&name, typed::Disks(DiskChange::Remove(device.clone())))?;

            loop {
                match client.send(&name, typed::Pool)?.disk_removal.filter(|removal| removal.device == device)
                {
                    None => bail!("the removal was cancelled"),
                    Some(DiskRemovalView { error: Some(error), .. }) => {
                        bail!("{error}; the pool keeps using {path}")
                    }
                    Some(DiskRemovalView { index: None, .. }) => return Ok(()),
                    Some(DiskRemovalView { position, size_bytes, .. }) => progress(position, size_bytes),
                }
                std::thread::sleep(tool::POLL_INTERVAL);
            }
        })?;

        if is_replicated {
            return self.release_pair(&device);
        }
        self.release_and_erase(vec![device], |setup| {
            setup.manage_disk(&format!("release and erase {path}"), DiskAction::ReleaseRemoved).map(drop)
        })
    }

    /// Makes cluster.conf name another of the pool's devices. The cluster then restarts the pool.
    fn replace_first_device(&mut self, old: &str, new: &str) -> Result<()> {
        if self.definition()?.device != old {
            return Ok(());
        }

        let mut draft = self.open_configuration()?;
        let resource =
            draft.resource_mut(&format!("{}-pool", self.name)).context("cluster.conf lacks the pool")?;
        for parameters in resource.children_mut().filter(|child| child.tag() == "params") {
            parameters.set("device", new);
        }

        self.apply_here(update_step(&mut draft)?)?;
        self.wait_until_settled(draft.version())?;
        self.wait_for_service()
    }

    /// Takes a volume that the pool no longer uses out of its replica, and erases both disks.
    fn release_pair(&mut self, device: &str) -> Result<()> {
        let (mut file, nodes) = self.replica()?;

        if let Some(volume) = (0..file.volume_count()).find(|volume| file.volume(*volume).device() == device)
        {
            for node in &nodes {
                let attached = self.facts(node, volume, None)?.attached_disk;
                self.record_retired_disk(node, 0, attached.as_ref().unwrap_or(&node.disks[volume]))?;
            }

            file.remove_volume(volume)?;
            self.replace_first_device(device, &file.replica.device())?;
        }

        // This node's file is written last, because a repeated command reads it.
        let mut plan = Plan::default();
        for node in nodes.iter().rev() {
            plan.add(&node.host, file.write_step());
        }
        for change in [ReplicaChange::ReleaseVolumes, ReplicaChange::DropVolumes] {
            for node in nodes.iter().rev() {
                plan.add(&node.host, file.replica.step(change));
            }
        }
        plan.add(&nodes[0].host, Step::WaitForPeer(file.replica.clone()));
        self.runner.apply(&plan)?;

        let forget = || Ok(self.client.send(&self.name, typed::Disks(DiskChange::ForgetRemoved))?);
        self.runner.perform("finish the removal", forget)?;
        self.erase_retired_disks().map(drop)
    }
}
