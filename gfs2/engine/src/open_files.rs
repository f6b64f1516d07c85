//! FUSE requests for open files and file locks.

use std::rc::Rc;

use gfs2_core::fs::namespace::NewInode;
use gfs2_core::node::{
    Caller as _, CreateRequest, FileId, FileLockHolder, NodeError, NodeHost as _, SetattrRequest, UserError,
};
use gfs2_formats::ondisk::DinodeFlags;
use linux::fuse::Reply;
use linux::fuse::wire::{Lock, OpenOut, Operation, Request};

use crate::caller::CallingProcess;
use crate::dispatch::{Dispatcher, send_result, send_status};
use crate::end_locks;
use crate::in_flight::InFlightGuard;

/// Set in a file handle if the file can be mapped for writing.
pub const HANDLE_MAPPABLE: u64 = 1;
/// Set in a file handle if root opened the file.
pub const HANDLE_PRIVILEGED: u64 = 1 << 1;
/// Set in a file handle if the file's reads and writes bypass the page cache.
pub const HANDLE_UNCACHED: u64 = 1 << 2;
/// The number of low bits of a file handle that are reserved for flags.
const HANDLE_BITS: u32 = 3;

pub fn has_flag(flags: u32, flag: i32) -> bool {
    flags & flag as u32 != 0
}

fn range(lock: &Lock) -> gfs2_core::node::RangeLock {
    let holder =
        FileLockHolder { owner: lock.owner, handle: lock.handle, pid: lock.pid, is_flock: lock.whole_file };
    gfs2_core::node::RangeLock {
        holder,
        start: lock.start,
        end: lock.end,
        is_exclusive: lock.kind == libc::F_WRLCK as u32,
    }
}

impl Dispatcher {
    /// Whether a file that is opened with these flags bypasses the page cache.
    ///
    /// On a cluster mount, files bypass the page cache by default. A cached read gets the page first and the file size afterwards, so
    /// it can return zeros if another node has just appended or truncated. splice(2) does not request the size at all.
    ///
    /// Linux before 6.6 refuses shared mappings of such files. There, `pagecache` also applies to files that are opened for both
    /// reading and writing.
    ///
    /// With `strictatime`, read-only opens bypass it on a single node too, because the kernel does not report cached reads.
    fn is_uncached(&self, flags: u32) -> bool {
        let uses_page_cache = match flags as i32 & libc::O_ACCMODE {
            _ if !self.node.settings().uses_page_cache => false,
            libc::O_RDONLY => true,
            libc::O_RDWR => !self.host.can_map_uncached.get() && !has_flag(flags, libc::O_APPEND),
            _ => false,
        };

        let reports_every_read = flags as i32 & (libc::O_ACCMODE | libc::O_NOATIME) == libc::O_RDONLY
            && self.node.has_strict_atime()
            && self.host.can_map_uncached.get();
        has_flag(flags, libc::O_DIRECT)
            || if self.is_shared() { !uses_page_cache } else { reports_every_read }
    }

    fn is_mappable(&self, flags: u32, is_uncached: bool) -> bool {
        flags as i32 & libc::O_ACCMODE == libc::O_RDWR && (!is_uncached || self.host.can_map_uncached.get())
    }

    /// The reply to an open. For a file that could be mapped for writing, this first waits until syncs are detected. If they are not,
    /// the file bypasses the page cache, so that either mmap(2) or the page fault can refuse the mapping.
    ///
    /// The second result keeps the sentinel armed until the file counts as open.
    async fn open_reply(&self, flags: u32, uid: u32) -> (OpenOut, Option<InFlightGuard<'_>>) {
        let is_uncached = self.is_uncached(flags);
        let opening = self.is_mappable(flags, is_uncached).then(|| self.sentinel.opens.enter());
        let misses_syncs = opening.is_some() && !self.sentinel.await_armed().await;

        let is_uncached = is_uncached || misses_syncs;
        let is_mappable = self.is_mappable(flags, is_uncached);
        self.handles.set(self.handles.get() + 1);

        let bits =
            [(is_mappable, HANDLE_MAPPABLE), (uid == 0, HANDLE_PRIVILEGED), (is_uncached, HANDLE_UNCACHED)];
        let handle =
            bits.iter().filter(|bit| bit.0).fold(self.handles.get() << HANDLE_BITS, |all, bit| all | bit.1);

        // A mappable file needs FLUSH requests. Without them, close(2) does not report a failed writeback.
        let more = [
            (is_uncached, OpenOut::DIRECT_IO | OpenOut::PARALLEL_DIRECT_WRITES),
            (!self.has_cluster_locks && !is_mappable, OpenOut::NOFLUSH),
        ];

        let flags = more.iter().filter(|more| more.0).fold(OpenOut::KEEP_CACHE, |all, more| all | more.1);
        (OpenOut { handle, flags, backing: 0 }, opening)
    }

