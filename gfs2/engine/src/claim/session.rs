//! A claim's session with the lock manager: its locks, its messages, and the thread that answers challenges.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use base::lock;
use ha_engine::locks::session::{LockSessionEvent, LockSessionRequest, Session};
use ha_locks::{Completion, Flags, LockId, LockRefusal, LockStatus, Mode, ResourceName};
use runtime::task;
use serde::{Deserialize, Serialize};

use super::ClaimError;
use super::stamp::StampDevice;
use crate::dlm_locks::MASTER_IGNORED_DIGITS;
use crate::lockspace::{Lockspace, LockspaceUser};

/// The prefix of claim messages. Mounts receive these broadcasts too, and mounts of every release parse the first four bytes as an
/// empty list of byte-range locks. The last byte is the version.
const PREFIX: &[u8] = b"\x01\0\0\0claim\x01";
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The users that must reply to a challenge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChallengeScope {
    /// All mounts that have their glocks in this lockspace.
    Peers,
    /// A single user that is not a peer, identified by its node ID and the ID of the shared lock that it holds.
    Holder(u32, u64),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ClaimMessage {
    /// Asks for a new stamp.
    Challenge { uuid: [u8; 16], to: ChallengeScope, nonce: u64 },
    /// The stamp is on the device. `lockspace` is the lockspace of the sender's glocks, if the sender uses glocks.
    Stamped { nonce: u64, lockspace: Option<String> },
}

/// The challenges that an admitted claim replies to, and the device that it stamps.
pub struct Responder {
    pub uuid: [u8; 16],
    pub address: ChallengeScope,
    pub lockspace: Option<String>,
    pub device: Arc<StampDevice>,
}

/// A callback that stops all writes to the device before it returns.
pub type LossHandler = Arc<dyn Fn() + Send + Sync>;

/// The pending events of a session. The gate lock serializes challenges, so one slot for each kind of event is enough.
#[derive(Default)]
struct ClaimEvents {
    completion: Option<Result<Completion, LockRefusal>>,
    challenge: Option<u64>,
    /// The nonce of the challenge that this claim has sent, and the reply once it has arrived.
    awaited: (u64, Option<ClaimMessage>),
    responder: Option<Arc<Responder>>,
    on_loss: Option<LossHandler>,
    awaits_fence: bool,
    is_lost: bool,
    is_closed: bool,
}

#[derive(Default)]
struct SharedClaimState {
    events: Mutex<ClaimEvents>,
    changed: Condvar,
    session: Mutex<Option<Session>>,
    is_stamping: AtomicBool,
}

/// A claim's session in one lockspace. Dropping it releases its locks.
pub struct ClaimSession {
    shared: Arc<SharedClaimState>,
    _user: LockspaceUser,
}

impl ClaimEvents {
    fn record(&mut self, event: &LockSessionEvent) {
        match event {
            LockSessionEvent::Lost | LockSessionEvent::Done(Completion { status: LockStatus::Lost, .. }) => {
                self.is_lost = true;
            }
            LockSessionEvent::Done(done) => self.completion = Some(Ok(*done)),
            LockSessionEvent::Refused { reason: refusal, .. } => self.completion = Some(Err(*refusal)),
            LockSessionEvent::AwaitingFence(nodes) => self.awaits_fence = !nodes.is_empty(),
            LockSessionEvent::Broadcast(_, bytes) => {
                match bytes.strip_prefix(PREFIX).map(serde_json::from_slice) {
                    Some(Ok(ClaimMessage::Challenge { uuid, to, nonce }))
                        if self
                            .responder
                            .as_ref()
                            .is_some_and(|responder| (responder.uuid, responder.address) == (uuid, to)) =>
                    {
                        self.challenge = Some(nonce);
                    }
                    Some(Ok(reply @ ClaimMessage::Stamped { nonce, .. })) if nonce == self.awaited.0 => {
                        self.awaited.1 = Some(reply);
                    }
                    _ => {}
                }
            }
            LockSessionEvent::Pending { .. }
            | LockSessionEvent::Blocks { .. }
            | LockSessionEvent::Fenced(_) => {}
        }
    }
}

impl SharedClaimState {
    fn with_session<T>(
        &self,
        call: impl FnOnce(&Session) -> Result<T, ha_engine::locks::LockManagerError>,
    ) -> Result<T, ClaimError> {
        Ok(call(lock(&self.session).as_ref().ok_or(ClaimError::Evicted)?)?)
    }

    fn send(&self, message: &ClaimMessage) -> Result<(), ClaimError> {
        let body = serde_json::to_vec(message).map_err(std::io::Error::from)?;
        self.with_session(|session| session.broadcast([PREFIX, &body].concat()))
    }

    fn stamp(&self, responder: &Responder, nonce: u64) -> Result<(), ClaimError> {
        if self.with_session(|session| Ok(reactor::clock::now() < session.lease_expiry()))? {
            responder.device.write(nonce)?;
            self.send(&ClaimMessage::Stamped { nonce, lockspace: responder.lockspace.clone() })?;
        }
        Ok(())
    }

    /// Replies to challenges until the claim is lost or closed. Stamps are written on a separate thread, because a hung disk must
    /// not delay the release of lost locks. A challenge that is not answered is repeated by its sender.
    fn respond(self: &Arc<Self>) {
        loop {
            let is_idle = |e: &mut ClaimEvents| e.challenge.is_none() && !e.is_lost && !e.is_closed;
            let events = self.changed.wait_while(lock(&self.events), is_idle);
            let mut events = events.unwrap_or_else(PoisonError::into_inner);
            if events.is_lost || events.is_closed {
                let on_loss = events.on_loss.take().filter(|_| !events.is_closed);
                drop(events);
                on_loss.inspect(|stop_writes| stop_writes());
                return drop(lock(&self.session).take());
            }

            let (Some(nonce), Some(responder)) = (events.challenge.take(), events.responder.clone()) else {
                continue;
            };

            drop(events);
            if self.is_stamping.swap(true, Ordering::AcqRel) {
                continue;
            }

            let shared = Arc::clone(self);
            let body = move || {
                if let Err(e) = shared.stamp(&responder, nonce) {
                    tracing::warn!(error = %e, "GFS2: cannot answer another node's device identity challenge");
                }
                shared.is_stamping.store(false, Ordering::Release);
            };

            if let Err(e) = task::detach("gfs2-stamp", body) {
                tracing::error!(error = %e, "GFS2: cannot start a thread to answer a device identity challenge");
                self.is_stamping.store(false, Ordering::Release);
            }
        }
    }
}

impl ClaimSession {
    pub fn open(lockspace: &Lockspace) -> Result<ClaimSession, ClaimError> {
        let claim_session = ClaimSession { shared: Arc::default(), _user: lockspace.add_user() };
        let listener = Arc::clone(&claim_session.shared);
        let session = lockspace.locks.open(&lockspace.name, MASTER_IGNORED_DIGITS, move |batch, _| {
            let mut events = lock(&listener.events);
            for event in batch.iter() {
                events.record(event);
            }

            listener.changed.notify_all();
        })?;

        *lock(&claim_session.shared.session) = Some(session);
        let shared = Arc::clone(&claim_session.shared);
        task::detach("gfs2-claim", move || shared.respond())?;

        Ok(claim_session)
    }

    /// Waits until `take` returns a value, for at most [`POLL_INTERVAL`].
    fn poll<T>(&self, mut take: impl FnMut(&mut ClaimEvents) -> Option<T>) -> Result<Option<T>, ClaimError> {
        let mut found = None;
        let is_pending = |events: &mut ClaimEvents| {
            found = take(events);
            found.is_none() && !events.is_lost
        };

        let events =
            self.shared.changed.wait_timeout_while(lock(&self.shared.events), POLL_INTERVAL, is_pending);
        let is_lost = events.unwrap_or_else(PoisonError::into_inner).0.is_lost;
        if is_lost { Err(ClaimError::Evicted) } else { Ok(found) }
    }

    fn request(
        &self,
        request: LockSessionRequest,
        check_abandoned: &dyn Fn() -> Result<(), ClaimError>,
    ) -> Result<LockId, ClaimError> {
        self.shared.with_session(|session| session.submit(vec![request]))?;
        loop {
            check_abandoned()?;
            match self.poll(|events| events.completion.take())? {
                None => {}
                Some(Ok(Completion { status: LockStatus::Granted | LockStatus::Unlocked, lock, .. })) => {
                    return Ok(lock);
                }
                Some(Ok(_) | Err(LockRefusal::NoQuorum | LockRefusal::Full)) => {
                    std::thread::sleep(POLL_INTERVAL);
                    self.shared.with_session(|session| session.submit(vec![request]))?;
                }
                Some(Err(refusal)) => return Err(ClaimError::Locks(refusal.into())),
            }
        }
    }

    /// Waits for a lock. Stops waiting if `check_abandoned` fails.
    pub fn lock(
        &self,
        name: &str,
        mode: Mode,
        check_abandoned: &dyn Fn() -> Result<(), ClaimError>,
    ) -> Result<LockId, ClaimError> {
        let too_long = ClaimError::Locks(LockRefusal::Invalid("the lock name is too long").into());
        let name = ResourceName::new(name.as_bytes()).ok_or(too_long)?;
        self.request(LockSessionRequest::Lock { name, mode, flags: Flags::NONE, token: 1 }, check_abandoned)
    }

    pub fn unlock(
        &self,
        lock: LockId,
        check_abandoned: &dyn Fn() -> Result<(), ClaimError>,
    ) -> Result<(), ClaimError> {
        self.request(
            LockSessionRequest::Unlock { lock, flags: Flags::NONE, token: 1, value: None },
            check_abandoned,
        )
        .map(drop)
    }

    /// Sends a challenge, and waits up to [`POLL_INTERVAL`] for the reply. A late reply to an earlier call with the same `nonce` also
    /// counts.
    pub fn challenge(
        &self,
        uuid: [u8; 16],
        to: ChallengeScope,
        nonce: u64,
    ) -> Result<Option<ClaimMessage>, ClaimError> {
        let mut events = lock(&self.shared.events);
        if events.awaited.0 != nonce {
            events.awaited = (nonce, None);
        }

        drop(events);
        self.shared.send(&ClaimMessage::Challenge { uuid, to, nonce })?;
        self.poll(|events| events.awaited.1.take())
    }

    /// Whether a failed member of the lockspace has not been fenced yet. Its locks may be unknown.
    pub fn awaits_fence(&self) -> bool {
        lock(&self.shared.events).awaits_fence
    }

    pub fn set_responder(&self, responder: Responder) {
        lock(&self.shared.events).responder = Some(Arc::new(responder));
    }

    /// Registers the handler that runs if the locks are lost. Fails if they are lost already.
    pub fn on_loss(&self, handler: LossHandler) -> Result<(), ClaimError> {
        let mut events = lock(&self.shared.events);
        events.on_loss = Some(handler);
        if events.is_lost { Err(ClaimError::Evicted) } else { Ok(()) }
    }
}

impl Drop for ClaimSession {
    fn drop(&mut self) {
        let mut events = lock(&self.shared.events);
        events.is_closed = true;
        events.responder = None;
        drop(events);
        self.shared.changed.notify_all();
        drop(lock(&self.shared.session).take());
    }
}
