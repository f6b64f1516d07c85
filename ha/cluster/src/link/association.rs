//! An association: the keys, paths and two streams between one incarnation of this node and one of a peer.
//!
//! ```text
//!   Outgoing ─▶ segment ─┐                                                   ┌─▶ Path: what was received, round-trip time
//!                        ├─▶ body ─▶ SessionKeys ─▶ datagram                 │
//!   Incoming ─▶ ack ─────┘                        ─▶ ReplayWindow ─▶ SessionKeys ─▶ body ─▶ ack ─▶ Outgoing
//!                                                                                    └─▶ segment ─▶ Incoming ─▶ messages
//! ```
//!
//! Rekeying happens within the stream. The initiator sends the first handshake message and the responder replies. Each end
//! switches to the new keys once it knows that its peer has them. Datagram numbering continues across a rekey.

use std::time::Duration;

use base::{Incarnation, Mono, NodeId};

use crate::link::incoming::{Incoming, ProtocolViolation};
use crate::link::noise::{HandshakeContext, Hello, PendingHandshake, SessionKeys};
use crate::link::outgoing::{Outgoing, RecordKind};
use crate::link::path::{ACK_DELAY, Path};
use crate::link::replay::ReplayWindow;
use crate::link::shared::LinkShared;
use crate::link::wire::{BODY_BYTES_MAX, CloseReason, DATAGRAM_BYTES_MAX, DatagramBody, SelectiveAck};
use crate::link::{Cx, LinkEvent, PathStatus, Timers};

/// The rekey interval.
const REKEY_INTERVAL_S: u64 = 600;

/// Why an association has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseCause {
    TimedOut(Duration),
    /// The peer's host is up, but the peer no longer listens.
    Closed,
    ClosedByPeer(CloseReason),
    Violation,
}

impl From<ProtocolViolation> for CloseCause {
    fn from(_: ProtocolViolation) -> Self {
        CloseCause::Violation
    }
}

#[derive(Debug)]
pub(crate) struct Association {
    /// The association's ID, which is the same at both ends.
    pub id: u64,
    pub incarnation: Incarnation,
    peer: NodeId,
    /// Whether this end is the initiator, which also starts each rekey.
    is_local_initiator: bool,
    keys: SessionKeys,
    /// The previous keys, which datagrams in flight may still use.
    previous_keys: Option<(SessionKeys, Mono)>,
    /// The responder's keys from a rekey in progress. They become current when the first datagram that uses them arrives.
    next_keys: Option<SessionKeys>,
    pending_handshake: Option<PendingHandshake>,
    generation: u64,
    keyed_at: Mono,
    last_datagram_number: u64,
    replay: ReplayWindow,
    paths: Vec<Path>,
    /// The index of the path that carries messages.
    active: usize,
    pub outgoing: Outgoing,
    incoming: Incoming,
    /// The number of segments received since the last acknowledgement.
    unacknowledged: u32,
    ack_at: Mono,
    ack_now: bool,
    ack_path: usize,
    is_heartbeat_late: bool,
    /// The newest of this end's timestamps that the peer has echoed on any path, or 0 if there is none.
    last_echoed_stamp: u64,
    /// The timers that both ends use.
    timers: Timers,
}

impl Association {
    /// Creates an association with `paths` paths. `path` is the index of the path that carried the handshake. `peer_hello` holds the
    /// timers that both ends use.
    pub fn new(
        now: Mono,
        id: u64,
        peer: NodeId,
        keys: SessionKeys,
        peer_hello: Hello,
        path: usize,
        paths: usize,
    ) -> Self {
        Association {
            id,
            incarnation: peer_hello.incarnation,
            peer,
            is_local_initiator: false,
            keys,
            previous_keys: None,
            next_keys: None,
            pending_handshake: None,
            generation: 0,
            keyed_at: now,
            last_datagram_number: 0,
            replay: ReplayWindow::default(),
            paths: (0..paths).map(|_| Path::new(now)).collect(),
            active: path,
            outgoing: Outgoing::new(),
            incoming: Incoming::default(),
            unacknowledged: 0,
            ack_at: Mono::NEVER,
            ack_now: false,
            ack_path: path,
            is_heartbeat_late: false,
            last_echoed_stamp: 0,
            timers: peer_hello.timers,
        }
    }

    /// Marks this end as the initiator.
    pub fn into_initiator(mut self) -> Self {
        self.is_local_initiator = true;
        self
    }

    fn keys_of(&self, index: u32) -> Option<&SessionKeys> {
        let previous = self.previous_keys.as_ref().map(|(keys, _)| keys);
        [Some(&self.keys), previous, self.next_keys.as_ref()]
            .into_iter()
            .flatten()
            .find(|k| k.local_index == index)
    }

