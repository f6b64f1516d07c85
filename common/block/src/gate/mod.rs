//! The I/O gate in front of storage that a cluster shares: a LUN, a replica or a volume. A gate is open at an epoch, frozen or
//! fenced. Only the cluster changes its state, and the [`GatedDevice`] layer enforces it.
//!
//! ```text
//!   cluster ── Gate::set ──▶ ┌ Gate ┐ ◀── one load per request ── channels of GatedDevice, on any thread ──▶ device
//!           ◀─ when_drained ─┘      └──── notifies them ──▶ they release or reject waiting requests, and report
//!                                                           when all requests that passed earlier have completed
//! ```
//!
//! Invariants: the epoch never decreases. A channel opened before or during a fence is rejected forever, even after the gate
//! reopens, because it belongs to a fenced incarnation. A transition has drained once all requests that passed before it have
//! completed. Only then may the cluster rely on the new state.

mod device;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

pub use device::GatedDevice;

use crate::ChannelNotifier;

/// The state of an I/O gate, which decides what happens to requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GateState {
    /// Requests pass.
    Open {
        /// The membership epoch that opened it.
        epoch: u64,
    },
    /// Requests wait.
    Frozen {
        /// The membership epoch that froze it.
        epoch: u64,
    },
    /// Requests are rejected.
    Fenced {
        /// The membership epoch that fenced it.
        epoch: u64,
    },
}

/// The policy for reads while the gate is fenced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FencedReads {
    /// Reads are rejected, like writes.
    #[default]
    Refused,
    /// Reads pass, and may return stale data.
    Served,
}

/// An I/O gate, which lets requests pass, queues them or rejects them, according to the cluster's state.
#[derive(Debug, Default)]
pub struct Gate {
    /// The state in the two low bits, the epoch above them.
    packed_state: AtomicU64,
    reads: FencedReads,
    transitions: Mutex<GateTransitions>,
}

const OPEN: u64 = 0;
const FROZEN: u64 = 1;
const FENCED: u64 = 2;
const STATE_MASK: u64 = 3;

/// The bookkeeping for gate transitions, which the fast path does not access.
#[derive(Default)]
struct GateTransitions {
    count: u64,
    /// The number of transitions to the fenced state.
    fence_count: u64,
    registered_channels: Vec<RegisteredChannel>,
    last_id: u64,
    /// The callbacks that wait for a transition to drain, with the transition's number.
    waiting: Vec<(u64, TransitionCallback)>,
}

type TransitionCallback = Box<dyn FnOnce() + Send>;

/// A channel through the gate.
struct RegisteredChannel {
    id: u64,
    notifier: ChannelNotifier,
    /// The last transition that has drained on this channel. While the channel is idle, all transitions count as drained.
    drained_transition: u64,
}

/// Marks an idle channel: it has no request in flight, and checks the gate before it passes the next one.
const CHANNEL_IDLE: u64 = u64::MAX;

impl fmt::Debug for GateTransitions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GateTransitions({}, {} channels)", self.count, self.registered_channels.len())
    }
}

impl GateTransitions {
    fn is_drained(&self, count: u64) -> bool {
        self.registered_channels.iter().all(|channel| channel.drained_transition >= count)
    }

    /// Removes and returns the callbacks whose transitions have drained.
    fn take_ready_callbacks(&mut self) -> Vec<TransitionCallback> {
        let drained = self
            .registered_channels
            .iter()
            .map(|channel| channel.drained_transition)
            .min()
            .unwrap_or(u64::MAX);

        let (ready, waiting) =
            std::mem::take(&mut self.waiting).into_iter().partition(|(count, _)| *count <= drained);
        self.waiting = waiting;

        ready.into_iter().map(|(_, done): (u64, TransitionCallback)| done).collect()
    }
}

/// A channel's snapshot of the gate's state.
#[derive(Clone, Copy, Debug)]
struct GateSnapshot {
    packed_state: u64,
    transitions: u64,
    fence_count: u64,
}

impl Gate {
    /// Creates a gate that is open at epoch 0.
    pub fn new(reads: FencedReads) -> Self {
        Gate { reads, ..Gate::default() }
    }

