//! Dirty metadata: bitmap bits that are only in memory, and the superblock flags that cover them until they are on stable
//! storage.
//!
//! ```text
//!   primary ─▶ secondary: completed writes are durable ─▶ their bits are on stable storage ─▶ the superblock says "secondary"
//!   all blocks differ: set the superblock's flag ─▶ set all bits ─▶ the bits are on stable storage ─▶ clear the flag
//! ```
//!
//! If a superblock says "primary", the activity log is applied before the disk is used again, which marks the blocks that the
//! primary wrote without its peer.

use replicator_formats::ondisk::bitmap::BitmapVersion;
use replicator_formats::wire::Role;

use super::superblock;
use crate::peer::shared::context::Context;

/// What must still be persisted before the superblock may say "secondary".
#[derive(Debug)]
pub(super) enum DirtyMetadata {
    None,
    /// The node is primary.
    Primary,
    /// The node was demoted. This many completed writes must become durable.
    UnflushedWrites(u64),
    /// These bitmap pages must reach stable storage.
    Pages(Vec<(u32, BitmapVersion)>),
}

impl DirtyMetadata {
    pub(super) fn is_none(&self) -> bool {
        matches!(self, DirtyMetadata::None)
    }
}

/// Persists the dirty metadata after a demotion. Returns whether there was progress.
pub fn persist_after_demotion(cx: &mut Context<'_>, has_writes_in_flight: bool) -> bool {
    let is_primary = cx.state().role == Role::Primary;
    let local = &mut cx.shared.disk;
    let Some(disk) = &mut local.attached else { return false };

    if is_primary {
        disk.dirty_metadata = DirtyMetadata::Primary;
        return false;
    }

    disk.dirty_metadata = match &mut disk.dirty_metadata {
        DirtyMetadata::Primary if !has_writes_in_flight => {
            local.unflushed.request_drain();
            DirtyMetadata::UnflushedWrites(local.unflushed.completed_count())
        }
        DirtyMetadata::UnflushedWrites(count) if local.unflushed.has_retired(*count) => {
            DirtyMetadata::Pages(disk.metadata.bitmap().save_pages_with_set_bits())
        }
        DirtyMetadata::Pages(pages) => {
            pages.retain(|&(page, version)| !disk.metadata.bitmap().is_saved(page, version));
            if !pages.is_empty() {
                return false;
            }

            DirtyMetadata::None
        }
        DirtyMetadata::None | DirtyMetadata::Primary | DirtyMetadata::UnflushedWrites(_) => return false,
    };

    if disk.dirty_metadata.is_none() {
        superblock::update(cx);
    }
    true
}

/// Persists a bitmap in which all blocks are marked. Returns whether there was progress.
pub fn persist_full_bitmap(cx: &mut Context<'_>) -> bool {
    let are_bits_set = cx.disk.marks.is_empty();
    let Some(disk) = &mut cx.disk.attached else { return false };
    let made_progress = disk.full_sync.advance(disk.metadata.bitmap(), are_bits_set);

    if made_progress {
        superblock::update(cx);
    }
    made_progress
}
