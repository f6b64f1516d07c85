//! A snapshot of a volume that several nodes write to, for as long as all of them live.
//!
//! ```text
//!   the room: │ node 1: records, slots │ node 2: records, slots │ ...      each area has one writer; all read all
//! ```
//!
//! Nodes need no lock and no message for a chunk, since all keep to two rules:
//! 1. A chunk is changed once a record of any node is known to have it. A record is written after the content that it names.
//! 2. Who wants a chunk's old content reads the volume first and the records after that. If none has the chunk, nobody had begun to change
//!    it when it was read; if one has, that is the old content.
//!
//! Two nodes may both copy a chunk: both copies are right. A node that cannot keep to the first rule goes on without it, so what was read
//! counts only once all nodes have said that they did. Nothing of this outlives a crash.

mod record;

use std::collections::HashMap;

use block::{Buf, IoError};

use crate::{Ask, Io};
#[cfg(feature = "fuzzing")]
pub use record::fuzz;
use record::{Entry, Name, RECORD_BYTES};

/// What is copied for a write of one byte.
pub const CHUNK_BYTES: u64 = 64 << 10;
/// Chunks that are copied at a time.
pub const BATCH_MAX: usize = 16;
/// Records that are read at a time.
const RECORDS_AHEAD: u32 = 8;

/// What all nodes agree on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// A random number.
    pub snapshot: u64,
    /// Of the volume, at that moment.
    pub size_bytes: u64,
    /// Of the room.
    pub room_bytes: u64,
    /// One for each node.
    pub areas: u32,
}

impl Layout {
    /// Chunks that an area holds, and records.
    pub fn slots(&self) -> u32 {
        let slots = self.room_bytes / u64::from(self.areas.max(1)) / (CHUNK_BYTES + RECORD_BYTES as u64);
        slots.min(u64::from(u32::MAX - 1)) as u32
    }

    fn record_at(&self, area: u32, number: u32) -> u64 {
        let area_bytes = u64::from(self.slots()) * (CHUNK_BYTES + RECORD_BYTES as u64);
        u64::from(area) * area_bytes + u64::from(number) * RECORD_BYTES as u64
    }

    fn slot_at(&self, area: u32, slot: u32) -> u64 {
        self.record_at(area, self.slots()) + u64::from(slot) * CHUNK_BYTES
    }

    /// The last one may be short.
    fn chunk_len(&self, chunk: u64) -> usize {
        self.size_bytes.saturating_sub(chunk.saturating_mul(CHUNK_BYTES)).min(CHUNK_BYTES) as usize
    }
}

/// Why the snapshot is of no use any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Spoiled {
    /// This node's area.
    #[error("more was overwritten than the snapshot has room for; `--room` gives it more")]
    Full,
    /// The volume.
    #[error("the volume cannot be read: {0}")]
    Volume(IoError),
    /// The room.
    #[error("the snapshot's room: {0}")]
    Room(IoError),
    /// At this byte of the volume.
    #[error("somebody has written to the snapshot's room: the copy of byte {0} is damaged")]
    Damaged(u64),
}

/// What one reader or writer knows of the snapshot.
#[derive(Debug)]
pub struct Known {
    layout: Layout,
    /// Records of each area that were read, or written here.
    records: Vec<u32>,
    /// Slots that were written here.
    slots: u32,
    /// With their areas.
    chunks: HashMap<u64, (u32, Entry)>,
}

impl Known {
    /// Nothing yet.
    pub fn new(layout: Layout) -> Known {
        Known { layout, records: vec![0; layout.areas as usize], slots: 0, chunks: HashMap::new() }
    }

    /// Reads the records that are new, of all areas but `own`.
    fn catch_up(&mut self, own: Option<u32>, room: &mut Io<'_>) -> Result<(), Spoiled> {
        let layout = self.layout;
        for (area, number) in (0..).zip(&mut self.records).filter(|(area, _)| Some(*area) != own) {
            'area: while *number < layout.slots() {
                let len = RECORDS_AHEAD.min(layout.slots() - *number) as usize * RECORD_BYTES;
                let blocks = room(Ask::Read(layout.record_at(area, *number), len)).map_err(Spoiled::Room)?;
                for block in blocks.chunks(RECORD_BYTES) {
                    let name = Name { snapshot: layout.snapshot, area, number: *number };
                    let Some(entries) = record::decode(name, block) else { break 'area };
                    self.chunks.extend(entries.into_iter().map(|entry| (entry.chunk, (area, entry))));
                    *number += 1;
                }
            }
        }
        Ok(())
    }

