//! Connections: resolves names, connects sockets, and moves data between sockets and sessions.
//!
//! ```text
//!   SessionAction::Connect ─▶ Resolving ─addresses─▶ Dialing ─connected─▶ Open ─SessionAction::Close─▶ Closed ─▶ freed once the kernel has
//!                                └──────────────────────┴──── no address left: connect_failed                    returned every buffer
//! ```

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use base::Mono;
use initiator_core::session::{ConnId, RxBatch, TxBatch};
use iscsi::address::{Host, TargetAddress};
use reactor::{Event, Handle, ReactorContext, Ring, net};

use super::{InitiatorEngine, with_session};
use crate::resolve::{LookupError, resolve_async};

/// The maximum number of segments per send.
const SEGMENTS_MAX: usize = 512;
/// The approximate maximum size of a send.
const SEND_BYTES_MAX: usize = 1 << 20;
/// How long a peer may leave data unacknowledged if pings are disabled.
const UNACKED_DATA_TIMEOUT: Duration = Duration::from_secs(60);
/// The approximate number of rapid reconnect attempts after a loss. Only a few of them are logged.
const FAST_RECONNECT_ATTEMPTS: u32 = 56;
/// The number of low token bits that hold the socket's slot. The serial number is above them.
const SLOT_BITS: u32 = 24;

#[derive(Debug)]
enum SocketState {
    Resolving,
    /// Connecting, with the remaining addresses and the deadline of the current attempt.
    Dialing(Vec<SocketAddr>, Mono),
    Open,
    Closed,
}

pub(crate) struct SessionSocket {
    serial: u32,
    session: u32,
    /// Whether the socket's session has ended.
    orphan: bool,
    pub id: ConnId,
    state: SocketState,
    /// The peer's address, or the address being tried.
    peer: Option<SocketAddr>,
    pub handle: Option<Rc<Handle>>,
    receiving: bool,
    sending: bool,
}

impl SessionSocket {
    /// Aborts the connection or the connection attempt, which completes the operations in flight.
    pub fn abort(&self, ring: &Ring) {
        match (&self.state, &self.handle) {
            (SocketState::Dialing(..), Some(handle)) => ring.cancel(handle),
            (_, Some(handle)) => net::abort_connection(&**handle),
            (_, None) => {}
        }
    }

    pub fn local_address(&self) -> Option<IpAddr> {
        net::local(&**self.handle.as_ref()?).ok().map(|a| a.ip())
    }

    /// The session, connection, ring token and handle of the socket in `slot`, if it is open.
    fn if_open(&self, token_range: u8, slot: u32) -> Option<(u32, ConnId, u64, Rc<Handle>)> {
        let handle = self.handle.as_ref().filter(|_| matches!(self.state, SocketState::Open))?;
        Some((self.session, self.id, token(token_range, slot, self.serial), Rc::clone(handle)))
    }
}

impl InitiatorEngine {
    /// Opens a connection for a session.
    pub fn connect(&mut self, session: u32, id: ConnId, to: &TargetAddress) {
        self.socket_serial = self.socket_serial.wrapping_add(1);
        let serial = self.socket_serial;
        let slot = self.sockets.insert(SessionSocket {
            serial,
            session,
            orphan: false,
            id,
            state: SocketState::Resolving,
            peer: None,
            handle: None,
            receiving: false,
            sending: false,
        }) as u32;

        if let Some(entry) = self.sessions.get_mut(session as usize) {
            entry.sockets.push((id, slot));
            entry.attempts += 1;
            entry.tcp_connected = false;
        }

        match &to.host {
            Host::Ip(ip) => self.on_resolved(slot, serial, Ok(vec![SocketAddr::new(*ip, to.port)])),
            Host::Domain(name) => {
                let me = self.me.clone();
                resolve_async(name.clone(), to.port, move |found| {
                    // If the engine has stopped, there is nothing to connect.
                    let _ = me.post(move |engine| {
                        engine.refresh_now();
                        engine.on_resolved(slot, serial, found);
                    });
                });
            }
        }
    }

    /// Handles the result of a name lookup.
    fn on_resolved(&mut self, slot: u32, serial: u32, found: Result<Vec<SocketAddr>, LookupError>) {
        let Some(socket) = self.sockets.get_mut(slot as usize).filter(|s| s.serial == serial) else {
            return;
        };

        let Some(entry) = self.sessions.get(socket.session as usize) else { return };
        match found {
            Ok(mut all) => {
                // `dial` takes addresses from the end of the list. Rotate the list, so that each attempt starts with a different
                // address.
                let len = all.len();
                all.reverse();
                all.rotate_left(entry.attempts.saturating_sub(1) as usize % len.max(1));
                socket.state = SocketState::Dialing(all, Mono::NEVER);
                self.dial(slot, "no address");
            }
            Err(reason) => self.report_connect_failure(slot, &reason.to_string()),
        }
    }

