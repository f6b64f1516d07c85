//! A target for tests/fuzz. It simulates a faulty member that has the cluster key and sends arbitrary messages.

use std::time::Duration;

use base::{Epoch, Incarnation, Mono, NodeId, NodeIncarnation};
use ha_cluster::node::group::{GroupEvent, GroupMembers};

use crate::wire::{self, LockspaceBroadcast};
use crate::{Flags, LockEvent, LockId, LockReply, LockRequest, Lockspace, LockspaceConfig, Mode};

const NOW: Mono = Mono::from_nanos(1_000_000_000);
const CORRECT_NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];
/// The misbehaving member.
const FAULTY_NODE: NodeId = NodeId(3);
/// The maximum number of frames and group messages that one input may cause. More indicates an endless loop.
const OUTPUTS_MAX: usize = 100_000;

fn incarnation_of(node: NodeId) -> NodeIncarnation {
    NodeIncarnation { cluster: "fuzz".into(), node, incarnation: Incarnation(1), epoch: Epoch(1) }
}

/// Two correct members, and the events that their users receive.
struct World {
    lockspaces: Vec<Lockspace>,
    position: u64,
    events: Vec<LockEvent>,
}

impl World {
    /// Makes all three nodes members. Each correct member holds one exclusive lock.
    fn new() -> (World, Vec<LockId>) {
        let mut world = World { lockspaces: Vec::new(), position: 0, events: Vec::new() };
        let mut all = Vec::new();

        for node in CORRECT_NODES.into_iter().chain([FAULTY_NODE]) {
            if node != FAULTY_NODE {
                world.lockspaces.push(Lockspace::new(LockspaceConfig { me: node, id: 1, tail: 0 }));
            }

            all.push(node);
            world.members(&all, vec![incarnation_of(node)], Vec::new());

            if node != FAULTY_NODE {
                let lockspace = &mut world.lockspaces[all.len() - 1];
                lockspace.handle_group_event(
                    NOW,
                    &GroupEvent::Active { incarnation: incarnation_of(node), epoch: Epoch(1) },
                );

                lockspace.handle_lease(NOW, Mono::NEVER);
            }

            world.deliver_all();
        }

        // The faulty member requests the state as a correct member would, so that its messages are accepted.
        world.deliver(FAULTY_NODE, LockspaceBroadcast::StateRequest { number: 1 }.encode());
        let mut held = Vec::new();

        for (n, name) in [b"one", b"two"].into_iter().enumerate() {
            let request = LockRequest { name, mode: Mode::Ex, flags: Flags::NONE, pid: 1, token: 7 };
            match world.lockspaces[n].lock(NOW, &request) {
                Ok(LockReply::Done(done)) => held.push(done.lock),
                Ok(LockReply::Pending(lock)) => held.push(lock),
                Err(refusal) => panic!("the lock request was refused: {refusal}"),
            }
        }

        world.deliver_all();
        (world, held)
    }

    fn members(&mut self, all: &[NodeId], joined: Vec<NodeIncarnation>, left: Vec<NodeId>) {
        self.position += 1;
        let all = all.to_vec();
        let awaiting_fence = left.iter().map(|id| incarnation_of(*id)).collect();
        let event =
            GroupEvent::Members(GroupMembers { position: self.position, all, joined, left, awaiting_fence });

        for lockspace in self.lockspaces.iter_mut() {
            lockspace.handle_group_event(NOW, &event);
        }
    }

    fn deliver(&mut self, from: NodeId, bytes: Vec<u8>) {
        let event = GroupEvent::Message { from, bytes: bytes.into() };
        for lockspace in self.lockspaces.iter_mut() {
            lockspace.handle_group_event(NOW, &event);
        }

        self.deliver_all();
    }

    /// Delivers messages between the correct members until none are left.
    fn deliver_all(&mut self) {
        let mut outputs = 0;
        let mut moved = true;
        while std::mem::take(&mut moved) {
            for n in 0..self.lockspaces.len() {
                let me = self.lockspaces[n].me();
                while let Some((to, frame)) = self.lockspaces[n].poll_frame() {
                    moved = true;
                    outputs += 1;

                    if let Some(to) = self.lockspaces.iter_mut().find(|lockspace| lockspace.me() == to) {
                        assert_eq!(
                            to.handle_frame(NOW, me, &frame),
                            Ok(()),
                            "a frame from a correct member must be accepted"
                        );
                    }
                }

                while let Some(broadcast) = self.lockspaces[n].poll_broadcast() {
                    moved = true;
                    outputs += 1;

                    let event = GroupEvent::Message { from: me, bytes: broadcast.into() };
                    for lockspace in self.lockspaces.iter_mut() {
                        lockspace.handle_group_event(NOW, &event);
                    }
                }

                self.events.extend(std::iter::from_fn(|| self.lockspaces[n].poll_event()));
                assert!(outputs < OUTPUTS_MAX, "endless output loop");
            }
        }
    }
}

