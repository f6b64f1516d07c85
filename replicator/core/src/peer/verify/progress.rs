//! The progress of an online verify: which blocks to compare next, and which were found to differ.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use base::Mono;

use crate::peer::pacing::{CompetingIo, ResyncWindow};
use crate::peer::units::BLOCK_BYTES;

/// The state of a running verify.
#[derive(Debug, Default)]
pub struct OnlineVerify {
    /// The blocks that remain to be compared. On the serving node, those that the peer has not requested yet.
    remaining: Range<u64>,
    /// Chunks that differ, and whose blocks must be compared one by one.
    differing_chunks: VecDeque<Range<u64>>,
    /// The number of blocks in flight.
    in_flight: u64,
    /// The number of blocks in flight whose digest has arrived, but which this node has not read yet.
    unread: u64,
    window: ResyncWindow,
    /// The number of differing blocks.
    differing: u64,
    /// The latest contiguous range of differing blocks.
    run: Range<u64>,
    /// The range from the first to the last compared block.
    span: Range<u64>,
    /// The peer has compared everything. Its last results may still be in flight.
    peer_is_done: bool,
}

impl OnlineVerify {
    /// Starts a verify of `blocks`, where an end of 0 means the end of the device.
    pub fn new(blocks: &Range<u64>, device_blocks: u64, by_peer: bool) -> OnlineVerify {
        let start = blocks.start.min(device_blocks);
        let end = if blocks.end == 0 { device_blocks } else { blocks.end.min(device_blocks) };
        let remaining = start..end.max(start);

        // If the peer drives the verify, the span is learned from its requests.
        let span = if by_peer { device_blocks..0 } else { remaining.clone() };
        OnlineVerify { remaining, span, ..OnlineVerify::default() }
    }

    /// The number of blocks that remain to be compared.
    pub fn unverified(&self) -> u64 {
        self.remaining.end - self.remaining.start + self.in_flight
    }

    pub fn differing(&self) -> u64 {
        self.differing
    }

    /// The latest run of differing blocks, which has not been reported yet. It may be empty.
    pub fn last_run(&self) -> &Range<u64> {
        &self.run
    }

    pub fn covers_device(&self, device_blocks: u64) -> bool {
        self.span == (0..device_blocks)
    }

    /// Whether a verify that this node drives has compared everything.
    pub fn is_finished(&self) -> bool {
        self.remaining.is_empty() && self.differing_chunks.is_empty() && self.in_flight == 0
    }

    /// Tracks the peer's progress from its digest requests.
    pub fn track_peer_request(&mut self, blocks: &Range<u64>) {
        self.remaining.start = self.remaining.start.max(blocks.start);
        self.span = self.span.start.min(blocks.start)..self.span.end.max(blocks.end);
    }

    pub fn peer_finished(&mut self) {
        self.peer_is_done = true;
    }

    pub fn is_peer_done(&self) -> bool {
        self.peer_is_done
    }

    /// When to call [`OnlineVerify::tick`].
    pub fn next_deadline(&self) -> Option<Mono> {
        self.window.next_deadline()
    }

    pub fn tick(&mut self) {
        self.window.clear_deadline();
    }

    /// The next blocks to compare, at most `chunk_blocks` of them, if the window allows that.
    pub fn next_blocks(
        &mut self,
        now: Mono,
        competing: CompetingIo,
        chunk_blocks: u64,
        window_max: u64,
    ) -> Option<Range<u64>> {
        // Pipeline: the peer works on the next blocks while this node reads.
        let outstanding =
            if competing == CompetingIo::None { self.in_flight - self.unread } else { self.in_flight };
        if self.unread * BLOCK_BYTES >= window_max {
            return None;
        }

        self.window.next(now, competing, outstanding * BLOCK_BYTES)?;
        let blocks = match self.differing_chunks.front_mut() {
            Some(chunk) => {
                let block = chunk.start..chunk.start + 1;
                chunk.start += 1;

                if chunk.is_empty() {
                    self.differing_chunks.pop_front();
                }
                block
            }
            None if self.remaining.is_empty() => return None,
            None => {
                let start = self.remaining.start;
                self.remaining.start = ((start / chunk_blocks + 1) * chunk_blocks).min(self.remaining.end);
                start..self.remaining.start
            }
        };

        self.in_flight += blocks.end - blocks.start;
        Some(blocks)
    }

    pub fn digest_received(&mut self, blocks: &Range<u64>) {
        self.unread += blocks.end - blocks.start;
    }

    pub fn peer_read_failed(&mut self, blocks: &Range<u64>) {
        self.in_flight -= blocks.end - blocks.start;
    }

    /// Records that `count` blocks were read locally, and adjusts the window up to `window_max`. `latency` is the time since the
    /// blocks were requested.
    pub fn blocks_read(
        &mut self,
        now: Mono,
        competing: CompetingIo,
        count: u64,
        latency: Duration,
        window_max: u64,
    ) {
        self.in_flight -= count;
        self.unread -= count;
        self.window.record_reply(now, competing, count * BLOCK_BYTES, latency, window_max);
    }

    /// Queues a chunk that differs, so that its blocks are compared one by one.
    pub fn recheck_individually(&mut self, chunk: Range<u64>) {
        self.differing_chunks.push_back(chunk);
    }

    /// Counts differing blocks. If they start a new run, returns the previous one, which may be empty.
    pub fn record_difference(&mut self, blocks: Range<u64>) -> Option<Range<u64>> {
        self.differing += blocks.end - blocks.start;
        if self.run.end == blocks.start && !self.run.is_empty() {
            self.run.end = blocks.end;
            return None;
        }

        Some(std::mem::replace(&mut self.run, blocks))
    }
}
