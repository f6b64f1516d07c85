//! Simulated processes that acquire and release locks. `Users` tracks the locks of all processes, so it knows more than any single
//! node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Entropy, Mono};
use ha_locks::{
    Completion, Flags, LockEvent, LockId, LockRefusal, LockReply, LockRequest, LockStatus, Mode, VALUE_BYTES,
};
use world::RandomExt;

use crate::invariants::Invariant;
use crate::mutation::Mutation;
use crate::simulation::{Modes, Phase, SimEvent, World, ms, trace_line, us};

/// The kind of request that is in flight for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    New,
    Convert,
    Unlock,
}

#[derive(Clone, Copy, Debug)]
pub struct InFlightRequest {
    pub kind: RequestKind,
    pub mode: Mode,
    pub flags: Flags,
    pub since: Mono,
    /// The value that the request writes to the value block.
    writes: Option<u64>,
    /// The last committed value when the request was made.
    committed: u64,
}

/// A lock as seen by its process.
#[derive(Clone, Debug)]
pub struct UserLock {
    pub node: usize,
    pub incarnation: u64,
    pub process: usize,
    pub resource: usize,
    pub id: Option<LockId>,
    pub held: Option<Mode>,
    pub in_flight: Option<InFlightRequest>,
    /// The process has received a blocking notification for this lock.
    pub is_notified: bool,
    /// The process keeps the lock until it receives a blocking notification.
    holds_until_notified: bool,
    /// When the process requested the mode that it holds.
    since: Mono,
}

/// The history of writes to a value block.
#[derive(Default)]
struct ValueHistory {
    last: u64,
    committed: u64,
    /// Incomplete writes, each with its writer's node and incarnation.
    incomplete: BTreeMap<u64, (usize, u64)>,
    /// When the resource's last lock was released, or `None` while one is held.
    idle_since: Option<Mono>,
    /// The latest value that may have been dropped because the resource was unlocked for a long time.
    last_droppable: u64,
}

/// Approximately how long a resource without locks is retained.
const IDLE_RESOURCE_TTL: Duration = Duration::from_secs(9);
/// Marks a write whose writer no longer exists.
const NO_WRITER: (usize, u64) = (usize::MAX, 0);

#[derive(Default)]
pub struct Users {
    /// All locks, keyed by the token of their latest request.
    pub locks: BTreeMap<u64, UserLock>,
    next: u64,
    values: BTreeMap<usize, ValueHistory>,
    /// The tokens of outstanding requests of processes that have exited.
    abandoned_tokens: BTreeSet<u64>,
    /// Past requests and locks, each with the time at which it ended.
    ended: Vec<(Mono, UserLock)>,
    pub request_count: u32,
    /// The time of the latest blocking notification, by node, incarnation and lock.
    notified_at: BTreeMap<(usize, u64, LockId), Mono>,
}

/// Returns whether this is a conversion between PR and CW. The two modes are incompatible, and each can be converted to the
/// other.
pub fn is_middle_conversion(held: Option<Mode>, requested: Mode, flags: Flags) -> bool {
    let middle = |mode: Mode| matches!(mode, Mode::Pr | Mode::Cw);
    let other = [(Flags::ALTPR, Mode::Pr), (Flags::ALTCW, Mode::Cw)];
    let other = other.into_iter().filter(|(flag, _)| flags.has(*flag)).map(|(_, mode)| mode);
    held.is_some_and(middle) && other.chain([requested]).any(|end| middle(end) && Some(end) != held)
}

impl UserLock {
    /// Returns the mode that the process may rely on.
    fn usable_mode(&self) -> Option<Mode> {
        let held = self.held?;
        match self.in_flight {
            None => Some(held),
            Some(InFlightRequest { kind: RequestKind::Unlock, .. }) => None,
            Some(InFlightRequest { flags, .. }) if flags.has(Flags::CONVDEADLK) => Some(Mode::Nl),
            Some(InFlightRequest { mode, .. }) if held.is_down_conversion(mode) => Some(mode),
            Some(InFlightRequest { mode, flags, .. }) if is_middle_conversion(Some(held), mode, flags) => {
                Some(Mode::Cr)
            }
            Some(_) => Some(held),
        }
    }
}

pub fn name(resource: usize) -> Vec<u8> {
    format!("resource{resource:03}").into_bytes()
}

