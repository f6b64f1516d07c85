//! The fields of packets that concern blocks.

use crate::wire::block::{BlockId, DpFlags, Extent, Sector, Seq};
use crate::wire::fields::{FieldReader, PacketHead};
use crate::wire::wire_format::DISCARD_BYTES_MAX;
use crate::wire::{WireError, WireFormat};

/// A write, or a reply with data. The data follows, and has the extent's length. In a discard, a write-zeroes request or a WRITE
/// SAME, the length differs from the payload's, and is a field of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataHead {
    /// The data's location on the device.
    pub extent: Extent,
    /// The requester's ID for the request.
    pub id: BlockId,
    /// The sequence number; 0 in replies.
    pub seq: Seq,
    /// The write's flags. Replies have none, except for a repair.
    pub flags: DpFlags,
}

/// A write whose data is that of another extent on the receiver's disk, with the payload as a patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyWrite {
    /// The write.
    pub head: DataHead,
    /// Where the other extent starts.
    pub source: Sector,
    /// Where the patch starts, in bytes from the start of the extent.
    pub patch_offset: u32,
    /// The patch's length.
    pub patch_bytes: u32,
    /// The low 32 bits of the XXH3-64 of the write's whole data.
    pub checksum: u32,
}

/// A request for data or for its digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockRequest {
    /// The requested range.
    pub extent: Extent,
    /// The sender's ID for the request.
    pub id: BlockId,
}

/// A reply without data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockAck {
    /// The extent of the request.
    pub extent: Extent,
    /// The id of the request.
    pub id: BlockId,
    /// The sequence number.
    pub seq: Seq,
}

/// The result of an online verify comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OvResult {
    /// The compared range.
    pub extent: Extent,
    /// Whether both nodes have the same data in `extent`.
    pub equal: bool,
    /// The sequence number.
    pub seq: Seq,
}

/// The ID of a barrier, which ends an epoch. Writes before the barrier complete before writes after it. The acknowledgement returns
/// the ID unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BarrierId(pub [u8; 4]);

/// The acknowledgement of a barrier, sent once the epoch is on stable storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BarrierAck {
    /// The barrier.
    pub barrier: BarrierId,
    /// The number of writes in the epoch, across all volumes.
    pub writes: u32,
}

/// A latency probe. Sending one probe on each socket measures how long data waits in buffers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DelayProbe {
    /// The probe's number, which is the same on both sockets.
    pub number: u32,
    /// The offset in microseconds.
    pub offset: u32,
}

const OV_EQUAL: u64 = 0x1267;
const OV_DIFFERENT: u64 = 0x1268;

fn validate_extent(reader: &FieldReader<'_>, sector: u64, bytes: u32, max: u32) -> Result<Extent, WireError> {
    if bytes > max {
        return Err(reader.invalid_field("size", bytes, "at most the negotiated maximum"));
    }
    Extent::new(sector, bytes).ok_or_else(|| {
        if bytes.is_multiple_of(512) {
            reader.invalid_field("sector", sector, "an extent that ends within 1 PiB")
        } else {
            reader.invalid_field("size", bytes, "whole sectors of 512 bytes")
        }
    })
}

impl DataHead {
    #[inline]
    pub(super) fn decode(reader: &mut FieldReader<'_>, payload: u32) -> Result<Self, WireError> {
        let sector = reader.u64()?;
        Ok(DataHead {
            extent: validate_extent(reader, sector, payload, payload)?,
            id: BlockId(reader.array()?),
            seq: Seq(reader.u32()?),
            flags: DpFlags::from_bits(reader.u32()?),
        })
    }

    #[inline]
    pub(super) fn encode(&self, format: &WireFormat, out: &mut PacketHead) {
        out.u64(self.extent.sector().get());
        out.put(&self.id.0);
        out.u32(self.seq.0);
        out.u32(self.flags.supported_in_version(format.version).bits());
    }

    /// Decodes a head that is followed by the extent's length.
    pub(super) fn decode_range(reader: &mut FieldReader<'_>, format: &WireFormat) -> Result<Self, WireError> {
        let sector = reader.u64()?;
        let id = BlockId(reader.array()?);
        let seq = Seq(reader.u32()?);
        let flags = DpFlags::from_bits(reader.u32()?);
        let bytes = reader.u32()?;
        if bytes == 0 {
            return Err(reader.invalid_field("size", bytes, "at least one sector"));
        }

        let extent = validate_extent(reader, sector, bytes, format.discard_bytes_max())?;
        Ok(DataHead { extent, id, seq, flags })
    }

