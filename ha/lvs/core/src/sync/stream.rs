//! A reliable stream of record chunks, with ordering and retransmission.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::Mono;

use crate::sync::wire::Data;

/// Maximum number of datagrams in flight: one per bit of `Status::received_bitmap`.
const WINDOW: usize = u128::BITS as usize;
/// Maximum number of datagrams queued for one peer, including those in flight.
const BACKLOG_MAX: usize = 4096;
const RETRANSMIT_TIMEOUT_MIN: Duration = Duration::from_millis(20);
const RETRANSMIT_TIMEOUT_MAX: Duration = Duration::from_millis(500);
/// How long a received chunk waits for a missing earlier chunk. It is then applied out of order, because the sender may be dead.
const GAP_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) struct RecordChunk {
    pub records: Arc<[u8]>,
    pub is_end_of_table: bool,
    pub created_at: Mono,
    attempts: u32,
    sent_at: Mono,
    /// When to send the chunk next. [`Mono::NEVER`] once the peer has it.
    send_at: Mono,
}

#[derive(Default)]
pub(crate) struct Outbound {
    /// The sequence number of the first chunk in `chunks`.
    first: u64,
    chunks: VecDeque<RecordChunk>,
    round_trip: Duration,
}

impl Outbound {
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Whether a chunk has waited longer than it would on a healthy network.
    pub fn is_lagging(&self, now: Mono) -> bool {
        self.chunks.front().is_some_and(|chunk| now.since(chunk.created_at) > GAP_TIMEOUT)
    }

    /// Whether the queue is shorter than the window. A table walk continues only while this is true, so that changes never queue
    /// behind many of the walk's chunks.
    pub fn has_window_space(&self) -> bool {
        self.chunks.len() < WINDOW
    }

    pub fn has_backlog_space(&self, chunks: usize) -> bool {
        self.chunks.len() + chunks <= BACKLOG_MAX
    }

    pub fn push(&mut self, records: Arc<[u8]>, is_end_of_table: bool, now: Mono) {
        self.chunks.push_back(RecordChunk {
            records,
            is_end_of_table,
            created_at: now,
            attempts: 0,
            sent_at: Mono::ZERO,
            send_at: Mono::ZERO,
        });
    }

    pub fn deadline(&self) -> Mono {
        self.chunks.iter().take(WINDOW).map(|chunk| chunk.send_at).min().unwrap_or(Mono::NEVER)
    }

    /// Returns the next chunk to send, with its sequence number.
    pub fn transmit(&mut self, now: Mono) -> Option<(u64, &RecordChunk)> {
        let (index, chunk) =
            self.chunks.iter_mut().take(WINDOW).enumerate().find(|(_, chunk)| chunk.send_at <= now)?;
        let timeout = (2 * self.round_trip).max(RETRANSMIT_TIMEOUT_MIN);
        chunk.send_at = now + (timeout * (1 << (chunk.attempts / 2).min(5))).min(RETRANSMIT_TIMEOUT_MAX);
        chunk.attempts = chunk.attempts.saturating_add(1);
        chunk.sent_at = now;

        Some((self.first + index as u64, chunk))
    }

    pub fn handle_ack(&mut self, next: u64, received_bitmap: u128, now: Mono) {
        let sent = self.chunks.iter().take_while(|chunk| chunk.attempts > 0).count();
        let Some(applied) = next.checked_sub(self.first).filter(|applied| *applied <= sent as u64) else {
            return;
        };

        let mut latest = None;
        for (index, chunk) in self.chunks.iter_mut().take(sent).enumerate() {
            let is_acknowledged =
                index.checked_sub(applied as usize).is_none_or(|bit| received_bitmap >> bit & 1 != 0);
            if is_acknowledged && std::mem::replace(&mut chunk.send_at, Mono::NEVER) != Mono::NEVER {
                latest = latest.max(Some((chunk.sent_at, index, chunk.attempts)));
            }
        }

        if let Some((sent_at, index, attempts)) = latest {
            if attempts == 1 {
                self.round_trip = (self.round_trip * 7 + now.since(sent_at)) / 8;
            }
            // A chunk that a later chunk has overtaken is probably lost.
            for chunk in self
                .chunks
                .iter_mut()
                .take(index)
                .filter(|p| p.send_at != Mono::NEVER && p.sent_at <= sent_at)
            {
                chunk.send_at = chunk.send_at.min(now + Duration::from_millis(1));
            }
        }

        self.chunks.drain(..applied as usize);
        self.first = next;
    }

    /// Retransmits everything immediately, because the peer is back.
    pub fn expedite(&mut self) {
        for chunk in self.chunks.iter_mut().take(WINDOW).filter(|chunk| chunk.send_at != Mono::NEVER) {
            chunk.send_at = Mono::ZERO;
        }
    }
}

#[derive(Default)]
pub(crate) struct Inbound {
    pub next: u64,
    /// The received chunks, each with the time at which it is applied even if an earlier chunk is still missing.
    waiting: BTreeMap<u64, (Data, Mono)>,
}

impl Inbound {
    /// Stores a received chunk, and returns whether it is new.
    pub fn insert(&mut self, data: Data, now: Mono) -> bool {
        let fits = data.number.checked_sub(self.next).is_some_and(|ahead| ahead < WINDOW as u64);
        let is_new = fits && !self.waiting.contains_key(&data.number);
        if is_new {
            self.waiting.insert(data.number, (data, now + GAP_TIMEOUT));
        }
        is_new
    }

    pub fn received_bitmap(&self) -> u128 {
        self.waiting.keys().fold(0, |bitmap, number| bitmap | 1 << (number - self.next))
    }

    pub fn deadline(&self) -> Mono {
        let due = |(data, at): &(Data, Mono)| if data.number == self.next { Mono::ZERO } else { *at };
        self.waiting.values().map(due).min().unwrap_or(Mono::NEVER)
    }

    /// Returns a chunk that should be applied to the table now. A chunk that is applied out of order is returned again when its
    /// turn comes.
    pub fn ready(&self, now: Mono) -> Option<&Data> {
        self.waiting.values().find(|(data, at)| data.number == self.next || *at <= now).map(|(data, _)| data)
    }

    /// Marks a chunk as applied. Returns the chunk if it was applied in order.
    pub fn mark_applied(&mut self, number: u64) -> Option<Data> {
        if number == self.next {
            self.next += 1;
            return self.waiting.remove(&number).map(|(data, _)| data);
        }

        self.waiting.get_mut(&number)?.1 = Mono::NEVER;
        None
    }
}