impl Users {
    /// Drops the locks of an incarnation that can no longer act.
    pub fn drop_locks_of(&mut self, now: Mono, node: usize, incarnation: u64) {
        let has_ended = |lock: &UserLock| lock.node == node && lock.incarnation <= incarnation;
        self.ended.extend(self.locks.values().filter(|lock| has_ended(lock)).map(|lock| (now, lock.clone())));
        self.locks.retain(|_, lock| !has_ended(lock));
        self.mark_writes_in_doubt(node, incarnation);
        self.track_idle_resources(now);
    }

    /// Marks an incarnation's unacknowledged writes as in doubt.
    fn mark_writes_in_doubt(&mut self, node: usize, incarnation: u64) {
        let incomplete = self.values.values_mut().flat_map(|history| history.incomplete.values_mut());
        for writer in incomplete.filter(|writer| writer.0 == node && writer.1 <= incarnation) {
            *writer = NO_WRITER;
        }
    }

    fn track_idle_resources(&mut self, now: Mono) {
        for (resource, history) in &mut self.values {
            let is_held = |lock: &UserLock| lock.resource == *resource && lock.usable_mode().is_some();
            if self.locks.values().any(is_held) {
                history.idle_since = None;
            } else if now.since(*history.idle_since.get_or_insert(now)) >= IDLE_RESOURCE_TTL {
                history.last_droppable = history.last;
            }
        }
    }

    /// Allows all values to be lost, because no node that knew them remains.
    pub fn allow_value_loss(&mut self) {
        for history in self.values.values_mut() {
            history.last_droppable = history.last;
        }
    }

    fn token(&mut self) -> u64 {
        self.next += 1;
        self.next
    }
}

impl World {
    /// Runs one random action of a process.
    pub fn step_process(&mut self, node: usize, process: usize, incarnation: u64) {
        let n = &self.nodes[node];
        let is_finished = self.phase == Phase::Drain && self.users.locks.is_empty();
        if n.incarnation != incarnation || n.lockspace.is_none() || is_finished {
            return;
        }

        let limit = if self.params.deadlocks { 60_000 } else { 25_000 };
        let after = self.random.time(us(200), us(limit));
        self.time.after(after, SimEvent::ProcessStep(node, process, incarnation));

        if n.is_paused || n.is_leaving || matches!(self.phase, Phase::Startup | Phase::Idle) {
            return;
        }

        let is_owned = |(_, lock): &(&u64, &UserLock)| {
            (lock.node, lock.incarnation, lock.process) == (node, incarnation, process)
        };
        let all: Vec<u64> = self.users.locks.iter().filter(is_owned).map(|(token, _)| *token).collect();
        let busy = all.iter().copied().find(|token| self.users.locks[token].in_flight.is_some());
        if let Some(token) = busy {
            if self.params.cancels && self.phase == Phase::Busy && self.random.one_in(50) {
                return self.exit(node, process);
            }
            return self.abandon_stalled_request(node, token);
        }

        if self.phase == Phase::Drain {
            if let Some(token) = all.first() {
                self.unlock(node, *token, Flags::NONE);
            }
            return;
        }

        if self.users.request_count >= self.params.requests {
            return;
        }
        if self.params.cancels && self.random.one_in(50) {
            return self.exit(node, process);
        }

        let may_release = |token: &u64| {
            !self.users.locks[token].holds_until_notified || self.users.locks[token].is_notified
        };
        let releasable: Vec<u64> = all.iter().copied().filter(may_release).collect();

        match self.random.below(10) {
            _ if all.is_empty() => self.lock(node, process),
            0..4 if all.len() < self.params.locks_each => self.lock(node, process),
            4..7 => {
                let token = self.random.pick(&all);
                self.convert(node, token);
            }
            _ if !releasable.is_empty() => {
                let token = self.random.pick(&releasable);
                self.unlock(node, token, Flags::NONE);
            }
            _ => {}
        }
    }

