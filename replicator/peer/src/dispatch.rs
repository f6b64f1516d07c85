//! Passes each packet for a volume to its handler.

use block::Bufs;
use replicator_wire::packet::DataHead;
use replicator_wire::{DataPacket, Digest, MetaPacket, Seq};

use crate::api::{DisconnectReason, EngineAction};
use crate::volume::{
    EMPTY_WRITE_ID, PeerWriteOp, ReplicatedVolume, SourceRequestKind, VolumeContext, is_repair_id,
};

pub(crate) fn dispatch_data_packet(
    v: &mut ReplicatedVolume,
    env: &mut VolumeContext<'_, '_>,
    packet: &DataPacket,
    payload: Bufs,
) {
    let to_data_head = |w: &replicator_wire::packet::RangeWrite| DataHead {
        extent: w.extent,
        id: w.id,
        seq: w.seq,
        flags: w.flags,
    };
    match packet {
        DataPacket::Data(head) => v.handle_peer_write(env, *head, PeerWriteOp::Write, payload),
        DataPacket::Trim(write) => {
            v.handle_peer_write(env, to_data_head(write), PeerWriteOp::Discard, Bufs::new());
        }
        DataPacket::Zeroes(write) => {
            v.handle_peer_write(env, to_data_head(write), PeerWriteOp::Zeroes, Bufs::new());
        }
        DataPacket::DataReply(head) if is_repair_id(head.id) => {
            v.handle_repair_reply(env, head.extent, head.id, Some((head.flags, payload)));
            v.advance(env);
        }
        DataPacket::DataReply(head) => {
            v.handle_read_reply(env, head.extent, head.id, Some(&payload));
            v.advance(env);
        }
        DataPacket::RsDataReply(head) => v.handle_resync_data(env, head, payload),
        DataPacket::DataRequest(request) => v.handle_peer_read(env, *request),
        DataPacket::RsDataRequest(request) => v.handle_source_request(env, *request, SourceRequestKind::Data),
        DataPacket::RsThinReq(request) => v.handle_source_request(env, *request, SourceRequestKind::ThinData),
        DataPacket::CsumRsRequest(request) => {
            if let Some(digest) = payload.first().and_then(|digest| Digest::new(digest)) {
                v.handle_source_request(env, *request, SourceRequestKind::Newer(digest));
            }
        }
        DataPacket::OvRequest(request) => v.handle_source_request(env, *request, SourceRequestKind::Digest),
        DataPacket::OvReply(request) => v.handle_verify_digest(env, *request, &payload),
        DataPacket::RsDeallocated(extent) => v.handle_zero_blocks(env, *extent),
        DataPacket::Bitmap(_) | DataPacket::CompressedBitmap(_) => {
            v.handle_bitmap_packet(env, packet, &payload);
        }
        DataPacket::Sizes(sizes) => {
            if v.start_late_handshake(env) {
                v.apply_size_update(env, sizes);
            }
        }
        DataPacket::Uuids(uuids) => v.handle_peer_uuids(env, uuids),
        DataPacket::State(state) => v.handle_peer_state(env, state),
        DataPacket::SyncUuid(uuid) => v.handle_sync_uuid(env, *uuid),
        DataPacket::StateChgReq(change) => v.handle_state_change_request(env, *change),
        DataPacket::OutOfSync(extent) => v.handle_out_of_sync(env, *extent),
        other => env.actions.push_back(EngineAction::Disconnect(DisconnectReason::ProtocolViolation(
            format!("unexpected packet on the data socket: {other:?}"),
        ))),
    }
}

pub(crate) fn dispatch_meta_packet(
    v: &mut ReplicatedVolume,
    env: &mut VolumeContext<'_, '_>,
    packet: &MetaPacket,
) {
    let record_seq =
        |v: &mut ReplicatedVolume, env: &mut VolumeContext<'_, '_>, seq: Seq| v.record_ack_seq(env, seq);
    match packet {
        // The flush waits for the barrier's acknowledgement.
        MetaPacket::RecvAck(ack) | MetaPacket::WriteAck(ack) | MetaPacket::NegAck(ack)
            if ack.id == EMPTY_WRITE_ID =>
        {
            if matches!(packet, MetaPacket::NegAck(_)) {
                v.handle_empty_write_failure(env);
            }
            record_seq(v, env, ack.seq);
        }
        MetaPacket::RecvAck(ack) | MetaPacket::WriteAck(ack) => {
            v.write_acked(env, ack, true);
            record_seq(v, env, ack.seq);
        }
        MetaPacket::NegAck(ack) => {
            v.write_acked(env, ack, false);
            record_seq(v, env, ack.seq);
        }
        MetaPacket::Superseded(ack) | MetaPacket::RetryWrite(ack) => {
            v.handle_write_superseded(env, ack, matches!(packet, MetaPacket::RetryWrite(_)));
            record_seq(v, env, ack.seq);
        }
        MetaPacket::RsWriteAck(ack) => {
            v.resync_acked(env, ack);
            record_seq(v, env, ack.seq);
        }
        MetaPacket::RsIsInSync(ack) => {
            v.handle_blocks_in_sync(env, ack.extent);
            record_seq(v, env, ack.seq);
        }
        MetaPacket::NegRsDreply(ack) => {
            v.handle_source_read_error(env, ack.extent);
            record_seq(v, env, ack.seq);
        }
        MetaPacket::RsCancel(ack) => {
            v.handle_resync_cancel(env, ack);
            record_seq(v, env, ack.seq);
        }
        MetaPacket::OvResult(result) => {
            v.handle_verify_result(env, result);
            record_seq(v, env, result.seq);
        }
        MetaPacket::NegDreply(ack) if is_repair_id(ack.id) => {
            v.handle_repair_reply(env, ack.extent, ack.id, None);
            record_seq(v, env, ack.seq);
        }
        MetaPacket::NegDreply(ack) => {
            v.handle_read_reply(env, ack.extent, ack.id, None);
            record_seq(v, env, ack.seq);
        }
        MetaPacket::StateChgReply(reply) => v.handle_negotiation_reply(env, *reply),
        MetaPacket::Ping | MetaPacket::PingAck | MetaPacket::DelayProbe(_) => {}
        other => env.actions.push_back(EngineAction::Disconnect(DisconnectReason::ProtocolViolation(
            format!("unexpected packet on the meta socket: {other:?}"),
        ))),
    }
    v.advance(env);
}
