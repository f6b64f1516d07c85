//! A simulated node: the test kit's node, with a disk that misbehaves as a [`Mutation`] specifies.

use block::{Op, Request};
use replicator_core::peer::ReplicatedResource;
use replicator_formats::ondisk::{MetadataLayout, Superblock, SuperblockFlags};
use replicator_formats::wire::{ConnectionState, Role};
use replicator_kit::InjectedFaults;
pub use replicator_kit::{CompletionCollector, create};

use crate::mutation::Mutation;

pub type SimNode = replicator_kit::SimReplica<Mutation>;

impl InjectedFaults for Mutation {
    fn skips(
        &self,
        resource: &ReplicatedResource,
        layout: &MetadataLayout,
        request: &Request,
        is_data: bool,
    ) -> bool {
        let is_target = || resource.state(0).is_some_and(|s| s.connection == ConnectionState::SyncTarget);
        let is_write = !is_data && matches!(request.op, Op::Write { .. });
        let is_covered_by = |from: u64, bytes: u64| (from..from + bytes).contains(&request.offset);

        match self {
            Mutation::SkipFlush => is_data && request.op == Op::Flush,
            Mutation::SkipEpochFlush => {
                is_data
                    && request.op == Op::Flush
                    && !is_target()
                    && resource.state(0).is_some_and(|s| s.role == Role::Secondary)
            }
            Mutation::SkipLogFlush => {
                request.op == Op::Flush && resource.state(0).is_some_and(|s| s.role == Role::Primary)
            }
            Mutation::ClearEarly => is_data && request.op == Op::Flush && is_target(),
            Mutation::SkipDiscard => is_data && matches!(request.op, Op::WriteZeroes { .. }),
            Mutation::DropLog => is_write && is_covered_by(layout.log, layout.log_bytes()),
            Mutation::DropBitmap => is_write && is_covered_by(layout.bitmap, layout.bitmap_bytes),
            _ => false,
        }
    }

    fn distort(&self, superblock: &mut Superblock) {
        if *self == Mutation::HideInconsistent {
            let flags = superblock.flags.with(SuperblockFlags::CONSISTENT, true);
            superblock.flags = flags.with(SuperblockFlags::WAS_UP_TO_DATE, true);
        }
    }

    fn hides_errors(&self) -> bool {
        *self == Mutation::HideErrors
    }
}
