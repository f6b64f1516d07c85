//! The side of each [`crate::locks::session::Session`] that runs on the lock manager's thread.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Weak};

use base::{Mono, NodeId, NodeIncarnation};
use ha_cluster::node::group::GroupEvent;
use ha_locks::{
    Completion, Flags, LockEvent, LockId, LockRefusal, LockReply, LockRequest, Lockspace, Mode, ResourceName,
    VALUE_BYTES,
};

use super::Driver;
use crate::locks::cluster::GroupMember;
use crate::locks::error::{LockFailure, LockManagerError};

/// The number of token bits that belong to the caller. The higher bits identify the session, and are 0 in the driver's own
/// tokens.
const TOKEN_BITS: u32 = 48;

/// The greatest token.
pub const TOKEN_MAX: u64 = (1 << TOKEN_BITS) - 1;

/// The first byte of a session's group messages. The lock manager's own messages never start with it.
const SESSION_MESSAGE_TAG: u8 = 0xff;

/// The maximum number of sessions per node.
const SESSIONS_MAX: usize = 1024;

/// Exempts session locks from deadlock detection. The daemon does many things concurrently, so waiting for one lock while holding
/// another is not a deadlock.
const NO_DEADLOCK_DETECTION: Flags = Flags::NODLCKWT.with(Flags::NODLCKBLK);

/// A session's request. The token is returned with the result, and must not exceed [`TOKEN_MAX`].
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the fields are those of `ha_dlm::Lockspace`")]
pub enum LockSessionRequest {
    /// Requests a new lock.
    Lock { name: ResourceName, mode: Mode, flags: Flags, token: u64 },
    /// Converts a lock to another mode.
    Convert { lock: LockId, mode: Mode, flags: Flags, token: u64, value: Option<[u8; VALUE_BYTES]> },
    /// Releases a lock.
    Unlock { lock: LockId, flags: Flags, token: u64, value: Option<[u8; VALUE_BYTES]> },
    /// Cancels a lock's pending request, which completes as cancelled or with its normal result. The cancellation has no event of
    /// its own.
    Cancel { lock: LockId },
}

/// An event for a session. Each [`LockSessionRequest`] with a token completes exactly once, as [`LockSessionEvent::Done`] or [`LockSessionEvent::Refused`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are those of `ha_dlm::LockEvent`")]
pub enum LockSessionEvent {
    /// A new lock must wait. Its ID can be used to cancel the request.
    Pending { lock: LockId, token: u64 },
    /// A request has completed.
    Done(Completion),
    /// A request was not accepted.
    Refused { token: u64, reason: LockRefusal },
    /// This lock blocks another request for `mode`.
    Blocks { lock: LockId, token: u64, mode: Mode },
    /// These nodes have failed and are not fenced yet. If such nodes exist when a session opens, this is the session's first event. It
    /// precedes any reply that depends on their failure.
    AwaitingFence(Vec<NodeId>),
    /// A node has left or was fenced. This event is delivered before any lock that the node held is granted to another holder.
    Fenced(NodeId),
    /// A broadcast from a session of that node. If the sender receives its own broadcast and then releases a lock, the broadcast
    /// is delivered before the next grant of that lock.
    Broadcast(NodeId, Vec<u8>),
    /// The session has lost all of its locks, and cannot acquire new ones. Other nodes can acquire the lost locks once the session is
    /// dropped.
    Lost,
}

/// Receives a batch of events, and appends any requests that follow from them.
type Callback = Box<dyn FnMut(&[LockSessionEvent], &mut Vec<LockSessionRequest>) + Send>;

/// The driver's state for a session.
struct OpenSession {
    lockspace: String,
    is_lost: bool,
    dependent_guard: Weak<AtomicBool>,
    callback: Callback,
    pending_events: Vec<LockSessionEvent>,
    /// The requests that the callback has made.
    callback_requests: Vec<LockSessionRequest>,
    /// The callers that wait for the result of `try_lock`, by token.
    try_lock_waiters: HashMap<u64, SyncSender<Result<Completion, LockRefusal>>>,
}

#[derive(Default)]
pub(crate) struct Sessions {
    all: BTreeMap<u16, OpenSession>,
    last_number: u16,
}

impl OpenSession {
    fn complete_request(&mut self, token: u64, result: Result<Completion, LockRefusal>) {
        let result = result.map(|done| Completion { token, ..done });
        let is_delivered = !self.try_lock_waiters.is_empty()
            && self.try_lock_waiters.remove(&token).is_some_and(|sender| sender.try_send(result).is_ok());
        if !is_delivered {
            self.pending_events.push(result.map_or_else(
                |refusal| LockSessionEvent::Refused { token, reason: refusal },
                LockSessionEvent::Done,
            ));
        }
    }
}

