//! The structures and constants of include/uapi/linux/ublk_cmd.h. All fields are in the host's byte order.

use block::{Features, Geometry, Op};

/// The number of requests that the kernel can have outstanding. A device has one queue.
pub const QUEUE_DEPTH: u16 = 128;
/// The maximum size of a read or write. Together with [`QUEUE_DEPTH`], it limits the memory of a device's requests.
const TRANSFER_BYTES_MAX: u32 = 1 << 20;
const DISCARD_BYTES_MAX: u32 = 1 << 30;
const SECTOR_BYTES: u32 = 512;
/// Larger physical blocks are not reported, because mkfs would use them as the sector size.
const PHYSICAL_BLOCK_BYTES_MAX: u32 = 4096;

/// The index with which ADD_DEV requests any free device.
pub const ANY_INDEX: u32 = u32::MAX;
/// UBLK_IO_RES_ABORT: the kernel sends no more requests for this tag.
pub const RESULT_ABORT: i32 = -libc::ENODEV;

/// UBLK_U_IO_FETCH_REQ.
pub const IO_FETCH: u32 = 0xc010_7520;
/// UBLK_U_IO_COMMIT_AND_FETCH_REQ.
pub const IO_COMMIT_AND_FETCH: u32 = 0xc010_7521;

const F_USER_RECOVERY: u64 = 1 << 3;
const F_USER_RECOVERY_REISSUE: u64 = 1 << 4;
const F_USER_COPY: u64 = 1 << 7;
/// The features that every device needs.
const REQUIRED_FLAGS: u64 = F_USER_RECOVERY | F_USER_RECOVERY_REISSUE | F_USER_COPY;

/// UBLK_U_CMD_*.
#[derive(Clone, Copy, Debug)]
#[repr(u32)]
pub enum ControlOp {
    GetInfo = 0x8020_7502,
    Add = 0xc020_7504,
    Start = 0xc020_7506,
    Stop = 0xc020_7507,
    SetParams = 0xc020_7508,
    StartRecovery = 0xc020_7510,
    EndRecovery = 0xc020_7511,
    DeleteAsync = 0x8020_7514,
    /// Since Linux 6.16. Older kernels reply EOPNOTSUPP.
    UpdateSize = 0xc020_7515,
}

/// The size of the buffer of a control command. Every structure fits.
pub const CONTROL_BUFFER_BYTES: usize = 64;
pub type ControlBuffer = [u8; CONTROL_BUFFER_BYTES];

fn put<const N: usize>(bytes: &mut [u8], at: usize, value: [u8; N]) {
    bytes[at..at + N].copy_from_slice(&value);
}

fn get<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    std::array::from_fn(|i| bytes[at + i])
}

/// Encodes `struct ublksrv_ctrl_cmd`. `address` is that of a [`ControlBuffer`].
pub fn control_command(index: u32, address: u64, data: u64) -> [u8; 80] {
    let mut bytes = [0; 80];
    put(&mut bytes, 0, index.to_ne_bytes());

    // The command is not for a queue.
    put(&mut bytes, 4, u16::MAX.to_ne_bytes());
    put(&mut bytes, 6, (CONTROL_BUFFER_BYTES as u16).to_ne_bytes());
    put(&mut bytes, 8, address.to_ne_bytes());
    put(&mut bytes, 16, data.to_ne_bytes());
    bytes
}

/// Encodes `struct ublksrv_io_cmd`.
pub fn io_command(tag: u16, result: i32) -> [u8; 16] {
    let mut bytes = [0; 16];
    put(&mut bytes, 2, tag.to_ne_bytes());
    put(&mut bytes, 4, result.to_ne_bytes());
    bytes
}

/// The offset in /dev/ublkcN at which the data of the request `tag` is read or written (UBLK_F_USER_COPY).
pub fn payload_offset(tag: u16) -> u64 {
    0x8000_0000 + (u64::from(tag) << 25)
}

/// The fields of `struct ublksrv_ctrl_dev_info` that Plinth uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceInfo {
    /// The N of /dev/ublkbN.
    pub index: u32,
    /// Identifies the attachment. The kernel stores this value in `ublksrv_flags`, and does not interpret it.
    pub owner: u64,
    /// Whether the kernel has accepted the features that every device needs.
    pub has_required_features: bool,
}

