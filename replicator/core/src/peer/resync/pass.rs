//! The progress of a resync to this node: which blocks to request next, and which received blocks still need a flush.

use std::ops::Range;
use std::time::Duration;

use base::Mono;
use replicator_formats::ondisk::Bitmap;
use replicator_formats::ondisk::bitmap::{BitmapCursor, BitmapError, CursorResult};

use crate::peer::operation::FetchKey;
use crate::peer::pacing::{CompetingIo, ResyncWindow};
use crate::peer::units::BLOCK_BYTES;

/// The initial and the maximum delay before blocks that the source could not read are retried.
const READ_RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(300));

/// The poll interval of a resync that has exceeded its rate limit.
const THROTTLE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The token bucket that limits the resync rate.
#[derive(Debug, Default)]
struct ResyncRateLimiter {
    /// The remaining budget in bytes, which is negative after a large request.
    budget_bytes: i64,
    since: Option<Mono>,
    /// When to check the budget again.
    deadline: Option<Mono>,
}

impl ResyncRateLimiter {
    /// Whether more may be requested under `limit`, in bytes per second.
    fn allows(&mut self, now: Mono, limit: Option<u64>) -> bool {
        let Some(limit) = limit else { return true };
        let elapsed = now.since(self.since.unwrap_or(now));
        let gained = (elapsed.as_micros().min(1_000_000) as u64 * limit / 1_000_000) as i64;

        // The budget accumulates for at most a tenth of a second.
        self.budget_bytes = (self.budget_bytes + gained).min((limit / 10) as i64);
        self.since = Some(now);
        self.deadline = (self.budget_bytes < 0).then(|| now + THROTTLE_POLL_INTERVAL);

        self.budget_bytes >= 0
    }
}

/// A flush of resync writes.
#[derive(Debug)]
struct ResyncFlush {
    /// The number of written fetches that the flush covers.
    covers: usize,
    started_at: Mono,
}

/// What limits the next request.
#[derive(Debug)]
pub struct FetchLimits {
    /// Blocks from this one on must wait.
    pub end_block: u64,
    pub competing: CompetingIo,
    pub packet_bytes: u64,
    pub bytes_per_second: Option<u64>,
}

/// One pass over the bitmap.
#[derive(Debug, Default)]
struct ResyncPass {
    cursor: BitmapCursor,
    /// The cursor has reached the end.
    is_at_end: bool,
    /// The rest of a run that was too long for one request.
    run_remainder: Range<u64>,
    /// The peer has gone Ahead, so no more blocks are requested.
    is_cancelled: bool,
    /// The number of blocks that the source cannot read.
    unreadable: u64,
}

/// A resync to this node.
#[derive(Debug, Default)]
pub struct ResyncRun {
    serial: u32,
    pass: ResyncPass,
    blocks_in_flight: u64,
    /// Fetches whose data has arrived but must wait for another request to the same blocks.
    blocked: Vec<FetchKey>,
    /// Fetches that are written but not yet durable.
    written: Vec<FetchKey>,
    flush: Option<ResyncFlush>,
    /// How many passes have ended with unreadable blocks.
    failed_passes: u32,
    retry_at: Option<Mono>,
    limiter: ResyncRateLimiter,
    window: ResyncWindow,
}

impl ResyncRun {
    /// The next block to request or examine.
    pub fn position(&self) -> u64 {
        if self.pass.run_remainder.is_empty() {
            self.pass.cursor.position()
        } else {
            self.pass.run_remainder.start
        }
    }

    /// Forgets the current run of marked blocks, because some of its bits may have been cleared.
    pub fn reread_run(&mut self) {
        self.pass.cursor.seek(self.position());
        self.pass.run_remainder = 0..0;
    }

    pub fn new(serial: u32) -> ResyncRun {
        ResyncRun { serial, ..ResyncRun::default() }
    }

    /// The number that distinguishes this resync's operations from those of an earlier connection.
    pub fn serial(&self) -> u32 {
        self.serial
    }

    /// Starts a new pass at the first block, and keeps the requests in flight.
    pub fn restart(&mut self, bitmap: &mut Bitmap) {
        bitmap.close(&mut std::mem::take(&mut self.pass).cursor);
    }

    /// Abandons the resync and unpins its page.
    pub fn close(mut self, bitmap: &mut Bitmap) {
        bitmap.close(&mut self.pass.cursor);
    }

    pub fn cancel(&mut self) {
        self.pass.is_cancelled = true;
    }

    pub fn is_cancelled(&self) -> bool {
        self.pass.is_cancelled
    }

    /// Whether all blocks of this pass were requested, and no request is in flight.
    pub fn is_pass_finished(&self) -> bool {
        self.pass.is_at_end && self.blocks_in_flight == 0 && self.pass.run_remainder.is_empty()
    }

    pub fn unreadable_blocks(&self) -> u64 {
        self.pass.unreadable
    }

    pub fn add_unreadable_blocks(&mut self, count: u64) {
        self.pass.unreadable += count;
    }

