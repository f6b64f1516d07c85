//! A write's time in the activity log. A completed write can still be lost if one node loses power, so it keeps its extents.
//!
//! A write is durable on the local disk after a flush, and on the peer's disk once its epoch's barrier is acknowledged. The local disk
//! is flushed on request, when the activity log runs short of slots, and when the list of unflushed writes grows long.

use std::ops::Range;
use std::time::Duration;

use base::Mono;
use replicator_formats::ondisk::activity_log::BeginResult;

use super::LocalDisk;
use crate::peer::epochs::{SentEpochs, WriteEpoch};
use crate::peer::operation::{InternalFlush, WriteKey};
use crate::peer::shared::context::Context;

/// A region keeps its write intent for one or two of these periods after its last write.
const INTENT_PERIOD: Duration = Duration::from_secs(10);

/// The log's answer to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Granted,
    /// [`LocalDisk::next_admission`] has the answer later.
    Queued,
    Failed,
}

impl LocalDisk {
    /// Asks for the extents of a write.
    pub fn enter_log(&mut self, key: WriteKey, blocks: &Range<u64>, uses_intent: bool) -> Admission {
        let Some(disk) = &mut self.attached else { return Admission::Failed };
        let result = if uses_intent {
            disk.metadata.begin_write_with_intent(key.into(), blocks)
        } else {
            disk.metadata.begin_write(key.into(), blocks)
        };

        match result {
            Ok(BeginResult::Proceed) => Admission::Granted,
            Ok(BeginResult::Wait) => {
                self.log_waiters += 1;
                Admission::Queued
            }
            Err(_) => Admission::Failed,
        }
    }

    /// The next queued write that has its answer, and whether it got its extents.
    pub fn next_admission(&mut self) -> Option<(WriteKey, bool)> {
        let grant = self.attached.as_mut()?.metadata.next_granted()?;
        self.log_waiters -= 1;

        Some((grant.id.into(), grant.result.is_ok()))
    }

    /// Releases the extents of a write that has changed nothing.
    pub fn leave_log(&mut self, blocks: &Range<u64>) {
        if let Some(disk) = &mut self.attached {
            disk.metadata.end_write(blocks);
        }
    }

    /// Releases the extents of a completed write once it is durable on both nodes.
    pub fn leave_log_when_durable(&mut self, blocks: Range<u64>, epoch: Option<WriteEpoch>) {
        if let Some(disk) = &self.attached {
            self.unflushed.push(blocks, epoch, disk.attachment.volatile_cache);
        }
    }

    /// When idle regions lose their write intent.
    pub fn next_deadline(&self) -> Option<Mono> {
        self.attached.as_ref()?.intent_period_end
    }

    fn track_intent_period(&mut self, now: Mono) {
        let Some(disk) = &mut self.attached else { return };
        if disk.intent_period_end.take_if(|end| *end <= now).is_some() {
            disk.metadata.end_period();
        }

        if disk.metadata.has_period() {
            disk.intent_period_end.get_or_insert(now + INTENT_PERIOD);
        }
    }

    pub fn log_extents_in_use(&self) -> Option<usize> {
        self.attached.as_ref().map(|disk| disk.metadata.log().in_use())
    }

    /// Marks the completed writes that are not durable on the peer as out of sync. Returns whether there were any.
    pub fn mark_unflushed_out_of_sync(&mut self, sent: &SentEpochs) -> bool {
        self.attached.as_mut().is_some_and(|disk| self.unflushed.mark_out_of_sync(sent, &mut disk.metadata))
    }
}

/// Releases the extents of durable writes, and flushes if something is waiting. Returns whether there was progress.
pub fn advance(cx: &mut Context<'_>) -> bool {
    let now = cx.now;
    cx.disk.track_intent_period(now);

    let made_progress = release_durable_writes(cx);
    let batches_epochs = cx.batches_epochs();

    // A batch keeps many extents, so it is not ended for a write that only waits for a transaction.
    let needs_slots =
        cx.disk.log_waiters > 0 && (!batches_epochs || cx.disk.is(|disk| disk.metadata.log().is_half_used()));

    if let Some(epoch) = cx.disk.unflushed.oldest_epoch()
        && (needs_slots || !batches_epochs)
    {
        let barrier = cx.link.as_mut().and_then(|link| link.sent.record_completion(epoch));
        cx.send_barrier(barrier);
    }

    if cx.has_disk()
        && let Some(covers) =
            cx.shared.disk.unflushed.begin_flush(needs_slots, cx.link.as_ref().map(|link| &link.sent))
    {
        cx.flush(InternalFlush::Log { covers });
    }

    made_progress
}

fn release_durable_writes(cx: &mut Context<'_>) -> bool {
    let sent = cx.link.as_ref().map(|link| &link.sent);
    let disk = &mut cx.shared.disk;
    let mut has_released = false;

    while let Some(blocks) = disk.unflushed.pop_durable(sent) {
        disk.leave_log(&blocks);
        has_released = true;
    }

    has_released
}
