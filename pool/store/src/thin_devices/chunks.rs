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

impl ThinDevices {
    pub fn delta(&self, device: u32, base: Option<u32>, from: u64) -> PoolResult<Delta> {
        self.run(|pool, io| pool.delta(device, base, from, io))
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

    /// Reads blocks of chunks concurrently, and returns them without gaps. The chunks must belong to a snapshot.
    pub fn read_blocks<'a>(
        &self,
        wanted: impl Iterator<Item = (&'a Chunk, Subblocks)>,
    ) -> Result<Vec<u8>, IoError> {
        // Each run is contiguous both in the pool and in the result.
        let mut runs: Vec<Range<u64>> = Vec::new();
        let mut offsets = Vec::new();
        let mut len = 0;
        let mut run_end = None;

        for (chunk, blocks) in wanted {
            if self.is_lost(chunk) {
                return Err(IoErrorKind::Medium.into());
            }

            for Piece { bytes, data } in chunk.pieces(blocks) {
                let place = data
                    .map(|data| data * self.chunk_bytes + bytes.start..data * self.chunk_bytes + bytes.end);

                match (&place, runs.last_mut()) {
                    (Some(place), Some(run)) if run_end == Some(place.start) => run.end = place.end,
                    (Some(place), _) => {
                        runs.push(place.clone());
                        offsets.push(len);
                    }
                    (None, _) => {}
                }

                run_end = place.map(|place| place.end);
                len += (bytes.end - bytes.start) as usize;
            }
        }

        let mut all = vec![0; len];
        for (offset, read) in offsets.into_iter().zip(self.data_io().read_data(&runs)) {
            let read = read?;
            all[offset..][..read.len()].copy_from_slice(&read);
        }

        Ok(all)
    }
}
