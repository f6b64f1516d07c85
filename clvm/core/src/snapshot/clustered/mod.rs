//! A snapshot of a volume that several nodes write to. It is valid only while all of them stay alive.
//!
//! ```text
//!   store: │ node 1: records, slots │ node 2: records, slots │ ...      each area has one writer; all nodes read all areas
//! ```
//!
//! Nodes need no lock or message per chunk, because they all follow two rules:
//! 1. A node overwrites a chunk only after it knows that a record in some node's area lists the chunk. A record is written after the
//!    data that it refers to.
//! 2. To get a chunk's old contents, a node reads the volume first and the records afterwards. If no record lists the chunk, no node
//!    had started to overwrite the chunk at the time of the read. Otherwise the record points to the old contents.
//!
//! Two nodes may both copy a chunk, and both copies are correct. If a node cannot save a chunk, it overwrites the chunk anyway, which
//! breaks the first rule. Data read from the snapshot is therefore valid only after all nodes have confirmed that they followed that
//! rule. The snapshot does not survive a crash.

mod record;

use std::collections::HashMap;

use base::bytes::is_zero;
use block::{Buf, IoError};
#[cfg(feature = "fuzzing")]
pub use record::fuzz;
use record::{RECORD_BYTES, RecordId, SavedChunk};

use crate::snapshot::{StoreIoFn, StoreRequest};

/// The chunk size, which is the unit of copying.
pub const CHUNK_BYTES: u64 = 64 << 10;
/// The maximum number of chunks copied at a time.
pub const BATCH_MAX: usize = 16;
/// The number of records read at a time.
const RECORDS_PER_READ: u32 = 8;

/// The parameters of a snapshot, on which all nodes agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotLayout {
    /// The snapshot's random ID.
    pub snapshot: u64,
    /// The volume's size when the snapshot was taken.
    pub size_bytes: u64,
    /// The size of the store.
    pub store_bytes: u64,
    /// The number of areas, one for each node.
    pub areas: u32,
}

impl SnapshotLayout {
    /// Returns the number of chunks that an area can hold, which is also its number of records.
    pub fn slots(&self) -> u32 {
        let slots = self.store_bytes / u64::from(self.areas.max(1)) / (CHUNK_BYTES + RECORD_BYTES as u64);
        slots.min(u64::from(u32::MAX - 1)) as u32
    }

    fn record_at(&self, area: u32, number: u32) -> u64 {
        let area_bytes = u64::from(self.slots()) * (CHUNK_BYTES + RECORD_BYTES as u64);
        u64::from(area) * area_bytes + u64::from(number) * RECORD_BYTES as u64
    }

    fn slot_at(&self, area: u32, slot: u32) -> u64 {
        self.record_at(area, self.slots()) + u64::from(slot) * CHUNK_BYTES
    }

    /// Returns the length of a chunk. The last one may be short.
    fn chunk_len(&self, chunk: u64) -> usize {
        self.size_bytes.saturating_sub(chunk.saturating_mul(CHUNK_BYTES)).min(CHUNK_BYTES) as usize
    }
}

/// Why the snapshot has become invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidationCause {
    /// This node's area is full.
    #[error(
        "the snapshot store is full because too much data was overwritten; use `--snapshot-size` to make it larger"
    )]
    Full,
    /// The volume cannot be read.
    #[error("cannot read the volume: {0}")]
    Volume(IoError),
    /// I/O to the store failed.
    #[error("I/O to the snapshot store failed: {0}")]
    Store(IoError),
    /// The saved chunk for this offset of the volume is corrupt.
    #[error("the saved data for offset {0} is corrupt: something else has written to the snapshot store")]
    Corrupt(u64),
}

/// One reader's or writer's index of the saved chunks.
#[derive(Debug)]
pub struct SavedChunkIndex {
    layout: SnapshotLayout,
    /// For each area, the number of records that this index has read or written.
    records: Vec<u32>,
    /// The number of slots that this index has written.
    slots: u32,
    /// The saved chunks, each with its area and entry.
    chunks: HashMap<u64, (u32, SavedChunk)>,
}

impl SavedChunkIndex {
    /// Creates an empty index.
    pub fn new(layout: SnapshotLayout) -> SavedChunkIndex {
        SavedChunkIndex { layout, records: vec![0; layout.areas as usize], slots: 0, chunks: HashMap::new() }
    }

