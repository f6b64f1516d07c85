//! Runs each FUSE request as a task of the node, and handles the namespace requests.

pub(crate) mod parking;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use base::Histogram;
use block::Bufs;
use gfs2_core::fs::IntMap;
use gfs2_core::fs::namespace::{NewInode, RenameMode};
use gfs2_core::node::{AccessMask, CreateRequest, FileId, LookupResult, Node, NodeError, NodeHost as _};
use gfs2_formats::ondisk::Dinode;
use linux::fuse::wire::{
    Attributes, DirentBuffer, Entry, KernelOffer, Operation, Range, Request, StatfsOut, feature,
};
use linux::fuse::{self, Reply};
use reactor::clock;

use crate::caller::CallingProcess;
use crate::convert::{self, AttrConverter, LONG_CACHE_TIMEOUT, errno};
use crate::dentries::DentryTracker;
use crate::dispatch::parking::Parking;
use crate::host::ReactorHost;
use crate::sync_sentinel::SyncSentinel;

/// The maximum number of requests in flight. The limit is high because each request is a blocked process, and some requests cannot
/// finish until a later one has been served.
const IN_FLIGHT_MAX: u32 = 1 << 16;
/// The size of a readdir entry with a short name, without and with attributes.
const ENTRY_BYTES: [u32; 2] = [32, 160];
/// How long a lookup of a moved directory's new name waits for the kernel to forget the old name.
const NEW_NAME_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a request about a moved directory's old parent waits for the kernel to forget the old name.
const OLD_PARENT_TIMEOUT: Duration = Duration::from_secs(2);
const DENTRY_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How often to check whether a signalled process has been killed. The kernel reports only the first signal.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The state that all request tasks share.
pub struct Dispatcher {
    pub node: Rc<Node>,
    pub host: Rc<ReactorHost>,
    pub sentinel: Rc<SyncSentinel>,
    pub attr_converter: AttrConverter,
    /// The cluster handles fcntl(2) and flock(2) locks, instead of the kernel.
    pub has_cluster_locks: bool,
    /// flock(2) locks on directories apply across nodes.
    pub has_directory_locks: bool,
    pub can_discard: bool,
    /// The ID and calling thread of the request being dispatched. `None` if the request must not be cancelled when its caller is
    /// killed.
    pub current_request: Cell<Option<(u64, CallingProcess)>>,
    /// The cancellable requests that are waiting, each with its task and thread.
    pub waiting: RefCell<IntMap<u64, (u64, CallingProcess)>>,
    /// A counter for file handles.
    pub handles: Cell<u64>,
    pub latencies: RefCell<Histogram>,
    /// What the kernel has offered, once it has.
    pub offer: Cell<Option<KernelOffer>>,
    pub parking: Parking,
}

/// The file system as the FUSE server sees it, with a callback that runs when the server drops it.
pub struct FuseAdapter(pub Rc<Dispatcher>, pub Option<Box<dyn FnOnce()>>);

impl Drop for FuseAdapter {
    fn drop(&mut self) {
        if let Some(on_drop) = self.1.take() {
            on_drop();
        }
    }
}

/// Calls `on_success` with the value, or replies with the errno of the error.
pub fn send_result<T>(reply: Reply, result: Result<T, NodeError>, on_success: impl FnOnce(Reply, T)) {
    match result {
        Ok(value) => on_success(reply, value),
        Err(e) => reply.error(errno(&e)),
    }
}

pub fn send_status<T>(reply: Reply, result: Result<T, NodeError>) {
    send_result(reply, result, |reply, _| reply.done());
}

fn is_change(operation: &Operation<'_>) -> bool {
    use Operation::*;

    matches!(
        operation,
        Create { .. }
            | Mknod { .. }
            | Mkdir { .. }
            | Symlink { .. }
            | Link { .. }
            | Unlink { .. }
            | Rmdir { .. }
            | Rename { .. }
            | Setattr(_)
            | Setxattr { .. }
            | Removexattr { .. }
            | Fallocate { .. }
    )
}

