//! The kernel's READ and WRITE requests.

use base::Mono;
use block::Bufs;
use gfs2_core::node::{
    FileId, NodeError, PageFault, Placement, ReadChunk, UserError, WriteCall, WriteOptions,
};
use linux::fuse::Reply;
use linux::fuse::wire::Range;
use reactor::clock;

use crate::caller::CallingProcess;
use crate::dispatch::{Dispatcher, send_result};
use crate::open_files::{HANDLE_MAPPABLE, HANDLE_PRIVILEGED, HANDLE_UNCACHED, has_flag};
use crate::read_buffer::{self, ReadDestination, UncachedRead};
use crate::syscall_inspect::{self, ASYNC_BLOCK_TIMEOUT, SYNC_BLOCK_TIMEOUT, in_background};
use crate::writeback;

/// The maximum number of buffers in one reply. A system call accepts 1024.
const REPLY_BUFFERS_MAX: usize = 512;

fn concatenate(chunks: &[ReadChunk]) -> Vec<u8> {
    chunks.iter().map(|chunk| &chunk[..]).collect::<Vec<_>>().concat()
}

impl Dispatcher {
    pub async fn read(&self, file: FileId, range: Range, thread: u32, reply: Reply) {
        let arrival = clock::now();
        let read = match range.io_flags & Range::DIRECT {
            0 => self.read_pages(file, range, thread).await,
            _ => self.read_direct(file, range, thread).await,
        };

        self.record_completion(arrival);
        if read.is_ok() && !has_flag(range.flags, libc::O_NOATIME) {
            self.node.touch_atime(file);
        }

        send_result(reply, read, |reply, chunks| match chunks.len() {
            ..=REPLY_BUFFERS_MAX => reply.pieces(&chunks, chunks.iter().map(|chunk| chunk.len()).sum()),
            _ => reply.bytes(&concatenate(&chunks)),
        });
    }

    fn record_completion(&self, arrival: Mono) {
        self.host.writeback.borrow_mut().record_request(arrival, clock::now(), self.host.requests.count());
    }

    async fn read_pages(&self, file: FileId, range: Range, thread: u32) -> Result<Vec<ReadChunk>, NodeError> {
        let offset = range.offset;
        let len = range.len.into();

        if range.handle & HANDLE_MAPPABLE != 0 {
            // Only page faults read pages of an uncached file.
            let is_armed = self.sentinel.await_armed_with_retry();
            if range.handle & HANDLE_UNCACHED != 0
                && !self.node.cache.with_locked_pages(file, offset..offset + len, is_armed).await
            {
                return Err(NodeError::Other(
                    "a file cannot be mapped while sync calls are not detected".into(),
                ));
            }

            let is_read_call = async || {
                in_background(&self.node, move || syscall_inspect::is_reading(thread, file.block())).await
                    == Some(true)
            };

            let fault = PageFault { offset, len, is_privileged: range.handle & HANDLE_PRIVILEGED != 0 };
            self.node.cache.admit_fault(file, fault, is_read_call).await?;
        }

        self.node.io.read(file, offset, len, true).await
    }

    async fn read_direct(
        &self,
        file: FileId,
        range: Range,
        thread: u32,
    ) -> Result<Vec<ReadChunk>, NodeError> {
        let arrival = clock::now();
        let queued = self.host.writeback.borrow().queued_since(arrival);
        let chunks = self.node.io.read(file, range.offset, range.len.into(), false).await?;
        self.node.cache.catch_up_size(file).await?;

        if chunks.is_empty() {
            return Ok(chunks);
        }

        let is_at_risk = self.host.writeback.borrow_mut().may_have_lost_buffer(thread, arrival, clock::now());
        if is_at_risk || !writeback::evicted_inodes(queued).is_empty() {
            let len: u64 = chunks.iter().map(|chunk| chunk.len() as u64).sum();
            let bytes = range.offset..range.offset + len;
            let is_direct = has_flag(range.flags, libc::O_DIRECT);
            let read = UncachedRead { thread, inode: file.block(), bytes, is_direct };

            self.protect_buffer(read, queued, &chunks).await?;
        }

        Ok(chunks)
    }

