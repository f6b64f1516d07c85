//! Deliberate faults in the environment of the state machines, used to test the checks. None of this is in the product: the
//! mutations alter frames, events, leases and replies in transit.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use ha_node::group::GroupEvent;
use plinth_ha_dlm::wire::{self, LockspaceBroadcast, Message};
use plinth_ha_dlm::{Flags, Mode};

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
    PushIn,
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
    OtherDice,
}

use Mutation::*;

/// Returns each mutation, the check that must detect it, and a plan that triggers it.
pub fn all() -> Vec<(Mutation, Invariant, SimParameters)> {
    let plan = SimParameters { nodes: 3, ..SimParameters::new(0) };
    let deaths = SimParameters { crashes: 4, ..plan };
    let greedy = crate::greedy(plan);
    let middle = SimParameters { modes: Modes::Middle, resources: 2, ..plan };
    let of = |mutation, check, plan: SimParameters| {
        (mutation, check, SimParameters { mutation: Some(mutation), ..plan })
    };
    vec![
        of(FenceEarly, Invariant::Fenced, SimParameters { partitions: 4, crashes: 2, ..plan }),
        of(LongLease, Invariant::Quorum, SimParameters { partitions: 4, ..plan }),
        of(DropMove, Invariant::OneMaster, plan),
        of(RelabelEpoch, Invariant::ConsistentCopies, SimParameters { flaps: 25, ..plan }),
        of(ReportWeakerMode, Invariant::Exclusive, SimParameters { flaps: 6, ..plan }),
        of(
            DropDemoted,
            Invariant::ConsistentCopies,
            SimParameters { resources: 2, release_delay: ms(200), ..plan },
        ),
        of(
            PushIn,
            Invariant::InOrder,
            SimParameters { modes: Modes::Exclusive, resources: 2, release_delay: ms(20), ..plan },
        ),
        of(DropReply, Invariant::Progress, plan),
        of(DuplicateCompletion, Invariant::ExactlyOnce, plan),
        of(DropBlocks, Invariant::BlockerNotified, plan),
        of(DropValue, Invariant::Value, plan),
        of(DropLocksReported, Invariant::Recovered, deaths),
        of(DropVictim, Invariant::Deadlock, greedy),
        of(SelfWaitEdges, Invariant::Deadlock, greedy),
        of(StripNoQueue, Invariant::NoWait, SimParameters { release_delay: ms(400), ..plan }),
        of(SkipTicks, Invariant::NoLeak, plan),
        of(MisreportMiddleConversion, Invariant::Middle, SimParameters { flaps: 8, crashes: 3, ..middle }),
        of(OtherDice, Invariant::Replay, plan),
    ]
}

impl World {
    /// Returns whether the mutation is currently active.
    pub fn does(&self, mutation: Mutation) -> bool {
        self.active_mutation == Some(mutation)
    }

    pub fn distort_lease(&self, until: Mono) -> Mono {
        if self.does(LongLease) { until + Duration::from_secs(5) } else { until }
    }

    pub fn distort_dice(&mut self) {
        if self.does(OtherDice) {
            self.random = SeededRandom::new(RandomState::new().hash_one(self.random.next_u64()));
        }
    }

    /// Applies the mutation to an event that arrives at a node. Returns `None` to drop the event.
    pub fn distort_event(&mut self, node: usize, event: GroupEvent) -> Option<GroupEvent> {
        if !self.does(DropMove) || node != 1 {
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
        let mut other = wire::head(1, wire::epoch(&frame).unwrap());
        for message in wire::messages(&frame) {
            if let Some(message) = self.distort(from, message.unwrap()) {
                wire::append(&mut other, &message);
            }
        }
        other
    }

    /// Applies the mutation to an incoming frame.
    pub fn distort_epoch(&self, to: usize, frame: &mut [u8]) {
        if let Some(lockspace) = self.nodes[to].lockspace.as_ref().filter(|_| self.does(RelabelEpoch)) {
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
            (PushIn, Message::Lock { flags, .. }) if from == 1 => *flags = *flags | Flags::HEADQUE,
            (DropReply, Message::Done { .. }) if self.phase == Phase::Drain => return None,
            (DropBlocks, Message::Blocks { .. }) => return None,
            (DropValue, Message::Unlock { value, .. }) => *value = None,
            (DropLocksReported, Message::LocksReported { .. }) => return None,
            (DropVictim, Message::Victim { .. }) => return None,
            (SelfWaitEdges, Message::WaitEdges { edges: waits, .. }) => {
                waits.iter_mut().for_each(|wait| wait.blocker.process = wait.waiter.process);
            }
            (StripNoQueue, Message::Lock { flags, .. }) => *flags = flags.without(Flags::NOQUEUE),
            (
                MisreportMiddleConversion,
                Message::Lock { mode: mode @ Some(Mode::Cw | Mode::Pr), requested: wanted, .. },
            ) => {
                *wanted = wanted.and(*mode);
            }
            _ => {}
        }
        Some(message)
    }
}
