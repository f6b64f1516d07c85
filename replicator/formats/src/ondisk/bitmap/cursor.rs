//! Iteration over the out-of-sync blocks.

use std::ops::Range;

use super::cache::{Bitmap, BitmapError};
use super::page::PAGE_BITS;

/// A position in the bitmap. It pins its current page until it reaches the end or [`Bitmap::close`] is called.
#[derive(Debug, Default)]
pub struct BitmapCursor {
    next: u64,
    pinned_page: Option<u32>,
}

impl BitmapCursor {
    /// Creates a cursor that starts at `block`.
    pub fn at(block: u64) -> BitmapCursor {
        BitmapCursor { next: block, pinned_page: None }
    }

    /// The next block to examine.
    pub fn position(&self) -> u64 {
        self.next
    }

    /// Continues at `block`.
    pub fn seek(&mut self, block: u64) {
        self.next = block;
    }
}

/// The result of advancing a cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CursorResult {
    /// Blocks that may differ from the peer's, all within one page.
    Blocks(Range<u64>),
    /// A page must be read or written first. Retry afterwards.
    Wait,
    /// There are no more blocks.
    End,
}

impl Bitmap {
    /// The next blocks that are out of sync.
    pub fn next_blocks(&mut self, cursor: &mut BitmapCursor) -> Result<CursorResult, BitmapError> {
        while cursor.next < self.blocks() {
            let page = Bitmap::page_of(cursor.next);
            let begin = u64::from(page) * PAGE_BITS;

            if cursor.pinned_page != Some(page) {
                self.close(cursor);
                if self.is_empty(page) {
                    cursor.next = begin + PAGE_BITS;
                    continue;
                }

                match self.pin(page) {
                    Err(BitmapError::CacheFull) => return Ok(CursorResult::Wait),
                    held => held?,
                };

                cursor.pinned_page = Some(page);
            }

            if !self.is_ready(page) {
                return Ok(CursorResult::Wait);
            }

            let bits = self.bits(page)?;
            let Some(first) = bits.find(cursor.next - begin, true) else {
                cursor.next = begin + PAGE_BITS;
                continue;
            };

            let end = bits.find(first, false).unwrap_or(PAGE_BITS);
            cursor.next = begin + end;
            return Ok(CursorResult::Blocks(begin + first..begin + end));
        }

        self.close(cursor);
        Ok(CursorResult::End)
    }

    /// Unpins a cursor's page.
    pub fn close(&mut self, cursor: &mut BitmapCursor) {
        if let Some(page) = cursor.pinned_page.take() {
            self.release(page);
        }
    }
}
