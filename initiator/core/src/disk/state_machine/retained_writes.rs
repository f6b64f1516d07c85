//! Retains the writes that were acknowledged but not yet flushed, because the target could lose them with its cache.
//!
//! Their data is copied on acknowledgment. The memory for the copies is bounded, and is reserved before a write is sent. When
//! half of it is used, the disk flushes automatically. When all of it is used, writes wait for that flush.
//!
//! After a possible loss, the newest version of each block is compared with the LUN ([`RetainedWriteLog::newest_extents`]). Durable
//! writes and discards are therefore retained too while an older write is, because they change what the LUN must contain.

use std::collections::{BTreeMap, VecDeque};

use base::Mono;
use base::bytes::is_zero;
use base::limits::REACTOR_BUFFER_BYTES_MAX;
use block::write_journal::InheritedWrite;
use block::{Buf, Op, Pool};

use super::byte_span::ByteSpan;
use crate::disk::safety_rules::{SafetyRule, is_enforced};

/// The maximum memory for one disk's retained writes.
const RETAINED_BYTES_MAX: usize = 64 << 20;
/// The reduced limit that applies while the thread uses more than half of its buffer budget. Many disks share that budget. One write
/// of the maximum size still fits.
const RETAINED_BYTES_LOW_MEMORY: usize = 8 << 20;
/// The overhead charged for each entry, so that the number of entries is bounded too.
const ENTRY_BYTES: usize = 256;
/// Zeroes need no memory, but they are charged a fraction of their size, so that the time to read them back is bounded too.
const ZEROES_PER_CHARGED_BYTE: u64 = 32;
/// The size of the recycled chunks in which data is stored contiguously. It is a multiple of every block size.
const CHUNK_BYTES: usize = 1 << 20;

/// The content that a write left in its range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteContent {
    /// Data at this offset of the chunk.
    Data {
        at: usize,
    },
    Zeroes {
        unmap: bool,
    },
    /// The range was discarded, so its content does not matter.
    Discarded,
    /// The write at this index of `inherited`, of which only hashes are known.
    Inherited {
        index: usize,
    },
}

/// A write's sequence number from [`super::write_order`], and the time at which its successful attempt was sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteId {
    pub(super) number: u64,
    pub(super) sent_at: Mono,
}

/// An acknowledged write, or a part of one.
#[derive(Debug)]
pub(super) struct RetainedWrite {
    /// The write's sequence number from [`super::write_order`].
    pub(super) number: u64,
    pub(super) span: ByteSpan,
    pub(super) content: WriteContent,
    sent_at: Mono,
    /// The zero-based index of the chunk that was being filled when the entry was added.
    chunk: u64,
}

impl RetainedWrite {
    fn bytes(&self) -> usize {
        let len = self.span.end - self.span.start;
        let data = match self.content {
            WriteContent::Data { .. } => len,
            WriteContent::Zeroes { .. } => len / ZEROES_PER_CHARGED_BYTE,
            WriteContent::Discarded | WriteContent::Inherited { .. } => 0,
        };

        ENTRY_BYTES + data as usize
    }
}

/// A part of an entry that no newer write has overwritten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RetainedExtent {
    /// The entry's index.
    pub(super) entry: u64,
    pub(super) span: ByteSpan,
}

/// The log of retained writes. Entries are indexed from 1, in the order of their acknowledgment.
#[derive(Debug, Default)]
pub(super) struct RetainedWriteLog {
    entries: VecDeque<RetainedWrite>,
    /// The number of entries ever added.
    newest: u64,
    bytes: usize,
    reserved: usize,
    chunks: VecDeque<Buf>,
    first_chunk: u64,
    /// The number of bytes used in the last chunk.
    last_chunk_used: usize,
    spare_chunks: Vec<Buf>,
    /// The recent peak number of chunks in use.
    peak_chunks: usize,
    /// The writes of an earlier process.
    inherited: Vec<InheritedWrite>,
}

/// Returns the memory needed to retain a write of `len` bytes.
pub(super) fn retention_cost(op: Op, len: u64) -> usize {
    let data = if matches!(op, Op::Write { .. }) { len as usize } else { 0 };
    // The write may be split across two or more chunks.
    ENTRY_BYTES * (2 + data / CHUNK_BYTES) + data
}

