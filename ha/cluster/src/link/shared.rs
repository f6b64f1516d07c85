//! The state that all of a node's associations share: its identity, its timers and its output queues.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use base::{Incarnation, Mono, NodeId};

use crate::link::noise::{ClusterSecret, Hello};
use crate::link::wire::{self, HandshakePacket};
use crate::link::{Datagram, LinkEvent, MESSAGE_BYTES_MAX, Timers};

/// The maximum number of queued handshake and close datagrams. Further ones are dropped, as a network might do.
const DATAGRAMS_MAX: usize = 256;
const KEEPALIVE_MIN: Duration = Duration::from_millis(1);
/// The limit on received message bytes that the caller has not taken yet. Above this limit, incoming segments are dropped, which slows
/// the peers down.
const EVENT_BYTES_MAX: usize = 16 * MESSAGE_BYTES_MAX;

/// A close notification. It is repeated because it is never acknowledged.
#[derive(Debug)]
struct CloseNotification {
    peer: NodeId,
    datagrams: Vec<Datagram>,
    resend_at: Mono,
    until: Mono,
}

#[derive(Debug)]
pub(crate) struct LinkShared {
    pub me: NodeId,
    pub incarnation: Incarnation,
    pub timers: Timers,
    pub secret: ClusterSecret,
    /// The number of handshakes computed, including partial ones. A handshake is the most expensive operation of a link.
    pub handshakes: u64,
    /// The most recently assigned key index.
    index: u32,
    datagrams: VecDeque<Datagram>,
    close_notifications: Vec<CloseNotification>,
    events: VecDeque<LinkEvent>,
    event_bytes: usize,
}

impl LinkShared {
    pub fn new(
        me: NodeId,
        incarnation: Incarnation,
        mut timers: Timers,
        secret: ClusterSecret,
        index: u32,
    ) -> Self {
        // With a zero heartbeat interval, deadlines would never advance.
        timers.keepalive = timers.keepalive.max(KEEPALIVE_MIN);
        LinkShared {
            me,
            incarnation,
            timers,
            secret,
            handshakes: 0,
            index,
            datagrams: VecDeque::new(),
            close_notifications: Vec::new(),
            events: VecDeque::new(),
            event_bytes: 0,
        }
    }

    /// Allocates an index for new keys.
    fn next_index(&mut self) -> u32 {
        self.index = self.index.wrapping_add(1);
        self.index
    }

    /// Builds this node's handshake payload.
    pub fn hello(&mut self) -> Hello {
        Hello { index: self.next_index(), incarnation: self.incarnation, timers: self.timers }
    }

    /// Queues a handshake datagram.
    pub fn send_handshake(
        &mut self,
        peer: NodeId,
        path: usize,
        to: SocketAddr,
        handshake_packet: &HandshakePacket,
    ) {
        let mut bytes = wire::encode_handshake(self.me, peer, handshake_packet);
        let code = self.secret.auth_code(&bytes);
        bytes.extend(code);
        self.queue(Datagram { path, to, bytes });
    }

    fn queue(&mut self, datagram: Datagram) {
        if self.datagrams.len() < DATAGRAMS_MAX {
            self.datagrams.push_back(datagram);
        }
    }

    pub fn next_datagram(&mut self) -> Option<Datagram> {
        self.datagrams.pop_front()
    }

    /// Sends a close notification on every path now, and repeats it for `deadtime`.
    pub fn send_close(&mut self, now: Mono, peer: NodeId, to: &[SocketAddr], bytes: &[u8]) {
        let datagrams: Vec<_> = to
            .iter()
            .enumerate()
            .map(|(path, to)| Datagram { path, to: *to, bytes: bytes.to_vec() })
            .collect();

        for datagram in &datagrams {
            self.queue(datagram.clone());
        }

        self.close_notifications.retain(|pending| pending.peer != peer);
        let resend_at = now + self.timers.keepalive;
        let until = now + self.timers.deadtime;
        self.close_notifications.push(CloseNotification { peer, datagrams, resend_at, until });
    }

    pub fn tick(&mut self, now: Mono) {
        let mut close_notifications = std::mem::take(&mut self.close_notifications);
        close_notifications.retain(|pending| now < pending.until);

        for notification in close_notifications.iter_mut().filter(|pending| pending.resend_at <= now) {
            notification.resend_at = now + self.timers.keepalive;
            for datagram in &notification.datagrams {
                self.queue(datagram.clone());
            }
        }

        self.close_notifications = close_notifications;
    }

    pub fn deadline(&self) -> Mono {
        self.close_notifications
            .iter()
            .map(|pending| pending.resend_at.min(pending.until))
            .min()
            .unwrap_or(Mono::NEVER)
    }

    pub fn event(&mut self, event: LinkEvent) {
        if let LinkEvent::Message { bytes, .. } = &event {
            self.event_bytes += bytes.len() + size_of::<LinkEvent>();
        }
        self.events.push_back(event);
    }

    pub fn next_event(&mut self) -> Option<LinkEvent> {
        let event = self.events.pop_front()?;
        if let LinkEvent::Message { bytes, .. } = &event {
            self.event_bytes -= bytes.len() + size_of::<LinkEvent>();
        }
        Some(event)
    }

    /// Whether there is space for more received messages.
    pub fn has_capacity(&self) -> bool {
        self.event_bytes <= EVENT_BYTES_MAX
    }
}