    /// Reads the new records of all areas except `local_area`.
    fn read_new_records(
        &mut self,
        local_area: Option<u32>,
        store: &mut StoreIoFn<'_>,
    ) -> Result<(), InvalidationCause> {
        let layout = self.layout;
        for (area, number) in (0..).zip(&mut self.records).filter(|(area, _)| Some(*area) != local_area) {
            'area: while *number < layout.slots() {
                let len = RECORDS_PER_READ.min(layout.slots() - *number) as usize * RECORD_BYTES;
                let blocks = store(StoreRequest::Read(layout.record_at(area, *number), len))
                    .map_err(InvalidationCause::Store)?;
                for block in blocks.chunks(RECORD_BYTES) {
                    let id = RecordId { snapshot: layout.snapshot, area, number: *number };
                    let Some(entries) = record::decode(id, block) else { break 'area };
                    self.chunks.extend(entries.into_iter().map(|entry| (entry.chunk, (area, entry))));
                    *number += 1;
                }
            }
        }

        Ok(())
    }

    /// Saves these chunks, so that they may be overwritten. `chunks` must be sorted, and have at most [`BATCH_MAX`] elements.
    /// `area` is this node's area.
    ///
    /// # Errors
    /// The chunks cannot be saved.
    pub fn save_chunks(
        &mut self,
        area: u32,
        chunks: &[u64],
        volume: &mut StoreIoFn<'_>,
        store: &mut StoreIoFn<'_>,
    ) -> Result<(), InvalidationCause> {
        let layout = self.layout;
        let wanted: Vec<u64> =
            chunks.iter().copied().filter(|chunk| !self.chunks.contains_key(chunk)).collect();
        if wanted.is_empty() {
            return Ok(());
        }

        let mut runs = Vec::new();
        for run in wanted.chunk_by(|one, next| one + 1 == *next) {
            let len = run.iter().map(|chunk| layout.chunk_len(*chunk)).sum();
            runs.push((
                run[0],
                volume(StoreRequest::Read(run[0] * CHUNK_BYTES, len)).map_err(InvalidationCause::Volume)?,
            ));
        }

        self.read_new_records(Some(area), store)?;
        let read = runs.iter().flat_map(|(first, bytes)| (*first..).zip(bytes.chunks(CHUNK_BYTES as usize)));
        let mut entries = Vec::new();
        let mut content = Vec::new();
        let mut next = self.slots;

        for (chunk, bytes) in read.filter(|(chunk, _)| !self.chunks.contains_key(chunk)) {
            let slot = (!is_zero(bytes)).then_some(next);
            if slot.is_some() {
                next += 1;
                content.extend_from_slice(bytes);
                content.resize(content.len().next_multiple_of(CHUNK_BYTES as usize), 0);
            }

            entries.push(SavedChunk { chunk, slot, crc: crc32c::crc32c(bytes) });
        }

        if entries.is_empty() {
            return Ok(());
        }

        let number = self.records[area as usize];
        if next > layout.slots() || number == layout.slots() {
            return Err(InvalidationCause::Full);
        }

        if !content.is_empty() {
            store(StoreRequest::Write(layout.slot_at(area, self.slots), &content))
                .map_err(InvalidationCause::Store)?;
        }

        let block = record::encode(RecordId { snapshot: layout.snapshot, area, number }, &entries);
        store(StoreRequest::Write(layout.record_at(area, number), &block))
            .map_err(InvalidationCause::Store)?;
        (self.records[area as usize], self.slots) = (number + 1, next);
        self.chunks.extend(entries.into_iter().map(|entry| (entry.chunk, (area, entry))));
        Ok(())
    }

    /// Returns how full `area` is, in hundredths of a percent. It must be the area to which this index writes.
    pub fn fill(&self, area: u32) -> u32 {
        base::basis_points(
            self.slots.max(self.records[area as usize]).into(),
            self.layout.slots().max(1).into(),
        )
    }

    /// Reads the snapshot's contents. The range must start and end at chunk boundaries.
    ///
    /// # Errors
    /// The data cannot be read.
    pub fn read(
        &mut self,
        at: u64,
        len: usize,
        volume: &mut StoreIoFn<'_>,
        store: &mut StoreIoFn<'_>,
    ) -> Result<Buf, InvalidationCause> {
        let mut piece = volume(StoreRequest::Read(at, len)).map_err(InvalidationCause::Volume)?;
        self.read_new_records(None, store)?;

        for (chunk, bytes) in (at / CHUNK_BYTES..).zip(piece.chunks_mut(CHUNK_BYTES as usize)) {
            let Some(&(area, entry)) = self.chunks.get(&chunk) else { continue };
            match entry.slot {
                Some(slot) => {
                    let old =
                        store(StoreRequest::Read(self.layout.slot_at(area, slot), CHUNK_BYTES as usize));
                    bytes.copy_from_slice(&old.map_err(InvalidationCause::Store)?[..bytes.len()]);
                }
                None => bytes.fill(0),
            }

            if crc32c::crc32c(bytes) != entry.crc {
                return Err(InvalidationCause::Corrupt(chunk * CHUNK_BYTES));
            }
        }

        Ok(piece)
    }
}
