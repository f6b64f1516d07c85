//! Bit changes that wait for their bitmap page. Only some pages are in memory, so the changes are applied in order as pages load.

use std::collections::VecDeque;
use std::ops::Range;

use replicator_formats::ondisk::Bitmap;
use replicator_formats::ondisk::bitmap::{BitmapError, PinResult};

/// Blocks per bitmap page.
const PAGE_BLOCKS: u64 = 32_768;
/// Maximum number of queued ranges. Beyond it, the peer's packets are not read.
const MARKS_MAX: usize = 40_000;

#[derive(Debug)]
struct QueuedBitChange {
    blocks: Range<u64>,
    is_out_of_sync: bool,
}

/// The queued bit changes.
#[derive(Debug, Default)]
pub struct BitmapMarks {
    queue: VecDeque<QueuedBitChange>,
    /// How many of the queued changes clear bits. Writes set their bits directly, so they must wait until this is 0.
    clears: usize,
    /// The pinned page of the first queued change.
    pinned: Option<u32>,
}

/// The result of [`BitmapMarks::apply`].
#[derive(Debug, Default)]
pub struct MarkProgress {
    pub made_progress: bool,
    /// A change that clears bits has finished.
    pub has_cleared: bool,
    pub has_failed: bool,
}

impl BitmapMarks {
    /// Queues blocks to be marked as out of sync.
    pub fn set(&mut self, blocks: Range<u64>) {
        if !blocks.is_empty() {
            self.queue.push_back(QueuedBitChange { blocks, is_out_of_sync: true });
        }
    }

    /// Queues the runs of the peer's bitmap.
    pub fn merge(&mut self, runs: impl Iterator<Item = Range<u64>>) {
        self.queue.extend(runs.map(|blocks| QueuedBitChange { blocks, is_out_of_sync: true }));
    }

    /// Queues blocks to be marked as in sync.
    pub fn clear(&mut self, blocks: Range<u64>) {
        self.queue.push_back(QueuedBitChange { blocks, is_out_of_sync: false });
        self.clears += 1;
    }

    /// Whether all changes are applied.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.queue.len() > MARKS_MAX
    }

    /// Whether the bitmap is being cleared.
    pub fn is_clearing(&self) -> bool {
        self.clears > 0
    }

    /// Applies changes until one needs a page that is not loaded.
    pub fn apply(&mut self, bitmap: &mut Bitmap) -> MarkProgress {
        let mut progress = MarkProgress::default();
        while let Some(first) = self.queue.front_mut() {
            let page = Bitmap::page_of(first.blocks.start);

            // Clearing bits does not require reading a page that has no bits set. On a new device, no page has bits set.
            let skips_page = !first.is_out_of_sync && self.pinned.is_none() && bitmap.is_empty(page);
            if self.pinned.is_none() && !skips_page {
                match bitmap.pin(page) {
                    Ok(PinResult::Ready | PinResult::Loading) => self.pinned = Some(page),
                    Err(BitmapError::CacheFull) => break,
                    Err(_) => {
                        progress.has_failed = true;
                        break;
                    }
                }
            }

            if !skips_page && !bitmap.is_ready(page) {
                break;
            }

            let end = first.blocks.end.min((u64::from(page) + 1) * PAGE_BLOCKS);
            let part = first.blocks.start..end;

            if !skips_page {
                progress.has_failed |=
                    if first.is_out_of_sync { bitmap.set(part) } else { bitmap.clear(part) }.is_err();
            }

            progress.made_progress = true;
            first.blocks.start = end;

            let next = if first.blocks.is_empty() {
                if !first.is_out_of_sync {
                    self.clears -= 1;
                    progress.has_cleared = true;
                }

                self.queue.pop_front();
                self.queue.front().map(|mark| Bitmap::page_of(mark.blocks.start))
            } else {
                Some(page + 1)
            };

            if next != Some(page) && self.pinned.take().is_some() {
                bitmap.release(page);
            }
        }

        progress
    }
}
