//! Serves the kernel's NBD client from block devices, on their reactor.
//!
//! ```text
//!   socket ─▶ staging: many requests per read ─▶ parse ─▶ Request, frame = (connection, cookie) ─▶ device's channel
//!     ▲                └ rest of a large write: directly into its buffer                              │
//!     └──── one message for all replies that are ready ◀── Connection::complete ◀─────────────────────┘
//! ```
//!
//! Invariants: at most one receive and one send are in flight. A request gets one reply, after the device has completed it.
//! Receiving pauses while requests in flight hold more than [`IN_FLIGHT_BYTES_MAX`].

use std::cell::{Cell, RefCell};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use base::Mono;
use block::{BlockDevice, Buf, Bufs, Channel, CompletionHandler, IoError, Op, Request, RxBatch, TxBatch};
use reactor::{Event, Handle, Handler, ReactorContext, net};
use remote::nbd::wire::{MalformedMessage, NbdCommand, REQUEST_BYTES, RequestHeader, parse, reply};
use slab::Slab;

use crate::errno;

/// The size of the staging buffer. If a write does not fit, its remainder is received directly into the write's own buffer.
const STAGING_BYTES: usize = 64 * 1024;
/// The limit for the data of one device's requests in flight.
const IN_FLIGHT_BYTES_MAX: u64 = 128 << 20;
/// The maximum number of replies per send. Each needs one iovec, plus one per buffer.
const REPLIES_MAX: usize = 128;

pub struct ConnectionConfig {
    /// Our end of the socket pair.
    pub socket: Arc<OwnedFd>,
    /// The device that serves the requests.
    pub device: Arc<dyn BlockDevice>,
    /// Whether writes are rejected.
    pub read_only: bool,
    /// Dropped with the connection. The channel's receiver then disconnects, and so learns that the connection has ended.
    pub _alive: SyncSender<()>,
}

/// The handler that owns all NBD connections of a reactor.
pub struct NbdServer {
    context: Rc<ReactorContext>,
    token_range: u8,
    connections: Slab<Rc<Connection>>,
    ready: ReadyConnections,
}

/// Connections that have replies to send, or that can receive requests again.
type ReadyConnections = Rc<RefCell<Vec<usize>>>;

struct Connection {
    config: ConnectionConfig,
    handle: Rc<Handle>,
    channel: Rc<dyn Channel>,
    key: usize,
    ready: ReadyConnections,
    in_flight: Cell<u32>,
    in_flight_bytes: Cell<u64>,
    /// The connection closes once the requests in flight have been answered.
    closing: Cell<bool>,
    /// Nothing can be sent or received any more.
    ended: Cell<bool>,
    input: RefCell<ReceiveState>,
    output: RefCell<SendState>,
}

#[derive(Default)]
struct ReceiveState {
    /// `None` while the kernel is filling the buffer.
    staging: Option<Buf>,
    /// The number of unparsed bytes at the start of `staging`.
    filled: usize,
    /// A partly received write, with the number of bytes received so far.
    partial: Option<(RequestHeader, Buf, usize)>,
    receiving: bool,
}

#[derive(Default)]
struct SendState {
    replies: Vec<([u8; 16], Bufs)>,
    /// Whether a send is in flight.
    sending: bool,
    /// The reusable batch for the next send.
    batch: TxBatch,
}

impl NbdServer {
    /// Creates a server without connections.
    pub fn new(context: &Rc<ReactorContext>, token_range: u8) -> NbdServer {
        NbdServer {
            context: Rc::clone(context),
            token_range,
            connections: Slab::new(),
            ready: ReadyConnections::default(),
        }
    }

    /// Starts serving another connection.
    pub fn add(&mut self, config: ConnectionConfig) -> Result<(), IoError> {
        let ring = self.context.ring();
        let channel = config.device.open(&ring.channel_context())?;
        let staging = Some(ring.pool().get(STAGING_BYTES));
        let entry = self.connections.vacant_entry();
        let key = entry.key();

        entry.insert(Rc::new(Connection {
            handle: Handle::new(ring, Arc::clone(&config.socket)),
            config,
            channel,
            key,
            ready: Rc::clone(&self.ready),
            in_flight: Cell::new(0),
            in_flight_bytes: Cell::new(0),
            closing: Cell::new(false),
            ended: Cell::new(false),
            input: RefCell::new(ReceiveState { staging, ..ReceiveState::default() }),
            output: RefCell::default(),
        }));

        self.ready.borrow_mut().push(key);
        Ok(())
    }

