//! This disk's share of the flush for one of the peer's epochs. The resource acknowledges the barrier once no volume holds it back.
//!
//! ```text
//!   disk lost ─▶ STATE ─▶ a probe read follows it ───────────────────────▶ BARRIER_ACK of the epochs that were open then
//!                  └─▶ peer: marks non-durable writes ─▶ reply ────────┘
//! ```
//!
//! Barrier acknowledgements travel on the meta socket, and STATE packets on the data socket. If an acknowledgement overtook the report of
//! a lost disk, the peer would conclude that the blocks are durable on both disks.

use base::invariant::{Checked, require};
use replicator_formats::wire::packet::BlockRequest;
use replicator_formats::wire::{DataPacket, Extent};

use super::PeerIo;
use crate::peer::operation::{DISK_LOSS_PROBE_ID, EpochFlushKey, InternalFlush};
use crate::peer::shared::context::Context;

#[derive(Debug)]
pub struct EpochFlush {
    connection: u32,
    /// The number of the peer's writes that it covers.
    peer_writes: u64,
    /// The number of this node's writes that it covers.
    own_writes: u64,
}

/// Whether the peer knows that this node has lost its disk.
#[derive(Debug, Default)]
pub struct DiskLossProbes {
    /// The local disk was lost, and no probe has followed the state packet yet.
    is_due: bool,
    unanswered: u32,
    /// An epoch is waiting for the replies. It counts as one flush, however many probes it waits for.
    is_holding_epoch: bool,
}

fn hold_barrier(cx: &mut Context<'_>) {
    if let Some(link) = &mut cx.link {
        link.flushes += 1;
    }
}

fn release_barrier(cx: &mut Context<'_>) -> Checked {
    let link = require(cx.link.as_deref_mut(), "a flush of the current connection has that connection")?;

    link.flushes = require(link.flushes.checked_sub(1), "only a held barrier is released")?;
    Ok(())
}

impl DiskLossProbes {
    /// Holds back the current epoch until the peer knows of a lost disk, and releases it then.
    fn update(&mut self, cx: &mut Context<'_>) -> Checked {
        if std::mem::take(&mut self.is_due)
            && let Some(extent) = Extent::new(0, 4096)
        {
            self.unanswered += 1;
            cx.send(DataPacket::DataRequest(BlockRequest { extent, id: DISK_LOSS_PROBE_ID }));
        }

        let must_hold = self.unanswered > 0;
        match (std::mem::replace(&mut self.is_holding_epoch, must_hold), must_hold) {
            (false, true) => hold_barrier(cx),
            (true, false) => release_barrier(cx)?,
            _ => {}
        }
        Ok(())
    }
}

impl PeerIo {
    /// Records that the peer must learn of the local disk's loss before the next epoch is acknowledged.
    pub fn local_disk_lost(&mut self) {
        self.probes.is_due = true;
    }

    pub fn probe_answered(&mut self, cx: &mut Context<'_>) -> Checked {
        let Some(unanswered) = self.probes.unanswered.checked_sub(1) else {
            cx.protocol_error("received a reply to a disk loss probe that was not sent");
            return Ok(());
        };

        self.probes.unanswered = unanswered;
        if self.probes.is_holding_epoch { self.probes.update(cx) } else { Ok(()) }
    }

    /// Flushes this disk for an epoch that the peer has closed.
    pub fn flush_epoch(&mut self, cx: &mut Context<'_>) -> Checked {
        self.probes.update(cx)?;

        let has_volatile_writes =
            cx.disk.peer_writes.has_volatile_peer_writes() || cx.disk.unflushed.has_volatile_writes();
        if has_volatile_writes && cx.disk.has_volatile_cache() && cx.has_disk() {
            hold_barrier(cx);
            self.submit_epoch_flush(cx);
        }
        Ok(())
    }

    pub(super) fn submit_epoch_flush(&mut self, cx: &mut Context<'_>) {
        let key = self.epoch_flushes.insert(EpochFlush {
            connection: self.connection,
            peer_writes: cx.disk.peer_writes.peer_writes(),
            own_writes: cx.disk.unflushed.completed_count(),
        });

        cx.flush(InternalFlush::Epoch(key));
    }

    /// If the flush has failed, the disk was detached before this call.
    pub fn epoch_flush_done(&mut self, cx: &mut Context<'_>, key: EpochFlushKey, is_ok: bool) -> Checked {
        let flush = self.epoch_flushes.remove(key)?;

        if is_ok {
            cx.disk.peer_writes.record_local_flush(flush.peer_writes);
            cx.disk.unflushed.record_flush(flush.own_writes);
        } else {
            self.probes.update(cx)?;
        }

        // The current connection does not count the flush of an earlier one.
        if flush.connection == self.connection { release_barrier(cx) } else { Ok(()) }
    }
}