    /// Terminates a process with all of its locks and requests. A new process then reuses its PID.
    fn exit(&mut self, node: usize, process: usize) {
        trace_line!(self, "{node}.{process} exits");
        let incarnation = self.nodes[node].incarnation;
        let is_owned =
            |lock: &UserLock| (lock.node, lock.incarnation, lock.process) == (node, incarnation, process);
        let all = self.users.locks.iter().filter(|(_, lock)| is_owned(lock)).map(|(token, _)| *token);

        for token in all.collect::<Vec<_>>() {
            let Some(lock) = self.users.locks.remove(&token) else { continue };
            self.users.ended.push((self.time.now(), lock.clone()));

            let Some(request) = lock.in_flight else { continue };
            self.users.abandoned_tokens.insert(token);

            let incomplete = &mut self.users.values.entry(lock.resource).or_default().incomplete;
            incomplete.entry(request.writes.unwrap_or_default()).and_modify(|writer| *writer = NO_WRITER);
        }

        self.with_lockspace(node, |lockspace, now| lockspace.exit(now, process as u32 + 1));
        self.users.track_idle_resources(self.time.now());
    }

    /// Occasionally cancels a waiting request or force-unlocks its lock.
    fn abandon_stalled_request(&mut self, node: usize, token: u64) {
        let lock = &self.users.locks[&token];
        let (Some(request), Some(id)) = (lock.in_flight, lock.id) else { return };
        if !self.params.cancels || request.kind == RequestKind::Unlock || self.phase != Phase::Busy {
            return;
        }

        match self.random.below(12) {
            0 => {
                trace_line!(self, "{node} cancels {token}");
                self.with_lockspace(node, |lockspace, now| {
                    let _ = lockspace.cancel(now, id);
                });
            }
            1 => self.unlock(node, token, Flags::FORCEUNLOCK),
            _ => {}
        }
    }

    fn random_mode(&mut self) -> Mode {
        let all: &[Mode] = match self.params.modes {
            Modes::Any => &[Mode::Nl, Mode::Cr, Mode::Cw, Mode::Pr, Mode::Pr, Mode::Pw, Mode::Ex],
            Modes::Middle => &[Mode::Pr, Mode::Cw, Mode::Pr, Mode::Cw, Mode::Nl],
            Modes::Exclusive => &[Mode::Ex],
        };
        self.random.pick(all)
    }

    fn lock(&mut self, node: usize, process: usize) {
        let resource = self.random.below(self.params.resources) as usize;
        let held = |lock: &UserLock| (lock.node, lock.process, lock.resource) == (node, process, resource);
        if self.users.locks.values().any(held) {
            return;
        }

        let mode = self.random_mode();
        let mut flags = Flags::VALBLK;

        match self.random.below(12) {
            _ if self.params.uses_no_flags() => {}
            0 | 1 => flags = flags | Flags::NOQUEUE,
            2 => flags = flags | Flags::NOQUEUE | Flags::NOQUEUEBAST,
            3 => flags = flags | Flags::NOORDER,
            4 => flags = flags | Flags::HEADQUE,
            5 => flags = flags | Flags::ALTPR,
            6 => flags = flags | Flags::ALTCW,
            7..10 if mode == Mode::Nl => flags = flags | Flags::EXPEDITE,
            _ => {}
        }

        let token = self.users.token();
        let in_flight = self.new_request(resource, RequestKind::New, mode, flags, None);
        let holds_until_notified = self.random.one_in(2);
        let incarnation = self.nodes[node].incarnation;
        let id = None;
        let held = None;

        let is_notified = false;
        let lock = UserLock {
            node,
            incarnation,
            process,
            resource,
            id,
            held,
            in_flight,
            is_notified,
            holds_until_notified,
            since: self.time.now(),
        };

        trace_line!(self, "{node}.{process} requests {mode:?} on {resource}: {token} {flags:?}");
        self.users.locks.insert(token, lock);
        self.users.request_count += 1;

        let name = name(resource);
        let pid = process as u32 + 1;
        let request = LockRequest { name: &name, mode, flags, pid, token };
        let mut reply = Err(LockRefusal::NoMember);

        self.with_lockspace(node, |lockspace, now| reply = lockspace.lock(now, &request));
        self.handle_reply(node, token, reply);
    }

    fn new_request(
        &mut self,
        resource: usize,
        kind: RequestKind,
        mode: Mode,
        flags: Flags,
        writes: Option<u64>,
    ) -> Option<InFlightRequest> {
        let committed = self.users.values.entry(resource).or_default().committed;
        Some(InFlightRequest { kind, mode, flags, since: self.time.now(), writes, committed })
    }

