//! The wire format of replies to the kernel.

use std::time::Duration;

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::Lock;

/// The header of every reply.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct OutHeader {
    len: u32,
    error: i32,
    unique: u64,
}

impl OutHeader {
    /// A successful reply to `unique`, followed by `payload` bytes.
    pub fn ok(unique: u64, payload: usize) -> Self {
        OutHeader { len: (size_of::<OutHeader>() + payload) as u32, error: 0, unique }
    }

    /// An error reply with `errno`.
    pub fn error(unique: u64, errno: i32) -> Self {
        OutHeader { len: size_of::<OutHeader>() as u32, error: -errno, unique }
    }

    /// Invalidates a node's cached state, as described by the following `payload` bytes (FUSE_NOTIFY_INVAL_INODE).
    pub(crate) fn invalidate_inode(payload: usize) -> Self {
        OutHeader { error: 2, ..OutHeader::ok(0, payload) }
    }

    /// Invalidates a directory entry (FUSE_NOTIFY_INVAL_ENTRY).
    pub(crate) fn inval_entry(payload: usize) -> Self {
        OutHeader { error: 3, ..OutHeader::ok(0, payload) }
    }

    /// Stores data in a node's page cache (FUSE_NOTIFY_STORE).
    pub(crate) fn store(payload: usize) -> Self {
        OutHeader { error: 4, ..OutHeader::ok(0, payload) }
    }

    /// Asks the kernel to resend the requests that were read but not answered (FUSE_NOTIFY_RESEND).
    pub fn resend() -> Self {
        OutHeader { len: size_of::<OutHeader>() as u32, error: 7, unique: 0 }
    }
}

/// A node's attributes, as in stat(2).
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
#[expect(missing_docs, reason = "the fields of stat(2); times are split into seconds and nanoseconds")]
pub struct Attributes {
    pub ino: u64,
    pub size: u64,
    /// The allocated size in 512-byte blocks.
    pub blocks: u64,
    pub atime: u64,
    pub mtime: u64,
    pub ctime: u64,
    pub atimensec: u32,
    pub mtimensec: u32,
    pub ctimensec: u32,
    pub mode: u32,
    pub nlink: u32,
    pub uid: u32,
    pub gid: u32,
    pub rdev: u32,
    pub blksize: u32,
    /// FUSE_ATTR_*.
    pub flags: u32,
}

/// The result of a lookup.
#[derive(Clone, Copy, Debug, Default)]
pub struct Entry {
    /// The node ID, which the kernel uses until it forgets the node. An ID of 0 marks a negative entry, which the kernel may cache.
    pub node: u64,
    /// The node's generation. The pair of node ID and generation is never reused for another file.
    pub generation: u64,
    /// The node's attributes.
    pub attributes: Attributes,
    /// How long the kernel may cache the entry.
    pub valid: Duration,
    /// How long the kernel may cache the name, if that differs from `valid`.
    pub name_valid: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(crate) struct AttrOut {
    valid: u64,
    valid_nsec: u32,
    dummy: u32,
    attributes: Attributes,
}

impl AttrOut {
    pub fn new(attributes: &Attributes, valid: Duration) -> AttrOut {
        AttrOut {
            valid: valid.as_secs(),
            valid_nsec: valid.subsec_nanos(),
            dummy: 0,
            attributes: *attributes,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(crate) struct EntryOut {
    node: u64,
    generation: u64,
    entry_valid: u64,
    attr_valid: u64,
    entry_valid_nsec: u32,
    attr_valid_nsec: u32,
    attributes: Attributes,
}

impl From<&Entry> for EntryOut {
    fn from(e: &Entry) -> EntryOut {
        let seconds = e.valid.as_secs();
        let nanos = e.valid.subsec_nanos();
        EntryOut {
            node: e.node,
            generation: e.generation,
            entry_valid: e.name_valid.map_or(seconds, |valid| valid.as_secs()),
            attr_valid: seconds,
            entry_valid_nsec: e.name_valid.map_or(nanos, |valid| valid.subsec_nanos()),
            attr_valid_nsec: nanos,
            attributes: e.attributes,
        }
    }
}

/// An open file or directory.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct OpenOut {
    /// The handle that the kernel passes in later requests.
    pub handle: u64,
    /// Flags such as [`OpenOut::DIRECT_IO`].
    pub flags: u32,
    /// The ID of a backing file that the kernel reads directly (passthrough).
    pub backing: u32,
}

impl OpenOut {
    /// Bypass the page cache.
    pub const DIRECT_IO: u32 = 1 << 0;
    /// The file's cached pages are still valid.
    pub const KEEP_CACHE: u32 = 1 << 1;
    /// Closing the file needs no flush.
    pub const NOFLUSH: u32 = 1 << 5;
    /// Direct writes may run in parallel.
    pub const PARALLEL_DIRECT_WRITES: u32 = 1 << 6;
}

#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(crate) struct CreateOut {
    pub entry: EntryOut,
    pub opened: OpenOut,
}

/// A byte count: the bytes written, or the size of an extended attribute.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(crate) struct SizeOut {
    pub size: u32,
    pub padding: u32,
}

#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(crate) struct LockOut {
    start: u64,
    end: u64,
    kind: u32,
    pid: u32,
}

