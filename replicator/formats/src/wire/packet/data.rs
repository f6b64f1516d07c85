//! Packets of the data socket.

use super::block_io::{self, BarrierId, BlockRequest, DataHead, DelayProbe};
use super::setup::{ProtocolSettings, Sizes, SyncParam};
use super::{check_head_length, finish};
use crate::wire::auth::Challenge;
use crate::wire::fields::{FieldReader, PacketHead};
use crate::wire::state::InvalidStateField;
use crate::wire::version::SYNC_PARAM89;
use crate::wire::{
    Command, Digest, Extent, Frame, ReplicaState, SocketKind, StateChange, Uuid, Uuids, WireError, WireFormat,
};

/// A packet of the data socket. Its data or bitmap payload follows it and is not part of the value. Large, rare variants are
/// boxed, so that the others are cheap to move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataPacket {
    /// A write.
    Data(DataHead),
    /// The reply to [`DataPacket::DataRequest`].
    DataReply(DataHead),
    /// The reply to [`DataPacket::RsDataRequest`], and to a [`DataPacket::CsumRsRequest`] whose block differs.
    RsDataReply(DataHead),
    /// The end of an epoch. Epochs belong to the connection and span all volumes.
    Barrier(BarrierId),
    /// This many bytes of plain bitmap. 0 ends the bitmap.
    Bitmap(u32),
    /// This many bytes of run-length encoded bitmap.
    CompressedBitmap(u32),
    /// The state of the sender's checksums, with the length of the payload. It needs [`crate::wire::PlinthFeatures::INTEGRITY`].
    IntegrityReport(u32),
    /// No more requests will follow soon, so the receiver should start its queued requests.
    UnplugRemote,
    /// A read by a diskless node.
    DataRequest(BlockRequest),
    /// Requests a block for a resync.
    RsDataRequest(BlockRequest),
    /// Requests a block for a resync. The reply for a hole may be [`DataPacket::RsDeallocated`].
    RsThinReq(BlockRequest),
    /// Requests a block for a resync, unless it matches the digest that follows the fields.
    CsumRsRequest(BlockRequest),
    /// Requests a block's digest for an online verify.
    OvRequest(BlockRequest),
    /// The reply to `OvRequest`. The digest follows the fields.
    OvReply(BlockRequest),
    /// The resync and verify parameters. The packet's number depends on the version.
    SyncParam(Box<SyncParam>),
    /// The settings that must match on both nodes. Sent once, before any packet about a device.
    Protocol(Box<ProtocolSettings>),
    /// A change of those settings while connected.
    ProtocolUpdate(Box<ProtocolSettings>),
    /// A device's generations.
    Uuids(Uuids),
    /// A device's sizes.
    Sizes(Sizes),
    /// A device's state.
    State(ReplicaState),
    /// The generation that a resync's target has while the resync runs.
    SyncUuid(Uuid),
    /// An authentication challenge.
    AuthChallenge(Box<Challenge>),
    /// The response to an authentication challenge.
    AuthResponse(Box<Digest>),
    /// Requests a change of a device's state.
    StateChgReq(StateChange),
    /// Requests a state change of the connection, or of all its volumes.
    ConnStChgReq(StateChange),
    /// A latency probe.
    DelayProbe(DelayProbe),
    /// This extent was written but not sent.
    OutOfSync(Extent),
    /// The reply to [`DataPacket::RsThinReq`] for an extent that reads as zeroes.
    RsDeallocated(Extent),
    /// A discard.
    Trim(DataHead),
    /// Writes zeroes.
    Zeroes(DataHead),
    /// Fills the extent by repeating one logical block of this size, which follows as the payload.
    WriteSame(DataHead, u32),
    /// A write that the receiver computes from its own disk. It needs [`crate::wire::PlinthFeatures::COPIES`].
    Copy(super::CopyWrite),
}

fn invalid_state_error(
    command: Command,
    InvalidStateField { field, value, expected }: InvalidStateField,
) -> WireError {
    WireError::Field { command, field, value: value.into(), expected }
}

fn decode_state_change(reader: &mut FieldReader<'_>) -> Result<StateChange, WireError> {
    let mask = reader.u32()?;
    let value = reader.u32()?;
    StateChange::unpack(mask, value).map_err(|bad| invalid_state_error(reader.command, bad))
}