impl Sessions {
    /// Sends the result of the request with `token` to `waiter` instead of the callback. `None` restores the callback.
    pub fn set_waiter(
        &mut self,
        number: u16,
        token: u64,
        waiter: Option<SyncSender<Result<Completion, LockRefusal>>>,
    ) {
        if let Some(open) = self.all.get_mut(&number) {
            open.try_lock_waiters.remove(&token);
            open.try_lock_waiters.extend(waiter.map(|waiter| (token, waiter)));
        }
    }

    /// Routes an event to its session. Returns the event if it belongs to no session.
    pub fn route_event(&mut self, event: LockEvent) -> Option<LockEvent> {
        let token = match &event {
            LockEvent::Done(Completion { token, .. }) | LockEvent::Blocks { token, .. }
                if *token > TOKEN_MAX =>
            {
                *token
            }
            _ => return Some(event),
        };

        let open = self.all.get_mut(&((token >> TOKEN_BITS) as u16))?;
        let token = token & TOKEN_MAX;

        match event {
            LockEvent::Done(done) => open.complete_request(token, Ok(done)),
            LockEvent::Blocks { lock, mode, .. } => {
                open.pending_events.push(LockSessionEvent::Blocks { lock, token, mode });
            }
            _ => {}
        }

        None
    }

    /// Passes the accumulated events to each session's callback.
    pub fn run_session_callbacks(&mut self) {
        for open in self.all.values_mut().filter(|open| !open.pending_events.is_empty()) {
            (open.callback)(&open.pending_events, &mut open.callback_requests);
            open.pending_events.clear();
        }
    }

    /// Whether any callback has made a request.
    pub fn has_callback_requests(&self) -> bool {
        self.all.values().any(|open| !open.callback_requests.is_empty())
    }

    /// Tells the sessions of a lockspace that it is lost. Returns references that stay alive for as long as those sessions exist.
    pub fn notify_lockspace_lost(&mut self, lockspace: &str) -> Vec<Weak<AtomicBool>> {
        let matching = self.all.values_mut().filter(|open| open.lockspace == lockspace);
        matching
            .map(|open| {
                if !std::mem::replace(&mut open.is_lost, true) {
                    open.pending_events.push(LockSessionEvent::Lost);
                }
                open.dependent_guard.clone()
            })
            .collect()
    }

    fn add(&mut self, open: OpenSession) -> Result<u16, LockManagerError> {
        if self.all.len() >= SESSIONS_MAX {
            return Err(LockFailure::TooManySessions(SESSIONS_MAX).into());
        }
        // Avoid reusing the number of a session that has just ended, because replies to it may still be in flight.
        loop {
            self.last_number = self.last_number.wrapping_add(1);
            if self.last_number != 0 && !self.all.contains_key(&self.last_number) {
                self.all.insert(self.last_number, open);
                return Ok(self.last_number);
            }
        }
    }
}

impl LockSessionRequest {
    fn token(&self) -> Option<u64> {
        match *self {
            LockSessionRequest::Lock { token, .. }
            | LockSessionRequest::Convert { token, .. }
            | LockSessionRequest::Unlock { token, .. } => Some(token),
            LockSessionRequest::Cancel { .. } => None,
        }
    }

    /// Submits the request. Returns `None` if it has no reply of its own.
    fn submit(
        &self,
        space: &mut Lockspace,
        now: Mono,
        (pid, number): (u32, u16),
    ) -> Option<Result<LockReply, LockRefusal>> {
        if self.token().is_some_and(|token| token > TOKEN_MAX) {
            return Some(Err(LockRefusal::Invalid("the token must fit in 48 bits")));
        }

        let token = u64::from(number) << TOKEN_BITS | self.token().unwrap_or_default();
        Some(match *self {
            LockSessionRequest::Lock { ref name, mode, flags, .. } => space.lock(
                now,
                &LockRequest {
                    name: name.as_bytes(),
                    mode,
                    flags: flags | NO_DEADLOCK_DETECTION,
                    pid,
                    token,
                },
            ),
            LockSessionRequest::Convert { lock, mode, flags, ref value, .. } => {
                space.convert(now, lock, (mode, flags | NO_DEADLOCK_DETECTION), token, value.as_ref())
            }
            LockSessionRequest::Unlock { lock, flags, ref value, .. } => {
                space.unlock(now, lock, flags, token, value.as_ref())
            }
            LockSessionRequest::Cancel { lock } => {
                // A request that has already completed has nothing to cancel.
                let _ = space.cancel(now, lock);
                return None;
            }
        })
    }
}

fn awaiting_fence_event(incarnations: &[NodeIncarnation]) -> LockSessionEvent {
    LockSessionEvent::AwaitingFence(incarnations.iter().map(|incarnation| incarnation.node).collect())
}

