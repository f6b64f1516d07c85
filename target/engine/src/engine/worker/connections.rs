//! Sockets: listening, accepting, receiving, sending, moving a connection to another worker.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use reactor::{Handle, ReactorContext, net};
use target_core::session::{ConnId, ConnectionHandover, PeerInfo, RxBatch, TxBatch};

use super::Worker;
use super::transport::{ConnectionSocket, with_machine};
use crate::engine::message::{Protocol, WorkerMessage};

/// Maximum number of segments in one send.
const SEGMENTS_MAX: usize = 512;
/// Approximate maximum size of one send, in bytes.
const SEND_BYTES_MAX: usize = 1 << 20;

/// How long a listener pauses after a failed accept.
const ACCEPT_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(50);

/// The number of bits in an operation's token that hold the connection's slot index.
pub(super) const SLOT_BITS: u32 = 24;
/// The highest of those bits is set for an NVMe connection.
pub(super) const NVME_TOKEN_BIT: u64 = 1 << (SLOT_BITS - 1);
const _: () = assert!((base::limits::CONNECTIONS_MAX as u64) < NVME_TOKEN_BIT);

/// Decodes the connection ID from an operation's token.
pub(super) fn conn_of(token: u64) -> ConnId {
    ConnId(token >> SLOT_BITS << 32 | token & ((1 << SLOT_BITS) - 1))
}

/// A listening socket of this worker.
pub(super) struct Listener {
    address: SocketAddr,
    protocol: Protocol,
    handle: Rc<Handle>,
    open: bool,
}

impl Worker {
    fn token(&self, value: u64) -> u64 {
        ReactorContext::token(self.token_range, value)
    }

    pub(super) fn conn_token(&self, id: ConnId) -> u64 {
        self.token(id.0 >> 32 << SLOT_BITS | id.index() as u64)
    }

    pub fn listen(&mut self, socket: OwnedFd, address: SocketAddr, protocol: Protocol) {
        let handle = Handle::new(&self.ring, socket);
        let free = self.listeners.iter().position(|l| !l.open);
        let index = free.unwrap_or(self.listeners.len());
        self.ring.accept(&handle, self.token(index as u64));

        let listener = Listener { address, protocol, handle, open: true };
        if index == self.listeners.len() {
            self.listeners.push(listener);
        } else {
            self.listeners[index] = listener;
        }
    }

    pub fn unlisten(&mut self, address: SocketAddr) {
        for listener in self.listeners.iter_mut().filter(|l| l.open && l.address == address) {
            listener.open = false;
            // This ends the pending accept, which releases the socket.
            net::shutdown(&*listener.handle);
        }
    }

    /// Shuts down all listeners and sockets.
    pub fn shutdown_sockets(&mut self) {
        for listener in self.listeners.iter_mut().filter(|l| l.open) {
            listener.open = false;
            net::shutdown(&*listener.handle);
        }

        self.paused_listeners.clear();
        for conn in self.transport.conns.iter().flatten() {
            net::shutdown(&*conn.handle);
        }
    }

    pub fn accepted(&mut self, index: usize, result: io::Result<OwnedFd>) {
        let Some(listener) = self.listeners.get(index).filter(|l| l.open) else { return };
        let handle = Rc::clone(&listener.handle);
        let protocol = listener.protocol;

        match result {
            Ok(socket) => self.assign_connection(socket, protocol),
            Err(e) => {
                tracing::warn!(portal = %listener.address, error = %e, "cannot accept a connection");
                // Out of descriptors or memory: retrying immediately would only spin the CPU.
                self.paused_listeners.push((self.transport.now + ACCEPT_RETRY_DELAY, index));
                return;
            }
        }

        self.ring.accept(&handle, self.token(index as u64));
    }

    /// Resumes accepting on the listeners whose pause after a failure has expired.
    pub fn resume_accepting(&mut self) {
        while let Some(at) = self.paused_listeners.iter().position(|&(when, _)| when <= self.transport.now) {
            let (_, index) = self.paused_listeners.swap_remove(at);
            if let Some(listener) = self.listeners.get(index).filter(|l| l.open) {
                self.ring.accept(&listener.handle, self.token(index as u64));
            }
        }
    }

    /// Gives a new connection to the worker that has the fewest connections.
    fn assign_connection(&mut self, socket: OwnedFd, protocol: Protocol) {
        let addresses = net::tune(&socket).and_then(|()| Ok((net::peer(&socket)?, net::local(&socket)?)));

        // The peer has already disconnected, so nothing is lost.
        let Ok((peer, local)) = addresses else { return };
        if !self.shared.snapshot().online {
            return;
        }

        let message = match protocol {
            Protocol::Iscsi(portal_group) => {
                WorkerMessage::Connection { socket, peer: PeerInfo { peer, local, portal_group } }
            }
            Protocol::Nvme => {
                WorkerMessage::Queue { socket, addresses: target_nvme::Addresses { peer, local } }
            }
        };

        match self.shared.least_loaded() {
            to if to == self.index => self.handle_message(message),
            to => self.shared.mailboxes.send(to, message),
        }
    }

    pub fn accept_connection(&mut self, socket: OwnedFd, peer: PeerInfo) {
        match with_machine!(self.transport, accept, peer) {
            Ok(id) => self.add_conn(id, Handle::new(&self.ring, socket), peer),
            Err(e) => tracing::warn!(peer = %peer.peer, error = %e, "connection refused"),
        }
    }

