//! Drives an [`NbdClient`] with a socket and timers, as the only handler on its reactor.

use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use base::Mono;
use block::{Buf, RxBatch, TxBatch, WriteLossTracker};
use reactor::{
    DeviceInbox, Event, Handle, HandlerRef, LocalChannel, ReactorContext, Ring, ServedDevice, clock, net,
};
use runtime::{journal_files, task};

use crate::nbd::wire::{self, NbdCommand, RequestHeader};
use crate::nbd::{ClientError, Export, ExportAddress, NbdClient, handshake};

const RECEIVE_BYTES: usize = 256 << 10;
/// How often the client's timers are checked while the client is busy.
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// The delay between connection attempts.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// The reply delay after which the server is reported as unresponsive.
const SLOW_REPLY_THRESHOLD: Duration = Duration::from_secs(10);
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a connection failed or was dropped.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("the server closed the connection")]
    Closed,
}

/// The status that is published to other threads.
#[derive(Debug, Default)]
pub(crate) struct ConnectionStatus {
    /// Why there is no connection.
    pub problem: Option<String>,
    pub has_timed_out: bool,
    pub is_slow: bool,
    pub stale_overwrite: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct ConnectionShared {
    pub name: String,
    pub address: ExportAddress,
    pub loss_tracker: Arc<WriteLossTracker>,
    pub status: Mutex<ConnectionStatus>,
}

impl ConnectionShared {
    pub fn status(&self) -> MutexGuard<'_, ConnectionStatus> {
        base::lock(&self.status)
    }
}

pub(crate) struct ConnectionDriver {
    shared: Arc<ConnectionShared>,
    self_ref: HandlerRef<ConnectionDriver>,
    token_range: u8,
    ring: Rc<Ring>,
    inbox: Rc<DeviceInbox>,
    channel: Rc<LocalChannel>,
    client: NbdClient,
    socket: Option<Rc<Handle>>,
    /// Numbers the connections, so that events from an earlier one are ignored.
    epoch: u64,
    /// `None` while a send is in flight.
    batch: Option<TxBatch>,
    tick_at: Mono,
    /// The time of the next connection attempt. `NEVER` while connected or connecting.
    next_connect_at: Mono,
    close_deadline: Mono,
    has_sent_disconnect: bool,
    /// A local copy of `ConnectionStatus::stale_overwrite`.
    stale_overwrite: Option<u64>,
    /// A local copy of `ConnectionStatus::is_slow`.
    is_slow: bool,
    _lifetime_guard: Box<dyn Send>,
}

impl ConnectionDriver {
    pub fn new(
        (context, token_range): (&ReactorContext, u8),
        (shared, served): (Arc<ConnectionShared>, &ServedDevice),
        (socket, export): (OwnedFd, Export),
        lifetime_guard: Box<dyn Send>,
    ) -> ConnectionDriver {
        let ring = Rc::clone(context.ring());
        let inbox = Rc::<DeviceInbox>::default();
        ring.set_busy_polling(false);

        let mut driver = ConnectionDriver {
            self_ref: context.handler_ref(token_range),
            token_range,
            channel: LocalChannel::open(served, 0, &inbox, &ring),
            client: NbdClient::new(export, shared.address.timeout, ring.completions().clone()),
            shared,
            ring,
            inbox,
            socket: None,
            epoch: 0,
            batch: None,
            tick_at: Mono::ZERO,
            next_connect_at: Mono::NEVER,
            close_deadline: Mono::NEVER,
            has_sent_disconnect: false,
            stale_overwrite: None,
            is_slow: false,
            _lifetime_guard: lifetime_guard,
        };

        let ExportAddress { server, export, .. } = &driver.shared.address;
        let journal = journal_files::open(&format!("nbd\n{server}\n{export}"));
        driver.client.use_journal(journal, &driver.shared.loss_tracker);

        driver.adopt_socket(socket);
        driver.publish();
        driver
    }

    fn token(&self) -> u64 {
        ReactorContext::token(self.token_range, self.epoch)
    }

    fn adopt_socket(&mut self, socket: OwnedFd) {
        let socket = Handle::new(&self.ring, socket);
        self.ring.receive(
            &socket,
            self.token(),
            RxBatch { direct: None, staging: Buf::zeroed(RECEIVE_BYTES) },
        );

        self.socket = Some(socket);
        self.batch = Some(TxBatch::default());
    }

    fn disconnect(&mut self) {
        if let Some(socket) = self.socket.take() {
            net::abort_connection(&*socket);
            self.ring.cancel(&socket);
        }

        self.epoch += 1;
        self.batch = None;
    }

    fn on_connection_lost(&mut self, now: Mono, error: &ConnectionError) {
        self.disconnect();
        self.client.on_connection_lost(now);

        if !self.has_sent_disconnect {
            self.schedule_reconnect(now, error);
        }
    }

    fn schedule_reconnect(&mut self, now: Mono, error: &ConnectionError) {
        let reason = error.to_string();
        self.next_connect_at = now + RECONNECT_DELAY;

        if self.shared.status().problem.as_ref() != Some(&reason) {
            tracing::warn!(device = %self.shared.name, error = %reason, "no connection to the NBD server; reconnecting");
        }

        self.shared.status().problem = Some(reason);
    }

    fn start_connect(&mut self, now: Mono) {
        self.next_connect_at = Mono::NEVER;
        let self_ref = self.self_ref.clone();
        let shared = Arc::clone(&self.shared);

        let body = move || {
            let result = handshake::connect(&shared.address);
            // The message is not delivered if the device has been closed in the meantime.
            let _ = self_ref.post(|driver| driver.on_connect_result(result));
        };

        if let Err(e) = task::detach("nbd-call", body) {
            self.schedule_reconnect(now, &e.into());
        }
    }