    /// Whether datagrams with this key index belong to this association.
    pub fn owns(&self, index: u32) -> bool {
        self.keys_of(index).is_some()
    }

    /// Decrypts a datagram, unless it is a replay. No state changes unless the datagram is authentic.
    pub fn open<'a>(
        &mut self,
        now: Mono,
        (index, number): (u32, u64),
        (head, ciphertext): (&[u8], &[u8]),
        out: &'a mut [u8; DATAGRAM_BYTES_MAX],
    ) -> Option<&'a [u8]> {
        if !self.replay.is_new(number) {
            return None;
        }

        let body = self.keys_of(index)?.open(number, head, ciphertext, out)?;
        self.replay.mark(number);

        if let Some(keys) = self.next_keys.take_if(|keys| keys.local_index == index) {
            self.rotate_keys(now, keys);
        }
        Some(body)
    }

    fn rotate_keys(&mut self, now: Mono, keys: SessionKeys) {
        self.previous_keys = Some((std::mem::replace(&mut self.keys, keys), now + self.timers.deadtime));
        self.generation += 1;
        self.keyed_at = now;
    }

    /// Processes a body that [`Association::open`] returned.
    pub fn handle(
        &mut self,
        cx: &mut Cx<'_>,
        shared: &mut LinkShared,
        path: usize,
        body: &[u8],
    ) -> Result<(), CloseCause> {
        let body = DatagramBody::parse(body).ok_or(ProtocolViolation)?;
        if let Some(reason) = body.close_notice {
            return Err(CloseCause::ClosedByPeer(reason));
        }

        self.is_heartbeat_late = false;
        self.paths.iter_mut().for_each(Path::clear_refusals);

        if let Some(path_state) = self.paths.get_mut(path) {
            let was_up = path_state.is_up;
            path_state.record_received(cx.now, &self.timers, &body);
            self.last_echoed_stamp = self.last_echoed_stamp.max(path_state.echo());

            // The peer does not know yet that its datagrams arrive on this path.
            path_state.is_heartbeat_due |= body.echo == 0 || (path_state.is_up && !was_up);
            if path_state.is_up != was_up {
                shared.event(LinkEvent::Path { peer: self.peer, path, is_up: path_state.is_up });
            }

            self.select_path(false);
        }

        let timeout = self.timeout();
        if !self.outgoing.handle_ack(cx.now, timeout, &body.sack) {
            return Err(CloseCause::Violation);
        }

        match body.segment {
            Some((sequence, bytes)) if shared.has_capacity() => {
                self.handle_segment(cx, shared, path, sequence, bytes)
            }
            _ => Ok(()),
        }
    }

    fn handle_segment(
        &mut self,
        cx: &mut Cx<'_>,
        shared: &mut LinkShared,
        path: usize,
        sequence: u64,
        bytes: &[u8],
    ) -> Result<(), CloseCause> {
        let peer = self.peer;
        let mut rekeying = None;
        let is_in_order = self.incoming.accept_segment(sequence, bytes, &mut |kind, bytes| match kind {
            RecordKind::Message => shared.event(LinkEvent::Message { peer, bytes }),
            RecordKind::Initiate | RecordKind::Accept => rekeying = Some((kind, bytes)),
        })?;

        self.unacknowledged += 1;
        self.ack_path = path;
        self.ack_now |= !is_in_order || self.incoming.has_gap() || self.unacknowledged > 1;
        self.ack_at = self.ack_at.min(cx.now + ACK_DELAY);

        match rekeying {
            Some((kind, message)) => self.rekey(cx, shared, kind, &message),
            None => Ok(()),
        }
    }

    fn rekey_context(&self, shared: &LinkShared) -> HandshakeContext {
        let (from, to) =
            if self.is_local_initiator { (shared.me, self.peer) } else { (self.peer, shared.me) };
        HandshakeContext { from, to, association: self.id, generation: self.generation + 1 }
    }

    fn rekey(
        &mut self,
        cx: &mut Cx<'_>,
        shared: &mut LinkShared,
        kind: RecordKind,
        message: &[u8],
    ) -> Result<(), CloseCause> {
        let message = message.try_into().map_err(|_| ProtocolViolation)?;
        if kind == RecordKind::Initiate && !self.is_local_initiator && self.next_keys.is_none() {
            let local_hello = shared.hello();
            let context = self.rekey_context(shared);
            let (keys, _, reply) =
                shared.secret.accept(cx.entropy, context, local_hello, message).ok_or(ProtocolViolation)?;

            self.next_keys = Some(keys);
            self.outgoing.push(RecordKind::Accept, &reply);
        } else if kind == RecordKind::Accept {
            let (keys, _) = self
                .pending_handshake
                .take()
                .and_then(|pending_handshake| pending_handshake.finish(message))
                .ok_or(ProtocolViolation)?;
            self.rotate_keys(cx.now, keys);
        } else {
            return Err(CloseCause::Violation);
        }

        Ok(())
    }

    fn timeout(&self) -> Duration {
        self.paths.get(self.active).map_or(self.timers.keepalive, |path| path.timeout(&self.timers))
    }

    /// If the active path is unhealthy, switches to the first healthy path. If no path is healthy, each retransmission timeout moves
    /// on to the next path.
    fn select_path(&mut self, has_timed_out: bool) {
        if self.paths.get(self.active).is_some_and(Path::is_healthy) {
            return;
        }
        match self.paths.iter().position(Path::is_healthy) {
            Some(healthy) => self.switch_to_path(healthy),
            None if has_timed_out && !self.paths.is_empty() => {
                self.switch_to_path((self.active + 1) % self.paths.len());
            }
            None => {}
        }
    }

    fn switch_to_path(&mut self, path: usize) {
        if path != self.active {
            self.active = path;
            self.outgoing.handle_path_change();
        }
    }

    /// Returns to a lower-numbered path that has been healthy for `deadtime`, if nothing is in flight. Both ends thus converge on
    /// the same path, and acknowledgements are piggybacked again.
    fn fail_back(&mut self, now: Mono) {
        let stable = self.paths.iter().take(self.active).position(|path| path.is_stable(now, &self.timers));
        if let Some(path) = stable.filter(|_| self.outgoing.unacknowledged_bytes() == 0) {
            self.switch_to_path(path);
        }
    }

    /// Records that the peer's host refuses datagrams on this path. The peer counts as exited once its host has refused datagrams on
    /// all paths for a while and nothing has arrived meanwhile. A peer that is merely stalled causes no refusals.
    pub fn record_refusal(&mut self, now: Mono, path: usize) -> Result<(), CloseCause> {
        if let Some(path) = self.paths.get_mut(path) {
            path.record_refusal(now);
        }

        let closed = !self.paths.is_empty() && self.paths.iter().all(|path| path.is_closed(&self.timers));
        if closed { Err(CloseCause::Closed) } else { Ok(()) }
    }

    fn last_received(&self) -> Mono {
        self.paths.iter().map(|path| path.last_received).max().unwrap_or(Mono::ZERO)
    }

    /// Returns the time at which the peer is declared dead unless a datagram arrives.
    pub fn dead_at(&self) -> Mono {
        self.last_received() + self.timers.deadtime
    }

    /// Returns the send time of the last datagram that the peer is known to have received.
    pub fn last_acked_send_time(&self) -> Option<Mono> {
        (self.last_echoed_stamp > 0).then(|| Mono::from_nanos(self.last_echoed_stamp))
    }

    /// Handles expired timers.
    pub fn tick(&mut self, cx: &mut Cx<'_>, shared: &mut LinkShared) -> Result<(), CloseCause> {
        let now = cx.now;
        let timers = self.timers;
        let peer = self.peer;
        let silence = now.since(self.last_received());

        if now >= self.dead_at() {
            return Err(CloseCause::TimedOut(silence));
        }

        if silence >= timers.warntime && !self.is_heartbeat_late {
            self.is_heartbeat_late = true;
            shared.event(LinkEvent::HeartbeatLate { peer, silence });
        }

        for (n, path) in self.paths.iter_mut().enumerate() {
            if now >= path.dead_at(&timers) {
                path.mark_path_down(now);
                shared.event(LinkEvent::Path { peer, path: n, is_up: false });
            }
            if now >= path.keepalive_at {
                path.is_heartbeat_due = true;
                path.keepalive_at = now + timers.keepalive;
            }
        }

        let has_timed_out = self.outgoing.tick(now);
        if has_timed_out && let Some(path) = self.paths.get_mut(self.active) {
            path.mark_suspect(now);
        }

        self.select_path(has_timed_out);
        self.fail_back(now);

        if now >= self.ack_at {
            self.ack_now = true;
            self.ack_at = Mono::NEVER;
        }

        self.previous_keys.take_if(|(_, until)| *until <= now);
        if now >= self.rekey_at() {
            let local_hello = shared.hello();
            let context = self.rekey_context(shared);
            let (pending_handshake, message) =
                shared.secret.initiate(cx.entropy, context, local_hello).ok_or(ProtocolViolation)?;

            self.pending_handshake = Some(pending_handshake);
            self.outgoing.push(RecordKind::Initiate, &message);
        }

        Ok(())
    }

    fn rekey_at(&self) -> Mono {
        if self.is_local_initiator && self.pending_handshake.is_none() {
            self.keyed_at + Duration::from_secs(REKEY_INTERVAL_S)
        } else {
            Mono::NEVER
        }
    }

    /// Returns the latest time at which [`Association::tick`] must be called.
    pub fn deadline(&self) -> Mono {
        let timers = &self.timers;
        let warn_at =
            if self.is_heartbeat_late { Mono::NEVER } else { self.last_received() + timers.warntime };
        let previous_keys_expiry = self.previous_keys.as_ref().map_or(Mono::NEVER, |(_, until)| *until);
        let deadlines = [
            self.dead_at(),
            warn_at,
            previous_keys_expiry,
            self.outgoing.deadline(),
            self.ack_at,
            self.rekey_at(),
        ];

        let paths = self.paths.iter().map(|path| path.keepalive_at.min(path.dead_at(timers)));
        deadlines.into_iter().chain(paths).min().unwrap_or(Mono::NEVER)
    }

    /// Returns the next datagram to send, and its path.
    pub fn poll(&mut self, now: Mono, scratch: &mut ScratchBuffers) -> Option<(usize, Vec<u8>)> {
        let ready = self.active < self.paths.len() && self.outgoing.is_ready();

        // A segment also serves as a heartbeat.
        let heartbeat_path = self
            .paths
            .iter()
            .enumerate()
            .position(|(n, path)| path.is_heartbeat_due && !(ready && n == self.active));

        let (path, segment) = if let Some(path) = heartbeat_path {
            (path, None)
        } else if ready {
            let timeout = self.timeout();
            (self.active, self.outgoing.next(now, timeout, &mut scratch.segment))
        } else if self.ack_now && self.ack_path < self.paths.len() {
            (self.ack_path, None)
        } else {
            return None;
        };

        let segment = segment.map(|sequence| (sequence, scratch.segment.as_slice()));
        let (stamp, echo, echo_delay_us) = self.paths.get_mut(path)?.stamp_outgoing(now, &self.timers);
        let body = DatagramBody {
            stamp,
            echo,
            echo_delay_us,
            close_notice: None,
            sack: self.incoming.sack(),
            segment,
        };

        // A pending acknowledgement counts as sent only if it goes out on `ack_path`, because another path may be broken without this
        // end knowing it yet.
        if body.write(&mut scratch.body) && path == self.ack_path {
            self.unacknowledged = 0;
            self.ack_now = false;
            self.ack_at = Mono::NEVER;
        }

        Some((path, self.seal(&scratch.body)?))
    }

    /// Encrypts a body into a datagram.
    pub fn seal(&mut self, body: &[u8]) -> Option<Vec<u8>> {
        self.last_datagram_number += 1;
        self.keys.seal(self.last_datagram_number, body)
    }

    /// Builds the datagram that tells the peer that the association has ended.
    pub fn close_notice(&mut self, now: Mono, reason: CloseReason) -> Option<Vec<u8>> {
        let sack = SelectiveAck { next: 0, ..SelectiveAck::default() };
        let body = DatagramBody {
            stamp: now.as_nanos(),
            echo: 0,
            echo_delay_us: 0,
            close_notice: Some(reason),
            sack,
            segment: None,
        };

        let mut bytes = Vec::new();
        body.write(&mut bytes);
        self.seal(&bytes)
    }

    /// Updates the paths after the peer's addresses have changed. `is_unchanged` says for each path whether it is unchanged.
    pub fn readdress(&mut self, now: Mono, is_unchanged: &[bool]) {
        let mut old = std::mem::take(&mut self.paths).into_iter();
        self.paths = is_unchanged
            .iter()
            .map(|is_unchanged| old.next().filter(|_| *is_unchanged).unwrap_or_else(|| Path::new(now)))
            .collect();

        if !is_unchanged.get(self.active).copied().unwrap_or(false) {
            self.active = self.paths.iter().position(Path::is_healthy).unwrap_or(0);
            self.outgoing.handle_path_change();
        }
    }

    /// Returns how long the peer may be silent before it is declared dead.
    pub fn deadtime(&self) -> Duration {
        self.timers.deadtime
    }

    pub fn paths(&self) -> Vec<PathStatus> {
        let status = |(n, path): (usize, &Path)| PathStatus {
            is_up: path.is_up,
            active: n == self.active,
            round_trip: path.round_trip(),
        };
        self.paths.iter().enumerate().map(status).collect()
    }
}

/// Buffers that are reused between datagrams.
#[derive(Debug)]
pub(crate) struct ScratchBuffers {
    body: Vec<u8>,
    segment: Vec<u8>,
}

impl ScratchBuffers {
    pub fn new() -> Self {
        ScratchBuffers {
            body: Vec::with_capacity(BODY_BYTES_MAX),
            segment: Vec::with_capacity(BODY_BYTES_MAX),
        }
    }
}
