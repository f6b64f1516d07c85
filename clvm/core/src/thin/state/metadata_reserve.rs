//! Who may use the last free metadata blocks, so that a full pool can still be opened and emptied.
//!
//! A step that increases the number of blocks in use must leave a *floor*, which depends on its purpose. Any other step only borrows
//! blocks until its commit, so it works in a full pool too.
//!
//! ```text
//!   free blocks:  0 ─ commits ─ 1/8 ─ deletions ─ 3/8 ─ replay ─ 3/4 ─ discards ─ the reserve ─ reservations ─ all other steps
//! ```

use block::IoErrorKind;

use super::{PoolState, ReadOnlyCause};
use crate::thin::allocator::BLOCKS_PER_MAPPING;
use crate::thin::block_manager::BlockManager;
use crate::thin::step::{StepResult, WaitReason};

/// A commit of the smallest metadata writes an index, a bitmap and a leaf of reference counts, which may split.
const COMMIT_BLOCKS_MIN: u64 = 5;

/// Why a step changes the metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Anything that may fail in a full pool.
    Ordinary,
    /// A new mapping of this volume.
    Write(u32),
    /// A discard in this volume. It needs blocks if a snapshot shares the leaves.
    Discard(u32),
    /// Opening or growing the pool.
    Recovery,
    /// Deleting a volume.
    Deletion,
}

impl BlockManager {
    /// The free blocks that no step may even borrow.
    pub fn commit_blocks(&self) -> u64 {
        (self.reserve() / 8).max(COMMIT_BLOCKS_MIN)
    }
}

impl PoolState {
    /// The blocks that must remain available after a step that uses more of them.
    pub fn floor(&self, purpose: Purpose) -> u64 {
        let reserve = self.blocks.reserve();

        match purpose {
            Purpose::Deletion => 0,
            Purpose::Recovery => reserve * 3 / 8,
            Purpose::Write(volume) | Purpose::Discard(volume)
                if self.allocator.reservations.contains_key(&volume) =>
            {
                reserve * 3 / 4
            }
            Purpose::Discard(_) => reserve * 3 / 4 + self.allocator.reserved_metadata_blocks(),
            Purpose::Write(_) | Purpose::Ordinary => reserve + self.allocator.reserved_metadata_blocks(),
        }
    }

    /// Whether the metadata has space for this many new mappings, without waiting for a commit.
    pub fn has_space_for(&self, purpose: Purpose, mappings: u64) -> bool {
        self.blocks.free() >= self.floor(purpose) + mappings * BLOCKS_PER_MAPPING
    }

    /// Makes a volume's request wait instead of failing if the metadata is about to grow.
    pub fn wait_for_growth(&self, reason: WaitReason) -> WaitReason {
        let is_full =
            reason == WaitReason::Failed(IoErrorKind::NoSpace) && self.read_only == Some(ReadOnlyCause::Full);

        if is_full && self.expects_metadata_growth { WaitReason::Wakeup } else { reason }
    }

    /// Refuses a step for lack of metadata space.
    pub fn refuse_as_full<T>(&mut self) -> StepResult<T> {
        self.read_only = Some(ReadOnlyCause::Full);

        Err(WaitReason::Failed(IoErrorKind::NoSpace))
    }
}
