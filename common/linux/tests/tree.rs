//! Uses an in-memory file system through a real kernel. The test needs root and /dev/fuse, and fails without them.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use block::Bufs;
use linux::fuse::wire::{
    AttributeChanges, Attributes, DirentBuffer, Entry, Lock, OpenOut, Operation, ROOT, Range, Request,
    StatfsOut, Time, TimeOrNow, feature,
};
use linux::fuse::{Connection, FileSystem, FuseServer, Reply, mount};
use reactor::ReactorThread;
use rustix::fs::{FlockOperation, XattrFlags, flock, getxattr, setxattr, statvfs};

type OpResult = Result<OpReply, i32>;

enum OpReply {
    Empty,
    Entry(u64),
    Bytes(Vec<u8>),
}

#[derive(Default)]
struct Node {
    mode: u32,
    mtime: u64,
    /// The contents of a file, or the target of a symlink.
    bytes: Vec<u8>,
    /// The entries of a directory.
    entries: BTreeMap<Vec<u8>, u64>,
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

#[derive(Default)]
struct TreeState {
    nodes: BTreeMap<u64, Node>,
    last_node: u64,
    /// The owner of the file system's only lock.
    lock_owner: Option<u64>,
    /// The request ID and lock owner of each request that waits for the lock.
    waiting: Vec<(u64, u64)>,
}

struct Tree {
    state: RefCell<TreeState>,
    connection: Connection,
    forgotten: Cell<u64>,
}

impl TreeState {
    fn attributes(&self, node: u64) -> Attributes {
        let Some(n) = self.nodes.get(&node) else { return Attributes::default() };
        let size = n.bytes.len() as u64;
        let mtime = n.mtime;
        Attributes { ino: node, size, mtime, mode: n.mode, nlink: 1, blksize: 4096, ..Attributes::default() }
    }

    fn entry(&self, node: u64) -> Entry {
        Entry { node, attributes: self.attributes(node), ..Entry::default() }
    }

    fn node(&mut self, node: u64) -> Result<&mut Node, i32> {
        self.nodes.get_mut(&node).ok_or(libc::ESTALE)
    }

    fn find(&mut self, dir: u64, name: &[u8]) -> Result<u64, i32> {
        self.node(dir)?.entries.get(name).copied().ok_or(libc::ENOENT)
    }

    fn create_node(&mut self, dir: u64, name: &[u8], mode: u32, bytes: &[u8]) -> Result<u64, i32> {
        self.last_node += 1;
        let created = self.last_node;
        self.nodes.insert(created, Node { mode, bytes: bytes.to_vec(), ..Node::default() });
        self.node(dir)?.entries.insert(name.to_vec(), created);
        Ok(created)
    }

    fn change(&mut self, node: u64, changes: &AttributeChanges) -> Result<(), i32> {
        let node = self.node(node)?;
        if let Some(size) = changes.size {
            node.bytes.resize(size as usize, 0);
        }

        if let Some(mode) = changes.mode {
            node.mode = mode;
        }

        if let Some(TimeOrNow::At(Time { seconds, .. })) = changes.mtime {
            node.mtime = seconds;
        }
        Ok(())
    }

    fn handle_namespace_op(&mut self, node: u64, operation: &Operation<'_>) -> OpResult {
        match *operation {
            Operation::Lookup { name } => return self.find(node, name).map(OpReply::Entry),
            Operation::Mkdir { name, mode, .. } => {
                return self.create_node(node, name, libc::S_IFDIR | mode, &[]).map(OpReply::Entry);
            }
            Operation::Symlink { name, target } => {
                return self.create_node(node, name, libc::S_IFLNK | 0o777, target).map(OpReply::Entry);
            }
            Operation::Link { of, name } => {
                self.node(node)?.entries.insert(name.to_vec(), of);
                return Ok(OpReply::Entry(of));
            }
            Operation::Unlink { name } | Operation::Rmdir { name } => {
                self.find(node, name)?;
                self.node(node)?.entries.remove(name);
            }
            Operation::Rename { name, to, new_name, flags: 0 } => {
                let moved = self.find(node, name)?;
                self.node(node)?.entries.remove(name);
                self.node(to)?.entries.insert(new_name.to_vec(), moved);
            }
            Operation::Readlink => return Ok(OpReply::Bytes(self.node(node)?.bytes.clone())),
            Operation::Setxattr { name, value, .. } => {
                self.node(node)?.xattrs.insert(name.to_vec(), value.to_vec());
            }
            Operation::Getxattr { name, .. } => {
                let xattr_value = self.node(node)?.xattrs.get(name).cloned();
                return xattr_value.map(OpReply::Bytes).ok_or(libc::ENODATA);
            }
            Operation::Flush { .. } | Operation::Releasedir { .. } | Operation::Fsync { .. } => {}
            _ => return Err(libc::ENOSYS),
        }
        Ok(OpReply::Empty)
    }
}

impl Tree {
    fn lock(&self, unique: u64, lock: &Lock, wait: bool) {
        let mut state = self.state.borrow_mut();
        let free = state.lock_owner.is_none_or(|owner| owner == lock.owner);

        match lock.kind as i32 {
            libc::F_UNLCK if free => {
                drop(state);
                self.unlock();
                self.connection.reply(unique).done();
            }
            libc::F_UNLCK => self.connection.reply(unique).done(),
            _ if free => {
                state.lock_owner = Some(lock.owner);
                self.connection.reply(unique).done();
            }
            _ if wait => state.waiting.push((unique, lock.owner)),
            _ => self.connection.reply(unique).error(libc::EAGAIN),
        }
    }

