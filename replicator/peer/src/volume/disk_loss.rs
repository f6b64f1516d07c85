//! Loss of a disk while the nodes are connected. The disk's unflushed writes may be lost with it.
//!
//! ```text
//!   disk lost ─▶ STATE ─▶ a probe read follows it ───────────────────────▶ BARRIER_ACK of the epochs that were open then
//!                  └─▶ peer: marks non-durable writes ─▶ reply ────────┘
//! ```
//!
//! Barrier acknowledgements travel on the meta socket, and STATE packets on the data socket. If an acknowledgement overtook the STATE
//! packet, the peer would conclude that the blocks are durable on both disks.

use replicator_wire::packet::BlockRequest;
use replicator_wire::{BlockId, DataPacket, Extent};

use super::{ReplicatedVolume, VolumeContext, VolumeOperation};
use crate::link::LinkState;

/// The ID of a probe read. Its reply shows that the peer has processed the STATE packet that was sent before the probe.
pub(crate) const DISK_LOSS_PROBE_ID: BlockId = BlockId::from_u64(1);

impl ReplicatedVolume {
    /// Holds back an epoch's acknowledgement until the peer knows that the disk was lost. Returns whether it must wait.
    pub(super) fn defer_epoch_ack(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if let Some(extent) = Extent::new(0, 4096)
            && self.disk_loss.begin_probe()
        {
            self.send(env, DataPacket::DataRequest(BlockRequest { extent, id: DISK_LOSS_PROBE_ID }));
        }
        self.disk_loss.hold_epoch()
    }

    /// Handles the reply to a probe.
    pub fn handle_disk_loss_ack(&mut self, env: &mut VolumeContext<'_, '_>) {
        if !self.disk_loss.probe_answered() {
            return self.abort_on_protocol_error(
                env,
                "received a reply to a disk loss probe that was not sent".to_owned(),
            );
        }
        if self.disk_loss.is_holding_epoch()
            && !self.defer_epoch_ack(env)
            && let Some(link) = env.link.as_mut()
        {
            link.flushes = link.flushes.saturating_sub(1);
        }
    }

    /// Marks the writes that are not durable on the peer as out of sync, after the peer has lost its disk.
    pub(super) fn handle_peer_disk_loss(&mut self, link: &LinkState) {
        self.mark_unflushed_out_of_sync(link);
        let Some(disk) = &mut self.disk else { return };
        let writes = self.operations.iter().filter_map(|(_, operation)| match operation {
            VolumeOperation::Write(write) => write.blocks_sent_to_peer(),
            _ => None,
        });
        for blocks in writes {
            // The page is in memory, because the activity log has the extent.
            let marked = disk.metadata.set(blocks);
            debug_assert!(marked.is_ok(), "cannot mark a write as out of sync: {marked:?}");
        }
    }
}
