//! Reads the kernel's requests, on the home of the file systems that answer them.
//!
//! The data of a write are received into buffers that may go to a device as they are, and those of a read are sent from the ones that
//! it filled. /dev/fuse is read and written by plain calls, which never wait (O_NONBLOCK) and copy at once; the ring only says when
//! there is something to read.
//!
//! Invariants: a request is answered once; a connection is read until the kernel has ended it or it is retired, and its file stays open
//! until the last request of it was answered.

use std::borrow::Cow;
use std::io::IoSliceMut;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;

use base::Mono;
use block::{Buf, Bufs, Pool};
use reactor::{Event, Handle, HomeContext, Resident, Ring};
use rustix::io::Errno;
use slab::Slab;
use zerocopy::IntoBytes;

use crate::connection::{Connection, Ready, Reply};
use crate::wire::{
    HEAD_BYTES, Offer, Operation, OutHeader, Range, Request, TRANSFER_BYTES_MAX, is_write, parse,
};

/// Requests that the kernel may have in flight on one file system; a loop device has 128 places.
const IN_FLIGHT_MAX: u32 = 256;
/// Requests read from one connection before the others have their turn.
const TURN_MAX: u32 = 64;
/// Numbers of connections, which share a token with their place.
const NUMBER_MAX: u32 = (1 << 24) - 1;
/// Sizes of the buffers that data are received into, in order: every run of 4 KiB times a power of two ends with one.
const LANDING: [usize; 9] =
    [4 << 10, 4 << 10, 8 << 10, 16 << 10, 32 << 10, 64 << 10, 128 << 10, 256 << 10, 512 << 10];

const _: () = {
    let (mut sum, mut i) = (0, 0);
    while i < LANDING.len() {
        sum += LANDING[i];
        i += 1;
    }
    assert!(sum == TRANSFER_BYTES_MAX);
};

/// A file system. It lives on the server's home, and is dropped with its connection.
pub trait FileSystem {
    /// What it wants of the kernel: [`crate::wire::feature`]s.
    fn features(&self) -> u64 {
        0
    }

    /// How many of its requests may be without an answer. One whose requests wait for each other needs room for all of them.
    fn in_flight_max(&self) -> u32 {
        IN_FLIGHT_MAX
    }

    /// The kernel has begun; this is what it offered.
    fn begun(&self, _: &Offer) {}

    /// Does what the kernel asks for, and replies, now or later. What it does not have, it answers with ENOSYS.
    fn call(&self, request: &Request<'_>, reply: Reply);

    /// The same for a write, whose `data` may be kept.
    fn write(&self, _request: &Request<'_>, _range: Range, _data: Bufs, reply: Reply) {
        reply.error(libc::EROFS);
    }

    /// The kernel forgets so many lookups of `node`.
    fn forget(&self, _node: u64, _lookups: u64) {}

    /// Nobody waits for the request `unique` any more: it is to be answered soon, with EINTR where nothing was done.
    fn interrupt(&self, _unique: u64) {}
}

/// The resident that holds all connections of a home.
pub struct Server {
    context: Rc<HomeContext>,
    lane: u8,
    served: Slab<Rc<Served>>,
    ready: Ready,
    landing: Landing,
    /// Connections that there were.
    count: u32,
}

/// A file system, and where its requests come from.
struct Served {
    file_system: Rc<dyn FileSystem>,
    connection: Connection,
    handle: Rc<Handle>,
    number: u32,
}

/// What is to be done with a connection after a look at it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// There may be more.
    More,
    /// Nothing there: the ring says when.
    Empty,
    /// Too much is in flight: the next answer goes on.
    Full,
    /// The kernel has ended it.
    Ended,
}

impl Server {
    /// A server without connections.
    pub fn new(context: &Rc<HomeContext>, lane: u8) -> Server {
        Server {
            context: Rc::clone(context),
            lane,
            served: Slab::new(),
            ready: Ready::default(),
            landing: Landing::new(context.ring().pool()),
            count: 0,
        }
    }

    /// Serves another file system from now on: what `make` gives for the connection on `fuse`, a `/dev/fuse` with O_NONBLOCK. With
    /// `resend`, the kernel is asked for what an earlier daemon left unanswered.
    pub fn add<E>(
        &mut self,
        fuse: Arc<OwnedFd>,
        resend: bool,
        make: impl FnOnce(&Rc<Ring>, &Connection) -> Result<Rc<dyn FileSystem>, E>,
    ) -> Result<(), E> {
        let ring = self.context.ring();
        let entry = self.served.vacant_entry();
        let key = entry.key();
        let connection = Connection::new(Arc::clone(&fuse), key, Rc::clone(&self.ready));
        let file_system = make(ring, &connection)?;
        self.count = self.count.wrapping_add(1) & NUMBER_MAX;
        if resend {
            // A kernel that has nothing to send again, or cannot, says so; its other requests come all the same.
            let asked = rustix::io::write(&*fuse, OutHeader::resend().as_bytes());
            if let Err(e) = asked {
                tracing::warn!("the kernel does not send requests again: {e}");
            }
        }
        let handle = Handle::new(ring, fuse);
        entry.insert(Rc::new(Served { file_system, connection, handle, number: self.count }));
        self.ready.borrow_mut().push(key);
        Ok(())
    }

