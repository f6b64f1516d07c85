//! The sync state machine of one director: what it receives and sends.

mod joining;
mod plane_updates;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};

use crate::model::Timeouts;
use crate::model::sync::{SyncSettings, SyncTransport};
use crate::sync::ipvs_protocol;
use crate::sync::peer::{Peer, PeerSession, TableWalk};
use crate::sync::report::{IncidentKind, Notice, SyncReport};
use crate::sync::services::ServiceCache;
use crate::sync::wire::{
    DATA_OVERHEAD_BYTES, Data, DatagramBody, DatagramEndpoints, DatagramError, Status, SyncCodec,
};

/// Maximum number of other directors, including their earlier incarnations that are still remembered.
pub const PEERS_MAX: usize = 64;
/// How long a starting director looks for peers.
pub const PEER_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait for the other directors' tables, even if they are still arriving.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum time that a leaving director waits for its peers to receive its remaining changes.
pub const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
const HELLO_INTERVAL: Duration = Duration::from_millis(250);
const INITIAL_HELLO_INTERVAL: Duration = Duration::from_millis(50);
/// Number of goodbyes sent, because some may be lost.
const GOODBYES: usize = 3;
/// The default datagram size, which fits into one packet on any IPv6 link.
const DATAGRAM_BYTES_DEFAULT: usize = 1232;
const DATAGRAM_BYTES_MIN: usize = 256;
const DATAGRAM_BYTES_MAX: usize = 8952;
/// Maximum number of entries from a stock director that are queued for the plane.
const IPVS_QUEUE_MAX: usize = 65_536;

#[derive(Clone, Copy, PartialEq, Eq)]
enum RunPhase {
    Running,
    /// Leaving, with the deadline for doing so.
    Leaving(Mono),
    Left,
}

/// The state machine that syncs one director's connections with its peers.
pub struct SyncStateMachine {
    settings: SyncSettings,
    wire: SyncCodec,
    random: SeededRandom,
    local_id: u64,
    counter: u64,
    entries: u64,
    phase: RunPhase,
    peers: BTreeMap<u64, Peer>,
    hellos: VecDeque<(SocketAddr, Vec<u8>)>,
    started_at: Mono,
    /// When the last status arrived from another director, or the start time if none has arrived.
    peer_last_seen_at: Mono,
    /// When the wait for the peers' tables began, or `None` if this director's table is complete.
    joining_since: Option<Mono>,
    /// Another director's whole table has been received.
    has_joined: bool,
    is_tracking_changes: bool,
    next_hello_at: Mono,
    next_change_poll_at: Mono,
    /// When the next walk step may run. Walks are paced, so that packets also get the plane's lock.
    next_walk_step_at: Mono,
    /// The end of the back-off after a plane error.
    backoff_until: Mono,
    /// The cursor of the table walk that extends the timeouts of adopted entries.
    extend_walk_cursor: Option<u64>,
    services: ServiceCache,
    ipvs_queue: Vec<ipvs_protocol::IpvsSyncEntry>,
    last_ipvs_peer: Option<(SocketAddr, Mono)>,
    report: SyncReport,
}

impl SyncStateMachine {
    /// Creates a state machine that starts at `now`. `seed` must differ for each director and each of its incarnations.
    pub fn new(settings: &SyncSettings, key: Option<&[u8]>, seed: u64, now: Mono) -> SyncStateMachine {
        let mut random = SeededRandom::new(seed);
        SyncStateMachine {
            settings: settings.clone(),
            wire: SyncCodec::new(settings.id, key),
            local_id: random.next_u64().max(1),
            random,
            counter: 0,
            entries: 0,
            phase: RunPhase::Running,
            peers: BTreeMap::new(),
            hellos: VecDeque::new(),
            started_at: now,
            peer_last_seen_at: now,
            joining_since: Some(now),
            has_joined: false,
            is_tracking_changes: false,
            next_hello_at: now,
            next_change_poll_at: now,
            next_walk_step_at: now,
            backoff_until: now,
            extend_walk_cursor: None,
            services: ServiceCache::default(),
            ipvs_queue: Vec::new(),
            last_ipvs_peer: None,
            report: SyncReport::default(),
        }
    }

    /// Sets the timeouts that the plane uses. They are applied to the connections of a director that has died.
    pub fn set_timeouts(&mut self, timeouts: Timeouts) {
        self.services.timeouts = timeouts;
    }

    /// Starts leaving: sends the remaining changes to the peers, and then a goodbye.
    pub fn leave(&mut self, now: Mono) {
        if self.phase == RunPhase::Running {
            self.phase = RunPhase::Leaving(now + LEAVE_TIMEOUT);
            self.next_change_poll_at = now;
        }
    }

    /// Whether the only thing left to do is to [`Self::transmit`] the goodbye.
    pub fn has_left(&self) -> bool {
        self.phase == RunPhase::Left
    }

    /// Takes the next line for the log.
    pub fn notice(&mut self) -> Option<Notice> {
        self.report.notices.pop_front()
    }

