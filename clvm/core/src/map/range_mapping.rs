//! Maps the byte range of a request to the underlying devices.

use block::Op;

use crate::map::table::{IndexedSegment, IndexedTarget, MappingTable};

/// A *piece*: the part of a request that is contiguous on one target. A piece of a striped segment need not be contiguous in the
/// request: it consists of one *run* for each chunk that it covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TargetRange {
    pub to: RangeTarget,
    /// The offset on the target.
    pub target_offset: u64,
    pub len: u64,
    /// The offset of the first run in the request.
    at: u64,
    /// The length of the first run.
    first_len: u64,
    /// The offset of the second run in the request.
    second_at: u64,
    /// The maximum length of each later run.
    chunk: u64,
    /// The distance between the starts of the later runs.
    stride: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RangeTarget {
    Device(usize),
    Error,
    Zero,
}

/// A range that is contiguous both in the request and on the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ContiguousRun {
    /// The offset in the request.
    pub at: u64,
    /// The offset in the piece.
    pub piece_offset: u64,
    pub len: u64,
}

impl TargetRange {
    fn contiguous(to: RangeTarget, target_offset: u64, at: u64, len: u64) -> TargetRange {
        TargetRange { to, target_offset, len, at, first_len: len, second_at: 0, chunk: 0, stride: 0 }
    }

    pub fn runs(self) -> impl Iterator<Item = ContiguousRun> {
        let mut next = Some(ContiguousRun { at: self.at, piece_offset: 0, len: self.first_len });
        let mut after = self.second_at;
        std::iter::from_fn(move || {
            let run = next?;
            let within = run.piece_offset + run.len;
            let len = self.chunk.min(self.len - within);
            next = (len > 0).then_some(ContiguousRun { at: after, piece_offset: within, len });
            after += self.stride;
            Some(run)
        })
    }
}

impl MappingTable {
    pub(crate) fn segment_at(&self, offset: u64) -> Option<&IndexedSegment> {
        let after = self.segments.partition_point(|segment| segment.start <= offset);
        self.segments.get(after.checked_sub(1)?).filter(|segment| offset - segment.start < segment.bytes)
    }

    /// Returns the target and the offset on it, if the whole range is contiguous on one target.
    pub(crate) fn contiguous_target(&self, offset: u64, len: u64) -> Option<(RangeTarget, u64)> {
        let segment = self.segment_at(offset)?;
        let within = offset - segment.start;
        if len > segment.bytes - within {
            return None;
        }

        match &segment.target {
            IndexedTarget::Linear { target_index: device, offset } => {
                Some((RangeTarget::Device(*device), offset + within))
            }
            IndexedTarget::Striped { chunk, stripes } => {
                let number = within / chunk;
                let in_chunk = within % chunk;
                let (device, first) = stripes[(number % stripes.len() as u64) as usize];
                let target_offset = first + number / stripes.len() as u64 * chunk + in_chunk;

                (len <= chunk - in_chunk).then_some((RangeTarget::Device(device), target_offset))
            }
            IndexedTarget::Error => Some((RangeTarget::Error, 0)),
            IndexedTarget::Zero => Some((RangeTarget::Zero, 0)),
        }
    }

    /// Splits a range into pieces. The range must be within the volume.
    pub(crate) fn pieces(&self, offset: u64, len: u64) -> Vec<TargetRange> {
        let mut pieces = Vec::new();
        let end = offset + len;
        let first = self.segments.partition_point(|segment| segment.start + segment.bytes <= offset);
        for segment in self.segments[first..].iter().take_while(|segment| segment.start < end) {
            let from = offset.max(segment.start);
            let to = end.min(segment.start + segment.bytes);
            let at = from - offset;
            let within = from - segment.start;

            match &segment.target {
                IndexedTarget::Linear { target_index: device, offset } => {
                    pieces.push(TargetRange::contiguous(
                        RangeTarget::Device(*device),
                        offset + within,
                        at,
                        to - from,
                    ));
                }
                IndexedTarget::Striped { chunk, stripes } => {
                    let range = (within, to - segment.start);
                    let of_stripe =
                        |(n, stripe): (usize, &_)| stripe_piece(*chunk, stripes.len(), n, *stripe, range, at);
                    pieces.extend(stripes.iter().enumerate().filter_map(of_stripe));
                }
                IndexedTarget::Error => {
                    pieces.push(TargetRange::contiguous(RangeTarget::Error, 0, at, to - from));
                }
                IndexedTarget::Zero => {
                    pieces.push(TargetRange::contiguous(RangeTarget::Zero, 0, at, to - from));
                }
            }
        }

        pieces
    }
}

/// Returns the piece that stripe `number` holds of the range `from..to` in a striped segment. The range starts at offset `at` in the
/// request.
fn stripe_piece(
    chunk: u64,
    stripes: usize,
    number: usize,
    (device, offset): (usize, u64),
    (from, to): (u64, u64),
    at: u64,
) -> Option<TargetRange> {
    let stripes = stripes as u64;
    let number = number as u64;
    let first = from / chunk;
    let last = (to - 1) / chunk;
    let first = first + (number + stripes - first % stripes) % stripes;
    if first > last {
        return None;
    }

    let last = last - (last % stripes + stripes - number) % stripes;
    let start = from.max(first * chunk);
    let end = to.min((last + 1) * chunk);
    let target_offset =
        |byte: u64, chunk_index: u64| offset + chunk_index / stripes * chunk + (byte - chunk_index * chunk);
    let run = end.min((first + 1) * chunk) - start;

    Some(TargetRange {
        to: RangeTarget::Device(device),
        target_offset: target_offset(start, first),
        len: target_offset(end, last) - target_offset(start, first),
        at: at + (start - from),
        first_len: run,
        second_at: at + ((first + stripes) * chunk).saturating_sub(from),
        chunk,
        stride: stripes * chunk,
    })
}

/// Whether an operation modifies the device's contents.
pub(crate) fn modifies_data(op: Op) -> bool {
    matches!(op, Op::Write { .. } | Op::Discard | Op::WriteZeroes { .. } | Op::Share { .. })
}