    /// Releases the lock, and grants it to the next waiter.
    fn unlock(&self) {
        let mut state = self.state.borrow_mut();
        let next = state.waiting.pop();
        state.lock_owner = next.map(|(_, owner)| owner);

        if let Some((unique, _)) = next {
            self.connection.reply(unique).done();
        }
    }

    fn entries(&self, node: u64, range: Range, plus: bool) -> DirentBuffer {
        let state = self.state.borrow();
        let mut dir = DirentBuffer::new(range.len, plus);
        let entries = state.nodes.get(&node).map(|n| &n.entries);
        for (at, (name, node)) in (1u64..).zip(entries.into_iter().flatten()).skip(range.offset as usize) {
            if !dir.push(name, at, &state.entry(*node)) {
                break;
            }
        }

        dir
    }
}

impl FileSystem for Tree {
    fn features(&self) -> u64 {
        feature::FLOCK_LOCKS | feature::READDIRPLUS
    }

    fn handle_request(&self, request: &Request<'_>, reply: Reply) {
        let node = request.node;
        match request.operation {
            Operation::Getattr => reply.attributes(&self.state.borrow().attributes(node), Duration::ZERO),
            Operation::Setattr(changes) => {
                let mut state = self.state.borrow_mut();
                match state.change(node, &changes) {
                    Ok(()) => reply.attributes(&state.attributes(node), Duration::ZERO),
                    Err(errno) => reply.error(errno),
                }
            }
            Operation::Create { name, mode, .. } => {
                let mut state = self.state.borrow_mut();
                match state.create_node(node, name, libc::S_IFREG | mode, &[]) {
                    Ok(created) => reply.created(&state.entry(created), &OpenOut::default()),
                    Err(errno) => reply.error(errno),
                }
            }
            Operation::Open { .. } | Operation::Opendir { .. } => reply.opened(&OpenOut::default()),
            Operation::Read(range) => {
                let state = self.state.borrow();
                let bytes = state.nodes.get(&node).map_or(&[][..], |n| &n.bytes);
                let from = bytes.len().min(range.offset as usize);
                reply.bytes(&bytes[from..bytes.len().min(from + range.len as usize)]);
            }
            Operation::Readdir { range, plus } => reply.directory_entries(&self.entries(node, range, plus)),
            Operation::Setlk { lock, wait } => self.lock(reply.defer(), &lock, wait),
            Operation::Release { unlock, .. } => {
                if unlock.is_some() && self.state.borrow().lock_owner == unlock {
                    self.unlock();
                }
                reply.done();
            }
            Operation::Statfs => {
                reply.space(&StatfsOut { blocks: 7, bsize: 4096, frsize: 4096, ..StatfsOut::default() });
            }
            operation => {
                let mut state = self.state.borrow_mut();
                match state.handle_namespace_op(node, &operation) {
                    Ok(OpReply::Empty) => reply.done(),
                    Ok(OpReply::Entry(found)) => reply.entry(&state.entry(found)),
                    Ok(OpReply::Bytes(bytes)) => match operation {
                        Operation::Getxattr { size: 0, .. } => reply.size(bytes.len() as u32),
                        _ => reply.bytes(&bytes),
                    },
                    Err(errno) => reply.error(errno),
                }
            }
        }
    }

