//! Packets of the meta socket.

use super::block_io::{BarrierAck, BarrierId, BlockAck, DelayProbe, OvResult};
use super::{check_head_length, finish};
use crate::wire::fields::{FieldReader, PacketHead};
use crate::wire::state::StateChangeReply;
use crate::wire::{Command, Frame, SocketKind, WireError, WireFormat};

/// A packet of the meta socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetaPacket {
    /// A keepalive request.
    Ping,
    /// The reply to a ping.
    PingAck,
    /// Protocol B: the write is in memory.
    RecvAck(BlockAck),
    /// Protocol C: the write is on the disk.
    WriteAck(BlockAck),
    /// The write is on the disk, and its blocks are now in sync.
    RsWriteAck(BlockAck),
    /// Dual primary: a write of the replying node has completely superseded this one.
    Superseded(BlockAck),
    /// Dual primary: the write conflicted with a write on the replying node, and must be resent.
    RetryWrite(BlockAck),
    /// The write failed.
    NegAck(BlockAck),
    /// The read failed.
    NegDreply(BlockAck),
    /// The read for a resync failed.
    NegRsDreply(BlockAck),
    /// The block is already in sync. Unlike in other acknowledgements, the ID is not the request's ID.
    RsIsInSync(BlockAck),
    /// The source has cancelled the resync request for now.
    RsCancel(BlockAck),
    /// The epoch is on stable storage.
    BarrierAck(BarrierAck),
    /// The reply to [`crate::wire::DataPacket::StateChgReq`].
    StateChgReply(StateChangeReply),
    /// The reply to [`crate::wire::DataPacket::ConnStChgReq`].
    ConnStChgReply(StateChangeReply),
    /// The result of an online verify comparison.
    OvResult(OvResult),
    /// A latency probe.
    DelayProbe(DelayProbe),
}

impl MetaPacket {
    /// Decodes the [`Frame::head_len`] bytes after the header. Meta packets have no payload.
    ///
    /// # Errors
    /// A field has an invalid value.
    #[inline]
    pub fn decode(frame: &Frame, head: &[u8]) -> Result<MetaPacket, WireError> {
        check_head_length(frame, head)?;
        let reader = &mut FieldReader::new(frame.command, head);
        Ok(match frame.command {
            Command::Ping => MetaPacket::Ping,
            Command::PingAck => MetaPacket::PingAck,
            Command::RecvAck => MetaPacket::RecvAck(BlockAck::decode(reader)?),
            Command::WriteAck => MetaPacket::WriteAck(BlockAck::decode(reader)?),
            Command::RsWriteAck => MetaPacket::RsWriteAck(BlockAck::decode(reader)?),
            Command::Superseded => MetaPacket::Superseded(BlockAck::decode(reader)?),
            Command::RetryWrite => MetaPacket::RetryWrite(BlockAck::decode(reader)?),
            Command::NegAck => MetaPacket::NegAck(BlockAck::decode(reader)?),
            Command::NegDreply => MetaPacket::NegDreply(BlockAck::decode(reader)?),
            Command::NegRsDreply => MetaPacket::NegRsDreply(BlockAck::decode(reader)?),
            Command::RsIsInSync => MetaPacket::RsIsInSync(BlockAck::decode(reader)?),
            Command::RsCancel => MetaPacket::RsCancel(BlockAck::decode(reader)?),
            Command::BarrierAck => MetaPacket::BarrierAck(BarrierAck {
                barrier: BarrierId(reader.array()?),
                writes: reader.u32()?,
            }),
            Command::StateChgReply => {
                MetaPacket::StateChgReply(StateChangeReply(reader.u32()?.cast_signed()))
            }
            Command::ConnStChgReply => {
                MetaPacket::ConnStChgReply(StateChangeReply(reader.u32()?.cast_signed()))
            }
            Command::OvResult => MetaPacket::OvResult(OvResult::decode(reader)?),
            Command::DelayProbe => MetaPacket::DelayProbe(DelayProbe::decode(reader)?),
            command => {
                return Err(WireError::Unknown { code: command.code(), socket: SocketKind::Meta });
            }
        })
    }

    /// The packet type.
    pub const fn command(&self) -> Command {
        match self {
            MetaPacket::Ping => Command::Ping,
            MetaPacket::PingAck => Command::PingAck,
            MetaPacket::RecvAck(_) => Command::RecvAck,
            MetaPacket::WriteAck(_) => Command::WriteAck,
            MetaPacket::RsWriteAck(_) => Command::RsWriteAck,
            MetaPacket::Superseded(_) => Command::Superseded,
            MetaPacket::RetryWrite(_) => Command::RetryWrite,
            MetaPacket::NegAck(_) => Command::NegAck,
            MetaPacket::NegDreply(_) => Command::NegDreply,
            MetaPacket::NegRsDreply(_) => Command::NegRsDreply,
            MetaPacket::RsIsInSync(_) => Command::RsIsInSync,
            MetaPacket::RsCancel(_) => Command::RsCancel,
            MetaPacket::BarrierAck(_) => Command::BarrierAck,
            MetaPacket::StateChgReply(_) => Command::StateChgReply,
            MetaPacket::ConnStChgReply(_) => Command::ConnStChgReply,
            MetaPacket::OvResult(_) => Command::OvResult,
            MetaPacket::DelayProbe(_) => Command::DelayProbe,
        }
    }

    /// Encodes the whole packet.
    ///
    /// # Errors
    /// The packet was not negotiated.
    #[inline]
    pub fn encode<'h>(
        &self,
        format: &WireFormat,
        volume: u16,
        out: &'h mut PacketHead,
    ) -> Result<&'h [u8], WireError> {
        out.begin(format.header_len());
        match self {
            MetaPacket::Ping | MetaPacket::PingAck => {}
            MetaPacket::RecvAck(ack)
            | MetaPacket::WriteAck(ack)
            | MetaPacket::RsWriteAck(ack)
            | MetaPacket::Superseded(ack)
            | MetaPacket::RetryWrite(ack)
            | MetaPacket::NegAck(ack)
            | MetaPacket::NegDreply(ack)
            | MetaPacket::NegRsDreply(ack)
            | MetaPacket::RsIsInSync(ack)
            | MetaPacket::RsCancel(ack) => ack.encode(out),
            MetaPacket::BarrierAck(ack) => {
                out.put(&ack.barrier.0);
                out.u32(ack.writes);
            }
            MetaPacket::StateChgReply(StateChangeReply(code))
            | MetaPacket::ConnStChgReply(StateChangeReply(code)) => {
                out.u32(code.cast_unsigned());
            }
            MetaPacket::OvResult(result) => result.encode(out),
            MetaPacket::DelayProbe(probe) => probe.encode(out),
        }

        finish(out, format, (volume, self.command()), &[], 0)
    }
}
