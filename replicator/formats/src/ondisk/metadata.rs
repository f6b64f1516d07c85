//! Combines the activity log and bitmap of an attached device. It decides when a write must wait, and which metadata is written
//! meanwhile.
//!
//! ```text
//!   begin_write ─▶ Proceed ───────────────────────────────┐
//!              └─▶ Wait ─▶ next_io, done ─▶ next_granted ─▶ the write ─▶ set, if the peer lacks the data ─▶ end_write
//! ```
//!
//! The caller performs everything that [`AttachedMetadata::next_io`] returns, concurrently and in any order, and reports each completion
//! to [`AttachedMetadata::done`]. No call blocks on the disk or on cache space. A bitmap page stays in memory while the log contains one
//! of its extents, so [`AttachedMetadata::set`] and [`AttachedMetadata::clear`] need no reads for blocks that are being written.
//!
//! Before a detach or a demotion, call [`AttachedMetadata::start_flush`] until [`AttachedMetadata::is_flushed`] returns true. Only
//! then write the superblock that records the change.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use crate::ondisk::activity_log::{
    BeginResult, ExtentRange, LogError, TransactionStep, UPDATES_MAX, WriteGrant,
};
use crate::ondisk::bitmap::{BitmapError, BitmapVersion, PageIo};
use crate::ondisk::intent::{WriteIntent, page_of};
use crate::ondisk::metadata_io::MetadataIoKind;
use crate::ondisk::metadata_move::MetadataMove;
use crate::ondisk::superblock::MetadataBlock;
use crate::ondisk::{ActivityLog, BLOCK_BYTES, Bitmap, MetadataLayout};

/// Pages that cursors and other users may pin in addition to those of the log.
const SPARE_PAGES: usize = 64;

/// Identifies a metadata read or write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MetadataIoId(u64);

/// A read or write of metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataIo {
    /// Its ID.
    pub id: MetadataIoId,
    /// The offset on the device that holds the metadata.
    pub offset: u64,
    /// The operation.
    pub kind: MetadataIoKind,
}

#[derive(Clone, Debug)]
enum MetadataIoPurpose {
    Transaction,
    Load(u32),
    Save(Range<u32>),
    CountBits(u32),
    MoveRead,
    MoveWrite,
}

/// What a transaction waits for.
#[derive(Debug)]
struct TransactionPrerequisites {
    /// The pages of evicted extents, each with the version that must reach stable storage.
    leaving: Vec<(u32, BitmapVersion)>,
    /// The pages of added extents. The first `pinned_count` of them are pinned.
    joining: Vec<u32>,
    pinned_count: usize,
}

/// The activity log and bitmap of an attached device.
#[derive(Debug)]
pub struct AttachedMetadata {
    layout: MetadataLayout,
    log: ActivityLog,
    bitmap: Bitmap,
    intent: WriteIntent,
    pending_prerequisites: Option<TransactionPrerequisites>,
    transactions: VecDeque<(u32, Box<MetadataBlock>)>,
    in_flight: BTreeMap<MetadataIoId, MetadataIoPurpose>,
    next_id: u64,
    moving: Option<MetadataMove>,
    has_failed: bool,
}

impl AttachedMetadata {
    /// Creates the state for a device of `blocks` blocks whose log is blank. `log_extents` is DRBD's al-extents. `cached_pages` is the
    /// number of bitmap pages to cache in addition to the pages that the log's extents need.
    pub fn new(
        layout: MetadataLayout,
        blocks: u64,
        log_extents: u16,
        cached_pages: usize,
    ) -> Result<AttachedMetadata, LogError> {
        let log = ActivityLog::new(log_extents, layout.stripes)?;
        let needed = usize::from(log_extents) + UPDATES_MAX + SPARE_PAGES;
        Ok(AttachedMetadata {
            layout,
            log,
            bitmap: Bitmap::new(blocks, needed.saturating_add(cached_pages)),
            intent: WriteIntent::default(),
            pending_prerequisites: None,
            transactions: VecDeque::new(),
            in_flight: BTreeMap::new(),
            next_id: 0,
            moving: None,
            has_failed: false,
        })
    }

    /// Requests permission for the write `id` to these blocks.
    pub fn begin_write(&mut self, id: u64, blocks: &Range<u64>) -> Result<BeginResult, LogError> {
        self.log.begin(id, ExtentRange::of(blocks))
    }

