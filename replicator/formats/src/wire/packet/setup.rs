//! The fields of the packets that set up a connection and its devices.

use crate::wire::algorithm_name::{AlgorithmName, NAME_BYTES_MAX};
use crate::wire::codes::flags;
use crate::wire::fields::{FieldReader, PacketHead};
use crate::wire::policy::{AfterSb0pri, AfterSb1pri, AfterSb2pri, Protocol};
use crate::wire::uuid::{Uuid, UuidFlags, Uuids};
use crate::wire::version::{BIG_HEADER, INTEGRITY, SYNC_PARAM89};
use crate::wire::{Features, Sector, WireError, WireFormat};

flags! {
    /// Flags that apply only to this connection.
    ConnectFlags: u32 {
        /// The sender's data may be discarded.
        DISCARD_MY_DATA = 1;
        /// Both nodes only report what they would do.
        DRY_RUN = 2;
        /// The sender allows two primaries only for a migration, and revokes that allowance if its peer does not allow two primaries.
        /// DRBD ignores this flag.
        LENT = 0x4000_0000;
    }
}

/// The settings that must match on both nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProtocolSettings {
    /// The replication protocol, which determines when a write completes.
    pub protocol: Protocol,
    /// after-sb-0pri.
    pub after_sb_0pri: AfterSb0pri,
    /// after-sb-1pri.
    pub after_sb_1pri: AfterSb1pri,
    /// after-sb-2pri.
    pub after_sb_2pri: AfterSb2pri,
    /// The flags for this connection.
    pub flags: ConnectFlags,
    /// allow-two-primaries.
    pub two_primaries: bool,
    /// data-integrity-alg: the algorithm of the digest that precedes each data payload from the sender.
    pub integrity: AlgorithmName,
}

/// The resync parameters, and the digests for verify and resync. Each node adopts what the other sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncParam {
    /// resync-rate, in KiB per second.
    pub resync_rate: u32,
    /// verify-alg; from version 88 on.
    pub verify: AlgorithmName,
    /// csums-alg; from version 89 on.
    pub csums: AlgorithmName,
    /// The controller; from version 95 on.
    pub controller: ResyncController,
}

/// The parameters of the resync controller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResyncController {
    /// c-plan-ahead, in tenths of a second. 0 disables the controller.
    pub plan_ahead: u32,
    /// c-delay-target, tenths of a second.
    pub delay_target: u32,
    /// c-fill-target, sectors.
    pub fill_target: u32,
    /// c-max-rate, in KiB per second.
    pub max_rate: u32,
}

flags! {
    /// The flags of a SIZES packet.
    SizesFlags: u16 {
        /// The user forced this size.
        FORCED = 1;
        /// The added space is assumed to be identical on both nodes.
        NO_RESYNC = 2;
        /// The sender's device has just grown to `current`, and the receiver's must do the same.
        GROWN = 0x0200;
        /// The sender uses `GROWN` and the next two flags, one of which answers each report of a larger disk. Only sent to Plinth.
        COORDINATES_GROWTH = 0x0400;
        /// The sender has checked its disk, and uses all of it.
        GROWTH_FOLLOWED = 0x0800;
        /// The sender could not check its disk, or cannot use its new space.
        GROWTH_FAILED = 0x1000;
        /// The sender's disk has no volatile cache. This is only a hint. Only sent to Plinth.
        NO_VOLATILE_CACHE = 0x2000;
        /// The sender accepts requests for 512-byte sectors, whatever its disk's sector size. Only sent to Plinth.
        ANY_SECTOR_SIZE = 0x4000;
    }
}

/// The sizes of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// The size of the disk's data area, or 0 if the sender is diskless.
    pub disk: Sector,
    /// The user's size limit, or 0 for none.
    pub user_limit: Sector,
    /// The device's current size. 0 asks the peer to send its sizes.
    pub current: Sector,
    /// The largest request that the disk accepts, in bytes.
    pub max_request: u32,
    /// Sent as 0 and not used.
    pub queue_order: u16,
    /// The flags.
    pub flags: SizesFlags,
    /// The disk's queue limits, if the feature WSAME was negotiated.
    pub limits: QueueLimits,
}

