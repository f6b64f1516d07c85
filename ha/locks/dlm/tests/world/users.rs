//! Simulated processes that acquire and release locks, and their combined state, which is more complete than any node's view.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Entropy, Mono};
use plinth_ha_dlm::{
    Completion, Flags, LockEvent, LockId, LockRefusal, LockReply, LockRequest, LockStatus, Mode, VALUE_BYTES,
};
use world::RandomExt;

use crate::invariants::Invariant;
use crate::mutation::Mutation;
use crate::simulation::{Modes, Phase, SimEvent, World, ms, say, us};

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
    open: BTreeMap<u64, (usize, u64)>,
    /// Since when no process has held a lock on the resource.
    free: Option<Mono>,
    /// The latest value that may have been dropped because the resource was unlocked for a long time.
    freed: u64,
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
pub fn is_middle_conversion(held: Option<Mode>, wanted: Mode, flags: Flags) -> bool {
    let middle = |mode: Mode| matches!(mode, Mode::Pr | Mode::Cw);
    let other = [(Flags::ALTPR, Mode::Pr), (Flags::ALTCW, Mode::Cw)];
    let other = other.into_iter().filter(|(flag, _)| flags.has(*flag)).map(|(_, mode)| mode);
    held.is_some_and(middle) && other.chain([wanted]).any(|end| middle(end) && Some(end) != held)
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
        let is_over = |own: &UserLock| own.node == node && own.incarnation <= incarnation;
        self.ended.extend(self.locks.values().filter(|own| is_over(own)).map(|own| (now, own.clone())));
        self.locks.retain(|_, own| !is_over(own));
        self.mark_writes_in_doubt(node, incarnation);
        self.track_idle_resources(now);
    }

    /// Marks an incarnation's unacknowledged writes as in doubt.
    fn mark_writes_in_doubt(&mut self, node: usize, incarnation: u64) {
        let open = self.values.values_mut().flat_map(|written| written.open.values_mut());
        open.filter(|by| by.0 == node && by.1 <= incarnation).for_each(|by| *by = NO_WRITER);
    }

    fn track_idle_resources(&mut self, now: Mono) {
        for (resource, written) in &mut self.values {
            let has = |own: &UserLock| own.resource == *resource && own.usable_mode().is_some();
            if self.locks.values().any(has) {
                written.free = None;
            } else if now.since(*written.free.get_or_insert(now)) >= IDLE_RESOURCE_TTL {
                written.freed = written.last;
            }
        }
    }

    /// Allows all values to be lost, because no node that knew them remains.
    pub fn allow_value_loss(&mut self) {
        self.values.values_mut().for_each(|written| written.freed = written.last);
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
        let is_over = self.phase == Phase::Drain && self.users.locks.is_empty();
        if n.incarnation != incarnation || n.lockspace.is_none() || is_over {
            return;
        }
        let most = if self.plan.deadlocks { 60_000 } else { 25_000 };
        let after = self.random.time(us(200), us(most));
        self.time.after(after, SimEvent::ProcessStep(node, process, incarnation));
        if n.is_paused || n.is_leaving || matches!(self.phase, Phase::Startup | Phase::Idle) {
            return;
        }
        let own = |(_, own): &(&u64, &UserLock)| {
            (own.node, own.incarnation, own.process) == (node, incarnation, process)
        };
        let all: Vec<u64> = self.users.locks.iter().filter(own).map(|(token, _)| *token).collect();
        let busy = all.iter().copied().find(|token| self.users.locks[token].in_flight.is_some());
        if let Some(token) = busy {
            if self.plan.cancels && self.phase == Phase::Busy && self.random.one_in(50) {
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
        if self.users.request_count >= self.plan.requests {
            return;
        }
        if self.plan.cancels && self.random.one_in(50) {
            return self.exit(node, process);
        }
        let may = |token: &u64| {
            !self.users.locks[token].holds_until_notified || self.users.locks[token].is_notified
        };
        let free: Vec<u64> = all.iter().copied().filter(may).collect();
        match self.random.below(10) {
            _ if all.is_empty() => self.lock(node, process),
            0..4 if all.len() < self.plan.locks_each => self.lock(node, process),
            4..7 => {
                let token = self.random.pick(&all);
                self.convert(node, token);
            }
            _ if !free.is_empty() => {
                let token = self.random.pick(&free);
                self.unlock(node, token, Flags::NONE);
            }
            _ => {}
        }
    }

    /// Terminates a process with all of its locks and requests. A new process then reuses its PID.
    fn exit(&mut self, node: usize, process: usize) {
        say!(self, "{node}.{process} exits");
        let incarnation = self.nodes[node].incarnation;
        let is_its =
            |own: &UserLock| (own.node, own.incarnation, own.process) == (node, incarnation, process);
        let all = self.users.locks.iter().filter(|(_, own)| is_its(own)).map(|(token, _)| *token);
        for token in all.collect::<Vec<_>>() {
            let Some(own) = self.users.locks.remove(&token) else { continue };
            self.users.ended.push((self.time.now(), own.clone()));
            let Some(under) = own.in_flight else { continue };
            self.users.abandoned_tokens.insert(token);
            let open = &mut self.users.values.entry(own.resource).or_default().open;
            open.entry(under.writes.unwrap_or_default()).and_modify(|by| *by = NO_WRITER);
        }
        self.with_lockspace(node, |lockspace, now| lockspace.exit(now, process as u32 + 1));
        self.users.track_idle_resources(self.time.now());
    }

    /// Occasionally cancels a waiting request or force-unlocks its lock.
    fn abandon_stalled_request(&mut self, node: usize, token: u64) {
        let own = &self.users.locks[&token];
        let (Some(under), Some(id)) = (own.in_flight, own.id) else { return };
        if !self.plan.cancels || under.kind == RequestKind::Unlock || self.phase != Phase::Busy {
            return;
        }
        match self.random.below(12) {
            0 => {
                say!(self, "{node} cancels {token}");
                self.with_lockspace(node, |lockspace, now| {
                    let _ = lockspace.cancel(now, id);
                });
            }
            1 => self.unlock(node, token, Flags::FORCEUNLOCK),
            _ => {}
        }
    }

    fn random_mode(&mut self) -> Mode {
        let all: &[Mode] = match self.plan.modes {
            Modes::Any => &[Mode::Nl, Mode::Cr, Mode::Cw, Mode::Pr, Mode::Pr, Mode::Pw, Mode::Ex],
            Modes::Middle => &[Mode::Pr, Mode::Cw, Mode::Pr, Mode::Cw, Mode::Nl],
            Modes::Exclusive => &[Mode::Ex],
        };
        self.random.pick(all)
    }

    fn lock(&mut self, node: usize, process: usize) {
        let resource = self.random.below(self.plan.resources) as usize;
        let held = |own: &UserLock| (own.node, own.process, own.resource) == (node, process, resource);
        if self.users.locks.values().any(held) {
            return;
        }
        let mode = self.random_mode();
        let mut flags = Flags::VALBLK;
        match self.random.below(12) {
            _ if self.plan.uses_no_flags() => {}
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
        let under = self.new_request(resource, RequestKind::New, mode, flags, None);
        let keeps = self.random.one_in(2);
        let incarnation = self.nodes[node].incarnation;
        let (id, held, is_notified) = (None, None, false);
        let own = UserLock {
            node,
            incarnation,
            process,
            resource,
            id,
            held,
            in_flight: under,
            is_notified,
            holds_until_notified: keeps,
            since: self.time.now(),
        };
        say!(self, "{node}.{process} requests {mode:?} on {resource}: {token} {flags:?}");
        self.users.locks.insert(token, own);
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
    fn write(&mut self, node: usize, resource: usize, held: Option<Mode>, to: Option<Mode>) -> Option<u64> {
        let held = held.filter(|mode| mode.writes())?;
        if to.is_some_and(|to| !held.is_down_conversion(to)) {
            return None;
        }
        let incarnation = self.nodes[node].incarnation;
        let written = self.users.values.entry(resource).or_default();
        written.last += 1;
        written.open.insert(written.last, (node, incarnation));
        Some(written.last)
    }

    fn convert(&mut self, node: usize, token: u64) {
        let Some(mut own) = self.users.locks.remove(&token) else { return };
        let (mode, held) = (self.random_mode(), own.held);
        let mut flags = Flags::VALBLK;
        let gives_up = held.is_some_and(|held| held.is_down_conversion(mode));
        match self.random.below(10) {
            _ if self.plan.uses_no_flags() || gives_up => {}
            0 | 1 => flags = flags | Flags::NOQUEUE,
            2..5 => flags = flags | Flags::CONVDEADLK,
            5 => flags = flags | Flags::QUECVT,
            6 => flags = flags | Flags::ALTPR,
            7 => flags = flags | Flags::ALTCW,
            _ => {}
        }
        let writes = self.write(node, own.resource, held, Some(mode));
        own.in_flight = self.new_request(own.resource, RequestKind::Convert, mode, flags, writes);
        own.is_notified = false;
        let (id, token) = (own.id.unwrap(), self.users.token());
        say!(self, "{node} converts {held:?} of {} to {mode:?}: {token} {flags:?} {writes:?}", own.resource);
        self.users.locks.insert(token, own);
        self.users.request_count += 1;
        let value = writes.map(bytes);
        let mut reply = Err(LockRefusal::NoMember);
        self.with_lockspace(node, |m, now| reply = m.convert(now, id, (mode, flags), token, value.as_ref()));
        self.handle_reply(node, token, reply);
    }

    pub fn unlock(&mut self, node: usize, token: u64, force: Flags) {
        let Some(own) = self.users.locks.get(&token).cloned() else { return };
        let (Some(id), is_busy) = (own.id, own.in_flight.is_some()) else { return };
        if own.in_flight.is_some_and(|under| under.kind == RequestKind::Unlock) {
            return;
        }
        let writes = if is_busy { None } else { self.write(node, own.resource, own.held, None) };
        let under = self.new_request(own.resource, RequestKind::Unlock, Mode::Nl, force, writes);
        let next = self.users.token();
        say!(self, "{node} releases {}: {next} {force:?} {writes:?}", own.resource);
        let value = writes.map(bytes);
        let flags = force | Flags::VALBLK;
        if !is_busy {
            self.users.locks.remove(&token);
        }
        // A forced unlock first ends the pending request, whose completion is still reported.
        self.users.locks.insert(next, UserLock { in_flight: under, ..own });
        let mut reply = Err(LockRefusal::NoMember);
        self.with_lockspace(node, |lockspace, now| {
            reply = lockspace.unlock(now, id, flags, next, value.as_ref());
        });
        self.handle_reply(node, next, reply);
    }

    fn handle_reply(&mut self, node: usize, token: u64, reply: Result<LockReply, LockRefusal>) {
        match reply {
            Ok(LockReply::Done(done)) => {
                let acts = self.time.now() < self.nodes[node].lease;
                let rises = self.users.locks.get(&token).is_some_and(|own| {
                    let wanted = own.in_flight.map(|u| u.mode);
                    own.held.is_none_or(|held| wanted.is_some_and(|wanted| !held.is_down_conversion(wanted)))
                });
                Invariant::Quorum.check(acts || !rises || done.status != LockStatus::Granted, || {
                    format!("{node} grants {token} without a valid lease")
                });
                self.done(node, &done);
            }
            Ok(LockReply::Pending(id)) => {
                if let Some(own) = self.users.locks.get_mut(&token) {
                    own.id = Some(id);
                }
            }
            Err(refusal) => self.refused(token, refusal),
        }
        self.users.track_idle_resources(self.time.now());
    }

    /// Handles a request that was rejected without being started.
    fn refused(&mut self, token: u64, refusal: LockRefusal) {
        say!(self, "{token}: {refusal}");
        let Some(mut own) = self.users.locks.remove(&token) else { return };
        let forced = own.in_flight.is_some_and(|under| under.flags.has(Flags::FORCEUNLOCK));
        let fair = matches!(refusal, LockRefusal::NoMember | LockRefusal::NoQuorum)
            || refusal == LockRefusal::Busy && forced;
        Invariant::ExactlyOnce.check(fair, || format!("{token} is refused: {refusal}"));
        if refusal == LockRefusal::Busy {
            return;
        }
        if let Some(number) = own.in_flight.take().and_then(|under| under.writes) {
            self.users.values.entry(own.resource).or_default().open.remove(&number);
        }
        if own.held.is_some() {
            self.users.locks.insert(token, own);
        }
    }

    pub fn notify_users(&mut self, node: usize, event: &LockEvent) {
        match event {
            LockEvent::Done(done) => {
                self.done(node, done);
                if self.does(Mutation::DuplicateCompletion) {
                    self.done(node, done);
                }
            }
            LockEvent::Blocks { lock, mode, .. } => self.handle_blocking_notice(node, *lock, *mode),
            LockEvent::Lost { .. } => {
                let incarnation = self.nodes[node].incarnation;
                self.nodes[node].is_leaving = false;
                self.users.locks.retain(|_, own| (own.node, own.incarnation) != (node, incarnation));
                self.users.mark_writes_in_doubt(node, incarnation);
            }
            _ => {}
        }
        self.users.track_idle_resources(self.time.now());
    }

    fn handle_blocking_notice(&mut self, node: usize, lock: LockId, mode: Mode) {
        let incarnation = self.nodes[node].incarnation;
        self.users.notified_at.insert((node, incarnation, lock), self.time.now());
        let is_match =
            |own: &&mut UserLock| (own.node, own.incarnation, own.id) == (node, incarnation, Some(lock));
        let Some(own) = self.users.locks.values_mut().find(is_match) else { return };
        own.is_notified = true;
        say!(self, "{node} blocks a request for {mode:?}");
        let after = self.plan.release_delay.max(us(100));
        self.time.after(after, SimEvent::Release(node, incarnation, lock));
    }

    /// Releases a lock after a blocking notification, even though the process may be waiting for another lock.
    pub fn release_blocking_lock(&mut self, node: usize, incarnation: u64, lock: LockId) {
        if self.nodes[node].incarnation != incarnation || self.nodes[node].lockspace.is_none() {
            return;
        }
        if self.nodes[node].is_paused || self.phase == Phase::Idle {
            self.time.after(ms(20), SimEvent::Release(node, incarnation, lock));
            return;
        }
        let is_match = |(_, own): &(&u64, &UserLock)| {
            (own.node, own.incarnation, own.id) == (node, incarnation, Some(lock))
        };
        let Some((&token, own)) = self.users.locks.iter().find(is_match) else { return };
        let process = own.process;
        let waits = |own: &UserLock| {
            (own.node, own.incarnation, own.process) == (node, incarnation, process)
                && own.in_flight.is_some()
        };
        let is_stuck = self.plan.deadlocks && self.users.locks.values().any(waits);
        if own.in_flight.is_some() || is_stuck {
            self.time.after(ms(5), SimEvent::Release(node, incarnation, lock));
        } else if own.is_notified {
            self.unlock(node, token, Flags::NONE);
        }
    }

    fn done(&mut self, node: usize, done: &Completion) {
        let token = done.token;
        if token == 0 || self.users.abandoned_tokens.remove(&token) {
            return;
        }
        let Some(mut own) = self.users.locks.remove(&token) else {
            panic!("Once: {node} got a second completion for {token}: {done:?}")
        };
        let Some(under) = own.in_flight.take() else {
            panic!("Once: {node} got a completion for {token} without a request: {done:?}")
        };
        say!(self, "{node}: {token} is {:?}, {:?}", done.status, done.mode);
        self.trace.record(self.time.now(), "done", &[node as u64, token, done.status as u64]);
        self.check_time(node, token, &under);
        let ended = match (under.kind, done.status) {
            (_, LockStatus::Lost) => return,
            (RequestKind::Unlock, status) => status == LockStatus::Unlocked && done.mode.is_none(),
            (_, LockStatus::Granted) => {
                let other = done.is_alternate_mode && under.flags.0 & (Flags::ALTPR | Flags::ALTCW).0 != 0;
                done.mode == Some(under.mode) || other
            }
            (RequestKind::New, _) => done.mode.is_none(),
            (RequestKind::Convert, _) => {
                done.mode == own.held || done.is_demoted && done.mode == Some(Mode::Nl)
            }
        };
        let is_pr_or_cw =
            under.kind == RequestKind::Convert && is_middle_conversion(own.held, under.mode, under.flags);
        let check = if is_pr_or_cw { Invariant::Middle } else { Invariant::ExactlyOnce };
        check.check(ended, || format!("{own:?} requested {under:?}, and got {done:?}"));
        if done.status == LockStatus::Deadlock {
            self.check_deadlock(token, &own, &under);
        }
        if self.plan.cancels || !self.plan.is_steady_state() {
            self.users.ended.push((self.time.now(), UserLock { in_flight: Some(under), ..own.clone() }));
        }
        let written = self.users.values.entry(own.resource).or_default();
        if let Some(number) = under.writes {
            written.open.remove(&number);
            written.committed = written.committed.max(number);
        }
        let forced = self
            .users
            .locks
            .values()
            .any(|o| o.id == own.id && o.node == node && o.incarnation == own.incarnation);
        (own.id, own.held) = (Some(done.lock), done.mode);
        if done.status == LockStatus::Granted {
            own.since = under.since;
            self.check_order(token, &own, &under);
            self.check_value(&own, &under, done);
            if !forced {
                self.check_others(token, &own);
            }
        }
        if own.held.is_some() && !forced {
            self.users.locks.insert(token, own);
        }
    }

    /// Checks, while no message is in flight, that a resource with waiters has a holder that blocks one of them, and that every
    /// such holder has been notified.
    pub fn check_waits(&self) {
        for resource in 0..self.plan.resources as usize {
            let all = || self.users.locks.iter().filter(|(_, own)| own.resource == resource);
            let waits: Vec<(&u64, Mode)> =
                all().filter_map(|(token, own)| Some((token, own.in_flight?.mode))).collect();
            let is_blocking = |(token, own): &(&u64, &UserLock)| {
                let blocks = |held: Mode| {
                    waits.iter().any(|(other, wanted)| other != token && !held.is_compatible(*wanted))
                };
                own.held.is_some_and(blocks)
            };
            let holders: Vec<&UserLock> = all().filter(is_blocking).map(|(_, own)| own).collect();
            Invariant::Progress.check(waits.is_empty() || !holders.is_empty(), || {
                format!("{waits:?} are waiting, but no holder blocks them")
            });
            for own in holders.into_iter().filter(|own| own.usable_mode() == own.held) {
                let notified_at =
                    own.id.and_then(|id| self.users.notified_at.get(&(own.node, own.incarnation, id)));
                Invariant::BlockerNotified.check(notified_at.is_some_and(|at| *at >= own.since), || {
                    format!("{own:?} blocks {waits:?}, but was not notified")
                });
            }
        }
    }

    /// Checks that no other lock is incompatible with this one.
    fn check_others(&self, token: u64, own: &UserLock) {
        let Some(mode) = own.usable_mode() else { return };
        for (other, their) in &self.users.locks {
            let Some(theirs) = their.usable_mode().filter(|_| their.resource == own.resource) else {
                continue;
            };
            if mode.is_compatible(theirs) {
                continue;
            }
            let node = &self.nodes[their.node];
            let is_lost = node.incarnation != their.incarnation
                || self.is_unreachable(their.node)
                || node.lockspace.is_none();
            let check = if is_lost { Invariant::Fenced } else { Invariant::Exclusive };
            check.check(false, || format!("{token} {own:?} conflicts with {other} {their:?}"));
        }
    }

    fn check_value(&self, own: &UserLock, under: &InFlightRequest, done: &Completion) {
        let (Some(value), false) = (done.value, done.is_value_invalid) else { return };
        let written = &self.users.values[&own.resource];
        let read = u64::from_le_bytes(value[..8].try_into().unwrap());
        let is_gone = |by: &(usize, u64)| {
            let (node, incarnation) = by;
            *by == NO_WRITER
                || self.nodes[*node].incarnation != *incarnation
                || self.nodes[*node].lockspace.is_none()
                || self.is_unreachable(*node)
        };
        // Expect the latest value, ignoring writes whose writers failed before completion.
        let mut least = written.last;
        while written.open.get(&least).is_some_and(is_gone) {
            least -= 1;
        }
        if own.held.is_some_and(|mode| mode <= Mode::Cr) {
            least = least.min(under.committed);
        }
        let is_valid = (least..=written.last).contains(&read) || read == 0 && least <= written.freed;
        Invariant::Value.check(is_valid, || {
            format!(
                "{own:?} reads {read}, but the last write was {} and the last durable one {least}; values up to {} may have been dropped",
                written.last, written.freed
            )
        });
    }

    /// Checks that no request is still waiting that was made early enough to have reached the master first.
    fn check_order(&self, token: u64, own: &UserLock, under: &InFlightRequest) {
        if self.plan.modes != Modes::Exclusive
            || self.plan.deadlocks
            || !self.plan.is_steady_state()
            || under.kind != RequestKind::New
        {
            return;
        }
        let waits = |o: &UserLock| {
            let earlier = |u: InFlightRequest| u.kind == RequestKind::New && u.since + ms(100) < under.since;
            o.resource == own.resource && o.in_flight.is_some_and(earlier)
        };
        let first = self.users.locks.iter().find(|(_, o)| waits(o));
        Invariant::InOrder
            .check(first.is_none(), || format!("{token} {own:?} {under:?} was granted before {first:?}"));
    }

    fn check_time(&self, node: usize, token: u64, under: &InFlightRequest) {
        if !under.flags.has(Flags::NOQUEUE) {
            return;
        }
        let most = if self.plan.is_steady_state() { ms(200) } else { Duration::from_secs(5) };
        let took = self.time.now().since(under.since.max(self.nodes[node].reconnected_at));
        Invariant::NoWait.check(took <= most, || format!("{token} of {node} took {took:?}: {under:?}"));
    }

    /// Checks that a deadlock victim was part of a cycle.
    fn check_deadlock(&self, token: u64, own: &UserLock, under: &InFlightRequest) {
        let mut all = self.users.locks.clone();
        all.insert(token, UserLock { in_flight: Some(*under), ..own.clone() });
        // A member of the cycle may have canceled its request before the victim was notified.
        let late = self.users.ended.iter().filter(|(at, _)| *at >= under.since).map(|(_, own)| own.clone());
        all.extend((u64::MAX / 2..).zip(late));
        let key = |own: &UserLock| (own.node, own.incarnation, own.process);
        let mut reached = vec![key(own)];
        let mut at = 0;
        while at < reached.len() {
            let waiting = all.values().filter(|o| key(o) == reached[at] && o.in_flight.is_some());
            let mut next = Vec::new();
            for waits in waiting {
                let wanted = waits.in_flight.map_or(Mode::Nl, |u| u.mode);
                let blocks = |o: &&UserLock| {
                    let queued = o.in_flight.is_some_and(|u| u.kind != RequestKind::Unlock);
                    let held = o.held.is_some_and(|held| !held.is_compatible(wanted));
                    o.resource == waits.resource && (held || queued) && (key(o) != key(waits))
                };
                next.extend(all.values().filter(blocks).map(key));
            }
            if next.contains(&key(own)) {
                return;
            }
            next.retain(|key| !reached.contains(key));
            next.sort_unstable();
            next.dedup();
            reached.extend(next);
            at += 1;
        }
        Invariant::Deadlock.check(false, || format!("{token} {own:?} {under:?} was not part of a deadlock"));
    }
}

fn bytes(number: u64) -> [u8; VALUE_BYTES] {
    let mut bytes = [7; VALUE_BYTES];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    bytes
}
