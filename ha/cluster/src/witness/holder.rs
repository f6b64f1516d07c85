//! A node's side of the lease on a witness's vote. This module is sans-IO, and the witness's side is in `lease`.

use std::time::Duration;

use base::{Mono, NodeId};

use crate::quorum::disk::LocalPartition;
use crate::witness::{IncarnationId, LEASE_MS_MAX, VoteRequest, WitnessReply};

/// The lease duration for a node that is alone in its partition. It is long, so that a slow witness does not cost the node its
/// quorum.
const LONE_NODE_LEASE: Duration = Duration::from_secs(10);
const LEASE_MIN: Duration = Duration::from_secs(1);
/// The minimum lease in a two-node cluster.
const TWO_NODE_LEASE_MIN: Duration = Duration::from_millis(500);
/// The divisor for the renewal interval: a lease is renewed after 1/`RENEWAL_DIVISOR` of its duration.
const RENEWAL_DIVISOR: u32 = 4;
/// If several nodes request the vote concurrently, each node waits this much longer than the node with the next lower ID.
const HEAD_START: Duration = Duration::from_millis(50);
/// The maximum number of head starts that a node waits for.
const HEAD_STARTS_MAX: u32 = 4;
/// The retry delay after the witness has failed to reply.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A node's next action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HolderAction {
    /// Do nothing until this time, unless something changes.
    Wait(Mono),
    /// Request the vote, with [`VoteHolder::claim`].
    Request,
    /// The vote is no longer useful. Release it at the witness once nothing on this node relies on it.
    ReleaseVote,
}

/// The outcome of a vote request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VoteOutcome {
    /// This node holds the vote until the given time. If it did not hold the vote before, the witness's stored record is
    /// included.
    Held(Mono, Option<Vec<u8>>),
    /// Another node holds the vote, or may hold it.
    HeldByOther(Option<NodeId>),
    /// This node was fenced.
    Refused(String),
    /// The request failed, for this reason.
    Failed(String),
}

/// The state machine with which a node requests and renews the vote.
#[derive(Debug)]
pub struct VoteHolder {
    /// The lease duration while other nodes are present that could take over.
    lease: Duration,
    /// Whether the cluster has more than two nodes. If so, other members of the partition may continue for a while without this node.
    has_more_than_two_nodes: bool,
    head_start: Duration,
    partition: LocalPartition,
    until: Option<Mono>,
    next_request: Mono,
    /// The earliest time to retry after a refusal. A refused node abandons its view, and that changes its partition again. If the node
    /// retried immediately, it would never reach the next view.
    refused_until: Mono,
    /// The outstanding request and its send time.
    pending_request: Option<(Mono, VoteRequest)>,
}

impl VoteHolder {
    /// Creates the state machine for `me`, one of `nodes`. A silent node is declared dead after `deadtime`.
    pub fn new(me: NodeId, nodes: &[NodeId], deadtime: Duration) -> VoteHolder {
        let rank = u32::try_from(nodes.iter().filter(|n| **n < me).count()).unwrap_or(u32::MAX);

        // With more than two nodes, the lease is twice the time that the others need to detect this node's failure. In a two-node
        // cluster, the survivor always needs the vote, so the lease must have expired by the time the survivor requests it.
        let lease =
            if nodes.len() > 2 { (deadtime * 2).max(LEASE_MIN) } else { deadtime.max(TWO_NODE_LEASE_MIN) };
        VoteHolder {
            lease: lease.min(Duration::from_millis(LEASE_MS_MAX.into())),
            // With two nodes, no handover is needed: the node that takes over is the only remaining member of the previous holder's
            // partition.
            has_more_than_two_nodes: nodes.len() > 2,
            head_start: HEAD_START * rank.min(HEAD_STARTS_MAX),
            partition: LocalPartition::default(),
            until: None,
            next_request: Mono::ZERO,
            refused_until: Mono::ZERO,
            pending_request: None,
        }
    }

