//! A fuzz target for tests/fuzz: a member that has the cluster key and sends arbitrary messages.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use base::{Epoch, Incarnation, Mono, NODES_MAX, NodeId};

use crate::membership::wire::{MembershipMessage, decode_views, encode_views};
use crate::membership::{
    Cx, MemberStanding, Membership, MembershipConfig, MembershipOutput, PersistedMembership, QuorumInput,
    QuorumPolicy, QuorumVerdict, View,
};

const GROUP: &str = "fuzz";
/// The faulty member, which is not the sequencer.
const FAULTY_NODE: NodeId = NodeId(3);
/// The maximum number of outputs from one input. More indicates an endless loop.
const OUTPUTS_MAX: usize = 20_000;

/// A judge that grants quorum to two of three nodes.
struct Majority;

impl QuorumPolicy for Majority {
    fn encoded_state(&self) -> Vec<u8> {
        Vec::new()
    }

    fn evaluate(&mut self, input: &QuorumInput<'_>) -> QuorumVerdict {
        QuorumVerdict { quorate: input.members.len() >= 2, encoded_state: Vec::new() }
    }

    fn adopt_state(&mut self, _: &[u8]) {}

    fn installed(&mut self, _: &View) {}
}

/// A correct node, and what it has delivered to its user.
struct CorrectNode {
    id: NodeId,
    state_machine: Membership,
    delivered: Vec<(NodeId, Vec<u8>)>,
    epoch: Epoch,
    views: usize,
}

struct World {
    now: Mono,
    correct_nodes: [CorrectNode; 2],
    /// The third node, until it turns faulty.
    third: Option<Membership>,
    /// The messages in flight, in order.
    in_flight: VecDeque<(NodeId, NodeId, Vec<u8>)>,
}

fn config(me: NodeId) -> MembershipConfig {
    let ms = Duration::from_millis;
    MembershipConfig {
        nodes: 3,
        me,
        incarnation: Incarnation(1),
        votes: 1,
        stored: PersistedMembership::default(),
        consensus: ms(200),
        persist_timeout: ms(1000),
        settle_delay: ms(10),
        detection_skew: ms(10),
        silence: ms(50),
        join: ms(100),
    }
}

impl World {
    /// Creates three nodes in a quorate view.
    fn new() -> World {
        let now = Mono::from_nanos(1_000_000_000);
        let start = |id| {
            let mut cx = Cx { now, judge: &mut Majority };
            let mut membership = Membership::new(&mut cx, config(id));
            membership.join(&mut cx, GROUP);
            membership
        };

        let correct_nodes = [1, 2].map(|id| CorrectNode {
            id: NodeId(id),
            state_machine: start(NodeId(id)),
            delivered: Vec::new(),
            epoch: Epoch(0),
            views: 0,
        });

        let mut world =
            World { now, correct_nodes, third: Some(start(FAULTY_NODE)), in_flight: VecDeque::new() };
        let ids = [NodeId(1), NodeId(2), FAULTY_NODE];
        for (a, b) in ids.iter().flat_map(|&a| ids.map(|b| (a, b))).filter(|(a, b)| a != b) {
            world.with_node(a, |m, cx| m.peer_up(cx, b, Incarnation(1)));
        }

        world.advance(Duration::from_secs(1));
        world
    }

