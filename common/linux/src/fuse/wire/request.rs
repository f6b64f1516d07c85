//! The wire format of the kernel's requests.

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::{HEAD_BYTES, KernelOffer, Lock, TRANSFER_BYTES_MAX, Time};

const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const SETATTR: u32 = 4;
const READLINK: u32 = 5;
const SYMLINK: u32 = 6;
const MKNOD: u32 = 8;
const MKDIR: u32 = 9;
const UNLINK: u32 = 10;
const RMDIR: u32 = 11;
const RENAME: u32 = 12;
const LINK: u32 = 13;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const RELEASE: u32 = 18;
const FSYNC: u32 = 20;
const SETXATTR: u32 = 21;
const GETXATTR: u32 = 22;
const LISTXATTR: u32 = 23;
const REMOVEXATTR: u32 = 24;
const FLUSH: u32 = 25;
const INIT: u32 = 26;
const OPENDIR: u32 = 27;
const READDIR: u32 = 28;
const RELEASEDIR: u32 = 29;
const FSYNCDIR: u32 = 30;
const GETLK: u32 = 31;
const SETLK: u32 = 32;
const SETLKW: u32 = 33;
const ACCESS: u32 = 34;
const CREATE: u32 = 35;
const INTERRUPT: u32 = 36;
const DESTROY: u32 = 38;
const IOCTL: u32 = 39;
const BATCH_FORGET: u32 = 42;
const FALLOCATE: u32 = 43;
const READDIRPLUS: u32 = 44;
const RENAME2: u32 = 45;
const LSEEK: u32 = 46;
const SYNCFS: u32 = 50;

#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct InHeader {
    pub len: u32,
    pub opcode: u32,
    pub unique: u64,
    pub nodeid: u64,
    pub uid: u32,
    pub gid: u32,
    pub pid: u32,
    pub total_extlen: u16,
    pub padding: u16,
}

pub(super) const HEADER_BYTES: usize = size_of::<InHeader>();

/// `HEAD_BYTES` covers the header and the arguments of a WRITE.
const _: () = assert!(HEADER_BYTES + 40 == HEAD_BYTES);

/// A request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request<'a> {
    /// The request's ID, which the reply repeats.
    pub unique: u64,
    /// The file or directory that the request refers to, by the node ID that the file system assigned.
    pub node: u64,
    /// The caller's user ID.
    pub uid: u32,
    /// The caller's group ID.
    pub gid: u32,
    /// The caller's process ID, or 0 for the kernel itself.
    pub pid: u32,
    /// The requested operation.
    pub operation: Operation<'a>,
}

/// A byte range of an open file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    /// The handle that the file system returned on open.
    pub handle: u64,
    /// The offset of the first byte. In a directory, the `next` offset of the previous entry.
    pub offset: u64,
    /// The length in bytes.
    pub len: u32,
    /// Flags such as [`Range::MAPPED`].
    pub io_flags: u32,
    /// The O_* flags of the open file.
    pub flags: u32,
}

impl Range {
    /// The write comes from memory-mapped pages.
    pub const MAPPED: u32 = 1;
    /// The I/O bypasses the page cache.
    pub const DIRECT: u32 = 1 << 1;
    /// The write must clear the file's set-ID bits.
    pub const KILL_SUIDGID: u32 = 1 << 2;
}

