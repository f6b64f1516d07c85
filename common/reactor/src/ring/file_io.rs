//! File reads and writes through the ring. If the kernel reports that one would block, a worker continues it.

use std::rc::Rc;
use std::sync::Arc;

use block::{Buf, IoError, IoErrorKind, Op, Request};
use io_uring::{opcode, squeue, types};

use super::{Ring, target};
use crate::handle::Handle;
use crate::message::vector;
use crate::open_file::job::{FileJob, io_error};
use crate::open_file::{FileShared, workers};

/// The maximum number of iovecs per operation.
const VECTORS_MAX: usize = 1024;

/// The file, as registered with one ring.
pub(crate) struct ChannelFile {
    pub shared: Arc<FileShared>,
    pub handle: Rc<Handle>,
}

/// A file read or write in flight, with the state needed to continue after a short transfer.
pub(crate) struct FileOp {
    pub request: Request,
    /// The number of bytes transferred so far.
    pub done: u64,
    pub vectors: Vec<libc::iovec>,
    /// An aligned bounce buffer, used if the request's buffers are not aligned for O_DIRECT.
    pub bounce: Option<Buf>,
    pub file: Rc<ChannelFile>,
}

/// Parks `request` and returns a job that another thread can run. `done` bytes have already been transferred.
pub(crate) fn job(ring: &Ring, file: &Arc<FileShared>, mut request: Request, done: u64) -> FileJob {
    let op = request.op;
    let offset = request.offset;
    let len = request.len;
    let bufs = request.bufs.drain(..).map(Buf::detach).collect();

    FileJob { key: ring.park(request), file: Arc::clone(file), op, offset, len, done, bufs }
}

/// Prepares the buffers and iovecs for the rest of `op`, and submits it.
pub(crate) fn start(ring: &Ring, mut op: Box<FileOp>) {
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
pub(super) fn entry(op: &FileOp) -> squeue::Entry {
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
pub(super) fn completed(ring: &Ring, mut op: Box<FileOp>, result: i32) {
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
