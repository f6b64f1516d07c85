//! The completed writes that still hold their activity log extents, in the order of completion.

use std::collections::VecDeque;
use std::ops::Range;

use replicator_formats::ondisk::AttachedMetadata;

use crate::peer::epochs::flush_cost;
use crate::peer::epochs::{SentEpochs, WriteEpoch};
use crate::peer::units::BLOCK_BYTES;

/// The [`flush_cost`] that triggers a flush.
const UNFLUSHED_COST_MAX: u64 = 4096;

#[derive(Debug)]
struct UnflushedWrite {
    blocks: Range<u64>,
    /// The peer may lose the write until this epoch is durable there.
    epoch: Option<WriteEpoch>,
    /// The write's position in the order of completion.
    number: u64,
}

/// The completed writes that are not yet durable on both nodes.
#[derive(Debug, Default)]
pub struct UnflushedWrites {
    writes: VecDeque<UnflushedWrite>,
    /// The number of blocks in `writes`.
    blocks: u64,
    /// The number of completed writes.
    completed: u64,
    /// The number of completed writes that are durable on the local disk.
    durable: u64,
    is_flushing: bool,
    /// Something is waiting for the whole list to drain.
    must_drain: bool,
}

impl UnflushedWrites {
    /// The number of completed writes that a flush starting now would cover.
    pub fn completed_count(&self) -> u64 {
        self.completed
    }

    /// Whether the local disk could still lose a completed write.
    pub fn has_volatile_writes(&self) -> bool {
        self.durable < self.completed
    }

    /// Whether the first `count` completed writes have all left the list.
    pub fn has_retired(&self, count: u64) -> bool {
        self.writes.front().is_none_or(|write| write.number > count)
    }

    /// Records a finished flush that covered this many completed writes.
    pub fn record_flush(&mut self, covers: u64) {
        self.durable = self.durable.max(covers);
    }

    /// Adds a completed write. It is already durable here unless the disk has a volatile cache.
    pub fn push(&mut self, blocks: Range<u64>, epoch: Option<WriteEpoch>, volatile_cache: bool) {
        self.completed += 1;
        self.blocks += blocks.end - blocks.start;

        if !volatile_cache {
            self.durable = self.completed;
        }

        self.writes.push_back(UnflushedWrite { blocks, epoch, number: self.completed });
    }

    /// Requests that all writes leave the list as soon as possible.
    pub fn request_drain(&mut self) {
        self.must_drain = true;
    }

    /// Removes the oldest write if it is durable on both nodes, and returns its blocks.
    pub fn pop_durable(&mut self, sent: Option<&SentEpochs>) -> Option<Range<u64>> {
        let first = self.writes.front()?;
        let is_on_peer = first.epoch.is_none_or(|epoch| sent.is_some_and(|sent| sent.is_durable(epoch)));
        if first.number > self.durable || !is_on_peer {
            return None;
        }

        self.blocks -= first.blocks.end - first.blocks.start;
        self.writes.pop_front().map(|write| write.blocks)
    }

    pub fn oldest_epoch(&self) -> Option<WriteEpoch> {
        self.writes.front()?.epoch
    }

    /// Starts a flush if something is waiting for one and none is in flight. Returns the number of writes that it covers. A drain request ends when the list is empty.
    pub fn begin_flush(&mut self, needs_slots: bool, sent: Option<&SentEpochs>) -> Option<u64> {
        let Some(oldest) = self.writes.front() else {
            self.must_drain = false;
            return None;
        };

        // A flush would release nothing while the peer is not flushing too.
        let is_long = flush_cost(self.writes.len() as u32, self.blocks * BLOCK_BYTES) >= UNFLUSHED_COST_MAX
            && oldest.epoch.zip(sent).is_none_or(|(epoch, sent)| sent.open() != Some(epoch));
        if !(self.must_drain || needs_slots || is_long) || oldest.number <= self.durable || self.is_flushing {
            return None;
        }

        self.is_flushing = true;
        Some(self.completed)
    }

    pub fn end_flush(&mut self, covers: u64, ok: bool) {
        self.is_flushing = false;
        if ok {
            self.record_flush(covers);
        }
    }

    /// Stops waiting for the peer, and marks the writes that are not durable there as out of sync. Returns whether there were any.
    pub fn mark_out_of_sync(&mut self, sent: &SentEpochs, metadata: &mut AttachedMetadata) -> bool {
        let mut has_marked = false;
        for write in &mut self.writes {
            let Some(epoch) = write.epoch.take() else { continue };
            if !sent.is_durable(epoch) {
                // The page is in memory, because the activity log still has the extent.
                has_marked |= metadata.set(write.blocks.clone()).is_ok();
            }
        }

        has_marked
    }

    /// Releases all extents, because the disk has been flushed and is being detached.
    pub fn release_extents(&mut self, metadata: &mut AttachedMetadata) {
        self.blocks = 0;
        for write in self.writes.drain(..) {
            metadata.end_write(&write.blocks);
        }
    }

    /// Drops the list, because the disk and its activity log are gone.
    pub fn discard(&mut self) {
        *self = UnflushedWrites::default();
    }
}