    /// Allocates the next value, if this change of mode may write the value block.
    fn allocate_value(
        &mut self,
        node: usize,
        resource: usize,
        held: Option<Mode>,
        to: Option<Mode>,
    ) -> Option<u64> {
        let held = held.filter(|mode| mode.writes())?;
        if to.is_some_and(|to| !held.is_down_conversion(to)) {
            return None;
        }

        let incarnation = self.nodes[node].incarnation;
        let history = self.users.values.entry(resource).or_default();
        history.last += 1;
        history.incomplete.insert(history.last, (node, incarnation));

        Some(history.last)
    }

    fn convert(&mut self, node: usize, token: u64) {
        let Some(mut lock) = self.users.locks.remove(&token) else { return };
        let mode = self.random_mode();
        let held = lock.held;
        let mut flags = Flags::VALBLK;
        let is_down_conversion = held.is_some_and(|held| held.is_down_conversion(mode));

        match self.random.below(10) {
            _ if self.params.uses_no_flags() || is_down_conversion => {}
            0 | 1 => flags = flags | Flags::NOQUEUE,
            2..5 => flags = flags | Flags::CONVDEADLK,
            5 => flags = flags | Flags::QUECVT,
            6 => flags = flags | Flags::ALTPR,
            7 => flags = flags | Flags::ALTCW,
            _ => {}
        }

        let writes = self.allocate_value(node, lock.resource, held, Some(mode));
        lock.in_flight = self.new_request(lock.resource, RequestKind::Convert, mode, flags, writes);
        lock.is_notified = false;

        let id = lock.id.unwrap();
        let token = self.users.token();
        trace_line!(
            self,
            "{node} converts {held:?} of {} to {mode:?}: {token} {flags:?} {writes:?}",
            lock.resource
        );

        self.users.locks.insert(token, lock);
        self.users.request_count += 1;

        let value = writes.map(value_block);
        let mut reply = Err(LockRefusal::NoMember);
        self.with_lockspace(node, |m, now| reply = m.convert(now, id, (mode, flags), token, value.as_ref()));
        self.handle_reply(node, token, reply);
    }

    pub fn unlock(&mut self, node: usize, token: u64, force: Flags) {
        let Some(lock) = self.users.locks.get(&token).cloned() else { return };
        let (Some(id), is_busy) = (lock.id, lock.in_flight.is_some()) else { return };
        if lock.in_flight.is_some_and(|request| request.kind == RequestKind::Unlock) {
            return;
        }

        let writes = if is_busy { None } else { self.allocate_value(node, lock.resource, lock.held, None) };
        let request = self.new_request(lock.resource, RequestKind::Unlock, Mode::Nl, force, writes);
        let next = self.users.token();
        trace_line!(self, "{node} releases {}: {next} {force:?} {writes:?}", lock.resource);

        let value = writes.map(value_block);
        let flags = force | Flags::VALBLK;

        if !is_busy {
            self.users.locks.remove(&token);
        }

        // A forced unlock first ends the pending request, whose completion is still reported.
        self.users.locks.insert(next, UserLock { in_flight: request, ..lock });
        let mut reply = Err(LockRefusal::NoMember);
        self.with_lockspace(node, |lockspace, now| {
            reply = lockspace.unlock(now, id, flags, next, value.as_ref());
        });
        self.handle_reply(node, next, reply);
    }

    fn handle_reply(&mut self, node: usize, token: u64, reply: Result<LockReply, LockRefusal>) {
        match reply {
            Ok(LockReply::Done(done)) => {
                let has_lease = self.time.now() < self.nodes[node].lease;
                let is_upgrade = self.users.locks.get(&token).is_some_and(|lock| {
                    let requested = lock.in_flight.map(|u| u.mode);
                    lock.held.is_none_or(|held| {
                        requested.is_some_and(|requested| !held.is_down_conversion(requested))
                    })
                });

                Invariant::Quorum
                    .check(has_lease || !is_upgrade || done.status != LockStatus::Granted, || {
                        format!("{node} grants {token} without a valid lease")
                    });

                self.handle_completion(node, &done);
            }
            Ok(LockReply::Pending(id)) => {
                if let Some(lock) = self.users.locks.get_mut(&token) {
                    lock.id = Some(id);
                }
            }
            Err(refusal) => self.handle_refusal(token, refusal),
        }
        self.users.track_idle_resources(self.time.now());
    }