    fn with_node(&mut self, id: NodeId, f: impl FnOnce(&mut Membership, &mut Cx<'_>)) {
        let mut cx = Cx { now: self.now, judge: &mut Majority };
        let correct = self.correct_nodes.iter_mut().find(|n| n.id == id).map(|n| &mut n.state_machine);
        if let Some(membership) = correct.or(self.third.as_mut()) {
            f(membership, &mut cx);
        }
    }

    /// Executes the nodes' outputs until there are none left, and returns their number.
    fn run_until_idle(&mut self) -> usize {
        let mut count = 0;
        loop {
            let before = count;
            for id in [NodeId(1), NodeId(2), FAULTY_NODE] {
                loop {
                    let mut output = None;
                    self.with_node(id, |m, _| output = m.poll_output());

                    let Some(output) = output else { break };
                    count += 1;
                    assert!(count < OUTPUTS_MAX, "endless output loop: {output:?}");

                    self.execute(id, output);
                }
            }

            while let Some((from, to, bytes)) = self.in_flight.pop_front() {
                self.with_node(to, |m, cx| m.handle_message(cx, from, &bytes));
            }

            if count == before {
                return count;
            }
        }
    }

    fn execute(&mut self, id: NodeId, output: MembershipOutput) {
        match output {
            // Drop the messages to the faulty member.
            MembershipOutput::Send { to, bytes } if to != FAULTY_NODE || self.third.is_some() => {
                self.in_flight.push_back((id, to, bytes.into()));
            }
            MembershipOutput::Persist { number, stored } => {
                assert_eq!(
                    encode_views(&decode_views(&stored.views)),
                    stored.views,
                    "the stored views must survive a round trip"
                );
                self.with_node(id, |m, cx| m.persisted(cx, number));
            }
            MembershipOutput::View { view, .. } => self.check_view(id, &view),
            MembershipOutput::Deliver { from, bytes, .. } => {
                if let Some(node) = self.correct_nodes.iter_mut().find(|n| n.id == id) {
                    node.delivered.push((from, bytes));
                }
            }
            _ => {}
        }
    }

    fn check_view(&mut self, id: NodeId, view: &View) {
        let Some(node) = self.correct_nodes.iter_mut().find(|n| n.id == id) else { return };
        assert!(view.id.epoch > node.epoch, "{:?} after epoch {}", view, node.epoch);
        assert!(view.members.len() <= NODES_MAX, "{view:?}");

        node.epoch = view.id.epoch;
        node.views += 1;

        // Like a real node, discard the state when it is stale.
        if view.member(id).is_none_or(|m| m.standing == MemberStanding::Stale) {
            self.with_node(id, |m, cx| m.reset(cx));
        }
    }

    /// Advances time, calling the nodes at each of their deadlines.
    fn advance(&mut self, time: Duration) {
        let until = self.now + time;
        self.run_until_idle();

        for _ in 0..OUTPUTS_MAX {
            let all = self.correct_nodes.iter().map(|n| &n.state_machine).chain(&self.third);
            let next = all.map(Membership::next_deadline).min().unwrap_or(Mono::NEVER);
            if next > until {
                self.now = until;
                return;
            }

            self.now = self.now.max(next);
            for id in [NodeId(1), NodeId(2), FAULTY_NODE] {
                self.with_node(id, |m, cx| m.tick(cx));
            }

            self.run_until_idle();
        }

        panic!("the nodes' deadlines do not advance");
    }

    /// Returns the externally visible state of the correct nodes.
    fn snapshot(&self) -> Vec<(usize, usize, Option<View>)> {
        self.correct_nodes
            .iter()
            .map(|n| (n.views, n.delivered.len(), n.state_machine.view().cloned()))
            .collect()
    }

    fn broadcast(&mut self, id: NodeId, bytes: &[u8]) {
        self.with_node(id, |m, cx| {
            // A node that cannot broadcast now skips it.
            let _ = m.broadcast(cx, GROUP, bytes.to_vec());
        });
        self.run_until_idle();
    }

    /// Checks that the two correct nodes continue together without the faulty one.
    fn check_recovery(&mut self) {
        for id in [1, 2].map(NodeId) {
            self.with_node(id, |m, cx| m.peer_down(cx, FAULTY_NODE));
        }

        self.advance(Duration::from_secs(10));
        self.broadcast(NodeId(2), b"last");

        let [one, two] = &self.correct_nodes;
        let members = |n: &CorrectNode| n.state_machine.view().map(|v| v.active().collect::<BTreeSet<_>>());
        assert_eq!(members(one), Some(BTreeSet::from([1, 2].map(NodeId))), "{:?}", one.state_machine.view());
        assert_eq!(one.state_machine.view(), two.state_machine.view());
        assert_eq!(one.delivered, two.delivered, "both nodes must deliver in the same order");
        assert_eq!(one.delivered.last(), Some(&(NodeId(2), b"last".to_vec())));
    }
}

/// Whether this kind of message may legitimately move the other nodes to a new view, or introduce further nodes.
fn can_cause_view_change(message: &MembershipMessage) -> bool {
    matches!(
        message,
        MembershipMessage::Rows(_) | MembershipMessage::Propose { .. } | MembershipMessage::Install(_)
    )
}

/// Interprets `input` as events, each with a type byte and a two-byte length. Nothing may panic or grow without bound. An invalid
/// message must change nothing. A message that does not lead to a new view must leave the correct nodes' order intact, and they
/// must be able to continue without the faulty member.
///
/// | byte | event |
/// |---|---|
/// | 0, 1 | the faulty member sends the next `length` bytes to node 1 or node 2 |
/// | 2 | `length` milliseconds pass |
/// | 3 | nodes 1 and 2 each broadcast a message |
/// | 4 | the faulty member's links go down and come back |
pub fn fuzz(input: &[u8]) {
    let mut world = World::new();
    assert!(
        world.snapshot().iter().all(|(.., v)| v.as_ref().is_some_and(|v| v.quorate && v.members.len() == 3))
    );

    world.third = None;
    let mut rest = input;
    let mut may_change_view = false;

    while let Some(([kind, low, high], after)) = rest.split_first_chunk::<3>() {
        let len = usize::from(u16::from_le_bytes([*low, *high]));
        rest = after;

        match kind % 5 {
            to @ (0 | 1) => {
                let (bytes, after) = after.split_at(len.min(after.len()));
                rest = after;

                let message = MembershipMessage::decode(bytes);
                if let Some(message) = &message {
                    assert_eq!(
                        MembershipMessage::decode(&message.encode()).as_ref(),
                        Some(message),
                        "the message must survive a round trip"
                    );
                    may_change_view |= can_cause_view_change(message);
                }

                let before = world.snapshot();
                world.with_node(NodeId(u32::from(to) + 1), |m, cx| m.handle_message(cx, FAULTY_NODE, bytes));

                let output_count = world.run_until_idle();
                if message.is_none() {
                    assert!(
                        output_count == 0 && world.snapshot() == before,
                        "an invalid message had an effect"
                    );
                }
            }
            2 => world.advance(Duration::from_millis(len as u64 % 2048)),
            3 => {
                for id in [1, 2] {
                    world.broadcast(NodeId(id), &[*low, *high]);
                }
            }
            _ => {
                for id in [1, 2].map(NodeId) {
                    world.with_node(id, |m, cx| m.peer_down(cx, FAULTY_NODE));
                    world.with_node(id, |m, cx| m.peer_up(cx, FAULTY_NODE, Incarnation(1)));
                }
                world.run_until_idle();
            }
        }
    }

    if !may_change_view {
        world.check_recovery();
    }
}

#[cfg(test)]
mod tests {
    use base::{Entropy, ViewId, random::SeededRandom};

