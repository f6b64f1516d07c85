//! Maps glocks to locks of the lock manager.
//!
//! To wait for a glock, a node requests a new lock instead of converting its old one. The lock manager serves conversions first, so
//! two nodes that passed a glock back and forth by conversion would starve a third. After releasing a glock, the node keeps the old
//! lock in NL mode until the new lock is granted. This preserves the value block.
//!
//! The exception is an upgrade from shared to exclusive, which uses a conversion so that the node keeps its cache. That conversion is
//! cancelled as soon as the lock blocks another node.

use std::collections::VecDeque;
use std::time::Duration;

use base::Mono;
use gfs2_core::fs::IntMap;
use gfs2_core::node::{Glock, GlockMode, GlockRequest, NodeEvent};
use ha_engine::locks::session::{LockSessionEvent, LockSessionRequest, TOKEN_MAX};
use ha_locks::{Completion, Flags, LockId, LockRefusal, LockStatus, ResourceName};

/// The delay before a temporarily refused request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// When the lock manager chooses a glock's master, it ignores this many trailing hex digits of the glock's number. Blocks within about
/// one resource group thus share a master.
pub const MASTER_IGNORED_DIGITS: u8 = 4;

fn dlm_mode(mode: Option<GlockMode>) -> ha_locks::Mode {
    match mode {
        None => ha_locks::Mode::Nl,
        Some(GlockMode::Shared) => ha_locks::Mode::Pr,
        Some(GlockMode::Exclusive) => ha_locks::Mode::Ex,
    }
}

/// What to report when a request completes.
#[derive(Clone, Copy, Debug)]
enum OnCompletion {
    Granted(Glock, GlockMode),
    Dropped(Glock),
    Ignore,
}

#[derive(Debug, Default)]
pub struct DlmGlocks {
    /// Each glock's lock, and whether its mode is higher than NL.
    locks: IntMap<Glock, (LockId, bool)>,
    /// The reverse of `locks`.
    glocks: IntMap<LockId, Glock>,
    /// Requests that have not completed, by token.
    in_flight: IntMap<u64, (LockSessionRequest, OnCompletion)>,
    /// Locks with a request in flight, each with the requests queued behind it.
    queued: IntMap<LockId, VecDeque<LockSessionRequest>>,
    /// Locks that are being upgraded, and whether each has blocked another node since the upgrade began.
    upgrades: IntMap<LockId, bool>,
    token: u64,
    retries: Vec<LockSessionRequest>,
    lock_retry_at: Mono,
    outgoing: Vec<LockSessionRequest>,
}

fn has_value_block(glock: Glock) -> bool {
    matches!(glock, Glock::Inode(_) | Glock::Group(_) | Glock::Freeze | Glock::Owners)
}

fn lock_of(request: &LockSessionRequest) -> Option<LockId> {
    match *request {
        LockSessionRequest::Convert { lock, .. } | LockSessionRequest::Unlock { lock, .. } => Some(lock),
        _ => None,
    }
}

impl DlmGlocks {
    fn submit(&mut self, on_completion: OnCompletion, make_request: impl FnOnce(u64) -> LockSessionRequest) {
        self.token = self.token % TOKEN_MAX + 1;
        let request = make_request(self.token);
        self.in_flight.insert(self.token, (request, on_completion));

        match lock_of(&request).map(|lock| (lock, self.queued.get_mut(&lock))) {
            Some((_, Some(waiting))) => return waiting.push_back(request),
            Some((lock, None)) => _ = self.queued.insert(lock, VecDeque::new()),
            None => {}
        }

        self.outgoing.push(request);
    }

    fn unlock(&mut self, lock: LockId, on_completion: OnCompletion) {
        self.glocks.remove(&lock);
        self.submit(on_completion, |token| LockSessionRequest::Unlock {
            lock,
            flags: Flags::NONE,
            token,
            value: None,
        });
    }

    /// Handles a request from the node. Returns an event if the result is known immediately.
    pub fn handle_request(&mut self, request: GlockRequest) -> Option<NodeEvent> {
        match request {
            GlockRequest::Acquire(glock, wanted) | GlockRequest::Try(glock, wanted) => {
                let flags = if matches!(request, GlockRequest::Try(..)) {
                    Flags::VALBLK | Flags::NOQUEUE
                } else {
                    Flags::VALBLK
                };

                let on_completion = OnCompletion::Granted(glock, wanted);
                let mode = dlm_mode(Some(wanted));

                if let Some(&(lock, true)) = self.locks.get(&glock) {
                    let flags = if has_value_block(glock) { Flags::VALBLK } else { flags };
                    self.upgrades.insert(lock, false);
                    self.submit(on_completion, |token| LockSessionRequest::Convert {
                        lock,
                        mode,
                        flags,
                        token,
                        value: None,
                    });
                } else {
                    let name = ResourceName::new(glock.name().as_bytes())?;
                    self.submit(on_completion, |token| LockSessionRequest::Lock { name, mode, flags, token });
                }
            }
            GlockRequest::Lower(glock, to, value) => {
                let (lock, is_held) = self.locks.get_mut(&glock)?;
                *is_held = to.is_some();

                let lock = *lock;
                let flags = Flags::VALBLK;
                self.submit(OnCompletion::Ignore, |token| LockSessionRequest::Convert {
                    lock,
                    mode: dlm_mode(to),
                    flags,
                    token,
                    value,
                });
            }
            GlockRequest::Drop(glock) => match self.locks.remove(&glock) {
                Some((lock, _)) => self.unlock(lock, OnCompletion::Dropped(glock)),
                None => return Some(NodeEvent::Dropped(glock)),
            },
        }
        None
    }