    /// Closes the connection on `socket` after answering its requests in flight.
    pub fn retire(&mut self, socket: &Arc<OwnedFd>) {
        for (key, connection) in &self.connections {
            if Arc::ptr_eq(&connection.config.socket, socket) {
                connection.closing.set(true);
                self.ready.borrow_mut().push(key);
            }
        }
    }

    fn on_received(&self, connection: &Rc<Connection>, buf: Buf, n: usize) -> Result<(), MalformedMessage> {
        let mut input = connection.input.borrow_mut();
        if let Some((header, _, done)) = input.partial.take() {
            let mut buf = buf;
            if done + n < header.len as usize {
                input.partial = Some((header, buf, done + n));
                return Ok(());
            }

            buf.widen();
            buf.truncate(header.len as usize);
            connection.submit(&header, std::iter::once(buf).collect());
            return Ok(());
        }

        let filled = input.filled + n;
        let mut staging = buf;
        staging.widen();

        let mut at = 0;
        while let Some(head) = staging[at..filled].first_chunk::<REQUEST_BYTES>() {
            let header = parse(head)?;
            at += REQUEST_BYTES;

            let mut bufs = Bufs::new();
            match header.kind {
                NbdCommand::Read => bufs.push(self.context.ring().pool().get(header.len as usize)),
                NbdCommand::Write { .. } => {
                    let mut data = self.context.ring().pool().get(header.len as usize);
                    let staged = data.len().min(filled - at);
                    data[..staged].copy_from_slice(&staging[at..at + staged]);
                    at += staged;

                    if staged < data.len() {
                        input.partial = Some((header, data, staged));
                        break;
                    }

                    bufs.push(data);
                }
                _ => {}
            }

            connection.submit(&header, bufs);
        }

        staging.copy_within(at..filled, 0);
        input.filled = filled - at;
        input.staging = Some(staging);
        Ok(())
    }

    /// Starts a receive, unless one is already pending or too much data is in flight.
    fn receive(&self, connection: &Connection) {
        let mut input = connection.input.borrow_mut();
        if input.receiving || connection.in_flight_bytes.get() > IN_FLIGHT_BYTES_MAX {
            return;
        }

        let buf = if let Some((header, mut buf, done)) = input.partial.take() {
            buf.widen();
            buf.truncate(header.len as usize);
            buf.advance(done);

            // An empty buffer serves as a placeholder.
            input.partial = Some((header, Buf::zeroed(0), done));
            Some(buf)
        } else {
            let filled = input.filled;
            input.staging.take().map(|mut staging| {
                staging.advance(filled);
                staging
            })
        };

        let Some(buf) = buf else { return };
        input.receiving = true;

        let token = ReactorContext::token(self.token_range, connection.key as u64);
        self.context.ring().receive(&connection.handle, token, RxBatch { direct: None, staging: buf });
    }

    /// Sends the replies that are ready, unless a send is in flight.
    fn reply(&self, connection: &Connection) {
        let mut output = connection.output.borrow_mut();
        if output.sending || output.replies.is_empty() {
            return;
        }

        let mut batch = std::mem::take(&mut output.batch);
        let count = output.replies.len().min(REPLIES_MAX);
        for (head, bufs) in output.replies.drain(..count) {
            batch.put(&head);
            for buf in bufs {
                batch.append_buf_range(batch.bufs.len() as u32, 0, buf.len());
                batch.bufs.push(buf);
            }
        }

        output.sending = true;
        self.send(connection, batch);
    }

    fn send(&self, connection: &Connection, batch: TxBatch) {
        let token = ReactorContext::token(self.token_range, connection.key as u64);
        self.context.ring().send(&connection.handle, token, batch);
    }

    fn on_sent(&self, connection: &Connection, mut batch: TxBatch, n: usize) {
        batch.advance(n);
        if batch.total > 0 {
            self.send(connection, batch);
            return;
        }

        batch.reset();
        let mut output = connection.output.borrow_mut();
        output.sending = false;
        output.batch = batch;
    }
}

