//! The block layer that passes a device's requests through an I/O gate.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::limits::GATE_WAITING_MAX;

use super::{CHANNEL_IDLE, FENCED, FencedReads, Gate, GateSnapshot, OPEN, STATE_MASK};
use crate::{
    BlockDevice, Channel, ChannelContext, CompletionHandler, CompletionQueue, Features, Geometry, IoError,
    IoErrorKind, Notifiable, Op, Request, ResizeWatcher, SharedDiskInfo,
};

/// A device behind an I/O gate. Several devices can share a gate, whose state then changes for all of them together.
#[derive(Debug)]
pub struct GatedDevice {
    pub(super) below: Arc<dyn BlockDevice>,
    gate: Arc<Gate>,
}

impl GatedDevice {
    /// Puts `below` behind `gate`.
    pub fn new(below: Arc<dyn BlockDevice>, gate: Arc<Gate>) -> Self {
        GatedDevice { below, gate }
    }
}

impl BlockDevice for GatedDevice {
    fn geometry(&self) -> Geometry {
        self.below.geometry()
    }

    fn features(&self) -> Features {
        self.below.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let below = self.below.open(context)?;
        let (id, seen) = self.gate.enter(context.calls.caller());
        let state = Rc::new(ChannelGateState {
            id,
            gate: Arc::clone(&self.gate),
            below,
            completions: context.completions.clone(),
            opened: seen,
            seen: Cell::new(seen),
            open: Cell::new(CLOSED),
            since: Cell::default(),
            before: Cell::default(),
            waiting: RefCell::default(),
            is_idle: Cell::new(false),
        });
        state.sync_with_gate();
        let notifiable = Rc::downgrade(&state);
        context.calls.add(notifiable);
        Ok(Rc::new(GatedChannel(state)))
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.below.refresh()
    }

    fn common(&self) -> Option<SharedDiskInfo> {
        self.below.common()
    }

    fn lost(&self) -> Option<IoError> {
        self.below.lost()
    }

    fn accept_loss(&self) {
        self.below.accept_loss();
    }

    fn put_away(&self, limit: Duration) {
        self.below.put_away(limit);
    }

    fn watch(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.below.watch(watcher);
    }
}

/// A value that the gate's state word never has.
const CLOSED: u64 = u64::MAX;

/// A channel's gate state. Requests in flight hold a reference to it.
struct ChannelGateState {
    id: u64,
    gate: Arc<Gate>,
    below: Rc<dyn Channel>,
    completions: CompletionQueue,
    /// The gate's state when the channel was opened.
    opened: GateSnapshot,
    /// The gate's state at the last check.
    seen: Cell<GateSnapshot>,
    /// The state word for which requests pass without further checks.
    open: Cell<u64>,
    /// The requests in flight that passed after (`since`) and before (`before`) the gate's last transition.
    since: Cell<usize>,
    before: Cell<usize>,
    waiting: RefCell<VecDeque<Request>>,
    /// Whether the channel is idle, so that the gate does not wait for it.
    is_idle: Cell<bool>,
}

struct GatedChannel(Rc<ChannelGateState>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum GateDecision {
    Pass,
    Wait,
    Refuse,
}

impl Channel for GatedChannel {
    fn submit(&self, request: Request) {
        let state = &self.0;
        if state.gate.word() == state.open.get() {
            return state.pass(request);
        }
        state.submit_slow_path(request);
    }

    fn recall(&self, token: u64) {
        let mut waiting = self.0.waiting.borrow_mut();
        if let Some(request) =
            waiting.iter().position(|r| r.last_token() == Some(token)).and_then(|at| waiting.remove(at))
        {
            self.0.completions.push(request, Err(IoErrorKind::Frozen.into()));
        }
    }
}

impl Drop for GatedChannel {
    fn drop(&mut self) {
        for request in self.0.waiting.take() {
            self.0.completions.push(request, Err(IoErrorKind::Gone.into()));
        }
    }
}

impl ChannelGateState {
    /// Catches up with the gate's transitions. Queued requests are handled before new ones.
    fn sync_with_gate(self: &Rc<Self>) {
        if self.is_idle.take() {
            self.gate.resume(self.id);
        }
        let (old, seen) = (self.seen.get(), self.gate.snapshot());
        self.seen.set(seen);
        if seen.transitions != old.transitions {
            self.before.set(self.before.get() + self.since.take());
            if self.before.get() == 0 {
                self.gate.settle(self.id, seen.transitions);
            }
        }
        if self.decision() != GateDecision::Wait {
            // Take the queue, so that it is not borrowed while the device runs.
            for request in self.waiting.take() {
                self.apply_decision(request);
            }
        }
        self.open.set(if self.decision() == GateDecision::Pass { seen.word } else { CLOSED });
    }

    fn decision(&self) -> GateDecision {
        let seen = self.seen.get();
        match seen.word & STATE_MASK {
            _ if seen.fences != self.opened.fences => GateDecision::Refuse,
            _ if self.opened.word & STATE_MASK == FENCED => GateDecision::Refuse,
            OPEN => GateDecision::Pass,
            FENCED => GateDecision::Refuse,
            _ => GateDecision::Wait,
        }
    }

    #[cold]
    fn submit_slow_path(self: &Rc<Self>, request: Request) {
        if self.is_idle.get() || self.gate.word() != self.seen.get().word {
            self.sync_with_gate();
        }
        self.apply_decision(request);
    }

    fn apply_decision(self: &Rc<Self>, request: Request) {
        let reads = matches!(request.op, Op::Read | Op::Map) && self.gate.reads == FencedReads::Served;
        let refused = match self.decision() {
            GateDecision::Pass => return self.pass(request),
            GateDecision::Refuse if reads => return self.pass(request),
            GateDecision::Refuse => IoErrorKind::Fenced,
            GateDecision::Wait => {
                let mut waiting = self.waiting.borrow_mut();
                if waiting.len() < GATE_WAITING_MAX {
                    return waiting.push_back(request);
                }
                IoErrorKind::Frozen
            }
        };
        self.completions.push(request, Err(refused.into()));
    }

    #[inline]
    fn pass(self: &Rc<Self>, mut request: Request) {
        self.since.set(self.since.get() + 1);
        request.push_frame(Rc::clone(self) as Rc<dyn CompletionHandler>, self.seen.get().transitions);
        self.below.submit(request);
    }
}

impl Notifiable for ChannelGateState {
    fn called(self: Rc<Self>) {
        self.sync_with_gate();
    }

    fn rests(&self) {
        if self.since.get() + self.before.get() == 0 && self.waiting.borrow().is_empty() {
            self.open.set(CLOSED);
            self.is_idle.set(true);
            self.gate.settle(self.id, CHANNEL_IDLE);
        }
    }
}

impl CompletionHandler for ChannelGateState {
    fn complete(&self, transitions: u64, request: Request) {
        let now = self.seen.get().transitions;
        if transitions == now {
            self.since.set(self.since.get() - 1);
        } else {
            self.before.set(self.before.get() - 1);
            if self.before.get() == 0 {
                self.gate.settle(self.id, now);
            }
        }
        let result = request.result;
        request.complete(result);
    }
}

impl Drop for ChannelGateState {
    fn drop(&mut self) {
        self.gate.leave(self.id);
    }
}
