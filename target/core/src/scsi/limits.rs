//! Per-command limits. VPD page B0h reports the same values.

/// Maximum blocks per COMPARE AND WRITE: the largest value of its field.
pub(crate) const COMPARE_AND_WRITE_BLOCKS_MAX: u8 = 255;
/// Maximum blocks per UNMAP, across all descriptors.
pub(crate) const UNMAP_BLOCKS_MAX: u32 = 1024 * 1024;
/// Maximum block descriptors per UNMAP.
pub(crate) const UNMAP_DESCRIPTORS_MAX: u32 = 256;
/// Maximum blocks per WRITE ATOMIC.
pub(crate) const ATOMIC_BLOCKS_MAX: u32 = 256;
/// The write rate limit of a sanitize operation, which may run for hours on a disk that others also use.
pub(crate) const SANITIZE_BYTES_PER_SECOND_MAX: u64 = 40 << 20;
/// Maximum size of a parameter list, for all commands except those that transfer blocks.
pub(crate) const PARAMETER_BYTES_MAX: usize = 8192;
/// Maximum LBA status descriptors per reply.
pub(crate) const LBA_STATUS_DESCRIPTORS_MAX: usize = 1024;

/// Maximum blocks per WRITE SAME: the largest count of WRITE SAME(10).
pub(crate) const WRITE_SAME_BLOCKS_MAX: u64 = 65535;