impl Handler for NbdServer {
    fn event(&mut self, _: Mono, event: Event) {
        let Some(key) = event.token().map(|t| t as usize) else { return };
        let Some(connection) = self.connections.get(key).cloned() else { return };
        let alive = match event {
            Event::Received { batch, result, .. } => {
                connection.input.borrow_mut().receiving = false;
                match result {
                    // Requests that arrive while closing are left to the next daemon.
                    Ok(1..) if connection.closing.get() => true,
                    Ok(n @ 1..) => {
                        let read = self.on_received(&connection, batch.staging, n);
                        read.inspect_err(|e| tracing::error!(error = %e, "invalid request from the kernel; closing the NBD connection")).is_ok()
                    }
                    _ => false,
                }
            }
            Event::Sent { batch, result: Ok(n), .. } => {
                self.on_sent(&connection, batch, n);
                true
            }
            Event::Sent { .. } => {
                connection.output.borrow_mut().sending = false;
                false
            }
            _ => true,
        };

        if !alive {
            connection.ended.set(true);
            net::shutdown(&*connection.handle);
        }

        self.ready.borrow_mut().push(key);
    }

    fn poll(&mut self, _: Mono) -> bool {
        if self.ready.borrow().is_empty() {
            return false;
        }

        let ready = std::mem::take(&mut *self.ready.borrow_mut());
        for key in ready {
            let Some(connection) = self.connections.get(key).cloned() else { continue };
            if connection.ended.get() {
                // The slot can be freed once the ring has no operation on the connection.
                if !connection.input.borrow().receiving && !connection.output.borrow().sending {
                    self.connections.remove(key);
                }
                continue;
            }

            self.reply(&connection);
            if !connection.closing.get() {
                self.receive(&connection);
            } else if connection.in_flight.get() == 0 && !connection.output.borrow().sending {
                net::shutdown(&*connection.handle);
                // Without a pending receive, no event would report the shutdown.
                if !connection.input.borrow().receiving {
                    connection.ended.set(true);
                    self.connections.remove(key);
                }
            }
        }

        true
    }

    fn deadline(&self) -> Mono {
        Mono::NEVER
    }
}

impl Connection {
    fn submit(self: &Rc<Self>, header: &RequestHeader, bufs: Bufs) {
        let offset = header.offset;
        let len = u64::from(header.len);
        let modifies_data = !matches!(header.kind, NbdCommand::Read | NbdCommand::Flush);

        let mut request = match header.kind {
            NbdCommand::Disconnect => return,
            _ if modifies_data && self.config.read_only => {
                return self.queue_reply(header.cookie, libc::EROFS, Bufs::new());
            }
            NbdCommand::Read => Request::read(offset, bufs),
            NbdCommand::Write { fua } => Request::write(offset, bufs, fua),
            NbdCommand::Flush => Request::flush(),
            NbdCommand::Trim => Request::new(Op::Discard, offset, len),
            NbdCommand::WriteZeroes { unmap } => Request::new(Op::WriteZeroes { unmap }, offset, len),
            NbdCommand::Other(_) => return self.queue_reply(header.cookie, libc::EINVAL, Bufs::new()),
        };

        self.in_flight.set(self.in_flight.get() + 1);
        self.in_flight_bytes.set(self.in_flight_bytes.get() + buffer_bytes(&request));
        request.push_frame(Rc::clone(self) as Rc<dyn CompletionHandler>, header.cookie);
        self.channel.submit(request);
    }

    fn queue_reply(&self, cookie: u64, errno: i32, bufs: Bufs) {
        self.output.borrow_mut().replies.push((reply(cookie, errno), bufs));
        self.ready.borrow_mut().push(self.key);
    }
}

/// Returns the size of the request's buffers in bytes.
fn buffer_bytes(request: &Request) -> u64 {
    if matches!(request.op, Op::Read | Op::Write { .. }) { request.len } else { 0 }
}

impl CompletionHandler for Connection {
    fn complete(&self, cookie: u64, mut request: Request) {
        self.in_flight.set(self.in_flight.get() - 1);
        self.in_flight_bytes.set(self.in_flight_bytes.get() - buffer_bytes(&request));

        match (request.result, request.op) {
            (Err(e), _) => self.queue_reply(cookie, errno::of(&e), Bufs::new()),
            (Ok(()), Op::Read) => self.queue_reply(cookie, 0, std::mem::take(&mut request.bufs)),
            (Ok(()), _) => self.queue_reply(cookie, 0, Bufs::new()),
        }
    }
}