    fn write(&self, request: &Request<'_>, range: Range, data: Bufs, reply: Reply) {
        let mut state = self.state.borrow_mut();
        let Ok(node) = state.node(request.node) else { return reply.error(libc::ESTALE) };
        let mut at = range.offset as usize;
        node.bytes.resize(node.bytes.len().max(at + range.len as usize), 0);

        for buf in &data {
            node.bytes[at..at + buf.len()].copy_from_slice(buf);
            at += buf.len();
        }

        reply.written(range.len);
    }

    fn forget(&self, _: u64, lookups: u64) {
        self.forgotten.set(self.forgotten.get() + lookups);
    }
}

#[test]
fn files_directories_links_and_locks_work_needs_root() {
    let reactor = ReactorThread::start("tree").unwrap();
    let server = reactor
        .install(Duration::from_secs(9), |context, token_range| Ok(FuseServer::new(context, token_range)))
        .unwrap();
    let mounted = mount("tree", libc::S_IFDIR | 0o755, &["default_permissions"]).unwrap();
    let fuse = Arc::clone(&mounted.fuse);
    let added = server.call(Duration::from_secs(9), move |server| {
        server.add(fuse, false, |_, connection| {
            let root = Node { mode: libc::S_IFDIR | 0o755, ..Node::default() };
            let state =
                TreeState { nodes: BTreeMap::from([(ROOT, root)]), last_node: ROOT, ..TreeState::default() };
            let state = RefCell::new(state);
            let tree = Tree { state, connection: connection.clone(), forgotten: Cell::new(0) };

            Ok::<_, ()>(Rc::new(tree) as Rc<dyn FileSystem>)
        })
    });
    added.unwrap().unwrap();
    let root = PathBuf::from(format!("/proc/self/fd/{}", mounted.root.as_raw_fd()));
    let names = |dir: &str| {
        let entries = fs::read_dir(root.join(dir)).unwrap();
        let mut names: Vec<_> = entries.map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    };

    // The data is larger than one FUSE write, and ends in the middle of a buffer.
    let data: Vec<u8> = (0..(1 << 20) + 5000u64).map(|i| (i * i / 7) as u8).collect();
    fs::create_dir(root.join("a directory")).unwrap();
    fs::write(root.join("a directory/file"), &data).unwrap();
    assert!(fs::read(root.join("a directory/file")).unwrap() == data);
    fs::rename(root.join("a directory/file"), root.join("moved")).unwrap();
    symlink("moved", root.join("link")).unwrap();
    assert_eq!(names("."), ["a directory", "link", "moved"]);
    assert!(names("a directory").is_empty());
    assert_eq!(fs::read_link(root.join("link")).unwrap(), PathBuf::from("moved"));
    for i in 0..500 {
        drop(File::create(root.join(format!("a directory/{i:0100}"))).unwrap());
    }
    assert_eq!(names("a directory").len(), 500, "the listing must span several replies");
    assert_eq!(fs::read(root.join("none")).unwrap_err().kind(), ErrorKind::NotFound);

    let file = OpenOptions::new().read(true).write(true).open(root.join("moved")).unwrap();
    file.set_len(10).unwrap();
    file.write_all_at(b"end", 9).unwrap();
    file.set_permissions(fs::Permissions::from_mode(0o600)).unwrap();
    let mtime = SystemTime::UNIX_EPOCH + Duration::from_secs(1_234_567_890);
    file.set_modified(mtime).unwrap();
    let meta = fs::metadata(root.join("moved")).unwrap();
    assert_eq!((meta.len(), meta.permissions().mode(), meta.modified().unwrap()), (12, 0o100_600, mtime));
    setxattr(root.join("moved"), "user.note", b"value", XattrFlags::empty()).unwrap();
    let mut xattr_value = [0u8; 16];
    assert_eq!(getxattr(root.join("moved"), "user.note", &mut xattr_value).unwrap(), 5);
    assert_eq!((&xattr_value[..5], statvfs(&root).unwrap().f_blocks), (&b"value"[..], 7));

    flock(&file, FlockOperation::LockExclusive).unwrap();
    let other = File::open(root.join("moved")).unwrap();
    assert!(flock(&other, FlockOperation::NonBlockingLockExclusive).is_err());
    let waiter = std::thread::spawn(move || flock(&other, FlockOperation::LockExclusive));
    flock(&file, FlockOperation::Unlock).unwrap();
    waiter.join().unwrap().unwrap();

    fs::remove_file(root.join("link")).unwrap();
    assert_eq!(names("."), ["a directory", "moved"]);
    drop(file);
    mounted.abort().unwrap();
    assert!(fs::read_dir(&root).is_err());
    reactor.stop();
}