fn memory_limit(pool: &Pool) -> usize {
    if pool.used_bytes() > REACTOR_BUFFER_BYTES_MAX / 2 {
        RETAINED_BYTES_LOW_MEMORY
    } else {
        RETAINED_BYTES_MAX
    }
}

impl RetainedWriteLog {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the index of the newest entry.
    pub(super) fn newest(&self) -> u64 {
        self.newest
    }

    /// Returns the index of the oldest remaining entry.
    fn oldest(&self) -> u64 {
        self.newest + 1 - self.entries.len() as u64
    }

    /// Returns the earliest time at which a retained write was sent.
    pub(super) fn oldest_sent_at(&self) -> Option<Mono> {
        self.entries.iter().map(|entry| entry.sent_at).min()
    }

    /// Reserves memory for a write that is about to be sent. Returns false if there is not enough.
    pub(super) fn reserve(&mut self, pool: &Pool, bytes: usize) -> bool {
        if self.bytes + self.reserved + bytes > memory_limit(pool) {
            return false;
        }

        self.reserved += bytes;
        true
    }

    pub(super) fn release(&mut self, bytes: usize) {
        self.reserved -= bytes;
    }

    pub(super) fn is_half_full(&self, pool: &Pool) -> bool {
        self.bytes >= memory_limit(pool) / 2
    }

    /// Retains an acknowledged write of `data`, or an acknowledged operation without data.
    pub(super) fn push(&mut self, pool: &Pool, id: WriteId, span: ByteSpan, op: Op, data: &[Buf]) {
        let content = match op {
            Op::WriteZeroes { unmap } => WriteContent::Zeroes { unmap },
            Op::Discard => WriteContent::Discarded,
            _ => return self.push_data(pool, id, span, data),
        };
        self.add(id, span, content);
    }

    /// Retains a write of an earlier process, and returns its index.
    pub(super) fn push_inherited(&mut self, write: InheritedWrite) -> u64 {
        let span = ByteSpan { start: write.range().start, end: write.range().end };
        let index = self.inherited.len();
        let content =
            if write.is_discard() { WriteContent::Discarded } else { WriteContent::Inherited { index } };

        self.add(WriteId { number: 0, sent_at: write.sent_at() }, span, content);
        self.inherited.push(write);
        self.newest
    }

    fn push_data(&mut self, pool: &Pool, id: WriteId, span: ByteSpan, data: &[Buf]) {
        let mut start = span.start;
        let mut rest = &[][..];
        let mut data = data.iter();

        while start < span.end {
            if self.chunks.is_empty() || self.last_chunk_used == CHUNK_BYTES {
                self.chunks.push_back(self.spare_chunks.pop().unwrap_or_else(|| pool.get(CHUNK_BYTES)));
                self.peak_chunks = self.peak_chunks.max(self.chunks.len());
                self.last_chunk_used = 0;
            }

            let Some(chunk) = self.chunks.back_mut() else { return };
            let at = self.last_chunk_used;
            let len = (CHUNK_BYTES - at).min((span.end - start) as usize);
            let mut to = &mut chunk[at..at + len];
            while !to.is_empty() {
                if rest.is_empty() {
                    let Some(next) = data.next() else { return };
                    rest = next;
                }

                let n = to.len().min(rest.len());
                to[..n].copy_from_slice(&rest[..n]);
                to = &mut to[n..];
                rest = &rest[n..];
            }

            self.last_chunk_used += len;
            self.add(id, ByteSpan { start, end: start + len as u64 }, WriteContent::Data { at });
            start += len as u64;
        }
    }

    fn add(&mut self, WriteId { number, sent_at }: WriteId, span: ByteSpan, content: WriteContent) {
        let chunk = self.first_chunk + self.chunks.len().saturating_sub(1) as u64;
        let entry = RetainedWrite { number, span, content, sent_at, chunk };
        self.bytes += entry.bytes();
        self.newest += 1;
        self.entries.push_back(entry);
    }

