//! The only file in an attachment's file system. Its content is the device's data.
//!
//! There is no table of requests in flight, because each request carries its FUSE ID as the token of its completion frame.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use block::{BlockDevice, Bufs, Channel, CompletionHandler, IoError, Op, Pool, Request};
use linux::fuse::wire::{self, Attributes, KernelOffer, OpenOut, Operation, ROOT, Range, StatfsOut};
use linux::fuse::{self, Connection, FileSystem, Reply};
use reactor::Ring;

use crate::errno;

/// How long the kernel may cache the file's attributes. The time is effectively infinite, so the kernel refreshes them only when
/// forced to. The kernel can therefore report a loop device's backing file even if no daemon replies.
const ATTRIBUTE_CACHE_TTL: Duration = Duration::from_secs(1 << 31);

/// The file. Requests in flight on the device also hold a reference to it.
pub struct DeviceFile(Rc<DeviceFileShared>);

struct DeviceFileShared {
    device: Arc<dyn BlockDevice>,
    channel: Rc<dyn Channel>,
    connection: Connection,
    pool: Pool,
    read_only: bool,
    started: SyncSender<KernelOffer>,
}

impl DeviceFile {
    /// Opens `device` as a file. `started` receives the kernel's FUSE_INIT offer, and is dropped after the last request.
    pub fn open(
        device: Arc<dyn BlockDevice>,
        read_only: bool,
        started: SyncSender<KernelOffer>,
        ring: &Rc<Ring>,
        connection: &Connection,
    ) -> Result<DeviceFile, IoError> {
        let channel = device.open(&ring.channel_context())?;
        let connection = connection.clone();
        let pool = ring.pool().clone();
        Ok(DeviceFile(Rc::new(DeviceFileShared { device, channel, connection, pool, read_only, started })))
    }

    fn submit(&self, mut request: Request, reply: Reply) {
        request.push_frame(Rc::clone(&self.0) as Rc<dyn CompletionHandler>, reply.defer());
        self.0.channel.submit(request);
    }

    fn attributes(&self) -> Attributes {
        let geometry = self.0.device.geometry();
        Attributes {
            ino: ROOT,
            size: geometry.size_bytes,
            blocks: geometry.size_bytes / 512,
            mode: libc::S_IFREG | 0o600,
            nlink: 1,
            blksize: geometry.logical_block_bytes,
            ..Attributes::default()
        }
    }

    /// The loop device uses the block size reported here as its discard granularity.
    fn statfs(&self) -> StatfsOut {
        let geometry = self.0.device.geometry();
        let block = geometry.discard_granularity_bytes.max(geometry.logical_block_bytes);
        let blocks = geometry.size_bytes / u64::from(block.max(1));
        StatfsOut { blocks, bsize: block, frsize: block, files: 1, namelen: 255, ..StatfsOut::default() }
    }
}

impl FileSystem for DeviceFile {
    fn features(&self) -> u64 {
        // The kernel need not clear the setuid bits on a write, because this file is never executed.
        wire::feature::HANDLE_KILLPRIV_V2
    }

    fn on_init(&self, offer: &KernelOffer) {
        // The receiver is gone if the attach was abandoned.
        let _ = self.0.started.try_send(*offer);
    }

    fn handle_request(&self, request: &wire::Request<'_>, reply: Reply) {
        match request.operation {
            Operation::Read(range) => {
                let buf = self.0.pool.get(range.len as usize);
                self.submit(Request::read(range.offset, std::iter::once(buf).collect()), reply);
            }
            Operation::Fsync { .. } => self.submit(Request::flush(), reply),
            Operation::Fallocate { .. } if self.0.read_only => reply.error(libc::EROFS),
            Operation::Fallocate { offset, len, mode, .. } => match fallocate_op(mode) {
                // A loop device sends a discard as a hole punch. If the device no longer supports discard, reject the request, because
                // zeroing would make `fstrim` write all free space. The kernel handles this error according to the original request:
                // it drops a discard, and completes a write-zeroes request by writing the zeroes itself.
                Some(Op::WriteZeroes { unmap: true }) if !self.0.device.features().discard => {
                    reply.error(libc::EOPNOTSUPP);
                }
                Some(op) => self.submit(Request::new(op, offset, len), reply),
                None => reply.error(libc::EOPNOTSUPP),
            },
            Operation::Getattr => reply.attributes(&self.attributes(), ATTRIBUTE_CACHE_TTL),
            Operation::Open { .. } => {
                let flags = OpenOut::DIRECT_IO | OpenOut::NOFLUSH | OpenOut::PARALLEL_DIRECT_WRITES;
                reply.opened(&OpenOut { flags, ..OpenOut::default() });
            }
            // The loop driver offers discards only if this succeeds when the device is set up.
            Operation::Statfs if !self.0.device.features().discard => reply.error(libc::EOPNOTSUPP),
            Operation::Statfs => reply.space(&self.statfs()),
            Operation::Release { .. } => reply.done(),
            _ => reply.error(libc::ENOSYS),
        }
    }

    fn write(&self, _: &fuse::wire::Request<'_>, range: Range, data: Bufs, reply: Reply) {
        if self.0.read_only {
            return reply.error(libc::EROFS);
        }
        self.submit(Request::write(range.offset, data, false), reply);
    }
}

/// Maps a loop device's fallocate mode (`lo_fallocate`) to an operation. The loop driver punches a hole for a discard, and for a
/// write-zeroes request that allows unmapping. For other write-zeroes requests, it zeroes the range. A hole punch maps to
/// `Op::WriteZeroes`, because a hole must read as zeroes, which `Op::Discard` does not guarantee.
fn fallocate_op(mode: u32) -> Option<Op> {
    const HOLE: u32 = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32;
    const ZERO: u32 = libc::FALLOC_FL_ZERO_RANGE as u32;

    match mode {
        HOLE => Some(Op::WriteZeroes { unmap: true }),
        m if m & !(libc::FALLOC_FL_KEEP_SIZE as u32) == ZERO => Some(Op::WriteZeroes { unmap: false }),
        _ => None,
    }
}

impl CompletionHandler for DeviceFileShared {
    fn complete(&self, unique: u64, request: Request) {
        let reply = self.connection.reply(unique);
        match (request.result, request.op) {
            (Err(e), _) => reply.error(errno::of(&e)),
            (Ok(()), Op::Read) => reply.pieces(&request.bufs, request.len as usize),
            (Ok(()), Op::Write { .. }) => reply.written(request.len as u32),
            (Ok(()), _) => reply.done(),
        }
    }
}
