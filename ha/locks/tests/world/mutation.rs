//! Deliberate faults in the environment of the state machines, used to test the checks. None of this is in the product: the
//! mutations alter frames, events, leases and replies in transit.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use ha_cluster::node::group::GroupEvent;
use ha_locks::wire::{self, LockspaceBroadcast, Message};
use ha_locks::{Flags, Mode};

use crate::invariants::Invariant;
use crate::simulation::{Modes, Phase, SimParameters, World, ms};

/// A deliberate fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// The group is told that a failed node is fenced before it is.
    FenceEarly,
    /// Nodes are told that their leases last longer than they do.
    LongLease,
    /// One node misses changes of master.
    DropMove,
    /// Frames are relabeled with the receiver's current epoch.
    RelabelEpoch,
    /// A new master is told a weaker mode than the holder has.
    ReportWeakerMode,
    /// A holder is not told that it was demoted during a conversion.
    DropDemoted,
    /// One node's requests jump to the head of the queue.
    JumpQueue,
    /// The master's replies are dropped during the final phase.
    DropReply,
    /// Completions are delivered to users twice.
    DuplicateCompletion,
    /// Blocking notifications are dropped.
    DropBlocks,
    /// The value block written with an unlock is dropped.
    DropValue,
    /// A new master never learns that it has received all locks.
    DropLocksReported,
    /// The message that names a deadlock victim never reaches the victim's master.
    DropVictim,
    /// Each waiter is reported as waiting for itself.
    SelfWaitEdges,
    /// The NOQUEUE flag is removed from requests to the master.
    StripNoQueue,
    /// Timers never fire, so unused resources are not reclaimed.
    SkipTicks,
    /// For conversions between PR and CW, a new master is told that the requested mode is the granted mode.
    MisreportMiddleConversion,
    /// The random numbers differ between runs.
    UnseededRandom,
}

use Mutation::*;

/// Returns each mutation, the check that must detect it, and parameters that trigger it.
pub fn all() -> Vec<(Mutation, Invariant, SimParameters)> {
    let params = SimParameters { nodes: 3, ..SimParameters::new(0) };
    let crashing = SimParameters { crashes: 4, ..params };
    let greedy = crate::greedy(params);
    let middle = SimParameters { modes: Modes::Middle, resources: 2, ..params };
    let case = |mutation, check, params: SimParameters| {
        (mutation, check, SimParameters { mutation: Some(mutation), ..params })
    };

    vec![
        case(FenceEarly, Invariant::Fenced, SimParameters { partitions: 4, crashes: 2, ..params }),
        case(LongLease, Invariant::Quorum, SimParameters { partitions: 4, ..params }),
        case(DropMove, Invariant::OneMaster, params),
        case(RelabelEpoch, Invariant::ConsistentCopies, SimParameters { flaps: 25, ..params }),
        case(ReportWeakerMode, Invariant::Exclusive, SimParameters { flaps: 6, ..params }),
        case(
            DropDemoted,
            Invariant::ConsistentCopies,
            SimParameters { resources: 2, release_delay: ms(200), ..params },
        ),
        case(
            JumpQueue,
            Invariant::InOrder,
            SimParameters { modes: Modes::Exclusive, resources: 2, release_delay: ms(20), ..params },
        ),
        case(DropReply, Invariant::Progress, params),
        case(DuplicateCompletion, Invariant::ExactlyOnce, params),
        case(DropBlocks, Invariant::BlockerNotified, params),
        case(DropValue, Invariant::Value, params),
        case(DropLocksReported, Invariant::Recovered, crashing),
        case(DropVictim, Invariant::Deadlock, greedy),
        case(SelfWaitEdges, Invariant::Deadlock, greedy),
        case(StripNoQueue, Invariant::NoWait, SimParameters { release_delay: ms(400), ..params }),
        case(SkipTicks, Invariant::NoLeak, params),
        case(MisreportMiddleConversion, Invariant::Middle, SimParameters { flaps: 8, crashes: 3, ..middle }),
        case(UnseededRandom, Invariant::Replay, params),
    ]
}

impl World {
    /// Returns whether the mutation is currently active.
    pub fn is_mutated(&self, mutation: Mutation) -> bool {
        self.active_mutation == Some(mutation)
    }

    pub fn distort_lease(&self, until: Mono) -> Mono {
        if self.is_mutated(LongLease) { until + Duration::from_secs(5) } else { until }
    }

    pub fn distort_random(&mut self) {
        if self.is_mutated(UnseededRandom) {
            self.random = SeededRandom::new(RandomState::new().hash_one(self.random.next_u64()));
        }
    }

    /// Applies the mutation to an event that arrives at a node. Returns `None` to drop the event.
    pub fn distort_event(&mut self, node: usize, event: GroupEvent) -> Option<GroupEvent> {
        if !self.is_mutated(DropMove) || node != 1 {
            return Some(event);
        }

        let moves = |event: &GroupEvent| match event {
            GroupEvent::Message { bytes, .. } => {
                matches!(LockspaceBroadcast::decode(bytes), Some(LockspaceBroadcast::Move { .. }))
            }
            _ => false,
        };

        Some(event).filter(|event| !moves(event))
    }

    /// Applies the mutation to an outgoing frame.
    pub fn distort_frame(&mut self, from: usize, frame: Vec<u8>) -> Vec<u8> {
        if self.active_mutation.is_none() {
            return frame;
        }

        let mut mutated = wire::head(1, wire::epoch(&frame).unwrap());
        for message in wire::messages(&frame) {
            if let Some(message) = self.distort(from, message.unwrap()) {
                wire::append(&mut mutated, &message);
            }
        }
        mutated
    }

    /// Applies the mutation to an incoming frame.
    pub fn distort_epoch(&self, to: usize, frame: &mut [u8]) {
        if let Some(lockspace) = self.nodes[to].lockspace.as_ref().filter(|_| self.is_mutated(RelabelEpoch)) {
            let epoch = lockspace.epoch().max(wire::epoch(frame).unwrap());
            frame[5..wire::HEADER_BYTES].copy_from_slice(&epoch.to_le_bytes());
        }
    }

    fn distort<'a>(&mut self, from: usize, mut message: Message<'a>) -> Option<Message<'a>> {
        let active_mutation = self.active_mutation?;
        match (active_mutation, &mut message) {
            (ReportWeakerMode, Message::Lock { mode: Some(mode), .. }) if *mode != Mode::Nl => {
                *mode = Mode::Cr;
            }
            (DropDemoted, Message::Demoted { .. }) => return None,
            (JumpQueue, Message::Lock { flags, .. }) if from == 1 => *flags = *flags | Flags::HEADQUE,
            (DropReply, Message::Done { .. }) if self.phase == Phase::Drain => return None,
            (DropBlocks, Message::Blocks { .. }) => return None,
            (DropValue, Message::Unlock { value, .. }) => *value = None,
            (DropLocksReported, Message::LocksReported { .. }) => return None,
            (DropVictim, Message::Victim { .. }) => return None,
            (SelfWaitEdges, Message::WaitEdges { edges, .. }) => {
                for wait in edges.iter_mut() {
                    wait.blocker.process = wait.waiter.process;
                }
            }
            (StripNoQueue, Message::Lock { flags, .. }) => *flags = flags.without(Flags::NOQUEUE),
            (
                MisreportMiddleConversion,
                Message::Lock { mode: mode @ Some(Mode::Cw | Mode::Pr), requested, .. },
            ) => {
                *requested = requested.and(*mode);
            }
            _ => {}
        }

        Some(message)
    }
}
