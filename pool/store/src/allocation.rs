//! Which parts of the disk a rebuild must copy, and a scrub must read.
use std::ops::Range;

use clvm_thin::PoolDevice;
use pool_catalog::PoolResult;

use crate::disk::BLOCK_BYTES;
use crate::layout::scan_recording;
use crate::open_pool::OpenPool;
use crate::ranges::{locate, push};

/// The number of bitmaps that one request examines.
const STEPS_MAX: usize = 64;

impl OpenPool {
    fn used_before_thin_pool(&self, end: u64) -> Vec<Range<u64>> {
        let mut used = Vec::from_iter(self.journal.used_ranges());

        // After an interrupted upgrade, only the peer may have a label, which a resync must remove.
        if self.catalog.reserved_devices.is_some() {
            used.extend(checksums::LABEL_OFFSETS.map(|offset| offset..offset + BLOCK_BYTES));
        }

        if !matches!(scan_recording(&*self.io, &mut used), Ok(Some(_))) {
            used.push(0..end);
        }

        used.sort_unstable_by_key(|range| range.start);
        used
    }

    /// Describes a part of the disk that starts at `from` and lies in one area.
    fn used_in_area(&self, from: u64) -> PoolResult<(Vec<Range<u64>>, u64)> {
        let [metadata, data, copy] = &self.thin.ranges;
        let checksums = self.layout.label.iter().flat_map(|label| &label.checksums.extents);
        let bounds = self
            .thin
            .ranges
            .iter()
            .flatten()
            .chain(checksums.clone())
            .flat_map(|range| [range.start, range.end]);
        let end = bounds.clone().filter(|bound| *bound > from).min().unwrap_or(u64::MAX);

        // After an upgrade, the checksums and the copy are within the data area.
        let (device, unit, start) =
            match (locate(metadata, from).or_else(|| locate(copy, from)), locate(data, from)) {
                (Some(part), _) => (PoolDevice::Metadata, BLOCK_BYTES, part.start),
                (None, Some(part)) if !checksums.clone().any(|extent| extent.contains(&from)) => {
                    (PoolDevice::Data, self.thin.chunk_bytes, part.start)
                }
                _ if bounds.min() == Some(end) => return Ok((self.used_before_thin_pool(end), end)),
                _ => return Ok((Vec::new(), end)),
            };

        let (used, last) = self.thin.run(|pool, io| {
            pool.used_blocks(device, start / unit..(start + end - from).div_ceil(unit), io)
        })?;
        let on_disk = |block: u64| block * unit + from - start;
        Ok((used.iter().map(|run| on_disk(run.start)..on_disk(run.end)).collect(), on_disk(last).min(end)))
    }

    /// Lists at most `ranges_max` ranges that are in use from an offset on, and where that description ends. The pool writes any other
    /// block before it depends on its contents.
    pub fn allocation(&self, mut from: u64, ranges_max: usize) -> PoolResult<(Vec<Range<u64>>, u64)> {
        let mut all = Vec::new();

        for _ in 0..STEPS_MAX {
            let (used, end) = self.used_in_area(from)?;
            for range in used {
                push(&mut all, range.start.max(from)..range.end.min(end));
            }

            from = all.get(ranges_max).map_or(end, |surplus| surplus.start);
            if all.len() > ranges_max || from == u64::MAX {
                break;
            }
        }

        all.truncate(ranges_max);
        self.check().map(|()| (all, from))
    }
}
