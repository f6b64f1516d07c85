//! The staging buffer, which holds a connection's bytes between a receive and the parser.
//!
//! The buffer is one page for a quiet connection, and 64 KiB for a busy one. The rest of a large data segment is received directly
//! into its command's memory. Such a receive also uses the staging buffer, but only one page of it, because little data follows the
//! segment.

use block::{Buf, PAGE_BYTES, Pool};

/// The buffer size of a quiet connection, in bytes.
const IDLE_BUFFER_BYTES: usize = PAGE_BYTES;
/// The buffer size of a busy connection, in bytes.
const BUSY_BUFFER_BYTES: usize = 64 * 1024;
/// The number of consecutive small receives after which the buffer shrinks.
const SMALL_RECEIVES: u8 = 4;

/// A receive buffer that adapts its size to the connection's traffic.
#[derive(Debug, Default)]
pub struct StagingBuffer {
    buf: Option<Buf>,
    /// The range of bytes that have been received but not consumed.
    start: usize,
    end: usize,
    is_busy: bool,
    small_receives: u8,
}

impl StagingBuffer {
    /// The bytes that have been received but not consumed.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        self.buf.as_ref().map_or(&[], |b| &b[self.start..self.end])
    }

    /// Consumes the first `n` bytes.
    #[inline]
    pub fn consume(&mut self, n: usize) {
        debug_assert!(n <= self.end - self.start);
        self.start = (self.start + n).min(self.end);
    }

    /// The memory held, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.buf.as_ref().map_or(0, Buf::capacity)
    }

    /// Lends out the free space for the next receive. Return it with [`StagingBuffer::return_buffer`].
    pub fn lend_free_space(&mut self, pool: &Pool, with_direct_buffer: bool) -> Buf {
        let buffered = self.end - self.start;
        let capacity = if self.is_busy || buffered > IDLE_BUFFER_BYTES / 2 {
            BUSY_BUFFER_BYTES
        } else {
            IDLE_BUFFER_BYTES
        };

        let mut buf = match self.buf.take() {
            Some(mut b) if b.capacity() == capacity || buffered > capacity => {
                b.widen();
                if self.start > 0 {
                    b.copy_within(self.start..self.end, 0);
                }
                b
            }
            old => {
                let mut b = pool.get(capacity);
                b.widen();

                if let Some(old) = old {
                    b[..buffered].copy_from_slice(&old[self.start..self.end]);
                }
                b
            }
        };

        self.start = 0;
        self.end = buffered;

        let end = if with_direct_buffer { buf.len().min(buffered + IDLE_BUFFER_BYTES) } else { buf.len() };
        buf.narrow(buffered..end);
        buf
    }

    /// Takes the buffer back with `n` received bytes. If `is_only_buffer` is set, the receive used no other buffer, so `n`
    /// determines the next buffer's size.
    pub fn return_buffer(&mut self, mut buf: Buf, n: usize, is_only_buffer: bool) {
        let space = buf.len();
        let n = n.min(space);

        if is_only_buffer {
            self.adapt_to_receive_size(n, space);
        }

        buf.widen();
        self.end = (self.end + n).min(buf.len());
        self.buf = Some(buf);
    }

    /// Appends bytes that were received elsewhere. They must fit into a staging buffer.
    pub fn append(&mut self, pool: &Pool, bytes: &[u8]) {
        for piece in bytes.chunks(IDLE_BUFFER_BYTES / 2) {
            let mut space = self.lend_free_space(pool, false);
            space[..piece.len()].copy_from_slice(piece);
            self.return_buffer(space, piece.len(), false);
        }
    }

    fn adapt_to_receive_size(&mut self, n: usize, space: usize) {
        if n == space {
            self.is_busy = true;
            self.small_receives = 0;
        } else if n < IDLE_BUFFER_BYTES / 2 {
            self.small_receives = self.small_receives.saturating_add(1);
            if self.small_receives >= SMALL_RECEIVES {
                self.is_busy = false;
            }
        } else {
            self.small_receives = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staging_buffer_preserves_byte_order_when_resized() {
        let pool = Pool::default();
        let mut staging = StagingBuffer::default();
        let mut next_in = 0u8;
        let mut next_out = 0u8;
        let mut sizes = std::collections::BTreeSet::new();

        for round in 0..400usize {
            let mut space = staging.lend_free_space(&pool, round % 7 == 0);
            assert!(!space.is_empty());

            let n = if round / 50 % 2 == 0 { space.len() } else { space.len().min(round % 90 + 1) };
            for b in &mut space[..n] {
                *b = next_in;
                next_in = next_in.wrapping_add(1);
            }

            staging.return_buffer(space, n, round % 7 != 0);
            sizes.insert(staging.held_bytes());

            let leave = staging.bytes().len().min(round % 48);
            let used = staging.bytes().len() - leave;
            for &b in &staging.bytes()[..used] {
                assert_eq!(b, next_out);
                next_out = next_out.wrapping_add(1);
            }

            staging.consume(used);
        }

        assert_eq!(sizes.into_iter().collect::<Vec<_>>(), [IDLE_BUFFER_BYTES, BUSY_BUFFER_BYTES]);
    }
}