    pub(super) fn get(&self, index: u64) -> Option<&RetainedWrite> {
        let i = index.checked_sub(self.oldest())?;
        self.entries.get(usize::try_from(i).ok()?)
    }

    /// Returns the data for a part of an entry, or `None` if the entry has no data.
    pub(super) fn data(&self, entry: &RetainedWrite, span: &ByteSpan) -> Option<&[u8]> {
        let WriteContent::Data { at } = entry.content else { return None };
        let chunk = self.chunks.get((entry.chunk - self.first_chunk) as usize)?;
        let from = at + (span.start - entry.span.start) as usize;
        chunk.get(from..from + (span.end - span.start) as usize)
    }

    /// Whether `found`, which was read at `at`, is what the entry has left there.
    pub(super) fn matches(&self, entry: &RetainedWrite, at: u64, found: &[u8]) -> bool {
        match entry.content {
            WriteContent::Data { .. } => {
                self.data(entry, &ByteSpan { start: at, end: at + found.len() as u64 }) == Some(found)
            }
            WriteContent::Zeroes { .. } => is_zero(found),
            WriteContent::Discarded => true,
            WriteContent::Inherited { index } => {
                self.inherited.get(index).is_some_and(|write| write.matches(at, found))
            }
        }
    }

    /// Discards the entries up to `index`, which a flush has covered.
    pub(super) fn discard_flushed(&mut self, index: u64) {
        while self.oldest() <= index {
            let Some(e) = self.entries.pop_front() else { break };
            self.bytes -= e.bytes();
        }

        let first = self.entries.front().map_or(u64::MAX, |e| e.chunk);

        // Keep the last chunk, because it is still being filled.
        while self.first_chunk < first && self.chunks.len() > 1 {
            self.spare_chunks.extend(self.chunks.pop_front());
            self.first_chunk += 1;
        }

        if self.entries.is_empty() {
            self.last_chunk_used = 0;
        }

        // The inherited writes are the first entries.
        if self.oldest() > self.inherited.len() as u64 {
            self.inherited = Vec::new();
        }

        // Keep only as many spare chunks as the recent peak needs, and let that peak decay.
        self.spare_chunks.truncate(self.peak_chunks.saturating_sub(self.chunks.len()));
        self.peak_chunks = self.chunks.len().max(self.peak_chunks - self.peak_chunks.div_ceil(16));
    }

    /// Discards all entries.
    pub(super) fn clear(&mut self) {
        self.discard_flushed(self.newest);
    }

    /// Returns the newest write of every range, without overlaps and sorted by offset.
    pub(super) fn newest_extents(&self) -> Vec<RetainedExtent> {
        let mut extents = Vec::new();
        if !is_enforced(SafetyRule::NewestOnly) {
            let all = self.entries.iter().enumerate().rev();
            return all
                .map(|(i, e)| RetainedExtent { entry: self.oldest() + i as u64, span: e.span })
                .collect();
        }

        // The ranges of the newer entries, as a map from start to end. Adjacent ranges are merged.
        let mut newer: BTreeMap<u64, u64> = BTreeMap::new();
        for (i, e) in self.entries.iter().enumerate().rev() {
            let entry = self.oldest() + i as u64;
            let ByteSpan { mut start, mut end } = e.span;
            let mut at = start;

            // Find the ranges that overlap or touch the span, starting before or within it.
            let first = newer.range(..=start).next_back().filter(|r| *r.1 >= start).map_or(start, |r| *r.0);
            let touching: Vec<(u64, u64)> = newer.range(first..=end).map(|r| (*r.0, *r.1)).collect();
            for (from, to) in touching {
                if from > at {
                    extents.push(RetainedExtent {
                        entry,
                        span: ByteSpan { start: at, end: from.min(e.span.end) },
                    });
                }

                at = at.max(to);
                start = start.min(from);
                end = end.max(to);
                newer.remove(&from);
            }

            if at < e.span.end {
                extents.push(RetainedExtent { entry, span: ByteSpan { start: at, end: e.span.end } });
            }

            newer.insert(start, end);
        }

        extents.sort_unstable_by_key(|p| p.span.start);
        extents
    }
}

