//! A volume's sector sizes. Partition tables, file systems and databases depend on them, so they never change.
//!
//! They are an [`Extension`], by the volume's ID. Release 0.4 stores none, and serves every volume with the pool's sector size.

use std::collections::BTreeSet;

use crate::transaction::Planner;
use crate::{Catalog, Change, ErrorKind, Extension, PoolResult, SectorSizes};

impl SectorSizes {
    fn record(self, volume_id: u64) -> Extension {
        Extension::Sectors(volume_id, self.logical_bytes, self.physical_bytes)
    }
}

impl Catalog {
    fn stored_sectors(&self, id: u64) -> Option<SectorSizes> {
        let range = Extension::Sectors(id, 0, 0)..=Extension::Sectors(id, u32::MAX, u32::MAX);

        match self.extensions.range(range).next()? {
            &Extension::Sectors(_, logical_bytes, physical_bytes) => {
                Some(SectorSizes { logical_bytes, physical_bytes })
            }
            _ => None,
        }
    }

    /// The sector sizes of `VOLUME` or `VOLUME@SNAPSHOT`, unless an earlier release has created it and none are stored yet.
    pub fn sector_sizes(&self, name: &str) -> Option<SectorSizes> {
        let volume = name.split_once('@').map_or(name, |(volume, _)| volume);
        self.stored_sectors(self.volumes.get(volume)?.id)
    }

    /// The changes that follow what an earlier release has done: its new volumes get the sizes `served`, and its deleted ones lose theirs.
    pub fn missing_sector_changes(&self, served: SectorSizes) -> Vec<Change> {
        let ids: BTreeSet<u64> = self.volumes.values().map(|volume| volume.id).collect();
        let is_orphan =
            |record: &&Extension| matches!(record, Extension::Sectors(id, ..) if !ids.contains(id));

        let removed = self.extensions.iter().filter(is_orphan).map(|record| (record.clone(), false));
        let added =
            ids.iter().filter(|id| self.stored_sectors(**id).is_none()).map(|id| (served.record(*id), true));
        removed.chain(added).map(|(record, is_present)| Change::Extension(record, is_present)).collect()
    }

    /// Whether a volume's logical sectors differ from the pool's `pool_bytes`.
    pub fn has_other_sectors_than(&self, pool_bytes: u32) -> bool {
        self.extensions
            .iter()
            .any(|record| matches!(record, Extension::Sectors(_, bytes, _) if *bytes != pool_bytes))
    }
}

impl Planner<'_> {
    pub fn store_sectors(&mut self, volume_id: u64, sizes: SectorSizes) {
        self.change(Change::Extension(sizes.record(volume_id), true));
    }

    pub fn remove_sectors(&mut self, volume_id: u64) {
        if let Some(sizes) = self.catalog.stored_sectors(volume_id) {
            self.change(Change::Extension(sizes.record(volume_id), false));
        }
    }

    pub(crate) fn logical_sector_bytes(&self, name: &str) -> u32 {
        self.catalog.sector_sizes(name).map_or(self.context.pool_sector_bytes, |sizes| sizes.logical_bytes)
    }

    /// Fails unless the volume `name` can hold data that was written with sectors of `bytes`.
    pub fn check_received_sectors(&self, name: &str, bytes: u32) -> PoolResult {
        let own = self.logical_sector_bytes(name);
        if own == bytes {
            return Ok(());
        }

        Err(ErrorKind::Refused.error(format!(
            "the data has sectors of {bytes} bytes, but volume {name} has {own}, so hosts could not read its partitions; use a new volume"
        )))
    }

    /// A stream has one sector size for all of its volumes.
    pub fn check_equal_sectors(&self, names: &[String]) -> PoolResult {
        let sizes: BTreeSet<u32> = names.iter().map(|name| self.logical_sector_bytes(name)).collect();
        if sizes.len() <= 1 {
            return Ok(());
        }

        Err(ErrorKind::Refused
            .error("these volumes have different sector sizes; create a mirror for each size"))
    }
}
