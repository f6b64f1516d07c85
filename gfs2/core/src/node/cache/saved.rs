//! Carries the kernel's references across a restart of the daemon.

use serde::{Deserialize, Serialize};

use super::access_recheck::SavedAccess;
use super::kernel_size::{KernelSize, SavedSize};
use super::{KernelCache, ReferencedInode};
use crate::node::error::NodeError;
use crate::node::file_id::FileId;

/// A file that the kernel references.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedFile {
    pub file: u64,
    formal: u64,
    lookups: u64,
    pub opens: u32,
    writable_map_opens: u32,
    is_freed: bool,
    is_orphan: bool,
    has_pages: bool,
    size: SavedSize,
    access: SavedAccess,
}

impl KernelCache {
    /// Makes the kernel write back and drop the pages that programs may have modified through mappings.
    pub async fn drop_mapped_pages(&self) -> Result<(), NodeError> {
        for (file, _) in self.mapped_files() {
            self.drop_pages(file).await?;
        }

        Ok(())
    }

    /// Removes all references, and returns them for the next daemon.
    pub(crate) fn save_references(&self) -> Vec<SavedFile> {
        let save = |(file, state): (FileId, Box<ReferencedInode>)| SavedFile {
            file: file.0,
            formal: state.formal,
            lookups: state.lookups,
            opens: state.opens,
            writable_map_opens: state.writable_map_opens,
            is_freed: state.is_freed,
            is_orphan: state.is_orphan,
            has_pages: state.has_pages || !state.locked_pages.is_empty(),
            size: state.size.save(),
            access: state.access.save(),
        };

        self.take_references().into_iter().map(save).collect()
    }

    pub(crate) fn restore_references(&self, saved: &[SavedFile]) {
        let files = &mut *self.files.borrow_mut();

        for file in saved {
            let state = ReferencedInode {
                lookups: file.lookups,
                formal: file.formal,
                opens: file.opens,
                writable_map_opens: file.writable_map_opens,
                is_freed: file.is_freed,
                is_orphan: file.is_orphan,
                has_pages: file.has_pages,
                size: KernelSize::restore(&file.size, self.mount.host.now()),
                access: file.access.restore(),
                ..ReferencedInode::default()
            };

            files.referenced.insert(FileId(file.file), Box::new(state));
            files.mappable.extend((file.writable_map_opens > 0).then_some(FileId(file.file)));
        }
    }
}