    pub fn handle_event(&mut self, now: Mono, event: LockSessionEvent) -> Option<NodeEvent> {
        match event {
            LockSessionEvent::Pending { .. } => None,
            LockSessionEvent::Done(Completion { status: LockStatus::Lost, .. }) | LockSessionEvent::Lost => {
                Some(NodeEvent::GlocksLost)
            }
            LockSessionEvent::Done(
                completion @ Completion { status: LockStatus::Deadlock | LockStatus::Cancelled, lock, .. },
            ) if self.upgrades.contains_key(&lock) => {
                self.handle_completion(&Completion { status: LockStatus::WouldBlock, ..completion })
            }
            LockSessionEvent::Refused { token, reason: LockRefusal::NoQuorum | LockRefusal::Full }
            | LockSessionEvent::Done(Completion {
                token,
                status: LockStatus::Full | LockStatus::Deadlock | LockStatus::Cancelled,
                ..
            }) => {
                self.retries.extend(self.in_flight.get(&token).map(|(request, _)| *request));
                self.lock_retry_at = now + RETRY_DELAY;
                None
            }
            LockSessionEvent::Refused { reason: refusal, .. } => {
                if refusal != LockRefusal::NoMember {
                    tracing::error!(error = %refusal, "the lock manager refused a glock request");
                }
                Some(NodeEvent::GlocksLost)
            }
            LockSessionEvent::Done(completion) => self.handle_completion(&completion),
            LockSessionEvent::Blocks { lock, mode, .. } => {
                let glock = *self.glocks.get(&lock)?;
                if let Some(is_blocking) = self.upgrades.get_mut(&lock).filter(|_| mode == ha_locks::Mode::Ex)
                {
                    *is_blocking = true;
                    // This has no effect if the upgrade is still queued behind an earlier request.
                    self.outgoing.push(LockSessionRequest::Cancel { lock });
                }

                let wanted =
                    if mode == ha_locks::Mode::Pr { GlockMode::Shared } else { GlockMode::Exclusive };
                (self.locks.get(&glock) == Some(&(lock, true)))
                    .then_some(NodeEvent::DemoteRequested(glock, wanted))
            }
            LockSessionEvent::AwaitingFence(nodes) => Some(NodeEvent::AwaitingFence(nodes)),
            LockSessionEvent::Fenced(node) => Some(NodeEvent::Fenced(node)),
            LockSessionEvent::Broadcast(node, bytes) => Some(NodeEvent::Broadcast(node, bytes)),
        }
    }

    fn handle_completion(&mut self, completion: &Completion) -> Option<NodeEvent> {
        let (request, on_completion) = self.in_flight.remove(&completion.token)?;
        if let Some(lock) = lock_of(&request) {
            match self.queued.get_mut(&lock).and_then(VecDeque::pop_front) {
                Some(next) => self.outgoing.push(next),
                None => _ = self.queued.remove(&lock),
            }
        }

        if matches!(on_completion, OnCompletion::Granted(..)) {
            self.upgrades.remove(&completion.lock);
        }

        match on_completion {
            OnCompletion::Granted(glock, _) if completion.status == LockStatus::WouldBlock => {
                Some(NodeEvent::Busy(glock))
            }
            OnCompletion::Granted(glock, mode) => {
                self.glocks.insert(completion.lock, glock);
                if let Some((old, _)) =
                    self.locks.insert(glock, (completion.lock, true)).filter(|old| old.0 != completion.lock)
                {
                    self.unlock(old, OnCompletion::Ignore);
                }

                Some(NodeEvent::Granted(
                    glock,
                    mode,
                    completion.value.filter(|_| !completion.is_value_invalid),
                ))
            }
            OnCompletion::Dropped(glock) => Some(NodeEvent::Dropped(glock)),
            OnCompletion::Ignore => None,
        }
    }

    /// Takes the requests that must be sent to the lock manager now.
    pub fn take_requests(&mut self, now: Mono) -> Vec<LockSessionRequest> {
        if self.deadline() <= now {
            self.outgoing.append(&mut self.retries);
        }

        for request in &mut self.outgoing {
            match request {
                LockSessionRequest::Convert { lock, mode: ha_locks::Mode::Ex, flags, .. }
                    if self.upgrades.get(lock) == Some(&true) =>
                {
                    *flags = *flags | Flags::NOQUEUE;
                }
                _ => {}
            }
        }

        std::mem::take(&mut self.outgoing)
    }

