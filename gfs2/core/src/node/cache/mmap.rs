//! Space for shared writable mappings.
//!
//! FUSE does not tell the file system when a program dirties a mapped page, and writeback cannot signal that program. The only chance
//! to report a lack of space is the page fault that reads a hole. The node counts the hole blocks that the kernel has cached. If these
//! blocks might exceed the free space, the node makes the kernel write their pages back. If the new pages still do not fit, the node
//! fails the fault (SIGBUS).

use gfs2_formats::ondisk::{Dinode, Owner};

use crate::fs::file_data::DataLocation;
use crate::fs::{BlockView, FsChange, GlockMode, OpError, OpResult, QuotaMode, UserError, file_data, quota};
use crate::node::cache::KernelCache;
use crate::node::error::NodeError;
use crate::node::file_id::FileId;
use crate::node::operations::OpContext;

/// Indirect blocks need at most one block for this many data blocks.
const BLOCKS_PER_INDIRECT: u64 = 32;
/// A fixed allowance of indirect blocks on top of the [`BLOCKS_PER_INDIRECT`] ratio.
const INDIRECT_SPARE: u64 = 16;

/// A page fault, or a read that the kernel caches, through a descriptor that can be mapped for writing.
#[derive(Clone, Copy, Debug)]
pub struct PageFault {
    /// The first byte.
    pub offset: u64,
    /// The number of bytes.
    pub len: u64,
    /// Quota limits do not apply.
    pub is_privileged: bool,
}

impl KernelCache {
    /// Whether any open file can be mapped for writing.
    pub fn has_mappable_files(&self) -> bool {
        !self.files.borrow().mappable.is_empty()
    }

    /// The files that may have dirty mapped pages, each with its formal inode number.
    pub fn mapped_files(&self) -> Vec<(FileId, u64)> {
        let files = self.files.borrow();
        let with_pages = |file: &FileId| {
            files.referenced.get(file).filter(|state| state.has_pages).map(|state| (*file, state.formal))
        };

        files.mappable.iter().filter_map(with_pages).collect()
    }

    /// The blocks that the owner of `inode` can still allocate, as far as this node knows.
    fn available_blocks(&self, view: &dyn BlockView, inode: &Dinode, is_privileged: bool) -> OpResult<u64> {
        let mut available = quota::statfs(view)?.free.max(0) as u64;
        let fs = view.file_system();
        if fs.options().quotas == QuotaMode::On && !is_privileged && !fs.is_quota_file_overdue() {
            for owner in [Owner::User(inode.uid), Owner::Group(inode.gid)] {
                let quota = quota::of(view, owner)?;
                if quota.limit > 0 {
                    available = available.min(quota.limit.saturating_sub(quota.value.max(0) as u64));
                }
            }
        }

        Ok(available)
    }

    /// Fails if a fault reads holes and writeback would have no space to fill them. Allocates nothing, because the program might never
    /// write to the holes. Calls `is_read_call` before refusing, because a read(2) of holes needs no space.
    pub async fn admit_fault(
        &self,
        file: FileId,
        fault: PageFault,
        is_read_call: impl AsyncFnOnce() -> bool,
    ) -> Result<(), NodeError> {
        self.with_locked_pages(file, fault.offset..fault.offset.saturating_add(fault.len), async {
            let (holes, available) =
                self.operations.with_view(|view| self.holes_and_space(view, file, fault)).await?;
            if holes == 0 {
                return Ok(());
            }

            let needed = holes + self.files.borrow().cached_hole_blocks.values().sum::<u64>();
            if needed + needed / BLOCKS_PER_INDIRECT + INDIRECT_SPARE > available {
                if is_read_call().await {
                    return Ok(());
                }
                self.probe_space(file, fault).await?;
            }

            *self.files.borrow_mut().cached_hole_blocks.entry(file).or_default() += holes;
            Ok(())
        })
        .await
    }

    fn holes_and_space(&self, view: &dyn BlockView, file: FileId, fault: PageFault) -> OpResult<(u64, u64)> {
        self.require_mapping_glock(view, file)?;
        let inode = self.inode(view, file)?;
        let block = view.geometry().bytes();
        let pieces = file_data::read(view, file.block(), fault.offset, fault.len)?;
        let holes = pieces.iter().filter(|piece| piece.from == DataLocation::Zeroes);

        match holes.map(|piece| piece.len.div_ceil(block)).sum() {
            0 => Ok((0, 0)),
            holes => Ok((holes, self.available_blocks(view, &inode, fault.is_privileged)?)),
        }
    }

    /// Makes the kernel write back the pages that were counted so far, and then tries the allocation without keeping it.
    async fn probe_space(&self, file: FileId, fault: PageFault) -> Result<(), NodeError> {
        let counted: Vec<FileId> = self.files.borrow().cached_hole_blocks.keys().copied().collect();
        for file in counted {
            self.drop_pages(file).await?;
            self.files.borrow_mut().cached_hole_blocks.remove(&file);
        }

        let try_allocate = |change: &mut FsChange<'_>| -> OpResult<()> {
            let len = fault.len.min(self.inode(change, file)?.size.saturating_sub(fault.offset));
            file_data::allocate(change, file.block(), fault.offset, len, true)?;
            // Fail on purpose, so that the change is discarded.
            Err(UserError::Exists.into())
        };

        match self
            .operations
            .change(OpContext { is_privileged: fault.is_privileged, ..OpContext::default() }, try_allocate)
            .await
        {
            Err(NodeError::Refused(UserError::Exists | UserError::Immutable)) => Ok(()),
            result => result,
        }
    }

    /// Requires an exclusive glock if the file can be mapped for writing, because its cached pages can become dirty at any time.
    pub(crate) fn require_mapping_glock(&self, view: &dyn BlockView, file: FileId) -> OpResult<()> {
        let lacks_glock = view.file_system().granted_mode(file.glock()) != Some(GlockMode::Exclusive);
        if lacks_glock && self.update_referenced(file, |state| state.writable_map_opens > 0) == Some(true) {
            return Err(OpError::Lock(file.glock(), GlockMode::Exclusive));
        }

        Ok(())
    }
}
