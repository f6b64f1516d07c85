//! Leaves blocks out of a resync if the device's user writes them before it reads them, as a pool does with its free space.
//!
//! The caller takes a [`SkipTicket`] on each node, then asks which blocks are unused, and then lets each node clear their bits. A later write to
//! such a block either reaches both disks or marks the block again. A mark or a state change voids the ticket, so no new mark is ever cleared.
use std::collections::VecDeque;
use std::ops::Range;

use replicator_formats::ondisk::Bitmap;
use replicator_formats::ondisk::bitmap::PAGE_BITS;
use replicator_formats::wire::ConnectionState as Conn;

use super::Resync;
use crate::peer::shared::SharedState;
use crate::peer::shared::context::Context;
use crate::peer::units::BLOCK_BYTES;

/// The number of bitmap pages that are loaded ahead.
const PINNED_PAGES_MAX: usize = 32;

/// Identifies a period of a resync in which no block was marked.
pub type SkipTicket = [u64; 2];

/// What the caller needs to continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkipProgress {
    /// `None` while the bitmap is being changed.
    pub ticket: Option<SkipTicket>,
    /// On the target: the first offset that the caller has not examined, and that may need to be copied.
    pub next_offset: Option<u64>,
    /// Whether requests for blocks are in flight.
    pub is_fetching: bool,
}

/// A request about the unused blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SkipRequest {
    /// Makes each resync to this node start as after `Hold`.
    Expect,
    /// Copies only what the caller has examined, and starts the examination again.
    Hold,
    /// Copies without waiting for the caller.
    Release,
    /// Clears the bits of these byte ranges. The caller has examined the device up to the offset.
    Skip(SkipTicket, Vec<Range<u64>>, u64),
}

#[derive(Debug, Default)]
pub(super) struct UnusedBlocks {
    is_expected: bool,
    is_holding: bool,
    examined_blocks: u64,
    state_changes: u64,
    /// The ticket of the queued ranges.
    ticket: SkipTicket,
    /// Ranges within one page, which each of them pins.
    pinned: VecDeque<Range<u64>>,
    queued: VecDeque<Range<u64>>,
}

impl UnusedBlocks {
    pub fn start_pass(&mut self) {
        self.is_holding = self.is_expected;
        self.examined_blocks = 0;
    }

    fn first_pending(&self) -> Option<u64> {
        self.pinned.front().or(self.queued.front()).map(|blocks| blocks.start)
    }

    pub fn is_idle(&self) -> bool {
        self.first_pending().is_none()
    }

    /// The first block that must not be requested yet.
    pub fn fetch_limit(&self) -> u64 {
        self.first_pending().unwrap_or(if self.is_holding { self.examined_blocks } else { u64::MAX })
    }

    pub fn void_ticket(&mut self, mut bitmap: Option<&mut Bitmap>) {
        self.state_changes += 1;
        self.examined_blocks = self.examined_blocks.min(self.first_pending().unwrap_or(u64::MAX));
        self.queued.clear();

        for blocks in self.pinned.drain(..) {
            if let Some(bitmap) = &mut bitmap {
                bitmap.release(Bitmap::page_of(blocks.start));
            }
        }
    }

    fn pin_pages(&mut self, bitmap: &mut Bitmap) {
        while self.pinned.len() < PINNED_PAGES_MAX
            && let Some(blocks) = self.queued.front_mut()
        {
            let page = Bitmap::page_of(blocks.start);
            let end = blocks.end.min((u64::from(page) + 1) * PAGE_BITS);

            if !bitmap.is_empty(page) {
                if bitmap.pin(page).is_err() {
                    return;
                }
                self.pinned.push_back(blocks.start..end);
            }
            blocks.start = end;
            if blocks.is_empty() {
                self.queued.pop_front();
            }
        }
    }

    fn clear_bits(&mut self, bitmap: &mut Bitmap) {
        self.pin_pages(bitmap);

        // This fails until the page is loaded.
        while let Some(blocks) = self.pinned.front().filter(|&blocks| bitmap.clear(blocks.clone()).is_ok()) {
            bitmap.release(Bitmap::page_of(blocks.start));
            self.pinned.pop_front();
        }
    }
}

impl Resync {
    /// `None` unless a resync is running.
    pub fn skip_progress(&mut self, shared: &mut SharedState) -> Option<SkipProgress> {
        let is_running = matches!(shared.state().connection, Conn::SyncSource | Conn::SyncTarget);
        let is_idle = shared.are_bitmaps_idle() && self.unused.is_idle();
        let bitmap = shared.disk.bitmap().filter(|_| is_running)?;
        let next = self.target.run().map(|run| run.position().max(self.unused.examined_blocks));

        Some(SkipProgress {
            ticket: is_idle.then(|| [self.unused.state_changes, bitmap.set_calls()]),
            next_offset: next.filter(|block| *block < bitmap.blocks()).map(|block| block * BLOCK_BYTES),
            is_fetching: self.target.fetches_in_flight() > 0,
        })
    }

    /// Returns false if the request's ticket is void.
    pub fn skip_unused(&mut self, cx: &mut Context<'_>, request: SkipRequest) -> bool {
        match request {
            SkipRequest::Expect => self.unused.is_expected = true,
            SkipRequest::Hold => {
                self.unused.is_holding = true;
                self.unused.examined_blocks = 0;
            }
            SkipRequest::Release => self.unused.is_holding = false,
            SkipRequest::Skip(ticket, ranges, end) => {
                let is_valid = self.skip_progress(cx).is_some_and(|progress| progress.ticket == Some(ticket));
                let Some(size) = cx.disk.bitmap().filter(|_| is_valid).map(|bitmap| bitmap.blocks()) else {
                    return false;
                };
                let blocks = ranges
                    .iter()
                    .map(|bytes| bytes.start.div_ceil(BLOCK_BYTES)..size.min(bytes.end / BLOCK_BYTES));

                self.unused.queued = blocks.filter(|blocks| !blocks.is_empty()).collect();
                self.unused.ticket = ticket;
                self.unused.examined_blocks = end / BLOCK_BYTES;
            }
        }
        true
    }

    /// Returns whether there was progress.
    pub fn advance_unused(&mut self, cx: &mut Context<'_>) -> bool {
        let Some((first, bitmap)) = self.unused.first_pending().zip(cx.disk.bitmap()) else { return false };

        if self.unused.ticket == [self.unused.state_changes, bitmap.set_calls()] {
            self.unused.clear_bits(bitmap);
        } else {
            self.unused.void_ticket(Some(bitmap));
        }

        let has_advanced = self.unused.first_pending() != Some(first);
        if let Some(run) = self.target.run().filter(|_| has_advanced) {
            run.reread_run();
        }
        has_advanced
    }
}
