//! Finds the volumes and snapshots that use damaged parts of the disk. Thin metadata has no reverse map, so this reads all mappings.

use std::ops::Range;

use pool_catalog::PoolResult;
use pool_catalog::api::{Damage, DamagePage, DamageSearch};

use crate::disk_set::disk_base;
use crate::journal::JOURNAL_BYTES;
use crate::storage::Storage;
use crate::thin_devices::{Chunk, ThinDevices};

/// The number of metadata leaves that one request reads.
const STEPS_MAX: usize = 2000;
const PAGE_ITEMS: usize = 1000;

/// The parts of the sorted `ranges` that are within `area`.
fn within<'a>(ranges: &'a [Range<u64>], area: &Range<u64>) -> impl Iterator<Item = Range<u64>> + use<'a> {
    let Range { start, end } = *area;
    let rest = ranges[ranges.partition_point(|range| range.end <= start)..].iter();
    rest.map(move |range| range.start.max(start)..range.end.min(end)).take_while(|part| !part.is_empty())
}

/// The sorted parts of the disks that are known to be corrupt.
#[derive(Default)]
pub(crate) struct KnownDamage(Vec<Range<u64>>);

impl KnownDamage {
    pub fn replace(&mut self, ranges: &[Range<u64>]) {
        self.0 = ranges.to_vec();
    }

    /// The first chunk of a device, from `next` on, that has known damage.
    pub fn first_chunk(&self, thin: &ThinDevices, device: u32, mut next: u64) -> PoolResult<Option<u64>> {
        let is_damaged = |chunk: &Chunk| {
            thin.is_lost(chunk)
                || thin.disk_places(chunk).any(|(_, area)| within(&self.0, &area).next().is_some())
        };
        let has_damage = !self.0.is_empty() || thin.pool.is_lost(0..u64::MAX);

        while next != u64::MAX && has_damage {
            let delta = thin.delta(device, None, next)?;
            for (chunk, [data, _]) in delta.blocks {
                if is_damaged(&thin.chunk(data)?) {
                    return Ok(Some(chunk));
                }
            }

            next = delta.end;
        }

        Ok(None)
    }
}

/// Continues a search.
pub(crate) fn locate(
    storage: &Storage,
    DamageSearch { ranges, from }: &DamageSearch,
) -> PoolResult<DamagePage> {
    let thin = storage.thin();
    let mut items = Vec::new();
    if *from == (0, 0) {
        let areas = &thin.areas;
        let journal = storage.layout().journal_offset()?;
        let headers =
            (0..storage.disks().count()).map(disk_base).map(|base| base..base + journal + JOURNAL_BYTES);

        let others = [&areas.metadata, &areas.metadata_copy, &areas.log].into_iter().flatten().cloned();

        for area in &Vec::from_iter(headers.chain(others)) {
            items.extend(within(ranges, area).map(|part| Damage {
                volume: None,
                offset: part.start,
                bytes: part.end - part.start,
            }));
        }
    }

    let volumes = storage.catalog().volumes.iter().map(|(name, volume)| (volume.device, name.clone()));
    let snapshots = storage
        .catalog()
        .snapshots
        .iter()
        .map(|((volume, name), snapshot)| (snapshot.device, format!("{volume}@{name}")));

    let trash = storage.catalog().trash.values();
    let trash = trash
        .flat_map(|item| item.devices().map(|device| (device, format!("{} (in the trash)", item.name()))));

    let devices = std::collections::BTreeMap::from_iter(volumes.chain(snapshots).chain(trash));
    let mut steps = 0;

    for (device, name) in devices.range(from.0..) {
        let mut next = if *device == from.0 { from.1 } else { 0 };
        while next != u64::MAX {
            if steps == STEPS_MAX || items.len() >= PAGE_ITEMS {
                return Ok(DamagePage { items, next: Some((*device, next)) });
            }

            let delta = thin.delta(*device, None, next)?;
            for (chunk, [data, _]) in delta.blocks {
                for (offset, area) in thin.disk_places(&thin.chunk(data)?) {
                    items.extend(within(ranges, &area).map(|part| Damage {
                        volume: Some(name.clone()),
                        offset: chunk * thin.chunk_bytes + offset + part.start - area.start,
                        bytes: part.end - part.start,
                    }));
                }
            }

            next = delta.end;
            steps += 1;
        }
    }

    Ok(DamagePage { items, next: None })
}
