//! The bytes of a connection between a receive and their parser.
//!
//! The buffer is one page for a quiet connection and 64 KiB for a busy one. While the rest of a large data segment is
//! received into a command's memory, only a page of room stands behind it: little else follows.

use block::{Buf, PAGE_BYTES, Pool};

/// Room of a quiet connection, bytes.
const QUIET: usize = PAGE_BYTES;
/// Room of a busy one, bytes.
const BUSY: usize = 64 * 1024;
/// Small receives in a row after which the buffer shrinks.
const SMALL_RECEIVES: u8 = 4;

/// See the module.
#[derive(Debug, Default)]
pub struct Staging {
    buf: Option<Buf>,
    /// What is received and not used up.
    start: usize,
    end: usize,
    busy: bool,
    small: u8,
}

impl Staging {
    /// What is received and not used up.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        self.buf.as_ref().map_or(&[], |b| &b[self.start..self.end])
    }

    /// Uses up the first `n` bytes.
    #[inline]
    pub fn consume(&mut self, n: usize) {
        debug_assert!(n <= self.end - self.start);
        self.start = (self.start + n).min(self.end);
    }

    /// Memory that it holds, bytes.
    pub fn held_bytes(&self) -> usize {
        self.buf.as_ref().map_or(0, Buf::capacity)
    }

    /// The room for the next receive. It comes back by [`Staging::give_back`].
    pub fn room(&mut self, pool: &Pool, beside_direct: bool) -> Buf {
        let have = self.end - self.start;
        let want = if self.busy || have > QUIET / 2 { BUSY } else { QUIET };
        let mut buf = match self.buf.take() {
            Some(mut b) if b.capacity() == want || have > want => {
                b.widen();
                if self.start > 0 {
                    b.copy_within(self.start..self.end, 0);
                }
                b
            }
            old => {
                let mut b = pool.get(want);
                b.widen();
                if let Some(old) = old {
                    b[..have].copy_from_slice(&old[self.start..self.end]);
                }
                b
            }
        };
        (self.start, self.end) = (0, have);
        let end = if beside_direct { buf.len().min(have + QUIET) } else { buf.len() };
        buf.narrow(have..end);
        buf
    }

    /// Takes the room back with `n` bytes in it; `alone`: nothing was received beside it, so that its use says how large
    /// the next one should be.
    pub fn give_back(&mut self, mut buf: Buf, n: usize, alone: bool) {
        let room = buf.len();
        let n = n.min(room);
        if alone {
            self.adapt(n, room);
        }
        buf.widen();
        self.end = (self.end + n).min(buf.len());
        self.buf = Some(buf);
    }

    /// Takes bytes that were received elsewhere, and are no more than such a buffer holds.
    pub fn put(&mut self, pool: &Pool, bytes: &[u8]) {
        for piece in bytes.chunks(QUIET / 2) {
            let mut room = self.room(pool, false);
            room[..piece.len()].copy_from_slice(piece);
            self.give_back(room, piece.len(), false);
        }
    }

    fn adapt(&mut self, n: usize, room: usize) {
        if n == room {
            (self.busy, self.small) = (true, 0);
        } else if n < QUIET / 2 {
            self.small = self.small.saturating_add(1);
            if self.small >= SMALL_RECEIVES {
                self.busy = false;
            }
        } else {
            self.small = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_stay_in_order_while_it_grows_and_shrinks() {
        let pool = Pool::default();
        let mut staging = Staging::default();
        let (mut next_in, mut next_out) = (0u8, 0u8);
        let mut sizes = std::collections::BTreeSet::new();
        for turn in 0..400usize {
            let mut room = staging.room(&pool, turn % 7 == 0);
            assert!(!room.is_empty());
            let n = if turn / 50 % 2 == 0 { room.len() } else { room.len().min(turn % 90 + 1) };
            for b in &mut room[..n] {
                *b = next_in;
                next_in = next_in.wrapping_add(1);
            }
            staging.give_back(room, n, turn % 7 != 0);
            sizes.insert(staging.held_bytes());
            let leave = staging.bytes().len().min(turn % 48);
            let used = staging.bytes().len() - leave;
            for &b in &staging.bytes()[..used] {
                assert_eq!(b, next_out);
                next_out = next_out.wrapping_add(1);
            }
            staging.consume(used);
        }
        assert_eq!(sizes.into_iter().collect::<Vec<_>>(), [QUIET, BUSY]);
    }
}
