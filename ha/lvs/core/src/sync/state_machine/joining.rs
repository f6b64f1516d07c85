//! Tracks whether a director has received the other directors' tables, and reports problems.

use std::time::Duration;

use base::Mono;

use super::{JOIN_TIMEOUT, PEER_DISCOVERY_TIMEOUT, SyncStateMachine};
use crate::model::sync::{SyncPeerView, SyncTransport, SyncView};
use crate::sync::peer::Peer;

/// How long to wait for a live peer whose table makes no progress. The absence of any peer is reported after the same time.
const JOIN_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stock director is remembered. It sends only while it has traffic.
const IPVS_PEER_EXPIRY: Duration = Duration::from_secs(900);

impl SyncStateMachine {
    /// See [`SyncView::is_synced`].
    pub fn is_synced(&self) -> bool {
        self.joining_since.is_none() && !self.peers.values().any(|peer| peer.has_unreceived_changes)
    }

    /// The peers, excluding those that have left and earlier incarnations of current peers.
    fn active_peers(&self) -> impl Iterator<Item = &Peer> {
        let rank = |peer: &Peer| (peer.session.is_verified, peer.last_received_at);
        let is_superseded = move |peer: &Peer| {
            let mut others = self.peers.values().filter(|other| other.address == peer.address);
            others.any(|other| rank(other) > rank(peer))
        };

        self.peers.values().filter(move |peer| !peer.has_left && !is_superseded(peer))
    }

    pub(super) fn update_join_progress(&mut self, now: Mono) {
        for peer in self.peers.values_mut() {
            peer.has_unreceived_changes &=
                peer.is_alive(now) && now.since(peer.stream_progress_at) < JOIN_STALL_TIMEOUT;
        }

        let Some(since) = self.joining_since else { return };
        let incomplete = || self.active_peers().filter(|peer| !peer.session.is_complete);
        let is_progressing = |peer: &Peer| {
            peer.session.inbound.deadline() != Mono::NEVER
                || peer.is_alive(now) && now.since(peer.stream_progress_at) < JOIN_STALL_TIMEOUT
        };

        let is_discovery_done = match &self.settings.transport {
            _ if now.since(self.started_at) >= PEER_DISCOVERY_TIMEOUT => true,
            SyncTransport::Peers { peers, .. } => {
                peers.iter().all(|to| self.active_peers().any(|peer| peer.address == *to))
            }
            SyncTransport::Group { .. } => false,
        };
        if now.since(since) < JOIN_TIMEOUT && (!is_discovery_done || incomplete().any(is_progressing)) {
            return;
        }

        let (is_warning, text) = match incomplete().next() {
            Some(Peer { address, session, entries, .. }) => {
                let received = session.received;
                let from = address.ip();
                (
                    true,
                    format!(
                        "initial sync from the director at {from} timed out; continuing with {received} of its {entries} entries"
                    ),
                )
            }
            None if self.has_joined => {
                (false, format!("initial sync complete: received {} entries", self.report.received))
            }
            None => (false, "no other director responded; continuing with the current table".to_owned()),
        };

        self.report.push_notice(is_warning, text);
        self.joining_since = None;
    }

    /// Lists the current problems. The text of a problem stays the same for as long as it lasts.
    pub(super) fn problems(&self, now: Mono) -> Vec<String> {
        let mut problems: Vec<String> = self.report.incidents(now).collect();
        for peer in self.active_peers() {
            let ip = peer.address.ip();
            if !peer.is_alive(now) {
                problems.push(format!(
                    "the director at {ip} is not responding: it is down, or its datagrams do not reach this host"
                ));
            } else if !peer.receives_from_us(now) && now.since(peer.peer_handshake_at) >= JOIN_STALL_TIMEOUT {
                problems.push(format!(
                    "the director at {ip} does not receive this director's datagrams, so no connections are synced between them"
                ));
            }
        }

        if let Some((from, _)) = self.last_ipvs_peer.filter(|(_, at)| now.since(*at) < IPVS_PEER_EXPIRY) {
            let ip = from.ip();
            problems.push(format!(
                "the director at {ip} runs stock ip_vs: its connections are adopted, but none are synced to it"
            ));
        } else if self.active_peers().next().is_none()
            && now.since(self.peer_last_seen_at) >= JOIN_STALL_TIMEOUT
        {
            let endpoint = match &self.settings.transport {
                SyncTransport::Group { interface, address, .. } => format!("{address} on {interface}"),
                SyncTransport::Peers { local, .. } => local.to_string(),
            };

            let id = self.settings.id;
            problems.push(format!("no other director found (UDP {endpoint}, sync id {id}): a failover would break all connections"));
        }

        problems
    }

    /// The current sync status.
    pub fn view(&self, now: Mono) -> SyncView {
        let peer = |peer: &Peer| SyncPeerView {
            address: peer.address,
            entries: peer.entries,
            age_ms: now.since(peer.last_received_at).as_millis() as u64,
            receives_from_us: peer.receives_from_us(now),
        };

        let mut peers: Vec<SyncPeerView> = self.active_peers().map(peer).collect();
        peers.sort_by_key(|peer| peer.address);
        SyncView {
            is_synced: self.is_synced(),
            is_keyed: self.wire.is_keyed(),
            peers,
            sent: self.report.sent,
            received: self.report.received,
            refused: self.report.refused,
            problems: self.problems(now),
        }
    }
}