/// Whether a thread sends this request only after it has applied the directory entries of its previous reply. That is not true of
/// background requests, or of the GETXATTR with which a security module labels a new inode.
fn confirms_entries(operation: &Operation<'_>) -> bool {
    use Operation::*;

    is_change(operation)
        || matches!(operation, Lookup { .. } | Open { .. } | Opendir { .. } | Readdir { .. } | Flush { .. })
}

impl Dispatcher {
    pub fn is_shared(&self) -> bool {
        self.node.settings().node.is_some()
    }

    /// Adapts the mount to the kernel's FUSE_INIT. A restarted daemon repeats this.
    pub fn apply_offer(&self, offer: &KernelOffer) {
        self.offer.set(Some(*offer));

        let can_map = offer.has(feature::DIRECT_IO_ALLOW_MMAP);
        self.host.can_map_uncached.set(can_map && self.sentinel.receives_sync.get());

        if !offer.has(feature::SYNCFS) {
            self.sentinel.enable();
        }

        if self.is_shared() && !can_map && !self.node.settings().uses_page_cache {
            let line = "shared memory mappings fail with ENODEV, because this kernel cannot map uncached files; \
                        use Linux 6.6 or newer";
            self.host.log(gfs2_core::node::LogLevel::Warning, line);
        }
    }

    /// Spawns a task for a request, and runs it until it blocks.
    pub fn spawn(self: &Rc<Self>, task: impl AsyncFnOnce(&Dispatcher) + 'static) {
        let dispatcher = Rc::clone(self);
        let started_at = clock::now();
        let current_request = self.current_request.take();

        let number = self.node.spawn(async move {
            let _counted = dispatcher.host.requests.enter();
            task(&dispatcher).await;
            current_request.map(|(unique, _)| dispatcher.waiting.borrow_mut().remove(&unique));
            dispatcher.latencies.borrow_mut().record(clock::now().since(started_at));
        });

        self.node.run();
        if let Some((unique, process)) = current_request.filter(|_| self.node.has_task(number)) {
            self.waiting.borrow_mut().insert(unique, (number, process));
        }
    }

    /// Cancels an interrupted request only if its process is killed, because programs do not expect EINTR from a file system.
    async fn cancel_if_killed(&self, unique: u64) {
        while let Some((task, process)) = { self.waiting.borrow().get(&unique).copied() } {
            if process.is_killed() {
                return self.node.kill(task);
            }
            if self.node.sleep(SIGNAL_POLL_INTERVAL).await.is_err() {
                return;
            }
        }
    }

    fn create_inode(
        self: &Rc<Self>,
        request: &Request<'_>,
        name: &[u8],
        (new, umask): (NewInode, u32),
        reply: Reply,
    ) {
        let directory = self.attr_converter.file(request.node);
        let name = name.to_vec();
        let create_request =
            CreateRequest { new: NewInode { uid: request.uid, gid: request.gid, ..new }, umask };
        let thread = request.pid;

        self.spawn(async move |this| {
            send_result(reply, this.node.create(directory, &name, &create_request).await, |r, found| {
                r.entry(&this.entry(thread, directory, &name, &found));
            });
        });
    }

    /// Whether this entry names a directory that another node could move while the kernel caches its location.
    fn is_movable_directory(&self, name: &[u8], found: &LookupResult) -> bool {
        found.inode.is_directory() && self.is_shared() && name != b"." && name != b".."
    }

    fn has_other_parent(&self, directory: FileId, name: &[u8], found: &LookupResult) -> bool {
        self.is_movable_directory(name, found)
            && self.host.dentries.borrow().has_other_parent(FileId::of(found.inode.inum), directory)
    }

    /// Builds the entry for a reply to `thread`, and records that the kernel has it.
    pub fn entry(&self, thread: u32, directory: FileId, name: &[u8], found: &LookupResult) -> Entry {
        self.node.cache.record_entry_recipient(thread, directory, found);

        if self.is_movable_directory(name, found) {
            self.host
                .dentries
                .borrow_mut()
                .record_location(FileId::of(found.inode.inum), (directory, name.to_vec()));
        }
        self.plain_entry(found)
    }

    fn plain_entry(&self, found: &LookupResult) -> Entry {
        self.attr_converter.entry(found, self.host.attribute_timeout())
    }