    pub fn adopt(&mut self, socket: Arc<OwnedFd>, peer: PeerInfo, transfer: ConnectionHandover) {
        match with_machine!(self.transport, adopt, peer, transfer) {
            Ok(id) => self.add_conn(id, Handle::new(&self.ring, socket), peer),
            Err(e) => tracing::warn!(peer = %peer.peer, error = %e, "connection refused"),
        }
    }

    pub fn add_conn(&mut self, id: ConnId, handle: Rc<Handle>, peer: PeerInfo) {
        let index = id.index();
        if self.transport.conns.len() <= index {
            self.transport.conns.resize_with(index + 1, || None);
        }

        // The slot's previous connection was evicted for this one, and its close has not been reported yet.
        if let Some(other) = self.transport.conns[index].as_ref().map(|c| c.id) {
            self.close(other);
        }

        self.transport.conns[index] = Some(ConnectionSocket { id, handle, peer });
        if let Some(load) = self.shared.load.get(self.index as usize) {
            load.fetch_add(1, Ordering::Relaxed);
        }

        self.rearm.push(id);
    }

    pub(super) fn remove_conn(&mut self, id: ConnId) -> Option<ConnectionSocket> {
        self.transport.conn(id)?;
        if let Some(load) = self.shared.load.get(self.index as usize) {
            load.fetch_sub(1, Ordering::Relaxed);
        }

        self.transport.conns.get_mut(id.index()).and_then(Option::take)
    }

    /// Moves a connection to the worker that runs its session.
    pub fn hand_over(&mut self, id: ConnId, thread: u32) {
        let Some(transfer) = self.transport.machine.extract(id) else { return };
        let Some(conn) = self.remove_conn(id) else { return };
        self.shared.mailboxes.send(
            thread,
            WorkerMessage::Adopt { socket: conn.handle.shared_fd(), peer: conn.peer, transfer },
        );
    }

    /// Shuts down the socket. Operations in flight on it end and are discarded.
    pub fn close(&mut self, id: ConnId) {
        if let Some(conn) = self.remove_conn(id) {
            net::shutdown(&*conn.handle);
        }
    }

    pub fn received(&mut self, id: ConnId, batch: RxBatch, result: io::Result<usize>) {
        let Some(conn) = self.transport.conn(id) else { return };
        match result {
            Ok(n) => {
                // A reset also reads as the end of the stream once a send has reported it, but leaves the socket without a peer.
                if n == 0 && rustix::net::getpeername(&*conn.handle).is_ok() {
                    self.record_orderly_close(id);
                }

                with_machine!(self.transport, rx_store, id, batch, n);
                if !self.run_fast_path(id) {
                    with_machine!(self.transport, pump, id);
                }

                self.balance();
            }
            Err(e) => {
                tracing::debug!(peer = %conn.peer.peer, error = %e, "receive failed");
                with_machine!(self.transport, conn_failed, id);
            }
        }

        self.rearm.push(id);
    }

    /// Records that an initiator has closed a connection, if that was the only one of a session.
    fn record_orderly_close(&self, id: ConnId) {
        let session = self
            .transport
            .machine
            .sessions()
            .find(|session| matches!(&session.connections[..], [only] if only.id == id));
        let Some(key) = session.map(|session| &session.key) else { return };

        let holders = &self.shared.config.services.device_holders;
        holders.record_close(
            &key.target,
            key.initiator.as_str(),
            (key.isid, key.portal_group),
            std::time::Instant::now(),
        );
    }

    pub fn sent(&mut self, id: ConnId, batch: TxBatch, result: io::Result<usize>) {
        let Some(conn) = self.transport.conn(id) else { return };
        match result {
            Ok(n) => with_machine!(self.transport, tx_done, id, batch, n),
            Err(e) => {
                tracing::debug!(peer = %conn.peer.peer, error = %e, "send failed");
                with_machine!(self.transport, conn_failed, id);
            }
        }

        self.transmit.push(id);
    }

    /// Arms receives and sends what is ready. Returns false if there was nothing to do.
    pub fn arm_and_send(&mut self) -> bool {
        let has_work = !self.transmit.is_empty() || !self.rearm.is_empty();
        while let Some(id) = self.transmit.pop() {
            self.send_ready(id);
        }

        while let Some(id) = self.rearm.pop() {
            self.arm(id);
        }
        has_work
    }

    fn arm(&mut self, id: ConnId) {
        if self.pause_for_migration(id) {
            return;
        }

        let Some(handle) = self.transport.conn(id).map(|c| Rc::clone(&c.handle)) else { return };
        let Some(batch) = with_machine!(self.transport, take_rx, id) else { return };
        self.ring.receive(&handle, self.conn_token(id), batch);
    }

    /// Sends what is ready synchronously. Returns false unless all of it was sent.
    pub fn send_now(&mut self, id: ConnId) -> bool {
        let Some(handle) = self.transport.conn(id).map(|c| Rc::clone(&c.handle)) else { return false };
        let Some(batch) = with_machine!(self.transport, take_tx, id, SEGMENTS_MAX, SEND_BYTES_MAX) else {
            return false;
        };

        let result = self.ring.send_now(&handle, &batch);
        let is_fully_sent = matches!(result, Ok(n) if n == batch.total);
        self.sent(id, batch, result);

        is_fully_sent
    }

    fn send_ready(&mut self, id: ConnId) {
        let Some(handle) = self.transport.conn(id).map(|c| Rc::clone(&c.handle)) else { return };
        let Some(batch) = with_machine!(self.transport, take_tx, id, SEGMENTS_MAX, SEND_BYTES_MAX) else {
            return;
        };
        self.ring.send(&handle, self.conn_token(id), batch);
    }
}
