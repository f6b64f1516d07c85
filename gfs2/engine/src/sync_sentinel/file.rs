//! Answers the kernel's requests for the sentinel, and holds back those whose timing matters.

use std::time::Duration;

use linux::fuse::Reply;
use linux::fuse::wire::{Attributes, Entry, OpenOut, Operation, Range, Request};

use crate::convert::LONG_CACHE_TIMEOUT;

/// Set in a sentinel's node ID. The ID of a real file starts with its block number, which is never that large.
const NODE_BIT: u64 = 1 << 63;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum FileState {
    #[default]
    Retired,
    New,
    Open,
    /// The kernel has recorded a writeback error.
    Failed,
}

#[derive(Default)]
pub struct SentinelFile {
    /// Counts the sentinels of this mount. Each has its own node ID, so that late requests cannot be mistaken for its successor's.
    serial: u32,
    state: FileState,
    write: Option<(Reply, u32)>,
    read: Option<(Reply, u32)>,
    lower_read: Option<(Reply, u32)>,
    /// Whether the next READ is for the lower page.
    expects_lower_read: bool,
    /// The SETATTR for which a sync waits. The kernel writes an inode back only once at a time.
    sync: Option<Reply>,
}

fn reply_zeroes(reply: Reply, len: u32) {
    reply.bytes(&vec![0; len as usize]);
}

impl SentinelFile {
    pub fn is_sentinel(node: u64) -> bool {
        node & NODE_BIT != 0
    }

    pub fn node(&self) -> u64 {
        NODE_BIT | u64::from(self.serial)
    }

    pub fn serial(&self) -> u32 {
        self.serial
    }

    pub fn set_serial(&mut self, serial: u32) {
        self.serial = serial;
    }

    /// Starts a new sentinel, and returns its node ID.
    pub fn renew(&mut self) -> u64 {
        self.serial = self.serial.wrapping_add(1);
        self.state = FileState::New;
        self.node()
    }

    pub fn is_new(&self) -> bool {
        self.state == FileState::New
    }

    pub fn has_write(&self) -> bool {
        self.write.is_some()
    }

    pub fn has_read(&self) -> bool {
        self.read.is_some()
    }

    pub fn has_lower_read(&self) -> bool {
        self.lower_read.is_some()
    }

    pub fn expect_lower_read(&mut self) {
        self.expects_lower_read = true;
    }

    pub fn has_sync(&self) -> bool {
        self.sync.is_some()
    }

    pub fn has_failed_write(&self) -> bool {
        self.state == FileState::Failed
    }

    pub fn finish_write(&mut self) {
        if let Some((reply, len)) = self.write.take() {
            reply.written(len);
        }
    }

    pub fn finish_read(&mut self) {
        if let Some((reply, len)) = self.read.take() {
            reply_zeroes(reply, len);
        }
    }

    pub fn finish_lower_read(&mut self) {
        self.expects_lower_read = false;
        if let Some((reply, len)) = self.lower_read.take() {
            reply_zeroes(reply, len);
        }
    }

    pub fn finish_sync(&mut self) {
        if let Some(reply) = self.sync.take() {
            reply.attributes(&Attributes::default(), Duration::ZERO);
        }
    }

    pub fn cancel_arming(&mut self) {
        self.finish_write();
        self.finish_read();
        self.finish_lower_read();
    }

    /// Answers all requests, now and from now on.
    pub fn retire(&mut self) {
        self.state = FileState::Retired;
        self.cancel_arming();
        self.finish_sync();
    }

    pub fn handle_request(&mut self, request: &Request<'_>, reply: Reply) {
        let node = request.node;
        let state = if node == self.node() { self.state } else { FileState::Retired };
        let attributes = Attributes {
            ino: node,
            size: super::helper::INITIAL_SIZE,
            mode: libc::S_IFREG | 0o600,
            nlink: 1,
            ..Attributes::default()
        };

        // No reply may be ENOSYS, because the kernel would then stop sending that request for all files.
        match (request.operation, state) {
            (Operation::Lookup { .. }, FileState::New) => {
                reply.entry(&Entry { node, attributes, valid: LONG_CACHE_TIMEOUT, ..Entry::default() });
            }
            (Operation::Getattr, FileState::New) => reply.attributes(&attributes, LONG_CACHE_TIMEOUT),
            (Operation::Open { .. }, FileState::New) => {
                self.state = FileState::Open;
                reply.opened(&OpenOut::default());
            }
            (Operation::Write(range), FileState::Open) if range.io_flags & Range::MAPPED != 0 => {
                self.state = FileState::Failed;
                reply.error(libc::EIO);
            }
            (Operation::Write(range), FileState::Open) => self.write = Some((reply, range.len)),
            (Operation::Read(range), FileState::Open) if self.expects_lower_read => {
                self.expects_lower_read = false;
                self.lower_read = Some((reply, range.len));
            }
            (Operation::Read(range), FileState::Open) if self.has_write() => {
                self.read = Some((reply, range.len));
            }
            (Operation::Read(_), FileState::Open) if self.has_read() || self.has_lower_read() => reply.done(),
            (Operation::Read(range), _) => reply_zeroes(reply, range.len),
            (Operation::Setattr(_), FileState::Open) => self.sync = Some(reply),
            (Operation::Setattr(_), _) => reply.attributes(&attributes, Duration::ZERO),
            (Operation::Flush { .. } | Operation::Release { .. }, _) => reply.done(),
            (Operation::Getxattr { .. }, _) => reply.error(libc::ENODATA),
            _ => reply.error(libc::ESTALE),
        }
    }
}