    /// Like [`AttachedMetadata::begin_write`], but may rely on write intent in the bitmap instead of the log. Use it only while writes
    /// are unlikely to set bits, because their pages stay in memory. Call [`AttachedMetadata::end_period`] every few seconds.
    pub fn begin_write_with_intent(&mut self, id: u64, blocks: &Range<u64>) -> Result<BeginResult, LogError> {
        let extents = ExtentRange::of(blocks);
        if !self.has_failed && self.intent.begin(extents, &self.bitmap) {
            return Ok(BeginResult::Proceed);
        }

        let result = self.log.begin(id, extents)?;
        if result == BeginResult::Wait {
            self.intent.record_miss(extents, self.log.slot_count(), &mut self.bitmap);
        }

        Ok(result)
    }

    /// Whether [`AttachedMetadata::end_period`] has work.
    pub fn has_period(&self) -> bool {
        self.intent.is_active() && !self.has_failed
    }

    /// Withdraws the write intent of pages that have had no write since the previous call.
    pub fn end_period(&mut self) {
        self.intent.end_period(&mut self.bitmap);
    }

    /// Ends a write. Its data must be on stable storage, and either on the peer or marked with [`AttachedMetadata::set`].
    pub fn end_write(&mut self, blocks: &Range<u64>) {
        for extent in ExtentRange::of(blocks).iter() {
            if !self.intent.end(extent) {
                self.log.end_extent(extent);
            }
        }
    }

    /// Marks blocks that are being written as out of sync.
    pub fn set(&mut self, blocks: Range<u64>) -> Result<u64, BitmapError> {
        self.bitmap.set(blocks)
    }

    /// Marks blocks as identical on both nodes' stable storage. Their pages must be pinned, either by a write in flight or by the
    /// caller.
    pub fn clear(&mut self, blocks: Range<u64>) -> Result<u64, BitmapError> {
        self.bitmap.clear(blocks)
    }

    /// The bitmap, for iterating, counting and pinning pages.
    pub fn bitmap(&mut self) -> &mut Bitmap {
        &mut self.bitmap
    }

    /// The activity log, for inspection.
    pub fn log(&self) -> &ActivityLog {
        &self.log
    }

    /// Returns the result for the next write that has stopped waiting.
    pub fn next_granted(&mut self) -> Option<WriteGrant> {
        self.log.next_granted()
    }

    /// Starts writing all changes that are only in memory.
    pub fn start_flush(&mut self) {
        self.intent.withdraw_all(&mut self.bitmap);
        self.bitmap.write_all();
    }

    /// Whether no write is in flight and all changes are on stable storage.
    pub fn is_flushed(&self) -> bool {
        !self.has_failed && self.log.is_idle() && self.intent.is_empty() && self.bitmap.is_clean()
    }

    /// Starts to move internal metadata to the end of a disk that has grown. All other metadata I/O waits until
    /// [`AttachedMetadata::finish_move`]. The caller must not write the superblock until then, and must let a write in flight complete
    /// before it calls [`AttachedMetadata::next_io`].
    pub fn start_move(&mut self, old_bytes: u64, new_bytes: u64) {
        self.moving = Some(MetadataMove::new(self.layout, old_bytes, new_bytes));
    }

    /// Whether a move has started, and has neither finished nor failed.
    pub fn is_moving(&self) -> bool {
        self.moving.is_some()
    }

    /// Switches to the new location once it is complete. Returns its layout and the disk's size.
    pub fn finish_move(&mut self) -> Option<(MetadataLayout, u64)> {
        let (layout, bytes) = self.moving.as_ref().filter(|_| self.in_flight.is_empty())?.result()?;

        self.layout = layout;
        self.moving = None;
        Some((layout, bytes))
    }

