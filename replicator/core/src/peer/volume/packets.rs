//! Routes the peer's packets.

use base::invariant::Checked;
use block::Bufs;
use replicator_formats::wire::packet::{BlockAck, BlockRequest, DataHead, Sizes};
use replicator_formats::wire::{
    ConnectionState as Conn, DataPacket, Digest, DpFlags, MetaPacket, ReplicaState, Seq,
};

use super::{Parts, Router};
use crate::peer::comparison;
use crate::peer::effect::ApplicationStep;
use crate::peer::operation::{DISK_LOSS_PROBE_ID, EMPTY_WRITE_ID};
use crate::peer::peer_io::PeerWriteOp;
use crate::peer::repair::is_repair_id;
use crate::peer::resync::SourceRequestKind;
use crate::peer::shared::context::Context;
use crate::peer::shared::sizes;
use crate::peer::units::{blocks, sectors};

/// The reply to a read, a repair or a probe. It has no data if the peer could not read it.
fn read_reply(parts: &mut Parts, cx: &mut Context<'_>, head: &DataHead, data: Option<Bufs>) -> Checked {
    match head.id {
        DISK_LOSS_PROBE_ID => parts.peer_io.probe_answered(cx),
        id if is_repair_id(id) => {
            parts.repairs.reply_received(cx, head.extent, id, data.map(|data| (head.flags, data)))
        }
        id => parts.application.read_reply(cx, head.extent, id, data.as_ref()),
    }
}

fn block_request(
    parts: &mut Parts,
    cx: &mut Context<'_>,
    request: BlockRequest,
    kind: SourceRequestKind,
) -> Checked {
    let is_valid = parts.resync.source().request_received(cx, request, kind)?;

    if is_valid && kind == SourceRequestKind::Digest {
        parts.verify.peer_requested(request.extent);
    }
    Ok(())
}

fn route_data(parts: &mut Parts, cx: &mut Context<'_>, packet: &DataPacket, payload: Bufs) -> Checked {
    let digest = || payload.first().and_then(|bytes| Digest::new(bytes));

    match packet {
        DataPacket::DataRequest(request) => parts.peer_io.read_received(cx, *request)?,
        DataPacket::DataReply(head) => read_reply(parts, cx, head, Some(payload))?,

        DataPacket::RsDataRequest(request) => block_request(parts, cx, *request, SourceRequestKind::Data)?,
        DataPacket::RsThinReq(request) => block_request(parts, cx, *request, SourceRequestKind::ThinData)?,
        DataPacket::OvRequest(request) => block_request(parts, cx, *request, SourceRequestKind::Digest)?,
        DataPacket::CsumRsRequest(request) | DataPacket::OvReply(request) => match (packet, digest()) {
            (DataPacket::OvReply(_), Some(digest)) => parts.verify.digest_received(cx, *request, digest)?,
            (_, Some(digest)) => block_request(parts, cx, *request, SourceRequestKind::Newer(digest))?,
            (_, None) => cx.protocol_error(format!("received a packet without a valid digest: {packet:?}")),
        },

        DataPacket::RsDataReply(head) => parts.resync.target().data_received(cx, head, payload)?,
        DataPacket::RsDeallocated(extent) => parts.resync.target().zeroes_received(cx, *extent)?,
        DataPacket::Bitmap(_) | DataPacket::CompressedBitmap(_) => {
            parts.resync.bitmap_received(cx, packet, &payload);
        }
        DataPacket::SyncUuid(uuid) => parts.resync.sync_uuid_received(cx, *uuid),
        DataPacket::OutOfSync(extent) => parts.resync.out_of_sync_received(cx, *extent),

        DataPacket::Uuids(uuids) => comparison::uuids_received(cx, uuids),
        other => cx.protocol_error(format!("unexpected packet on the data socket: {other:?}")),
    }

    Ok(())
}

