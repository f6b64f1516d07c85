//! The way back to the kernel.

use std::cell::{Cell, RefCell};
use std::io::IoSlice;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use zerocopy::{Immutable, IntoBytes};

use crate::wire::{
    AttrOut, Attributes, CreateOut, Entry, EntryOut, Folder, Lock, LockOut, Opened, OutHeader, SizeOut, Space,
};

/// Connections with something to read.
pub(crate) type Ready = Rc<RefCell<Vec<usize>>>;

/// The kernel's end of a file system. Clones are of the same one; its file stays open as long as one is there.
#[derive(Clone)]
pub struct Connection(Rc<Shared>);

struct Shared {
    fuse: Arc<OwnedFd>,
    /// Requests without an answer.
    in_flight: Cell<u32>,
    /// It is not read until one is answered.
    full: Cell<bool>,
    key: usize,
    ready: Ready,
}

impl Connection {
    pub(crate) fn new(fuse: Arc<OwnedFd>, key: usize, ready: Ready) -> Connection {
        Connection(Rc::new(Shared { fuse, in_flight: Cell::new(0), full: Cell::new(false), key, ready }))
    }

    pub(crate) fn fuse(&self) -> &Arc<OwnedFd> {
        &self.0.fuse
    }

    pub(crate) fn in_flight(&self) -> u32 {
        self.0.in_flight.get()
    }

    pub(crate) fn wait_for_an_answer(&self) {
        self.0.full.set(true);
    }

    /// For a request that was just read.
    pub(crate) fn begin(&self, unique: u64) -> Reply {
        self.0.in_flight.set(self.in_flight() + 1);
        self.reply(unique)
    }

    /// The reply that [`Reply::later`] put off.
    pub fn reply(&self, unique: u64) -> Reply {
        Reply { connection: self.clone(), unique: Some(unique) }
    }

    fn send(&self, parts: &[IoSlice<'_>]) {
        let shared = &*self.0;
        shared.in_flight.set(self.in_flight().saturating_sub(1));
        if shared.full.replace(false) {
            shared.ready.borrow_mut().push(shared.key);
        }
        match rustix::io::writev(shared.fuse.as_fd(), parts) {
            // The request was given up by whoever asked, or the connection has ended.
            Ok(_) | Err(Errno::NOENT | Errno::NODEV | Errno::PERM) => {}
            Err(e) => tracing::error!("the kernel does not take an answer: {e}"),
        }
    }
}

/// The reply to one request, to be given once; one that is dropped says EIO.
#[must_use]
pub struct Reply {
    connection: Connection,
    unique: Option<u64>,
}

impl Reply {
    /// Puts the reply off: [`Connection::reply`] gives it again for this number, which a block request can carry as its frame's token.
    pub fn later(mut self) -> u64 {
        self.unique.take().unwrap_or_default()
    }

    fn send(&mut self, header: impl FnOnce(u64) -> OutHeader, payload: &[u8]) {
        if let Some(unique) = self.unique.take() {
            let header = header(unique);
            let parts = [IoSlice::new(header.as_bytes()), IoSlice::new(payload)];
            self.connection.send(if payload.is_empty() { &parts[..1] } else { &parts[..] });
        }
    }

    fn value(self, value: &(impl IntoBytes + Immutable)) {
        self.bytes(value.as_bytes());
    }

    /// It is done.
    pub fn done(self) {
        self.bytes(&[]);
    }

    /// Refused, with a number of errno(3).
    pub fn error(mut self, errno: i32) {
        self.send(|unique| OutHeader::error(unique, errno), &[]);
    }

    /// What was read: of a file, a link's target, an extended attribute.
    pub fn bytes(mut self, bytes: &[u8]) {
        self.send(|unique| OutHeader::ok(unique, bytes.len()), bytes);
    }

    /// What was read, in pieces of `len` bytes together; they are not copied.
    pub fn pieces<T: std::ops::Deref<Target = [u8]>>(mut self, pieces: &[T], len: usize) {
        if let [only] = pieces {
            return self.bytes(only);
        }
        if let Some(unique) = self.unique.take() {
            let header = OutHeader::ok(unique, len);
            let parts = std::iter::once(header.as_bytes()).chain(pieces.iter().map(|piece| &**piece));
            self.connection.send(&parts.map(IoSlice::new).collect::<Vec<_>>());
        }
    }

    /// So many bytes were written.
    pub fn written(self, bytes: u32) {
        self.value(&SizeOut { size: bytes, padding: 0 });
    }

    /// So many bytes an extended attribute has, or all of their names.
    pub fn size(self, bytes: u32) {
        self.written(bytes);
    }

    /// Where the next data or hole is.
    pub fn offset(self, offset: u64) {
        self.value(&offset);
    }

    /// What a node is; the kernel goes by it for so long.
    pub fn attributes(self, attributes: &Attributes, valid: Duration) {
        self.value(&AttrOut::new(attributes, valid));
    }

    /// What was found or made. It counts as a lookup.
    pub fn entry(self, entry: &Entry) {
        self.value(&EntryOut::from(entry));
    }

    /// The file or folder is open.
    pub fn opened(self, opened: &Opened) {
        self.value(opened);
    }

    /// It was made, and is open.
    pub fn created(self, entry: &Entry, opened: &Opened) {
        self.value(&CreateOut { entry: EntryOut::from(entry), opened: *opened });
    }

    /// A folder's entries.
    pub fn folder(self, folder: &Folder) {
        self.bytes(folder.bytes());
    }

    /// Who has a lock; one of the kind F_UNLCK: nobody.
    pub fn lock(self, lock: &Lock) {
        self.value(&LockOut::from(lock));
    }

    /// An ioctl(2) went well, and gives this.
    pub fn ioctl(self, output: &[u8]) {
        self.pieces(&[&[0; 16][..], output], 16 + output.len());
    }

    /// Free space.
    pub fn space(self, space: &Space) {
        self.value(space);
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if self.unique.is_some() {
            self.send(|unique| OutHeader::error(unique, libc::EIO), &[]);
        }
    }
}
