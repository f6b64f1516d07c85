//! Leaves blocks out of a resync if the device's user writes them before it reads them, as a pool does with its free space.
//!
//! The caller takes a [`SkipTicket`] on each node, then asks which blocks are unused, and then lets each node clear their bits. A later write to
//! such a block either reaches both disks or marks the block again. A mark or a state change voids the ticket, so no new mark is ever cleared.
use std::collections::VecDeque;
use std::ops::Range;

use replicator_ondisk::Bitmap;
use replicator_ondisk::bitmap::PAGE_BITS;
use replicator_wire::ConnectionState as Conn;

use super::{BLOCK_BYTES, ReplicatedVolume};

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

impl ReplicatedVolume {
    /// `None` unless a resync is running.
    pub fn skip_progress(&mut self) -> Option<SkipProgress> {
        let is_idle = self.are_bitmaps_idle() && self.unused.is_idle();
        let bitmap = self
            .disk
            .as_mut()
            .filter(|_| matches!(self.state.connection, Conn::SyncSource | Conn::SyncTarget))?
            .metadata
            .bitmap();
        let next = self.resync.as_ref().map(|resync| resync.position().max(self.unused.examined_blocks));

        Some(SkipProgress {
            ticket: is_idle.then(|| [self.unused.state_changes, bitmap.set_calls()]),
            next_offset: next.filter(|block| *block < bitmap.blocks()).map(|block| block * BLOCK_BYTES),
            is_fetching: self
                .operations
                .iter()
                .any(|(_, operation)| matches!(operation, super::VolumeOperation::Fetch(_))),
        })
    }

    /// Returns false if the request's ticket is void.
    pub fn skip_unused(&mut self, request: SkipRequest) -> bool {
        match request {
            SkipRequest::Expect => self.unused.is_expected = true,
            SkipRequest::Hold => {
                self.unused.is_holding = true;
                self.unused.examined_blocks = 0;
            }
            SkipRequest::Release => self.unused.is_holding = false,
            SkipRequest::Skip(ticket, ranges, end) => {
                let is_valid = self.skip_progress().is_some_and(|progress| progress.ticket == Some(ticket));
                let Some(disk) = self.disk.as_mut().filter(|_| is_valid) else { return false };
                let size = disk.metadata.bitmap().blocks();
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
    pub(super) fn advance_unused(&mut self) -> bool {
        let (Some(first), Some(disk)) = (self.unused.first_pending(), &mut self.disk) else { return false };
        let bitmap = disk.metadata.bitmap();

        if self.unused.ticket == [self.unused.state_changes, bitmap.set_calls()] {
            self.unused.clear_bits(bitmap);
        } else {
            self.unused.void_ticket(Some(bitmap));
        }

        let has_advanced = self.unused.first_pending() != Some(first);
        if let Some(resync) = self.resync.as_mut().filter(|_| has_advanced) {
            resync.reread_run();
        }
        has_advanced
    }
}