/// Returns the packet's sequence number, if it has one.
fn route_meta(parts: &mut Parts, cx: &mut Context<'_>, packet: &MetaPacket) -> Checked<Option<Seq>> {
    let is_empty_write = |ack: &BlockAck| ack.id == EMPTY_WRITE_ID;

    match packet {
        // The flush waits for the barrier's acknowledgement instead.
        MetaPacket::RecvAck(ack) | MetaPacket::WriteAck(ack) if is_empty_write(ack) => {}
        MetaPacket::NegAck(ack) if is_empty_write(ack) => parts.application.empty_write_failed(cx),

        MetaPacket::RecvAck(ack) | MetaPacket::WriteAck(ack) => {
            parts.application.write_acked(cx, ack, true)?;
        }
        MetaPacket::NegAck(ack) => parts.application.write_acked(cx, ack, false)?,
        MetaPacket::Superseded(ack) => parts.application.write_superseded(cx, ack, false)?,
        MetaPacket::RetryWrite(ack) => parts.application.write_superseded(cx, ack, true)?,
        MetaPacket::NegDreply(BlockAck { extent, id, seq }) => {
            read_reply(
                parts,
                cx,
                &DataHead { extent: *extent, id: *id, seq: *seq, flags: DpFlags::NONE },
                None,
            )?;
        }

        MetaPacket::RsWriteAck(ack) => parts.resync.source().blocks_acked(cx, ack)?,
        MetaPacket::RsIsInSync(ack) => parts.resync.target().blocks_are_equal(cx, ack.extent)?,
        MetaPacket::RsCancel(ack) => parts.resync.target().request_cancelled(cx, ack)?,
        MetaPacket::NegRsDreply(ack) => {
            if !parts.verify.peer_read_failed(cx, ack.extent)? {
                parts.resync.target().blocks_are_unreadable(cx, ack.extent)?;
            }
        }
        MetaPacket::OvResult(result) => {
            if parts.resync.source().digest_compared(cx, result)? && !result.equal {
                parts.verify.record_difference(cx, blocks(&sectors(result.extent)));
            }
        }

        MetaPacket::Ping | MetaPacket::PingAck | MetaPacket::DelayProbe(_) => {}
        other => cx.protocol_error(format!("unexpected packet on the meta socket: {other:?}")),
    }

    Ok(match packet {
        MetaPacket::RecvAck(ack)
        | MetaPacket::WriteAck(ack)
        | MetaPacket::NegAck(ack)
        | MetaPacket::Superseded(ack)
        | MetaPacket::RetryWrite(ack)
        | MetaPacket::NegDreply(ack)
        | MetaPacket::RsWriteAck(ack)
        | MetaPacket::RsIsInSync(ack)
        | MetaPacket::RsCancel(ack)
        | MetaPacket::NegRsDreply(ack) => Some(ack.seq),
        MetaPacket::OvResult(result) => Some(result.seq),
        _ => None,
    })
}

impl Router<'_> {
    pub fn data_packet(&mut self, packet: &DataPacket, payload: Bufs) -> Checked {
        match packet {
            DataPacket::Data(head) => self.peer_write(*head, PeerWriteOp::Write, payload),
            DataPacket::Copy(copy) => self.peer_write(copy.head, PeerWriteOp::Copy(*copy), payload),
            DataPacket::Trim(write) => self.peer_write(*write, PeerWriteOp::Discard, Bufs::new()),
            DataPacket::Zeroes(write) => self.peer_write(*write, PeerWriteOp::Zeroes, Bufs::new()),
            DataPacket::Sizes(sizes) => self.peer_sizes(sizes),
            DataPacket::State(state) => self.peer_state(state),
            _ => self.try_run(|parts, cx| route_data(parts, cx, packet, payload)),
        }
    }

    pub fn meta_packet(&mut self, packet: &MetaPacket) -> Checked {
        let seq = self.try_run(|parts, cx| route_meta(parts, cx, packet))?;

        seq.map_or(Ok(()), |seq| self.record_sequence(seq))
    }

    /// Records the sequence number of an acknowledgement, after that acknowledgement has had its effect.
    pub fn record_sequence(&mut self, seq: Seq) -> Checked {
        let is_valid = self.parts.peer_io.record_sequence(&mut self.cx, seq);

        if is_valid { self.sequence_peer_writes() } else { Ok(()) }
    }

    fn peer_write(&mut self, head: DataHead, op: PeerWriteOp, data: Bufs) -> Checked {
        self.parts.peer_io.write_received(&mut self.cx, head, op, data);
        self.sequence_peer_writes()?;

        self.run(|_, cx| cx.emit(ApplicationStep::RecheckConflicts))
    }

    fn sequence_peer_writes(&mut self) -> Checked {
        while self.try_run(|parts, cx| {
            parts.peer_io.sequence_next_write(cx, |key| parts.application.is_write_unacked(key))
        })? {}

        Ok(())
    }

    fn peer_sizes(&mut self, sizes: &Sizes) -> Checked {
        let has_started = self.run(|_, cx| comparison::start_late(cx))?;

        if has_started { self.run(|_, cx| sizes::received(cx, sizes)) } else { Ok(()) }
    }

    fn peer_state(&mut self, peer: &ReplicaState) -> Checked {
        if self.cx.state.connection < Conn::WFReportParams {
            return Ok(());
        }

        let is_valid = self.run(|parts, cx| {
            parts.negotiation.peer_state_received(peer);
            parts.verify.peer_state_received(cx, peer);
            parts.resync.peer_state_received(cx, peer)
        })?;

        if is_valid { self.run(|parts, cx| parts.comparison.state_received(cx, peer)) } else { Ok(()) }
    }
}