    /// Reports a change in this node's partition.
    pub fn set_partition(&mut self, now: Mono, partition: LocalPartition) {
        self.partition = partition;
        match self.until {
            None => self.next_request = self.refused_until.max(now + self.head_start),
            // This node still has the long lease of a lone node. Renew now, so that the peer that has joined need not wait out that
            // lease to take over.
            Some(until) if until > now + self.current_lease_duration() => self.next_request = now,
            Some(_) => {}
        }
    }

    /// Whether this node holds the vote.
    pub fn holds_vote(&self, now: Mono) -> bool {
        self.until.is_some_and(|until| until > now)
    }

    /// Returns the next action.
    pub fn next(&self, now: Mono) -> HolderAction {
        match self.partition.enough {
            false if self.until.is_some() => HolderAction::ReleaseVote,
            false => HolderAction::Wait(Mono::NEVER),
            true if self.next_request > now => HolderAction::Wait(self.next_request),
            true => HolderAction::Request,
        }
    }

    fn current_lease_duration(&self) -> Duration {
        if self.partition.members.len() < 2 { self.lease.max(LONE_NODE_LEASE) } else { self.lease }
    }

    /// Returns the timeout for the reply.
    pub fn reply_timeout(&self) -> Duration {
        (self.current_lease_duration() / RENEWAL_DIVISOR).max(RETRY_DELAY)
    }

    /// Shortens the current lease if it would outlast the lease that the next request asks for, and returns the new expiry. The node
    /// must adopt that expiry before it sends the request, because the witness shortens the lease when the request arrives.
    pub fn shorten(&mut self, now: Mono) -> Option<Mono> {
        let expiry = now + self.current_lease_duration();
        let current = self.until.as_mut().filter(|until| **until > expiry)?;
        *current = expiry;
        Some(expiry)
    }

    /// Builds the vote request. Call this after [`VoteHolder::shorten`], and send the request immediately over a channel that is
    /// already open.
    pub fn claim(&mut self, now: Mono, by: IncarnationId) -> VoteRequest {
        let ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(LEASE_MS_MAX).min(LEASE_MS_MAX);
        let handover = if self.has_more_than_two_nodes { self.partition.handover } else { Duration::ZERO };
        let lease_ms = ms(self.current_lease_duration());
        let handover_ms = ms(handover);

        let request = VoteRequest {
            by,
            number: now.as_nanos(),
            lease_ms,
            handover_ms,
            holds_vote: self.holds_vote(now),
        };

        self.pending_request = Some((now, request));
        request
    }

    /// Reports that the witness did not reply.
    pub fn failed(&mut self, now: Mono) {
        self.pending_request = None;
        self.next_request = now + RETRY_DELAY;
    }

    /// Processes the reply to the outstanding request.
    pub fn handle_reply(&mut self, now: Mono, reply: WitnessReply) -> VoteOutcome {
        let Some((sent_at, request)) = self.pending_request.take() else {
            return VoteOutcome::Failed("received a reply without a pending request".into());
        };

        let lease = Duration::from_millis(request.lease_ms.into());
        match reply {
            WitnessReply::Granted { memory } => {
                // Start the lease at the send time, because the witness starts its own timer later, when the request arrives.
                let until = sent_at + lease;
                self.until = Some(until);

                // Renew at the normal interval even during a lone node's longer lease, because the node may have dropped the vote for
                // a moment.
                self.next_request = sent_at + self.lease / RENEWAL_DIVISOR;
                VoteOutcome::Held(until, (!request.holds_vote).then_some(memory))
            }
            WitnessReply::HeldByOther { by, remaining_ms } => {
                self.until = None;
                let remaining = Duration::from_millis(remaining_ms.into());

                // If another member of this partition holds the vote, the vote counts for this node too.
                let is_local_partition = by.is_some_and(|by| self.partition.members.contains_key(&by));
                let delay = if is_local_partition {
                    self.lease / 2
                } else {
                    remaining.min(self.lease / RENEWAL_DIVISOR) + self.head_start
                };

                self.next_request = now + delay.max(Duration::from_millis(1));
                VoteOutcome::HeldByOther(by)
            }
            WitnessReply::Refused(reason) => {
                self.until = None;
                self.refused_until = now + RETRY_DELAY;
                self.next_request = now + self.lease;
                VoteOutcome::Refused(reason)
            }
            WitnessReply::Failed(reason) => {
                self.next_request = now + RETRY_DELAY;
                VoteOutcome::Failed(reason)
            }
            WitnessReply::Done | WitnessReply::Identity(_) | WitnessReply::Portal(_) => {
                self.next_request = now + RETRY_DELAY;
                VoteOutcome::Failed("received a reply to a different request".into())
            }
        }
    }