    /// Tries the next address. `reason` says why the previous one failed.
    fn dial(&mut self, slot: u32, reason: &str) {
        let mut reason = reason.to_owned();
        loop {
            let Some(socket) = self.sockets.get_mut(slot as usize) else { return };
            let SocketState::Dialing(remaining, until) = &mut socket.state else { return };
            let Some(address) = remaining.pop() else { break };
            socket.peer = Some(address);

            let Some(entry) = self.sessions.get(socket.session as usize) else { return };
            let connect = &entry.connect;
            match client_socket(address, connect.source, connect.device.as_deref()) {
                Ok(fd) => {
                    let unacked_timeout = connect.limits.noop_out_interval + connect.limits.noop_out_timeout;
                    let has_pings = connect.limits.noop_out_interval > 0;
                    let unacked_timeout = if has_pings {
                        Duration::from_secs(unacked_timeout.into())
                    } else {
                        UNACKED_DATA_TIMEOUT
                    };

                    if let Err(e) = net::set_unacked_timeout(&fd, unacked_timeout) {
                        tracing::debug!(%address, error = %e, "cannot set TCP_USER_TIMEOUT");
                    }

                    // If more addresses remain, this one gets only a share of the login timeout.
                    let login = Duration::from_secs(connect.limits.login_timeout.max(1).into());
                    *until = if remaining.is_empty() {
                        Mono::NEVER
                    } else {
                        self.now + login / (remaining.len() as u32 + 2)
                    };

                    self.next_deadline = self.next_deadline.min(*until);
                    self.socket_serial = self.socket_serial.wrapping_add(1);
                    socket.serial = self.socket_serial;

                    let handle = Handle::new(&self.ring, fd);
                    self.ring.connect(&handle, token(self.token_range, slot, socket.serial), address);
                    socket.handle = Some(handle);
                    return;
                }
                Err(e) => {
                    reason = e.to_string();
                    tracing::warn!("connect to {address} failed ({reason})");
                }
            }
        }

        self.report_connect_failure(slot, &reason);
    }

    /// Cancels the connection attempts that have timed out, and tries their next address.
    pub fn expire_connect_attempts(&mut self) {
        let mut expired = Vec::new();
        for (slot, socket) in &self.sockets {
            match socket.state {
                SocketState::Dialing(_, until) if until <= self.now => expired.push(slot as u32),
                SocketState::Dialing(_, until) => self.next_deadline = self.next_deadline.min(until),
                _ => {}
            }
        }

        for slot in expired {
            if let Some(handle) = self.sockets.get_mut(slot as usize).and_then(|s| s.handle.take()) {
                self.ring.cancel(&handle);
            }
            self.dial(slot, "connection timed out");
        }
    }

    fn report_connect_failure(&mut self, slot: u32, reason: &str) {
        let Some(socket) = self.sockets.get_mut(slot as usize) else { return };
        socket.state = SocketState::Closed;

        let session = socket.session;
        let id = socket.id;
        with_session!(self, session, connect_failed, id, reason);
    }

    pub fn socket_event(&mut self, event: Event) {
        let Some(token) = event.token() else { return };
        let slot = (token & ((1 << SLOT_BITS) - 1)) as u32;
        let serial = (token >> SLOT_BITS) as u32;

        // An abandoned attempt may still complete.
        if self.sockets.get(slot as usize).is_none_or(|s| s.serial != serial) {
            return;
        }

        match event {
            Event::Connected { result, .. } => self.on_connected(slot, result),
            Event::Received { batch, result, .. } => self.on_received(slot, batch, result),
            Event::Sent { batch, result, .. } => self.on_sent(slot, batch, result),
            // An initiator accepts no connections and polls no files.
            Event::Accepted { .. } | Event::Ready { .. } | Event::Woken => {}
        }
    }

    fn on_connected(&mut self, slot: u32, result: io::Result<()>) {
        let Some(socket) = self.sockets.get_mut(slot as usize) else { return };
        if !matches!(socket.state, SocketState::Dialing(..)) {
            return;
        }

        if let Err(e) = result {
            let should_log = |attempts: u32| attempts.is_power_of_two() || attempts > FAST_RECONNECT_ATTEMPTS;
            if let Some(entry) = self.sessions.get(socket.session as usize).filter(|s| should_log(s.attempts))
            {
                tracing::warn!("connect to {} failed ({e})", entry.state_machine.info().current);
            }

            self.dial(slot, &e.to_string());
            return;
        }

        socket.state = SocketState::Open;
        let session = socket.session;
        let id = socket.id;

        if let Some(entry) = self.sessions.get_mut(session as usize) {
            entry.tcp_connected = true;
        }

        with_session!(self, session, connected, id);
        self.sockets_to_rearm.push(slot);
    }

