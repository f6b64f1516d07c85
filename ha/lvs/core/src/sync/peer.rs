//! The state of a peer. A peer is one incarnation of another director: a restarted director is a new peer.

use std::net::SocketAddr;
use std::time::Duration;

use base::Mono;

use crate::sync::stream::{Inbound, Outbound};

/// A peer counts as silent after eight missed hellos.
pub(crate) const PEER_SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// The progress of a walk over the local table.
#[derive(Clone, Copy)]
pub(crate) struct TableWalk {
    pub from: u64,
    /// The first walk also includes adopted entries.
    pub is_first: bool,
    /// Changes have been lost since the walk began.
    pub is_stale: bool,
}

/// The session between two directors. It lasts until the peer's token changes.
#[derive(Default)]
pub(crate) struct PeerSession {
    /// The token that the peer generated for this director, or 0 until the peer has addressed this director.
    pub echo: u64,
    /// The peer has echoed our token.
    pub is_verified: bool,
    pub inbound: Inbound,
    pub outbound: Outbound,
    pub walk: Option<TableWalk>,
    /// Number of entries received.
    pub received: u64,
    /// The peer's whole table has been received.
    pub is_complete: bool,
}

pub(crate) struct Peer {
    pub address: SocketAddr,
    pub token: u64,
    pub session: PeerSession,
    /// The counter in the peer's last status.
    pub counter: u64,
    pub entries: u64,
    pub is_synced: bool,
    pub peer_handshake_at: Mono,
    pub last_received_at: Mono,
    /// When the peer last reported that it receives this director's datagrams.
    pub reachability_confirmed_at: Option<Mono>,
    /// When the peer's stream last made progress.
    pub stream_progress_at: Mono,
    /// The peer is back after a silence, and some of the changes that it made meanwhile have not arrived yet.
    pub has_unreceived_changes: bool,
    /// A status should be sent to the peer.
    pub is_status_due: bool,
    /// The peer has announced connections that it forwards. This flag is cleared when the peer goes silent and this director starts
    /// extending the timeouts of those connections.
    pub has_forwarded: bool,
    /// The peer has left. It is remembered only so that its last datagrams are not mistaken for a new peer's.
    pub has_left: bool,
}

impl Peer {
    pub fn new(address: SocketAddr, token: u64, now: Mono) -> Peer {
        Peer {
            address,
            token,
            session: PeerSession::default(),
            counter: 0,
            entries: 0,
            is_synced: false,
            peer_handshake_at: now,
            last_received_at: now,
            reachability_confirmed_at: None,
            stream_progress_at: now,
            has_unreceived_changes: false,
            is_status_due: true,
            has_forwarded: false,
            has_left: false,
        }
    }

    pub fn is_alive(&self, now: Mono) -> bool {
        !self.has_left && now.since(self.last_received_at) < PEER_SILENCE_TIMEOUT
    }

    pub fn receives_from_us(&self, now: Mono) -> bool {
        self.reachability_confirmed_at.is_some_and(|at| now.since(at) < PEER_SILENCE_TIMEOUT)
    }

    pub fn accepts_sync_data(&self) -> bool {
        self.session.is_verified && !self.has_left
    }

    pub fn can_continue_walk(&self) -> bool {
        self.accepts_sync_data() && self.session.walk.is_some() && self.session.outbound.has_window_space()
    }

    /// Records that changes did not make it into the peer's stream, so that another walk is needed.
    pub fn mark_changes_missed(&mut self) {
        match &mut self.session.walk {
            Some(walk) => walk.is_stale |= walk.from != 0,
            None => self.session.walk = Some(TableWalk { from: 0, is_first: false, is_stale: false }),
        }
    }
}
