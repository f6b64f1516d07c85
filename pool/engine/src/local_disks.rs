//! Adds, replaces and releases the disks of pools on one host.
//!
//! The list of pools gets a further disk before the pool's labels do, and a replacement only once it is a complete copy.

use std::path::Path;
use std::time::Duration;

use base::shell_command;
use linux::disks;
use pool_api::operations::{DISKS_MAX, EraseProgress, NewDisk, PoolKind};
use pool_catalog::api::{DiskChange, PoolDetails, typed};
use pool_catalog::{ErrorKind, PoolResult};
use pool_store::layout::{self, DiskContents};

use crate::disks::PoolDisk;
use crate::erasure;
use crate::local_pools::is_same_file;
use crate::manager::PoolManager;

const _: () = assert!(DISKS_MAX == pool_store::DISKS_MAX);

impl PoolManager {
    fn change_disks(&self, name: &str, change: DiskChange) -> PoolResult<bool> {
        self.send(name, typed::Disks(change)).map(|outcome| outcome.changed)
    }

    /// The state of a local pool whose disks can be changed.
    fn changeable_pool(&self, name: &str) -> PoolResult<PoolDetails> {
        let is_local =
            self.worker(name).is_some_and(|worker| worker.config().definition.kind == PoolKind::Local);
        if !is_local {
            return Err(pool_api::unknown_pool(name));
        }

        let details = self.send(name, typed::Pool)?;
        if details.format == Some(1) {
            return Err(ErrorKind::Refused.error(format!(
                "pool {name} has format 1; run `{}` first",
                shell_command!("plinth pool upgrade {}", name)
            )));
        }

        details.check_no_removal().map(|()| details)
    }

    /// Takes the disk that a pool has stopped using out of its list, and starts to erase it. Returns false if there is none.
    pub(crate) fn release_local_disk(&self, name: &str) -> PoolResult<bool> {
        let host = self.host()?;
        let details = self.send(name, typed::Pool)?;
        let Some(removal) = details.disk_removal.filter(|removal| removal.index.is_none()) else {
            return Ok(false);
        };

        // The disks' identities are recorded under their numbers.
        self.record_disks(name, |paths| {
            *paths = details.disks.iter().map(|disk| disks::stable_path(&disk.device)).collect();
        })?;
        let definition = self.worker(name).ok_or_else(|| pool_api::unknown_pool(name))?.config().definition;
        for (index, disk) in details.disks.iter().enumerate() {
            crate::disk_names::bind(host.root(), &definition, index, &disk.device);
        }

        // After a reboot, the path may refer to another disk.
        let path = &removal.device;
        if details.disks.iter().all(|disk| !is_same_file(disk.device.as_ref(), path.as_ref()))
            && Path::new(path).exists()
        {
            let disk = PoolDisk::open_former_replica(&*host, path)?;
            if matches!(layout::probe(&*disk)?, DiskContents::Pool { uuid, .. } if uuid == details.uuid) {
                erasure::begin(&disk.raw()?)?;
            }
        }

        self.change_disks(name, DiskChange::ForgetRemoved)
    }

    /// Erases a disk, unless it is unfit for the pool or has fewer than `bytes`.
    fn claim_new_disk(&self, NewDisk { path, overwrite }: &NewDisk, bytes: u64) -> PoolResult {
        let disk = PoolDisk::open_local(&*self.host()?, path)?;
        PoolDetails::check_new_disk(path, disk.usable_bytes(), bytes)?;

        if let DiskContents::Pool { name, uuid, .. } = layout::probe(&*disk)?
            && self.local_configs()?.iter().any(|config| {
                config.uuid.as_ref() == Some(&uuid)
                    && self
                        .worker(&name)
                        .is_none_or(|worker| worker.wait_until_online(Duration::ZERO).is_err())
            })
        {
            return Err(ErrorKind::InUse.error(format!("{path} belongs to pool {name}, which is offline")));
        }
        self.check_not_served(&disk, path)?;
        crate::disks::check_unreplicated(&*self.host()?, path)?;
        if !overwrite {
            disk.check_empty(path)?;
        }

        layout::claim_for(&*disk, "")?;
        layout::erase(&*disk, disk.tail())
    }

    pub(crate) fn add_local_disk(&self, name: &str, new: &NewDisk) -> PoolResult<bool> {
        let details = self.changeable_pool(name)?;
        let members = &details.disks;
        let index = members.len();
        if members.iter().any(|member| is_same_file(member.device.as_ref(), new.path.as_ref())) {
            return Ok(false);
        }
        if index == DISKS_MAX {
            return Err(
                ErrorKind::Limit.error(format!("too many disks in the pool: the limit is {DISKS_MAX}"))
            );
        }

        // An interrupted attempt may have recorded a disk.
        self.record_disks(name, |paths| paths.truncate(index))?;
        self.claim_new_disk(new, 0)?;
        self.record_disks(name, |paths| paths.push(disks::stable_path(&new.path)))?;

        let result = self.change_disks(name, DiskChange::Add(index));
        if let Err(error) = &result {
            // The record stays if the pool may have added the disk.
            let is_outcome_unknown = matches!(error.kind, ErrorKind::Storage | ErrorKind::Unavailable);
            if !is_outcome_unknown {
                self.record_disks(name, |paths| paths.truncate(index))?;
            }
        }

        result
    }

    /// Erases a further part of a disk that a pool has given up.
    pub(crate) fn continue_erasure(&self, path: &str) -> PoolResult<EraseProgress> {
        let host = self.host()?;
        if !remote::is_name(path) && !host.provides_device(path) {
            return erasure::advance_at(path);
        }

        let disk = PoolDisk::open_shared(&*host, path)?;
        erasure::advance(&disk.raw()?)
    }

    /// Returns whether the pool uses the new disk.
    pub(crate) fn replace_local_disk(&self, name: &str, index: usize, new: &NewDisk) -> PoolResult<bool> {
        let details = self.changeable_pool(name)?;
        let members = &details.disks;
        let old = members
            .get(index)
            .ok_or_else(|| ErrorKind::NotFound.error(format!("pool {name} has no disk {index}")))?;
        if is_same_file(old.device.as_ref(), new.path.as_ref()) {
            return Ok(true);
        }

        let copy = || self.change_disks(name, DiskChange::Copy(index, new.path.clone()));
        let is_complete = match copy() {
            Err(error) if error.kind == ErrorKind::Exists && new.overwrite => {
                self.claim_new_disk(new, old.size_bytes)?;
                copy()?
            }
            result => result?,
        };
        if !is_complete {
            return Ok(false);
        }

        self.record_disks(name, |paths| paths[index] = disks::stable_path(&new.path))?;
        self.change_disks(name, DiskChange::Switch(index))
    }
}
