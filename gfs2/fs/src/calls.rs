//! The kernel's requests, each a task of the node; here those about names and attributes.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use base::Histogram;
use block::Bufs;
use fuse::Reply;
use fuse::wire::{Attributes, Entry, Folder, Operation, Range, Request, Space, When, feature};
use gfs2_core::attributes::Expect;
use gfs2_core::files::Settings;
use gfs2_core::names::{New, Taken};
use gfs2_node::{Changes, Error, FileId, Found, Host as _, Making, Node, Refused};
use gfs2_ondisk::{Dinode, Flags};
use reactor::clock;

use crate::convert::{self, LONG, Numbers, errno};
use crate::host::Host;
use crate::places::Places;

/// Requests without an answer: each is a process that waits, and some wait for those that come later.
const IN_FLIGHT_MAX: u32 = 1 << 16;
/// Bytes of an entry of a folder with a short name, without and with its attributes.
const ENTRY_BYTES: [u32; 2] = [32, 160];
/// How long it is waited for that the kernel forgets a directory's old name: by a lookup of the new one, by a question about the old parent,
/// and between two looks.
const NEW_NAME: Duration = Duration::from_millis(200);
const OLD_PARENT: Duration = Duration::from_secs(2);
const LOOKS: Duration = Duration::from_millis(1);

/// What the tasks share.
pub struct Calls {
    pub node: Rc<Node>,
    pub host: Rc<Host>,
    pub numbers: Numbers,
    /// Locks of fcntl(2) and flock(2) are the cluster's, not the kernel's.
    pub has_locks: bool,
    /// Counts what was opened.
    pub handles: Cell<u64>,
    pub times: RefCell<Histogram>,
}

/// The file system that the server has, and what is done when it has it no more.
pub struct Door(pub Rc<Calls>, pub Option<Box<dyn FnOnce()>>);

impl Drop for Door {
    fn drop(&mut self) {
        self.1.take().into_iter().for_each(|end| end());
    }
}

/// Gives `answer` what went well.
pub fn end<T>(reply: Reply, result: Result<T, Error>, answer: impl FnOnce(Reply, T)) {
    match result {
        Ok(value) => answer(reply, value),
        Err(e) => reply.error(errno(&e)),
    }
}

pub fn done<T>(reply: Reply, result: Result<T, Error>) {
    end(reply, result, |reply, _| reply.done());
}

/// Answers a question for an attribute or for their names.
fn sized(reply: Reply, size: u32, bytes: &[u8]) {
    match size {
        0 => reply.size(bytes.len() as u32),
        _ if bytes.len() > size as usize => reply.error(libc::ERANGE),
        _ => reply.bytes(bytes),
    }
}

/// Whether a process has that group beside its first one.
fn is_member(pid: u32, gid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let groups = status.lines().find_map(|line| line.strip_prefix("Groups:")).unwrap_or_default();
    groups.split_whitespace().any(|group| group.parse() == Ok(gid))
}

impl Calls {
    pub fn is_shared(&self) -> bool {
        self.node.settings().node.is_some()
    }

    /// Runs a request as far as it gets now.
    pub fn task(self: &Rc<Self>, task: impl AsyncFnOnce(&Calls) + 'static) {
        let (calls, began) = (Rc::clone(self), clock::now());
        self.node.spawn(async move {
            task(&calls).await;
            calls.times.borrow_mut().record(clock::now().since(began));
        });
        self.node.run();
    }

    fn make(self: &Rc<Self>, request: &Request<'_>, name: &[u8], (new, umask): (New, u32), reply: Reply) {
        let (directory, name) = (self.numbers.file(request.node), name.to_vec());
        let making = Making { new: New { uid: request.uid, gid: request.gid, ..new }, umask };
        self.task(async move |c| {
            end(reply, c.node.create(directory, &name, &making).await, |r, found| {
                r.entry(&c.entry(directory, &name, &found));
            });
        });
    }

    /// Whether the kernel keeps this name as that of a directory which another node may move.
    fn is_place(&self, name: &[u8], found: &Found) -> bool {
        found.inode.is_directory() && self.is_shared() && name != b"." && name != b".."
    }