/// The limits of a disk's queue. A diskless node adopts its peer's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueLimits {
    /// The physical block size in bytes.
    pub physical_block: u32,
    /// The logical block size in bytes.
    pub logical_block: u32,
    /// The alignment offset: the number of bytes by which the first physical block precedes the first logical block.
    pub alignment: u32,
    /// The smallest efficient request size in bytes.
    pub io_min: u32,
    /// The optimal request size in bytes, or 0 for any.
    pub io_opt: u32,
    /// The disk supports discard.
    pub discard: bool,
    /// Discarded blocks read as zeroes.
    pub discard_zeroes: bool,
    /// The disk supports WSAME.
    pub write_same: bool,
}

impl ProtocolSettings {
    pub(super) fn decode(reader: &mut FieldReader<'_>, format: &WireFormat) -> Result<Self, WireError> {
        let numbers =
            [reader.u32()?, reader.u32()?, reader.u32()?, reader.u32()?, reader.u32()?, reader.u32()?];
        let [protocol, sb0, sb1, sb2, flags, two_primaries] = numbers;

        let integrity = if format.version.get() >= INTEGRITY {
            decode_trailing_name(reader, "data-integrity-alg")?
        } else {
            None
        };

        Ok(ProtocolSettings {
            protocol: Protocol::from_code(protocol)
                .ok_or_else(|| reader.invalid_field("protocol", protocol, "1 to 3 (A, B, C)"))?,
            after_sb_0pri: AfterSb0pri::from_code(sb0)
                .ok_or_else(|| reader.invalid_field("after-sb-0pri", sb0, "0 to 6"))?,
            after_sb_1pri: AfterSb1pri::from_code(sb1)
                .ok_or_else(|| reader.invalid_field("after-sb-1pri", sb1, "0 or 7 to 10"))?,
            after_sb_2pri: AfterSb2pri::from_code(sb2)
                .ok_or_else(|| reader.invalid_field("after-sb-2pri", sb2, "0, 9 or 10"))?,
            flags: ConnectFlags::from_bits(flags),
            two_primaries: decode_bool(reader, "allow-two-primaries", two_primaries)?,
            integrity: integrity.unwrap_or(AlgorithmName::NONE),
        })
    }

    pub(super) fn encode(&self, format: &WireFormat, out: &mut PacketHead) {
        out.u32(self.protocol.code());
        out.u32(self.after_sb_0pri.code());
        out.u32(self.after_sb_1pri.code());
        out.u32(self.after_sb_2pri.code());
        out.u32(self.flags.bits());
        out.u32(u32::from(self.two_primaries));

        if format.version.get() >= INTEGRITY {
            out.put(self.integrity.terminated());
        }
    }
}

fn decode_bool(reader: &FieldReader<'_>, field: &'static str, value: u32) -> Result<bool, WireError> {
    match value {
        0 | 1 => Ok(value == 1),
        _ => Err(reader.invalid_field(field, value, "0 or 1")),
    }
}

/// Decodes a name that fills the rest of the packet.
fn decode_trailing_name(
    reader: &mut FieldReader<'_>,
    field: &'static str,
) -> Result<Option<AlgorithmName>, WireError> {
    let bytes = reader.rest();
    let first = bytes.first().copied().unwrap_or_default();
    let name = AlgorithmName::decode(bytes);
    name.map(Some).ok_or_else(|| {
        reader.invalid_field(field, first, "up to 63 printable characters and a NUL terminator")
    })
}

/// Decodes a name in a 64-byte field.
fn decode_name_field(reader: &mut FieldReader<'_>, field: &'static str) -> Result<AlgorithmName, WireError> {
    let bytes: [u8; NAME_BYTES_MAX] = reader.array()?;
    let name = AlgorithmName::decode(&bytes);
    name.ok_or_else(|| {
        reader.invalid_field(field, bytes[0], "up to 63 printable characters and a NUL terminator")
    })
}

