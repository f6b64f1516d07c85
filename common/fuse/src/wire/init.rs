//! The first request: what both ends can do.

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::TRANSFER_BYTES_MAX;

/// The protocol that is spoken. The major number never moved; minors add fields at the ends of structs.
const MAJOR: u32 = 7;
pub(super) const MINOR: u32 = 40;
/// Older ones lack FUSE_INIT's `max_pages`, and 32 pages a request are few: Linux 4.20.
const MINOR_MIN: u32 = 28;

/// What a file system may want of the kernel beyond what every one gets here.
pub mod feature {
    /// fcntl(2)'s locks are the file system's.
    pub const POSIX_LOCKS: u64 = 1 << 1;
    /// Files are found by their numbers, through `.` and `..`: NFS can export them.
    pub const EXPORT_SUPPORT: u64 = 1 << 4;
    /// The file system applies the umask itself.
    pub const DONT_MASK: u64 = 1 << 6;
    /// flock(2)'s locks are the file system's.
    pub const FLOCK_LOCKS: u64 = 1 << 10;
    /// A read looks whether the attributes still hold; with another time or size, the pages are forgotten.
    pub const AUTO_INVAL_DATA: u64 = 1 << 12;
    /// Entries of a folder come with what a lookup would say.
    pub const READDIRPLUS: u64 = 1 << 13;
    /// Only where somebody seems to want that.
    pub const READDIRPLUS_AUTO: u64 = 1 << 14;
    /// Lookups and reads of a folder side by side.
    pub const PARALLEL_DIROPS: u64 = 1 << 18;
    /// The kernel goes by ACLs, which are extended attributes.
    pub const POSIX_ACL: u64 = 1 << 20;
    /// Targets of symbolic links are kept.
    pub const CACHE_SYMLINKS: u64 = 1 << 23;
    /// Files that bypass the page cache can still be mapped with MAP_SHARED (Linux 6.6).
    pub const DIRECT_IO_ALLOW_MMAP: u64 = 1 << 36;
    /// No question about a file's privileges with each write: the file system takes them away itself, or nobody runs its files.
    pub const HANDLE_KILLPRIV_V2: u64 = 1 << 28;
}

/// Reads may be in flight together.
const ASYNC_READ: u64 = 1 << 0;
const BIG_WRITES: u64 = 1 << 5;
/// Direct IO does not wait for each of its requests.
const ASYNC_DIO: u64 = 1 << 15;
const MAX_PAGES: u64 = 1 << 22;
const INIT_EXT: u64 = 1 << 30;
const HAS_RESEND: u64 = 1 << 39;

const WANTED: u64 = ASYNC_READ | BIG_WRITES | ASYNC_DIO | MAX_PAGES | INIT_EXT | HAS_RESEND;
const NEEDED: u64 = BIG_WRITES | ASYNC_DIO | MAX_PAGES;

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

/// What the kernel offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offer {
    major: u32,
    minor: u32,
    readahead: u32,
    flags: u64,
}

/// The answer.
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

impl Offer {
    pub(super) fn read(arguments: &[u8]) -> Option<Offer> {
        // Kernels before 5.17 send no second word of flags: what is missing is zero.
        let mut bytes = [0; size_of::<InitIn>()];
        let there = arguments.len().min(bytes.len());
        bytes[..there].copy_from_slice(&arguments[..there]);
        let init = InitIn::read_from_bytes(&bytes).ok().filter(|_| there >= 16)?;
        let flags = u64::from(init.flags) | u64::from(init.flags2) << 32;
        Some(Offer { major: init.major, minor: init.minor, readahead: init.max_readahead, flags })
    }

    /// Whether the kernel sends requests again when it is asked to (Linux 6.9).
    pub fn resends(&self) -> bool {
        self.flags & HAS_RESEND != 0
    }

    /// Whether it has all of these [`feature`]s.
    pub fn has(&self, features: u64) -> bool {
        self.flags & features == features
    }

    /// The answer, with at most `background` requests in flight and what there is of `features`; none where the kernel is too old.
    pub fn answer(&self, background: u16, features: u64) -> Option<InitOut> {
        if self.major != MAJOR || self.minor < MINOR_MIN || !self.has(NEEDED) {
            return None;
        }
        let flags = self.flags & (WANTED | features);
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