    pub(super) fn encode_range(&self, format: &WireFormat, out: &mut PacketHead) {
        self.encode(format, out);
        out.u32(self.extent.bytes());
    }
}

impl CopyWrite {
    /// Whether the patch consists of whole sectors within the extent.
    pub fn is_valid(&self) -> bool {
        let end = u64::from(self.patch_offset) + u64::from(self.patch_bytes);

        (self.patch_offset | self.patch_bytes).is_multiple_of(512)
            && self.patch_bytes > 0
            && end <= self.head.extent.bytes().into()
    }

    pub(super) fn decode(
        reader: &mut FieldReader<'_>,
        format: &WireFormat,
        patch_bytes: u32,
    ) -> Result<Self, WireError> {
        let head = DataHead::decode_range(reader, format)?;
        let source = reader.u64()?;
        let copy = CopyWrite {
            head,
            source: validate_extent(reader, source, head.extent.bytes(), format.request_bytes_max())?
                .sector(),
            patch_offset: reader.u32()?,
            patch_bytes,
            checksum: reader.u32()?,
        };

        if !copy.is_valid() {
            return Err(reader.invalid_field(
                "offset",
                copy.patch_offset,
                "a patch of whole sectors within the extent",
            ));
        }
        Ok(copy)
    }

    pub(super) fn encode(&self, format: &WireFormat, out: &mut PacketHead) {
        self.head.encode_range(format, out);
        out.u64(self.source.get());
        out.u32(self.patch_offset);
        out.u32(self.checksum);
    }
}

impl BlockRequest {
    pub(super) fn decode(reader: &mut FieldReader<'_>, format: &WireFormat) -> Result<Self, WireError> {
        let sector = reader.u64()?;
        let id = BlockId(reader.array()?);
        let bytes = reader.u32()?;
        if bytes == 0 {
            return Err(reader.invalid_field("size", bytes, "at least one sector"));
        }

        Ok(BlockRequest { extent: validate_extent(reader, sector, bytes, format.request_bytes_max())?, id })
    }

    pub(super) fn encode(&self, out: &mut PacketHead) {
        out.u64(self.extent.sector().get());
        out.put(&self.id.0);
        out.u32(self.extent.bytes());
        out.u32(0);
    }
}

impl BlockAck {
    #[inline]
    pub(super) fn decode(reader: &mut FieldReader<'_>) -> Result<Self, WireError> {
        let sector = reader.u64()?;
        let id = BlockId(reader.array()?);
        let bytes = reader.u32()?;
        Ok(BlockAck {
            extent: validate_extent(reader, sector, bytes, DISCARD_BYTES_MAX)?,
            id,
            seq: Seq(reader.u32()?),
        })
    }

    #[inline]
    pub(super) fn encode(&self, out: &mut PacketHead) {
        out.u64(self.extent.sector().get());
        out.put(&self.id.0);
        out.u32(self.extent.bytes());
        out.u32(self.seq.0);
    }
}

impl OvResult {
    pub(super) fn decode(reader: &mut FieldReader<'_>) -> Result<Self, WireError> {
        let BlockAck { extent, id, seq } = BlockAck::decode(reader)?;
        let equal = match id.to_u64() {
            OV_EQUAL => true,
            OV_DIFFERENT => false,
            other => {
                return Err(reader.invalid_field("result", other, "0x1267 (equal) or 0x1268 (different)"));
            }
        };

        Ok(OvResult { extent, equal, seq })
    }

    pub(super) fn encode(&self, out: &mut PacketHead) {
        let id = BlockId::from_u64(if self.equal { OV_EQUAL } else { OV_DIFFERENT });
        BlockAck { extent: self.extent, id, seq: self.seq }.encode(out);
    }
}

impl DelayProbe {
    pub(super) fn decode(reader: &mut FieldReader<'_>) -> Result<Self, WireError> {
        Ok(DelayProbe { number: reader.u32()?, offset: reader.u32()? })
    }

    pub(super) fn encode(&self, out: &mut PacketHead) {
        out.u32(self.number);
        out.u32(self.offset);
    }
}

/// Decodes a bare extent: sector, size and padding.
pub(super) fn decode_extent(reader: &mut FieldReader<'_>) -> Result<Extent, WireError> {
    let sector = reader.u64()?;
    let bytes = reader.u32()?;
    if bytes == 0 {
        return Err(reader.invalid_field("size", bytes, "at least one sector"));
    }

    validate_extent(reader, sector, bytes, DISCARD_BYTES_MAX)
}

pub(super) fn encode_extent(extent: Extent, out: &mut PacketHead) {
    out.u64(extent.sector().get());
    out.u32(extent.bytes());
    out.u32(0);
}