    /// Delays the next pass because this one had unreadable blocks. Returns the delay.
    pub fn schedule_retry(&mut self, now: Mono) -> Duration {
        let (initial, max) = READ_RETRY_BACKOFF;
        let delay = initial.saturating_mul(2_u32.saturating_pow(self.failed_passes)).min(max);
        self.retry_at = Some(now + delay);
        self.failed_passes += 1;
        delay
    }

    /// When to call [`ResyncRun::tick`].
    pub fn next_deadline(&self) -> Option<Mono> {
        [self.limiter.deadline, self.window.next_deadline(), self.retry_at].into_iter().flatten().min()
    }

    pub fn tick(&mut self, now: Mono) {
        self.limiter.deadline = None;
        self.window.clear_deadline();
        self.retry_at = self.retry_at.filter(|at| *at > now);
    }

    /// The next blocks to request, if the window and the rate limit allow that. Their page is pinned for the request.
    pub fn next_fetch(
        &mut self,
        now: Mono,
        limits: &FetchLimits,
        bitmap: &mut Bitmap,
    ) -> Result<Option<Range<u64>>, BitmapError> {
        let Some(request_blocks) = self.next_request_blocks(now, limits) else { return Ok(None) };
        let pass = &mut self.pass;
        if pass.run_remainder.is_empty() {
            if pass.is_at_end {
                return Ok(None);
            }
            match bitmap.next_blocks(&mut pass.cursor)? {
                CursorResult::Blocks(blocks) => pass.run_remainder = blocks,
                CursorResult::Wait => return Ok(None),
                CursorResult::End => {
                    pass.is_at_end = true;
                    return Ok(None);
                }
            }
        }

        // Align requests to their size, so that both disks see whole megabytes.
        let end = (pass.run_remainder.start / request_blocks + 1) * request_blocks;
        let blocks = pass.run_remainder.start..end.min(pass.run_remainder.end).min(limits.end_block);
        if blocks.is_empty() {
            return Ok(None);
        }

        // The cursor pins the page now. The request pins it separately until its bits are cleared.
        if bitmap.pin(Bitmap::page_of(blocks.start)).is_err() {
            return Ok(None);
        }

        pass.run_remainder.start = blocks.end;
        self.blocks_in_flight += blocks.end - blocks.start;
        self.limiter.budget_bytes -= ((blocks.end - blocks.start) * BLOCK_BYTES) as i64;

        Ok(Some(blocks))
    }

    /// The maximum number of blocks in the next request, or `None` if it must wait.
    fn next_request_blocks(&mut self, now: Mono, limits: &FetchLimits) -> Option<u64> {
        if self.retry_at.is_some() {
            return None;
        }

        let bytes = self.window.next(now, limits.competing, self.blocks_in_flight * BLOCK_BYTES)?;
        self.limiter
            .allows(now, limits.bytes_per_second)
            .then_some(bytes.min(limits.packet_bytes) / BLOCK_BYTES)
    }

    /// Queues a fetch whose data cannot be written yet.
    pub fn block_fetch(&mut self, key: FetchKey) {
        self.blocked.push(key);
    }

    pub fn take_blocked_fetches(&mut self) -> Vec<FetchKey> {
        std::mem::take(&mut self.blocked)
    }

    /// Records that a fetch of `bytes` was written after `latency`, and adjusts the window up to `window_max`.
    pub fn record_fetch_written(
        &mut self,
        key: FetchKey,
        now: Mono,
        competing: CompetingIo,
        bytes: u64,
        latency: Duration,
        window_max: u64,
    ) {
        self.window.record_reply(now, competing, bytes, latency, window_max);
        self.written.push(key);
    }

    /// Returns whether a flush must start for everything written since the last one.
    pub fn begin_flush(&mut self, now: Mono) -> bool {
        let is_due = !self.written.is_empty() && self.flush.is_none();

        if is_due {
            self.flush = Some(ResyncFlush { covers: self.written.len(), started_at: now });
        }
        is_due
    }

    /// Returns the fetches that the flush has made durable.
    pub fn end_flush(&mut self, now: Mono) -> Vec<FetchKey> {
        let Some(flush) = self.flush.take() else { return Vec::new() };

        self.window.record_flush(now.since(flush.started_at));
        self.written.drain(..flush.covers).collect()
    }

    /// Takes the written fetches of a disk that needs no flush.
    pub fn take_written(&mut self) -> Vec<FetchKey> {
        std::mem::take(&mut self.written)
    }

    pub fn blocks_in_flight(&self) -> u64 {
        self.blocks_in_flight
    }

    /// Accounts for a fetch that has finished or was dropped, unless it belongs to an earlier resync.
    pub fn fetch_ended(&mut self, serial: u32, blocks: &Range<u64>) {
        if serial == self.serial {
            self.blocks_in_flight = self.blocks_in_flight.saturating_sub(blocks.end - blocks.start);
        }
    }
}