    /// Whether metadata I/O has failed. The disk must then be detached, and nothing more may be written to it.
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// The next read or write to perform. Call this after every other call, until it returns `None`.
    pub fn next_io(&mut self) -> Option<MetadataIo> {
        if self.has_failed {
            return None;
        }

        self.advance();
        let (purpose, offset, kind) = if let Some(moving) = &mut self.moving {
            let (offset, kind) = self.in_flight.is_empty().then(|| moving.next_io())??;
            let is_read = matches!(kind, MetadataIoKind::Read(_));

            (if is_read { MetadataIoPurpose::MoveRead } else { MetadataIoPurpose::MoveWrite }, offset, kind)
        } else if let Some((number, block)) = self.transactions.pop_front() {
            (
                MetadataIoPurpose::Transaction,
                self.layout.log_block(number),
                MetadataIoKind::Write(block.to_vec()),
            )
        } else {
            let at = |page: u32| self.layout.bitmap + u64::from(page) * BLOCK_BYTES;
            match self.bitmap.next_io()? {
                PageIo::Load(page) => {
                    (MetadataIoPurpose::Load(page), at(page), MetadataIoKind::Read(BLOCK_BYTES))
                }
                PageIo::Save(pages, bytes) => {
                    (MetadataIoPurpose::Save(pages.clone()), at(pages.start), MetadataIoKind::Write(bytes))
                }
                PageIo::CountBits(pages) => {
                    let bytes = pages.len() as u64 * BLOCK_BYTES;
                    (MetadataIoPurpose::CountBits(pages.start), at(pages.start), MetadataIoKind::Read(bytes))
                }
            }
        };

        let id = MetadataIoId(self.next_id);
        self.next_id += 1;
        self.in_flight.insert(id, purpose);

        Some(MetadataIo { id, offset, kind })
    }

    /// Completes a read or write. `result` holds the bytes of a read. `None` means that the I/O failed, in which case the disk counts
    /// as failed.
    pub fn done(&mut self, id: MetadataIoId, result: Option<&[u8]>) {
        let Some(purpose) = self.in_flight.remove(&id) else { return };
        let Some(bytes) = result else { return self.fail() };

        match purpose {
            MetadataIoPurpose::Transaction => self.log.on_transaction_written(Ok(())),
            MetadataIoPurpose::Save(pages) => {
                for page in pages {
                    self.bitmap.saved(page, Ok(()));
                }
            }
            MetadataIoPurpose::MoveRead => {
                if self.moving.as_mut().is_some_and(|moving| moving.read_done(bytes).is_err()) {
                    self.fail();
                }
            }
            MetadataIoPurpose::MoveWrite => {}
            MetadataIoPurpose::CountBits(first) => self.bitmap.count_read_done(first, Ok(bytes)),
            MetadataIoPurpose::Load(page) => match bytes.try_into() {
                Ok(block) => self.bitmap.loaded(page, Ok(block)),
                Err(_) => self.fail(),
            },
        }
    }

    /// Abandons the disk in its current state, and fails everything that waits for it.
    pub fn fail(&mut self) {
        self.has_failed = true;
        self.moving = None;
        self.log.fail();
        self.bitmap.fail();
    }

    fn advance(&mut self) {
        loop {
            if self.pending_prerequisites.is_some() {
                if !self.is_prepared() {
                    return;
                }

                self.pending_prerequisites = None;
                self.log.prepared(Ok(()));
            }
            match self.log.next_step() {
                None => return,
                Some(TransactionStep::Write { number, block }) => {
                    self.transactions.push_back((number, block));
                }
                Some(TransactionStep::Prepare { leaving, joining }) => {
                    let save = |extent| {
                        let page = page_of(extent);
                        (page, self.bitmap.write_back(page))
                    };

                    let leaving = leaving.into_iter().map(save).collect();
                    let joining = joining.into_iter().map(page_of).collect();
                    self.pending_prerequisites =
                        Some(TransactionPrerequisites { leaving, joining, pinned_count: 0 });
                }
            }
        }
    }

    /// Whether the bitmap is ready for the transaction. Makes progress as far as cache space allows.
    fn is_prepared(&mut self) -> bool {
        let Some(pending_prerequisites) = &mut self.pending_prerequisites else { return true };
        let bitmap = &mut self.bitmap;
        pending_prerequisites.leaving.retain(|&(page, version)| {
            let is_saved = bitmap.is_saved(page, version);
            if is_saved {
                bitmap.release(page);
            }
            !is_saved
        });

        while let Some(&page) = pending_prerequisites.joining.get(pending_prerequisites.pinned_count) {
            match bitmap.pin(page) {
                Ok(_) => pending_prerequisites.pinned_count += 1,
                Err(BitmapError::CacheFull) => return false,
                Err(_) => {
                    self.fail();
                    return false;
                }
            }
        }

        pending_prerequisites.leaving.is_empty()
            && pending_prerequisites.joining.iter().all(|&page| bitmap.is_ready(page))
    }
}
