//! The short way of reads and writes ([`target_session::Units`]): from a receive to a send within one event, while the data are in the
//! processor's cache.

use std::rc::Rc;
use std::time::Duration;

use base::Mono;
use block::{Channel, Found};
use reactor::{Ring, clock};
use target_session::{ConnId, IdMap, SessionId, Units};

use super::counters::Way;
use super::shared::Submits;
use super::tasks::{Place, SessionState};
use super::worker::Worker;
use target_control::backend::LunHandle;

/// Answers that are gathered for one send, bytes: the initiator works on them while the next ones are read.
const BURST_BYTES: usize = 60 * 1024;
/// The same where the thread has other work meanwhile, and fewer sends are worth more.
const BUSY_BURST_BYTES: usize = 250 * 1024;
/// Those that wait for a socket without room, bytes; further commands become tasks.
const BACKLOG_BYTES_MAX: usize = 4 << 20;
/// Sends for one receive; then other connections have their turn.
const BURSTS_MAX: u32 = 16;
/// So many commands in a row count with the latency of the first one.
const CLOCK_EVERY: u32 = 8;

/// What a worker has of units, while its machine is at work.
struct Near<'a> {
    now: Mono,
    ring: &'a Ring,
    sessions: &'a IdMap<SessionId, SessionState>,
    channels: &'a IdMap<LunHandle, Rc<dyn Channel>>,
    submits: &'a Submits,
    /// That of the command before, with its session and its LUN field.
    last: Option<((SessionId, u64), Reached<'a>)>,
    /// Commands so far, and how long after the beginning of the turn one of the last ones ended.
    done: u32,
    took: Duration,
}

type Reached<'a> = (&'a Place, &'a dyn Channel);

impl<'a> Near<'a> {
    /// A unit that a task has opened before, and that has no limits.
    #[inline]
    fn reach(&mut self, session: SessionId, lun: u64) -> Option<Reached<'a>> {
        if let Some((_, reached)) = self.last.filter(|(last, _)| *last == (session, lun)) {
            return Some(reached);
        }
        let place = self.sessions.get(&session)?.place(iscsi::lun::decode(lun).ok()?.into())?;
        let channel = self.channels.get(&place.unit.handle).filter(|_| !place.unit.throttle.is_on())?;
        self.submits.set(Some(place.unit.handle));
        self.last = Some(((session, lun), (place, &**channel)));
        Some((place, &**channel))
    }

    #[inline]
    fn count(&mut self, place: &Place, way: Way, bytes: u64) {
        if self.done.is_multiple_of(CLOCK_EVERY) {
            self.took = clock::now().since(self.now);
        }
        self.done += 1;
        let mut counters = place.counters.borrow_mut();
        let counters = counters.get_or_insert_default();
        counters.began(way, bytes);
        counters.ended(self.now, way, bytes, self.took);
    }
}

impl Units for Near<'_> {
    fn read(&mut self, session: SessionId, lun: u64, cdb: &[u8; 16], len: u32, lend: bool) -> Option<Found> {
        let (place, channel) = self.reach(session, lun)?;
        let found = place.itl.borrow().read_at_once(self.now, channel, cdb, len, lend)?;
        self.count(place, Way::Read, len.into());
        let zeroes = || self.ring.lend_zeroes(len as usize).map_or(Found::Zeroes, Found::Lent);
        Some(if lend && matches!(found, Found::Zeroes) { zeroes() } else { found })
    }

    fn write(&mut self, session: SessionId, lun: u64, cdb: &[u8; 16], data: &[u8]) -> bool {
        let reached = self.reach(session, lun);
        let done = reached.filter(|(place, channel)| place.itl.borrow().write_at_once(*channel, cdb, data));
        done.map(|(place, _)| self.count(place, Way::Write, data.len() as u64)).is_some()
    }
}

impl Worker {
    /// Looks at what a connection has received; false where some of it is left for [`target_session::Machine::pump`].
    pub fn answer_at_once(&mut self, id: ConnId) -> bool {
        if self.lacks_memory() {
            return false;
        }
        let is_alone = std::mem::replace(&mut self.last_received, id) == id && !self.ring.has_events();
        for _ in 0..BURSTS_MAX {
            let (is_full, any) = self.pump_at_once(id, if is_alone { BURST_BYTES } else { BUSY_BURST_BYTES });
            // Other answers wait for the actions that came with them.
            let is_sent = any && self.send_now(id);
            if !is_full {
                return true;
            }
            if !is_sent {
                break;
            }
        }
        !self.pump_at_once(id, BACKLOG_BYTES_MAX).0
    }

    /// Whether it stopped for `bytes_max`, and whether it answered anything.
    fn pump_at_once(&mut self, id: ConnId, bytes_max: usize) -> (bool, bool) {
        let submits = &self.shared.submits[self.index as usize];
        let mut near = Near {
            now: self.now,
            ring: &self.ring,
            sessions: &self.sessions,
            channels: &self.channels,
            submits,
            last: None,
            done: 0,
            took: Duration::ZERO,
        };
        let mut cx = target_session::Cx {
            now: self.now,
            pool: self.ring.pool(),
            entropy: &mut self.entropy,
            directory: &mut self.directory,
        };
        let is_full = self.machine.pump_at_once(&mut cx, id, &mut near, bytes_max);
        submits.set(None);
        (is_full, near.done > 0)
    }
}