    fn on_connect_result(&mut self, result: io::Result<(OwnedFd, Export)>) {
        let now = clock::now();
        let accepted = result.map_err(ConnectionError::Io).and_then(|(socket, export)| {
            self.client.connected(now, &export)?;
            Ok(socket)
        });

        match accepted {
            Ok(socket) => {
                self.adopt_socket(socket);
                let mut status = self.shared.status();
                status.problem = None;
                status.has_timed_out = false;
                tracing::info!(device = %self.shared.name, "reconnected to the NBD server");
            }
            Err(error) => self.schedule_reconnect(now, &error),
        }

        self.publish();
    }

    /// Publishes any data loss. This must happen before requests complete.
    fn publish(&mut self) {
        let name = &self.shared.name;
        if let Some(reason) = self.client.take_write_loss() {
            tracing::error!(device = %name, error = %reason, "the NBD server may have lost the writes since the last flush, and flushes fail until \
                 the data is rewritten or the loss is accepted");
            // `WriteLossTracker` learns of a loss through a failed flush.
            let _ = self.shared.loss_tracker.flush(|| Err(reason), || Some(reason));
        }

        if self.client.has_journaled_loss() && self.shared.loss_tracker.pending().is_none() {
            self.client.forget_loss();
        }

        let stale_overwrite = self.client.stale_overwrite();
        if stale_overwrite != self.stale_overwrite {
            if let (None, Some(at)) = (self.stale_overwrite, stale_overwrite) {
                tracing::error!(device = %name, offset = at, "the NBD server applied a stale write from a broken connection over a newer write");
            }

            self.stale_overwrite = stale_overwrite;
            self.shared.status().stale_overwrite = stale_overwrite;
        }
    }

    pub fn accept_stale_overwrites(&mut self) {
        self.client.accept_stale_overwrites();
        self.publish();
    }

    /// Flushes, disconnects gracefully and stops the thread.
    pub fn close(&mut self) {
        self.channel.close();
        self.close_deadline = self.close_deadline.min(clock::now() + FINAL_FLUSH_TIMEOUT);
    }

    fn send(&mut self, now: Mono) {
        let is_closing = self.close_deadline != Mono::NEVER;
        let is_flushed = is_closing && self.client.flush_all();
        let token = self.token();
        let (Some(socket), Some(batch)) = (&self.socket, &mut self.batch) else { return };

        if self.has_sent_disconnect {
            return;
        }

        if is_flushed {
            self.has_sent_disconnect = true;
            batch.put(&wire::request(RequestHeader {
                cookie: u64::MAX,
                kind: NbdCommand::Disconnect,
                offset: 0,
                len: 0,
            }));
        } else {
            self.client.fill(now, batch);
        }

        if let Some(batch) = self.batch.take_if(|batch| batch.total > 0) {
            self.ring.send(socket, token, batch);
        }
    }

    fn handle_event(&mut self, now: Mono, event: Event) -> Result<(), ConnectionError> {
        let Some(socket) = self.socket.clone() else { return Ok(()) };
        match event {
            Event::Received { token, batch, result } if token == self.epoch => {
                let bytes = result?;
                if bytes == 0 {
                    return Err(ConnectionError::Closed);
                }

                self.client.received(now, &batch.staging[..bytes])?;
                self.ring.receive(&socket, self.token(), batch);
            }
            Event::Sent { token, mut batch, result } if token == self.epoch => {
                batch.advance(result?);
                if batch.total > 0 {
                    self.ring.send(&socket, self.token(), batch);
                } else {
                    // Keep the batch's memory for the next send.
                    batch.headers.clear();
                    self.batch = Some(batch);
                }
            }
            _ => {}
        }

        Ok(())
    }
}

impl reactor::Handler for ConnectionDriver {
    fn event(&mut self, now: Mono, event: Event) {
        if let Err(error) = self.handle_event(now, event) {
            self.on_connection_lost(now, &error);
        }
        self.publish();
    }

    fn poll(&mut self, now: Mono) -> bool {
        self.inbox.refresh.borrow_mut().clear();
        for (_, request) in self.inbox.requests.borrow_mut().drain(..) {
            self.client.submit(now, request);
        }

        if now >= self.tick_at {
            self.tick_at = now + TICK_INTERVAL;
            if let Err(error) = self.client.tick(now) {
                self.on_connection_lost(now, &error.into());
            }

            self.is_slow = self.client.oldest_command_age(now) >= SLOW_REPLY_THRESHOLD;
            let mut status = self.shared.status();
            status.has_timed_out = self.client.has_timed_out(now);
            status.is_slow = self.is_slow;
            drop(status);
            self.publish();
        }

        self.send(now);
        if self.close_deadline != Mono::NEVER && (now >= self.close_deadline || self.socket.is_none()) {
            self.close_deadline = Mono::NEVER;
            self.next_connect_at = Mono::NEVER;
            self.self_ref.reactor().stop();
        } else if now >= self.next_connect_at {
            self.start_connect(now);
        }

        !self.ring.completions().is_empty()
    }

    fn deadline(&self) -> Mono {
        let is_idle = self.socket.is_some() && !self.client.is_busy() && !self.is_slow;
        if is_idle { self.close_deadline } else { self.tick_at }
    }
}

impl Drop for ConnectionDriver {
    fn drop(&mut self) {
        let now = clock::now();
        self.channel.close();
        self.disconnect();

        for (_, request) in self.inbox.requests.borrow_mut().drain(..) {
            self.client.submit(now, request);
        }

        self.client.shut_down(now);
        self.publish();
    }
}