    /// Handles a request that was rejected without being started.
    fn handle_refusal(&mut self, token: u64, refusal: LockRefusal) {
        trace_line!(self, "{token}: {refusal}");
        let Some(mut lock) = self.users.locks.remove(&token) else { return };
        let forced = lock.in_flight.is_some_and(|request| request.flags.has(Flags::FORCEUNLOCK));
        let is_expected = matches!(refusal, LockRefusal::NoMember | LockRefusal::NoQuorum)
            || refusal == LockRefusal::Busy && forced;

        Invariant::ExactlyOnce.check(is_expected, || format!("{token} is refused: {refusal}"));
        if refusal == LockRefusal::Busy {
            return;
        }

        if let Some(number) = lock.in_flight.take().and_then(|request| request.writes) {
            self.users.values.entry(lock.resource).or_default().incomplete.remove(&number);
        }

        if lock.held.is_some() {
            self.users.locks.insert(token, lock);
        }
    }

    pub fn notify_users(&mut self, node: usize, event: &LockEvent) {
        match event {
            LockEvent::Done(done) => {
                self.handle_completion(node, done);
                if self.is_mutated(Mutation::DuplicateCompletion) {
                    self.handle_completion(node, done);
                }
            }
            LockEvent::Blocks { lock: lock_id, mode, .. } => {
                self.handle_blocking_notice(node, *lock_id, *mode);
            }
            LockEvent::Lost { .. } => {
                let incarnation = self.nodes[node].incarnation;
                self.nodes[node].is_leaving = false;
                self.users.locks.retain(|_, lock| (lock.node, lock.incarnation) != (node, incarnation));
                self.users.mark_writes_in_doubt(node, incarnation);
            }
            _ => {}
        }
        self.users.track_idle_resources(self.time.now());
    }

    fn handle_blocking_notice(&mut self, node: usize, lock_id: LockId, mode: Mode) {
        let incarnation = self.nodes[node].incarnation;
        self.users.notified_at.insert((node, incarnation, lock_id), self.time.now());

        let is_match = |lock: &&mut UserLock| {
            (lock.node, lock.incarnation, lock.id) == (node, incarnation, Some(lock_id))
        };
        let Some(lock) = self.users.locks.values_mut().find(is_match) else { return };

        lock.is_notified = true;
        trace_line!(self, "{node} blocks a request for {mode:?}");

        let after = self.params.release_delay.max(us(100));
        self.time.after(after, SimEvent::Release(node, incarnation, lock_id));
    }

    /// Releases a lock after a blocking notification, even though the process may be waiting for another lock.
    pub fn release_blocking_lock(&mut self, node: usize, incarnation: u64, lock_id: LockId) {
        if self.nodes[node].incarnation != incarnation || self.nodes[node].lockspace.is_none() {
            return;
        }

        if self.nodes[node].is_paused || self.phase == Phase::Idle {
            self.time.after(ms(20), SimEvent::Release(node, incarnation, lock_id));
            return;
        }

        let is_match = |(_, lock): &(&u64, &UserLock)| {
            (lock.node, lock.incarnation, lock.id) == (node, incarnation, Some(lock_id))
        };
        let Some((&token, lock)) = self.users.locks.iter().find(is_match) else { return };
        let process = lock.process;

        let waits = |lock: &UserLock| {
            (lock.node, lock.incarnation, lock.process) == (node, incarnation, process)
                && lock.in_flight.is_some()
        };

        let is_stuck = self.params.deadlocks && self.users.locks.values().any(waits);
        if lock.in_flight.is_some() || is_stuck {
            self.time.after(ms(5), SimEvent::Release(node, incarnation, lock_id));
        } else if lock.is_notified {
            self.unlock(node, token, Flags::NONE);
        }
    }

