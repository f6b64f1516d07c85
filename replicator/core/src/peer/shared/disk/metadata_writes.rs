//! The progress of metadata on its way to stable storage.

use replicator_formats::ondisk::Bitmap;
use replicator_formats::ondisk::bitmap::BitmapVersion;

/// Numbers the superblock's revisions and serializes their writes. A disk may reorder two concurrent writes, which would leave the
/// older revision on it.
#[derive(Debug, Default)]
pub struct SuperblockWrites {
    /// The latest revision.
    latest: u64,
    /// The latest revision that is on stable storage.
    durable: u64,
    is_in_flight: bool,
}

impl SuperblockWrites {
    /// Records a change of the superblock.
    pub fn add_revision(&mut self) {
        self.latest += 1;
    }

    /// Whether the superblock has changed since the disk was attached.
    pub fn has_revisions(&self) -> bool {
        self.latest > 0
    }

    /// Whether the latest revision is not yet on stable storage.
    pub fn is_pending(&self) -> bool {
        self.durable < self.latest
    }

    /// Starts a write of the latest revision and returns that revision. Returns `None` if a write is already in flight.
    pub fn begin(&mut self) -> Option<u64> {
        (!std::mem::replace(&mut self.is_in_flight, true)).then_some(self.latest)
    }

    /// Completes the write of `revision`. Returns whether a newer one must be written.
    pub fn completed(&mut self, revision: u64, ok: bool) -> bool {
        self.is_in_flight = false;
        if ok {
            self.durable = revision;
        }

        self.latest > revision
    }
}

/// The progress of marking all blocks as out of sync. Until the bits are on stable storage, the superblock's FULL_SYNC flag
/// replaces them.
#[derive(Debug)]
pub enum FullSyncMark {
    /// The bitmap on stable storage is authoritative.
    None,
    /// The superblock has yet to record the flag.
    Unrecorded,
    /// The superblock records the flag, and the bits are being set.
    Recorded,
    /// These bitmap pages must reach stable storage.
    Pages(Vec<(u32, BitmapVersion)>),
}

impl FullSyncMark {
    /// Whether all blocks count as out of sync regardless of the bitmap.
    pub fn overrides_bitmap(&self) -> bool {
        !matches!(self, FullSyncMark::None)
    }

    /// Takes the next step if possible. Returns whether it did, in which case the caller must update the superblock.
    pub fn advance(&mut self, bitmap: &mut Bitmap, are_bits_set: bool) -> bool {
        *self = match self {
            FullSyncMark::Unrecorded => FullSyncMark::Recorded,
            FullSyncMark::Recorded if are_bits_set => FullSyncMark::Pages(bitmap.save_pages_with_set_bits()),
            FullSyncMark::None | FullSyncMark::Recorded => return false,
            FullSyncMark::Pages(pages) => {
                pages.retain(|&(page, version)| !bitmap.is_saved(page, version));
                if !pages.is_empty() {
                    return false;
                }

                FullSyncMark::None
            }
        };
        true
    }
}