    use super::*;
    use crate::membership::Member;
    use crate::membership::wire::{
        AcceptedView, EntryBody, Install, InstalledView, LogEntry, Promise, StatusRow,
    };

    /// Returns one message of every kind, as the third member could send it during and after the first view.
    fn sample_messages() -> Vec<MembershipMessage> {
        let at = |epoch, proposer| ViewId { epoch: Epoch(epoch), proposer };
        let incarnations: Vec<_> = (1..=3).map(|id| (NodeId(id), Incarnation(1))).collect();
        let first = at(1, 1);
        let ballot = at(2, 3);
        let attempt =
            AcceptedView { view: first, members: incarnations.clone(), lost: Vec::new(), log_cut: 0 };

        let promise = Promise {
            installed: Some(InstalledView { view: first, members: incarnations.clone(), have: 3 }),
            attempts: vec![attempt.clone()],
            past_views: vec![attempt],
            quorum_state: vec![1, 2],
            quorum_request: 0,
            has_groups: true,
        };

        let member =
            |&(id, incarnation): &_| Member { id, incarnation, standing: MemberStanding::Continuing };
        let members = incarnations.iter().map(member).collect();
        let view = View { id: ballot, quorate: true, members, left: Vec::new(), left_cleanly: Vec::new() };

        let install = Install {
            view,
            log_cut: 3,
            quorum_state: vec![3],
            quorum_requests: vec![(FAULTY_NODE, 1)],
            groups_sender: None,
        };

        let row = StatusRow {
            node: FAULTY_NODE,
            incarnation: Incarnation(1),
            version: 90,
            reaches: incarnations[..2].to_vec(),
            state_view: Some(first),
            has_had_view: true,
            is_leaving: false,
            is_waiting: false,
            quorum_request: 1,
            forfeits: None,
            votes: 1,
        };

        let entry = |body| LogEntry { from: FAULTY_NODE, local: 2, body };
        let message = entry(EntryBody::Message { group: GROUP.into(), bytes: vec![7; 9] });
        let join = entry(EntryBody::Join("other".into()));
        vec![
            MembershipMessage::Rows(vec![row]),
            MembershipMessage::Propose { ballot, members: incarnations },
            MembershipMessage::Reject { ballot: at(2, 1), promised: Epoch(5) },
            MembershipMessage::Promise { ballot: at(2, 1), promise },
            MembershipMessage::Install(install),
            MembershipMessage::Accepted { ballot: first },
            MembershipMessage::Commit { ballot },
            MembershipMessage::Data { view: first, entry: message.clone() },
            MembershipMessage::Data { view: first, entry: join },
            MembershipMessage::Ordered { view: first, index: 4, entry: message, stable: 4 },
            MembershipMessage::Have { view: first, have: 900 },
            MembershipMessage::Stable { view: first, stable: 900 },
        ]
    }

    fn push_message(input: &mut Vec<u8>, to: u8, bytes: &[u8]) {
        input.push(to);
        input.extend((bytes.len() as u16).to_le_bytes());
        input.extend(bytes);
    }

    #[test]
    fn corrupted_member_messages_do_not_panic() {
        let mut random = SeededRandom::new(5);
        let sample_messages: Vec<Vec<u8>> = sample_messages().iter().map(MembershipMessage::encode).collect();

        for round in 0..400_u64 {
            let mut input = Vec::new();
            for _ in 0..12 {
                let mut bytes = sample_messages[random.below(sample_messages.len() as u64) as usize].clone();
                for _ in 0..random.below(3) {
                    let at = random.below(bytes.len() as u64) as usize;
                    bytes[at] = random.below(if round % 2 == 0 { 6 } else { 256 }) as u8;
                }

                push_message(&mut input, random.below(2) as u8, &bytes);
                if random.below(3) == 0 {
                    input.extend([2 + random.below(3) as u8, random.below(256) as u8, 0]);
                }
            }

            fuzz(&input);
        }
    }
}
