//! One thread's channel to a [`crate::FileDevice`].
//!
//! The reactor thread never blocks on a disk. Operations that the kernel can perform without blocking go through the ring. The
//! workers ([`super::workers`]) take over if the kernel reports that an operation would block. They also handle everything that
//! always blocks: flushes, FUA writes and allocation changes. If the file system has no non-blocking buffered writes, the ring's
//! writer thread ([`super::writer`]) performs plain writes.

use std::rc::{Rc, Weak};
use std::sync::Arc;

use block::{Buf, Channel, Extent, ExtentState, FastRead, IoError, IoErrorKind, Op, Request, check};
use io_uring::{opcode, squeue, types};

use super::job::{FileJob, io_error};
use super::residency::ResidencyWindow;
use super::{FileShared, IoPath, fast_path, workers};
use crate::handle::Handle;
use crate::ring::{Ring, target};
use crate::slot::{FileOp, vector};

/// The maximum number of iovecs per operation.
const VECTORS_MAX: usize = 1024;

/// The file, as registered with one ring.
pub(crate) struct ChannelFile {
    pub shared: Arc<FileShared>,
    handle: Rc<Handle>,
}

pub(crate) struct FileChannel {
    ring: Weak<Ring>,
    file: Rc<ChannelFile>,
    window: ResidencyWindow,
}

impl FileChannel {
    pub fn new(ring: &Rc<Ring>, shared: Arc<FileShared>) -> Self {
        let handle = Handle::new(ring, Arc::clone(&shared.fd));
        if shared.options.direct {
            ring.pool().use_reserve(&crate::huge_pages::RESERVE);
        }

        let file = Rc::new(ChannelFile { shared, handle });
        FileChannel { ring: Rc::downgrade(ring), file, window: ResidencyWindow::default() }
    }
}

impl Channel for FileChannel {
    fn submit(&self, mut request: Request) {
        let Some(ring) = self.ring.upgrade() else {
            // The thread's ring is gone, so no completion handler is left to run.
            request.abandon();
            return;
        };

        let shared = &self.file.shared;
        if let Err(e) = check(&request, &shared.geometry(), shared.features) {
            return ring.completions().push(request, Err(e));
        }

        let is_empty = if request.op == Op::Flush { shared.is_flushed() } else { request.len == 0 };
        if is_empty {
            return ring.completions().push(request, Ok(()));
        }

        if request.op == Op::Map && !shared.features.maps {
            let offset = request.offset;
            let len = request.len;
            request.extents = vec![Extent { offset, len, state: ExtentState::Mapped }];
            return ring.completions().push(request, Ok(()));
        }

        match shared.io_path(request.op) {
            IoPath::Ring => {
                let file = Rc::clone(&self.file);
                start(&ring, Box::new(FileOp { request, done: 0, vectors: Vec::new(), bounce: None, file }));
            }
            IoPath::Inline if matches!(request.op, Op::Write { .. }) => {
                ring.queue(job(&ring, shared, request, 0));
            }
            IoPath::Inline => {
                let done = job(&ring, shared, request, 0).run();
                ring.complete_parked(done);
            }
            IoPath::Writer => ring.queue(job(&ring, shared, request, 0)),
            IoPath::Workers => workers::submit_job(job(&ring, shared, request, 0), ring.offloaded()),
        }
    }

    fn read_now(&self, offset: u64, len: u32, lend: bool) -> Option<FastRead> {
        let window = lend.then_some(&self.window);
        fast_path::read(&*self.ring.upgrade()?, &self.file.shared, offset, len as usize, window)
    }

    fn write_now(&self, offset: u64, data: &[u8]) -> bool {
        let is_written = fast_path::write(&self.file.shared, offset, data);
        if is_written {
            self.file.shared.record_result(Op::Write { fua: false }, true);
        }

        is_written
    }
}

/// Parks `request` and returns a job that another thread can run. `done` bytes have already been transferred.
fn job(ring: &Ring, file: &Arc<FileShared>, mut request: Request, done: u64) -> FileJob {
    let op = request.op;
    let offset = request.offset;
    let len = request.len;
    let bufs = request.bufs.drain(..).map(Buf::detach).collect();

    FileJob { key: ring.park(request), file: Arc::clone(file), op, offset, len, done, bufs }
}

/// Prepares the buffers and iovecs for the rest of `op`, and submits it.
fn start(ring: &Ring, mut op: Box<FileOp>) {
    let alignment = op.file.shared.alignment as usize;
    let aligned =
        |b: &Buf| (b.as_ptr() as usize).is_multiple_of(alignment) && b.len().is_multiple_of(alignment);
    let needs_bounce = alignment > 1 && !op.request.bufs.iter().all(aligned);
    if needs_bounce {
        let mut bounce = ring.pool().get(op.request.len as usize);
        if matches!(op.request.op, Op::Write { .. }) {
            let mut at = 0;
            for b in &op.request.bufs {
                bounce[at..at + b.len()].copy_from_slice(b);
                at += b.len();
            }
        }
        op.bounce = Some(bounce);
    }

    ring.submit_file(prepare_iovecs(op));
}

