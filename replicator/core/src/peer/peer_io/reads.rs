//! Reads for a peer that has no up-to-date disk, or that repairs a block.

use base::invariant::Checked;
use block::{Bufs, Request};
use checksums::Access;
use replicator_formats::wire::packet::{BlockRequest, DataHead};
use replicator_formats::wire::{DataPacket, DpFlags, MetaPacket, Seq};

use super::PeerIo;
use crate::peer::operation::{DISK_LOSS_PROBE_ID, PeerReadKey};
use crate::peer::range_locks::RangeLockKind;
use crate::peer::repair::is_repair_id;
use crate::peer::shared::context::Context;
use crate::peer::units::sectors;

#[derive(Debug)]
pub struct PeerRead {
    request: BlockRequest,
    /// The read has been submitted to the disk.
    is_submitted: bool,
    /// False once the connection is gone.
    needs_reply: bool,
    /// What the reply says about the data, if the read succeeds.
    flags: DpFlags,
}

impl PeerIo {
    pub fn read_received(&mut self, cx: &mut Context<'_>, request: BlockRequest) -> Checked {
        if !cx.size.contains(request.extent) {
            cx.protocol_error(format!(
                "received a read request beyond the end of the device: {:?}",
                request.extent
            ));
            return Ok(());
        }

        if request.id == DISK_LOSS_PROBE_ID {
            cx.send_ack(MetaPacket::NegDreply, request.extent, request.id);
            return Ok(());
        }

        let now = cx.now;
        cx.load.record_request(now);

        let key = self.reads.insert(PeerRead {
            request,
            is_submitted: false,
            needs_reply: true,
            flags: DpFlags::NONE,
        });
        let is_locked = cx.ranges.acquire(key, &sectors(request.extent), RangeLockKind::Read);
        if is_locked { self.start_read(cx, key) } else { Ok(()) }
    }

    /// Submits a read that holds its range.
    pub fn start_read(&mut self, cx: &mut Context<'_>, key: PeerReadKey) -> Checked {
        let read = self.reads.get_mut(key)?;

        // A repair may use stale data, because it compares the data with its own checksum.
        let is_repair = is_repair_id(read.request.id) && cx.peer().read_flags;
        let has_source = cx.has_data() || is_repair && cx.has_disk();
        if !has_source {
            return self.reply(cx, key, None);
        }

        // If the block cannot be verified, a second attempt offers it as unverified.
        let verifies = is_repair && cx.disk.has_checksums() && !read.is_submitted;
        read.flags = DpFlags::NONE.with(DpFlags::VERIFIED, verifies).with(DpFlags::STALE, !cx.has_data());
        read.is_submitted = true;

        let request = cx.read_request(&sectors(read.request.extent));
        cx.submit_checked(key, if verifies { Access::Verified } else { Access::Normal }, request);
        Ok(())
    }

    pub fn read_done(&mut self, cx: &mut Context<'_>, key: PeerReadKey, request: Request) -> Checked {
        let read = self.reads.get(key)?;

        match request.result {
            Ok(()) => self.reply(cx, key, Some(request.bufs)),
            Err(_) if read.needs_reply && read.flags.has(DpFlags::VERIFIED) => self.start_read(cx, key),
            Err(_) => self.reply(cx, key, None),
        }
    }

    fn reply(&mut self, cx: &mut Context<'_>, key: PeerReadKey, data: Option<Bufs>) -> Checked {
        let read = self.reads.remove(key)?;
        let BlockRequest { extent, id } = read.request;
        cx.ranges.release(key, &sectors(extent));

        match data {
            _ if !read.needs_reply => {}
            Some(data) => cx.send_with_payload(
                DataPacket::DataReply(DataHead { extent, id, seq: Seq(0), flags: read.flags }),
                data,
            ),
            None => cx.send_ack(MetaPacket::NegDreply, extent, id),
        }
        Ok(())
    }

    pub(super) fn drop_waiting_reads(&mut self, cx: &mut Context<'_>) -> Checked {
        for read in self.reads.values_mut() {
            read.needs_reply = false;
        }

        self.reads
            .keys_where(|read| !read.is_submitted)
            .into_iter()
            .try_for_each(|key| self.reply(cx, key, None))
    }
}