impl DataPacket {
    /// Decodes the [`Frame::head_len`] bytes between the header and the payload.
    ///
    /// # Errors
    /// A field has an invalid value.
    #[inline]
    pub fn decode(format: &WireFormat, frame: &Frame, head: &[u8]) -> Result<DataPacket, WireError> {
        check_head_length(frame, head)?;
        let reader = &mut FieldReader::new(frame.command, &head[..frame.fixed_len as usize]);
        Ok(match frame.command {
            Command::Data => DataPacket::Data(DataHead::decode(reader, frame.payload)?),
            Command::DataReply => DataPacket::DataReply(DataHead::decode(reader, frame.payload)?),
            Command::RsDataReply => DataPacket::RsDataReply(DataHead::decode(reader, frame.payload)?),
            Command::Barrier => DataPacket::Barrier(BarrierId(reader.array()?)),
            Command::Bitmap => DataPacket::Bitmap(frame.payload),
            Command::CompressedBitmap => DataPacket::CompressedBitmap(frame.payload),
            Command::IntegrityReport => DataPacket::IntegrityReport(frame.payload),
            Command::UnplugRemote => DataPacket::UnplugRemote,
            Command::DataRequest => DataPacket::DataRequest(BlockRequest::decode(reader, format)?),
            Command::RsDataRequest => DataPacket::RsDataRequest(BlockRequest::decode(reader, format)?),
            Command::RsThinReq => DataPacket::RsThinReq(BlockRequest::decode(reader, format)?),
            Command::CsumRsRequest => DataPacket::CsumRsRequest(BlockRequest::decode(reader, format)?),
            Command::OvRequest => DataPacket::OvRequest(BlockRequest::decode(reader, format)?),
            Command::OvReply => DataPacket::OvReply(BlockRequest::decode(reader, format)?),
            Command::Trim => DataPacket::Trim(DataHead::decode_range(reader, format)?),
            Command::Zeroes => DataPacket::Zeroes(DataHead::decode_range(reader, format)?),
            Command::WriteSame => {
                DataPacket::WriteSame(DataHead::decode_range(reader, format)?, frame.payload)
            }
            Command::Copy => DataPacket::Copy(super::CopyWrite::decode(reader, format, frame.payload)?),
            _ => return DataPacket::decode_control_packet(format, frame, reader),
        })
    }

    fn decode_control_packet(
        format: &WireFormat,
        frame: &Frame,
        reader: &mut FieldReader<'_>,
    ) -> Result<DataPacket, WireError> {
        let command = frame.command;
        Ok(match command {
            Command::SyncParam | Command::SyncParam89 => {
                DataPacket::SyncParam(Box::new(SyncParam::decode(reader, format)?))
            }
            Command::Protocol => DataPacket::Protocol(Box::new(ProtocolSettings::decode(reader, format)?)),
            Command::ProtocolUpdate => {
                DataPacket::ProtocolUpdate(Box::new(ProtocolSettings::decode(reader, format)?))
            }
            Command::Uuids => DataPacket::Uuids(Uuids::decode(reader)?),
            Command::Sizes => DataPacket::Sizes(Sizes::decode(reader, format)?),
            Command::State => DataPacket::State(
                ReplicaState::unpack(reader.u32()?).map_err(|bad| invalid_state_error(command, bad))?,
            ),
            Command::SyncUuid => DataPacket::SyncUuid(Uuid(reader.u64()?)),
            Command::AuthChallenge => {
                let expected = "64 to 128 bytes";
                let challenge = Challenge::new(reader.rest());
                let challenge = challenge.ok_or(WireError::Length { command, len: frame.len(), expected });
                DataPacket::AuthChallenge(Box::new(challenge?))
            }
            Command::AuthResponse => {
                let response = Digest::new(reader.rest());
                let expected = "1 to 64 bytes";
                let response = response.ok_or(WireError::Length { command, len: frame.len(), expected });
                DataPacket::AuthResponse(Box::new(response?))
            }
            Command::StateChgReq => DataPacket::StateChgReq(decode_state_change(reader)?),
            Command::ConnStChgReq => DataPacket::ConnStChgReq(decode_state_change(reader)?),
            Command::DelayProbe => DataPacket::DelayProbe(DelayProbe::decode(reader)?),
            Command::OutOfSync => DataPacket::OutOfSync(block_io::decode_extent(reader)?),
            Command::RsDeallocated => DataPacket::RsDeallocated(block_io::decode_extent(reader)?),
            _ => return Err(WireError::Unknown { code: command.code(), socket: SocketKind::Data }),
        })
    }

