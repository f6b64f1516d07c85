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
    LoseMove,
    /// Frames are relabeled with the receiver's current epoch.
    OldAsNew,
    /// A new master is told a weaker mode than the holder has.
    TellLess,
    /// A holder is not told that it was demoted during a conversion.
    LoseDemoted,
    /// One node's requests jump to the head of the queue.
    PushIn,
    /// The master's replies are dropped during the final phase.
    LoseAnswer,
    /// Completions are delivered to users twice.
    AnswerTwice,
    /// Blocking notifications are dropped.
    LoseBlocks,
    /// The value block written with an unlock is dropped.
    LoseValue,
    /// A new master never learns that it has received all locks.
    LoseTold,
    /// The message that names a deadlock victim never reaches the victim's master.
    LoseVictim,
    /// Each waiter is reported as waiting for itself.
    WrongWaits,
    /// The NOQUEUE flag is removed from requests to the master.
    ForgetNoQueue,
    /// Timers never fire, so unused resources are not reclaimed.
    SkipTicks,
    /// For conversions between PR and CW, a new master is told that the requested mode is the granted mode.
    ForgetMiddle,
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
        of(FenceEarly, Invariant::Fenced, SimParameters { cuts: 4, crashes: 2, ..plan }),
        of(LongLease, Invariant::Quorum, SimParameters { cuts: 4, ..plan }),
        of(LoseMove, Invariant::OneMaster, plan),
        of(OldAsNew, Invariant::Agree, SimParameters { flaps: 25, ..plan }),
        of(TellLess, Invariant::Exclusive, SimParameters { flaps: 6, ..plan }),
        of(LoseDemoted, Invariant::Agree, SimParameters { resources: 2, keeps: ms(200), ..plan }),
        of(
            PushIn,
            Invariant::InOrder,
            SimParameters { modes: Modes::Exclusive, resources: 2, keeps: ms(20), ..plan },
        ),
        of(LoseAnswer, Invariant::AtRest, plan),
        of(AnswerTwice, Invariant::Once, plan),
        of(LoseBlocks, Invariant::Told, plan),
        of(LoseValue, Invariant::Value, plan),
        of(LoseTold, Invariant::Recovered, deaths),
        of(LoseVictim, Invariant::Deadlock, greedy),
        of(WrongWaits, Invariant::Deadlock, greedy),
        of(ForgetNoQueue, Invariant::NoWait, SimParameters { keeps: ms(400), ..plan }),
        of(SkipTicks, Invariant::NoLeak, plan),
        of(ForgetMiddle, Invariant::Middle, SimParameters { flaps: 8, crashes: 3, ..middle }),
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
        if !self.does(LoseMove) || node != 1 {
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
        if let Some(machine) = self.nodes[to].machine.as_ref().filter(|_| self.does(OldAsNew)) {
            let epoch = machine.epoch().max(wire::epoch(frame).unwrap());
            frame[5..wire::HEADER_BYTES].copy_from_slice(&epoch.to_le_bytes());
        }
    }

    fn distort<'a>(&mut self, from: usize, mut message: Message<'a>) -> Option<Message<'a>> {
        let active_mutation = self.active_mutation?;
        match (active_mutation, &mut message) {
            (TellLess, Message::Lock { mode: Some(mode), .. }) if *mode != Mode::Nl => *mode = Mode::Cr,
            (LoseDemoted, Message::Demoted { .. }) => return None,
            (PushIn, Message::Lock { flags, .. }) if from == 1 => *flags = *flags | Flags::HEADQUE,
            (LoseAnswer, Message::Done { .. }) if self.phase == Phase::Drain => return None,
            (LoseBlocks, Message::Blocks { .. }) => return None,
            (LoseValue, Message::Unlock { value, .. }) => *value = None,
            (LoseTold, Message::Told { .. }) => return None,
            (LoseVictim, Message::Victim { .. }) => return None,
            (WrongWaits, Message::Waits { waits, .. }) => {
                waits.iter_mut().for_each(|wait| wait.holds.process = wait.waits.process);
            }
            (ForgetNoQueue, Message::Lock { flags, .. }) => *flags = flags.without(Flags::NOQUEUE),
            (ForgetMiddle, Message::Lock { mode: mode @ Some(Mode::Cw | Mode::Pr), wanted, .. }) => {
                *wanted = wanted.and(*mode);
            }
            _ => {}
        }
        Some(message)
    }
}
