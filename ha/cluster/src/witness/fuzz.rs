//! A fuzz target for tests/fuzz: input on the witness channel from unauthenticated clients and from nodes.

use std::time::Duration;

use base::random::SeededRandom;
use base::{Epoch, Incarnation, Mono, NodeId};

use crate::link::ClusterKey;
use crate::witness::channel::{ClientHandshake, ClusterKeys, FrameBuffer, MESSAGE_BYTES_MAX, accept, first};
use crate::witness::lease::{PersistedLease, VoteLease};
use crate::witness::{IncarnationId, VoteRequest, WitnessReply, WitnessRequest};

const CLUSTER: &str = "fuzz";
/// A length prefix of this value or more encodes a pause instead of a request.
const PAUSE_LENGTH_BASE: u16 = 0x2000;

fn keys() -> ClusterKeys {
    ClusterKeys::from([(CLUSTER.to_owned(), ClusterKey::new([3; 32]))])
}

/// Feeds an unauthenticated peer's bytes, in chunks of `chunk_len` bytes, to both ends of a connection.
fn unauthenticated(bytes: &[u8], chunk_len: usize) {
    let mut random = SeededRandom::new(1);
    let mut frames = FrameBuffer::default();

    for chunk in bytes.chunks(chunk_len.max(1)) {
        frames.push_bytes(chunk);
        match first(&mut frames) {
            Ok(None) => {}
            Ok(Some(frame)) => {
                assert!(accept(&frame, &keys(), &mut random).is_err(), "accepted without the key");
                break;
            }
            // The connection ends.
            Err(_) => break,
        }
    }

    if let Ok((handshake, _)) = ClientHandshake::initiate(CLUSTER, &ClusterKey::new([3; 32]), &mut random) {
        assert!(handshake.finish(bytes).is_err(), "accepted a witness without the key");
    }
}

/// A simulated witness and three nodes that request its vote. Each node tracks its own lease expiry.
struct World {
    now: Mono,
    lease: VoteLease,
    persisted: PersistedLease,
    /// For each node: its lease's expiry and its incarnation.
    node_leases: [(Mono, u64); 3],
    /// The sequence number of the last request.
    number: u64,
}

impl World {
    fn request_vote(&mut self, request: VoteRequest) {
        let index = request.by.node.0 as usize % self.node_leases.len();
        let (until, latest_incarnation) = self.node_leases[index];

        // Incarnations only increase, and a correct node knows whether it holds the vote.
        let incarnation = request.by.incarnation.0.max(latest_incarnation);
        let holds_vote = until > self.now && incarnation == latest_incarnation;

        if incarnation > latest_incarnation {
            self.node_leases[index] = (Mono::ZERO, incarnation);
        }

        let by = IncarnationId {
            node: NodeId(index as u32 + 1),
            incarnation: Incarnation(incarnation),
            epoch: Epoch(1),
        };

        if request.number.is_multiple_of(4) {
            // A stale request on an abandoned connection, whose reply nobody receives.
            let _ = self.lease.claim(
                self.now,
                &VoteRequest { by, number: request.number % 16, holds_vote: false, ..request },
            );
            return;
        }

        // A node shortens its own lease before it requests the shorter lease from the witness.
        let end = self.now + Duration::from_millis(request.lease_ms.into());
        self.node_leases[index].0 = self.node_leases[index].0.min(end);

        let number = self.next_number();
        if let Ok(must_persist) =
            self.lease.claim(self.now, &VoteRequest { by, number, holds_vote, ..request })
        {
            if must_persist {
                self.persisted = self.lease.persisted().clone();
                self.lease.stored(&self.persisted);
            }
            self.node_leases[index] = (end, incarnation);
        }

        let holders = self.node_leases.iter().filter(|(until, _)| *until > self.now).count();
        assert!(holders <= 1, "{holders} nodes hold the vote: {:?}", self.node_leases);
    }

    fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    fn release_vote(&mut self, by: IncarnationId) {
        let index = by.node.0 as usize % self.node_leases.len();
        let (_, latest_incarnation) = self.node_leases[index];
        self.node_leases[index].0 = Mono::ZERO;

        let by = IncarnationId {
            node: NodeId(index as u32 + 1),
            incarnation: Incarnation(latest_incarnation),
            ..by
        };

        let number = self.next_number();
        self.lease.release(self.now, by, number);
    }
}

/// Interprets `input` as a byte that selects the sender, followed by the sender's data. An even byte selects an unauthenticated
/// client, which must never be accepted. An odd byte selects nodes that have the key. Each of their requests has a two-byte length
/// prefix. A length of [`PAUSE_LENGTH_BASE`] + N encodes a pause of N milliseconds. A one-byte request restarts the witness. Nothing
/// may panic, and at most one node may hold the vote.
pub fn fuzz_witness(input: &[u8]) {
    let Some((&sender, mut rest)) = input.split_first() else { return };
    if sender % 2 == 0 {
        return unauthenticated(rest, usize::from(sender / 2));
    }

    let now = Mono::from_nanos(1_000_000_000);
    let persisted = PersistedLease::default();
    let lease = VoteLease::new(now, persisted.clone());
    let mut world = World { now, lease, persisted, node_leases: [(Mono::ZERO, 1); 3], number: 16 };

    while let Some(([low, high], after)) = rest.split_first_chunk::<2>() {
        let length = u16::from_le_bytes([*low, *high]);
        rest = after;

        if length >= PAUSE_LENGTH_BASE {
            world.now = world.now + Duration::from_millis((length - PAUSE_LENGTH_BASE).into());
            continue;
        }

        let (bytes, after) = after.split_at(usize::from(length).min(after.len()));
        rest = after;

        if bytes.len() == 1 {
            world.lease = VoteLease::new(world.now, world.persisted.clone());
        }

        if let Some(reply) = WitnessReply::decode(bytes).filter(|_| bytes.len() <= MESSAGE_BYTES_MAX) {
            assert!(WitnessReply::decode(&reply.encode()).is_some(), "{reply:?}");
        }

        let Some(request) = WitnessRequest::decode(bytes) else { continue };
        assert_eq!(
            WitnessRequest::decode(&request.encode()).as_ref(),
            Some(&request),
            "the request must survive a round trip"
        );

        match request {
            WitnessRequest::Vote(vote_request) => world.request_vote(vote_request),
            WitnessRequest::ReleaseVote { by, .. } => world.release_vote(by),
            WitnessRequest::StoreRecord { by, number, memory } => {
                let _ = world.lease.store_record(world.now, by, number % 16, memory);
            }
            WitnessRequest::Fence { .. } | WitnessRequest::Identify | WitnessRequest::FindPortal { .. } => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use base::Entropy;

    use super::*;

    #[test]
    fn random_request_sequences_do_not_panic() {
        let mut random = SeededRandom::new(5);
        for round in 0..2000 {
            let mut input = vec![if round % 8 == 0 { round as u8 & !1 } else { 1 }];
            for _ in 0..20 {
                let by = IncarnationId {
                    node: NodeId(random.below(3) as u32),
                    incarnation: Incarnation(1 + random.below(2)),
                    epoch: Epoch(1),
                };

                let lease_ms = 1 + random.below(3000) as u32;
                let number = random.below(16);
                let handover_ms = random.below(500) as u32;
                let request = VoteRequest { by, number, lease_ms, handover_ms, holds_vote: false };

                let bytes = match random.below(10) {
                    0 => WitnessRequest::ReleaseVote { by, number }.encode(),
                    1 => vec![7],
                    2..5 => Vec::new(),
                    _ => WitnessRequest::Vote(request).encode(),
                };

                let length = if bytes.is_empty() {
                    PAUSE_LENGTH_BASE + random.below(3000) as u16
                } else {
                    bytes.len() as u16
                };

                input.extend(length.to_le_bytes());
                input.extend(bytes);
            }

            fuzz_witness(&input);
        }
    }
}