    /// The packet type.
    pub const fn command(&self, format: &WireFormat) -> Command {
        match self {
            DataPacket::Data(_) => Command::Data,
            DataPacket::DataReply(_) => Command::DataReply,
            DataPacket::RsDataReply(_) => Command::RsDataReply,
            DataPacket::Barrier(_) => Command::Barrier,
            DataPacket::Bitmap(_) => Command::Bitmap,
            DataPacket::CompressedBitmap(_) => Command::CompressedBitmap,
            DataPacket::IntegrityReport(_) => Command::IntegrityReport,
            DataPacket::UnplugRemote => Command::UnplugRemote,
            DataPacket::DataRequest(_) => Command::DataRequest,
            DataPacket::RsDataRequest(_) => Command::RsDataRequest,
            DataPacket::RsThinReq(_) => Command::RsThinReq,
            DataPacket::CsumRsRequest(_) => Command::CsumRsRequest,
            DataPacket::OvRequest(_) => Command::OvRequest,
            DataPacket::OvReply(_) => Command::OvReply,
            DataPacket::SyncParam(_) if format.version.get() < SYNC_PARAM89 => Command::SyncParam,
            DataPacket::SyncParam(_) => Command::SyncParam89,
            DataPacket::Protocol(_) => Command::Protocol,
            DataPacket::ProtocolUpdate(_) => Command::ProtocolUpdate,
            DataPacket::Uuids(_) => Command::Uuids,
            DataPacket::Sizes(_) => Command::Sizes,
            DataPacket::State(_) => Command::State,
            DataPacket::SyncUuid(_) => Command::SyncUuid,
            DataPacket::AuthChallenge(_) => Command::AuthChallenge,
            DataPacket::AuthResponse(_) => Command::AuthResponse,
            DataPacket::StateChgReq(_) => Command::StateChgReq,
            DataPacket::ConnStChgReq(_) => Command::ConnStChgReq,
            DataPacket::DelayProbe(_) => Command::DelayProbe,
            DataPacket::OutOfSync(_) => Command::OutOfSync,
            DataPacket::RsDeallocated(_) => Command::RsDeallocated,
            DataPacket::Trim(_) => Command::Trim,
            DataPacket::Zeroes(_) => Command::Zeroes,
            DataPacket::WriteSame(..) => Command::WriteSame,
            DataPacket::Copy(_) => Command::Copy,
        }
    }

    /// The size of the payload that must follow the head.
    pub const fn payload(&self) -> u32 {
        match self {
            DataPacket::Data(head) | DataPacket::DataReply(head) | DataPacket::RsDataReply(head) => {
                head.extent.bytes()
            }
            DataPacket::Bitmap(len)
            | DataPacket::CompressedBitmap(len)
            | DataPacket::IntegrityReport(len)
            | DataPacket::WriteSame(_, len) => *len,
            DataPacket::Copy(copy) => copy.patch_bytes,
            _ => 0,
        }
    }

    /// Encodes everything before the payload. For data packets, `digest` is the data-integrity-alg digest. For OV_REPLY and
    /// CSUM_RS_REQUEST, it is the block's digest. Other packets have none.
    ///
    /// # Errors
    /// The packet was not negotiated, or its sizes are invalid.
    #[inline]
    pub fn encode<'h>(
        &self,
        format: &WireFormat,
        volume: u16,
        digest: &[u8],
        out: &'h mut PacketHead,
    ) -> Result<&'h [u8], WireError> {
        out.begin(format.header_len());
        match self {
            DataPacket::Data(data) | DataPacket::DataReply(data) | DataPacket::RsDataReply(data) => {
                data.encode(format, out);
            }
            DataPacket::Barrier(BarrierId(id)) => {
                out.put(id);
                out.u32(0);
            }
            DataPacket::Bitmap(_)
            | DataPacket::CompressedBitmap(_)
            | DataPacket::IntegrityReport(_)
            | DataPacket::UnplugRemote => {}
            DataPacket::DataRequest(request)
            | DataPacket::RsDataRequest(request)
            | DataPacket::RsThinReq(request)
            | DataPacket::CsumRsRequest(request)
            | DataPacket::OvRequest(request)
            | DataPacket::OvReply(request) => request.encode(out),
            DataPacket::SyncParam(param) => param.encode(format, out),
            DataPacket::Protocol(settings) | DataPacket::ProtocolUpdate(settings) => {
                settings.encode(format, out);
            }
            DataPacket::Uuids(uuids) => uuids.encode(out),
            DataPacket::Sizes(sizes) => sizes.encode(format, out),
            DataPacket::State(state) => out.u32(state.pack()),
            DataPacket::SyncUuid(uuid) => out.u64(uuid.0),
            DataPacket::AuthChallenge(challenge) => out.put(challenge),
            DataPacket::AuthResponse(response) => out.put(response),
            DataPacket::StateChgReq(change) | DataPacket::ConnStChgReq(change) => {
                let (mask, value) = change.pack();
                out.u32(mask);
                out.u32(value);
            }
            DataPacket::DelayProbe(probe) => probe.encode(out),
            DataPacket::OutOfSync(extent) | DataPacket::RsDeallocated(extent) => {
                block_io::encode_extent(*extent, out);
            }
            DataPacket::Trim(write) | DataPacket::Zeroes(write) | DataPacket::WriteSame(write, _) => {
                write.encode_range(format, out);
            }
            DataPacket::Copy(copy) => copy.encode(format, out),
        }

        finish(out, format, (volume, self.command(format)), digest, self.payload())
    }
}

const _: () = assert!(
    size_of::<DataPacket>() <= 64,
    "DataPacket must stay small, because the data path moves it often"
);