impl From<&Lock> for LockOut {
    fn from(lock: &Lock) -> LockOut {
        LockOut { start: lock.start, end: lock.end, kind: lock.kind, pid: lock.pid }
    }
}

/// File system statistics, as in statfs(2).
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
#[expect(missing_docs, reason = "the fields of statfs(2)")]
pub struct StatfsOut {
    /// The total size in units of `frsize`.
    pub blocks: u64,
    pub bfree: u64,
    pub bavail: u64,
    pub files: u64,
    pub ffree: u64,
    pub bsize: u32,
    pub namelen: u32,
    pub frsize: u32,
    /// Reserved.
    pub unused: [u32; 7],
}

/// A buffer of directory entries, limited to the size that the kernel requested.
#[derive(Debug)]
pub struct DirentBuffer {
    bytes: Vec<u8>,
    limit: usize,
    plus: bool,
}

#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct DirentOut {
    ino: u64,
    next: u64,
    name_len: u32,
    kind: u32,
}

impl DirentBuffer {
    /// Creates an empty buffer for a READDIR of `limit` bytes, or for a READDIRPLUS if `plus` is set.
    pub fn new(limit: u32, plus: bool) -> DirentBuffer {
        DirentBuffer { bytes: Vec::new(), limit: limit as usize, plus }
    }

    /// Adds the entry `name`. `next` is the offset at which the kernel continues reading after this entry. Returns false if the entry
    /// does not fit. With `plus`, the entry counts as a lookup unless its node is 0.
    #[must_use]
    pub fn push(&mut self, name: &[u8], next: u64, entry: &Entry) -> bool {
        let kind = (entry.attributes.mode & libc::S_IFMT) >> 12;
        let dirent = DirentOut { ino: entry.attributes.ino, next, name_len: name.len() as u32, kind };
        let begin = self.bytes.len();

        if self.plus {
            self.bytes.extend(EntryOut::from(entry).as_bytes());
        }

        self.bytes.extend(dirent.as_bytes());
        self.bytes.extend(name);
        self.bytes.resize(self.bytes.len().next_multiple_of(8), 0);

        let fits = self.bytes.len() <= self.limit;
        if !fits {
            self.bytes.truncate(begin);
        }
        fits
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

const _: () = {
    assert!(size_of::<OutHeader>() == 16);
    assert!(size_of::<AttrOut>() == 104);
    assert!(size_of::<EntryOut>() == 128);
    assert!(size_of::<CreateOut>() == 144);
    assert!(size_of::<StatfsOut>() == 80);
    assert!(size_of::<DirentOut>() == 24);
};
