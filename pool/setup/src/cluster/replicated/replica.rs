//! Plans the disks of a replicated service, and their initial sync.
//!
//! A disk belongs to the resource once it has metadata and the host has the resource's file. The file is written after the disk is
//! wiped and before the metadata is created. Therefore, wherever a run is interrupted, the next run never mistakes foreign data for
//! the resource's data.
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use replicator_cli::admin::ReplicaChange;

use super::planner::{Node, Planner};
use super::spec::LocalData;
use crate::cluster::erasure::Erasure;
use crate::cluster::facts::{DRBD_CONF, DiskUsage, EMPTY_CHECK_BYTES};
use crate::cluster::pairing::{PairedDisk, waste_warning};
use crate::cluster::resource_file::{self, INCLUDE, ResourceFile};
use crate::cluster::steps::Step;

impl Planner<'_> {
    /// The existing resource with the names of its new disks, or a new resource.
    fn choose_resource(&self) -> Result<(ResourceFile, bool)> {
        let name = &self.spec.service.name;
        let path = resource_file::path(name);
        let rename = self.workload.advice().rename;

        let Some(text) = self.nodes.iter().find_map(|node| node.facts.files.get(&path)) else {
            let [local, peer] =
                self.nodes.each_ref().map(|node| resource_file::parse(DRBD_CONF, &node.facts.resources));
            let existing = [local?, peer?].concat();
            ensure!(
                existing.iter().all(|resource| resource.name != *name),
                "drbd.conf already has a resource {name}; {rename} to create another resource"
            );

            let mut file = ResourceFile::create(
                name,
                self.nodes.each_ref().map(|node| (node.ip, node.current_disk())),
                &existing,
            )?;
            for pair in &self.volumes[1..] {
                let first = usize::from(file.sides[0].address.ip() != pair[0].ip);
                file.add_volume([pair[first].current_disk(), pair[1 - first].current_disk()], &existing)?;
            }
            return Ok((file, true));
        };

        let mismatch =
            || anyhow!("{path} already exists for other hosts or disks; {rename} to create another resource");
        let mut file = ResourceFile::parse(name, text)?;
        ensure!(file.volume_count() >= self.volumes.len(), mismatch());
        let mut changes = Vec::new();
        for node in self.volumes.iter().flatten() {
            let side = file
                .sides
                .iter()
                .position(|side| node.has_address(side.address.ip()))
                .ok_or_else(mismatch)?;
            let may_differ = node.facts.disk.usage == Some(DiskUsage::Own)
                || self.spec.replaces_peer_disk && !node.host.is_local;
            ensure!(
                may_differ
                    || [node.disk, node.current_disk()].contains(&&*file.sides[side].disks[node.volume]),
                mismatch()
            );

            if !node.has_replica {
                changes.push((side, node.volume, node.current_disk()));
            }
        }
        file.set_disks(&changes)?;

        let has_changed = file.text != *text;
        Ok((file, has_changed))
    }

    /// Whether a reinstalled peer still has an earlier state of this node's data, so that only the differences need to be copied.
    fn rejoins(&self, node: &Node<'_>) -> bool {
        let [local, _] = &self.volumes[node.volume];
        let disk = &node.facts.disk;
        let is_related =
            disk.generations.first().is_some_and(|current| local.facts.disk.generations.contains(current));
        let is_same_volume = disk.pv_uuid.is_some() && disk.pv_uuid == local.facts.disk.pv_uuid;

        !node.host.is_local && local.has_replica && !self.spec.overwrite && is_related && is_same_volume
    }

    /// Checks that a disk may join the resource, and plans to wipe it if necessary.
    fn plan_wipe(&mut self, node: &Node<'_>) -> Result<()> {
        let Node { host, facts, .. } = node;
        let name = &self.spec.service.name;
        let disk = node.current_disk();
        let advice = self.workload.advice();

        match &facts.disk.usage {
            Some(DiskUsage::Other(user)) => bail!("{disk} is already used by another resource: {user}"),
            Some(DiskUsage::OtherVolume(volume)) => bail!("{disk} is already disk {volume} of {name}"),
            Some(DiskUsage::Unused | DiskUsage::Own) | None => {}
        }
        self.workload.check_size(facts.disk.bytes).with_context(|| disk.to_owned())?;
        ensure!(facts.replica.is_none(), "resource {name} is up with another disk than {disk}");

        if host.is_local && self.spec.data.is_kept() {
            ensure!(
                !self.volumes[node.volume][1].has_replica,
                "{} holds the data of {name}, which would overwrite {disk}; {}",
                self.spec.peer,
                advice.peer_data
            );
            ensure!(
                !(matches!(self.spec.data, LocalData::Keep) && facts.disk.is_metadata_area_used),
                "the end of {disk} is in use, but is needed for metadata; grow the disk or shrink its contents by 1 MiB plus 32 MiB per TiB"
            );
        } else if self.rejoins(node) {
            // Its generation cannot tell it from an older clone.
            self.plan.add(host, Step::InvalidateDisk(disk.to_owned()));
        } else {
            if facts.disk.has_data {
                let options = if host.is_local { advice.local_data } else { "use --overwrite to discard it" };
                ensure!(self.spec.overwrite, "{disk} contains data; {options}");
                self.plan.add(host, facts.disk.wipe_step(disk));
            }

            if self.spec.overwrite {
                self.plan_erasure(node);
            } else {
                self.plan_verification(node);
            }
        }
        Ok(())
    }

    /// Plans to read all of a disk on which samples have found no data, before any other step. The service would expose or overwrite it.
    fn plan_verification(&mut self, node: &Node<'_>) {
        if self.workload.exposes_unwritten_blocks() && node.facts.disk.may_have_data {
            let verification = Erasure::Verify { path: node.current_disk().to_owned(), from: 0 };
            self.plan.steps.insert(0, (node.host.clone(), Step::Erase(verification)));
        }
    }

    /// Plans to erase whatever clients could otherwise read of a disk's earlier contents, now or after the other disk has grown.
    fn plan_erasure(&mut self, node: &Node<'_>) {
        let disk = &node.facts.disk;
        let other = &self.volumes[node.volume][usize::from(node.host.is_local)];

        // The initial sync overwrites its target, so erasing that first would only prolong the time without redundancy.
        let has_source = self.spec.data.is_kept() || other.has_replica && other.facts.disk.is_consistent;
        let is_overwritten = has_source || !node.host.is_local && !disk.has_data;
        let synced_bytes = match other.facts.replica_bytes {
            _ if !is_overwritten => 0,
            0 if other.facts.disk.bytes >= disk.bytes => disk.bytes,
            0 => other.facts.disk.capacity().saturating_sub(EMPTY_CHECK_BYTES),
            bytes => bytes,
        };

        if self.workload.exposes_unwritten_blocks() && disk.may_have_data && synced_bytes < disk.bytes {
            let erasure = Erasure::Unused {
                path: node.current_disk().to_owned(),
                identity: disk.identity.clone(),
                from: synced_bytes - synced_bytes % EMPTY_CHECK_BYTES,
            };
            self.plan.add(&node.host, Step::Erase(erasure));
        }
    }

    /// Checks that each disk's data fits on the other disk.
    fn check_sizes(&self) -> Result<()> {
        for (node, other) in self.volumes.iter().flat_map(|pair| pair.iter().zip(pair.iter().rev())) {
            let bytes = node.facts.disk.bytes;
            let needed = other.facts.disk.bytes;
            let receives_kept_data = self.spec.data.is_kept() && !node.host.is_local;

            if receives_kept_data && bytes < needed || node.facts.disk.capacity() < other.facts.replica_bytes
            {
                bail!(
                    "{} on {} is too small: it has {bytes} bytes, but the data needs {needed}",
                    node.disk,
                    node.host.name
                );
            }
        }
        Ok(())
    }

    /// The warnings about new pairs whose disks differ in size.
    pub(super) fn waste_warnings(&self) -> Vec<String> {
        let new = self.volumes.iter().filter(|pair| pair.iter().any(|node| !node.has_replica));

        new.filter_map(|pair| {
            waste_warning(pair.each_ref().map(|node| PairedDisk {
                node: &node.host.name,
                path: node.disk,
                bytes: node.facts.disk.bytes,
            }))
        })
        .collect()
    }

    /// Plans the preparation of both disks.
    pub(super) fn plan_disks(&mut self) -> Result<ResourceFile> {
        let (file, has_changed) = self.choose_resource()?;
        if let (LocalData::Released(release), None) = (&self.spec.data, self.nodes[0].facts.replica) {
            self.plan.add(&self.nodes[0].host, Step::clone(release));
        }

        for (side, Node { host, facts, .. }) in self.nodes.iter().enumerate() {
            if facts.files.get(DRBD_CONF).is_some_and(|conf| !conf.contains("drbd.d/*.res")) {
                bail!("{}: {DRBD_CONF} must contain the line {}", host.name, INCLUDE.trim());
            }

            let new =
                Vec::from_iter(self.volumes.iter().map(|pair| &pair[side]).filter(|node| !node.has_replica));
            for node in &new {
                self.plan_wipe(node).map_err(|error| anyhow!("{}: {error:#}", host.name))?;
            }
            if !new.is_empty() {
                facts.plan_file(&mut self.plan, host, DRBD_CONF, INCLUDE, 0o644);
            }
            if has_changed
                || !new.is_empty()
                    && facts.files.get(&resource_file::path(&file.replica.name)) != Some(&file.text)
            {
                self.plan.add(host, file.write_step());
            }

            for node in new.into_iter().filter(|_| !matches!(self.spec.data, LocalData::Served(_))) {
                if !self.rejoins(node) {
                    self.plan.add(host, file.volume(node.volume).step(ReplicaChange::CreateMetadata));
                }
            }
        }

        self.check_sizes().map(|()| file)
    }

    fn check_chosen_target(&self) -> Result<()> {
        let Some(chosen) = &self.spec.service.iqn else { return Ok(()) };

        for node in self.volumes.iter().flatten() {
            self.workload.check_earlier_targets(chosen, &Vec::from_iter(&node.facts.earlier_targets))?;

            let checked = node.facts.disk.earlier_target.check(chosen, node.current_disk());
            checked.with_context(|| node.host.name.clone())?;
        }

        Ok(())
    }

    /// Plans to connect the replica and give it its first data. It ends up secondary.
    pub(super) fn plan_initial_sync(&mut self, file: &ResourceFile) -> Result<()> {
        let local = &self.nodes[0].host;
        let replica = &file.replica;

        if let LocalData::Served(release) = &self.spec.data {
            self.plan.add(local, Step::clone(release));
            for node in self.volumes.iter().flatten().filter(|node| !node.has_replica) {
                self.plan.add(&node.host, file.volume(node.volume).step(ReplicaChange::CreateMetadata));
            }
        }
        for (side, node) in self.nodes.iter().enumerate() {
            if self.volumes.iter().any(|pair| pair[side].facts.replica.is_none()) {
                self.plan.add(&node.host, replica.step(ReplicaChange::Adjust));
            }
        }
        self.plan.add(local, Step::WaitForPeer(replica.clone()));

        let format =
            self.workload.format(&replica.name, &replica.device()).filter(|_| !self.spec.data.is_kept());
        for pair in self
            .volumes
            .iter()
            .filter(|pair| !pair.iter().any(|node| node.has_replica && node.facts.disk.is_consistent))
        {
            // An abandoned run leaves data on a disk that already belongs to the resource.
            let [local_has_data, peer_has_data] =
                pair.each_ref().map(|node| node.has_replica && node.facts.disk.start_is_used);
            ensure!(
                !peer_has_data || self.spec.overwrite,
                "the disk of {} contains data that was never replicated; run this command on that host, or use --overwrite to discard the data",
                pair[1].host.name
            );

            let change = if format.is_some() && !local_has_data {
                self.check_chosen_target()?;
                ReplicaChange::SkipInitialSync
            } else {
                ReplicaChange::StartInitialSync
            };
            self.plan.add(local, file.volume(pair[0].volume).step(change));
        }

        if let Some(format) = format {
            self.plan.add(local, replica.step(ReplicaChange::Promote));
            self.plan.add(local, format);
        }
        for volume in 0..self.volumes.len() {
            // The peer follows.
            if self.workload.needs_checksums() {
                self.plan.add(local, file.volume(volume).step(ReplicaChange::EnableChecksums));
            }
            self.plan.add(local, file.volume(volume).step(ReplicaChange::Demote));
        }

        Ok(())
    }
}
