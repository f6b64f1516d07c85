//! Maps glocks to locks of the lock manager.
//!
//! A node waits for a glock with a new lock, not with a conversion. The lock manager serves conversions first, so two nodes that
//! passed a glock back and forth by conversion would starve a third. A released glock stays as an NL lock until the new lock is
//! granted, which preserves its value block.
//!
//! The exception is an upgrade from shared to exclusive, which waits with a conversion to keep the node's cache. That conversion
//! is cancelled as soon as it blocks another node.

use std::collections::VecDeque;
use std::time::Duration;

use base::Mono;
use gfs2_core::Map;
use gfs2_node::{Glock, Mode, Told, Wish};
use ha_dlm::{Completion, Flags, LockId, Name, Refusal, Status};
use ha_locks::session::{Ask, Heard, TOKEN_MAX};

/// The delay before a temporarily refused request is retried.
const AGAIN: Duration = Duration::from_millis(20);
/// The number of trailing hex digits of a glock's number that are ignored when its master is chosen. Blocks within about one
/// resource group thus share a master.
pub const TAIL: u8 = 4;

fn mode(mode: Option<Mode>) -> ha_dlm::Mode {
    match mode {
        None => ha_dlm::Mode::Nl,
        Some(Mode::Shared) => ha_dlm::Mode::Pr,
        Some(Mode::Exclusive) => ha_dlm::Mode::Ex,
    }
}

/// What to report when a request completes.
#[derive(Clone, Copy, Debug)]
enum Then {
    Granted(Glock, Mode),
    Gone(Glock),
    Nothing,
}

#[derive(Debug, Default)]
pub struct Locks {
    /// Each glock's lock, and whether its mode is higher than NL.
    locks: Map<Glock, (LockId, bool)>,
    /// The reverse of `locks`.
    glocks: Map<LockId, Glock>,
    /// Requests that have not completed, by token.
    open: Map<u64, (Ask, Then)>,
    /// Locks with a request in flight, each with the requests queued behind it.
    busy: Map<LockId, VecDeque<Ask>>,
    /// Locks that are being upgraded, and whether each has blocked another node since the upgrade began.
    upgrades: Map<LockId, bool>,
    token: u64,
    again: Vec<Ask>,
    again_at: Mono,
    asks: Vec<Ask>,
}

fn is_kept(glock: Glock) -> bool {
    matches!(glock, Glock::Inode(_) | Glock::Group(_) | Glock::Freeze | Glock::Owners)
}

fn lock_of(ask: &Ask) -> Option<LockId> {
    match *ask {
        Ask::Convert { lock, .. } | Ask::Unlock { lock, .. } => Some(lock),
        _ => None,
    }
}

impl Locks {
    fn begin(&mut self, then: Then, make: impl FnOnce(u64) -> Ask) {
        self.token = self.token % TOKEN_MAX + 1;
        let ask = make(self.token);
        self.open.insert(self.token, (ask, then));
        match lock_of(&ask).map(|lock| (lock, self.busy.get_mut(&lock))) {
            Some((_, Some(waiting))) => return waiting.push_back(ask),
            Some((lock, None)) => _ = self.busy.insert(lock, VecDeque::new()),
            None => {}
        }
        self.asks.push(ask);
    }

    fn unlock(&mut self, lock: LockId, then: Then) {
        self.glocks.remove(&lock);
        self.begin(then, |token| Ask::Unlock { lock, flags: Flags::NONE, token, value: None });
    }

    /// Handles a request from the node. Returns an event if the result is known immediately.
    pub fn wish(&mut self, wish: Wish) -> Option<Told> {
        match wish {
            Wish::Get(glock, wanted) | Wish::Try(glock, wanted) => {
                let flags = if matches!(wish, Wish::Try(..)) {
                    Flags::VALBLK | Flags::NOQUEUE
                } else {
                    Flags::VALBLK
                };
                let (then, mode) = (Then::Granted(glock, wanted), mode(Some(wanted)));
                if let Some(&(lock, true)) = self.locks.get(&glock) {
                    let flags = if is_kept(glock) { Flags::VALBLK } else { flags };
                    self.upgrades.insert(lock, false);
                    self.begin(then, |token| Ask::Convert { lock, mode, flags, token, value: None });
                } else {
                    let name = Name::new(glock.name().as_bytes())?;
                    self.begin(then, |token| Ask::Lock { name, mode, flags, token });
                }
            }
            Wish::Lower(glock, to, value) => {
                let (lock, is_held) = self.locks.get_mut(&glock)?;
                *is_held = to.is_some();
                let (lock, flags) = (*lock, Flags::VALBLK);
                self.begin(Then::Nothing, |token| Ask::Convert { lock, mode: mode(to), flags, token, value });
            }
            Wish::Drop(glock) => match self.locks.remove(&glock) {
                Some((lock, _)) => self.unlock(lock, Then::Gone(glock)),
                None => return Some(Told::Gone(glock)),
            },
        }
        None
    }

