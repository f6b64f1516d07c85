//! Reads the kernel's requests. The server runs on the same reactor as the file systems that handle the requests.
//!
//! Write data is received into buffers that can go to a device without a copy, and read data is sent from the buffers that the
//! device filled. /dev/fuse is read and written with plain system calls, which never block (O_NONBLOCK) and copy immediately. The
//! ring only reports readiness.
//!
//! Invariants: each request gets one reply. The server reads from a connection until the kernel ends the connection or
//! [`FuseServer::retire`] is called. The connection's file stays open until its last request has been answered.

use std::borrow::Cow;
use std::io::IoSliceMut;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;

use base::Mono;
use block::{Buf, Bufs, Pool};
use reactor::{Event, Handle, Handler, ReactorContext, Ring};
use rustix::io::Errno;
use slab::Slab;
use zerocopy::IntoBytes;

use crate::fuse::connection::{Connection, ReadyConnections, Reply};
use crate::fuse::wire::{
    HEAD_BYTES, KernelOffer, Operation, OutHeader, Range, Request, TRANSFER_BYTES_MAX, is_write, parse,
};

/// The maximum number of requests in flight per file system. A loop device has a queue depth of 128.
pub const IN_FLIGHT_MAX: u32 = 256;
/// The maximum number of requests read from one connection before the other connections are served.
const REQUEST_BATCH_MAX: u32 = 64;
/// The largest connection number. The number and the connection's slot index must fit in one ring token.
const CONNECTION_NUMBER_MAX: u32 = (1 << 24) - 1;
/// The sizes of the receive buffers, in order. A write of 4 KiB times a power of two ends exactly at a buffer boundary.
const RECEIVE_BUFFER_SIZES: [usize; 9] =
    [4 << 10, 4 << 10, 8 << 10, 16 << 10, 32 << 10, 64 << 10, 128 << 10, 256 << 10, 512 << 10];

const _: () = {
    let mut sum = 0;
    let mut i = 0;
    while i < RECEIVE_BUFFER_SIZES.len() {
        sum += RECEIVE_BUFFER_SIZES[i];
        i += 1;
    }

    assert!(sum == TRANSFER_BYTES_MAX);
};

/// A FUSE file system. It runs on the server's reactor, and is dropped with its connection.
pub trait FileSystem {
    /// The [`crate::fuse::wire::feature`] flags to request from the kernel.
    fn features(&self) -> u64 {
        0
    }

    /// The maximum number of unanswered requests. If requests can wait for each other, the limit must exceed the number of requests
    /// that can be waiting at the same time.
    fn in_flight_max(&self) -> u32 {
        IN_FLIGHT_MAX
    }

    /// Called after FUSE_INIT, with the capabilities that the kernel offered.
    fn on_init(&self, _: &KernelOffer) {}

    /// Sees each request before it is handled, and returns true to set it aside instead. `encode` returns the request as the kernel
    /// has sent it.
    fn park(&self, _request: &Request<'_>, _encode: &dyn Fn() -> Vec<u8>) -> bool {
        false
    }

    /// Returns the encoded requests that were set aside, possibly by an earlier daemon; see [`FuseServer::unpark`].
    fn unpark(&self) -> Vec<Vec<u8>> {
        Vec::new()
    }

    /// Handles a request and replies, now or later. Unimplemented operations must get ENOSYS.
    fn handle_request(&self, request: &Request<'_>, reply: Reply);

    /// Handles a write request. The file system may keep `data`.
    fn write(&self, _request: &Request<'_>, _range: Range, _data: Bufs, reply: Reply) {
        reply.error(libc::EROFS);
    }

    /// Called when the kernel drops `lookups` references to `node`.
    fn forget(&self, _node: u64, _lookups: u64) {}

    /// Called when the request `unique` is interrupted. It must be answered soon, with EINTR if it had no effect.
    fn interrupt(&self, _unique: u64) {}
}

/// The handler that owns all FUSE connections of a reactor.
pub struct FuseServer {
    context: Rc<ReactorContext>,
    token_range: u8,
    file_systems: Slab<Rc<ServedFileSystem>>,
    ready: ReadyConnections,
    receive_buffers: ReceiveBuffers,
    /// The number that was assigned to the newest connection.
    last_number: u32,
}

/// A file system and its connection.
struct ServedFileSystem {
    file_system: Rc<dyn FileSystem>,
    connection: Connection,
    handle: Rc<Handle>,
    number: u32,
}

/// The state of a connection after a round of reading.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadOutcome {
    /// More requests may be waiting.
    More,
    /// No request is waiting. The ring reports when the next one arrives.
    Empty,
    /// Too many requests are in flight. The next reply resumes reading.
    Full,
    /// The kernel has ended the connection.
    Ended,
}