    /// Sees to it that these chunks, [`BATCH_MAX`] at most and in order, may be changed. `area` is this node's.
    ///
    /// # Errors
    /// They cannot be kept.
    pub fn keep(
        &mut self,
        area: u32,
        chunks: &[u64],
        volume: &mut Io<'_>,
        room: &mut Io<'_>,
    ) -> Result<(), Spoiled> {
        let layout = self.layout;
        let wanted: Vec<u64> =
            chunks.iter().copied().filter(|chunk| !self.chunks.contains_key(chunk)).collect();
        if wanted.is_empty() {
            return Ok(());
        }
        let mut runs = Vec::new();
        for run in wanted.chunk_by(|one, next| one + 1 == *next) {
            let len = run.iter().map(|chunk| layout.chunk_len(*chunk)).sum();
            runs.push((run[0], volume(Ask::Read(run[0] * CHUNK_BYTES, len)).map_err(Spoiled::Volume)?));
        }
        self.catch_up(Some(area), room)?;
        let read = runs.iter().flat_map(|(first, bytes)| (*first..).zip(bytes.chunks(CHUNK_BYTES as usize)));
        let (mut entries, mut content, mut next) = (Vec::new(), Vec::new(), self.slots);
        for (chunk, bytes) in read.filter(|(chunk, _)| !self.chunks.contains_key(chunk)) {
            let slot = (!is_zero(bytes)).then_some(next);
            if slot.is_some() {
                next += 1;
                content.extend_from_slice(bytes);
                content.resize(content.len().next_multiple_of(CHUNK_BYTES as usize), 0);
            }
            entries.push(Entry { chunk, slot, crc: crc32c::crc32c(bytes) });
        }
        if entries.is_empty() {
            return Ok(());
        }
        let number = self.records[area as usize];
        if next > layout.slots() || number == layout.slots() {
            return Err(Spoiled::Full);
        }
        if !content.is_empty() {
            room(Ask::Write(layout.slot_at(area, self.slots), &content)).map_err(Spoiled::Room)?;
        }
        let block = record::encode(Name { snapshot: layout.snapshot, area, number }, &entries);
        room(Ask::Write(layout.record_at(area, number), &block)).map_err(Spoiled::Room)?;
        (self.records[area as usize], self.slots) = (number + 1, next);
        self.chunks.extend(entries.into_iter().map(|entry| (entry.chunk, (area, entry))));
        Ok(())
    }

    /// How full the area is that was written here, in hundredths of a percent.
    pub fn fill(&self, area: u32) -> u32 {
        base::share(self.slots.max(self.records[area as usize]).into(), self.layout.slots().max(1).into())
    }

    /// So many bytes as they were, from the start of a chunk to the end of one.
    ///
    /// # Errors
    /// They cannot be read.
    pub fn read(
        &mut self,
        at: u64,
        len: usize,
        volume: &mut Io<'_>,
        room: &mut Io<'_>,
    ) -> Result<Buf, Spoiled> {
        let mut piece = volume(Ask::Read(at, len)).map_err(Spoiled::Volume)?;
        self.catch_up(None, room)?;
        for (chunk, bytes) in (at / CHUNK_BYTES..).zip(piece.chunks_mut(CHUNK_BYTES as usize)) {
            let Some(&(area, entry)) = self.chunks.get(&chunk) else { continue };
            match entry.slot {
                Some(slot) => {
                    let old = room(Ask::Read(self.layout.slot_at(area, slot), CHUNK_BYTES as usize));
                    bytes.copy_from_slice(&old.map_err(Spoiled::Room)?[..bytes.len()]);
                }
                None => bytes.fill(0),
            }
            if crc32c::crc32c(bytes) != entry.crc {
                return Err(Spoiled::Damaged(chunk * CHUNK_BYTES));
            }
        }
        Ok(piece)
    }
}

/// Whether all bytes are zero.
pub fn is_zero(bytes: &[u8]) -> bool {
    // A run of zeroes equals itself a little further on: memcmp is faster than a loop.
    let head = bytes.len().min(16);
    let (first, rest) = bytes.split_at(head);
    first.iter().all(|b| *b == 0) && bytes.get(..rest.len()).is_some_and(|shifted| shifted == rest)
}