    fn is_elsewhere(&self, directory: FileId, name: &[u8], found: &Found) -> bool {
        self.is_place(name, found)
            && self.host.places.borrow().is_elsewhere(FileId::of(found.inode.inum), directory)
    }

    /// The kernel is about to hear of a name.
    fn entry(&self, directory: FileId, name: &[u8], found: &Found) -> Entry {
        if self.is_place(name, found) {
            self.host.places.borrow_mut().put(FileId::of(found.inode.inum), (directory, name.to_vec()));
        }
        self.numbers.entry(found)
    }

    fn forget(&self, file: FileId, lookups: u64) {
        self.node.forget(file, lookups);
        if self.is_shared() && !self.node.is_known(file) {
            self.host.places.borrow_mut().remove(file);
        }
    }

    async fn wait_while(&self, limit: Duration, waits: impl Fn(&Places) -> bool) -> Result<(), Error> {
        let end = clock::now() + limit;
        while waits(&self.host.places.borrow()) && clock::now() < end {
            self.node.sleep(LOOKS).await?;
        }
        Ok(())
    }

    async fn stat(&self, file: FileId) -> Result<Dinode, Error> {
        if self.host.places.borrow().loses_a_name(file) {
            self.wait_while(OLD_PARENT, |places| places.loses_a_name(file)).await?;
        }
        self.node.stat(file).await
    }

    async fn find(&self, directory: FileId, name: &[u8]) -> Result<Option<Found>, Error> {
        let Some(found) = self.node.lookup(directory, name).await? else { return Ok(None) };
        let file = FileId::of(found.inode.inum);
        if self.is_elsewhere(directory, name, &found) {
            self.host.forget_place(file);
            self.forget(file, 1);
            self.wait_while(NEW_NAME, |places| places.leaves(file).is_some()).await?;
            if let Some(parent) = self.host.places.borrow().leaves(file) {
                self.host.forget_attributes(parent);
            }
        } else if self.host.places.borrow().loses_a_name(file) {
            self.forget(file, 1);
            self.wait_while(OLD_PARENT, |places| places.loses_a_name(file)).await?;
        } else {
            return Ok(Some(found));
        }
        self.node.lookup(directory, name).await
    }

    async fn lookup(&self, directory: FileId, name: &[u8], reply: Reply) {
        end(reply, self.find(directory, name).await, |reply, found| match found {
            Some(found) => reply.entry(&self.entry(directory, name, &found)),
            None if self.is_shared() => reply.error(libc::ENOENT),
            None => reply.entry(&Entry { valid: LONG, ..Entry::default() }),
        });
    }

    async fn list(&self, directory: FileId, range: Range, plus: bool, reply: Reply) {
        let wanted = (range.len / ENTRY_BYTES[usize::from(plus)]).max(1) as usize;
        end(reply, self.node.list(directory, range.offset, wanted, plus).await, |reply, names| {
            let mut folder = Folder::new(range.len, plus);
            for (named, inode) in names {
                let attributes = Attributes {
                    ino: named.inum.addr,
                    mode: (named.kind as u32) << 12,
                    ..Attributes::default()
                };
                let found = inode.map(|inode| self.node.listed(directory, inode));
                let told = found.filter(|found| !self.is_elsewhere(directory, &named.name, found));
                let entry =
                    told.map_or(Entry { attributes, ..Entry::default() }, |told| self.numbers.entry(&told));
                let fits = folder.push(&named.name, named.cookie, &entry);
                match (found, told) {
                    (_, Some(told)) if fits => _ = self.entry(directory, &named.name, &told),
                    (Some(found), _) => self.forget(FileId::of(found.inode.inum), 1),
                    _ => {}
                }
                if !fits {
                    break;
                }
            }
            reply.folder(&folder);
        });
    }

    async fn statfs(&self, reply: Reply) {
        end(reply, self.node.statfs().await, |reply, totals| {
            let [blocks, inodes] = [totals.total, totals.dinodes].map(|count| count.max(0) as u64);
            let (free, bytes) = ((totals.free.max(0) as u64).min(blocks), self.numbers.block_bytes);
            let space = Space {
                blocks,
                bfree: free,
                bavail: free,
                files: inodes + free,
                ffree: free,
                ..Space::default()
            };
            reply.space(&Space { bsize: bytes, frsize: bytes, namelen: 255, ..space });
        });
    }

