//! Converts between GFS2 and FUSE representations.

use std::time::Duration;

use block::IoErrorKind;
use gfs2_core::node::{FileId, LookupResult, NodeError, Timestamp, UserError};
use gfs2_formats::ondisk::{Dinode, DinodeFlags};
use linux::fuse::wire::{self, Attributes, Entry, ROOT, TimeOrNow};

/// The cache timeout for data that is invalidated explicitly before it becomes stale.
pub const LONG_CACHE_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// Each dinode flag with its equivalents for FS_IOC_GETFLAGS and FS_IOC_FSGETXATTR.
const FLAGS: [(u32, u32, u32); 5] = [
    (DinodeFlags::SYNC, 0x8, 0x20),
    (DinodeFlags::IMMUTABLE, 0x10, 0x8),
    (DinodeFlags::APPEND_ONLY, 0x20, 0x10),
    (DinodeFlags::NO_ATIME, 0x80, 0x40),
    (DinodeFlags::TOP_DIRECTORY, 0x2_0000, 0),
];
const FS_JOURNAL_DATA_FL: u32 = 0x4000;
/// Marks a hashed directory. Users cannot set this flag.
const FS_INDEX_FL: u32 = 0x1000;

/// The per-mount constants that the conversions need.
#[derive(Clone, Copy, Debug)]
pub struct AttrConverter {
    pub root: FileId,
    pub block_bytes: u32,
}

impl AttrConverter {
    pub fn node(&self, file: FileId) -> u64 {
        if file == self.root { ROOT } else { file.0 }
    }

    pub fn file(&self, node: u64) -> FileId {
        if node == ROOT { self.root } else { FileId(node) }
    }

    pub fn attributes(&self, inode: &Dinode) -> Attributes {
        let nanos = |nanos: u32| nanos.min(999_999_999);
        Attributes {
            ino: inode.inum.addr,
            size: inode.size,
            blocks: inode.blocks.saturating_mul((self.block_bytes / 512).into()),
            atime: inode.atime as u64,
            mtime: inode.mtime as u64,
            ctime: inode.ctime as u64,
            atimensec: nanos(inode.atime_ns),
            mtimensec: nanos(inode.mtime_ns),
            ctimensec: nanos(inode.ctime_ns),
            mode: inode.mode,
            nlink: inode.links,
            uid: inode.uid,
            gid: inode.gid,
            rdev: inode.minor & 0xff | (inode.major & 0xfff) << 8 | (inode.minor & !0xff) << 12,
            blksize: self.block_bytes,
            flags: 0,
        }
    }

    pub fn entry(&self, LookupResult { inode, lease }: &LookupResult, valid: Duration) -> Entry {
        let node = self.node(FileId::of(inode.inum));
        let attributes = self.attributes(inode);
        Entry { node, generation: inode.inum.formal, attributes, valid, name_valid: *lease }
    }
}

/// Splits a device number into major and minor.
pub fn device(rdev: u32) -> (u32, u32) {
    (rdev >> 8 & 0xfff, rdev & 0xff | rdev >> 12 & 0xf_ff00)
}

pub fn time(when: Option<TimeOrNow>, now: Timestamp) -> Option<Timestamp> {
    when.map(|when| match when {
        TimeOrNow::Now => now,
        TimeOrNow::At(wire::Time { seconds, nanos }) => Timestamp(seconds as i64, nanos),
    })
}

fn jdata_flag(inode: &Dinode) -> u32 {
    if inode.is_directory() { DinodeFlags::INHERIT_JDATA } else { DinodeFlags::JDATA }
}

/// An inode's flags as FS_IOC_GETFLAGS (lsattr(1)) and FS_IOC_FSGETXATTR report them.
pub fn flags(inode: &Dinode) -> (u32, u32) {
    let more = [(jdata_flag(inode), FS_JOURNAL_DATA_FL, 0), (DinodeFlags::EXHASH, FS_INDEX_FL, 0)];
    let set = FLAGS.into_iter().chain(more).filter(|(dinode_flags, ..)| inode.has(*dinode_flags));
    set.fold((0, 0), |all, (_, flag, xflag)| (all.0 | flag, all.1 | xflag))
}

/// Converts FS_IOC_SETFLAGS flags to dinode flags. Returns `None` if a flag is unknown.
pub fn to_dinode_flags(inode: &Dinode, flags: u32) -> Option<u32> {
    let all = || FLAGS.into_iter().chain([(jdata_flag(inode), FS_JOURNAL_DATA_FL, 0), (0, FS_INDEX_FL, 0)]);
    let unknown = all().fold(flags, |remaining, (_, flag, _)| remaining & !flag);

    // A directory's own content is always journaled.
    let retained = if inode.is_directory() { inode.flags & DinodeFlags::JDATA } else { 0 };
    (unknown == 0).then(|| {
        all()
            .filter(|(_, flag, _)| flags & flag != 0)
            .fold(retained, |dinode_flags, (flag, ..)| dinode_flags | flag)
    })
}

/// Returns the dinode flags that result from FS_IOC_FSSETXATTR with `xflags`. Flags that this ioctl cannot express are preserved.
/// Returns `None` if a flag is unknown.
pub fn dinode_flags_from_xflags(inode: &Dinode, xflags: u32) -> Option<u32> {
    let supported = || FLAGS.into_iter().filter(|(.., xflag)| *xflag != 0);
    let unknown = supported().fold(xflags, |remaining, (.., xflag)| remaining & !xflag);
    let apply = |all: u32, (_, flag, xflag): (u32, u32, u32)| {
        if xflags & xflag != 0 { all | flag } else { all & !flag }
    };

    to_dinode_flags(inode, supported().fold(flags(inode).0, apply)).filter(|_| unknown == 0)
}

pub fn errno(error: &NodeError) -> i32 {
    let user_error = match error {
        NodeError::Refused(user_error) => user_error,
        NodeError::Io(e) if e.kind == IoErrorKind::NoSpace => return libc::ENOSPC,
        NodeError::Busy => return libc::EAGAIN,
        NodeError::Interrupted => return libc::EINTR,
        NodeError::TooManyLocks | NodeError::NoGuard => return libc::ENOLCK,
        _ => return libc::EIO,
    };
    match user_error {
        UserError::NotFound => libc::ENOENT,
        UserError::Exists => libc::EEXIST,
        UserError::NotEmpty => libc::ENOTEMPTY,
        UserError::NotDirectory => libc::ENOTDIR,
        UserError::IsDirectory => libc::EISDIR,
        UserError::Invalid => libc::EINVAL,
        UserError::NoSpace => libc::ENOSPC,
        UserError::Quota => libc::EDQUOT,
        UserError::NameTooLong => libc::ENAMETOOLONG,
        UserError::TooLarge => libc::EFBIG,
        UserError::TooManyLinks => libc::EMLINK,
        UserError::NoAttribute => libc::ENODATA,
        UserError::ValueTooLarge => libc::E2BIG,
        UserError::Immutable | UserError::NotOwner => libc::EPERM,
        UserError::AccessDenied => libc::EACCES,
        UserError::Unsupported => libc::EOPNOTSUPP,
        UserError::Stale => libc::ESTALE,
        UserError::ReadOnly => libc::EROFS,
        UserError::Frozen | UserError::Withdrawn => libc::EIO,
    }
}