    fn forget(&self, file: FileId, lookups: u64) {
        self.node.forget(file, lookups);
        if self.is_shared() && !self.node.cache.is_referenced(file) {
            self.host.dentries.borrow_mut().remove(file);
        }
    }

    async fn wait_while(
        &self,
        limit: Duration,
        is_pending: impl Fn(&DentryTracker) -> bool,
    ) -> Result<(), NodeError> {
        let end = clock::now() + limit;
        while is_pending(&self.host.dentries.borrow()) && clock::now() < end {
            self.node.sleep(DENTRY_POLL_INTERVAL).await?;
        }
        Ok(())
    }

    pub async fn getattr(&self, file: FileId, thread: u32) -> Result<(Dinode, bool), NodeError> {
        if self.host.dentries.borrow().is_invalidating_dentry(file) {
            self.wait_while(OLD_PARENT_TIMEOUT, |dentries| dentries.is_invalidating_dentry(file)).await?;
        }
        self.node.cache.getattr(file, thread).await
    }

    async fn find(&self, directory: FileId, name: &[u8]) -> Result<Option<LookupResult>, NodeError> {
        let Some(found) = self.node.lookup(directory, name).await? else { return Ok(None) };
        let file = FileId::of(found.inode.inum);

        if self.has_other_parent(directory, name, &found) {
            self.host.invalidate_dir_entry(file);
            self.forget(file, 1);
            self.wait_while(NEW_NAME_TIMEOUT, |dentries| dentries.invalidating_parent(file).is_some())
                .await?;

            if let Some(parent) = self.host.dentries.borrow().invalidating_parent(file) {
                self.host.invalidate_attributes(parent);
            }
        } else if self.host.dentries.borrow().is_invalidating_dentry(file) {
            self.forget(file, 1);
            self.wait_while(OLD_PARENT_TIMEOUT, |dentries| dentries.is_invalidating_dentry(file)).await?;
        } else {
            return Ok(Some(found));
        }

        self.node.lookup(directory, name).await
    }

    async fn lookup(&self, thread: u32, directory: FileId, name: &[u8], reply: Reply) {
        send_result(reply, self.find(directory, name).await, |reply, found| match found {
            Some(found) => reply.entry(&self.entry(thread, directory, name, &found)),
            None if self.is_shared() => reply.error(libc::ENOENT),
            None => reply.entry(&Entry { valid: LONG_CACHE_TIMEOUT, ..Entry::default() }),
        });
    }

    async fn list(&self, thread: u32, directory: FileId, range: Range, plus: bool, reply: Reply) {
        let wanted = (range.len / ENTRY_BYTES[usize::from(plus)]).max(1) as usize;
        send_result(reply, self.node.list(directory, range.offset, wanted, plus).await, |reply, names| {
            if range.flags & libc::O_NOATIME as u32 == 0 {
                self.node.touch_atime(directory);
            }

            let mut buffer = DirentBuffer::new(range.len, plus);
            for (dirent, inode) in names {
                let attributes = Attributes {
                    ino: dirent.inum.addr,
                    mode: (dirent.kind as u32) << 12,
                    ..Attributes::default()
                };

                let found = inode.map(|inode| self.node.listed(directory, inode));
                let reported = found.filter(|found| !self.has_other_parent(directory, &dirent.name, found));
                let entry = reported
                    .map_or(Entry { attributes, ..Entry::default() }, |reported| self.plain_entry(&reported));
                let fits = buffer.push(&dirent.name, dirent.cookie, &entry);

                match (found, reported) {
                    (_, Some(reported)) if fits => _ = self.entry(thread, directory, &dirent.name, &reported),
                    (Some(found), _) => self.forget(FileId::of(found.inode.inum), 1),
                    _ => {}
                }

                if !fits {
                    break;
                }

                if self.has_directory_locks && attributes.mode == libc::S_IFDIR && dirent.name != b".." {
                    self.node.directory_locks.prefetch_directory_glock(FileId::of(dirent.inum));
                }
            }

            reply.directory_entries(&buffer);
        });
    }