/// Points the iovecs at the remaining bytes.
fn prepare_iovecs(mut op: Box<FileOp>) -> Box<FileOp> {
    let mut vectors = std::mem::take(&mut op.vectors);
    vectors.clear();

    let bufs: &[Buf] = match &op.bounce {
        Some(b) => std::slice::from_ref(b),
        None => &op.request.bufs,
    };

    // A single buffer needs no iovec (see `entry`).
    if bufs.len() > 1 {
        let mut skip = op.done as usize;
        for b in bufs {
            let from = skip.min(b.len());
            skip -= from;
            if from < b.len() && vectors.len() < VECTORS_MAX {
                vectors.push(vector(&b[from..]));
            }
        }
    }

    op.vectors = vectors;
    op
}

/// Builds the submission entry for the rest of `op`, a read or a write.
pub(crate) fn entry(op: &FileOp) -> squeue::Entry {
    let (fd, fixed_file_flag) = target(&op.file.handle);
    build(fd, op).flags(fixed_file_flag)
}

fn build(fd: types::Fd, op: &FileOp) -> squeue::Entry {
    let request = &op.request;
    let offset = request.offset + op.done;
    let single = match (&op.bounce, &request.bufs[..]) {
        (Some(b), _) => Some(&b[op.done as usize..]),
        (None, [b]) => Some(&b[op.done as usize..]),
        _ => None,
    };

    let vectors = op.vectors.as_ptr();
    let count = op.vectors.len() as u32;
    let Op::Write { fua } = request.op else {
        return match single {
            Some(b) => opcode::Read::new(fd, b.as_ptr().cast_mut(), b.len() as u32).offset(offset).build(),
            None => opcode::Readv::new(fd, vectors, count).offset(offset).build(),
        };
    };

    // A write that would block must fail with EAGAIN, instead of occupying one of the ring's few kernel threads.
    let flags = libc::RWF_NOWAIT | if fua { libc::RWF_DSYNC } else { 0 };
    match single {
        Some(b) => opcode::Write::new(fd, b.as_ptr(), b.len() as u32).offset(offset).rw_flags(flags).build(),
        None => opcode::Writev::new(fd, vectors, count).offset(offset).rw_flags(flags).build(),
    }
}

/// Handles the kernel's result for `op` by completing, failing or continuing it.
pub(crate) fn completed(ring: &Ring, mut op: Box<FileOp>, result: i32) {
    // Clone the `Rc` instead of `shared`, because all threads would contend on the reference count of `shared`.
    let file = Rc::clone(&op.file);
    let shared = &file.shared;
    let at = op.request.offset + op.done;

    match result {
        n if n == -libc::EINTR => ring.submit_file(prepare_iovecs(op)),
        n if n == -libc::EAGAIN || n == -libc::EOPNOTSUPP => {
            let FileOp { mut request, done, bounce, .. } = *op;
            copy_from_bounce(&mut request, bounce.as_ref(), done as usize);
            workers::submit_job(job(ring, shared, request, done), ring.offloaded());
        }
        n if n < 0 => {
            let error = io_error(-n, Some(at));
            let is_forced_write = matches!(op.request.op, Op::Write { fua } if fua || shared.options.sync);

            // A write that runs out of space is rejected, and no other data is lost.
            if is_forced_write && error.kind != IoErrorKind::NoSpace {
                let monitor = &shared.disk.writeback_monitor;
                monitor.record_failure(monitor.error_count(), error);
            }

            finish(ring, shared, op.request, Err(error));
        }
        // The file was truncated, so nothing can be transferred at this offset.
        0 => finish(ring, shared, op.request, Err(IoError::at(IoErrorKind::Medium, at))),
        n => {
            op.done += n as u64;
            if op.done < op.request.len {
                return ring.submit_file(prepare_iovecs(op));
            }

            let FileOp { mut request, done, bounce, .. } = *op;
            copy_from_bounce(&mut request, bounce.as_ref(), done as usize);
            finish(ring, shared, request, Ok(()));
        }
    }
}

fn finish(ring: &Ring, file: &FileShared, request: Request, result: Result<(), IoError>) {
    file.record_result(request.op, result.is_ok());
    ring.completions().push(request, result);
}

/// Copies the first `done` bytes of a read from the bounce buffer to the request's buffers.
fn copy_from_bounce(request: &mut Request, bounce: Option<&Buf>, done: usize) {
    let (Some(bounce), Op::Read) = (bounce, request.op) else { return };
    let mut remaining = &bounce[..done];

    for b in &mut request.bufs {
        let (part, rest) = remaining.split_at(b.len().min(remaining.len()));
        b[..part.len()].copy_from_slice(part);
        remaining = rest;
    }
}