    /// Handles an event from the lock manager.
    pub fn hear(&mut self, now: Mono, heard: Heard) -> Option<Told> {
        match heard {
            Heard::Waits { .. } => None,
            Heard::Done(Completion { status: Status::Lost, .. }) | Heard::Lost => Some(Told::Lost),
            Heard::Done(done @ Completion { status: Status::Deadlock | Status::Cancelled, lock, .. })
                if self.upgrades.contains_key(&lock) =>
            {
                self.end(&Completion { status: Status::Again, ..done })
            }
            Heard::Refused { token, why: Refusal::NoQuorum | Refusal::Full }
            | Heard::Done(Completion {
                token,
                status: Status::Full | Status::Deadlock | Status::Cancelled,
                ..
            }) => {
                self.again.extend(self.open.get(&token).map(|(ask, _)| *ask));
                self.again_at = now + AGAIN;
                None
            }
            Heard::Refused { why, .. } => {
                if why != Refusal::NoMember {
                    tracing::error!("the lock manager refuses a glock: {why}");
                }
                Some(Told::Lost)
            }
            Heard::Done(done) => self.end(&done),
            Heard::Blocks { lock, mode, .. } => {
                let glock = *self.glocks.get(&lock)?;
                if let Some(is_in_the_way) = self.upgrades.get_mut(&lock).filter(|_| mode == ha_dlm::Mode::Ex)
                {
                    *is_in_the_way = true;
                    // This has no effect if the upgrade is still queued behind an earlier request.
                    self.asks.push(Ask::Cancel { lock });
                }
                let wanted = if mode == ha_dlm::Mode::Pr { Mode::Shared } else { Mode::Exclusive };
                (self.locks.get(&glock) == Some(&(lock, true))).then_some(Told::Wanted(glock, wanted))
            }
            Heard::Feared(nodes) => Some(Told::Feared(nodes)),
            Heard::Harmless(node) => Some(Told::Harmless(node)),
            Heard::Said(node, bytes) => Some(Told::Said(node, bytes)),
        }
    }

    fn end(&mut self, done: &Completion) -> Option<Told> {
        let (ask, then) = self.open.remove(&done.token)?;
        if let Some(lock) = lock_of(&ask) {
            match self.busy.get_mut(&lock).and_then(VecDeque::pop_front) {
                Some(next) => self.asks.push(next),
                None => _ = self.busy.remove(&lock),
            }
        }
        if matches!(then, Then::Granted(..)) {
            self.upgrades.remove(&done.lock);
        }
        match then {
            Then::Granted(glock, _) if done.status == Status::Again => Some(Told::Busy(glock)),
            Then::Granted(glock, mode) => {
                self.glocks.insert(done.lock, glock);
                if let Some((old, _)) =
                    self.locks.insert(glock, (done.lock, true)).filter(|old| old.0 != done.lock)
                {
                    self.unlock(old, Then::Nothing);
                }
                Some(Told::Granted(glock, mode, done.value.filter(|_| !done.is_value_lost)))
            }
            Then::Gone(glock) => Some(Told::Gone(glock)),
            Then::Nothing => None,
        }
    }

    /// Takes the requests that must be sent to the lock manager now.
    pub fn take(&mut self, now: Mono) -> Vec<Ask> {
        if self.deadline() <= now {
            self.asks.append(&mut self.again);
        }
        for ask in &mut self.asks {
            match ask {
                Ask::Convert { lock, mode: ha_dlm::Mode::Ex, flags, .. }
                    if self.upgrades.get(lock) == Some(&true) =>
                {
                    *flags = *flags | Flags::NOQUEUE;
                }
                _ => {}
            }
        }
        std::mem::take(&mut self.asks)
    }

