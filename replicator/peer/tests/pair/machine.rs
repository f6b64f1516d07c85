//! A simulated node: the test kit's node, with a disk that misbehaves as a [`Mutation`] specifies.

use block::{Op, Request};
use plinth_replicator_peer::Resource;
use replicator_kit::Lies;
use replicator_ondisk::{Flags, Layout, Superblock};
use replicator_wire::ConnectionState;

pub use replicator_kit::{Collector, create};

use crate::mutation::Mutation;

pub type Machine = replicator_kit::Machine<Mutation>;

impl Lies for Mutation {
    fn skips(&self, resource: &Resource, layout: &Layout, request: &Request, is_data: bool) -> bool {
        let is_target = || resource.state(0).is_some_and(|s| s.connection == ConnectionState::SyncTarget);
        let is_write = !is_data && matches!(request.op, Op::Write { .. });
        let is_within = |from: u64, bytes: u64| (from..from + bytes).contains(&request.offset);
        match self {
            Mutation::SkipFlush => is_data && request.op == Op::Flush,
            Mutation::ClearEarly => is_data && request.op == Op::Flush && is_target(),
            Mutation::SkipDiscard => is_data && matches!(request.op, Op::WriteZeroes { .. }),
            Mutation::DropLog => is_write && is_within(layout.log, layout.log_bytes()),
            Mutation::DropBitmap => is_write && is_within(layout.bitmap, layout.bitmap_bytes),
            _ => false,
        }
    }

    fn distort(&self, superblock: &mut Superblock) {
        if *self == Mutation::HideInconsistent {
            let flags = superblock.flags.with(Flags::CONSISTENT, true);
            superblock.flags = flags.with(Flags::WAS_UP_TO_DATE, true);
        }
    }

    fn hides_errors(&self) -> bool {
        *self == Mutation::HideErrors
    }
}
