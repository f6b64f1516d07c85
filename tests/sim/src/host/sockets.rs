//! The host's sockets, which send and receive in random pieces and model the kernel returning buffers late.

use std::collections::VecDeque;
use std::time::Duration;

use base::{Entropy, Mono};
use initiator_core::session::{ConnId, RxBatch, TxBatch};
use world::Trace;
use world::streams::{LinkId, LinkSide, StreamNetwork};

use super::{Host, Mutation, session};
use crate::partial_io;

/// One end of a link.
pub(super) struct Socket {
    id: (usize, ConnId),
    inbox: VecDeque<u8>,
    pub ended: bool,
    pub failed: bool,
    /// The failure has been reported to the session.
    reported: bool,
    armed: Option<RxBatch>,
    /// Request receive buffers in the next iteration.
    pub rearm: bool,
    sending: Option<TxBatch>,
    pub transmit: bool,
}

impl Socket {
    pub(super) fn new(at: usize, conn: ConnId) -> Self {
        Socket {
            id: (at, conn),
            inbox: VecDeque::new(),
            ended: false,
            failed: false,
            reported: false,
            armed: None,
            rearm: true,
            sending: None,
            transmit: true,
        }
    }

    /// Fails the socket in both directions.
    pub(super) fn fail(&mut self) {
        self.inbox.clear();
        self.ended = true;
        self.failed = true;
    }
}

/// Buffers of a closed connection that the kernel still holds.
pub(super) struct PendingBuffers {
    pub at: Mono,
    id: (usize, ConnId),
    rx: Option<RxBatch>,
    tx: Option<TxBatch>,
}

impl Host {
    /// Queues received bytes.
    pub fn receive(&mut self, link: LinkId, bytes: &[u8]) {
        if let Some(s) = self.sockets.get_mut(&link) {
            s.inbox.extend(bytes);
        }
    }

    /// Marks the link as closed, either gracefully or by a failure.
    pub fn ended(&mut self, link: LinkId, failed: bool) {
        if let Some(s) = self.sockets.get_mut(&link) {
            s.ended = true;
            s.failed = failed;
        }
    }

    pub(super) fn socket(&mut self, at: usize, conn: ConnId) -> Option<&mut Socket> {
        self.sockets.get_mut(self.links.get(&(at, conn))?)
    }

    /// Closes a socket. The session's buffers that the kernel holds are returned slightly later.
    pub(super) fn close_socket(&mut self, at: usize, conn: ConnId, net: &mut StreamNetwork) {
        let Some(link) = self.links.remove(&(at, conn)) else { return };
        net.close(self.now, link, LinkSide::Caller);

        let Some(socket) = self.sockets.remove(&link) else { return };
        if socket.armed.is_some() || socket.sending.is_some() {
            let at = self.now + Duration::from_micros(self.random.below(3_000));
            let buffers = PendingBuffers { at, id: socket.id, rx: socket.armed, tx: socket.sending };
            self.pending_buffers.push(buffers);
        }
    }

    /// Returns the buffers that the kernel has released.
    pub(super) fn return_buffers(&mut self) -> bool {
        let now = self.now;
        let (due, rest): (Vec<_>, Vec<_>) = self.pending_buffers.drain(..).partition(|r| r.at <= now);
        self.pending_buffers = rest;

        let any = !due.is_empty();
        for PendingBuffers { id: (at, conn), rx, tx, .. } in due {
            let keep = self.config.mutation == Some(Mutation::KeepBatches);
            if let Some(batch) = rx.filter(|_| !keep) {
                session!(self, at, rx_done, conn, batch, 0);
            }

            if let Some(batch) = tx.filter(|_| !keep) {
                let n = self.random.below(batch.total as u64 + 1) as usize;
                session!(self, at, tx_done, conn, batch, n);
            }
        }

        any
    }

    /// Receives and sends one piece on each socket, if possible.
    pub(super) fn sockets(&mut self, net: &mut StreamNetwork, trace: &mut Trace) -> bool {
        let mut any = false;
        let links: Vec<LinkId> = self.sockets.keys().copied().collect();
        for link in links {
            any |= self.receive_some(link, trace);
            any |= self.send_some(link, net, trace);
        }
        any
    }

    fn receive_some(&mut self, link: LinkId, trace: &mut Trace) -> bool {
        let Some(s) = self.sockets.get_mut(&link) else { return false };
        let (at, conn) = s.id;
        if s.inbox.is_empty() && s.failed {
            if !std::mem::replace(&mut s.reported, true) {
                session!(self, at, conn_failed, conn, "connection reset by peer");
                return true;
            }
            return false;
        }

        if s.armed.is_none() {
            if !std::mem::take(&mut s.rearm) {
                return false;
            }

            let batch = session!(self, at, take_rx, conn).flatten();
            let Some(s) = self.sockets.get_mut(&link) else { return true };
            s.armed = batch;
        }

        let Some(s) = self.sockets.get_mut(&link) else { return true };
        if s.inbox.is_empty() && !s.ended {
            return false;
        }

        let Some(mut batch) = s.armed.take() else { return false };
        let n = partial_io::fill(&mut batch, &mut s.inbox, &mut self.random);
        s.rearm = n > 0;
        trace.record(self.now, "host rx", &[link.0, n as u64]);
        session!(self, at, rx_done, conn, batch, n);
        true
    }

    fn send_some(&mut self, link: LinkId, net: &mut StreamNetwork, trace: &mut Trace) -> bool {
        let Some(s) = self.sockets.get_mut(&link) else { return false };
        let (at, conn) = s.id;

        if s.sending.is_none() {
            if !std::mem::take(&mut s.transmit) {
                return false;
            }

            let batch = session!(self, at, take_tx, conn, 64, 64 * 1024).flatten();
            let Some(s) = self.sockets.get_mut(&link) else { return true };
            s.sending = batch;
        }

        let Some(s) = self.sockets.get_mut(&link) else { return true };
        let capacity = net.send_capacity(link, LinkSide::Caller);
        if capacity == 0 {
            return false;
        }

        let Some(batch) = s.sending.take() else { return false };
        let bytes = partial_io::gather(&batch, capacity, &mut self.random);
        let n = net.send(self.now, link, LinkSide::Caller, &bytes);
        s.transmit = true;
        trace.record(self.now, "host tx", &[link.0, n as u64]);
        session!(self, at, tx_done, conn, batch, n);
        true
    }
}
