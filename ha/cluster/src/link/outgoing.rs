//! The send side of an association. Messages form one byte stream, which is cut into numbered segments when it is first sent.
//! Each segment is retransmitted until the peer acknowledges it.
//!
//! ```text
//!   bytes:     |------- sent, not all acknowledged -------|---- not sent ----|
//!   segments:   InFlight  Acked  Lost  InFlight  InFlight
//! ```
//!
//! A small message is sent immediately as its own segment. Data that queues while the window is closed is coalesced into full
//! segments. A segment counts as lost once several later ones have arrived (as in RFC 9002 6.1.1), or if nothing is acknowledged
//! within the retransmission timeout. The congestion window grows and shrinks like TCP's (RFC 5681).

use std::collections::VecDeque;
use std::time::Duration;

use base::Mono;

use crate::link::QUEUE_BYTES_MAX;
use crate::link::wire::{SEGMENT_BYTES_MAX, SelectiveAck, WINDOW_MAX};

const INITIAL_WINDOW: usize = 32;
const WINDOW_MIN: usize = 4;
/// A segment counts as lost once the peer acknowledges a segment that was sent at least this many transmissions later.
const REORDER_THRESHOLD: u64 = 3;
/// The maximum number of times that the retransmission timeout is doubled.
const BACKOFF_MAX: u32 = 4;
/// The largest buffer that an empty queue retains. A larger buffer is freed.
const RETAINED_BUFFER_BYTES: usize = 64 * 1024;

/// The type of a record in the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordKind {
    Message = 0,
    /// The first message of a rekey handshake.
    Initiate = 1,
    /// The second message of a rekey handshake.
    Accept = 2,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SegmentState {
    InFlight,
    Lost,
    Acked,
}

#[derive(Clone, Copy, Debug)]
struct Segment {
    /// The stream offset of the segment's first byte.
    start: u64,
    len: usize,
    state: SegmentState,
    /// The segment's position in transmission order, counting retransmissions.
    order: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    bytes: VecDeque<u8>,
    /// The stream offset of `bytes[0]`.
    base_offset: u64,
    segments: VecDeque<Segment>,
    /// The sequence number of `segments[0]`.
    first_sequence: u64,
    in_flight: usize,
    lost_segments: usize,
    order: u64,
    window: usize,
    /// Above this size, the window grows by only one segment per window of acknowledged segments.
    slow_start_threshold: usize,
    acks_since_growth: usize,
    /// The position in transmission order at which the window was last reduced. If a segment at or before this position is lost, the
    /// window is not reduced again.
    recovery_order: u64,
    /// Up to this sequence number, transmission order differs from sequence order.
    reordered_until: u64,
    backoff: u32,
    /// The time at which all segments in flight count as lost.
    retransmit_at: Mono,
    /// The number of retransmitted segments.
    pub retransmit_count: u64,
}

impl Outgoing {
    pub fn new() -> Self {
        Outgoing {
            window: INITIAL_WINDOW,
            slow_start_threshold: WINDOW_MAX,
            retransmit_at: Mono::NEVER,
            ..Outgoing::default()
        }
    }

    /// Returns the number of bytes that the peer has not acknowledged.
    pub fn unacknowledged_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Whether the queue has space for a message of `len` bytes.
    pub fn has_capacity(&self, len: usize) -> bool {
        self.bytes.len() + 4 + len <= QUEUE_BYTES_MAX
    }

    /// Appends a record to the stream.
    pub fn push(&mut self, kind: RecordKind, bytes: &[u8]) {
        let head = (kind as u32) << 24 | bytes.len() as u32;
        self.bytes.extend(head.to_le_bytes());
        self.bytes.extend(bytes);
    }

    fn segmented_end(&self) -> u64 {
        self.segments.back().map_or(self.base_offset, |s| s.start + s.len as u64)
    }

    /// Whether [`Outgoing::next`] has a segment to send.
    pub fn is_ready(&self) -> bool {
        let has_unsent_bytes = self.base_offset + self.bytes.len() as u64 > self.segmented_end();
        self.in_flight < self.window
            && (self.lost_segments > 0 || (has_unsent_bytes && self.segments.len() < WINDOW_MAX))
    }

    /// Copies the next segment to send into `out`, and returns its sequence number.
    pub fn next(&mut self, now: Mono, timeout: Duration, out: &mut Vec<u8>) -> Option<u64> {
        if !self.is_ready() {
            return None;
        }

        let index = if self.lost_segments > 0 {
            self.lost_segments -= 1;
            self.retransmit_count += 1;

            let index = self.segments.iter().position(|s| s.state == SegmentState::Lost)?;
            self.reordered_until = self.first_sequence + self.segments.len() as u64;
            index
        } else {
            let start = self.segmented_end();
            let len =
                (self.base_offset + self.bytes.len() as u64 - start).min(SEGMENT_BYTES_MAX as u64) as usize;
            self.segments.push_back(Segment { start, len, state: SegmentState::InFlight, order: 0 });

            self.segments.len() - 1
        };

        self.order += 1;
        self.in_flight += 1;

        let segment = self.segments.get_mut(index)?;
        segment.state = SegmentState::InFlight;
        segment.order = self.order;

        let from = (segment.start - self.base_offset) as usize;
        let (a, b) = self.bytes.as_slices();
        out.clear();

        let in_a = a.get(from..).unwrap_or_default();
        out.extend(&in_a[..in_a.len().min(segment.len)]);

        let rest = segment.len - out.len();
        let from = from.saturating_sub(a.len());
        out.extend(&b[from..from + rest]);

        if self.retransmit_at == Mono::NEVER {
            self.retransmit_at = now + timeout * (1 << self.backoff);
        }

        Some(self.first_sequence + index as u64)
    }

