//! Blocks as an operation sees them.

use std::sync::Arc;

use gfs2_formats::ondisk::{Dinode, Geometry, MetaType};

use crate::fs::error::{OpError, OpResult, UserError, corruption_error};
use crate::fs::glock::{Glock, GlockMode};
use crate::fs::mount::FileSystem;

/// Read access to the blocks of a file system.
pub trait BlockView {
    /// The file system that the blocks belong to.
    fn file_system(&self) -> &FileSystem;

    /// Returns a cached block that glock `owner` protects. If this node lacks the glock, requests it in mode `wanted`.
    fn owned(&self, owner: Glock, at: u64, wanted: GlockMode) -> OpResult<&Arc<[u8]>>;

    /// The mode in which missing glocks are requested.
    fn requested_mode(&self) -> GlockMode {
        GlockMode::Shared
    }

    /// Returns a block of the inode at `inode`.
    fn block(&self, inode: u64, at: u64) -> OpResult<&Arc<[u8]>> {
        self.owned(Glock::Inode(inode), at, self.requested_mode())
    }

    /// The block size and the sizes derived from it.
    fn geometry(&self) -> Geometry {
        self.file_system().system.geometry
    }

    /// Returns block `at` of the inode or resource group at `owner_addr`, and checks that its metadata type is `kind`.
    fn metadata(&self, owner_addr: u64, at: u64, kind: MetaType) -> OpResult<&[u8]> {
        let block = self.owned(owner(owner_addr, kind), at, self.requested_mode())?;
        if kind.is(block) { Ok(block) } else { Err(wrong_metatype_error(at, kind, block)) }
    }

    /// Reads and validates a dinode.
    fn inode(&self, at: u64) -> OpResult<Dinode> {
        let block = self.block(at, at)?;
        let dinode = Dinode::read(block);
        dinode.check_structure(at, block, self.geometry()).first()?;
        Ok(dinode)
    }
}

pub(crate) fn owner(owner_addr: u64, kind: MetaType) -> Glock {
    if matches!(kind, MetaType::Group | MetaType::Bitmap) {
        Glock::Group(owner_addr)
    } else {
        Glock::Inode(owner_addr)
    }
}

fn wrong_metatype_error(at: u64, kind: MetaType, block: &[u8]) -> OpError {
    match kind.check(at, block).first() {
        Err(fault) => fault.into(),
        Ok(()) => corruption_error(at, "mh_type", 0, "must be the expected metadata type"),
    }
}

/// Requests all missing blocks of `blocks` at once. Otherwise the operation would be retried once per block.
pub(crate) fn require_blocks(view: &dyn BlockView, inode: u64, blocks: &[u64]) -> OpResult<()> {
    let mut missing = Vec::new();
    for at in blocks {
        match view.block(inode, *at) {
            Err(OpError::Missing(more)) => missing.extend(more),
            found => drop(found?),
        }
    }

    if missing.is_empty() { Ok(()) } else { Err(OpError::Missing(missing)) }
}

/// A read-only view of the file system's current state.
#[derive(Clone, Copy, Debug)]
pub struct ReadOnlyView<'a>(pub(crate) &'a FileSystem);

impl BlockView for ReadOnlyView<'_> {
    fn file_system(&self) -> &FileSystem {
        self.0
    }

    fn owned(&self, owner: Glock, at: u64, wanted: GlockMode) -> OpResult<&Arc<[u8]>> {
        self.0.require(owner, GlockMode::Shared, wanted)?;
        self.0.cache.block(owner, at)
    }
}

/// Wraps a view so that missing glocks are requested in shared mode. Other nodes can then keep reading the blocks that an operation
/// does not modify.
#[derive(Clone, Copy)]
pub struct SharedModeView<'a>(pub &'a dyn BlockView);

impl BlockView for SharedModeView<'_> {
    fn file_system(&self) -> &FileSystem {
        self.0.file_system()
    }

    fn owned(&self, owner: Glock, at: u64, wanted: GlockMode) -> OpResult<&Arc<[u8]>> {
        self.0.owned(owner, at, wanted)
    }
}

impl FileSystem {
    /// Runs a read-only operation.
    pub fn with_view<T>(&self, operation: impl FnOnce(&dyn BlockView) -> OpResult<T>) -> OpResult<T> {
        if self.is_withdrawn {
            return Err(UserError::Withdrawn.into());
        }
        operation(&ReadOnlyView(self))
    }
}