#[cfg(test)]
mod tests {
    use base::Entropy;
    use base::random::SeededRandom;

    use super::*;

    fn id(number: u64) -> WriteId {
        WriteId { number, sent_at: Mono::ZERO }
    }

    #[test]
    fn newest_parts_cover_each_block_with_its_latest_write() {
        for seed in 0..500 {
            let mut random = SeededRandom::new(seed);
            let pool = Pool::default();
            let mut log = RetainedWriteLog::default();
            let mut last = [0u64; 40];

            for _ in 0..1 + random.below(12) {
                let start = random.below(39);
                let end = (start + 1 + random.below(10)).min(40);
                log.push(&pool, id(0), ByteSpan { start, end }, Op::WriteZeroes { unmap: false }, &[]);
                last[start as usize..end as usize].fill(log.newest());
            }

            let mut found = [0u64; 40];
            for p in log.newest_extents() {
                for b in &mut found[p.span.start as usize..p.span.end as usize] {
                    assert_eq!(std::mem::replace(b, p.entry), 0, "parts overlap");
                }
            }

            assert_eq!(found, last, "seed {seed}");
        }
    }

    #[test]
    fn write_data_is_retained_until_flushed() {
        let mut random = SeededRandom::new(1);
        let pool = Pool::default();
        let mut log = RetainedWriteLog::default();
        let mut all = VecDeque::new();
        let mut at = 0;
        let mut chunks = 0;

        for n in 0..600u64 {
            let lens = [512 * (1 + random.below(500) as usize), 512 * random.below(3) as usize];
            let bufs = lens.map(|len| {
                let mut b = Buf::zeroed(len);
                for (i, b) in b.iter_mut().enumerate() {
                    *b = (i as u64 / 512 * 7 + n) as u8;
                }
                b
            });

            let len = bufs.iter().map(|b| b.len() as u64).sum::<u64>();
            log.push(&pool, id(n), ByteSpan { start: at, end: at + len }, Op::Write { fua: false }, &bufs);
            all.push_back((log.newest(), bufs.iter().map(|b| &b[..]).collect::<Vec<_>>().concat()));
            at += len;

            if random.below(20) == 0 {
                let (until, _) = all[random.below(all.len() as u64) as usize];
                log.discard_flushed(until);
                all.retain(|a| a.0 > until);
            }

            chunks = chunks.max(log.chunks.len() + log.spare_chunks.len());
        }

        let mut found = Vec::new();
        for index in log.oldest()..=log.newest() {
            let e = log.get(index).unwrap();
            found.extend_from_slice(log.data(e, &e.span).unwrap());
        }

        let want: Vec<u8> = all.iter().flat_map(|a| a.1.iter().copied()).collect();
        assert!(found == want && !want.is_empty());
        assert_eq!(log.bytes, found.len() + log.entries.len() * ENTRY_BYTES);
        assert!(chunks > 4);

        log.clear();
        for _ in 0..200 {
            log.clear();
        }

        assert!(log.bytes == 0 && log.chunks.len() + log.spare_chunks.len() <= 1);
    }

    #[test]
    fn retained_write_memory_is_bounded() {
        let pool = Pool::default();
        let mut log = RetainedWriteLog::default();
        let op = Op::Write { fua: false };
        let buf = [Buf::zeroed(5120)];

        while log.reserve(&pool, retention_cost(op, 5120)) {
            log.release(retention_cost(op, 5120));
            log.push(&pool, id(1), ByteSpan { start: 0, end: 5120 }, op, &buf);
        }

        assert!(log.bytes <= RETAINED_BYTES_MAX && log.bytes > RETAINED_BYTES_MAX - 20_000);
        assert!(log.is_half_full(&pool));

        log.discard_flushed(log.newest() - 1);
        assert!(!log.is_half_full(&pool));

        // Even if other users occupy the buffer pool, one write of the maximum size still fits.
        let others = pool.get(REACTOR_BUFFER_BYTES_MAX / 2 + 1);
        log.clear();
        assert!(
            log.reserve(&pool, retention_cost(op, 4 << 20))
                && !log.reserve(&pool, retention_cost(op, 4 << 20))
        );

        drop(others);
    }
}