    pub async fn statfs(&self, reply: Reply) {
        send_result(reply, self.node.statfs().await, |reply, totals| {
            let [blocks, inodes] = [totals.total, totals.dinodes].map(|count| count.max(0) as u64);
            let free = (totals.free.max(0) as u64).min(blocks);
            let bytes = self.attr_converter.block_bytes;

            let space = StatfsOut {
                blocks,
                bfree: free,
                bavail: free,
                files: inodes + free,
                ffree: free,
                ..StatfsOut::default()
            };

            reply.space(&StatfsOut { bsize: bytes, frsize: bytes, namelen: 255, ..space });
        });
    }

    /// Repeats the permission check that the kernel made before it sent a request.
    fn recheck_access(&self, request: &Request<'_>) -> Result<(), NodeError> {
        /// __FMODE_EXEC
        const EXECUTES: u32 = 0x20;

        let check = |node, wanted| {
            self.node.cache.recheck_access(
                self.attr_converter.file(node),
                &CallingProcess::of(request),
                wanted,
            )
        };

        let wanted = match request.operation {
            Operation::Open { flags } if flags & EXECUTES != 0 => AccessMask::EXECUTE,
            Operation::Open { flags } | Operation::Opendir { flags } => {
                match flags as i32 & libc::O_ACCMODE {
                    libc::O_RDONLY => AccessMask::READ,
                    libc::O_WRONLY => AccessMask::WRITE,
                    _ => AccessMask::READ_WRITE,
                }
            }
            // The kernel looks up `.` and `..` only to resolve file handles.
            Operation::Lookup { name } if name != b"." && name != b".." => AccessMask::EXECUTE,
            Operation::Rename { to, .. } => {
                check(to, AccessMask::MODIFY_DIRECTORY).map(|()| AccessMask::MODIFY_DIRECTORY)?
            }
            Operation::Create { .. }
            | Operation::Mknod { .. }
            | Operation::Mkdir { .. }
            | Operation::Symlink { .. }
            | Operation::Link { .. }
            | Operation::Unlink { .. }
            | Operation::Rmdir { .. } => AccessMask::MODIFY_DIRECTORY,
            Operation::Setattr(changes) if changes.size.is_some() && changes.handle.is_none() => {
                AccessMask::WRITE
            }
            Operation::Getxattr { name, .. } if name.starts_with(b"user.") => AccessMask::READ,
            Operation::Setxattr { name, .. } | Operation::Removexattr { name }
                if name.starts_with(b"user.") =>
            {
                AccessMask::WRITE
            }
            _ => return Ok(()),
        };

        check(request.node, wanted)
    }

    fn dispatch_namespace_op(self: &Rc<Self>, request: &Request<'_>, reply: Reply) {
        let file = self.attr_converter.file(request.node);
        let Request { uid, pid, .. } = *request;

        match request.operation {
            Operation::Lookup { name } => {
                let name = name.to_vec();
                self.spawn(async move |this| this.lookup(pid, file, &name, reply).await);
            }
            Operation::Symlink { name, target } => {
                let new =
                    NewInode { mode: libc::S_IFLNK | 0o777, target: target.to_vec(), ..NewInode::default() };
                self.create_inode(request, name, (new, 0), reply);
            }
            Operation::Mknod { name, mode, rdev, umask } => {
                self.create_inode(
                    request,
                    name,
                    (NewInode { mode, device: convert::device(rdev), ..NewInode::default() }, umask),
                    reply,
                );
            }
            Operation::Mkdir { name, mode, umask } => {
                self.create_inode(
                    request,
                    name,
                    (NewInode { mode: libc::S_IFDIR | mode & 0o7777, ..NewInode::default() }, umask),
                    reply,
                );
            }
            Operation::Unlink { name } | Operation::Rmdir { name } => {
                let name = name.to_vec();
                let is_directory = matches!(request.operation, Operation::Rmdir { .. });
                self.spawn(async move |this| {
                    send_status(reply, this.node.remove(file, &name, is_directory).await);
                });
            }
            Operation::Rename { name, to, new_name, flags } => {
                let rename_mode = match flags {
                    0 => RenameMode::Replace,
                    libc::RENAME_NOREPLACE => RenameMode::NoReplace,
                    libc::RENAME_EXCHANGE => RenameMode::Exchange,
                    _ => return reply.error(libc::EINVAL),
                };

                let old = name.to_vec();
                let to = self.attr_converter.file(to);
                let new = new_name.to_vec();
                self.spawn(async move |this| {
                    let renamed = this.node.rename((file, &old), (to, &new), rename_mode, uid).await;
                    if renamed.is_ok() {
                        this.host.dentries.borrow_mut().renamed(
                            (file, old),
                            (to, new),
                            flags == libc::RENAME_EXCHANGE,
                        );
                    }

                    send_status(reply, renamed);
                });
            }
            Operation::Link { of, name } => {
                let of = self.attr_converter.file(of);
                let name = name.to_vec();
                self.spawn(async move |this| {
                    send_result(reply, this.node.link(file, &name, of, uid).await, |r, found| {
                        r.entry(&this.entry(pid, file, &name, &found));
                    });
                });
            }
            Operation::Readdir { range, plus } => {
                self.node.directory_locks.note_directory_read(file, range.handle);
                self.spawn(async move |this| this.list(pid, file, range, plus, reply).await);
            }
            _ => self.dispatch_attribute_op(request, reply),
        }
    }
}

