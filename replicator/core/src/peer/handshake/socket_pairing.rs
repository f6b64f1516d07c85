//! Selects the data and meta sockets from the connections that both nodes open.

use std::collections::VecDeque;
use std::time::Duration;

use base::{Entropy, Mono};
use replicator_formats::wire::Hello;
use replicator_formats::wire::hello::HELLO_HEADER;

use super::{HandshakeAction, HandshakeConfig, SocketId, with_jitter};

/// Maximum number of connections that have not identified themselves. Further ones are refused.
const UNIDENTIFIED_SOCKETS_MAX: usize = 8;

/// The selected connections.
#[derive(Clone, Copy, Debug)]
pub(super) struct SocketPair {
    pub data: SocketId,
    pub meta: SocketId,
    /// The peer opened the meta connection.
    pub meta_accepted: bool,
}

/// An incoming connection whose first packet has not arrived.
#[derive(Debug)]
struct UnidentifiedSocket {
    conn: SocketId,
    bytes: Vec<u8>,
    until: Mono,
}

#[derive(Debug)]
pub(super) struct SocketPairing {
    connect_int: Duration,
    ping_timeout: Duration,
    settle_time: Duration,
    data: Option<SocketId>,
    /// The meta connection, and whether the peer opened it.
    meta: Option<(SocketId, bool)>,
    unidentified_sockets: Vec<UnidentifiedSocket>,
    /// An outgoing connect is in flight.
    connecting: bool,
    /// When this node connects next.
    connect_at: Mono,
    /// When both connections will have been stable for long enough.
    settled_at: Mono,
}

impl SocketPairing {
    pub(super) fn new(
        now: Mono,
        config: &HandshakeConfig,
        actions: &mut VecDeque<HandshakeAction>,
    ) -> SocketPairing {
        let check = config.socket_check_timeout;
        let mut pairing = SocketPairing {
            connect_int: config.connect_int,
            ping_timeout: config.ping_timeout,
            settle_time: if check.is_zero() { config.ping_timeout } else { check },
            data: None,
            meta: None,
            unidentified_sockets: Vec::new(),
            connecting: false,
            connect_at: now,
            settled_at: Mono::NEVER,
        };

        pairing.connect_if_due(now, actions);
        pairing
    }

    fn is_complete(&self) -> bool {
        self.data.is_some() && self.meta.is_some()
    }

    pub(super) fn next_deadline(&self) -> Mono {
        let connect = if self.connecting || self.is_complete() { Mono::NEVER } else { self.connect_at };
        let identify_deadline =
            self.unidentified_sockets.iter().map(|socket| socket.until).min().unwrap_or(Mono::NEVER);
        connect.min(identify_deadline).min(self.settled_at)
    }

    pub(super) fn bytes_to_read(&self, conn: SocketId) -> usize {
        let socket = self.unidentified_sockets.iter().find(|socket| socket.conn == conn);
        socket.map_or(0, |socket| HELLO_HEADER.saturating_sub(socket.bytes.len()))
    }

    pub(super) fn connections(self) -> Vec<SocketId> {
        let unidentified_sockets = self.unidentified_sockets.into_iter().map(|socket| socket.conn);
        self.data.into_iter().chain(self.meta.map(|(conn, _)| conn)).chain(unidentified_sockets).collect()
    }

    fn connect_if_due(&mut self, now: Mono, actions: &mut VecDeque<HandshakeAction>) {
        if !self.connecting && !self.is_complete() && self.connect_at <= now {
            self.connecting = true;
            actions.push_back(HandshakeAction::Connect);
        }
    }

    /// Starts the settling timer if both connections exist, and cancels it otherwise.
    fn restart_settle_timer(&mut self, now: Mono) {
        self.settled_at = if self.is_complete() { now + self.settle_time } else { Mono::NEVER };
    }

    /// Schedules the next outgoing connection after about connect-int, which gives the peer time to connect.
    fn schedule_next_connect(&mut self, now: Mono, entropy: &mut dyn Entropy) {
        self.connect_at = now + with_jitter(self.connect_int, entropy);
    }

    /// Backs off randomly after the nodes' connections have crossed or one was lost, so that one node retries first.
    fn back_off(&mut self, now: Mono, entropy: &mut dyn Entropy) {
        let max_nanos = self.ping_timeout.as_nanos() as u64 * 2;
        self.connect_at = now + Duration::from_nanos(entropy.below(max_nanos.max(1)));
    }