impl FuseServer {
    /// Creates a server without connections.
    pub fn new(context: &Rc<ReactorContext>, token_range: u8) -> FuseServer {
        FuseServer {
            context: Rc::clone(context),
            token_range,
            file_systems: Slab::new(),
            ready: ReadyConnections::default(),
            receive_buffers: ReceiveBuffers::new(context.ring().pool()),
            last_number: 0,
        }
    }

    /// Starts serving the file system that `make` creates for the connection on `fuse`, a `/dev/fuse` with O_NONBLOCK. With
    /// `resend`, asks the kernel to resend the requests that an earlier daemon left unanswered.
    pub fn add<E>(
        &mut self,
        fuse: Arc<OwnedFd>,
        resend: bool,
        make: impl FnOnce(&Rc<Ring>, &Connection) -> Result<Rc<dyn FileSystem>, E>,
    ) -> Result<(), E> {
        let ring = self.context.ring();
        let entry = self.file_systems.vacant_entry();
        let key = entry.key();
        let connection = Connection::new(Arc::clone(&fuse), key, Rc::clone(&self.ready));
        let file_system = make(ring, &connection)?;

        self.last_number = self.last_number.wrapping_add(1) & CONNECTION_NUMBER_MAX;
        if resend {
            // This fails if the kernel has nothing to resend or cannot resend. Other requests still arrive.
            let result = rustix::io::write(&*fuse, OutHeader::resend().as_bytes());
            if let Err(e) = result {
                tracing::warn!(error = %e, "cannot make the kernel resend unanswered FUSE requests");
            }
        }

        let handle = Handle::new(ring, fuse);
        entry.insert(Rc::new(ServedFileSystem { file_system, connection, handle, number: self.last_number }));
        self.ready.borrow_mut().push(key);
        Ok(())
    }

    /// Stops reading from `fuse`. The file system is dropped, unless it keeps itself alive until its last reply. Unread requests
    /// stay in the kernel for the next daemon.
    pub fn retire(&mut self, fuse: &Arc<OwnedFd>) {
        self.file_systems.retain(|_, s| !Arc::ptr_eq(s.connection.fuse(), fuse));
    }

    /// Handles the requests that the file system on `fuse` has set aside, before any that is still unread.
    pub fn unpark(&mut self, fuse: &Arc<OwnedFd>) {
        let mut all = self.file_systems.iter().map(|(_, served)| served);
        let Some(served) = all.find(|served| Arc::ptr_eq(served.connection.fuse(), fuse)).cloned() else {
            return;
        };

        for request in served.file_system.unpark() {
            let total = self.receive_buffers.fill(&request);
            self.handle_received(&served, total);
        }
    }

    fn serve(&mut self, served: &ServedFileSystem) -> ReadOutcome {
        let connection = &served.connection;
        for _ in 0..REQUEST_BATCH_MAX {
            if connection.in_flight() >= served.file_system.in_flight_max() {
                return ReadOutcome::Full;
            }

            let total = match self.receive_buffers.receive(connection.fuse()) {
                Ok(total) => total,
                Err(Errno::AGAIN) => return ReadOutcome::Empty,
                // The read was interrupted, or the request was withdrawn during the read.
                Err(Errno::INTR | Errno::NOENT) => continue,
                Err(Errno::NODEV) => return ReadOutcome::Ended,
                Err(e) => {
                    tracing::error!(error = %e, "cannot read /dev/fuse");
                    return ReadOutcome::Ended;
                }
            };

            self.handle_received(served, total);
        }

        ReadOutcome::More
    }

    /// Handles the request of `total` bytes that is in the receive buffers.
    fn handle_received(&mut self, served: &ServedFileSystem, total: usize) {
        let buffers = &mut self.receive_buffers;
        let file_system = &served.file_system;

        if !is_write(&buffers.head) {
            let bytes = buffers.contiguous(total);
            match parse(&bytes, total) {
                Ok(request) if file_system.park(&request, &|| bytes.to_vec()) => {}
                Ok(request) => dispatch_request(served, &request),
                Err(e) => tracing::error!("{e}"),
            }
            return;
        }

        let head = buffers.head;
        match parse(&head, total) {
            Ok(request) if file_system.park(&request, &|| buffers.contiguous(total).into_owned()) => {}
            Ok(request @ Request { operation: Operation::Write(range), .. }) => {
                let data = buffers.take_data(range.len as usize, self.context.ring().pool());
                file_system.write(&request, range, data, served.connection.new_reply(request.unique));
            }
            Ok(_) => {}
            Err(e) => tracing::error!("{e}"),
        }
    }
}