impl Driver {
    /// Opens a session in a lockspace that this node has joined. Returns its number, and the lockspace's group.
    pub fn open_session(
        &mut self,
        lockspace: String,
        dependent_guard: Weak<AtomicBool>,
        callback: Callback,
    ) -> Result<(u16, Weak<dyn GroupMember>), LockManagerError> {
        let space =
            self.spaces.get(&lockspace).filter(|space| space.is_joined).ok_or(LockRefusal::NoMember)?;
        let awaiting_fence =
            (!space.awaiting_fence.is_empty()).then(|| awaiting_fence_event(&space.awaiting_fence));
        let open = OpenSession {
            lockspace,
            is_lost: false,
            dependent_guard,
            callback,
            pending_events: Vec::from_iter(awaiting_fence),
            callback_requests: Vec::new(),
            try_lock_waiters: HashMap::new(),
        };

        Ok((self.sessions.add(open)?, Arc::downgrade(&space.member)))
    }

    /// Passes a group event to the sessions, before any of its consequences.
    pub fn notify_sessions(&mut self, lockspace: &str, event: &GroupEvent) {
        let Some(space) = self.spaces.get_mut(lockspace) else { return };
        let session_events = match event {
            GroupEvent::Members(group) => {
                space.awaiting_fence.clone_from(&group.awaiting_fence);
                vec![awaiting_fence_event(&space.awaiting_fence)]
            }
            GroupEvent::Fenced(incarnation) => {
                space.awaiting_fence.retain(|unfenced| !unfenced.is_covered_by(incarnation));
                vec![LockSessionEvent::Fenced(incarnation.node), awaiting_fence_event(&space.awaiting_fence)]
            }
            GroupEvent::Message { from, bytes } if bytes.first() == Some(&SESSION_MESSAGE_TAG) => {
                vec![LockSessionEvent::Broadcast(*from, bytes[1..].to_vec())]
            }
            _ => return,
        };

        self.dispatch_events();
        let matching =
            self.sessions.all.values_mut().filter(|open| open.lockspace == lockspace && !open.is_lost);
        for open in matching {
            open.pending_events.extend(session_events.iter().cloned());
        }
    }

    pub fn broadcast_for_session(&mut self, number: u16, bytes: &[u8]) {
        let Some(open) = self.sessions.all.get(&number).filter(|open| !open.is_lost) else { return };
        let name = open.lockspace.clone();
        if self
            .spaces
            .get(&name)
            .is_some_and(|space| space.broadcasts.try_send([&[SESSION_MESSAGE_TAG], bytes].concat()).is_err())
        {
            tracing::error!(lockspace = %name, "cannot broadcast to the lockspace's members; this node has lost its locks in it");
            self.remove_lockspace(&name);
        }
    }

    pub fn submit_session_requests(&mut self, now: Mono, number: u16, requests: &[LockSessionRequest]) {
        // Deliver earlier events first.
        self.dispatch_events();
        let Some(open) = self.sessions.all.get_mut(&number) else { return };
        let Some(space) = self.dlm.lockspace(&open.lockspace).filter(|_| !open.is_lost) else {
            for token in requests.iter().filter_map(LockSessionRequest::token) {
                open.complete_request(token, Err(LockRefusal::NoMember));
            }
            return;
        };

        let name = open.lockspace.clone();
        let pid = std::process::id();
        let mut unrouted = Vec::new();

        let mut take_events = |space: &mut Lockspace, sessions: &mut Sessions| {
            while let Some(event) = space.poll_event() {
                unrouted.extend(sessions.route_event(event));
            }
        };

        for request in requests {
            let reply = request.submit(space, now, (pid, number));

            // Keep the order: a cancelled request completes before its unlock, and a blocking notification follows the grant.
            if matches!(request, LockSessionRequest::Unlock { .. }) {
                take_events(space, &mut self.sessions);
            }

            if let (Some(reply), Some(token), Some(open)) =
                (reply, request.token(), self.sessions.all.get_mut(&number))
            {
                match reply {
                    Ok(LockReply::Done(done)) => open.complete_request(token, Ok(done)),
                    Err(refusal) => open.complete_request(token, Err(refusal)),
                    Ok(LockReply::Pending(lock)) if matches!(request, LockSessionRequest::Lock { flags, .. } if !flags.has(Flags::NOQUEUE)) =>
                    {
                        open.pending_events.push(LockSessionEvent::Pending { lock, token });
                    }
                    Ok(LockReply::Pending(_)) => {}
                }
            }

            take_events(space, &mut self.sessions);
        }

        for event in unrouted {
            self.handle_lock_event(&name, event);
        }
    }

    /// Submits the requests that callbacks have made.
    pub fn submit_callback_requests(&mut self, now: Mono) {
        let pending = self.sessions.all.iter_mut().filter(|(_, open)| !open.callback_requests.is_empty());
        let pending: Vec<_> =
            pending.map(|(number, open)| (*number, std::mem::take(&mut open.callback_requests))).collect();
        for (number, requests) in pending {
            self.submit_session_requests(now, number, &requests);
        }
    }

    pub fn close_session(&mut self, now: Mono, number: u16) {
        let Some(open) = self.sessions.all.remove(&number) else { return };
        if let Some(space) = self.dlm.lockspace(&open.lockspace) {
            space.abandon(now, |_, token| token >> TOKEN_BITS == u64::from(number));
        }
    }
}