    /// Prevents the loss of a read's data if the read's buffer is in a shared mapping. See [`writeback`].
    async fn protect_buffer(
        &self,
        read: UncachedRead,
        queued: Mono,
        chunks: &[ReadChunk],
    ) -> Result<(), NodeError> {
        let thread = read.thread;

        // Evictions during the inspection count too.
        let refuse_if_evicted = |is_mapped: &dyn Fn(&u64) -> bool| {
            let Some(inode) = writeback::evicted_inodes(queued).into_iter().find(is_mapped) else {
                return Ok(());
            };

            self.host.writeback.borrow_mut().log_refusal(&self.host.name, thread, inode, clock::now());
            Err(UserError::Stale.into())
        };

        let find = move || read_buffer::destination(&read, &writeback::devices());
        let Some(destination) =
            syscall_inspect::inspect_read(&self.node, &self.host.read_inspections, find).await
        else {
            return refuse_if_evicted(&|_| true);
        };

        match destination {
            None | Some(ReadDestination::Safe) => Ok(()),
            Some(ReadDestination::Unknown { mapped_inodes }) => {
                refuse_if_evicted(&|inode| mapped_inodes.contains(inode))
            }
            Some(ReadDestination::Mapped(buffer)) => {
                let data = concatenate(chunks);

                // The caller must stay blocked until the store has finished, so this has no timeout.
                let stored = syscall_inspect::start(move || buffer.store(&data));
                match syscall_inspect::finish(&self.node, &stored, Mono::NEVER).await {
                    Some(Ok(())) => Ok(()),
                    _ => Err(NodeError::Other("cannot store data in a shared mapping".into())),
                }
            }
        }
    }

    async fn write_call(&self, thread: u32, may_be_asynchronous: bool) -> Option<WriteCall> {
        if may_be_asynchronous {
            in_background(&self.node, move || syscall_inspect::write_call(thread)).await.flatten()
        } else {
            syscall_inspect::write_call(thread)
        }
    }

    pub async fn write(&self, file: FileId, range: Range, data: Bufs, caller: CallingProcess, reply: Reply) {
        let arrival = clock::now();
        let thread = caller.pid;
        let is_mapped = range.io_flags & Range::MAPPED != 0;
        let appends = has_flag(range.flags, libc::O_APPEND);

        let mut options = WriteOptions {
            appends: appends && !is_mapped && self.is_shared(),
            is_cached: range.io_flags & Range::DIRECT == 0,
            is_mapped,
            is_direct: has_flag(range.flags, libc::O_DIRECT),
            clears_set_id: range.io_flags & Range::KILL_SUIDGID != 0,
            is_privileged: range.handle & HANDLE_PRIVILEGED != 0,
            call: None,
        };

        if is_mapped {
            writeback::record_writeback(file, clock::now());
            if self.node.cache.is_evicting_pages(file) {
                writeback::record_eviction(file);
            }
        } else {
            self.node.cache.record_opener_thread(file, thread);
        }

        let may_be_asynchronous = options.is_direct && !options.is_cached;
        if self.node.cache.needs_write_call(file, (range.offset, range.len.into()), &options) {
            options.call = self.write_call(thread, may_be_asynchronous).await;
        }

        let timeout = if may_be_asynchronous { ASYNC_BLOCK_TIMEOUT } else { SYNC_BLOCK_TIMEOUT };
        let placement = async || {
            let placement =
                in_background(&self.node, move || syscall_inspect::placement(thread, appends, timeout)).await;
            placement.unwrap_or(Placement::Unknown)
        };

        let written = async {
            let written = self
                .node
                .io
                .write_with_placement(file, range.offset, data, options, &caller, placement)
                .await?;

            // The kernel sends FSYNC itself only after a write through the page cache.
            if !options.is_cached && has_flag(range.flags, libc::O_DSYNC) {
                self.node.sync(file, range.flags as i32 & libc::O_SYNC != libc::O_SYNC).await?;
            }
            Ok(written)
        };

        let written = written.await;
        self.record_completion(arrival);

        match &written {
            // The withdraw is reported separately.
            Err(NodeError::Refused(UserError::Withdrawn)) => {}
            Err(e) if is_mapped => self.host.report_lost_writeback(file, e),
            _ => {}
        }

        send_result(reply, written, |reply, written| reply.written(written as u32));
    }
}
