//! Loss of a disk while the nodes are connected. Writes to it that no flush covered may be lost.
//!
//! ```text
//!   disk lost ─▶ STATE ─▶ a probe read follows it ───────────────────────▶ BARRIER_ACK of the epochs that were open then
//!                  └─▶ peer: marks non-durable writes ─▶ reply ────────┘
//! ```
//!
//! Barrier acknowledgements travel on the other socket. If one overtook the STATE packet, it would claim that the blocks are
//! durable on both disks.

use replicator_wire::packet::BlockRequest;
use replicator_wire::{BlockId, DataPacket, Extent};

use super::{ReplicatedVolume, VolumeContext, VolumeOperation};
use crate::link::LinkState;

/// The ID of a probe read. Its reply shows that the peer has processed the preceding state.
pub(crate) const DISK_LOSS_PROBE_ID: BlockId = BlockId::from_u64(1);

/// Tracks whether the peer knows that this node has lost its disk.
#[derive(Debug, Default)]
pub(super) struct DiskLossNotice {
    /// The disk was lost, and no probe has followed the state packet yet.
    pub(super) is_told: bool,
    /// The number of unanswered probes.
    asked: u32,
    /// An epoch is waiting for the replies.
    holds: bool,
}

impl ReplicatedVolume {
    /// Holds back an epoch's acknowledgement until the peer knows that the disk was lost. Returns whether it must wait.
    pub(super) fn defer_epoch_ack(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if std::mem::take(&mut self.loss.is_told)
            && let Some(extent) = Extent::new(0, 4096)
        {
            self.loss.asked += 1;
            self.send(env, DataPacket::DataRequest(BlockRequest { extent, id: DISK_LOSS_PROBE_ID }));
        }
        self.loss.holds = self.loss.asked > 0;
        self.loss.holds
    }

    /// Handles the reply to a probe.
    pub fn handle_disk_loss_ack(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.loss.asked == 0 {
            return self.abort_on_protocol_error(env, "an answer to no question".to_owned());
        }
        self.loss.asked -= 1;
        if self.loss.holds
            && !self.defer_epoch_ack(env)
            && let Some(line) = env.line.as_mut()
        {
            line.flushes = line.flushes.saturating_sub(1);
        }
    }

    /// Marks the writes that are not durable on the peer as out of sync, after the peer has lost its disk.
    pub(super) fn handle_peer_disk_loss(&mut self, line: &LinkState) {
        self.mark_unflushed_out_of_sync(line);
        let Some(disk) = &mut self.disk else { return };
        let writes = self.works.iter().filter_map(|(_, work)| match work {
            VolumeOperation::Write(write) => write.blocks_sent_to_peer(),
            _ => None,
        });
        for blocks in writes {
            // Cannot fail: the page is in memory, because the activity log has the extent.
            let _ = disk.metadata.set(blocks);
        }
    }
}