    async fn open(&self, file: FileId, flags: u32, uid: u32, thread: u32) -> Result<OpenOut, NodeError> {
        let (opened, _opening) = self.open_reply(flags, uid).await;
        let is_mappable = opened.handle & HANDLE_MAPPABLE != 0;

        let inode = self.node.open(file, is_mappable).await?;
        let is_writable = flags as i32 & libc::O_ACCMODE != libc::O_RDONLY;
        if is_writable
            && (inode.has(DinodeFlags::IMMUTABLE)
                || inode.has(DinodeFlags::APPEND_ONLY) && !has_flag(flags, libc::O_APPEND))
        {
            self.node.release(file, is_mappable);
            return Err(UserError::Immutable.into());
        }

        if !self.sentinel.is_syncing(file) {
            self.node.cache.record_opener_thread(file, thread);
        }

        self.node.cache.catch_up_size(file).await.inspect_err(|_| self.node.release(file, is_mappable))?;
        Ok(opened)
    }

    async fn create(
        &self,
        directory: FileId,
        name: &[u8],
        request: &CreateRequest,
        (flags, thread): (u32, u32),
        reply: Reply,
    ) {
        let (opened, _opening) = self.open_reply(flags, request.new.uid).await;
        let is_mappable = opened.handle & HANDLE_MAPPABLE != 0;

        let created = self.node.create(directory, name, request).await.map_err(|e| match e {
            // Another node created the file first. ESTALE makes the kernel repeat the lookup and check permissions on that file.
            NodeError::Refused(UserError::Exists) if !has_flag(flags, libc::O_EXCL) => {
                UserError::Stale.into()
            }
            e => e,
        });
        send_result(reply, created, |reply, found| {
            self.node.cache.opened(FileId::of(found.inode.inum), is_mappable);
            self.node.cache.record_opener_thread(FileId::of(found.inode.inum), thread);
            reply.created(&self.entry(thread, directory, name, &found), &opened);
        });
    }

    async fn fallocate(
        &self,
        file: FileId,
        (offset, len): (u64, u64),
        mode: u32,
        caller: CallingProcess,
    ) -> Result<(), NodeError> {
        let keeps_size = has_flag(mode, libc::FALLOC_FL_KEEP_SIZE);
        self.clear_set_id(file, caller).await?;

        match mode as i32 & !libc::FALLOC_FL_KEEP_SIZE {
            0 => {}
            libc::FALLOC_FL_PUNCH_HOLE => return self.node.punch(file, offset, len).await,
            libc::FALLOC_FL_ZERO_RANGE => self.node.punch(file, offset, len).await?,
            _ => return Err(UserError::Unsupported.into()),
        }

        self.node.allocate(file, (offset, len), keeps_size, caller.uid()).await
    }

    /// Clears a file's set-ID bits for fallocate(2). Unlike a write request, that request has no flag that says whether to clear them.
    async fn clear_set_id(&self, file: FileId, caller: CallingProcess) -> Result<(), NodeError> {
        let inode = self.node.cache.stat(file).await?;
        if inode.mode & (libc::S_ISUID | libc::S_ISGID) == 0 || caller.may_keep_set_id() {
            return Ok(());
        }

        let request = SetattrRequest { clears_set_id: true, ..SetattrRequest::default() };
        self.node.set(file, &request, &caller).await?;
        self.host.invalidate_attributes(file);
        Ok(())
    }

    async fn lock(
        &self,
        file: FileId,
        lock: Lock,
        wait_id: Option<u64>,
        thread: u32,
    ) -> Result<(), NodeError> {
        let lock = end_locks::correct(&self.node, file, lock, thread).await?;
        if lock.kind as i32 == libc::F_UNLCK {
            return self.node.file_locks.unlock(file, &range(&lock)).await;
        }

        self.node.file_locks.lock(file, &range(&lock), wait_id).await?;

        // Update the kernel's file size. The new lock holder must see the size that the previous holder left, even in system calls
        // that do not request the size.
        self.node.cache.sync_size(file, thread).await
    }

    async fn test_lock(
        &self,
        file: FileId,
        lock: Lock,
        thread: u32,
    ) -> Result<Option<gfs2_core::node::RangeLock>, NodeError> {
        let lock = end_locks::correct(&self.node, file, lock, thread).await?;

        self.node.file_locks.test_lock(file, &range(&lock)).await
    }