    pub fn deadline(&self) -> Mono {
        if self.again.is_empty() { Mono::NEVER } else { self.again_at }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GLOCK: Glock = Glock::Inode(0x8117);
    const NOW: Mono = Mono::ZERO;

    fn end(locks: &mut Locks, ask: Ask, id: u64, status: Status) -> Option<Told> {
        let (Ask::Lock { token, .. } | Ask::Convert { token, .. } | Ask::Unlock { token, .. }) = ask else {
            panic!()
        };
        let (lock, value) = (LockId(id), Some([7; 32]));
        let [is_demoted, is_other_mode, is_value_lost] = [false; 3];
        let done =
            Completion { lock, token, status, mode: None, is_demoted, is_other_mode, is_value_lost, value };
        locks.hear(NOW, Heard::Done(done))
    }

    fn only(locks: &mut Locks, now: Mono) -> Ask {
        let asks = locks.take(now);
        assert_eq!(asks.len(), 1, "{asks:?}");
        asks[0]
    }

    #[test]
    fn who_waits_does_so_with_a_new_lock_and_keeps_the_value_meanwhile() {
        let mut locks = Locks::default();
        locks.wish(Wish::Get(GLOCK, Mode::Exclusive));
        let first = only(&mut locks, NOW);
        assert!(matches!(first, Ask::Lock { name, .. } if name.as_bytes() == b"       2            8117"));
        assert_eq!(
            end(&mut locks, first, 1, Status::Granted),
            Some(Told::Granted(GLOCK, Mode::Exclusive, Some([7; 32])))
        );
        let blocks = || Heard::Blocks { lock: LockId(1), token: 0, mode: ha_dlm::Mode::Ex };
        assert_eq!(locks.hear(NOW, blocks()), Some(Told::Wanted(GLOCK, Mode::Exclusive)));
        locks.wish(Wish::Lower(GLOCK, None, None));
        let lower = only(&mut locks, NOW);
        assert_eq!(locks.hear(NOW, blocks()), None, "it was on its way");
        locks.wish(Wish::Get(GLOCK, Mode::Shared));
        let second = only(&mut locks, NOW);
        assert!(matches!(second, Ask::Lock { .. }));
        end(&mut locks, second, 2, Status::Granted);
        assert!(locks.take(NOW).is_empty(), "the old one is still busy");
        assert_eq!(end(&mut locks, lower, 1, Status::Granted), None);
        assert!(matches!(only(&mut locks, NOW), Ask::Unlock { lock: LockId(1), .. }));
    }

    #[test]
    fn who_wants_more_waits_until_it_is_in_the_way() {
        let mut locks = Locks::default();
        locks.wish(Wish::Get(GLOCK, Mode::Shared));
        let first = only(&mut locks, NOW);
        end(&mut locks, first, 1, Status::Granted);
        locks.wish(Wish::Try(GLOCK, Mode::Exclusive));
        let more = only(&mut locks, NOW);
        assert!(matches!(more, Ask::Convert { flags: Flags::VALBLK, .. }));
        locks.hear(NOW, Heard::Blocks { lock: LockId(1), token: 0, mode: ha_dlm::Mode::Ex });
        assert!(matches!(only(&mut locks, NOW), Ask::Cancel { lock: LockId(1) }));
        assert_eq!(end(&mut locks, more, 1, Status::Cancelled), Some(Told::Busy(GLOCK)));
    }

    #[test]
    fn what_is_refused_without_quorum_is_asked_for_again() {
        let mut locks = Locks::default();
        locks.wish(Wish::Try(GLOCK, Mode::Shared));
        only(&mut locks, NOW);
        assert_eq!(locks.hear(NOW, Heard::Refused { token: 1, why: Refusal::NoQuorum }), None);
        assert!(locks.take(NOW).is_empty());
        let again = only(&mut locks, NOW + AGAIN);
        assert_eq!(end(&mut locks, again, 1, Status::Again), Some(Told::Busy(GLOCK)));
        assert_eq!(locks.wish(Wish::Drop(GLOCK)), Some(Told::Gone(GLOCK)));
    }
}
