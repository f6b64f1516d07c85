//! The wire format of the FUSE protocol (include/uapi/linux/fuse.h).
//!
//! Every request starts with a 40-byte header. The arguments of a WRITE take the next 40 bytes, so its data starts at byte
//! [`HEAD_BYTES`] and can be received directly into its final buffer. Numbers are in native byte order.

mod init;
mod reply;
mod request;
#[cfg(test)]
mod tests;

pub use init::{InitOut, KernelOffer, feature};
pub(crate) use reply::{AttrOut, CreateOut, EntryOut, LockOut, SizeOut};
pub use reply::{Attributes, DirentBuffer, Entry, OpenOut, OutHeader, StatfsOut};
pub use request::{
    AttributeChanges, ForgetList, MalformedRequest, Operation, Range, Request, TimeOrNow, is_write, parse,
};

/// The offset of a WRITE's data within the request.
pub const HEAD_BYTES: usize = 80;
/// The maximum size of a READ or WRITE.
pub const TRANSFER_BYTES_MAX: usize = 1 << 20;
/// The node ID of a file system's root.
pub const ROOT: u64 = 1;

/// A time since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub struct Time {
    pub seconds: u64,
    pub nanos: u32,
}

/// A lock on a range of a file, or a flock(2) lock on the whole file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The handle of the open file.
    pub handle: u64,
    /// The lock's owner. Locks with the same owner never conflict.
    pub owner: u64,
    /// First byte.
    pub start: u64,
    /// Last byte.
    pub end: u64,
    /// F_RDLCK, F_WRLCK or F_UNLCK.
    pub kind: u32,
    /// The process ID.
    pub pid: u32,
    /// Whether this is a flock(2) lock.
    pub whole_file: bool,
}
