//! The block layer that passes a device's requests through an I/O gate.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::limits::GATE_WAITING_MAX;

use super::{CHANNEL_IDLE, FENCED, FencedReads, Gate, GateSnapshot, OPEN, STATE_MASK};
use crate::{
    BlockDevice, Channel, ChannelContext, CompletionHandler, CompletionQueue, FastRead, Features, Geometry,
    IoError, IoErrorKind, Notifiable, Op, Request, ResizeWatcher, ShareId, SharedDiskInfo,
};

/// A device behind an I/O gate. Several devices can share a gate, whose state then changes for all of them together.
#[derive(Debug)]
pub struct GatedDevice {
    pub(super) lower: Arc<dyn BlockDevice>,
    gate: Arc<Gate>,
}

impl GatedDevice {
    /// Puts `lower` behind `gate`.
    pub fn new(lower: Arc<dyn BlockDevice>, gate: Arc<Gate>) -> Self {
        GatedDevice { lower, gate }
    }
}

impl BlockDevice for GatedDevice {
    fn geometry(&self) -> Geometry {
        self.lower.geometry()
    }

    fn features(&self) -> Features {
        self.lower.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let lower = self.lower.open(context)?;
        let (id, snapshot) = self.gate.register_channel(context.notifications.notifier());
        let state = Rc::new(ChannelGateState {
            id,
            gate: Arc::clone(&self.gate),
            lower,
            completions: context.completions.clone(),
            snapshot_at_open: snapshot,
            last_seen: Cell::new(snapshot),
            fast_path_state: Cell::new(CLOSED),
            in_flight_current: Cell::default(),
            in_flight_earlier: Cell::default(),
            waiting: RefCell::default(),
            is_idle: Cell::new(false),
        });

        state.sync_with_gate();
        let notifiable = Rc::downgrade(&state);
        context.notifications.add(notifiable);

        Ok(Rc::new(GatedChannel(state)))
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.lower.refresh()
    }

    fn common(&self) -> Option<SharedDiskInfo> {
        self.lower.common()
    }

    fn share_id(&self) -> Option<ShareId> {
        self.lower.share_id()
    }

    fn flush_and_release(&self, timeout: Duration) {
        self.lower.flush_and_release(timeout);
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.lower.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.lower)]
    }
}

/// A value for `fast_path_state` that disables the fast path. It never matches the gate's packed state.
const CLOSED: u64 = u64::MAX;

/// A channel's gate state. Requests in flight hold a reference to it.
struct ChannelGateState {
    id: u64,
    gate: Arc<Gate>,
    lower: Rc<dyn Channel>,
    completions: CompletionQueue,
    /// The gate's state when the channel was opened.
    snapshot_at_open: GateSnapshot,
    /// The gate's state at the last check.
    last_seen: Cell<GateSnapshot>,
    /// While the gate's packed state has this value, requests pass without further checks.
    fast_path_state: Cell<u64>,
    /// The number of requests in flight that passed after the gate's last transition.
    in_flight_current: Cell<usize>,
    /// The number of requests in flight that passed before the gate's last transition.
    in_flight_earlier: Cell<usize>,
    waiting: RefCell<VecDeque<Request>>,
    /// Whether the channel is idle, so that the gate does not wait for it.
    is_idle: Cell<bool>,
}

struct GatedChannel(Rc<ChannelGateState>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum GateDecision {
    Pass,
    Wait,
    Reject,
}

impl Channel for GatedChannel {
    /// A drain waits for this thread, so it covers the read. It would not cover lent pages.
    fn read_now(&self, offset: u64, len: u32, _: bool) -> Option<FastRead> {
        (self.0.gate.packed_state() == self.0.fast_path_state.get())
            .then(|| self.0.lower.read_now(offset, len, false))?
    }

    fn submit(&self, request: Request) {
        let state = &self.0;
        if state.gate.packed_state() == state.fast_path_state.get() {
            return state.forward(request);
        }

        state.submit_slow_path(request);
    }

    fn cancel(&self, token: u64) {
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

        let old = self.last_seen.get();
        let snapshot = self.gate.snapshot();
        self.last_seen.set(snapshot);

        if snapshot.transitions != old.transitions {
            self.in_flight_earlier.set(self.in_flight_earlier.get() + self.in_flight_current.take());
            if self.in_flight_earlier.get() == 0 {
                self.gate.mark_drained(self.id, snapshot.transitions);
            }
        }

        if self.decision() != GateDecision::Wait {
            // Take the queue, so that it is not borrowed while the device runs.
            for request in self.waiting.take() {
                self.apply_decision(request);
            }
        }

        self.fast_path_state.set(if self.decision() == GateDecision::Pass {
            snapshot.packed_state
        } else {
            CLOSED
        });
    }

    fn decision(&self) -> GateDecision {
        let snapshot = self.last_seen.get();
        match snapshot.packed_state & STATE_MASK {
            _ if snapshot.fence_count != self.snapshot_at_open.fence_count => GateDecision::Reject,
            _ if self.snapshot_at_open.packed_state & STATE_MASK == FENCED => GateDecision::Reject,
            OPEN => GateDecision::Pass,
            FENCED => GateDecision::Reject,
            _ => GateDecision::Wait,
        }
    }

    #[cold]
    fn submit_slow_path(self: &Rc<Self>, request: Request) {
        if self.is_idle.get() || self.gate.packed_state() != self.last_seen.get().packed_state {
            self.sync_with_gate();
        }
        self.apply_decision(request);
    }

    fn apply_decision(self: &Rc<Self>, request: Request) {
        let is_permitted_read =
            matches!(request.op, Op::Read | Op::Map) && self.gate.reads == FencedReads::Served;
        let error_kind = match self.decision() {
            GateDecision::Pass => return self.forward(request),
            GateDecision::Reject if is_permitted_read => return self.forward(request),
            GateDecision::Reject => IoErrorKind::Fenced,
            GateDecision::Wait => {
                let mut waiting = self.waiting.borrow_mut();
                if waiting.len() < GATE_WAITING_MAX {
                    return waiting.push_back(request);
                }

                IoErrorKind::Frozen
            }
        };

        self.completions.push(request, Err(error_kind.into()));
    }

    #[inline]
    fn forward(self: &Rc<Self>, mut request: Request) {
        self.in_flight_current.set(self.in_flight_current.get() + 1);
        request.push_frame(Rc::clone(self) as Rc<dyn CompletionHandler>, self.last_seen.get().transitions);
        self.lower.submit(request);
    }
}

impl Notifiable for ChannelGateState {
    fn on_notify(self: Rc<Self>) {
        self.sync_with_gate();
    }

    fn on_pause(&self) {
        if self.in_flight_current.get() + self.in_flight_earlier.get() == 0
            && self.waiting.borrow().is_empty()
        {
            self.fast_path_state.set(CLOSED);
            self.is_idle.set(true);
            self.gate.mark_drained(self.id, CHANNEL_IDLE);
        }
    }
}

impl CompletionHandler for ChannelGateState {
    fn complete(&self, transitions: u64, request: Request) {
        let now = self.last_seen.get().transitions;
        if transitions == now {
            self.in_flight_current.set(self.in_flight_current.get() - 1);
        } else {
            self.in_flight_earlier.set(self.in_flight_earlier.get() - 1);
            if self.in_flight_earlier.get() == 0 {
                self.gate.mark_drained(self.id, now);
            }
        }

        let result = request.result;
        request.complete(result);
    }
}

impl Drop for ChannelGateState {
    fn drop(&mut self) {
        self.gate.unregister_channel(self.id);
    }
}