    pub fn deadline(&self) -> Mono {
        if self.retries.is_empty() { Mono::NEVER } else { self.lock_retry_at }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GLOCK: Glock = Glock::Inode(0x8117);
    const NOW: Mono = Mono::ZERO;

    fn complete_request(
        locks: &mut DlmGlocks,
        request: LockSessionRequest,
        id: u64,
        status: LockStatus,
    ) -> Option<NodeEvent> {
        let (LockSessionRequest::Lock { token, .. }
        | LockSessionRequest::Convert { token, .. }
        | LockSessionRequest::Unlock { token, .. }) = request
        else {
            panic!()
        };

        let lock = LockId(id);
        let value = Some([7; 32]);
        let [is_demoted, is_alternate_mode, is_value_invalid] = [false; 3];

        let completion = Completion {
            lock,
            token,
            status,
            mode: None,
            is_demoted,
            is_alternate_mode,
            is_value_invalid,
            value,
        };

        locks.handle_event(NOW, LockSessionEvent::Done(completion))
    }

    fn single_request(locks: &mut DlmGlocks, now: Mono) -> LockSessionRequest {
        let requests = locks.take_requests(now);
        assert_eq!(requests.len(), 1, "{requests:?}");
        requests[0]
    }

    #[test]
    fn waiting_conversion_uses_new_lock_and_retains_value_block() {
        let mut locks = DlmGlocks::default();
        locks.handle_request(GlockRequest::Acquire(GLOCK, GlockMode::Exclusive));

        let first = single_request(&mut locks, NOW);
        assert!(
            matches!(first, LockSessionRequest::Lock { name, .. } if name.as_bytes() == b"       2            8117")
        );
        assert_eq!(
            complete_request(&mut locks, first, 1, LockStatus::Granted),
            Some(NodeEvent::Granted(GLOCK, GlockMode::Exclusive, Some([7; 32])))
        );

        let blocks = || LockSessionEvent::Blocks { lock: LockId(1), token: 0, mode: ha_locks::Mode::Ex };
        assert_eq!(
            locks.handle_event(NOW, blocks()),
            Some(NodeEvent::DemoteRequested(GLOCK, GlockMode::Exclusive))
        );

        locks.handle_request(GlockRequest::Lower(GLOCK, None, None));
        let lower = single_request(&mut locks, NOW);
        assert_eq!(locks.handle_event(NOW, blocks()), None, "the lock is already being released");

        locks.handle_request(GlockRequest::Acquire(GLOCK, GlockMode::Shared));
        let second = single_request(&mut locks, NOW);
        assert!(matches!(second, LockSessionRequest::Lock { .. }));

        complete_request(&mut locks, second, 2, LockStatus::Granted);
        assert!(locks.take_requests(NOW).is_empty(), "the old lock still has a request in flight");
        assert_eq!(complete_request(&mut locks, lower, 1, LockStatus::Granted), None);
        assert!(matches!(
            single_request(&mut locks, NOW),
            LockSessionRequest::Unlock { lock: LockId(1), .. }
        ));
    }

    #[test]
    fn try_upgrade_is_cancelled_when_it_blocks_another_lock() {
        let mut locks = DlmGlocks::default();
        locks.handle_request(GlockRequest::Acquire(GLOCK, GlockMode::Shared));

        let first = single_request(&mut locks, NOW);
        complete_request(&mut locks, first, 1, LockStatus::Granted);
        locks.handle_request(GlockRequest::Try(GLOCK, GlockMode::Exclusive));

        let upgrade = single_request(&mut locks, NOW);
        assert!(matches!(upgrade, LockSessionRequest::Convert { flags: Flags::VALBLK, .. }));

        locks.handle_event(
            NOW,
            LockSessionEvent::Blocks { lock: LockId(1), token: 0, mode: ha_locks::Mode::Ex },
        );
        assert!(matches!(single_request(&mut locks, NOW), LockSessionRequest::Cancel { lock: LockId(1) }));
        assert_eq!(
            complete_request(&mut locks, upgrade, 1, LockStatus::Cancelled),
            Some(NodeEvent::Busy(GLOCK))
        );
    }

    #[test]
    fn request_refused_without_quorum_is_retried() {
        let mut locks = DlmGlocks::default();
        locks.handle_request(GlockRequest::Try(GLOCK, GlockMode::Shared));
        single_request(&mut locks, NOW);
        assert_eq!(
            locks.handle_event(NOW, LockSessionEvent::Refused { token: 1, reason: LockRefusal::NoQuorum }),
            None
        );
        assert!(locks.take_requests(NOW).is_empty());

        let retry = single_request(&mut locks, NOW + RETRY_DELAY);
        assert_eq!(
            complete_request(&mut locks, retry, 1, LockStatus::WouldBlock),
            Some(NodeEvent::Busy(GLOCK))
        );
        assert_eq!(locks.handle_request(GlockRequest::Drop(GLOCK)), Some(NodeEvent::Dropped(GLOCK)));
    }
}