impl DeviceInfo {
    /// Encodes the request for a new device.
    pub fn request(owner: u64) -> ControlBuffer {
        let mut bytes = [0; CONTROL_BUFFER_BYTES];
        put(&mut bytes, 0, 1u16.to_ne_bytes());
        put(&mut bytes, 2, QUEUE_DEPTH.to_ne_bytes());
        put(&mut bytes, 8, TRANSFER_BYTES_MAX.to_ne_bytes());
        put(&mut bytes, 12, ANY_INDEX.to_ne_bytes());
        put(&mut bytes, 24, REQUIRED_FLAGS.to_ne_bytes());
        put(&mut bytes, 32, owner.to_ne_bytes());
        bytes
    }

    /// Decodes the kernel's reply.
    pub fn parse(bytes: &ControlBuffer) -> DeviceInfo {
        DeviceInfo {
            index: u32::from_ne_bytes(get(bytes, 12)),
            owner: u64::from_ne_bytes(get(bytes, 32)),
            has_required_features: u64::from_ne_bytes(get(bytes, 24)) & REQUIRED_FLAGS == REQUIRED_FLAGS,
        }
    }
}

/// Encodes `struct ublk_params` up to the end of its discard parameters.
pub fn device_params(geometry: &Geometry, features: Features, write_zeroes_bytes_max: u32) -> ControlBuffer {
    const PARAMS_BYTES: u32 = 60;
    const TYPES_BASIC_AND_DISCARD: u32 = 0b11;
    const READ_ONLY: u32 = 1 << 0;
    const ROTATIONAL: u32 = 1 << 1;
    const VOLATILE_CACHE: u32 = 1 << 2;
    const FUA: u32 = 1 << 3;

    let flag_if = |wanted, flag| if wanted { flag } else { 0 };

    // Always request flushes, because a flush also reports writes that a lower layer has lost.
    let attributes = VOLATILE_CACHE
        | FUA
        | flag_if(features.read_only, READ_ONLY)
        | flag_if(features.rotational, ROTATIONAL);

    let logical = geometry.logical_block_bytes;
    let physical = geometry.physical_block_bytes.min(PHYSICAL_BLOCK_BYTES_MAX).max(logical);
    let optimal =
        Some(geometry.optimal_io_bytes).filter(|bytes| bytes.is_power_of_two()).unwrap_or(0).max(physical);
    let mut bytes = [0; CONTROL_BUFFER_BYTES];

    put(&mut bytes, 0, PARAMS_BYTES.to_ne_bytes());
    put(&mut bytes, 4, TYPES_BASIC_AND_DISCARD.to_ne_bytes());
    put(&mut bytes, 8, attributes.to_ne_bytes());
    put(&mut bytes, 12, [logical, physical, optimal, physical].map(|size| size.trailing_zeros() as u8));
    put(&mut bytes, 16, (TRANSFER_BYTES_MAX / SECTOR_BYTES).to_ne_bytes());
    put(&mut bytes, 24, sectors(geometry).to_ne_bytes());
    put(&mut bytes, 44, geometry.discard_granularity_bytes.max(logical).to_ne_bytes());
    put(&mut bytes, 48, flag_if(features.discard, DISCARD_BYTES_MAX / SECTOR_BYTES).to_ne_bytes());
    put(&mut bytes, 52, (write_zeroes_bytes_max / SECTOR_BYTES).to_ne_bytes());

    // The driver supports only one range per discard.
    put(&mut bytes, 56, 1u16.to_ne_bytes());
    bytes
}

/// The size of a device in the kernel's sectors.
pub fn sectors(geometry: &Geometry) -> u64 {
    geometry.size_bytes / u64::from(SECTOR_BYTES)
}

/// The size of `struct ublksrv_io_desc`.
pub const DESCRIPTOR_BYTES: usize = 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KernelRequest {
    pub op: Op,
    /// The offset in bytes.
    pub offset: u64,
    /// The length in bytes.
    pub len: u64,
}

