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

use replicator_ondisk::bitmap::BitmapVersion;
use replicator_wire::Role;

use super::{ReplicatedVolume, VolumeContext, VolumeOperation};

/// What must still be persisted before the superblock may say "secondary".
#[derive(Debug, Default)]
pub(super) enum DirtyMetadata {
    #[default]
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

impl ReplicatedVolume {
    /// Whether the on-disk metadata is up to date for a secondary, and has no stale bits.
    pub fn is_metadata_clean(&mut self) -> bool {
        let is_clean = |disk: &mut super::AttachedDisk| {
            disk.dirty_metadata_state.is_none() && disk.metadata.bitmap().is_clean()
        };
        self.disk.as_mut().is_none_or(is_clean) && !self.is_superblock_pending()
    }

    /// Persists the dirty metadata after a demotion. Returns whether there was progress.
    pub(super) fn persist_dirty_metadata(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let Some(disk) = &mut self.disk else { return false };
        if self.state.role == Role::Primary {
            disk.dirty_metadata_state = DirtyMetadata::Primary;
            return false;
        }
        match &mut disk.dirty_metadata_state {
            DirtyMetadata::None => return false,
            DirtyMetadata::Primary => {
                if self.operations.iter().any(|(_, operation)| matches!(operation, VolumeOperation::Write(_)))
                {
                    return false;
                }
                disk.dirty_metadata_state = DirtyMetadata::UnflushedWrites(self.unflushed.completed_count());
                self.unflushed.request_drain();
            }
            DirtyMetadata::UnflushedWrites(number) => {
                if !self.unflushed.has_retired(*number) {
                    return false;
                }
                disk.dirty_metadata_state =
                    DirtyMetadata::Pages(disk.metadata.bitmap().save_pages_with_set_bits());
            }
            DirtyMetadata::Pages(pages) => {
                let bitmap = disk.metadata.bitmap();
                pages.retain(|&(page, version)| !bitmap.is_saved(page, version));
                if !pages.is_empty() {
                    return false;
                }
                disk.dirty_metadata_state = DirtyMetadata::None;
                self.update_superblock(env, |_| ());
            }
        }
        true
    }

    /// Persists a bitmap in which all blocks are marked. Returns whether there was progress.
    pub(super) fn persist_full_bitmap(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let are_bits_set = self.marks.is_empty();
        let Some(disk) = &mut self.disk else { return false };
        let made_progress = disk.full_sync.advance(disk.metadata.bitmap(), are_bits_set);
        if made_progress {
            self.update_superblock(env, |_| ());
        }
        made_progress
    }
}