    /// When `exchange_with_plane` and `transmit` should next be called. The time may be in the past.
    pub fn deadline(&self) -> Mono {
        if self.has_left() {
            return Mono::NEVER;
        }

        let has_walk = self.extend_walk_cursor.is_some() || self.peers.values().any(Peer::can_continue_walk);
        let exchange_at = (self.peers.values().map(|peer| peer.session.inbound.deadline()))
            .chain([self.next_change_poll_at, if has_walk { self.next_walk_step_at } else { Mono::NEVER }])
            .fold(Mono::NEVER, Mono::min);

        (self
            .peers
            .values()
            .filter(|peer| peer.accepts_sync_data())
            .map(|peer| peer.session.outbound.deadline()))
        .fold(self.next_hello_at.min(exchange_at.max(self.backoff_until)), Mono::min)
    }

    /// Processes a received datagram.
    pub fn receive(&mut self, from: SocketAddr, bytes: &[u8], now: Mono) {
        let from = match &self.settings.transport {
            SyncTransport::Group { .. } => SocketAddr::new(from.ip(), from.port()),
            SyncTransport::Peers { peers, .. } => {
                let mut candidates = peers.iter().filter(|other| other.ip() == from.ip());
                let Some(other) =
                    candidates.clone().find(|other| other.port() == from.port()).or(candidates.next())
                else {
                    self.report.refused += 1;
                    let text = format!(
                        "rejecting datagrams from {}: the sender is not a configured peer",
                        from.ip()
                    );

                    return self.report.record_incident(IncidentKind::Refused, text, now);
                };

                *other
            }
        };
        match self.wire.open(bytes, self.local_id) {
            Ok(Some((endpoints, DatagramBody::Status(status)))) => {
                self.handle_status(from, endpoints, &status, now);
            }
            Ok(Some((endpoints, DatagramBody::Data(data)))) => self.handle_data(endpoints, data, now),
            Ok(None) => {}
            Err(DatagramError::UnknownProtocol) => self.handle_ipvs_datagram(from, bytes, now),
            Err(error) => self.report.record_rejected(from, error, now),
        }
    }

    fn handle_ipvs_datagram(&mut self, from: SocketAddr, bytes: &[u8], now: Mono) {
        match ipvs_protocol::parse(bytes) {
            None => self.report.record_rejected(from, DatagramError::UnknownProtocol, now),
            // In ip_vs, sync ID 0 accepts all IDs.
            Some((id, _)) if ![0, id].contains(&self.settings.id) => {}
            Some(_) if self.wire.is_keyed() => self.report.record_rejected(from, DatagramError::Unkeyed, now),
            Some((_, entries)) => {
                self.ipvs_queue.extend(entries.into_iter().take(IPVS_QUEUE_MAX - self.ipvs_queue.len()));
                let has_other_recent_peer = self
                    .last_ipvs_peer
                    .is_some_and(|(old, at)| old != from && now.since(at) < 10 * PEER_DISCOVERY_TIMEOUT);
                if !has_other_recent_peer {
                    self.last_ipvs_peer = Some((from, now));
                }
            }
        }
    }

    fn handle_status(&mut self, from: SocketAddr, endpoints: DatagramEndpoints, status: &Status, now: Mono) {
        if !self.peers.contains_key(&endpoints.sender) && !self.reserve_peer_slot(now) {
            let text = format!("too many directors (the limit is {PEERS_MAX}); ignoring additional ones");
            return self.report.record_incident(IncidentKind::TooManyPeers, text, now);
        }

        let new = || Peer::new(from, self.random.next_u64().max(1), now);
        let peer = self.peers.entry(endpoints.sender).or_insert_with(new);
        if status.counter <= peer.counter || peer.has_left {
            return;
        }

        if peer.session.is_verified && !peer.is_alive(now) {
            self.report.push_notice(false, format!("the director at {} is reachable again", from.ip()));
            peer.session.outbound.expedite();
            peer.has_unreceived_changes = true;
            peer.stream_progress_at = now;
        }

        peer.address = from;
        peer.counter = status.counter;
        peer.last_received_at = now;
        self.peer_last_seen_at = now;
        peer.entries = status.entries;
        peer.is_synced = status.is_synced;
        peer.has_left = status.is_leaving;

        if status.is_leaving && peer.session.is_verified {
            self.report.push_notice(false, format!("the director at {} has left", from.ip()));
        }

        if endpoints.receiver == 0 || endpoints.token == 0 {
            return;
        }

        if endpoints.token != peer.session.echo {
            peer.session = PeerSession { echo: endpoints.token, ..PeerSession::default() };
            peer.is_status_due = true;
        }

        if endpoints.echo == peer.token {
            peer.session.outbound.handle_ack(status.next, status.received_bitmap, now);
            if status.is_receiving_from_peer {
                peer.reachability_confirmed_at = Some(now);
                peer.has_unreceived_changes &= status.is_lagging;
            }

            self.handle_peer_verified(endpoints.sender, now);
        }
    }