    fn handle_completion(&mut self, node: usize, done: &Completion) {
        let token = done.token;
        if token == 0 || self.users.abandoned_tokens.remove(&token) {
            return;
        }
        let Some(mut lock) = self.users.locks.remove(&token) else {
            panic!("ExactlyOnce: {node} got a second completion for {token}: {done:?}")
        };
        let Some(request) = lock.in_flight.take() else {
            panic!("ExactlyOnce: {node} got a completion for {token} without a request: {done:?}")
        };

        trace_line!(self, "{node}: {token} is {:?}, {:?}", done.status, done.mode);
        self.trace.record(self.time.now(), "done", &[node as u64, token, done.status as u64]);
        self.check_noqueue_latency(node, token, &request);

        let is_consistent = match (request.kind, done.status) {
            (_, LockStatus::Lost) => return,
            (RequestKind::Unlock, status) => status == LockStatus::Unlocked && done.mode.is_none(),
            (_, LockStatus::Granted) => {
                let other = done.is_alternate_mode && request.flags.0 & (Flags::ALTPR | Flags::ALTCW).0 != 0;
                done.mode == Some(request.mode) || other
            }
            (RequestKind::New, _) => done.mode.is_none(),
            (RequestKind::Convert, _) => {
                done.mode == lock.held || done.is_demoted && done.mode == Some(Mode::Nl)
            }
        };

        let is_pr_or_cw = request.kind == RequestKind::Convert
            && is_middle_conversion(lock.held, request.mode, request.flags);
        let check = if is_pr_or_cw { Invariant::Middle } else { Invariant::ExactlyOnce };
        check.check(is_consistent, || format!("{lock:?} requested {request:?}, and got {done:?}"));

        if done.status == LockStatus::Deadlock {
            self.check_deadlock(token, &lock, &request);
        }

        if self.params.cancels || !self.params.is_steady_state() {
            self.users.ended.push((self.time.now(), UserLock { in_flight: Some(request), ..lock.clone() }));
        }

        let history = self.users.values.entry(lock.resource).or_default();
        if let Some(number) = request.writes {
            history.incomplete.remove(&number);
            history.committed = history.committed.max(number);
        }

        let forced = self
            .users
            .locks
            .values()
            .any(|o| o.id == lock.id && o.node == node && o.incarnation == lock.incarnation);

        lock.id = Some(done.lock);
        lock.held = done.mode;

        if done.status == LockStatus::Granted {
            lock.since = request.since;
            self.check_order(token, &lock, &request);
            self.check_value(&lock, &request, done);

            if !forced {
                self.check_compatibility(token, &lock);
            }
        }

        if lock.held.is_some() && !forced {
            self.users.locks.insert(token, lock);
        }
    }

    /// Checks, while no message is in flight, that a resource with waiters has a holder that blocks one of them, and that every
    /// such holder has been notified.
    pub fn check_waits(&self) {
        for resource in 0..self.params.resources as usize {
            let all = || self.users.locks.iter().filter(|(_, lock)| lock.resource == resource);
            let waits: Vec<(&u64, Mode)> =
                all().filter_map(|(token, lock)| Some((token, lock.in_flight?.mode))).collect();

            let is_blocking = |(token, lock): &(&u64, &UserLock)| {
                let blocks = |held: Mode| {
                    waits.iter().any(|(other, requested)| other != token && !held.is_compatible(*requested))
                };
                lock.held.is_some_and(blocks)
            };

            let holders: Vec<&UserLock> = all().filter(is_blocking).map(|(_, lock)| lock).collect();
            Invariant::Progress.check(waits.is_empty() || !holders.is_empty(), || {
                format!("{waits:?} are waiting, but no holder blocks them")
            });

            for lock in holders.into_iter().filter(|lock| lock.usable_mode() == lock.held) {
                let notified_at =
                    lock.id.and_then(|id| self.users.notified_at.get(&(lock.node, lock.incarnation, id)));
                Invariant::BlockerNotified.check(notified_at.is_some_and(|at| *at >= lock.since), || {
                    format!("{lock:?} blocks {waits:?}, but was not notified")
                });
            }
        }
    }

    /// Checks that no other lock is incompatible with this one.
    fn check_compatibility(&self, token: u64, lock: &UserLock) {
        let Some(mode) = lock.usable_mode() else { return };
        for (other, other_lock) in &self.users.locks {
            let Some(other_mode) = other_lock.usable_mode().filter(|_| other_lock.resource == lock.resource)
            else {
                continue;
            };

            if mode.is_compatible(other_mode) {
                continue;
            }

            let node = &self.nodes[other_lock.node];
            let has_failed = node.incarnation != other_lock.incarnation
                || self.is_unreachable(other_lock.node)
                || node.lockspace.is_none();
            let check = if has_failed { Invariant::Fenced } else { Invariant::Exclusive };

            check.check(false, || format!("{token} {lock:?} conflicts with {other} {other_lock:?}"));
        }
    }