impl SyncParam {
    pub(super) fn decode(reader: &mut FieldReader<'_>, format: &WireFormat) -> Result<Self, WireError> {
        let version = format.version.get();
        let mut param = SyncParam {
            resync_rate: reader.u32()?,
            verify: AlgorithmName::NONE,
            csums: AlgorithmName::NONE,
            controller: ResyncController::default(),
        };

        if version == 88 {
            param.verify = decode_trailing_name(reader, "verify-alg")?.unwrap_or(AlgorithmName::NONE);
        }

        if version >= SYNC_PARAM89 {
            param.verify = decode_name_field(reader, "verify-alg")?;
            param.csums = decode_name_field(reader, "csums-alg")?;
        }

        if version >= BIG_HEADER {
            param.controller = ResyncController {
                plan_ahead: reader.u32()?,
                delay_target: reader.u32()?,
                fill_target: reader.u32()?,
                max_rate: reader.u32()?,
            };
        }

        Ok(param)
    }

    pub(super) fn encode(&self, format: &WireFormat, out: &mut PacketHead) {
        let version = format.version.get();
        out.u32(self.resync_rate);

        if version == 88 {
            out.put(self.verify.terminated());
        }

        if version >= SYNC_PARAM89 {
            out.put(self.verify.field());
            out.put(self.csums.field());
        }

        if version >= BIG_HEADER {
            let ResyncController { plan_ahead, delay_target, fill_target, max_rate } = self.controller;
            for n in [plan_ahead, delay_target, fill_target, max_rate] {
                out.u32(n);
            }
        }
    }
}

fn decode_size(reader: &mut FieldReader<'_>, field: &'static str) -> Result<Sector, WireError> {
    let sectors = reader.u64()?;
    Sector::new(sectors)
        .ok_or_else(|| reader.invalid_field(field, sectors, "a sector count of at most 1 PiB"))
}

impl Sizes {
    pub(super) fn decode(reader: &mut FieldReader<'_>, format: &WireFormat) -> Result<Self, WireError> {
        Ok(Sizes {
            disk: decode_size(reader, "disk size")?,
            user_limit: decode_size(reader, "user size limit")?,
            current: decode_size(reader, "device size")?,
            max_request: reader.u32()?,
            queue_order: reader.u16()?,
            flags: SizesFlags::from_bits(reader.u16()?),
            limits: if format.features.has(Features::WSAME) {
                QueueLimits::decode(reader)?
            } else {
                QueueLimits::default()
            },
        })
    }

    pub(super) fn encode(&self, format: &WireFormat, out: &mut PacketHead) {
        for size in [self.disk, self.user_limit, self.current] {
            out.u64(size.get());
        }

        out.u32(self.max_request.min(format.request_bytes_max()));
        out.u16(self.queue_order);
        out.u16(self.flags.bits());

        if format.features.has(Features::WSAME) {
            self.limits.encode(out);
        }
    }
}

impl QueueLimits {
    fn decode(reader: &mut FieldReader<'_>) -> Result<Self, WireError> {
        let numbers = [reader.u32()?, reader.u32()?, reader.u32()?, reader.u32()?, reader.u32()?];
        let [physical_block, logical_block, alignment, io_min, io_opt] = numbers;
        let [discard, discard_zeroes, write_same, _] = reader.array()?.map(|byte: u8| byte != 0);
        Ok(QueueLimits {
            physical_block,
            logical_block,
            alignment,
            io_min,
            io_opt,
            discard,
            discard_zeroes,
            write_same,
        })
    }

    fn encode(&self, out: &mut PacketHead) {
        let numbers = [self.physical_block, self.logical_block, self.alignment, self.io_min, self.io_opt];
        for n in numbers {
            out.u32(n);
        }

        out.put(&[self.discard, self.discard_zeroes, self.write_same, false].map(u8::from));
    }
}

impl Uuids {
    pub(super) fn decode(reader: &mut FieldReader<'_>) -> Result<Self, WireError> {
        Ok(Uuids {
            current: Uuid(reader.u64()?),
            bitmap: Uuid(reader.u64()?),
            history: [Uuid(reader.u64()?), Uuid(reader.u64()?)],
            bits_set: reader.u64()?,
            flags: UuidFlags::from_bits(reader.u64()?),
        })
    }

    pub(super) fn encode(&self, out: &mut PacketHead) {
        for id in [self.current, self.bitmap, self.history[0], self.history[1]] {
            out.u64(id.0);
        }

        out.u64(self.bits_set);
        out.u64(self.flags.bits());
    }
}
