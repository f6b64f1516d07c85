//! The record in which a node lists the chunks that it has copied. It is one block, which is written once.
//!
//! ```text
//!   0 magic  8 version  12 count  16 snapshot  24 area  28 number  32 entries: chunk (8), slot (4), CRC-32C (4) ...  4092 CRC-32C
//! ```
//! Numbers are little-endian.

use super::BATCH_MAX;

/// The size of a record. It is a whole number of blocks on any disk.
pub const RECORD_BYTES: usize = 4096;
const MAGIC: &[u8; 8] = b"PlnthCow";
const VERSION: u32 = 1;
const HEAD_BYTES: usize = 32;
const ENTRY_BYTES: usize = 16;
const NO_SLOT: u32 = u32::MAX;

/// Uniquely identifies a record. No earlier data in the store has the same ID, so the store needs no wiping.
#[derive(Clone, Copy, Debug)]
pub struct RecordId {
    pub snapshot: u64,
    pub area: u32,
    pub number: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedChunk {
    pub chunk: u64,
    /// The chunk's slot in the area, or `None` if it was all zeroes.
    pub slot: Option<u32>,
    pub crc: u32,
}

fn head(id: RecordId, count: u32) -> Vec<u8> {
    let RecordId { snapshot, area, number } = id;
    let [version, count, area, number] = [VERSION, count, area, number].map(u32::to_le_bytes);
    [&MAGIC[..], &version, &count, &snapshot.to_le_bytes(), &area, &number].concat()
}

/// Encodes a record with at most [`BATCH_MAX`] entries.
pub fn encode(id: RecordId, entries: &[SavedChunk]) -> Vec<u8> {
    let mut block = head(id, entries.len() as u32);
    for entry in entries {
        block.extend(entry.chunk.to_le_bytes());
        block.extend(entry.slot.unwrap_or(NO_SLOT).to_le_bytes());
        block.extend(entry.crc.to_le_bytes());
    }

    block.resize(RECORD_BYTES - 4, 0);
    block.extend(crc32c::crc32c(&block).to_le_bytes());
    block
}

/// Decodes a record. Returns `None` if it has not been written, or only in part.
pub fn decode(id: RecordId, block: &[u8]) -> Option<Vec<SavedChunk>> {
    let (body, crc) = block.split_last_chunk()?;
    let (header, entries) = body.split_at_checked(HEAD_BYTES)?;
    let count = u32::from_le_bytes(*header[12..].first_chunk()?);
    if header != head(id, count)
        || count as usize > BATCH_MAX
        || crc32c::crc32c(body) != u32::from_le_bytes(*crc)
    {
        return None;
    }

    let entry = |bytes: &[u8]| {
        let (chunk, rest) = bytes.split_first_chunk()?;
        let slot = u32::from_le_bytes(*rest.first_chunk()?);
        let crc = u32::from_le_bytes(*rest.last_chunk()?);
        Some(SavedChunk { chunk: u64::from_le_bytes(*chunk), slot: (slot != NO_SLOT).then_some(slot), crc })
    };

    entries.get(..count as usize * ENTRY_BYTES)?.chunks(ENTRY_BYTES).map(entry).collect()
}

/// Fuzzes the record decoder, both with raw bytes and with a valid ID and checksum.
#[cfg(feature = "fuzzing")]
pub fn fuzz(bytes: &[u8]) {
    let id = RecordId { snapshot: 1, area: 2, number: 3 };
    drop(decode(id, bytes));

    let Some((count, rest)) = bytes.split_first() else { return };
    let mut block = [&head(id, (*count).into()), rest].concat();
    block.extend(crc32c::crc32c(&block).to_le_bytes());

    if let Some(entries) = decode(id, &block) {
        assert_eq!(decode(id, &encode(id, &entries)), Some(entries));
    }
}