    fn handle_data(&mut self, endpoints: DatagramEndpoints, data: Data, now: Mono) {
        let peer =
            self.peers.get_mut(&endpoints.sender).filter(|peer| endpoints.token != 0 && !peer.has_left);
        let Some(peer) =
            peer.filter(|peer| (peer.token, peer.session.echo) == (endpoints.echo, endpoints.token))
        else {
            self.report.refused += 1;
            return;
        };

        peer.is_status_due = true;
        if peer.session.inbound.insert(data, now) {
            peer.stream_progress_at = now;
            self.handle_peer_verified(endpoints.sender, now);
        }
    }

    /// Called when a peer has echoed our token.
    fn handle_peer_verified(&mut self, sender: u64, now: Mono) {
        let Some(peer) = self.peers.get_mut(&sender).filter(|peer| !peer.session.is_verified) else { return };
        peer.session.walk = Some(TableWalk { from: 0, is_first: true, is_stale: false });
        peer.session.is_verified = true;
        peer.is_status_due = true;
        peer.peer_handshake_at = now;
        peer.stream_progress_at = now;
        self.next_change_poll_at = now;

        self.report.push_notice(
            false,
            format!("connected to the director at {}, which has {} entries", peer.address.ip(), peer.entries),
        );

        // If the network was not up yet at startup, this director may have stopped waiting without finding a peer. Resume waiting for
        // the peer's table.
        if !self.has_joined && peer.is_synced && peer.entries > 0 {
            self.joining_since.get_or_insert(now);
        }
    }

    fn reserve_peer_slot(&mut self, now: Mono) -> bool {
        if self.peers.len() >= PEERS_MAX {
            let evictable =
                self.peers.iter().filter(|(_, peer)| !peer.session.is_verified || !peer.is_alive(now));
            if let Some((&id, _)) = evictable
                .filter(|(_, peer)| !peer.has_forwarded)
                .min_by_key(|(_, peer)| peer.last_received_at)
            {
                self.peers.remove(&id);
            }
        }
        self.peers.len() < PEERS_MAX
    }

    fn local_status(&mut self) -> Status {
        self.counter += 1;
        let counter = self.counter;
        let entries = self.entries;
        let is_synced = self.joining_since.is_none();
        let is_leaving = self.has_left();

        Status { counter, entries, is_synced, is_leaving, ..Status::default() }
    }

    fn send_hello(&mut self, now: Mono) {
        let status = self.local_status();
        let hello = self
            .wire
            .status(DatagramEndpoints { sender: self.local_id, ..DatagramEndpoints::default() }, &status);

        let destinations = match &self.settings.transport {
            SyncTransport::Group { address, .. } => std::slice::from_ref(address),
            SyncTransport::Peers { peers, .. } => peers,
        };

        let times = if self.has_left() { GOODBYES } else { 1 };
        self.hellos = destinations
            .iter()
            .cycle()
            .take(times * destinations.len())
            .map(|to| (*to, hello.clone()))
            .collect();

        for peer in self.peers.values_mut() {
            peer.is_status_due = true;
        }

        self.next_hello_at = now
            + if now.since(self.started_at) < PEER_DISCOVERY_TIMEOUT {
                INITIAL_HELLO_INTERVAL
            } else {
                HELLO_INTERVAL
            };
    }

    /// Returns the next datagram and its destination. With multicast, the destination is always the group, so that a firewall
    /// that admits ip_vs sync needs no change.
    pub fn transmit(&mut self, now: Mono) -> Option<(SocketAddr, Vec<u8>)> {
        if !self.hellos.is_empty() || self.has_left() {
            return self.hellos.pop_front();
        }

        let status = self.local_status();
        for (id, peer) in self.peers.iter_mut().filter(|(_, peer)| !peer.has_left) {
            let endpoints = DatagramEndpoints {
                sender: self.local_id,
                receiver: *id,
                token: peer.token,
                echo: peer.session.echo,
            };

            let to = if let SyncTransport::Group { address, .. } = self.settings.transport {
                address
            } else {
                peer.address
            };

            if std::mem::take(&mut peer.is_status_due) {
                let next = peer.session.inbound.next;
                let received_bitmap = peer.session.inbound.received_bitmap();
                let is_lagging = peer.session.walk.is_some() || peer.session.outbound.is_lagging(now);

                let status = Status {
                    next,
                    received_bitmap,
                    is_lagging,
                    is_receiving_from_peer: peer.is_alive(now),
                    ..status
                };

                return Some((to, self.wire.status(endpoints, &status)));
            }

            if let Some((number, chunk)) = peer.session.outbound.transmit(now) {
                let age_ms = now.since(chunk.created_at).as_millis().try_into().unwrap_or(u32::MAX);
                return Some((
                    to,
                    self.wire.data(endpoints, number, age_ms, chunk.is_end_of_table, &chunk.records),
                ));
            }
        }

        None
    }

    fn record_bytes_max(&self) -> usize {
        let configured = usize::from(self.settings.bytes_max);
        (if configured == 0 {
            DATAGRAM_BYTES_DEFAULT
        } else {
            configured.clamp(DATAGRAM_BYTES_MIN, DATAGRAM_BYTES_MAX)
        }) - DATA_OVERHEAD_BYTES
    }
}