    /// Reads nothing more from `fuse`. Its file system is dropped, unless it holds itself until its last answer; what the kernel still
    /// has stays there for the next daemon.
    pub fn retire(&mut self, fuse: &Arc<OwnedFd>) {
        self.served.retain(|_, s| !Arc::ptr_eq(s.connection.fuse(), fuse));
    }

    fn serve(&mut self, served: &Served) -> Outcome {
        let connection = &served.connection;
        for _ in 0..TURN_MAX {
            if connection.in_flight() >= served.file_system.in_flight_max() {
                return Outcome::Full;
            }
            let total = match self.landing.receive(connection.fuse()) {
                Ok(total) => total,
                Err(Errno::AGAIN) => return Outcome::Empty,
                // Interrupted, or the request was taken back while it was read.
                Err(Errno::INTR | Errno::NOENT) => continue,
                Err(Errno::NODEV) => return Outcome::Ended,
                Err(e) => {
                    tracing::error!("/dev/fuse cannot be read: {e}");
                    return Outcome::Ended;
                }
            };
            if is_write(&self.landing.head) {
                let head = self.landing.head;
                match parse(&head, total) {
                    Ok(request @ Request { operation: Operation::Write(range), .. }) => {
                        let data = self.landing.take(range.len as usize, self.context.ring().pool());
                        served.file_system.write(&request, range, data, connection.begin(request.unique));
                    }
                    Ok(_) => {}
                    Err(e) => tracing::error!("{e}"),
                }
                continue;
            }
            match parse(&self.landing.whole(total), total) {
                Ok(request) => call(served, &request),
                Err(e) => tracing::error!("{e}"),
            }
        }
        Outcome::More
    }
}

fn call(served: &Served, request: &Request<'_>) {
    let file_system = &served.file_system;
    match request.operation {
        Operation::Forget { lookups } => file_system.forget(request.node, lookups),
        Operation::ForgetAll(nodes) => nodes.for_each(|(node, lookups)| file_system.forget(node, lookups)),
        Operation::Interrupt { unique } => file_system.interrupt(unique),
        Operation::Destroy => {}
        Operation::Init(offer) => {
            let reply = served.connection.begin(request.unique);
            match offer.answer(IN_FLIGHT_MAX as u16, file_system.features()) {
                Some(answer) => {
                    reply.bytes(answer.as_bytes());
                    file_system.begun(&offer);
                }
                None => {
                    tracing::error!("this kernel's FUSE is too old: {offer:?}");
                    reply.error(libc::EPROTO);
                }
            }
        }
        _ => file_system.call(request, served.connection.begin(request.unique)),
    }
}

impl Resident for Server {
    fn event(&mut self, _: Mono, event: Event) {
        let Event::Ready { token } = event else { return };
        let (key, number) = (token as u32 as usize, (token >> 32) as u32);
        // A place may have got another connection while the ring still watched the file of the one before.
        if self.served.get(key).is_some_and(|s| s.number == number) {
            self.ready.borrow_mut().push(key);
        }
    }

    fn turn(&mut self, _: Mono) -> bool {
        if self.ready.borrow().is_empty() {
            return false;
        }
        let ready = std::mem::take(&mut *self.ready.borrow_mut());
        for key in ready {
            let Some(served) = self.served.get(key).cloned() else { continue };
            match self.serve(&served) {
                Outcome::More => self.ready.borrow_mut().push(key),
                Outcome::Empty => {
                    let token = u64::from(served.number) << 32 | key as u64;
                    let token = HomeContext::token(self.lane, token);
                    self.context.ring().ready(&served.handle, token);
                }
                Outcome::Full => served.connection.wait_for_an_answer(),
                Outcome::Ended => drop(self.served.try_remove(key)),
            }
        }
        true
    }

    fn deadline(&self) -> Mono {
        Mono::NEVER
    }
}

/// Where the next request is received.
struct Landing {
    head: [u8; HEAD_BYTES],
    bufs: [Buf; LANDING.len()],
}

impl Landing {
    fn new(pool: &Pool) -> Self {
        Landing { head: [0; HEAD_BYTES], bufs: LANDING.map(|len| pool.get(len)) }
    }

    /// Reads one request; how long it is.
    fn receive(&mut self, fuse: &OwnedFd) -> Result<usize, Errno> {
        let [a, b, c, d, e, f, g, h, i] = &mut self.bufs;
        let mut parts = [&mut self.head[..], a, b, c, d, e, f, g, h, i].map(IoSliceMut::new);
        rustix::io::readv(fuse, &mut parts)
    }

    /// All of a request in one piece.
    fn whole(&self, total: usize) -> Cow<'_, [u8]> {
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

    /// Takes out the first `len` bytes of data, and puts new buffers where they were.
    fn take(&mut self, mut len: usize, pool: &Pool) -> Bufs {
        let mut taken = Bufs::new();
        for (buf, size) in self.bufs.iter_mut().zip(LANDING) {
            if len == 0 {
                break;
            }
            let mut full = std::mem::replace(buf, pool.get(size));
            full.truncate(len);
            len -= full.len();
            taken.push(full);
        }
        taken
    }
}