    fn of_names(self: &Rc<Self>, request: &Request<'_>, reply: Reply) {
        let (file, uid) = (self.numbers.file(request.node), request.uid);
        match request.operation {
            Operation::Lookup { name } => {
                let name = name.to_vec();
                self.task(async move |c| c.lookup(file, &name, reply).await);
            }
            Operation::Symlink { name, target } => {
                let new = New { mode: libc::S_IFLNK | 0o777, target: target.to_vec(), ..New::default() };
                self.make(request, name, (new, 0), reply);
            }
            Operation::Mknod { name, mode, rdev, umask } => {
                self.make(
                    request,
                    name,
                    (New { mode, device: convert::device(rdev), ..New::default() }, umask),
                    reply,
                );
            }
            Operation::Mkdir { name, mode, umask } => {
                self.make(
                    request,
                    name,
                    (New { mode: libc::S_IFDIR | mode & 0o7777, ..New::default() }, umask),
                    reply,
                );
            }
            Operation::Unlink { name } | Operation::Rmdir { name } => {
                let (name, is_directory) =
                    (name.to_vec(), matches!(request.operation, Operation::Rmdir { .. }));
                self.task(async move |c| done(reply, c.node.remove(file, &name, is_directory).await));
            }
            Operation::Rename { name, to, new_name, flags } => {
                let taken = match flags {
                    0 => Taken::Replace,
                    libc::RENAME_NOREPLACE => Taken::Refuse,
                    libc::RENAME_EXCHANGE => Taken::Exchange,
                    _ => return reply.error(libc::EINVAL),
                };
                let (old, to, new) = (name.to_vec(), self.numbers.file(to), new_name.to_vec());
                self.task(async move |c| {
                    let renamed = c.node.rename((file, &old), (to, &new), taken, uid).await;
                    if renamed.is_ok() {
                        c.host.places.borrow_mut().renamed(
                            (file, old),
                            (to, new),
                            flags == libc::RENAME_EXCHANGE,
                        );
                    }
                    done(reply, renamed);
                });
            }
            Operation::Link { of, name } => {
                let (of, name) = (self.numbers.file(of), name.to_vec());
                self.task(async move |c| {
                    end(reply, c.node.link(file, &name, of, uid).await, |r, found| {
                        r.entry(&c.numbers.entry(&found));
                    });
                });
            }
            Operation::Readdir { range, plus } => {
                self.task(async move |c| c.list(file, range, plus, reply).await);
            }
            _ => self.of_attributes(request, reply),
        }
    }

    async fn set(&self, file: FileId, given: &fuse::wire::Changes, uid: u32) -> Result<Dinode, Error> {
        let times = [given.atime, given.mtime];
        if times.iter().any(|when| matches!(when, Some(When::At(_))))
            && self.node.stat(file).await?.has(Flags::APPEND_ONLY)
        {
            return Err(Refused::Immutable.into());
        }
        let now = self.host.time();
        let [atime, mtime] = times.map(|when| convert::time(when, now));
        let settings = Settings { mode: given.mode, uid: given.uid, gid: given.gid, atime, mtime };
        let (size, takes_privileges) = (given.size, given.takes_privileges);
        self.node.set(file, &Changes { settings, size, takes_privileges, is_privileged: uid == 0 }).await
    }

