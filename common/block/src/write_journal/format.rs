//! The journal's layout: a header, and then slots. Both consist of eight native 64-bit words.
//!
//! | word of a slot | content |
//! |---|---|
//! | 0 | The write's sequence number times two, plus one if it was acknowledged. Zero if the slot is free. |
//! | 1 | The offset in bytes |
//! | 2 | The length in bytes times four, plus the kind of content |
//! | 3 | The monotonic time of sending, in nanoseconds |
//! | 4 to 7 | The 32-bit hashes of up to eight sectors |

use std::ops::{Deref, Range};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use base::Mono;
use twox_hash::XxHash3_64;

/// Identifies the format. The last byte is its version.
pub(crate) const SIGNATURE: u64 = u64::from_be_bytes(*b"PLINTHJ\x01");
pub(crate) const SECTOR_BYTES: usize = 512;
pub(crate) const HASHES_PER_SLOT: usize = 8;
const SLOT_WORDS: usize = 8;

const KIND_DATA: u64 = 0;
const KIND_ZEROES: u64 = 1;
const KIND_DISCARDED: u64 = 2;

/// The index of a word in the header.
#[derive(Clone, Copy)]
pub(crate) enum HeaderWord {
    Signature,
    /// Whether an unflushed write is missing, because the memory was full.
    IsIncomplete,
    HasLoss,
    LossStart,
    LossEnd,
    /// In nanoseconds plus one, or zero if it is unknown.
    ClockOffset,
}

/// What a write leaves in a slot's range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlotContent {
    Data([u32; HASHES_PER_SLOT]),
    Zeroes,
    Discarded,
}

/// A write, or a part of one.
#[derive(Clone, Debug)]
pub(crate) struct SlotRecord {
    pub sequence: u64,
    pub is_acknowledged: bool,
    pub sent_at: Mono,
    pub range: Range<u64>,
    pub content: SlotContent,
}

impl SlotRecord {
    /// Whether the write can have left `sector` at offset `at`.
    pub fn explains(&self, at: u64, sector: &[u8]) -> bool {
        if !self.range.contains(&at) {
            return false;
        }

        match &self.content {
            SlotContent::Data(hashes) => {
                hashes.get((at - self.range.start) as usize / SECTOR_BYTES) == Some(&sector_hash(sector))
            }
            SlotContent::Zeroes => base::bytes::is_zero(sector),
            SlotContent::Discarded => true,
        }
    }
}

/// The words of one slot.
pub(crate) struct Slot<'a>(&'a [AtomicU64]);

impl<'a> Slot<'a> {
    /// Returns the slot `index`, which must be below [`slot_count`].
    pub fn at(words: &'a [AtomicU64], index: u32) -> Slot<'a> {
        Slot(&words[(index as usize + 1) * SLOT_WORDS..][..SLOT_WORDS])
    }

    /// Fills a free slot.
    pub fn write(&self, record: &SlotRecord) {
        let kind = match &record.content {
            SlotContent::Data(hashes) => {
                for (i, word) in self.0[4..].iter().enumerate() {
                    word.store(u64::from(hashes[2 * i]) | u64::from(hashes[2 * i + 1]) << 32, Release);
                }
                KIND_DATA
            }
            SlotContent::Zeroes => KIND_ZEROES,
            SlotContent::Discarded => KIND_DISCARDED,
        };

        self.0[1].store(record.range.start, Release);
        self.0[2].store((record.range.end - record.range.start) << 2 | kind, Release);
        self.0[3].store(record.sent_at.as_nanos(), Release);
        self.0[0].store(record.sequence << 1 | u64::from(record.is_acknowledged), Release);
    }

    pub fn acknowledge(&self) {
        self.0[0].store(self.0[0].load(Relaxed) | 1, Release);
    }

    pub fn clear(&self) {
        self.0[0].store(0, Release);
    }

    /// Returns the slot's record, unless the slot is free.
    pub fn read(&self) -> Option<SlotRecord> {
        let word = |index: usize| self.0[index].load(Acquire);
        let content = match word(2) & 3 {
            KIND_DATA => SlotContent::Data(std::array::from_fn(|i| (word(4 + i / 2) >> (i % 2 * 32)) as u32)),
            KIND_ZEROES => SlotContent::Zeroes,
            _ => SlotContent::Discarded,
        };

        (word(0) != 0).then(|| SlotRecord {
            sequence: word(0) >> 1,
            is_acknowledged: word(0) & 1 == 1,
            sent_at: Mono::from_nanos(word(3)),
            range: word(1)..word(1).saturating_add(word(2) >> 2),
            content,
        })
    }
}

pub(crate) fn slot_count(words: &[AtomicU64]) -> usize {
    (words.len() / SLOT_WORDS).saturating_sub(1)
}

pub(crate) fn sector_hash(sector: &[u8]) -> u32 {
    XxHash3_64::oneshot(sector) as u32
}

/// Visits each whole sector of `bufs`. A sector may span several buffers.
pub(crate) fn for_each_sector<B: Deref<Target = [u8]>>(bufs: &[B], mut visit: impl FnMut(&[u8])) {
    let mut partial = Vec::new();

    for buf in bufs {
        let missing = if partial.is_empty() { 0 } else { SECTOR_BYTES - partial.len() };
        let (head, rest) = buf.split_at(missing.min(buf.len()));
        partial.extend_from_slice(head);
        if partial.len() == SECTOR_BYTES {
            visit(&partial);
            partial.clear();
        }

        let (sectors, tail) = rest.split_at(rest.len() - rest.len() % SECTOR_BYTES);
        for sector in sectors.chunks(SECTOR_BYTES) {
            visit(sector);
        }

        partial.extend_from_slice(tail);
    }
}