    /// Processes an acknowledgement. Returns false if it covers segments that were never sent.
    pub fn handle_ack(&mut self, now: Mono, timeout: Duration, sack: &SelectiveAck) -> bool {
        let end = self.first_sequence + self.segments.len() as u64;
        if sack.next > end {
            return false;
        }

        let mut newly_acked = 0;
        let mut bytes = 0;
        let mut newest_order = 0;

        while self.first_sequence < sack.next {
            let Some(segment) = self.segments.pop_front() else { break };
            self.first_sequence += 1;
            bytes += segment.len;
            newest_order = newest_order.max(self.account_ack(segment.state, segment.order, &mut newly_acked));
        }

        self.bytes.drain(..bytes.min(self.bytes.len()));
        self.base_offset += bytes as u64;

        if self.bytes.is_empty() && self.bytes.capacity() > RETAINED_BUFFER_BYTES {
            self.bytes = VecDeque::new();
        }

        if sack.next == self.first_sequence {
            for n in (0..64 * sack.len).filter(|n| sack.bitmap[n / 64] >> (n % 64) & 1 == 1) {
                let Some(segment) = self.segments.get_mut(n) else { return false };
                let state = segment.state;
                let order = segment.order;
                segment.state = SegmentState::Acked;
                newest_order = newest_order.max(self.account_ack(state, order, &mut newly_acked));
            }
        }

        if newly_acked == 0 {
            return true;
        }

        self.backoff = 0;
        self.grow_window(newly_acked);

        if sack.len > 0 || self.first_sequence < self.reordered_until {
            self.detect_losses(newest_order);
        }

        self.retransmit_at = if self.in_flight > 0 { now + timeout } else { Mono::NEVER };
        true
    }

    /// Accounts for an acknowledged segment. Returns its transmission order, or 0 if it was already acknowledged.
    fn account_ack(&mut self, state: SegmentState, order: u64, newly_acked: &mut usize) -> u64 {
        match state {
            SegmentState::InFlight => self.in_flight -= 1,
            SegmentState::Lost => self.lost_segments -= 1,
            SegmentState::Acked => return 0,
        }

        *newly_acked += 1;
        order
    }

    fn grow_window(&mut self, newly_acked: usize) {
        // An underused window says nothing about the network's capacity.
        if self.in_flight + newly_acked < self.window / 2 {
            return;
        }

        if self.window < self.slow_start_threshold {
            self.window += newly_acked;
        } else {
            self.acks_since_growth += newly_acked;
            if self.acks_since_growth >= self.window {
                self.acks_since_growth -= self.window;
                self.window += 1;
            }
        }

        self.window = self.window.min(WINDOW_MAX);
    }

    fn detect_losses(&mut self, newest_order: u64) {
        let mut is_window_reduced = true;
        for segment in &mut self.segments {
            if segment.state == SegmentState::InFlight && segment.order + REORDER_THRESHOLD <= newest_order {
                segment.state = SegmentState::Lost;
                self.in_flight -= 1;
                self.lost_segments += 1;
                is_window_reduced &= segment.order <= self.recovery_order;
            }
        }

        if !is_window_reduced {
            self.recovery_order = self.order;
            self.slow_start_threshold = (self.window * 7 / 10).max(WINDOW_MIN);
            self.window = self.slow_start_threshold;
        }
    }

    /// Returns the time at which [`Outgoing::tick`] must be called.
    pub fn deadline(&self) -> Mono {
        self.retransmit_at
    }

    /// Handles the retransmission timeout. Returns whether all segments in flight were declared lost.
    pub fn tick(&mut self, now: Mono) -> bool {
        if now < self.retransmit_at {
            return false;
        }

        self.slow_start_threshold = (self.window / 2).max(WINDOW_MIN);
        self.retransmit_all(WINDOW_MIN);
        self.backoff = (self.backoff + 1).min(BACKOFF_MAX);
        true
    }

    /// Retransmits everything in flight, because the path has changed.
    pub fn handle_path_change(&mut self) {
        self.slow_start_threshold = WINDOW_MAX;
        self.retransmit_all(INITIAL_WINDOW);
        self.backoff = 0;
    }

    fn retransmit_all(&mut self, window: usize) {
        for segment in self.segments.iter_mut().filter(|s| s.state == SegmentState::InFlight) {
            segment.state = SegmentState::Lost;
        }

        self.lost_segments += std::mem::take(&mut self.in_flight);
        self.window = window;
        self.acks_since_growth = 0;
        self.recovery_order = self.order;
        self.retransmit_at = Mono::NEVER;
    }
}