    pub fn dispatch_file_op(self: &Rc<Self>, request: &Request<'_>, reply: Reply) {
        let file = self.attr_converter.file(request.node);
        let Request { uid, gid, pid, unique, .. } = *request;

        match request.operation {
            Operation::Open { flags } => self.spawn(async move |this| {
                send_result(reply, this.open(file, flags, uid, pid).await, |reply, opened| {
                    reply.opened(&opened);
                });
            }),
            Operation::Create { name, flags, mode, umask } => {
                let name = name.to_vec();
                let create_request =
                    CreateRequest { new: NewInode { mode, uid, gid, ..NewInode::default() }, umask };
                self.spawn(async move |this| {
                    this.create(file, &name, &create_request, (flags, pid), reply).await;
                });
            }
            Operation::Read(range) => self.spawn(async move |this| this.read(file, range, pid, reply).await),
            Operation::Flush { owner, .. } if self.has_cluster_locks => self.spawn(async move |this| {
                let all = gfs2_core::node::RangeLock {
                    holder: FileLockHolder { owner, ..FileLockHolder::default() },
                    start: 0,
                    end: u64::MAX,
                    is_exclusive: false,
                };
                send_status(reply, this.node.file_locks.unlock(file, &all).await);
            }),
            Operation::Release { handle, .. } => self.spawn(async move |this| {
                this.node.release(file, handle & HANDLE_MAPPABLE != 0);
                send_status(reply, this.node.file_locks.unlock_handle(file, handle).await);
            }),
            Operation::Fsync { data, .. } => {
                self.spawn(async move |this| send_status(reply, this.node.sync(file, data).await));
            }
            Operation::Fsyncdir { .. } | Operation::Syncfs => {
                self.spawn(async move |this| send_status(reply, this.node.commit().await));
            }
            Operation::Fallocate { offset, len, mode, .. } => {
                let caller = CallingProcess::of(request);
                self.spawn(async move |this| {
                    let allocated = this.fallocate(file, (offset, len), mode, caller).await;

                    // The kernel assumes that a failed call has changed nothing.
                    if allocated.is_err() {
                        this.host.invalidate_attributes(file);
                    }

                    send_status(reply, allocated);
                });
            }
            Operation::Lseek { offset, whence, .. } => self.spawn(async move |this| {
                send_result(
                    reply,
                    this.node.seek(file, offset, whence as i32 == libc::SEEK_DATA).await,
                    |reply, found| match found {
                        Some(offset) => reply.offset(offset),
                        None => reply.error(libc::ENXIO),
                    },
                );
            }),
            Operation::Getlk(lock) => self.spawn(async move |this| {
                send_result(reply, this.test_lock(file, lock, pid).await, |reply, found| {
                    let kind = found.map_or(libc::F_UNLCK, |found| {
                        if found.is_exclusive { libc::F_WRLCK } else { libc::F_RDLCK }
                    });
                    let found = found.unwrap_or_else(|| range(&lock));

                    reply.lock(&Lock {
                        start: found.start,
                        end: found.end,
                        kind: kind as u32,
                        pid: found.holder.pid,
                        ..lock
                    });
                });
            }),
            Operation::Setlk { lock, wait: false } => {
                self.spawn(async move |this| send_status(reply, this.lock(file, lock, None, pid).await));
            }
            Operation::Setlk { lock, wait: true } => self.spawn(async move |this| {
                let acquire = async || this.lock(file, lock, Some(unique), pid).await;
                this.serve_lock_wait((file, unique), acquire, reply).await;
            }),
            _ => self.dispatch_directory_op(request, reply),
        }
    }

    fn dispatch_directory_op(self: &Rc<Self>, request: &Request<'_>, reply: Reply) {
        let file = self.attr_converter.file(request.node);
        let pid = request.pid;

        match request.operation {
            Operation::Opendir { .. }
                if self.has_directory_locks
                    && !self.host.is_guard_request(file, pid)
                    && !self.sentinel.is_opened_by(pid) =>
            {
                self.spawn(async move |this| {
                    send_result(
                        reply,
                        this.node.directory_locks.open_directory(file).await,
                        |reply, handle| {
                            reply.opened(&OpenOut { handle, ..OpenOut::default() });
                        },
                    );
                });
            }
            // A single-node mount replies to OPENDIR with ENOSYS. The kernel then opens directories without a request, and caches
            // their listings.
            Operation::Opendir { .. } if self.is_shared() => reply.opened(&OpenOut::default()),
            Operation::Releasedir { handle } => {
                self.node.directory_locks.close_directory(file, handle);
                reply.done();
            }
            _ => reply.error(libc::ENOSYS),
        }
    }
}
