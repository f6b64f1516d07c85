//! Reads a source in the units of a stream, and skips those that hold only zeroes.

use std::ops::Range;
use std::sync::Arc;

use anyhow::Result;
use base::bytes::is_zero;
use block::BlockDevice;
use initiator_cli::source::{ContentChunk, IoPipeline, PipelinedReader};
use pool_catalog::stream::{Batch, Extent, UNIT_BYTES};

/// The number of reads in flight.
const DEPTH: usize = 8;
/// The smallest chunk of a pool. Leaving out fewer zeroes would save no space.
const ZERO_RUN_BYTES: usize = 64 << 10;

/// Collects data that arrives in ascending order.
struct Assembler<F> {
    /// The offset of the unit in `buffer`, if that has any data.
    offset: Option<u64>,
    buffer: Vec<u8>,
    consume: F,
}

impl<F: FnMut(u64, &[u8]) -> Result<()>> Assembler<F> {
    fn push(&mut self, mut offset: u64, mut data: &[u8]) -> Result<()> {
        while !data.is_empty() {
            let within = (offset % UNIT_BYTES) as usize;
            let unit = offset - within as u64;
            let part;
            (part, data) = data.split_at(data.len().min(self.buffer.len() - within));
            offset += part.len() as u64;

            if self.offset != Some(unit) {
                self.finish()?;
            }

            if is_zero(part) {
                continue;
            } else if part.len() == self.buffer.len() {
                (self.consume)(unit, part)?;
            } else {
                self.buffer[within..][..part.len()].copy_from_slice(part);
                self.offset = Some(unit);
            }
        }

        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        if let Some(offset) = self.offset.take() {
            (self.consume)(offset, &self.buffer)?;
            self.buffer.fill(0);
        }

        Ok(())
    }
}

/// Extends sorted ranges to whole units from `start` on, and joins those that then touch.
fn unit_ranges(data: &[Range<u64>], start: u64, end: u64) -> Vec<Range<u64>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();

    for range in data {
        let first = (range.start / UNIT_BYTES * UNIT_BYTES).max(start);
        let last = range.end.min(end).next_multiple_of(UNIT_BYTES).min(end);

        match ranges.last_mut() {
            Some(previous) if first <= previous.end => previous.end = previous.end.max(last),
            _ => ranges.extend((first < last).then_some(first..last)),
        }
    }

    ranges
}

/// Passes each unit from `start` on that is not all zeroes to `consume`, with its offset. The last one is padded.
pub fn read_units(
    device: &Arc<dyn BlockDevice>,
    data: &[Range<u64>],
    start: u64,
    consume: impl FnMut(u64, &[u8]) -> Result<()>,
) -> Result<()> {
    let pipeline = IoPipeline::new()?;
    let mut units = Assembler { offset: None, buffer: vec![0; UNIT_BYTES as usize], consume };

    for range in unit_ranges(data, start, device.geometry().size_bytes) {
        let mut reader = PipelinedReader::new(&pipeline, device, (range.start, range.end), DEPTH)?;
        let mut offset = range.start;
        let failed = |offset, error| anyhow::anyhow!("cannot read the source at offset {offset}: {error}");

        while let Some(chunk) = reader.read().map_err(|error| failed(offset, error))? {
            if let ContentChunk::Data(bytes) = &chunk {
                units.push(offset, bytes)?;
            }
            offset += chunk.bytes();
        }
    }

    units.finish()
}

/// The batch that continues a stream at `position`, and ends with the unit at `offset`.
pub fn unit_batch(position: u64, offset: u64, unit: &[u8]) -> Batch {
    let runs = (offset..).step_by(ZERO_RUN_BYTES).zip(unit.chunks(ZERO_RUN_BYTES));
    let mut extents: Vec<Extent> = Vec::new();

    for (at, run) in runs.filter(|(_, run)| !is_zero(run)) {
        match extents.last_mut() {
            Some(last) if last.offset + last.len == at => last.len += run.len() as u64,
            _ => extents.push(Extent { offset: at, len: run.len() as u64, is_zero: false }),
        }
    }

    let data = Vec::from_iter(
        extents.iter().map(|extent| &unit[(extent.offset - offset) as usize..][..extent.len as usize]),
    );
    match data[..] {
        [only] => Batch::new(position, offset + UNIT_BYTES, extents, only),
        _ => Batch::new(position, offset + UNIT_BYTES, extents, &data.concat()),
    }
}

#[cfg(test)]
mod tests {
    use block::MemoryDevice;
    use reactor::BlockingDevice;

    use super::*;

    const MIB: u64 = UNIT_BYTES;

    #[test]
    fn only_units_with_data_are_passed_on_and_the_last_is_padded() {
        let device: Arc<dyn BlockDevice> = Arc::new(MemoryDevice::new(5 * MIB + 512, 512));
        let disk = BlockingDevice::open(Arc::clone(&device)).unwrap();
        for offset in [512, 2 * MIB - 512, 2 * MIB, 5 * MIB] {
            disk.write(offset, &[7; 512], false).unwrap();
        }

        let mut found = Vec::new();
        let ranges = [0..1024, 2 * MIB - 512..2 * MIB + 512, 3 * MIB..6 * MIB];
        read_units(&device, &ranges, MIB, |offset, unit| {
            assert_eq!(unit.len() as u64, MIB);
            found.push((
                offset,
                unit.iter().position(|byte| *byte == 7),
                unit.iter().rposition(|byte| *byte == 7),
            ));
            Ok(())
        })
        .unwrap();

        let last = MIB as usize - 1;
        assert_eq!(
            found,
            [
                (MIB, Some(last - 511), Some(last)),
                (2 * MIB, Some(0), Some(511)),
                (5 * MIB, Some(0), Some(511))
            ]
        );
    }

    #[test]
    fn batch_leaves_out_chunks_of_zeroes() {
        let mut unit = vec![0; MIB as usize];
        for at in [1, ZERO_RUN_BYTES, 5 * ZERO_RUN_BYTES] {
            unit[at] = 1;
        }

        let batch = unit_batch(0, 3 * MIB, &unit);
        let runs =
            batch.extents.iter().map(|extent| [extent.offset - 3 * MIB, extent.len].map(|bytes| bytes >> 16));
        assert_eq!((Vec::from_iter(runs), batch.end), (vec![[0, 2], [5, 1]], 4 * MIB));
    }
}