/// A FUSE operation. Names are byte strings without a terminating NUL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "fields are named after the system call arguments")]
pub enum Operation<'a> {
    /// The first request, with the kernel's capabilities. The server answers it.
    Init(KernelOffer),
    /// Looks up a directory entry.
    Lookup { name: &'a [u8] },
    /// Gets the attributes: size, type, owner and times.
    Getattr,
    /// Changes some attributes.
    Setattr(AttributeChanges),
    /// Reads the target of a symbolic link.
    Readlink,
    /// Creates a symbolic link.
    Symlink { name: &'a [u8], target: &'a [u8] },
    /// Creates a file, device, socket or FIFO.
    Mknod { name: &'a [u8], mode: u32, rdev: u32, umask: u32 },
    /// Creates a directory.
    Mkdir { name: &'a [u8], mode: u32, umask: u32 },
    /// Removes an entry that is not a directory.
    Unlink { name: &'a [u8] },
    /// Removes an empty directory.
    Rmdir { name: &'a [u8] },
    /// Renames an entry, possibly into another directory (`to`). The flags are RENAME_*.
    Rename { name: &'a [u8], to: u64, new_name: &'a [u8], flags: u32 },
    /// Creates a hard link to the node `of`.
    Link { of: u64, name: &'a [u8] },
    /// Opens a file. The flags are O_*.
    Open { flags: u32 },
    /// Creates and opens a file.
    Create { name: &'a [u8], flags: u32, mode: u32, umask: u32 },
    /// Reads data.
    Read(Range),
    /// Writes data, which arrives in separate buffers.
    Write(Range),
    /// Reports that a descriptor was closed, which releases the locks of `owner`.
    Flush { handle: u64, owner: u64 },
    /// Reports that the last descriptor was closed, which releases the flock(2) lock of the owner `unlock`.
    Release { handle: u64, flags: u32, unlock: Option<u64> },
    /// Flushes a file to stable storage. With `data`, metadata that is not needed to read the file may be skipped.
    Fsync { handle: u64, data: bool },
    /// Allocates, zeroes or frees a range. The mode is FALLOC_FL_*.
    Fallocate { handle: u64, offset: u64, len: u64, mode: u32 },
    /// Finds the next data or hole. `whence` is SEEK_DATA or SEEK_HOLE.
    Lseek { handle: u64, offset: u64, whence: u32 },
    /// Opens a directory.
    Opendir { flags: u32 },
    /// Reads directory entries. With `plus`, each includes its lookup result.
    Readdir { range: Range, plus: bool },
    /// Reports that a directory was closed.
    Releasedir { handle: u64 },
    /// Flushes a directory's entries to stable storage.
    Fsyncdir { handle: u64, data: bool },
    /// Flushes the whole file system to stable storage.
    Syncfs,
    /// Gets the file system's statistics.
    Statfs,
    /// Checks whether `uid` has the R_OK, W_OK and X_OK permissions in `mask`.
    Access { mask: u32 },
    /// Finds a lock that conflicts with this one.
    Getlk(Lock),
    /// Acquires or releases a lock. With `wait`, blocks until the lock is available.
    Setlk { lock: Lock, wait: bool },
    /// Sets an extended attribute. The flags are XATTR_*.
    Setxattr { name: &'a [u8], value: &'a [u8], flags: u32 },
    /// Reads an extended attribute of at most `size` bytes. A `size` of 0 queries its length.
    Getxattr { name: &'a [u8], size: u32 },
    /// Lists the names of the extended attributes, each terminated by a NUL.
    Listxattr { size: u32 },
    /// Removes an extended attribute.
    Removexattr { name: &'a [u8] },
    /// An ioctl(2) whose command number encodes its input and output sizes.
    Ioctl { command: u32, input: &'a [u8], size: u32 },
    /// Drops `lookups` references to the node. No reply is expected.
    Forget { lookups: u64 },
    /// Like `Forget`, for several nodes.
    BatchForget(ForgetList<'a>),
    /// Interrupts the request `unique`, which must be answered soon. The interrupt itself gets no reply.
    Interrupt { unique: u64 },
    /// Ends the connection. No reply is expected.
    Destroy,
    /// An unknown opcode.
    Other(u32),
}

/// New values for a file's attributes. Those that are `None` stay unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the attributes of stat(2)")]
pub struct AttributeChanges {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size: Option<u64>,
    pub atime: Option<TimeOrNow>,
    pub mtime: Option<TimeOrNow>,
    pub ctime: Option<TimeOrNow>,
    /// The file handle, if the change is made through an open file.
    pub handle: Option<u64>,
    /// Whether the file's set-ID bits must be cleared.
    pub kill_suidgid: bool,
}

/// A new timestamp for a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeOrNow {
    /// The current time on the file system's own clock.
    Now,
    /// The given time.
    At(Time),
}

/// Pairs of a node ID and its lookup count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForgetList<'a>(&'a [u8]);

impl Iterator for ForgetList<'_> {
    type Item = (u64, u64);

    fn next(&mut self) -> Option<(u64, u64)> {
        let mut arguments = Arguments(self.0);
        let pair = (arguments.u64()?, arguments.u64()?);
        self.0 = arguments.0;
        Some(pair)
    }
}

/// The error for a request that cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed FUSE request of {len} bytes from the kernel (opcode {opcode:?})")]
pub struct MalformedRequest {
    len: usize,
    opcode: Option<u32>,
}

/// Whether the request that starts with `head` is a WRITE, for which [`parse`] needs only the head.
pub fn is_write(head: &[u8]) -> bool {
    InHeader::read_from_prefix(head).is_ok_and(|(header, _)| header.opcode == WRITE)
}

/// Parses a request of `total` bytes. `bytes` must contain all of it, except that the first [`HEAD_BYTES`] are enough for a
/// WRITE.
pub fn parse(bytes: &[u8], total: usize) -> Result<Request<'_>, MalformedRequest> {
    let malformed = |opcode| MalformedRequest { len: total, opcode };
    let bytes = &bytes[..bytes.len().min(total)];
    let (header, rest) = InHeader::read_from_prefix(bytes).map_err(|_| malformed(None))?;
    let arguments = rest.get(..rest.len().saturating_sub(usize::from(header.total_extlen) * 8));
    let operation = arguments.and_then(|rest| operation(header.opcode, Arguments(rest), total));
    let operation = operation.filter(|_| header.len as usize == total);

    Ok(Request {
        unique: header.unique,
        node: header.nodeid,
        uid: header.uid,
        gid: header.gid,
        pid: header.pid,
        operation: operation.ok_or_else(|| malformed(Some(header.opcode)))?,
    })
}

/// The arguments that follow the header, in native byte order.
struct Arguments<'a>(&'a [u8]);

impl<'a> Arguments<'a> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*taken)
    }

    fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_ne_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_ne_bytes)
    }

    fn skip(&mut self, bytes: usize) -> Option<()> {
        self.0 = self.0.get(bytes..)?;
        Some(())
    }

    /// Reads a NUL-terminated string.
    fn name(&mut self) -> Option<&'a [u8]> {
        let end = self.0.iter().position(|b| *b == 0)?;
        let (name, rest) = self.0.split_at(end);
        self.0 = rest.get(1..)?;
        Some(name)
    }

    fn range(&mut self) -> Option<Range> {
        let handle = self.u64()?;
        let offset = self.u64()?;
        let len = self.u32()?;
        let io_flags = self.u32()?;

        self.skip(8)?;
        let range = Range { handle, offset, len, io_flags, flags: self.u32()? };
        (range.len as usize <= TRANSFER_BYTES_MAX).then_some(range)
    }

    fn lock(&mut self) -> Option<Lock> {
        let handle = self.u64()?;
        let owner = self.u64()?;
        let start = self.u64()?;
        let end = self.u64()?;
        let kind = self.u32()?;
        let pid = self.u32()?;

        const FLOCK: u32 = 1;

        let whole_file = self.u32()? & FLOCK != 0;
        Some(Lock { handle, owner, start, end, kind, pid, whole_file })
    }

    fn changes(&mut self) -> Option<AttributeChanges> {
        let valid = self.u32()?;
        self.skip(4)?;

        let handle = self.u64()?;
        let size = self.u64()?;
        self.skip(8)?;

        let seconds = [self.u64()?, self.u64()?, self.u64()?];
        let nanos = [self.u32()?, self.u32()?, self.u32()?];
        let mode = self.u32()?;
        self.skip(4)?;

        let uid = self.u32()?;
        let gid = self.u32()?;

        // FATTR_*
        let has = |bit: u32| valid & 1 << bit != 0;
        let time = |index: usize, bit, now| match (has(bit), has(now)) {
            (_, true) => Some(TimeOrNow::Now),
            (true, false) => Some(TimeOrNow::At(Time { seconds: seconds[index], nanos: nanos[index] })),
            (false, false) => None,
        };

        Some(AttributeChanges {
            mode: has(0).then_some(mode),
            uid: has(1).then_some(uid),
            gid: has(2).then_some(gid),
            size: has(3).then_some(size),
            atime: time(0, 4, 7),
            mtime: time(1, 5, 8),
            // No FATTR bit sets ctime to the current time.
            ctime: time(2, 10, 31),
            handle: has(6).then_some(handle),
            kill_suidgid: has(11),
        })
    }
}

