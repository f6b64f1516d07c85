//! The rules for volumes.

use std::collections::BTreeMap;

use crate::api::{MapOptions, NewVolume, VolumeUpdate};
use crate::error::check_limit;
use crate::transaction::Planner;
use crate::trash::Disposal;
use crate::{
    Change, ErrorKind, PoolResult, SIZE_STEP_BYTES, VOLUME_BYTES_MAX, VOLUMES_MAX, Volume, VolumeExtras,
    labels, names,
};

pub(crate) fn rounded_size(bytes: u64) -> PoolResult<u64> {
    if (1..=VOLUME_BYTES_MAX).contains(&bytes) {
        return Ok(bytes.next_multiple_of(SIZE_STEP_BYTES));
    }
    Err(ErrorKind::Invalid.error(format!("invalid size of {bytes} bytes: a volume has 1 MiB to 1024 TiB")))
}

impl Volume {
    /// Whether a WWN of its pool is this volume's.
    pub(crate) fn has_wwn(&self, wwn: &str) -> bool {
        match &self.identity {
            Some(identity) => identity.wwn.eq_ignore_ascii_case(wwn),
            None => wwn.to_ascii_lowercase().ends_with(&format!("{:016x}", self.id)),
        }
    }
}

impl Planner<'_> {
    pub fn create_volume(&mut self, new: &NewVolume) -> PoolResult {
        let catalog = self.catalog;
        let name = &new.name;
        names::check("volume", name)?;
        labels::check(&new.labels)?;
        let size = new.size_bytes.map(rounded_size).transpose()?;
        if size.is_none() && new.source.is_none() {
            return Err(ErrorKind::Invalid.error("a new volume needs a size or a source"));
        }

        if let Some(old) = catalog.volumes.get(name) {
            if new.fail_if_exists {
                return Err(
                    ErrorKind::Exists.error(format!("volume {name} already exists; choose a different name"))
                );
            }

            // A reused name must not give another host access to the existing data.
            let differences = [
                (size.is_some_and(|size| size != old.size_bytes), "another size; see `plinth volume resize`"),
                (new.source != old.source, "another source; choose a different name"),
                (
                    new.reserved && !catalog.reservations.contains(name),
                    "no reservation; see `plinth volume reserve`",
                ),
                (
                    new.labels.iter().any(|(key, value)| old.extras.labels.get(key) != Some(value)),
                    "other labels; see `plinth volume label`",
                ),
                (
                    new.write_cache == Some(old.extras.is_write_through),
                    "another write cache setting; see `plinth volume set`",
                ),
                (new.limits != old.limits, "other limits; see `plinth volume limit`"),
                (
                    new.hosts.iter().any(|host| old.mappings.get(host) != Some(&false)),
                    "other hosts; see `plinth volume map`",
                ),
            ];
            return match differences.iter().find(|(differs, _)| *differs) {
                Some((_, what)) => {
                    Err(ErrorKind::Exists.error(format!("volume {name} already exists with {what}")))
                }
                None => Ok(()),
            };
        }

        self.check_new_volume()?;

        let (origin, source_bytes) = match &new.source {
            Some(source) => {
                let (device, bytes) = self.clone_source(source)?;
                (Some(device), Some(bytes))
            }
            None => (None, None),
        };
        if let (Some(size), Some(needed)) = (size, source_bytes)
            && size < needed
        {
            return Err(ErrorKind::Invalid
                .error(format!("a clone of {size} bytes cannot hold its source of {needed} bytes")));
        }

        let source_volume = new.source.as_ref().and_then(|source| catalog.volumes.get(source));
        let has_write_cache =
            new.write_cache.unwrap_or(self.context.disks_have_cache || !self.context.has_format_2);
        let extras = VolumeExtras {
            labels: new.labels.clone(),
            was_written: source_volume.is_some_and(|source| source.extras.was_written),
            is_write_through: !has_write_cache,
            luns: BTreeMap::new(),
        };

        let volume = Volume {
            id: self.context.entropy.next_u64(),
            device: self.new_device(origin),
            size_bytes: size.or(source_bytes).unwrap_or(SIZE_STEP_BYTES),
            created: self.context.now,
            source: new.source.clone(),
            limits: new.limits,
            lun: 0,
            mappings: BTreeMap::new(),
            extras,
            identity: None,
        };
        self.reserve(name, new.reserved);

        let sectors =
            new.source.as_ref().map_or(Some(self.context.new_sectors), |source| catalog.sector_sizes(source));
        if let Some(sectors) = sectors {
            self.store_sectors(volume.id, sectors);
        }

        self.map(name, volume, &new.hosts, &MapOptions::default())
    }

    /// Fails unless the pool accepts another volume.
    pub(crate) fn check_new_volume(&self) -> PoolResult {
        if self.catalog.is_retired {
            return Err(ErrorKind::Refused
                .error("the pool is being deleted; run `plinth pool delete` again to finish"));
        }

        check_limit(self.catalog.volumes.len() + 1, VOLUMES_MAX, "volumes in the pool")
    }

    pub fn reserve(&mut self, name: &str, is_reserved: bool) {
        if self.catalog.reservations.contains(name) != is_reserved {
            self.change(Change::Reservation(name.to_owned(), is_reserved));
        }
    }

    /// Returns the device and size of `VOLUME` or `VOLUME@SNAPSHOT`.
    fn clone_source(&mut self, source: &str) -> PoolResult<(u32, u64)> {
        if let Some((volume, name)) = source.split_once('@') {
            let snapshot = self.catalog.snapshot(volume, name)?;
            return Ok((snapshot.device, snapshot.size_bytes));
        }

        self.suspend(source);
        self.catalog.volume(source).map(|volume| (volume.device, volume.size_bytes))
    }

    pub fn update_volume(&mut self, name: &str, update: &VolumeUpdate) -> PoolResult {
        let mut volume = self.catalog.volume(name)?.clone();
        let old = volume.size_bytes;
        let new = update.size_bytes.map_or(Ok(volume.size_bytes), rounded_size)?;
        if new < old {
            return Err(ErrorKind::Refused.error(format!(
                "cannot shrink volume {name} from {} MiB to {} MiB: volumes can only grow",
                old >> 20,
                new >> 20
            )));
        }
        if new > old {
            self.suspend(name);
        }
        if let Some(is_reserved) = update.reserved {
            self.reserve(name, is_reserved);
        }

        if let Some(has_write_cache) = update.write_cache {
            self.set_write_cache(name, &mut volume, has_write_cache)?;
        }

        for (key, value) in update.labels.clone() {
            labels::check_key(&key)?;
            match value {
                Some(value) => volume.extras.labels.insert(key, value),
                None => volume.extras.labels.remove(&key),
            };
        }
        labels::check(&volume.extras.labels)?;

        volume.size_bytes = new;
        volume.limits.iops = update.iops.unwrap_or(volume.limits.iops);
        volume.limits.bytes_per_second = update.bytes_per_second.unwrap_or(volume.limits.bytes_per_second);
        self.put_volume(name, volume);
        Ok(())
    }

    /// A host reads the setting once for each device, and sends no flushes to a device that had no write cache.
    fn set_write_cache(&mut self, name: &str, volume: &mut Volume, has_write_cache: bool) -> PoolResult {
        if volume.extras.is_write_through != has_write_cache {
            return Ok(());
        }

        if !volume.mappings.is_empty() {
            return Err(ErrorKind::InUse
                .error(format!("cannot change the write cache of volume {name} while it is mapped; run `plinth volume unmap` first")));
        }

        if has_write_cache {
            self.invalidate_all_stale_luns(volume);
        }
        volume.extras.is_write_through = !has_write_cache;
        Ok(())
    }

    /// With `wwn`, a volume that has another one stays.
    pub(crate) fn delete_volume(
        &mut self,
        name: &str,
        with_snapshots: bool,
        wwn: Option<&String>,
        disposal: Disposal,
    ) -> PoolResult {
        let catalog = self.catalog;
        let is_meant = |volume: &&Volume| wwn.is_none_or(|wwn| volume.has_wwn(wwn));
        let Some(volume) = catalog.volumes.get(name).filter(is_meant) else { return Ok(()) };

        for (key, _) in catalog.snapshots_of(name) {
            if !with_snapshots {
                return Err(ErrorKind::InUse.error(format!(
                    "volume {name} has snapshots, such as {}; delete them first, or use --snapshots",
                    key.1
                )));
            }
            self.change(Change::Snapshot(key.clone(), None));
        }

        for (schedule_name, schedule) in catalog.schedules.iter().filter(|(_, s)| s.volumes.contains(name)) {
            let mut schedule = schedule.clone();
            schedule.volumes.remove(name);
            let remaining = if schedule.volumes.is_empty() { None } else { Some(schedule) };
            self.change(Change::Schedule(schedule_name.clone(), remaining));
        }

        if disposal == Disposal::Purge && catalog.live_import(name).is_some() {
            self.end_import(name, None);
        }

        self.replace_in_groups(name, None);
        self.dispose_of_volume(name, volume, disposal);
        self.reserve(name, false);
        self.remove_sectors(volume.id);
        self.discard_contents(name);
        self.change(Change::Volume(name.to_owned(), None));
        Ok(())
    }
}
