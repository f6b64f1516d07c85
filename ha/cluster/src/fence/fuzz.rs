//! A fuzz target for tests/fuzz: a member that has the cluster key and sends arbitrary fencing messages.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::{Epoch, Incarnation, Mono, NODES_MAX, NodeId, ViewId};
use ha_conf::{ClusterConf, ClusterNode, Method, MethodDevice, Parameters};

use crate::fence::state::{FenceBroadcast, HISTORY_MAX};
use crate::fence::{Cx, Fence, FenceOutput, Member, MemberStanding, View};

const FAULTY_NODE: NodeId = NodeId(3);
/// The maximum number of outputs from one input. More indicates an endless loop.
const OUTPUTS_MAX: usize = 20_000;

/// Three nodes, each with storage fencing followed by power fencing.
fn conf() -> ClusterConf {
    let agent = |name: &str| Parameters::from([("agent".to_owned(), name.to_owned())]);
    let method = |name: &str, device: &str| Method {
        name: name.into(),
        devices: vec![MethodDevice { name: device.into(), parameters: Parameters::new() }],
    };

    let node = |id: u32| ClusterNode {
        methods: vec![method("storage", "san"), method("power", "apc")],
        ..ClusterNode::new(id, &format!("web{id}"))
    };

    ClusterConf {
        name: "fuzz".into(),
        version: 1,
        nodes: (1..=3).map(node).collect(),
        devices: BTreeMap::from([
            ("san".to_owned(), agent("fence_plinth")),
            ("apc".to_owned(), agent("fence_apc")),
        ]),
        ..ClusterConf::default()
    }
}

struct World {
    cx: Cx,
    honest: [Fence; 2],
    /// Undelivered broadcasts in total order.
    broadcasts: VecDeque<(NodeId, Vec<u8>)>,
    /// Whether devices currently succeed.
    devices_succeed: bool,
    /// Whether the faulty member supplied a joining node's state, which that node has no way to verify.
    has_untrusted_state: bool,
}

impl World {
    /// Creates a view of three nodes. With `has_late_joiner`, the second node joins after the others have synchronized.
    fn new(has_late_joiner: bool) -> World {
        let cx = Cx { now: Mono::from_nanos(1_000_000_000), unix: 1_700_000_000 };
        let honest = [1, 2].map(|id| Fence::new(cx, NodeId(id), &conf()));
        let mut world = World {
            cx,
            honest,
            broadcasts: VecDeque::new(),
            devices_succeed: true,
            has_untrusted_state: false,
        };

        let standing = |id: u32, epoch| match (has_late_joiner, id, epoch) {
            (false, ..) | (true, _, 1) | (true, 2, _) => MemberStanding::Fresh,
            _ => MemberStanding::Continuing,
        };

        for epoch in 1..=1 + u64::from(has_late_joiner) {
            let ids = (1..=3).filter(|&id| !has_late_joiner || epoch == 2 || id != 2);
            let member =
                |id| Member { id: NodeId(id), incarnation: Incarnation(1), standing: standing(id, epoch) };
            let members: Vec<Member> = ids.map(member).collect();
            let all: Vec<NodeId> = members.iter().map(|m| m.id).collect();
            let left = Vec::new();

            let left_cleanly = Vec::new();
            let id = ViewId { epoch: Epoch(epoch), proposer: 1 };
            let view = View { id, quorate: true, members, left, left_cleanly };

            for fence in world.honest.iter_mut().filter(|f| all.contains(&f.agreement().me())) {
                fence.view(cx, view.clone());
                fence.group(cx, &all);
            }

            if epoch == 1 {
                let hello = FenceBroadcast::Hello {
                    epoch: Epoch(1),
                    incarnation: Incarnation(1),
                    failed: Vec::new(),
                };
                world.broadcasts.push_back((FAULTY_NODE, hello.encode()));
            }

            // The state that a joining node receives comes from the fuzz input.
            if !has_late_joiner || epoch == 1 {
                world.run_until_idle();
            }
        }

        world
    }

    /// Delivers broadcasts and device results until no node has any output.
    fn run_until_idle(&mut self) -> usize {
        let mut count = 0;
        loop {
            let before = count;
            for n in 0..self.honest.len() {
                while let Some(output) = self.honest[n].poll_output() {
                    count += 1;
                    assert!(count < OUTPUTS_MAX, "endless output loop: {output:?}");

                    match output {
                        FenceOutput::Broadcast(bytes) => {
                            self.broadcasts.push_back((self.honest[n].agreement().me(), bytes));
                        }
                        FenceOutput::Run { id, .. } => {
                            let result = if self.devices_succeed {
                                Ok(())
                            } else {
                                Err("the device failed".to_owned())
                            };
                            self.honest[n].device_done(self.cx, id, result);
                        }
                        _ => {}
                    }
                }
            }

            while let Some((from, bytes)) = self.broadcasts.pop_front() {
                for fence in self.honest.iter_mut().filter(|f| f.agreement().view().is_some()) {
                    let lacked_state = fence.agreement().shared().is_none();
                    fence.delivered(self.cx, from, &bytes);

                    let is_state =
                        matches!(FenceBroadcast::decode(&bytes), Some(FenceBroadcast::State { .. }));
                    self.has_untrusted_state |= from == FAULTY_NODE
                        && is_state
                        && lacked_state
                        && fence.agreement().shared().is_some();
                }
            }

            if count == before {
                return count;
            }
        }
    }