    /// Whether a request may pass now. Costs one atomic load.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.packed_state() & STATE_MASK == OPEN
    }

    /// Returns the current state.
    pub fn state(&self) -> GateState {
        let packed = self.packed_state();
        let epoch = packed >> 2;

        match packed & STATE_MASK {
            OPEN => GateState::Open { epoch },
            FROZEN => GateState::Frozen { epoch },
            _ => GateState::Fenced { epoch },
        }
    }

    /// Changes the gate's state. Returns false and changes nothing if `to` has an older epoch. Lifting a fence also requires a newer
    /// epoch than the fence's.
    #[must_use]
    pub fn set(&self, to: GateState) -> bool {
        let (epoch, state) = match to {
            GateState::Open { epoch } => (epoch, OPEN),
            GateState::Frozen { epoch } => (epoch, FROZEN),
            GateState::Fenced { epoch } => (epoch, FENCED),
        };

        let mut transitions = self.transitions();
        let old = self.packed_state();
        let packed = epoch << 2 | state;
        if packed == old {
            return true;
        }
        if epoch < old >> 2 || (epoch == old >> 2 && old & STATE_MASK == FENCED) {
            return false;
        }

        self.packed_state.store(packed, Ordering::Release);
        transitions.count += 1;
        transitions.fence_count += u64::from(state == FENCED);

        let notifiers: Vec<ChannelNotifier> =
            transitions.registered_channels.iter().map(|channel| channel.notifier.clone()).collect();
        drop(transitions);
        notifiers.iter().for_each(ChannelNotifier::notify);
        true
    }

    /// Calls `done` once all requests that passed before the gate's last transition have completed. `done` runs either immediately, or
    /// on the thread that completes the last such request.
    pub fn when_drained(&self, done: impl FnOnce() + Send + 'static) {
        let mut transitions = self.transitions();
        let count = transitions.count;
        if transitions.is_drained(count) {
            drop(transitions);
            return done();
        }

        transitions.waiting.push((count, Box::new(done)));
    }

    #[inline]
    fn packed_state(&self) -> u64 {
        self.packed_state.load(Ordering::Acquire)
    }

    fn transitions(&self) -> MutexGuard<'_, GateTransitions> {
        base::lock(&self.transitions)
    }

    /// How often the gate has been fenced.
    pub fn fence_count(&self) -> u64 {
        self.transitions().fence_count
    }

    fn snapshot(&self) -> GateSnapshot {
        let transitions = self.transitions();
        GateSnapshot {
            packed_state: self.packed_state(),
            transitions: transitions.count,
            fence_count: transitions.fence_count,
        }
    }

    /// Registers a channel that `notifier` notifies. Returns its ID and the gate's current state.
    fn register_channel(&self, notifier: ChannelNotifier) -> (u64, GateSnapshot) {
        let mut transitions = self.transitions();
        transitions.last_id += 1;

        let id = transitions.last_id;
        let drained = transitions.count;
        transitions.registered_channels.push(RegisteredChannel { id, notifier, drained_transition: drained });

        (
            id,
            GateSnapshot {
                packed_state: self.packed_state(),
                transitions: transitions.count,
                fence_count: transitions.fence_count,
            },
        )
    }

    /// Records that channel `id` has no request in flight from before transition `count`.
    fn mark_drained(&self, id: u64, count: u64) {
        let mut transitions = self.transitions();
        if let Some(channel) = transitions.registered_channels.iter_mut().find(|channel| channel.id == id) {
            channel.drained_transition = channel.drained_transition.max(count);
        }

        let ready = transitions.take_ready_callbacks();
        drop(transitions);

        for done in ready {
            done();
        }
    }

    /// Marks channel `id` as active again. From now on, it obeys the gate's current state.
    fn resume(&self, id: u64) {
        let mut transitions = self.transitions();
        let count = transitions.count;

        if let Some(channel) = transitions.registered_channels.iter_mut().find(|channel| channel.id == id) {
            channel.drained_transition = count;
        }
    }

    /// Unregisters channel `id`, which has no requests left in flight.
    fn unregister_channel(&self, id: u64) {
        let mut transitions = self.transitions();
        transitions.registered_channels.retain(|channel| channel.id != id);

        let ready = transitions.take_ready_callbacks();
        drop(transitions);

        for done in ready {
            done();
        }
    }
}