    fn check_value(&self, lock: &UserLock, request: &InFlightRequest, done: &Completion) {
        let (Some(value), false) = (done.value, done.is_value_invalid) else { return };
        let history = &self.users.values[&lock.resource];
        let read = u64::from_le_bytes(value[..8].try_into().unwrap());

        let is_gone = |writer: &(usize, u64)| {
            let (node, incarnation) = writer;
            *writer == NO_WRITER
                || self.nodes[*node].incarnation != *incarnation
                || self.nodes[*node].lockspace.is_none()
                || self.is_unreachable(*node)
        };

        // Expect the latest value, ignoring writes whose writers failed before completion.
        let mut oldest_valid = history.last;
        while history.incomplete.get(&oldest_valid).is_some_and(is_gone) {
            oldest_valid -= 1;
        }

        if lock.held.is_some_and(|mode| mode <= Mode::Cr) {
            oldest_valid = oldest_valid.min(request.committed);
        }

        let is_valid = (oldest_valid..=history.last).contains(&read)
            || read == 0 && oldest_valid <= history.last_droppable;
        Invariant::Value.check(is_valid, || {
            format!(
                "{lock:?} reads {read}, but the last write was {} and the last durable one {oldest_valid}; values up to {} may have been dropped",
                history.last, history.last_droppable
            )
        });
    }

    /// Checks that this grant did not overtake a request that was made early enough to reach the master first.
    fn check_order(&self, token: u64, lock: &UserLock, request: &InFlightRequest) {
        if self.params.modes != Modes::Exclusive
            || self.params.deadlocks
            || !self.params.is_steady_state()
            || request.kind != RequestKind::New
        {
            return;
        }

        let waits = |o: &UserLock| {
            let earlier =
                |u: InFlightRequest| u.kind == RequestKind::New && u.since + ms(100) < request.since;
            o.resource == lock.resource && o.in_flight.is_some_and(earlier)
        };

        let first = self.users.locks.iter().find(|(_, o)| waits(o));
        Invariant::InOrder
            .check(first.is_none(), || format!("{token} {lock:?} {request:?} was granted before {first:?}"));
    }

    fn check_noqueue_latency(&self, node: usize, token: u64, request: &InFlightRequest) {
        if !request.flags.has(Flags::NOQUEUE) {
            return;
        }

        let limit = if self.params.is_steady_state() { ms(200) } else { Duration::from_secs(5) };
        let took = self.time.now().since(request.since.max(self.nodes[node].reconnected_at));
        Invariant::NoWait.check(took <= limit, || format!("{token} of {node} took {took:?}: {request:?}"));
    }

    /// Checks that a deadlock victim was part of a cycle.
    fn check_deadlock(&self, token: u64, lock: &UserLock, request: &InFlightRequest) {
        let mut all = self.users.locks.clone();
        all.insert(token, UserLock { in_flight: Some(*request), ..lock.clone() });

        // A member of the cycle may have canceled its request before the victim was notified.
        let late =
            self.users.ended.iter().filter(|(at, _)| *at >= request.since).map(|(_, lock)| lock.clone());
        all.extend((u64::MAX / 2..).zip(late));

        let key = |lock: &UserLock| (lock.node, lock.incarnation, lock.process);
        let mut reached = vec![key(lock)];
        let mut at = 0;
        while at < reached.len() {
            let waiting = all.values().filter(|o| key(o) == reached[at] && o.in_flight.is_some());
            let mut next = Vec::new();

            for waits in waiting {
                let requested = waits.in_flight.map_or(Mode::Nl, |u| u.mode);
                let blocks = |o: &&UserLock| {
                    let queued = o.in_flight.is_some_and(|u| u.kind != RequestKind::Unlock);
                    let held = o.held.is_some_and(|held| !held.is_compatible(requested));
                    o.resource == waits.resource && (held || queued) && (key(o) != key(waits))
                };

                next.extend(all.values().filter(blocks).map(key));
            }

            if next.contains(&key(lock)) {
                return;
            }

            next.retain(|key| !reached.contains(key));
            next.sort_unstable();
            next.dedup();
            reached.extend(next);
            at += 1;
        }

        Invariant::Deadlock
            .check(false, || format!("{token} {lock:?} {request:?} was not part of a deadlock"));
    }
}

fn value_block(number: u64) -> [u8; VALUE_BYTES] {
    let mut bytes = [7; VALUE_BYTES];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    bytes
}