    /// Records that nothing on this node relies on the vote any more.
    pub fn release(&mut self) {
        self.until = None;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use base::{Epoch, Incarnation};

    use super::*;
    use crate::witness::lease::{PersistedLease, VoteLease};

    fn at(ms: u64) -> Mono {
        Mono::ZERO + Duration::from_millis(ms)
    }

    fn local_partition(members: &[u32], enough: bool) -> LocalPartition {
        let members: BTreeMap<_, _> = members.iter().map(|&n| (NodeId(n), Incarnation(1))).collect();
        LocalPartition { members, enough, handover: Duration::ZERO }
    }

    /// Creates one of two nodes, with a deadtime of one second.
    fn node(me: u32) -> VoteHolder {
        VoteHolder::new(NodeId(me), &[NodeId(1), NodeId(2)], Duration::from_secs(1))
    }

    fn incarnation_of(node: u32) -> IncarnationId {
        IncarnationId { node: NodeId(node), incarnation: Incarnation(1), epoch: Epoch(1) }
    }

    /// Sends a request if one is due, with a latency of `latency` milliseconds in each direction. Returns whether the node then holds
    /// the vote.
    fn request_if_due(
        holder: &mut VoteHolder,
        lease: &mut VoteLease,
        me: u32,
        now: u64,
        latency: u64,
    ) -> bool {
        if holder.next(at(now)) == HolderAction::Request {
            let request = holder.claim(at(now), incarnation_of(me));
            let reply = match lease.claim(at(now + latency), &request) {
                Ok(_) => WitnessReply::Granted { memory: Vec::new() },
                Err(busy) => WitnessReply::HeldByOther {
                    by: busy.by,
                    remaining_ms: busy.remaining.as_millis().try_into().unwrap(),
                },
            };

            holder.handle_reply(at(now + 2 * latency), reply);
        }
        holder.holds_vote(at(now + 2 * latency))
    }

    #[test]
    fn refused_node_waits_for_retry_delay_despite_a_new_view() {
        let mut one = node(1);
        one.set_partition(at(0), local_partition(&[1, 2], true));
        one.claim(at(0), incarnation_of(1));
        assert_eq!(
            one.handle_reply(at(1), WitnessReply::Refused("fenced".into())),
            VoteOutcome::Refused("fenced".into())
        );

        one.set_partition(at(2), local_partition(&[1], true));
        assert_eq!(one.next(at(2)), HolderAction::Wait(at(1) + RETRY_DELAY));
    }

    #[test]
    fn holder_keeps_the_vote_when_both_partitions_reach_the_witness() {
        let mut one = node(1);
        let mut two = node(2);
        let mut lease = VoteLease::new(at(0), PersistedLease::default());
        one.set_partition(at(0), local_partition(&[1, 2], true));
        two.set_partition(at(0), local_partition(&[1, 2], true));

        let mut held = [0; 2];
        for ms in 0..20_000 {
            if ms == 5000 {
                one.set_partition(at(ms), local_partition(&[1], true));
                two.set_partition(at(ms), local_partition(&[2], true));
            }

            let has = [
                request_if_due(&mut one, &mut lease, 1, ms, 0),
                request_if_due(&mut two, &mut lease, 2, ms, 0),
            ];

            assert_ne!(has, [true, true], "at {ms} ms");
            held = [held[0] + u32::from(has[0]), held[1] + u32::from(has[1])];
        }

        assert_eq!(held, [20_000, 0], "the holder keeps the vote");
    }

    #[test]
    fn survivor_gets_the_vote_soon_after_the_holder_dies() {
        let mut one = node(1);
        let mut two = node(2);
        let mut lease = VoteLease::new(at(0), PersistedLease::default());
        one.set_partition(at(0), local_partition(&[1, 2], true));
        two.set_partition(at(0), local_partition(&[1, 2], true));

        for ms in 0..5000 {
            assert!(
                request_if_due(&mut one, &mut lease, 1, ms, 0)
                    && !request_if_due(&mut two, &mut lease, 2, ms, 0)
            );
        }

        two.set_partition(at(5700), local_partition(&[2], true));
        let got = (5700..).find(|&ms| request_if_due(&mut two, &mut lease, 2, ms, 0)).unwrap();
        assert!(got <= 6100, "{got}");
    }

    #[test]
    fn two_node_survivor_gets_the_vote_on_detecting_the_failure() {
        let nodes = [NodeId(1), NodeId(2)];
        let [mut one, mut two] = nodes.map(|me| VoteHolder::new(me, &nodes, Duration::from_millis(500)));
        let mut lease = VoteLease::new(at(0), PersistedLease::default());
        one.set_partition(at(0), local_partition(&[1, 2], true));
        assert!((0..=5000).all(|ms| request_if_due(&mut one, &mut lease, 1, ms, 0)));

        two.set_partition(at(5500), local_partition(&[2], true));
        assert_eq!((5500..).find(|&ms| request_if_due(&mut two, &mut lease, 2, ms, 0)), Some(5550));
    }

    #[test]
    fn lone_holder_shortens_its_lease_when_a_peer_joins() {
        let mut one = node(1);
        let mut two = node(2);
        let mut lease = VoteLease::new(at(0), PersistedLease::default());
        one.set_partition(at(0), local_partition(&[1], true));
        assert!(request_if_due(&mut one, &mut lease, 1, 0, 0));

        one.set_partition(at(1), local_partition(&[1, 2], true));
        assert_eq!(one.next(at(1)), HolderAction::Request);

        one.shorten(at(1));
        assert!(request_if_due(&mut one, &mut lease, 1, 1, 0));

        // Node 1 dies immediately.
        two.set_partition(at(600), local_partition(&[2], true));
        let got = (600..).find(|&ms| request_if_due(&mut two, &mut lease, 2, ms, 0)).unwrap();
        assert!(got <= 1100, "{got}");
    }

    #[test]
    fn holder_releases_a_vote_it_cannot_use() {
        let mut one = node(1);
        let mut lease = VoteLease::new(at(0), PersistedLease::default());
        assert_eq!(one.next(at(0)), HolderAction::Wait(Mono::NEVER));

        one.set_partition(at(0), local_partition(&[1], true));
        assert!(request_if_due(&mut one, &mut lease, 1, 0, 5));

        one.set_partition(at(20), local_partition(&[1], false));
        assert_eq!(one.next(at(20)), HolderAction::ReleaseVote);

        one.release();
        assert_eq!(one.next(at(20)), HolderAction::Wait(Mono::NEVER));
    }

    #[test]
    fn lease_starts_at_request_time_and_late_grant_is_void() {
        let mut two = node(2);
        let mut lease = VoteLease::new(at(0), PersistedLease::default());
        two.set_partition(at(0), local_partition(&[1, 2], true));
        assert_eq!(two.next(at(0)), HolderAction::Wait(at(50)), "the lower node requests first");
        assert!(
            !request_if_due(&mut two, &mut lease, 2, 50, 500),
            "the lease has expired when the grant arrives"
        );
        assert!(!two.holds_vote(at(1050)));

        let request = two.claim(at(2000), incarnation_of(2));
        assert!(!request.holds_vote);
        assert_eq!(
            two.handle_reply(at(2001), WitnessReply::Granted { memory: vec![7] }),
            VoteOutcome::Held(at(3000), Some(vec![7]))
        );
        assert!(
            two.claim(at(2999), incarnation_of(2)).holds_vote
                && !two.claim(at(3000), incarnation_of(2)).holds_vote
        );
    }

    /// A message in flight in the test below.
    #[derive(Clone, Copy)]
    enum InFlightMessage {
        Request(VoteRequest),
        Reply(Option<NodeId>),
    }

    /// At most one node relies on the vote, regardless of message delays, the order in which abandoned connections are read, and
    /// restarts.
    #[test]
    fn vote_never_has_two_holders() {
        use base::Entropy;

        let nodes = [NodeId(1), NodeId(2), NodeId(3)];
        let mut changes = 0;

        for seed in 0..200 {
            let mut random = base::random::SeededRandom::new(seed);
            let mut holders = nodes.map(|n| VoteHolder::new(n, &nodes, Duration::from_millis(400)));
            let mut lease = VoteLease::new(at(0), PersistedLease::default());
            let mut in_flight: [Option<(u64, InFlightMessage)>; 3] = [None; 3];

            // The requests whose connections were abandoned.
            let mut abandoned: Vec<(u64, VoteRequest)> = Vec::new();
            let mut last = None;

            for now in 1..20_000 {
                if random.below(4000) == 0 {
                    lease = VoteLease::new(at(now), lease.persisted().clone());
                    abandoned.clear();

                    for (holder, _) in
                        holders.iter_mut().zip(&mut in_flight).filter_map(|(h, w)| w.take().map(|w| (h, w)))
                    {
                        holder.failed(at(now));
                    }
                }

                if random.below(2000) == 0 {
                    let alone = random.below(2) == 0;
                    for (h, n) in holders.iter_mut().zip(1..) {
                        h.set_partition(
                            at(now),
                            if alone {
                                local_partition(&[n], true)
                            } else {
                                local_partition(&[1, 2, 3], true)
                            },
                        );
                    }
                }

                for (_, request) in abandoned.extract_if(.., |(arrival, _)| *arrival <= now) {
                    // Nobody receives the reply.
                    let _ = lease.claim(at(now), &request);
                }

                for (n, holder) in holders.iter_mut().enumerate() {
                    let arrives = now + 1 + random.below(30) * random.below(60);
                    let times_out = random.below(300) == 0;
                    in_flight[n] = match in_flight[n] {
                        Some((arrival, InFlightMessage::Request(request))) if times_out => {
                            abandoned.push((arrival + random.below(3000), request));
                            holder.failed(at(now));
                            None
                        }
                        Some((arrival, InFlightMessage::Request(request))) if arrival <= now => {
                            let by = lease.claim(at(now), &request).err().map(|b| b.by.unwrap_or(NodeId(0)));
                            Some((arrives, InFlightMessage::Reply(by)))
                        }
                        Some((arrival, InFlightMessage::Reply(by))) if arrival <= now => {
                            holder.handle_reply(
                                at(now),
                                match by {
                                    None => WitnessReply::Granted { memory: Vec::new() },
                                    Some(_) => WitnessReply::HeldByOther { by, remaining_ms: 0 },
                                },
                            );
                            None
                        }
                        None if holder.next(at(now)) == HolderAction::Request => {
                            holder.shorten(at(now));
                            Some((
                                arrives,
                                InFlightMessage::Request(holder.claim(at(now), incarnation_of(n as u32 + 1))),
                            ))
                        }
                        other => other,
                    };
                }

                let held: Vec<usize> = (0..3).filter(|&n| holders[n].holds_vote(at(now))).collect();
                assert!(held.len() <= 1, "seed {seed}, {now} ms: {held:?} have the vote");

                if held.first().is_some_and(|h| last.replace(*h) != Some(*h)) {
                    changes += 1;
                }
            }
        }

        assert!(changes > 400, "{changes}");
    }
}
