//! Dirty metadata: bitmap bits that are only in memory, and the superblock flags that cover them until they are on stable
//! storage.
//!
//! ```text
//!   primary ─▶ secondary: completed writes are durable ─▶ their bits are on stable storage ─▶ the superblock says "secondary"
//!   all blocks differ: set the superblock's flag ─▶ set all bits ─▶ the bits are on stable storage ─▶ clear the flag
//! ```
//!
//! If a superblock says "primary", the activity log is applied before the disk is used again, which covers what the primary wrote
//! alone.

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
    /// The node has demoted. This many completed writes must become durable.
    Answers(u64),
    /// These bitmap pages must reach stable storage.
    Pages(Vec<(u32, BitmapVersion)>),
}

impl DirtyMetadata {
    pub(super) fn is_none(&self) -> bool {
        matches!(self, DirtyMetadata::None)
    }
}

/// Whether stable storage records that all blocks are out of sync.
#[derive(Debug, Default)]
pub(super) enum FullSyncMark {
    #[default]
    Yes,
    /// The superblock has yet to record it.
    Not,
    /// The superblock records it.
    Said,
    /// These bitmap pages must reach stable storage.
    Pages(Vec<(u32, BitmapVersion)>),
}

impl ReplicatedVolume {
    /// Whether the on-disk metadata is up to date for a secondary, and has no stale bits.
    pub fn is_settled(&mut self) -> bool {
        let is_settled = |disk: &mut super::AttachedDisk| {
            disk.dirty_metadata_state.is_none() && disk.metadata.bitmap().is_clean()
        };
        self.disk.as_mut().is_none_or(is_settled) && !self.is_superblock_pending()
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
                if self.works.iter().any(|(_, work)| matches!(work, VolumeOperation::Write(_))) {
                    return false;
                }
                disk.dirty_metadata_state = DirtyMetadata::Answers(self.trail.covers());
                self.request_unflushed_drain();
            }
            DirtyMetadata::Answers(number) => {
                if !self.trail.is_over(*number) {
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
                self.save(env, |_| ());
            }
        }
        true
    }

    /// Persists a bitmap in which all blocks are marked. Returns whether there was progress.
    pub(super) fn persist_full_bitmap(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let is_set = self.bitmaps.are_all_marks_applied();
        let Some(disk) = &mut self.disk else { return false };
        match &mut disk.marked {
            FullSyncMark::Yes => return false,
            FullSyncMark::Not => disk.marked = FullSyncMark::Said,
            FullSyncMark::Said if is_set => {
                disk.marked = FullSyncMark::Pages(disk.metadata.bitmap().save_pages_with_set_bits());
            }
            FullSyncMark::Said => return false,
            FullSyncMark::Pages(pages) => {
                let bitmap = disk.metadata.bitmap();
                pages.retain(|&(page, version)| !bitmap.is_saved(page, version));
                if !pages.is_empty() {
                    return false;
                }
                (disk.marked, disk.is_all_out_of_sync) = (FullSyncMark::Yes, false);
            }
        }
        self.save(env, |_| ());
        true
    }
}