/// Reads `input` as messages from the faulty member, each preceded by one byte for the recipient and one for the length. Nothing
/// may panic, and the correct members must keep their locks. After the faulty member has left and is fenced, they must be able to
/// get a free lock.
pub fn fuzz(input: &[u8]) {
    let (mut world, held) = World::new();
    let mut rest = input;
    while let [to, len, after @ ..] = rest {
        let (bytes, next) = after.split_at(usize::from(*len).min(after.len()));
        rest = next;

        match to % 4 {
            3 => world.deliver(FAULTY_NODE, [&[wire::VERSION], bytes].concat()),
            2 => {
                for lockspace in world.lockspaces.iter_mut() {
                    lockspace.handle_connection_closed(NOW, FAULTY_NODE);
                }
            }
            n => {
                let lockspace = &mut world.lockspaces[usize::from(n)];
                let mut frame = wire::head(1, lockspace.epoch());
                frame.extend(bytes);

                if lockspace.handle_frame(NOW, FAULTY_NODE, &frame).is_err() {
                    lockspace.handle_connection_closed(NOW, FAULTY_NODE);
                }
            }
        }

        world.deliver_all();
    }

    for (lockspace, id) in world.lockspaces.iter().zip(&held) {
        let mut locks = lockspace.dump(NOW).map(|(_, lock)| lock);
        let holds = locks.any(|lock| lock.node == lockspace.me() && lock.lock == id.0 && lock.mode.is_some());
        assert!(holds, "{} lost its lock", lockspace.me());
    }

    world.members(&CORRECT_NODES, Vec::new(), vec![FAULTY_NODE]);
    let fenced = GroupEvent::Fenced(incarnation_of(FAULTY_NODE));

    for lockspace in world.lockspaces.iter_mut() {
        lockspace.handle_group_event(NOW, &fenced);
    }

    world.deliver_all();
    let late = NOW + Duration::from_secs(1);

    for lockspace in world.lockspaces.iter_mut() {
        lockspace.tick(late);
    }

    world.deliver_all();
    world.events.clear();

    let request = LockRequest { name: b"free", mode: Mode::Nl, flags: Flags::EXPEDITE, pid: 1, token: 99 };
    let reply = world.lockspaces[0].lock(late, &request);
    world.deliver_all();

    let is_completion = |event: &LockEvent| matches!(event, LockEvent::Done(done) if done.token == 99);
    let done = matches!(reply, Ok(LockReply::Done(_))) || world.events.iter().any(is_completion);
    assert!(done, "the lockspace no longer completes requests: {reply:?}");
}

#[cfg(test)]
mod tests {
    use base::Entropy;
    use base::random::SeededRandom;
    use world::each_seed;

    use super::*;
    use crate::wire::Message;

    #[test]
    fn random_input_has_no_effect() {
        fuzz(&[]);
        each_seed(60, |seed| {
            let mut random = SeededRandom::new(seed);
            let mut input = vec![0; random.below(400) as usize];
            random.fill(&mut input);
            fuzz(&input);
        });
    }

    /// A random message whose numbers are often valid.
    fn message(random: &mut SeededRandom) -> Vec<u8> {
        let modes = [None, Some(Mode::Ex), Some(Mode::Pr), Some(Mode::Nl)];
        let names: [&[u8]; 4] = [b"one", b"two", b"three", b""];
        let name = names[random.below(4) as usize];
        let shard = if random.below(4) == 0 { u16::MAX } else { crate::name::shard_of(name, 0) };
        let id = random.below(3);
        let op = random.below(3) as u32;

        let [mode, requested] = [0, 1].map(|_| modes[random.below(4) as usize]);
        let flags = Flags(1 << random.below(18) | 1 << random.below(18));
        let bytes = [5; crate::VALUE_BYTES];
        let value =
            Some(crate::ValueBlock { number: u64::MAX, valid: true, bytes }).filter(|_| random.below(2) == 0);
        let process = wire::Process { node: NodeId(1 + random.below(3) as u32), pid: 1 };
        let version = wire::LockVersion { process, id, op, mode: Mode::Ex };
        let edge = wire::WaitEdge { waiter: version, blocker: version, name: name.to_vec(), age_ms: id };

        let number = random.below(5);
        let message = match random.below(14) {
            0..3 => Message::Lock { name, id, op, mode, requested, flags, pid: 0, age_us: u64::MAX, value },
            3 => Message::Unlock { shard, id, op, value },
            4 => {
                let status = crate::LockStatus::Granted;
                Message::Done { shard, id, op, status, mode, status_flags: 255, value }
            }
            5 => Message::LocksReported { epoch: random.below(1 << 22) },
            6 => Message::ResentUnlock { name, id, op, value },
            7 => Message::Search { number },
            8 => Message::WaitEdges { number, is_last: true, edges: vec![edge], released: vec![id] },
            9 => Message::Victim { name, waiter: version },
            10 => Message::Demoted { shard, id },
            11 => Message::Cancel { shard, id, op },
            12 => Message::Blocks { shard, id, mode: Mode::Ex },
            _ => Message::Convert { shard, id, op, requested: Mode::Ex, flags, value },
        };

        let mut encoded = Vec::new();
        wire::append(&mut encoded, &message);
        encoded
    }

    /// A random group message.
    fn random_broadcast(random: &mut SeededRandom) -> Vec<u8> {
        let node = NodeId(1 + random.below(4) as u32);
        let number = random.below(3);
        let broadcast = match random.below(5) {
            0 => LockspaceBroadcast::StateRequest { number },
            1 => LockspaceBroadcast::Move { to: node, shards: vec![random.below(9000) as u16; 2] },
            2 => LockspaceBroadcast::LinkBroken { peer: node, since: random.below(1 << 21) },
            3 => LockspaceBroadcast::Leave,
            _ => {
                let members = Vec::new();
                let masters = vec![(node, u16::MAX)];
                LockspaceBroadcast::State { to: node, number, epoch: u64::MAX, tail: 9, members, masters }
            }
        };

        broadcast.encode().split_off(1)
    }

    #[test]
    fn malformed_member_messages_do_not_affect_locks_of_others() {
        each_seed(150, |seed| {
            let mut random = SeededRandom::new(seed);
            let mut input = Vec::new();

            for _ in 0..1 + random.below(12) {
                let to = random.below(4) as u8;
                let bytes = if to == 3 { random_broadcast(&mut random) } else { message(&mut random) };
                input.extend([to, bytes.len() as u8]);
                input.extend(bytes);
            }

            fuzz(&input);
        });
    }
}
