//! Sends replies to the kernel.

use std::cell::{Cell, RefCell};
use std::io::IoSlice;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use zerocopy::{Immutable, IntoBytes};

use crate::fuse::wire::{
    AttrOut, Attributes, CreateOut, DirentBuffer, Entry, EntryOut, Lock, LockOut, OpenOut, OutHeader,
    SizeOut, StatfsOut,
};

/// The keys of the connections that have requests to read.
pub(crate) type ReadyConnections = Rc<RefCell<Vec<usize>>>;

/// A file system's connection to the kernel. Clones share the connection, whose file stays open until the last one is dropped.
#[derive(Clone)]
pub struct Connection(Rc<ConnectionShared>);

struct ConnectionShared {
    fuse: Arc<OwnedFd>,
    /// The number of unanswered requests.
    in_flight: Cell<u32>,
    /// Whether reading is paused until a request is answered.
    is_paused: Cell<bool>,
    key: usize,
    ready: ReadyConnections,
}

impl Connection {
    pub(crate) fn new(fuse: Arc<OwnedFd>, key: usize, ready: ReadyConnections) -> Connection {
        Connection(Rc::new(ConnectionShared {
            fuse,
            in_flight: Cell::new(0),
            is_paused: Cell::new(false),
            key,
            ready,
        }))
    }

    pub(crate) fn fuse(&self) -> &Arc<OwnedFd> {
        &self.0.fuse
    }

    pub(crate) fn in_flight(&self) -> u32 {
        self.0.in_flight.get()
    }

    pub(crate) fn pause_until_reply(&self) {
        self.0.is_paused.set(true);
    }

    /// Creates the reply for a request that was just read.
    pub(crate) fn new_reply(&self, unique: u64) -> Reply {
        self.0.in_flight.set(self.in_flight() + 1);
        self.reply(unique)
    }

    /// Recreates a deferred reply from the ID that [`Reply::defer`] returned.
    pub fn reply(&self, unique: u64) -> Reply {
        Reply { connection: self.clone(), unique: Some(unique) }
    }

    fn end_request(&self) {
        let shared = &*self.0;
        shared.in_flight.set(self.in_flight().saturating_sub(1));

        if shared.is_paused.replace(false) {
            shared.ready.borrow_mut().push(shared.key);
        }
    }

    fn send(&self, parts: &[IoSlice<'_>]) {
        self.end_request();

        match rustix::io::writev(self.0.fuse.as_fd(), parts) {
            // These errors mean that the caller abandoned the request, or that the connection has ended.
            Ok(_) | Err(Errno::NOENT | Errno::NODEV | Errno::PERM) => {}
            Err(e) => tracing::error!(error = %e, "cannot send a FUSE reply to the kernel"),
        }
    }
}

/// The reply to one request, which can be sent once. Dropping it replies with EIO.
#[must_use]
pub struct Reply {
    connection: Connection,
    unique: Option<u64>,
}

impl Reply {
    /// Defers the reply and returns its ID, from which [`Connection::reply`] recreates it. The ID fits in the token of a block
    /// request's completion frame.
    pub fn defer(mut self) -> u64 {
        self.unique.take().unwrap_or_default()
    }

    /// Sends no reply, because the request will be served again from its beginning.
    pub fn abandon(mut self) {
        self.unique = None;
        self.connection.end_request();
    }

    fn send(&mut self, header: impl FnOnce(u64) -> OutHeader, payload: &[u8]) {
        if let Some(unique) = self.unique.take() {
            let header = header(unique);
            let parts = [IoSlice::new(header.as_bytes()), IoSlice::new(payload)];
            self.connection.send(if payload.is_empty() { &parts[..1] } else { &parts[..] });
        }
    }

    fn send_struct(self, value: &(impl IntoBytes + Immutable)) {
        self.bytes(value.as_bytes());
    }

    /// Replies with success and no data.
    pub fn done(self) {
        self.bytes(&[]);
    }

    /// Replies with an errno(3) value.
    pub fn error(mut self, errno: i32) {
        self.send(|unique| OutHeader::error(unique, errno), &[]);
    }

    /// Replies with data: file content, a link's target or an extended attribute.
    pub fn bytes(mut self, bytes: &[u8]) {
        self.send(|unique| OutHeader::ok(unique, bytes.len()), bytes);
    }

    /// Replies with data in several pieces that total `len` bytes, without copying them.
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

    /// Replies with the number of bytes written.
    pub fn written(self, bytes: u32) {
        self.send_struct(&SizeOut { size: bytes, padding: 0 });
    }

    /// Replies with the size of an extended attribute, or of the list of their names.
    pub fn size(self, bytes: u32) {
        self.written(bytes);
    }

    /// Replies with the offset of the next data or hole.
    pub fn offset(self, offset: u64) {
        self.send_struct(&offset);
    }

    /// Replies with a node's attributes, which the kernel caches for `valid`.
    pub fn attributes(self, attributes: &Attributes, valid: Duration) {
        self.send_struct(&AttrOut::new(attributes, valid));
    }

    /// Replies with an entry that was found or created. This counts as a lookup.
    pub fn entry(self, entry: &Entry) {
        self.send_struct(&EntryOut::from(entry));
    }

    /// Replies that the file or directory is open.
    pub fn opened(self, opened: &OpenOut) {
        self.send_struct(opened);
    }

    /// Replies that the file was created and opened.
    pub fn created(self, entry: &Entry, opened: &OpenOut) {
        self.send_struct(&CreateOut { entry: EntryOut::from(entry), opened: *opened });
    }

    /// Replies with directory entries.
    pub fn directory_entries(self, entries: &DirentBuffer) {
        self.bytes(entries.bytes());
    }

    /// Replies with the conflicting lock. A lock of type F_UNLCK means that there is none.
    pub fn lock(self, lock: &Lock) {
        self.send_struct(&LockOut::from(lock));
    }

    /// Replies with the output of a successful ioctl(2).
    pub fn ioctl(self, output: &[u8]) {
        self.pieces(&[&[0; 16][..], output], 16 + output.len());
    }

    /// Replies with the file system's statistics.
    pub fn space(self, statistics: &StatfsOut) {
        self.send_struct(statistics);
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if self.unique.is_some() {
            self.send(|unique| OutHeader::error(unique, libc::EIO), &[]);
        }
    }
}
