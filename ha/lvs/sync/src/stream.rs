//! A reliable stream of record chunks, with ordering and retransmission.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::Mono;

use crate::wire::Data;

/// Maximum number of datagrams in flight: as many as a status has acknowledgement bits for.
const WINDOW: usize = u128::BITS as usize;
/// Maximum number of datagrams queued for one peer, including those in flight.
const BACKLOG_MAX: usize = 4096;
const RETRANSMIT_TIMEOUT_MIN: Duration = Duration::from_millis(20);
const RETRANSMIT_TIMEOUT_MAX: Duration = Duration::from_millis(500);
/// After waiting this long behind a gap, received data is applied anyway, because the sender may be dead.
const GAP_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) struct RecordChunk {
    pub records: Arc<[u8]>,
    pub is_end_of_table: bool,
    pub chunk_created_at: Mono,
    attempts: u32,
    sent_at: Mono,
    /// When to send the chunk next. [`Mono::NEVER`] once the peer has it.
    send_at: Mono,
}

#[derive(Default)]
pub(crate) struct Outbound {
    /// The sequence number of the first chunk.
    first: u64,
    pieces: VecDeque<RecordChunk>,
    round_trip: Duration,
}

impl Outbound {
    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Whether a chunk has waited longer than it would on a healthy network.
    pub fn lags(&self, now: Mono) -> bool {
        self.pieces.front().is_some_and(|piece| now.since(piece.chunk_created_at) > GAP_TIMEOUT)
    }

    /// Whether the queue is shorter than the window. A walk continues only then, so that changes never wait behind much of it.
    pub fn has_window_space(&self) -> bool {
        self.pieces.len() < WINDOW
    }

    pub fn has_backlog_space(&self, pieces: usize) -> bool {
        self.pieces.len() + pieces <= BACKLOG_MAX
    }

    pub fn push(&mut self, records: Arc<[u8]>, is_end_of_table: bool, now: Mono) {
        self.pieces.push_back(RecordChunk {
            records,
            is_end_of_table,
            chunk_created_at: now,
            attempts: 0,
            sent_at: Mono::ZERO,
            send_at: Mono::ZERO,
        });
    }

    pub fn deadline(&self) -> Mono {
        self.pieces.iter().take(WINDOW).map(|piece| piece.send_at).min().unwrap_or(Mono::NEVER)
    }

    /// Returns the next chunk to send, with its sequence number.
    pub fn transmit(&mut self, now: Mono) -> Option<(u64, &RecordChunk)> {
        let (index, piece) =
            self.pieces.iter_mut().take(WINDOW).enumerate().find(|(_, piece)| piece.send_at <= now)?;
        let timeout = (2 * self.round_trip).max(RETRANSMIT_TIMEOUT_MIN);
        piece.send_at = now + (timeout * (1 << (piece.attempts / 2).min(5))).min(RETRANSMIT_TIMEOUT_MAX);
        (piece.attempts, piece.sent_at) = (piece.attempts.saturating_add(1), now);
        Some((self.first + index as u64, piece))
    }

    pub fn acknowledged(&mut self, next: u64, held: u128, now: Mono) {
        let sent = self.pieces.iter().take_while(|piece| piece.attempts > 0).count();
        let Some(done) = next.checked_sub(self.first).filter(|done| *done <= sent as u64) else { return };
        let mut latest = None;
        for (index, piece) in self.pieces.iter_mut().take(sent).enumerate() {
            let is_acknowledged = index.checked_sub(done as usize).is_none_or(|bit| held >> bit & 1 != 0);
            if is_acknowledged && std::mem::replace(&mut piece.send_at, Mono::NEVER) != Mono::NEVER {
                latest = latest.max(Some((piece.sent_at, index, piece.attempts)));
            }
        }
        if let Some((sent_at, index, tries)) = latest {
            if tries == 1 {
                self.round_trip = (self.round_trip * 7 + now.since(sent_at)) / 8;
            }
            // A chunk that a later chunk has overtaken is probably lost.
            for piece in self
                .pieces
                .iter_mut()
                .take(index)
                .filter(|p| p.send_at != Mono::NEVER && p.sent_at <= sent_at)
            {
                piece.send_at = piece.send_at.min(now + Duration::from_millis(1));
            }
        }
        self.pieces.drain(..done as usize);
        self.first = next;
    }

    /// Retransmits everything immediately, because the peer is back.
    pub fn expedite(&mut self) {
        for piece in self.pieces.iter_mut().take(WINDOW).filter(|piece| piece.send_at != Mono::NEVER) {
            piece.send_at = Mono::ZERO;
        }
    }
}

#[derive(Default)]
pub(crate) struct Inbound {
    pub next: u64,
    /// The received chunks, each with the time at which it is applied out of order.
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
        self.waiting.keys().fold(0, |held, number| held | 1 << (number - self.next))
    }

    pub fn deadline(&self) -> Mono {
        let due = |(data, at): &(Data, Mono)| if data.number == self.next { Mono::ZERO } else { *at };
        self.waiting.values().map(due).min().unwrap_or(Mono::NEVER)
    }

    /// Returns a chunk that should be applied to the table now. A chunk that is applied out of order is returned again in order.
    pub fn ready(&self, now: Mono) -> Option<&Data> {
        self.waiting.values().find(|(data, at)| data.number == self.next || *at <= now).map(|(data, _)| data)
    }

    /// Marks a chunk as applied. Returns the chunk if it was applied in order.
    pub fn used(&mut self, number: u64) -> Option<Data> {
        if number == self.next {
            self.next += 1;
            return self.waiting.remove(&number).map(|(data, _)| data);
        }
        self.waiting.get_mut(&number)?.1 = Mono::NEVER;
        None
    }
}
