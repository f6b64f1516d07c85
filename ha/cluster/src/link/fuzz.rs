//! A fuzz target for tests/fuzz: input from a sender without the key, and from a peer that has the key but sends garbage.

use std::net::SocketAddr;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Incarnation, Mono, NodeId};

use crate::link::{ClusterKey, Cx, LinkConfig, LinkEvent, Links, PeerConfig, Timers};

/// The maximum number of datagrams sent in reply to one datagram. A higher count indicates an endless loop.
const REPLIES_MAX: usize = 4096;

fn address(id: u32) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, id as u8], 5405))
}

/// Two connected nodes, and a recording of all datagrams that they have exchanged.
struct World {
    now: Mono,
    random: SeededRandom,
    links: [Links; 2],
    recorded: Vec<Vec<u8>>,
}

impl World {
    fn new() -> World {
        let mut random = SeededRandom::new(1);
        let now = Mono::from_nanos(1_000_000_000);
        let links = [1, 2].map(|me| {
            let peers = vec![PeerConfig { id: NodeId(3 - me), addresses: vec![address(3 - me)] }];
            let key = ClusterKey::new([3; 32]);
            let timers = Timers::default();
            let me = NodeId(me);
            let incarnation = Incarnation(1);
            let config = LinkConfig { cluster: "fuzz".into(), me, incarnation, key, peers, timers };

            Links::new(&mut Cx { now, entropy: &mut random }, config)
        });

        let mut world = World { now, random, links, recorded: Vec::new() };
        world.deliver_datagrams();

        let up = world.links.iter_mut().all(|l| matches!(l.poll_event(), Some(LinkEvent::Up { .. })));
        assert!(up, "a lossless handshake must succeed");

        for l in world.links.iter_mut() {
            while l.poll_event().is_some() {}
        }
        world
    }

    /// Delivers each node's datagrams to the other.
    fn deliver_datagrams(&mut self) {
        let mut cx = Cx { now: self.now, entropy: &mut self.random };
        for n in (0..8).map(|n| n % 2) {
            while let Some(datagram) = self.links[n].poll_datagram(&mut cx) {
                self.links[1 - n].handle_datagram(&mut cx, 0, datagram.to, &datagram.bytes);
                self.recorded.push(datagram.bytes);
            }
        }
    }

    /// Passes a datagram to the first node. Returns the number of datagrams that it sends in reply, and its events.
    fn inject(&mut self, bytes: &[u8]) -> (usize, Vec<LinkEvent>) {
        let mut cx = Cx { now: self.now, entropy: &mut self.random };
        let [target, _] = &mut self.links;
        target.handle_datagram(&mut cx, 0, address(2), bytes);

        let mut replies = 0;
        while target.poll_datagram(&mut cx).is_some() {
            replies += 1;
            assert!(replies < REPLIES_MAX, "endless reply loop");
        }

        (replies, std::iter::from_fn(|| target.poll_event()).collect())
    }

    /// Whether the two nodes can still exchange a message.
    fn can_communicate(&mut self) -> bool {
        let mut cx = Cx { now: self.now, entropy: &mut self.random };
        let sent = self.links[1].send(&mut cx, NodeId(1), b"still here");
        self.deliver_datagrams();

        let message = LinkEvent::Message { peer: NodeId(2), bytes: b"still here".to_vec() };
        sent.is_ok() && std::iter::from_fn(|| self.links[0].poll_event()).any(|e| e == message)
    }
}

/// Interprets `input` as datagrams, each preceded by a type byte and a two-byte length, and passes them to a connected node.
/// Nothing may panic. Input made without the key must cause no events and must not break the link. It gets no reply, except that
/// a replayed request gets its original reply.
///
/// | byte | datagram |
/// |---|---|
/// | 0 | the raw bytes |
/// | 1 | a handshake datagram with a valid authentication code appended |
/// | 2 | a body that the peer has encrypted |
/// | 3 | none: `length` milliseconds pass |
/// | 4 | a replay of the recorded datagram with index `length` |
pub fn fuzz(input: &[u8]) {
    let mut world = World::new();
    let mut rest = input;
    let mut may_affect_link = false;

    while let Some(([kind, low, high], after)) = rest.split_first_chunk::<3>() {
        let len = usize::from(u16::from_le_bytes([*low, *high]));
        rest = after;

        if kind % 5 == 3 {
            world.now = world.now + Duration::from_millis(len as u64 % 1024);
            may_affect_link = true;

            let mut cx = Cx { now: world.now, entropy: &mut world.random };
            world.links[0].tick(&mut cx);
            continue;
        }

        if kind % 5 == 4 {
            let replayed = world.recorded[len % world.recorded.len()].clone();
            let (replies, events) = world.inject(&replayed);
            assert!(
                may_affect_link || replies <= 1 && events.is_empty(),
                "a replay caused {replies} replies and {events:?}"
            );

            continue;
        }

        let (bytes, after) = after.split_at(len.min(after.len()));
        rest = after;

        let datagram = match kind % 5 {
            0 => Some(bytes.to_vec()),
            1 => Some(world.links[1].with_auth_code(bytes)),
            _ => world.links[1].seal_for_first_peer(bytes),
        };

        may_affect_link |= kind % 5 != 0;
        let (replies, events) = world.inject(&datagram.unwrap_or_default());
        assert!(
            may_affect_link || replies == 0 && events.is_empty(),
            "input without the key caused {replies} replies and {events:?}"
        );
    }

    assert!(may_affect_link || world.can_communicate(), "a sender without the key broke the link");
}

#[cfg(test)]
mod tests {
    use base::Entropy;

    use super::*;

    #[test]
    fn random_input_does_not_panic() {
        let mut random = SeededRandom::new(3);
        for round in 0..300_u64 {
            let mut input = Vec::new();
            for _ in 0..40 {
                let kind =
                    if round % 3 == 0 { [0, 4][random.below(2) as usize] } else { random.below(5) as u8 };
                let len_max = if random.below(4) == 0 { 1500 } else { 80 };
                let len = random.below(len_max) as u16;
                let mut bytes = vec![0; usize::from(len)];

                random.fill(&mut bytes);

                // Use mostly small values, so that much of the input is nearly valid.
                for b in bytes.iter_mut() {
                    *b = if *b < 200 { *b % 3 } else { *b };
                }

                if kind == 0 && len > 0 {
                    bytes[0] = 0x50 + random.below(8) as u8;
                }

                input.push(kind);
                input.extend(len.to_le_bytes());
                input.extend(bytes.iter().take(if kind > 2 { 0 } else { usize::MAX }));
            }

            fuzz(&input);
        }
    }
}