    pub(super) fn connected(
        &mut self,
        now: Mono,
        entropy: &mut dyn Entropy,
        conn: SocketId,
        actions: &mut VecDeque<HandshakeAction>,
    ) {
        self.connecting = false;
        let first = if self.data.is_none() {
            self.data = Some(conn);
            Hello::InitialData
        } else if self.meta.is_none() {
            self.meta = Some((conn, false));
            Hello::InitialMeta
        } else {
            actions.push_back(HandshakeAction::Close(conn));
            return;
        };

        actions.push_back(HandshakeAction::Send(conn, first.encode()));
        self.schedule_next_connect(now, entropy);
        self.restart_settle_timer(now);
    }

    pub(super) fn connect_failed(&mut self, now: Mono, entropy: &mut dyn Entropy) {
        self.connecting = false;
        self.schedule_next_connect(now, entropy);
    }

    pub(super) fn accepted(&mut self, now: Mono, conn: SocketId, actions: &mut VecDeque<HandshakeAction>) {
        if self.unidentified_sockets.len() == UNIDENTIFIED_SOCKETS_MAX {
            actions.push_back(HandshakeAction::Close(conn));
            return;
        }
        self.unidentified_sockets.push(UnidentifiedSocket {
            conn,
            bytes: Vec::new(),
            until: now + self.ping_timeout * 4,
        });
    }

    pub(super) fn received(
        &mut self,
        now: Mono,
        entropy: &mut dyn Entropy,
        conn: SocketId,
        bytes: &[u8],
        actions: &mut VecDeque<HandshakeAction>,
    ) {
        let Some(at) = self.unidentified_sockets.iter().position(|socket| socket.conn == conn) else {
            return;
        };

        self.unidentified_sockets[at].bytes.extend_from_slice(bytes);
        let hello = match Hello::decode(&self.unidentified_sockets[at].bytes) {
            Ok(None) if self.unidentified_sockets[at].bytes.len() < HELLO_HEADER => return,
            Ok(Some((hello, _))) => Some(hello),
            Ok(None) | Err(_) => None,
        };

        self.unidentified_sockets.remove(at);
        let replaced = match hello {
            Some(Hello::InitialData) => self.data.replace(conn),
            Some(Hello::InitialMeta) => self.meta.replace((conn, true)).map(|(old, _)| old),
            // This is not the expected peer.
            Some(Hello::Features(_)) | None => {
                actions.push_back(HandshakeAction::Close(conn));
                return;
            }
        };

        self.restart_settle_timer(now);
        match replaced {
            Some(old) => {
                actions.push_back(HandshakeAction::Close(old));
                self.back_off(now, entropy);
            }
            // The peer is reachable, so open the other connection immediately.
            None => self.connect_at = now,
        }

        self.connect_if_due(now, actions);
    }

    pub(super) fn closed(&mut self, now: Mono, entropy: &mut dyn Entropy, conn: SocketId) {
        self.unidentified_sockets.retain(|socket| socket.conn != conn);
        let lost_data = self.data.take_if(|data| *data == conn).is_some();
        let lost_meta = self.meta.take_if(|(meta, _)| *meta == conn).is_some();
        if lost_data || lost_meta {
            self.back_off(now, entropy);
            self.restart_settle_timer(now);
        }
    }

    /// Runs the due timers. Returns the connections once they have been stable for long enough.
    pub(super) fn handle_deadline(
        &mut self,
        now: Mono,
        actions: &mut VecDeque<HandshakeAction>,
    ) -> Option<SocketPair> {
        let (timed_out, unidentified_sockets) = std::mem::take(&mut self.unidentified_sockets)
            .into_iter()
            .partition(|socket| socket.until <= now);
        self.unidentified_sockets = unidentified_sockets;

        let close = |socket: UnidentifiedSocket| HandshakeAction::Close(socket.conn);
        actions.extend(Vec::into_iter(timed_out).map(close));
        self.connect_if_due(now, actions);

        if self.settled_at > now {
            return None;
        }

        let (data, (meta, meta_accepted)) = self.data.zip(self.meta)?;
        actions.extend(self.unidentified_sockets.drain(..).map(close));
        Some(SocketPair { data, meta, meta_accepted })
    }
}
