//! Unflushed writes. A completed write can still be lost if one node loses power, so its extents stay in the activity log.
//!
//! A write is durable on the local disk after a flush, and on the peer's once its epoch's barrier is acknowledged. The disk is
//! flushed on request, when writes are waiting for activity log slots, and when this list grows long.

use std::collections::VecDeque;
use std::ops::Range;

use block::{IoError, Request};

use super::{ReplicatedVolume, VolumeContext, VolumeOperation};
use crate::epochs::WriteEpoch;
use crate::link::LinkState;

/// The number of unflushed writes that triggers a flush.
const UNFLUSHED_WRITES_MAX: usize = 4096;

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
pub(super) struct UnflushedWrites {
    left: VecDeque<UnflushedWrite>,
    /// The number of completed writes. `durable` counts those that are durable on the local disk.
    answered: u64,
    durable: u64,
    is_flushing: bool,
    /// Something is waiting for the whole list to drain.
    is_wanted: bool,
}

/// An internal flush.
#[derive(Debug)]
pub(super) struct InternalFlush {
    covers: u64,
}

impl UnflushedWrites {
    /// The number of completed writes that a flush starting now would cover.
    pub(super) fn covers(&self) -> u64 {
        self.answered
    }

    /// Whether the first `answers` completed writes have all left the list.
    pub(super) fn is_over(&self, answers: u64) -> bool {
        self.left.front().is_none_or(|left| left.number > answers)
    }

    /// Records a finished flush that covered this many completed writes.
    pub(super) fn flushed(&mut self, covers: u64) {
        self.durable = self.durable.max(covers);
    }
}

impl ReplicatedVolume {
    /// Adds a completed write to the list.
    pub(super) fn track_unflushed_write(&mut self, blocks: Range<u64>, epoch: Option<WriteEpoch>) {
        let Some(disk) = &self.disk else { return };
        self.trail.answered += 1;
        let number = self.trail.answered;
        if !disk.attachment.volatile_cache {
            self.trail.durable = number;
        }
        self.trail.left.push_back(UnflushedWrite { blocks, epoch, number });
    }

    /// Requests that all writes leave the list as soon as possible.
    pub(super) fn request_unflushed_drain(&mut self) {
        self.trail.is_wanted = true;
    }

    /// Removes durable writes, and flushes if something is waiting. Returns whether there was progress.
    pub(super) fn advance_unflushed_writes(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let mut moved = false;
        while let Some(first) = self.trail.left.front() {
            let there =
                first.epoch.is_none_or(|epoch| env.line.as_ref().is_some_and(|l| l.sent.is_durable(epoch)));
            if first.number > self.trail.durable || !there {
                break;
            }
            if let (Some(left), Some(disk)) = (self.trail.left.pop_front(), &mut self.disk) {
                disk.metadata.end(&left.blocks);
                moved = true;
            }
        }
        let wanted =
            self.trail.is_wanted || self.waits_for_log() || self.trail.left.len() >= UNFLUSHED_WRITES_MAX;
        let undone = self.trail.left.back().is_some_and(|last| last.number > self.trail.durable);
        if self.trail.left.is_empty() {
            self.trail.is_wanted = false;
        }
        if wanted && undone && !self.trail.is_flushing && self.has_disk() {
            self.trail.is_flushing = true;
            let key =
                self.works.insert(VolumeOperation::Settle(InternalFlush { covers: self.trail.covers() }));
            self.submit_disk_request(env, key, Request::flush());
        }
        moved
    }

    pub(super) fn settled(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        result: Result<(), IoError>,
    ) {
        let Some(VolumeOperation::Settle(settle)) = self.works.try_remove(key) else { return };
        self.trail.is_flushing = false;
        match result {
            Ok(()) => self.trail.flushed(settle.covers),
            Err(_) => self.fail_disk(env),
        }
    }

    /// Marks the writes that were not durable on the lost peer as out of sync. Returns whether there were any.
    pub(super) fn mark_unflushed_out_of_sync(&mut self, line: &LinkState) -> bool {
        let Some(disk) = &mut self.disk else { return false };
        let mut doubted = false;
        for left in &mut self.trail.left {
            let Some(epoch) = left.epoch.take() else { continue };
            if !line.sent.is_durable(epoch) {
                // The page is in memory, because the activity log still has the extent.
                doubted |= disk.metadata.set(left.blocks.clone()).is_ok();
            }
        }
        doubted
    }

    /// Releases all extents, because the disk has been flushed and is being detached.
    pub(super) fn release_unflushed_extents(&mut self) {
        if let Some(disk) = &mut self.disk {
            self.trail.left.drain(..).for_each(|left| disk.metadata.end(&left.blocks));
        }
    }

    /// Drops the list, because the disk and its activity log are gone.
    pub(super) fn discard_unflushed_list(&mut self) {
        self.trail = UnflushedWrites::default();
    }
}