    fn of_attributes(self: &Rc<Self>, request: &Request<'_>, reply: Reply) {
        let (file, Request { uid, gid, pid, .. }) = (self.numbers.file(request.node), *request);
        let numbers = self.numbers;
        let attributes = move |reply: Reply, inode| reply.attributes(&numbers.attributes(&inode), LONG);
        match request.operation {
            Operation::Getattr => self.task(async move |c| end(reply, c.stat(file).await, attributes)),
            Operation::Setattr(given) => {
                self.task(async move |c| end(reply, c.set(file, &given, uid).await, attributes));
            }
            Operation::Readlink => {
                self.task(async move |c| end(reply, c.node.read_link(file).await, |r, to| r.bytes(&to)));
            }
            Operation::Statfs => self.task(async move |c| c.statfs(reply).await),
            Operation::Getxattr { name, size } => {
                let name = name.to_vec();
                self.task(async move |c| {
                    end(reply, c.node.attribute(file, &name).await, |r, value| sized(r, size, &value));
                });
            }
            Operation::Listxattr { size } => self.task(async move |c| {
                end(reply, c.node.attributes(file).await, |reply, names| {
                    let shown = names.into_iter().filter(|name| uid == 0 || !name.starts_with(b"trusted."));
                    sized(
                        reply,
                        size,
                        &shown.flat_map(|name| name.into_iter().chain([0])).collect::<Vec<u8>>(),
                    );
                });
            }),
            Operation::Setxattr { name, value, flags } => {
                let expect = match flags as i32 {
                    libc::XATTR_CREATE => Expect::None,
                    libc::XATTR_REPLACE => Expect::Some,
                    _ => Expect::Any,
                };
                let (name, value) = (name.to_vec(), value.to_vec());
                self.task(async move |c| {
                    let set = async {
                        let inode = c.node.stat(file).await?;
                        let matters = uid != 0 && inode.mode & libc::S_ISGID != 0;
                        let is_stranger = matters && inode.gid != gid && !is_member(pid, inode.gid);
                        c.node.set_attribute(file, (&name, &value), expect, (uid, is_stranger)).await
                    };
                    done(reply, set.await);
                });
            }
            Operation::Removexattr { name } => {
                let name = name.to_vec();
                self.task(async move |c| done(reply, c.node.remove_attribute(file, &name).await));
            }
            Operation::Ioctl { command, input, size } => {
                let flags = input.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes));
                self.task(async move |c| c.ioctl(file, command, (flags, size), reply).await);
            }
            _ => self.of_files(request, reply),
        }
    }

    /// What lsattr(1) and chattr(1) ask for.
    async fn ioctl(&self, file: FileId, command: u32, (given, size): (Option<u32>, u32), reply: Reply) {
        const GET_FLAGS: u32 = 0x6601;
        const SET_FLAGS: u32 = 0x6602;
        const GET_XFLAGS: u32 = 0x581f;
        match (command & 0xffff, given) {
            (get @ (GET_FLAGS | GET_XFLAGS), _) if size >= 4 => {
                end(reply, self.node.stat(file).await, |reply, inode| {
                    let (flags, mut output) = (convert::flags(&inode), vec![0; size.min(64) as usize]);
                    output[..4]
                        .copy_from_slice(&if get == GET_FLAGS { flags.0 } else { flags.1 }.to_ne_bytes());
                    reply.ioctl(&output);
                });
            }
            (SET_FLAGS, Some(flags)) => {
                let set = async {
                    let flags = convert::own_flags(&self.node.stat(file).await?, flags)
                        .ok_or(Refused::Unsupported)?;
                    self.node.set_flags(file, flags).await
                };
                end(reply, set.await, |reply, ()| {
                    self.host.forget_attributes(file);
                    reply.ioctl(&[]);
                });
            }
            _ => reply.error(libc::ENOTTY),
        }
    }
}

impl fuse::FileSystem for Door {
    fn features(&self) -> u64 {
        use feature::*;
        let always =
            EXPORT_SUPPORT | DONT_MASK | READDIRPLUS | READDIRPLUS_AUTO | PARALLEL_DIROPS | CACHE_SYMLINKS;
        let more = [
            (true, HANDLE_KILLPRIV_V2),
            (self.0.is_shared(), AUTO_INVAL_DATA),
            (self.0.has_locks, POSIX_LOCKS | FLOCK_LOCKS),
            (self.0.node.settings().has_acls, POSIX_ACL),
        ];
        more.into_iter().filter(|(is_wanted, _)| *is_wanted).fold(always, |all, (_, more)| all | more)
    }

    fn in_flight_max(&self) -> u32 {
        IN_FLIGHT_MAX
    }

    fn call(&self, request: &Request<'_>, reply: Reply) {
        self.0.of_names(request, reply);
    }

    fn write(&self, node: u64, range: Range, data: Bufs, reply: Reply) {
        self.0.task(async move |c| c.write(c.numbers.file(node), range, data, reply).await);
    }

    fn forget(&self, node: u64, lookups: u64) {
        self.0.forget(self.0.numbers.file(node), lookups);
    }

    fn interrupt(&self, unique: u64) {
        self.0.node.interrupt(unique);
    }
}