    /// Closes a connection that the session no longer needs.
    pub fn close(&mut self, session: u32, id: ConnId) {
        let Some(slot) = self.sessions.get(session as usize).and_then(|s| s.socket_slot(id)) else { return };
        let Some(socket) = self.sockets.get_mut(slot as usize) else { return };
        socket.abort(&self.ring);
        socket.state = SocketState::Closed;
        self.release_socket(slot);
    }

    /// Drops a closed socket, once it has no operation in flight.
    fn release_socket(&mut self, slot: u32) {
        let is_finished =
            |s: &SessionSocket| matches!(s.state, SocketState::Closed) && !s.receiving && !s.sending;
        if self.sockets.get(slot as usize).is_some_and(is_finished) {
            let socket = self.sockets.remove(slot as usize);
            if let Some(entry) = self.sessions.get_mut(socket.session as usize).filter(|_| !socket.orphan) {
                entry.sockets.retain(|&mut (_, p)| p != slot);
            }
        }
    }

    /// Closes the sockets of an ended session. The results of their remaining operations are discarded.
    pub fn orphan_sockets(&mut self, slots: impl Iterator<Item = u32>) {
        for slot in slots {
            if let Some(socket) = self.sockets.get_mut(slot as usize) {
                socket.orphan = true;
                if !matches!(socket.state, SocketState::Closed) {
                    socket.abort(&self.ring);
                    socket.state = SocketState::Closed;
                }

                self.release_socket(slot);
            }
        }
    }

    fn on_received(&mut self, slot: u32, batch: RxBatch, result: io::Result<usize>) {
        let Some(socket) = self.sockets.get_mut(slot as usize) else { return };
        socket.receiving = false;

        let session = socket.session;
        let id = socket.id;
        let orphan = socket.orphan;
        let open = matches!(socket.state, SocketState::Open);

        if !orphan {
            if let (Err(e), true) = (&result, open) {
                let reason = e.to_string();
                with_session!(self, session, conn_failed, id, &reason);
            }
            with_session!(self, session, rx_done, id, batch, result.unwrap_or(0));
        }

        if open {
            self.sockets_to_rearm.push(slot);
        }

        self.release_socket(slot);
    }

    fn on_sent(&mut self, slot: u32, batch: TxBatch, result: io::Result<usize>) {
        let Some(socket) = self.sockets.get_mut(slot as usize) else { return };
        socket.sending = false;

        let session = socket.session;
        let id = socket.id;
        let orphan = socket.orphan;
        let open = matches!(socket.state, SocketState::Open);

        if !orphan {
            if let (Err(e), true) = (&result, open) {
                let reason = e.to_string();
                with_session!(self, session, conn_failed, id, &reason);
            }
            with_session!(self, session, tx_done, id, batch, result.unwrap_or(0));
        }

        self.release_socket(slot);
    }

    /// Starts receives and sends pending data. Returns false if there was nothing to do.
    pub fn arm_and_send(&mut self) -> bool {
        let any = !self.sockets_to_transmit.is_empty() || !self.sockets_to_rearm.is_empty();
        while let Some(slot) = self.sockets_to_transmit.pop() {
            self.send_ready(slot);
        }

        while let Some(slot) = self.sockets_to_rearm.pop() {
            self.start_receive(slot);
        }
        any
    }

    fn start_receive(&mut self, slot: u32) {
        let open = self.sockets.get(slot as usize).and_then(|s| s.if_open(self.token_range, slot));
        let Some((session, id, token, handle)) = open else { return };
        let Some(batch) = with_session!(self, session, take_rx, id).flatten() else { return };
        self.ring.receive(&handle, token, batch);

        if let Some(socket) = self.sockets.get_mut(slot as usize) {
            socket.receiving = true;
        }
    }

    fn send_ready(&mut self, slot: u32) {
        let open = self.sockets.get(slot as usize).and_then(|s| s.if_open(self.token_range, slot));
        let Some((session, id, token, handle)) = open else { return };
        let batch = with_session!(self, session, take_tx, id, SEGMENTS_MAX, SEND_BYTES_MAX).flatten();
        let Some(batch) = batch else { return };
        self.ring.send(&handle, token, batch);

        if let Some(socket) = self.sockets.get_mut(slot as usize) {
            socket.sending = true;
        }
    }
}

fn token(token_range: u8, slot: u32, serial: u32) -> u64 {
    ReactorContext::token(token_range, u64::from(serial) << SLOT_BITS | u64::from(slot))
}

pub(crate) fn client_socket(
    to: SocketAddr,
    source: Option<IpAddr>,
    device: Option<&str>,
) -> io::Result<std::os::fd::OwnedFd> {
    if let Some(source) = source.filter(|s| s.is_ipv4() != to.is_ipv4()) {
        return Err(io::Error::other(format!(
            "the iface's address {source} and the portal are in different address families"
        )));
    }
    net::client_socket(to, source.map(|ip| SocketAddr::new(ip, 0)), device)
}
