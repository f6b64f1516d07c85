//! The fast path for reads and writes, which completes a command without a task.

use std::rc::Rc;
use std::time::Duration;

use base::Mono;
use block::{Channel, FastRead};
use reactor::{Ring, clock};
use target_config::backend::LunHandle;

use super::session::{Session, SessionLun};
use super::{Executor, IdMap, Transport};
use crate::engine::counters::IoDirection;
use crate::engine::units::SubmittingLun;

/// The number of commands per clock read. They are all counted with the latency of the first one.
const COMMANDS_PER_CLOCK_READ: u32 = 8;

/// An executor's view of the LUNs, which it lends to its transport.
pub(crate) struct FastPath<'a, T: Transport> {
    now: Mono,
    ring: &'a Ring,
    sessions: &'a IdMap<T::SessionId, Session>,
    channels: &'a IdMap<LunHandle, Rc<dyn Channel>>,
    submitting_lun: &'a SubmittingLun,
    /// The previous command's LUN, cached by session and LUN field.
    last: Option<((T::SessionId, u64), LunChannel<'a>)>,
    /// The number of commands completed so far.
    done: u32,
    /// The time from the start of the loop iteration to the end of a recent command.
    latency: Duration,
}

type LunChannel<'a> = (&'a SessionLun, &'a dyn Channel);

impl<'a, T: Transport> FastPath<'a, T> {
    /// Looks up a LUN, provided that a task has already opened it and it has no rate limits.
    #[inline]
    fn lookup_lun(&mut self, session: T::SessionId, lun: u64) -> Option<LunChannel<'a>> {
        if let Some((_, lun_channel)) = self.last.filter(|(last, _)| *last == (session, lun)) {
            return Some(lun_channel);
        }

        let session_lun = self.sessions.get(&session)?.lun(T::lun_number(lun)?)?;
        let channel =
            self.channels.get(&session_lun.unit.handle).filter(|_| !session_lun.unit.throttle.is_on())?;
        self.submitting_lun.set(Some(session_lun.unit.handle));
        self.last = Some(((session, lun), (session_lun, &**channel)));

        Some((session_lun, &**channel))
    }

    #[inline]
    fn count(&mut self, session_lun: &SessionLun, direction: IoDirection, bytes: u64) {
        if self.done.is_multiple_of(COMMANDS_PER_CLOCK_READ) {
            self.latency = clock::now().since(self.now);
        }

        self.done += 1;
        let mut counters = session_lun.counters.borrow_mut();
        let counters = counters.get_or_insert_default();
        counters.began(direction, bytes);
        counters.ended(self.now, direction, bytes, self.latency);
    }

    /// Reads without a task. `None` if the command must take the slow path.
    #[inline]
    pub fn try_read(
        &mut self,
        session: T::SessionId,
        lun: u64,
        cdb: &[u8; 16],
        len: u32,
        lend: bool,
    ) -> Option<FastRead> {
        let (session_lun, channel) = self.lookup_lun(session, lun)?;
        let found = session_lun.itl.borrow().try_fast_read(self.now, channel, cdb, len, lend)?;
        self.count(session_lun, IoDirection::Read, len.into());

        let zeroes = || self.ring.zero_copy_zeroes(len as usize).map_or(FastRead::Zeroes, FastRead::ZeroCopy);
        Some(if lend && matches!(found, FastRead::Zeroes) { zeroes() } else { found })
    }

    /// Writes without a task. Returns false if the command must take the slow path.
    #[inline]
    pub fn try_write(&mut self, session: T::SessionId, lun: u64, cdb: &[u8; 16], data: &[u8]) -> bool {
        let lun_channel = self.lookup_lun(session, lun);
        let done = lun_channel.filter(|(session_lun, channel)| {
            session_lun
                .itl
                .borrow()
                .try_fast_write(*channel, cdb, data, || session_lun.owner.liveness.is_confirmed())
        });

        done.map(|(session_lun, _)| self.count(session_lun, IoDirection::Write, data.len() as u64)).is_some()
    }

    /// Ends a series of commands. Returns whether any of them was completed.
    #[inline]
    pub fn finish(self) -> bool {
        self.submitting_lun.set(None);
        self.done > 0
    }
}

impl<T: Transport> Executor<T> {
    /// Begins a series of commands on the fast path, which [`FastPath::finish`] must end.
    #[inline]
    pub fn fast_path(&self) -> FastPath<'_, T> {
        FastPath {
            now: self.now,
            ring: &self.ring,
            sessions: &self.sessions,
            channels: &self.channels,
            submitting_lun: self.units.submitting(self.index),
            last: None,
            done: 0,
            latency: Duration::ZERO,
        }
    }
}