fn operation(opcode: u32, mut a: Arguments<'_>, total: usize) -> Option<Operation<'_>> {
    Some(match opcode {
        INIT => Operation::Init(KernelOffer::read(a.0)?),
        LOOKUP => Operation::Lookup { name: a.name()? },
        GETATTR => Operation::Getattr,
        SETATTR => Operation::Setattr(a.changes()?),
        READLINK => Operation::Readlink,
        SYMLINK => Operation::Symlink { name: a.name()?, target: a.name()? },
        MKNOD => {
            let mode = a.u32()?;
            let rdev = a.u32()?;
            let umask = a.u32()?;
            a.skip(4)?;

            Operation::Mknod { name: a.name()?, mode, rdev, umask }
        }
        MKDIR => {
            let mode = a.u32()?;
            let umask = a.u32()?;
            Operation::Mkdir { name: a.name()?, mode, umask }
        }
        UNLINK => Operation::Unlink { name: a.name()? },
        RMDIR => Operation::Rmdir { name: a.name()? },
        RENAME | RENAME2 => {
            let to = a.u64()?;
            let flags = if opcode == RENAME2 { a.u32()? } else { 0 };
            a.skip(if opcode == RENAME2 { 4 } else { 0 })?;
            Operation::Rename { name: a.name()?, to, new_name: a.name()?, flags }
        }
        LINK => Operation::Link { of: a.u64()?, name: a.name()? },
        CREATE => {
            let flags = a.u32()?;
            let mode = a.u32()?;
            let umask = a.u32()?;
            a.skip(4)?;

            Operation::Create { name: a.name()?, flags, mode, umask }
        }
        STATFS => Operation::Statfs,
        SYNCFS => Operation::Syncfs,
        ACCESS => Operation::Access { mask: a.u32()? },
        GETLK => Operation::Getlk(a.lock()?),
        SETLK | SETLKW => Operation::Setlk { lock: a.lock()?, wait: opcode == SETLKW },
        SETXATTR => {
            let size = a.u32()? as usize;
            let flags = a.u32()?;
            let name = a.name()?;
            Operation::Setxattr { name, value: a.0.get(..size)?, flags }
        }
        GETXATTR => {
            let size = a.u32()?;
            a.skip(4)?;
            Operation::Getxattr { name: a.name()?, size }
        }
        LISTXATTR => Operation::Listxattr { size: a.u32()? },
        REMOVEXATTR => Operation::Removexattr { name: a.name()? },
        INTERRUPT => Operation::Interrupt { unique: a.u64()? },
        DESTROY => Operation::Destroy,
        FORGET => Operation::Forget { lookups: a.u64()? },
        BATCH_FORGET => {
            a.skip(8)?;
            Operation::BatchForget(ForgetList(a.0))
        }
        _ => return parse_handle_op(opcode, a, total),
    })
}

/// Parses the operations on open files and directories.
fn parse_handle_op(opcode: u32, mut a: Arguments<'_>, total: usize) -> Option<Operation<'_>> {
    const DATA: u32 = 1;
    Some(match opcode {
        OPEN => Operation::Open { flags: a.u32()? },
        OPENDIR => Operation::Opendir { flags: a.u32()? },
        READ => Operation::Read(a.range()?),
        WRITE => Operation::Write(a.range().filter(|r| total == HEAD_BYTES + r.len as usize)?),
        READDIR | READDIRPLUS => Operation::Readdir { range: a.range()?, plus: opcode == READDIRPLUS },
        RELEASE => {
            const FLOCK_UNLOCK: u32 = 1 << 1;

            let handle = a.u64()?;
            let flags = a.u32()?;
            let release_flags = a.u32()?;
            let owner = a.u64()?;

            Operation::Release { handle, flags, unlock: (release_flags & FLOCK_UNLOCK != 0).then_some(owner) }
        }
        RELEASEDIR => Operation::Releasedir { handle: a.u64()? },
        FLUSH => {
            let handle = a.u64()?;
            a.skip(8)?;
            Operation::Flush { handle, owner: a.u64()? }
        }
        FSYNC => Operation::Fsync { handle: a.u64()?, data: a.u32()? & DATA != 0 },
        FSYNCDIR => Operation::Fsyncdir { handle: a.u64()?, data: a.u32()? & DATA != 0 },
        FALLOCATE => {
            Operation::Fallocate { handle: a.u64()?, offset: a.u64()?, len: a.u64()?, mode: a.u32()? }
        }
        LSEEK => Operation::Lseek { handle: a.u64()?, offset: a.u64()?, whence: a.u32()? },
        IOCTL => {
            a.skip(12)?;
            let command = a.u32()?;
            a.skip(8)?;

            let input_len = a.u32()? as usize;
            let size = a.u32()?;
            Operation::Ioctl { command, input: a.0.get(..input_len)?, size }
        }
        other => Operation::Other(other),
    })
}
