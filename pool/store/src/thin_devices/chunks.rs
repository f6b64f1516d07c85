//! Finds and reads the contents of a snapshot's chunks. Those of a partial chunk are spread over several chunks of the pool.

use std::ops::Range;

use block::{IoError, IoErrorKind};
use clvm_core::thin::{DataIo, Delta, Piece, Pieces, Subblocks};
use pool_catalog::PoolResult;

use super::ThinDevices;
use crate::ranges::translate;

/// Where the contents of a volume's chunk are.
#[derive(Clone, Debug)]
pub(crate) struct Chunk(Pieces);

impl Chunk {
    /// The blocks that are not stored in the same place in both chunks.
    pub fn differences(&self, other: &Chunk) -> Subblocks {
        let pairs = self.0.iter().flat_map(|own| other.0.iter().map(move |other| (own, other)));

        pairs.filter(|(own, other)| own.data != other.data).fold(Subblocks::default(), |all, (own, other)| {
            all | (Subblocks::touching(own.bytes.clone()) & Subblocks::touching(other.bytes.clone()))
        })
    }

    /// The pieces of these blocks, in order.
    fn pieces(&self, blocks: Subblocks) -> impl Iterator<Item = Piece> {
        self.0.iter().flat_map(move |piece| {
            (Subblocks::touching(piece.bytes.clone()) & blocks)
                .runs()
                .map(|bytes| Piece { bytes, data: piece.data })
        })
    }
}

/// A read of blocks of several chunks.
#[derive(Default)]
pub(crate) struct BlockRead {
    /// Each offset in the result, with the bytes of the data area that go there. The rest is zeroes.
    runs: Vec<(usize, Range<u64>)>,
    len: usize,
    is_lost: bool,
}

impl ThinDevices {
    pub fn delta(&self, device: u32, base: Option<u32>, from: u64) -> PoolResult<Delta> {
        self.run(|pool, io| pool.delta(device, base, from, io))
    }

    /// Whether a device maps the same chunks as one of its snapshots.
    pub fn is_unchanged(&self, device: u32, snapshot: u32) -> PoolResult<bool> {
        let mut next = 0;

        while next != u64::MAX {
            let delta = self.delta(device, Some(snapshot), next)?;
            if !delta.blocks.is_empty() {
                return Ok(false);
            }
            next = delta.end;
        }

        Ok(true)
    }

    /// Looks up the chunk of the pool that a volume maps. `None` stands for a hole.
    pub fn chunk(&self, data: Option<u64>) -> PoolResult<Chunk> {
        let hole = || Ok(Pieces::from_iter([Piece { bytes: 0..self.chunk_bytes, data: None }]));

        data.map_or_else(hole, |data| self.run(|pool, io| pool.pieces(data, io))).map(Chunk)
    }

    pub fn all_blocks(&self) -> Subblocks {
        Subblocks::touching(0..self.chunk_bytes)
    }

    /// The offset in the chunk and the place on the disks of each part that has data.
    pub fn disk_places(&self, chunk: &Chunk) -> impl Iterator<Item = (u64, Range<u64>)> {
        chunk.0.iter().filter_map(|Piece { bytes, data }| {
            let position = (*data)? * self.chunk_bytes + bytes.start;

            Some((bytes.start, translate(&self.areas.data, position, bytes.end - bytes.start).next()?))
        })
    }

    /// Whether a chunk stands for writes that replay could not recover.
    pub fn is_lost(&self, chunk: &Chunk) -> bool {
        chunk.0.iter().filter_map(|piece| piece.data).any(|data| self.pool.is_lost(data..data + 1))
    }

    /// Plans the read of blocks of chunks, which must belong to a snapshot.
    pub fn plan_read<'a>(&self, wanted: impl Iterator<Item = (&'a Chunk, Subblocks)>) -> BlockRead {
        let mut read = BlockRead::default();
        let mut run_end = None;

        for (chunk, blocks) in wanted {
            read.is_lost |= self.is_lost(chunk);

            for Piece { bytes, data } in chunk.pieces(blocks) {
                let place = data
                    .map(|data| data * self.chunk_bytes + bytes.start..data * self.chunk_bytes + bytes.end);

                match (&place, read.runs.last_mut()) {
                    (Some(place), Some((_, run))) if run_end == Some(place.start) => run.end = place.end,
                    (Some(place), _) => read.runs.push((read.len, place.clone())),
                    (None, _) => {}
                }

                run_end = place.map(|place| place.end);
                read.len += (bytes.end - bytes.start) as usize;
            }
        }

        read
    }

    /// Performs reads concurrently. Each returns its blocks without gaps.
    pub fn read_blocks<const N: usize>(&self, reads: [BlockRead; N]) -> [Result<Vec<u8>, IoError>; N] {
        let runs = Vec::from_iter(reads.iter().flat_map(|read| &read.runs).map(|(_, run)| run.clone()));
        let mut results = self.data_io().read_data(&runs).into_iter();

        reads.map(|BlockRead { runs, len, is_lost }| {
            let own = Vec::from_iter(results.by_ref().take(runs.len()));
            if is_lost {
                return Err(IoErrorKind::Medium.into());
            }

            let mut all = vec![0; len];
            for ((offset, _), data) in runs.into_iter().zip(own) {
                let data = data?;
                all[offset..][..data.len()].copy_from_slice(&data);
            }
            Ok(all)
        })
    }
}
