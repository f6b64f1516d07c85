//! FUSE_INIT, the first request, which negotiates capabilities.

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::TRANSFER_BYTES_MAX;

/// The major protocol version, which has never changed.
const MAJOR: u32 = 7;
/// The newest supported minor version. Minor versions append fields to structs.
pub(super) const MINOR: u32 = 40;
/// The oldest supported minor version (Linux 4.20). Older versions lack FUSE_INIT's `max_pages`, and their fixed limit of 32
/// pages per request is too low.
const MINOR_MIN: u32 = 28;

/// Optional features that a file system can request, in addition to those that this server always requests.
pub mod feature {
    /// The file system implements fcntl(2) locks.
    pub const POSIX_LOCKS: u64 = 1 << 1;
    /// Files can be looked up by node ID, through `.` and `..`, so that NFS can export them.
    pub const EXPORT_SUPPORT: u64 = 1 << 4;
    /// The file system applies the umask itself.
    pub const DONT_MASK: u64 = 1 << 6;
    /// The file system implements flock(2) locks.
    pub const FLOCK_LOCKS: u64 = 1 << 10;
    /// A read revalidates the attributes, and invalidates the cached pages if the time or size has changed.
    pub const AUTO_INVAL_DATA: u64 = 1 << 12;
    /// Directory entries include their lookup results.
    pub const READDIRPLUS: u64 = 1 << 13;
    /// READDIRPLUS is used only if the caller appears to need the attributes.
    pub const READDIRPLUS_AUTO: u64 = 1 << 14;
    /// Lookups and reads of one directory may run in parallel.
    pub const PARALLEL_DIROPS: u64 = 1 << 18;
    /// The kernel enforces ACLs, which are stored as extended attributes.
    pub const POSIX_ACL: u64 = 1 << 20;
    /// The kernel caches the targets of symbolic links.
    pub const CACHE_SYMLINKS: u64 = 1 << 23;
    /// Files that bypass the page cache can still be mapped with MAP_SHARED (Linux 6.6).
    pub const DIRECT_IO_ALLOW_MMAP: u64 = 1 << 36;
    /// The kernel does not query a file's privileges on each write. Either the file system clears them itself, or its files are
    /// never executed.
    pub const HANDLE_KILLPRIV_V2: u64 = 1 << 28;
    /// The kernel sends SYNCFS for sync(2) and syncfs(2) (FUSE_HAS_SYNCFS, protocol 7.47).
    pub const SYNCFS: u64 = 1 << 43;
}

/// Several reads may be in flight concurrently.
const ASYNC_READ: u64 = 1 << 0;
const BIG_WRITES: u64 = 1 << 5;
/// Direct I/O submits its requests without waiting for each one.
const ASYNC_DIO: u64 = 1 << 15;
const MAX_PAGES: u64 = 1 << 22;
const INIT_EXT: u64 = 1 << 30;
const HAS_RESEND: u64 = 1 << 39;

const WANTED_FLAGS: u64 = ASYNC_READ | BIG_WRITES | ASYNC_DIO | MAX_PAGES | INIT_EXT | HAS_RESEND;
const REQUIRED_FLAGS: u64 = BIG_WRITES | ASYNC_DIO | MAX_PAGES;

#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct InitIn {
    major: u32,
    minor: u32,
    max_readahead: u32,
    flags: u32,
    flags2: u32,
    unused: u32,
}

/// The version and capabilities that the kernel offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KernelOffer {
    major: u32,
    minor: u32,
    readahead: u32,
    flags: u64,
}

/// The reply to FUSE_INIT.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct InitOut {
    major: u32,
    pub(super) minor: u32,
    max_readahead: u32,
    pub(super) flags: u32,
    max_background: u16,
    congestion_threshold: u16,
    max_write: u32,
    time_gran: u32,
    max_pages: u16,
    map_alignment: u16,
    pub(super) flags2: u32,
    unused: [u32; 7],
}

const _: () = assert!(size_of::<InitOut>() == 64);

impl KernelOffer {
    pub(super) fn read(arguments: &[u8]) -> Option<KernelOffer> {
        // Kernels before 5.17 send no second flags word, so missing bytes count as zero.
        let mut bytes = [0; size_of::<InitIn>()];
        let len = arguments.len().min(bytes.len());
        bytes[..len].copy_from_slice(&arguments[..len]);

        let init = InitIn::read_from_bytes(&bytes).ok().filter(|_| len >= 16)?;
        let flags = u64::from(init.flags) | u64::from(init.flags2) << 32;
        Some(KernelOffer { major: init.major, minor: init.minor, readahead: init.max_readahead, flags })
    }

    /// Encodes the offer for the next daemon, because the kernel sends it only once.
    pub fn to_words(&self) -> [u64; 4] {
        [self.major.into(), self.minor.into(), self.readahead.into(), self.flags]
    }

    /// The reverse of [`KernelOffer::to_words`].
    pub fn from_words([major, minor, readahead, flags]: [u64; 4]) -> KernelOffer {
        KernelOffer { major: major as u32, minor: minor as u32, readahead: readahead as u32, flags }
    }

    /// Whether the kernel can resend requests on demand (Linux 6.9).
    pub fn resends(&self) -> bool {
        self.flags & HAS_RESEND != 0
    }

    /// Whether the kernel sends SYNCFS to `fuseblk` mounts. Linux 6.18 added both this and protocol 7.45.
    pub(crate) fn syncs_block_mounts(&self) -> bool {
        self.minor >= 45
    }

    /// Whether the kernel offers all of these [`feature`] flags.
    pub fn has(&self, features: u64) -> bool {
        self.flags & features == features
    }

    /// Builds the reply, which allows `background` requests in flight and enables the supported subset of `features`. Returns
    /// `None` if the kernel is too old.
    pub fn negotiate(&self, background: u16, features: u64) -> Option<InitOut> {
        if self.major != MAJOR || self.minor < MINOR_MIN || !self.has(REQUIRED_FLAGS) {
            return None;
        }

        let flags = self.flags & (WANTED_FLAGS | features);
        Some(InitOut {
            major: MAJOR,
            minor: MINOR.min(self.minor),
            max_readahead: self.readahead,
            flags: flags as u32,
            max_background: background,
            congestion_threshold: background,
            max_write: TRANSFER_BYTES_MAX as u32,
            time_gran: 1,
            max_pages: (TRANSFER_BYTES_MAX / 4096) as u16,
            map_alignment: 0,
            flags2: (flags >> 32) as u32,
            unused: [0; 7],
        })
    }
}