    fn check(&self) {
        let [one, two] = &self.honest;
        if let (Some(a), Some(b), false) =
            (one.agreement().shared(), two.agreement().shared(), self.has_untrusted_state)
        {
            assert_eq!(a, b, "the members disagree on the shared state");
        }

        for fence in &self.honest {
            let Some(shared) = fence.agreement().shared() else { continue };
            let sizes = [
                shared.members.len(),
                shared.victims.len(),
                shared.powered_off.len(),
                shared.ever_joined.len(),
            ];

            assert!(
                sizes.iter().all(|&n| n <= 2 * NODES_MAX),
                "the shared state grows without bound: {sizes:?}"
            );
            assert!(shared.history.len() <= HISTORY_MAX && fence.job_count() <= 2 * NODES_MAX);
        }
    }
}

/// Interprets `input` as events, each with a type byte and a two-byte length. Nothing may panic or grow without bound. An invalid
/// message must change nothing, and a valid one must make the same change on all members. The members may disagree only if the faulty
/// member supplied a joining node's state.
///
/// | byte | event |
/// |---|---|
/// | 0, 1 | the faulty member broadcasts the next `length` bytes |
/// | 2 | `length` milliseconds pass |
/// | 3 | devices start to succeed or fail |
///
/// If the first byte is odd, one node has just joined and has no state.
pub fn fuzz(input: &[u8]) {
    let Some((first, mut rest)) = input.split_first() else { return };
    let mut world = World::new(first % 2 == 1);
    world.check();

    while let Some(([kind, low, high], after)) = rest.split_first_chunk::<3>() {
        let len = usize::from(u16::from_le_bytes([*low, *high]));
        rest = after;

        match kind % 4 {
            0 | 1 => {
                let (bytes, after) = after.split_at(len.min(after.len()));
                rest = after;

                let message = FenceBroadcast::decode(bytes);
                if let Some(message) = &message {
                    assert_eq!(
                        FenceBroadcast::decode(&message.encode()).as_ref(),
                        Some(message),
                        "the message must survive a round trip"
                    );
                }

                if message.is_none() {
                    // First let the work finish that would happen anyway.
                    world.run_until_idle();
                }

                let before = [0, 1].map(|n: usize| world.honest[n].agreement().shared().cloned());
                world.broadcasts.push_back((FAULTY_NODE, bytes.to_vec()));
                world.run_until_idle();

                let after = [0, 1].map(|n: usize| world.honest[n].agreement().shared().cloned());
                assert!(message.is_some() || before == after, "an invalid message changed the shared state");
            }
            2 => {
                world.cx.now = world.cx.now + Duration::from_millis(len as u64);
                let cx = world.cx;

                for f in world.honest.iter_mut() {
                    f.tick(cx);
                }

                world.run_until_idle();
            }
            _ => world.devices_succeed = low % 2 == 1,
        }

        world.check();
    }
}

#[cfg(test)]
mod tests {
    use base::{Entropy, random::SeededRandom};

    use super::*;
    use crate::fence::state::{AgreedFenceState, MemberIncarnation};
    use crate::fence::{FenceProof, FenceRecord};

    fn sample_messages() -> Vec<FenceBroadcast> {
        let member_incarnation = |n| MemberIncarnation { incarnation: Incarnation(n), since: Epoch(1) };
        let node = NodeId(2);
        let epoch = Epoch(1);

        let record = FenceRecord {
            node,
            master: FAULTY_NODE,
            unix: 9,
            proof: FenceProof::Devices,
            by: "web3, storage (san)".into(),
            success: true,
            error: None,
            took_ms: 7,
        };

        let hello =
            FenceBroadcast::Hello { epoch: Epoch(2), incarnation: Incarnation(1), failed: Vec::new() };
        vec![
            hello,
            FenceBroadcast::State {
                epoch: Epoch(2),
                to: node,
                shared: Box::new(AgreedFenceState::default()),
            },
            FenceBroadcast::Lost {
                epoch,
                incarnations: vec![(node, member_incarnation(1), false)],
                race: true,
            },
            FenceBroadcast::NeverJoined(vec![NodeId(7)]),
            FenceBroadcast::Claim { node, member_incarnation: Some(member_incarnation(1)) },
            FenceBroadcast::Failed {
                member_incarnation: Some(member_incarnation(1)),
                record: record.clone(),
            },
            FenceBroadcast::Done {
                member_incarnation: Some(member_incarnation(1)),
                record,
                power_on: Some("power".into()),
            },
            FenceBroadcast::PowerOn(node),
            FenceBroadcast::PoweredOn(node),
            FenceBroadcast::Request { node, member_incarnation: member_incarnation(1) },
            FenceBroadcast::Usable(member_incarnation(1)),
            FenceBroadcast::Leave(member_incarnation(1)),
            FenceBroadcast::PoweredOff { node, method: "power".into() },
            FenceBroadcast::Disks { node, disks: [1, u64::MAX].into() },
        ]
    }

    #[test]
    fn mutated_member_messages_do_not_panic() {
        let mut random = SeededRandom::new(7);
        let sample_messages: Vec<Vec<u8>> = sample_messages().iter().map(FenceBroadcast::encode).collect();

        for round in 0..1000_u64 {
            let mut input = vec![round as u8];
            for _ in 0..12 {
                let mut bytes = sample_messages[random.below(sample_messages.len() as u64) as usize].clone();
                for _ in 0..random.below(3) {
                    let at = random.below(bytes.len() as u64) as usize;
                    bytes[at] = random.below(if round % 4 < 2 { 6 } else { 256 }) as u8;
                }

                input.push(0);
                input.extend((bytes.len() as u16).to_le_bytes());
                input.extend(bytes);

                if random.below(3) == 0 {
                    input.extend([
                        2 + random.below(2) as u8,
                        random.below(256) as u8,
                        random.below(40) as u8,
                    ]);
                }
            }

            fuzz(&input);
        }
    }
}