impl fuse::FileSystem for FuseAdapter {
    fn features(&self) -> u64 {
        use feature::*;

        let always =
            EXPORT_SUPPORT | DONT_MASK | READDIRPLUS | READDIRPLUS_AUTO | PARALLEL_DIROPS | CACHE_SYMLINKS;
        let more = [
            (true, HANDLE_KILLPRIV_V2 | SYNCFS),
            (self.0.sentinel.receives_sync.get(), DIRECT_IO_ALLOW_MMAP),
            (self.0.is_shared(), AUTO_INVAL_DATA),
            (self.0.has_cluster_locks, POSIX_LOCKS | FLOCK_LOCKS),
            (self.0.node.settings().has_acls, POSIX_ACL),
        ];

        more.into_iter().filter(|(is_wanted, _)| *is_wanted).fold(always, |all, (_, more)| all | more)
    }

    fn on_init(&self, offer: &KernelOffer) {
        self.0.apply_offer(offer);
    }

    fn park(&self, request: &Request<'_>, encode: &dyn Fn() -> Vec<u8>) -> bool {
        self.0.park(request, encode)
    }

    fn unpark(&self) -> Vec<Vec<u8>> {
        self.0.unpark()
    }

    fn in_flight_max(&self) -> u32 {
        IN_FLIGHT_MAX
    }

    fn handle_request(&self, request: &Request<'_>, reply: Reply) {
        if SyncSentinel::owns(request.node) {
            return self.0.sentinel.handle_request(request, reply);
        }
        if let Err(e) = self.0.recheck_access(request) {
            return reply.error(errno(&e));
        }
        if is_change(&request.operation) {
            self.0.sentinel.note_change();
        }
        if confirms_entries(&request.operation) {
            self.0.node.cache.confirm_entries(request.pid);
        }

        let is_closing = matches!(request.operation, Operation::Flush { .. } | Operation::Release { .. });
        self.0.current_request.set((!is_closing).then_some((request.unique, CallingProcess::of(request))));
        self.0.dispatch_namespace_op(request, reply);
    }

    fn write(&self, request: &Request<'_>, range: Range, data: Bufs, reply: Reply) {
        let node = request.node;
        if SyncSentinel::owns(node) {
            return self.0.sentinel.handle_request(request, reply);
        }

        self.0.sentinel.note_change();
        let caller = CallingProcess::of(request);
        self.0.current_request.set(Some((request.unique, caller)));
        self.0.spawn(async move |this| {
            this.write(this.attr_converter.file(node), range, data, caller, reply).await;
        });
    }

    fn forget(&self, node: u64, lookups: u64) {
        self.0.forget(self.0.attr_converter.file(node), lookups);
    }

    fn interrupt(&self, unique: u64) {
        let dispatcher = Rc::clone(&self.0);
        dispatcher.node.file_locks.interrupt(unique);
        self.0.node.spawn(async move { dispatcher.cancel_if_killed(unique).await });
    }
}
