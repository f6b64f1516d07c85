//! Which parts of a disk a rebuild must copy, and a scrub must read.

use std::ops::Range;

use clvm_core::thin::PoolDevice;
use pool_catalog::PoolResult;

use super::Storage;
use crate::disk::BLOCK_BYTES;
use crate::disk_set::{disk_base, split};
use crate::layout::scan_recording;
use crate::ranges::{locate, push};

/// The number of bitmaps that one request examines.
const STEPS_MAX: usize = 64;

impl Storage {
    /// What a disk uses before its first area, which starts at `end`.
    fn used_before_areas(&self, index: usize, end: u64) -> Vec<Range<u64>> {
        let base = disk_base(index);
        let mut used = if index == 0 { Vec::from_iter(self.journal.used_ranges()) } else { Vec::new() };

        // After an interrupted upgrade, only the peer may have a label, which a resync must remove.
        if self.catalog.reserved_devices.is_some() {
            used.extend(checksums::LABEL_OFFSETS.map(|offset| base + offset..base + offset + BLOCK_BYTES));
        }
        if !matches!(scan_recording(&*self.io, base, &mut used), Ok(Some(_))) {
            used.push(base..end);
        }

        used.sort_unstable_by_key(|range| range.start);
        used
    }

    /// Describes a part of a disk that starts at the address `from` and lies in one area.
    fn used_in_area(&self, from: u64) -> PoolResult<(Vec<Range<u64>>, u64)> {
        let (index, _) = split(from);
        let base = disk_base(index);
        let areas = &self.thin.areas;
        let extents = self.labels().get(index).into_iter().flat_map(|label| &label.checksums.extents);
        let checksums = Vec::from_iter(extents.map(|extent| base + extent.start..base + extent.end));

        let on_disk = areas
            .each()
            .into_iter()
            .flatten()
            .chain(&checksums)
            .filter(|range| split(range.start).0 == index);
        let bounds = Vec::from_iter(on_disk.flat_map(|range| [range.start, range.end]));
        let end = bounds.iter().copied().filter(|bound| *bound > from).min().unwrap_or(disk_base(index + 1));

        if locate(&areas.log, from).is_some() {
            return Ok((Vec::from_iter(Some(from..end)), end));
        }

        // After an upgrade, the checksums and the copy are within the data area.
        let metadata = locate(&areas.metadata, from).or_else(|| locate(&areas.metadata_copy, from));
        let data = locate(&areas.data, from).filter(|_| locate(&checksums, from).is_none());

        match (metadata, data) {
            (Some(part), _) => {
                let blocks = part.start / BLOCK_BYTES..(part.start + end - from).div_ceil(BLOCK_BYTES);
                let (used, last) =
                    self.thin.run(|pool, io| pool.used_blocks(PoolDevice::Metadata, blocks, io))?;
                let address = |block: u64| block * BLOCK_BYTES + from - part.start;

                Ok((
                    used.iter().map(|run| address(run.start)..address(run.end)).collect(),
                    address(last).min(end),
                ))
            }
            (None, Some(part)) => {
                let chunk_bytes = self.thin.chunk_bytes;
                let chunks = part.start / chunk_bytes..(part.start + end - from).div_ceil(chunk_bytes);
                let (used, last) = self.thin.run(|pool, io| pool.used_data_bytes(chunks, io))?;
                let address = |position: u64| position + from - part.start;

                Ok((
                    used.iter().map(|run| address(run.start)..address(run.end)).collect(),
                    address(last * chunk_bytes).min(end),
                ))
            }
            _ if bounds.iter().all(|bound| *bound > from) => Ok((self.used_before_areas(index, end), end)),
            _ => Ok((Vec::new(), end)),
        }
    }

    /// Lists at most `ranges_max` ranges of a disk that are in use from an offset on, and where that description ends. The pool writes any
    /// other block before it depends on its contents.
    pub fn allocation(
        &self,
        index: usize,
        mut from: u64,
        ranges_max: usize,
        also_used: &[Range<u64>],
    ) -> PoolResult<(Vec<Range<u64>>, u64)> {
        let base = disk_base(index);
        let mut all = Vec::new();

        for _ in 0..STEPS_MAX {
            if all.len() > ranges_max || from >= disk_base(1) {
                break;
            }

            let (mut used, end) = self.used_in_area(base + from)?;
            used.extend(
                also_used.iter().filter(|range| range.start < end && range.end > base + from).cloned(),
            );
            used.sort_unstable_by_key(|range| range.start);

            for range in used {
                push(&mut all, (range.start - base).max(from)..range.end.min(end) - base);
            }
            from = all.get(ranges_max).map_or(end - base, |surplus| surplus.start);
        }

        all.truncate(ranges_max);
        self.check()?;

        let end = if from >= disk_base(1) { u64::MAX } else { from };
        Ok((all, end))
    }
}