impl KernelRequest {
    /// Decodes `struct ublksrv_io_desc`. The error is the errno with which the request must fail.
    pub fn parse(bytes: &[u8; DESCRIPTOR_BYTES]) -> Result<KernelRequest, i32> {
        const FUA: u32 = 1 << 13;
        const NOUNMAP: u32 = 1 << 15;

        let op_flags = u32::from_ne_bytes(get(bytes, 0));
        let op = match op_flags & 0xff {
            0 => Op::Read,
            1 => Op::Write { fua: op_flags & FUA != 0 },
            // The range of a flush is undefined.
            2 => return Ok(KernelRequest { op: Op::Flush, offset: 0, len: 0 }),
            3 => Op::Discard,
            5 => Op::WriteZeroes { unmap: op_flags & NOUNMAP == 0 },
            _ => return Err(libc::EOPNOTSUPP),
        };

        let len = u64::from(u32::from_ne_bytes(get(bytes, 4))) * u64::from(SECTOR_BYTES);
        if matches!(op, Op::Read | Op::Write { .. }) && len > u64::from(TRANSFER_BYTES_MAX) {
            return Err(libc::EINVAL);
        }

        let offset =
            u64::from_ne_bytes(get(bytes, 8)).checked_mul(SECTOR_BYTES.into()).ok_or(libc::EINVAL)?;
        Ok(KernelRequest { op, offset, len })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(op_flags: u32, sectors: u32, start: u64) -> Result<(Op, u64, u64), i32> {
        let bytes =
            [&op_flags.to_ne_bytes()[..], &sectors.to_ne_bytes(), &start.to_ne_bytes(), &[0; 8]].concat();
        KernelRequest::parse(&bytes.try_into().unwrap()).map(|r| (r.op, r.offset, r.len))
    }

    #[test]
    fn descriptors_are_decoded_with_their_flags() {
        assert_eq!(parse(0x800, 8, 2), Ok((Op::Read, 1024, 4096)));
        assert_eq!(parse(1, 1, 0), Ok((Op::Write { fua: false }, 0, 512)));
        assert_eq!(parse(0x2001, 2048, 0), Ok((Op::Write { fua: true }, 0, 1 << 20)));
        assert_eq!(parse(2, 0, u64::MAX), Ok((Op::Flush, 0, 0)));
        assert_eq!(parse(3, 1 << 23, 8), Ok((Op::Discard, 4096, 1 << 32)));
        assert_eq!(parse(5, 8, 0), Ok((Op::WriteZeroes { unmap: true }, 0, 4096)));
        assert_eq!(parse(0x8005, 8, 0), Ok((Op::WriteZeroes { unmap: false }, 0, 4096)));
    }

    #[test]
    fn unknown_and_oversized_requests_are_rejected() {
        assert_eq!(parse(13, 8, 0), Err(libc::EOPNOTSUPP));
        assert_eq!(parse(0, 2049, 0), Err(libc::EINVAL));
        assert_eq!(parse(0, 8, u64::MAX), Err(libc::EINVAL));
    }

    #[test]
    fn params_describe_the_device() {
        let geometry = Geometry {
            size_bytes: 3 << 40,
            logical_block_bytes: 512,
            physical_block_bytes: 65536,
            optimal_io_bytes: 3 << 16,
            discard_granularity_bytes: 0,
        };

        let word = |bytes: &ControlBuffer, at| u32::from_ne_bytes(get(bytes, at));
        let bytes = device_params(&geometry, Features { read_only: true, ..Features::default() }, 1 << 20);
        assert_eq!(bytes[12..16], [9, 12, 12, 12]);
        assert_eq!(u64::from_ne_bytes(get(&bytes, 24)), 3 << 31);
        assert_eq!([8, 44, 48, 52].map(|at| word(&bytes, at)), [0b1101, 512, 0, 2048]);

        let bytes = device_params(&geometry, Features { discard: true, ..Features::default() }, 1 << 20);
        assert_eq!([8, 48].map(|at| word(&bytes, at)), [0b1100, 1 << 21]);
    }

    #[test]
    fn feature_that_the_kernel_clears_is_noticed() {
        let mut bytes = DeviceInfo::request(7);
        assert_eq!(
            DeviceInfo::parse(&bytes),
            DeviceInfo { index: ANY_INDEX, owner: 7, has_required_features: true }
        );

        put(&mut bytes, 24, (F_USER_RECOVERY | F_USER_COPY).to_ne_bytes());
        assert!(!DeviceInfo::parse(&bytes).has_required_features);
    }
}