fn dispatch_request(served: &ServedFileSystem, request: &Request<'_>) {
    let file_system = &served.file_system;
    match request.operation {
        Operation::Forget { lookups } => file_system.forget(request.node, lookups),
        Operation::BatchForget(nodes) => {
            for (node, lookups) in nodes {
                file_system.forget(node, lookups);
            }
        }
        Operation::Interrupt { unique } => file_system.interrupt(unique),
        Operation::Destroy => {}
        Operation::Init(offer) => {
            let reply = served.connection.new_reply(request.unique);
            match offer.negotiate(IN_FLIGHT_MAX as u16, file_system.features()) {
                Some(init_out) => {
                    reply.bytes(init_out.as_bytes());
                    file_system.on_init(&offer);
                }
                None => {
                    tracing::error!(?offer, "this kernel's FUSE is too old");
                    reply.error(libc::EPROTO);
                }
            }
        }
        _ => file_system.handle_request(request, served.connection.new_reply(request.unique)),
    }
}

impl Handler for FuseServer {
    fn event(&mut self, _: Mono, event: Event) {
        let Event::Ready { token } = event else { return };
        let key = token as u32 as usize;
        let number = (token >> 32) as u32;

        // The slot may have been reused while the ring was still polling the previous connection's file.
        if self.file_systems.get(key).is_some_and(|s| s.number == number) {
            self.ready.borrow_mut().push(key);
        }
    }

    fn poll(&mut self, _: Mono) -> bool {
        if self.ready.borrow().is_empty() {
            return false;
        }

        let ready = std::mem::take(&mut *self.ready.borrow_mut());
        for key in ready {
            let Some(served) = self.file_systems.get(key).cloned() else { continue };
            match self.serve(&served) {
                ReadOutcome::More => self.ready.borrow_mut().push(key),
                ReadOutcome::Empty => {
                    let token = u64::from(served.number) << 32 | key as u64;
                    let token = ReactorContext::token(self.token_range, token);
                    self.context.ring().ready(&served.handle, token);
                }
                ReadOutcome::Full => served.connection.pause_until_reply(),
                ReadOutcome::Ended => drop(self.file_systems.try_remove(key)),
            }
        }

        true
    }

    fn deadline(&self) -> Mono {
        Mono::NEVER
    }
}

/// The buffers that receive the next request.
struct ReceiveBuffers {
    head: [u8; HEAD_BYTES],
    bufs: [Buf; RECEIVE_BUFFER_SIZES.len()],
}

impl ReceiveBuffers {
    fn new(pool: &Pool) -> Self {
        ReceiveBuffers { head: [0; HEAD_BYTES], bufs: RECEIVE_BUFFER_SIZES.map(|len| pool.get(len)) }
    }

    /// Reads one request and returns its length.
    fn receive(&mut self, fuse: &OwnedFd) -> Result<usize, Errno> {
        let [a, b, c, d, e, f, g, h, i] = &mut self.bufs;
        let mut parts = [&mut self.head[..], a, b, c, d, e, f, g, h, i].map(IoSliceMut::new);
        rustix::io::readv(fuse, &mut parts)
    }

    /// Stores `request` as if it had just been read, and returns its length.
    fn fill(&mut self, request: &[u8]) -> usize {
        let mut rest = request;
        for part in std::iter::once(&mut self.head[..]).chain(self.bufs.iter_mut().map(|buf| &mut buf[..])) {
            let (now, later) = rest.split_at(rest.len().min(part.len()));
            part[..now.len()].copy_from_slice(now);
            rest = later;
        }

        request.len() - rest.len()
    }

    /// Returns the whole request as one contiguous slice.
    fn contiguous(&self, total: usize) -> Cow<'_, [u8]> {
        if total <= HEAD_BYTES {
            return Cow::Borrowed(&self.head[..total]);
        }

        let mut whole = Vec::with_capacity(total);
        whole.extend(self.head);

        for buf in &self.bufs {
            let left = total - whole.len();
            whole.extend(&buf[..left.min(buf.len())]);
        }

        Cow::Owned(whole)
    }

    /// Takes the buffers that hold the first `len` bytes of data, and replaces them with new ones.
    fn take_data(&mut self, mut len: usize, pool: &Pool) -> Bufs {
        let mut taken = Bufs::new();
        for (buf, size) in self.bufs.iter_mut().zip(RECEIVE_BUFFER_SIZES) {
            if len == 0 {
                break;
            }

            let mut filled = std::mem::replace(buf, pool.get(size));
            filled.truncate(len);
            len -= filled.len();
            taken.push(filled);
        }

        taken
    }
}
