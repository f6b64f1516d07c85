//! A seeded simulation of users, a disk, its paths and a target, which fail in every permitted way. An oracle knows what each
//! block may hold.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::{Buf, Bufs, CompletionHandler, IoError, IoErrorKind, Op, Pool, Request};
use target_core::scsi::alua::AccessState;
use target_core::scsi::{LuConfig, ResetKind};
use world::disk::{
    CrashPolicy, Fault, FaultConfig, FaultEffect, FaultScope, FlushToken, InFlightPolicy, Latency, Oracle,
    ReadToken, TearGranularity, Timing, WriteToken,
};
use world::trace::{Trace, TraceMode};
use world::{RandomExt, Timeline, seeds};

use super::basics::{config, scan};
use super::mock_target::{LUN, MockTarget, TargetReply, fill};
use crate::disk::safety_rules::{DISABLED_RULE, SafetyRule};
use crate::disk::*;
use crate::scsi::{Command, CommandData, CommandOutcome, CompletedCommand, Sense, SenseKey, Status};

const BLOCK: u64 = 512;
/// SYNCHRONIZE CACHE (10), as the initiator sends it.
const SYNCHRONIZE_CACHE: u8 = 0x35;
/// The disk is small, so that requests overlap.
const BLOCKS: u64 = 48;
/// Commands on a connection that the initiator has lost reach the target within this time, if at all.
const ARRIVAL_DELAY_MAX: Duration = Duration::from_millis(900);
/// All requests must complete within this time after the last fault.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(400);

/// The parameters of one simulation run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SimulationParams {
    pub(crate) seed: u64,
    pub(crate) requests: u32,
}

struct InFlightCommand {
    command: Command,
    /// The command has reached the LUN.
    arrived: bool,
    /// A reset has aborted the command, so no reply will come.
    ended: bool,
}

#[derive(Default)]
struct SimulatedPath {
    /// The current session, until the initiator loses it.
    session: Option<u64>,
    /// Earlier sessions that still exist on the target.
    old_sessions: Vec<u64>,
    in_flight: BTreeMap<u64, InFlightCommand>,
    last_arrival_at: Mono,
    last_reply_at: Mono,
    /// Incremented whenever the path goes up or down, to invalidate events that were scheduled earlier.
    generation: u32,
    failed: bool,
}

enum SimulationEvent {
    /// A command reaches the target.
    CommandArrival { session: u64, token: u64, command: Command },
    /// A reply reaches the initiator.
    Reply { path: usize, session: u64, token: u64, outcome: CommandOutcome, data: Vec<u8> },
    /// A user submits a request.
    Submit,
    /// A fault is injected.
    InjectFault,
    /// The initiator logs in again.
    Up { path: usize, generation: u32 },
    /// The replacement timeout expires.
    Fail { path: usize, generation: u32 },
    /// The path's ALUA state returns to active/optimized.
    Access { path: usize },
    /// The reply to a LUN reset, which is sent once all aborted tasks have ended.
    Reset { path: usize, session: Option<u64>, token: u64 },
}

enum RequestKind {
    Read(ReadToken),
    Write(WriteToken),
    Discard(WriteToken),
    /// A flush, with three values recorded at its submission: `unreported_lost_blocks`, `reported_losses` and `data_losses`.
    Flush(FlushToken, BTreeSet<u64>, u32, u32),
    Map,
}

/// A violation that a simulation run found.
pub(crate) struct Violation {
    params: SimulationParams,
    message: String,
    trace: Trace,
}

impl fmt::Debug for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n{:?}: {}", self.trace.last(150).join("\n"), self.params, self.message)
    }
}

struct Simulation {
    params: SimulationParams,
    random: SeededRandom,
    time: Timeline<SimulationEvent>,
    pool: Pool,
    target: MockTarget,
    disk: Disk,
    paths: Vec<SimulatedPath>,
    /// The number of the last request.
    number: u64,
    oracle: Oracle,
    pending: BTreeMap<u64, RequestKind>,
    remaining_requests: u32,
    faults_left: u32,
    /// Users may see errors, because at some point all paths failed permanently or the medium failed.
    may_fail: bool,
    /// The number of data losses.
    data_losses: u32,
    /// The number of data losses that a failed flush has reported.
    reported_losses: u32,
    /// The scan result for the LUN on each path.
    infos: Vec<UnitInfo>,
    /// The target raises no unit attention for a new session, like some real targets.
    omits_unit_attention: bool,
    /// The LUN does not support FUA.
    no_fua: bool,
    /// A login does not abort the tasks of the previous session, as with stock tgt.
    keeps_old_tasks: bool,
    /// The target rejects resets.
    rejects_resets: bool,
    /// Blocks whose last write was lost with the cache. A flush must report their loss.
    unreported_lost_blocks: BTreeSet<u64>,
    discarded: BTreeSet<u64>,
    /// For each block, the latest request number that had been assigned when the block's last write completed.
    write_completed_at: BTreeMap<u64, u64>,
    completion_slot: Rc<CompletionSlot>,
    is_finishing: bool,
    trace: Trace,
}

/// Receives completed requests.
#[derive(Default)]
struct CompletionSlot(Cell<Option<(u64, Request)>>);

impl CompletionHandler for CompletionSlot {
    fn complete(&self, token: u64, request: Request) {
        self.0.set(Some((token, request)));
    }
}

macro_rules! cx {
    ($self:ident) => {
        &mut DiskContext { now: $self.time.now(), pool: &$self.pool.clone() }
    };
}

macro_rules! trace {
    ($self:ident, $($message:tt)*) => {
        $self.trace.log($self.time.now(), format_args!($($message)*));
    };
}

mod faults;

fn is_attention(outcome: &CommandOutcome) -> bool {
    matches!(outcome, CommandOutcome::Completed { sense, .. } if Sense::parse(sense).key == SenseKey::UnitAttention)
}

fn us(n: u64) -> Duration {
    Duration::from_micros(n)
}

/// Runs one simulation to completion.
pub(crate) fn run(params: SimulationParams) -> Result<(), Box<Violation>> {
    Simulation::new(params, TraceMode::Off).run_to_completion().map_err(|_| {
        // Repeat the same deterministic run with tracing enabled.
        let mut simulation = Simulation::new(params, TraceMode::Keep);
        let message = simulation.run_to_completion().expect_err("the same seed must reproduce the violation");
        Box::new(Violation { params, message, trace: std::mem::take(&mut simulation.trace) })
    })
}

impl Simulation {
    fn new(params: SimulationParams, trace_mode: TraceMode) -> Simulation {
        let mut random = SeededRandom::new(params.seed);
        let latency = Latency { min: us(10), max: us(300), slow_one_in: 20, slow_extra: us(5000) };
        let device = FaultConfig {
            timing: Timing::Timed(latency),
            crash: CrashPolicy::Any(TearGranularity::Logical),
            ..FaultConfig::harsh(BLOCKS * BLOCK, BLOCK as u32, params.seed)
        };

        let lu = LuConfig { write_cache: random.below(8) != 0, ..config() };
        let mut target = MockTarget::new(lu, device);
        let count = 1 + random.below(3) as usize;

        let disk_config = DiskConfig {
            selector: if random.below(2) == 0 { PathSelector::RoundRobin } else { PathSelector::ServiceTime },
            command: Duration::from_secs(1),
            queue_depth: 1 + random.below(8) as u32,
        };

        let pool = Pool::default();
        let mut disk = None;
        let mut paths = Vec::new();
        let mut infos = Vec::new();

        for i in 0..count {
            let session = target.login(1 + i as u16);
            let mut info = scan(&mut target, session).unwrap().luns.remove(0);
            info.fua &= params.seed % 5 != 2;

            let d = disk.get_or_insert_with(|| Disk::new(info.clone(), disk_config));
            d.add_path(&mut DiskContext { now: Mono::ZERO, pool: &pool }, PathId(i as u32), info.clone());
            infos.push(info);
            paths.push(SimulatedPath { session: Some(session), ..SimulatedPath::default() });
        }

        let mut simulation = Simulation {
            params,
            random,
            time: Timeline::starting(Mono::from_nanos(1)),
            pool,
            target,
            disk: disk.unwrap(),
            paths,
            number: 0,
            oracle: Oracle::new(BLOCK as usize),
            pending: BTreeMap::new(),
            remaining_requests: params.requests,
            faults_left: 0,
            may_fail: false,
            data_losses: 0,
            reported_losses: 0,
            infos,
            omits_unit_attention: params.seed % 3 == 1,
            no_fua: params.seed % 5 == 2,
            keeps_old_tasks: params.seed % 2 == 1,
            rejects_resets: params.seed % 11 == 4,
            unreported_lost_blocks: BTreeSet::new(),
            discarded: BTreeSet::new(),
            write_completed_at: BTreeMap::new(),
            completion_slot: Rc::default(),
            is_finishing: false,
            trace: Trace::new(trace_mode),
        };

        simulation.faults_left = simulation.random.below(12) as u32;
        for _ in 0..1 + simulation.random.below(8) {
            simulation.schedule(0, 100, SimulationEvent::Submit);
        }

        if simulation.faults_left > 0 {
            simulation.schedule(0, 5000, SimulationEvent::InjectFault);
        }
        simulation
    }

    /// Schedules `event` between `min` and `max` microseconds from now.
    fn schedule(&mut self, min: u64, max: u64, event: SimulationEvent) {
        self.time.after(self.random.time(us(min), us(max)), event);
    }

    fn run_to_completion(&mut self) -> Result<(), String> {
        let mut quiet_since = self.time.now();
        loop {
            if self.is_finished() {
                if self.is_finishing {
                    return self.check_final_state();
                }

                self.start_final_check();
                self.run_disk_actions()?;
            }

            let due = self.target.device.next_due().unwrap_or(Mono::NEVER);
            let at = self.time.next_due().min(due).min(self.disk.next_deadline());
            if at == Mono::NEVER {
                return Err(format!(
                    "no events remain, but {} requests are pending: {:#?}",
                    self.pending.len(),
                    self.disk
                ));
            }

            self.time.advance_to(at);
            if self.time.steps_at_instant() > 20_000 {
                return Err("livelock: simulated time does not advance".into());
            }

            if self.faults_left > 0 || self.remaining_requests > 0 {
                quiet_since = self.time.now();
            } else if self.time.now().since(quiet_since) > COMPLETION_TIMEOUT {
                return Err(format!("{} requests never completed: {:#?}", self.pending.len(), self.disk));
            }

            self.step()?;
        }
    }

    /// Clears all faults, then reads every block and flushes.
    fn start_final_check(&mut self) {
        self.is_finishing = true;
        self.target.device.clear_all();

        for path in 0..self.paths.len() {
            self.target.unit.set_access_state(1 + path as u16, AccessState::ActiveOptimized, false);
            if self.paths[path].session.is_none() {
                let generation = self.paths[path].generation;
                self.up(path, generation);
            }
        }

        let bufs = Bufs::from_iter([Buf::zeroed((BLOCKS * BLOCK) as usize)]);
        let read = RequestKind::Read(self.oracle.read(0..BLOCKS));
        self.submit(read, Request::read(0, bufs));

        let flush = RequestKind::Flush(
            self.oracle.flush(),
            self.unreported_lost_blocks.clone(),
            self.reported_losses,
            self.data_losses,
        );

        self.submit(flush, Request::flush());
    }

    /// Checks that everything that the last flush covered survives a crash.
    fn check_final_state(&mut self) -> Result<(), String> {
        self.target.device.crash_with(CrashPolicy::LoseAll, InFlightPolicy::Fail);
        for block in 0..BLOCKS {
            let mut bytes = [0; BLOCK as usize];
            self.target.device.medium(block * BLOCK, &mut bytes);
            self.oracle.check_after_crash(block, &bytes).map_err(|v| format!("at the end, {v}"))?;
        }
        Ok(())
    }

    fn is_finished(&self) -> bool {
        self.remaining_requests == 0 && self.faults_left == 0 && self.pending.is_empty()
    }

    fn step(&mut self) -> Result<(), String> {
        self.target.advance(self.time.now());
        self.process_completions();

        while let Some(event) = self.time.take_due() {
            self.event(event)?;
            self.process_completions();
            self.run_disk_actions()?;
        }

        if self.disk.next_deadline() <= self.time.now() {
            self.disk.tick(cx!(self));
        }

        self.run_disk_actions()
    }

    fn process_completions(&mut self) {
        for reply in std::mem::take(&mut self.target.replies) {
            let delay = us(5 + self.random.below(50));
            let Some(path) = self.paths.iter().position(|l| l.session == Some(reply.session)) else {
                continue;
            };

            let path_state = &mut self.paths[path];
            path_state.last_reply_at = path_state.last_reply_at.max(self.time.now() + delay);

            let mut at = path_state.last_reply_at;

            // With several connections, one of them may delay a reply.
            let flush =
                path_state.in_flight.get(&reply.token).is_some_and(|f| f.command.cdb[0] == SYNCHRONIZE_CACHE);
            if flush && self.params.seed.is_multiple_of(4) && !is_attention(&reply.outcome) {
                at = at + us(self.random.below(2000));
            }

            let TargetReply { session, token, outcome, data } = reply;
            self.time.at(at, SimulationEvent::Reply { path, session, token, outcome, data });
        }
    }

    fn event(&mut self, event: SimulationEvent) -> Result<(), String> {
        match event {
            SimulationEvent::CommandArrival { session, token, command } => {
                for path_state in &mut self.paths {
                    if path_state.session == Some(session)
                        && let Some(f) = path_state.in_flight.get_mut(&token)
                    {
                        f.arrived = true;
                    }
                }

                trace!(self, "   target: session {session} {:02x?}", &command.cdb[..10]);
                self.target.command(session, token, &command);
            }
            SimulationEvent::Reply { path, session, token, outcome, data } => {
                if self.paths[path].session == Some(session) {
                    self.send_reply(path, token, outcome, &data);
                }
            }
            SimulationEvent::Submit => self.submit_random_request(),
            SimulationEvent::InjectFault => self.inject_fault()?,
            SimulationEvent::Up { path, generation } => self.up(path, generation),
            SimulationEvent::Fail { path, generation } => {
                if self.paths[path].generation == generation {
                    trace!(self, "path {path} failed");
                    self.paths[path].failed = true;

                    if self.paths.iter().all(|l| l.failed) {
                        self.may_fail = true;
                    }

                    self.disk.path_failed(cx!(self), PathId(path as u32));
                }
            }
            SimulationEvent::Access { path } => {
                trace!(self, "path {path} is active/optimized again");
                self.target.unit.set_access_state(1 + path as u16, AccessState::ActiveOptimized, false);
            }
            SimulationEvent::Reset { path, session, token } => self.reply_to_reset(path, session, token),
        }
        Ok(())
    }

    /// Replies to a reset once the tasks that it aborted have ended.
    fn reply_to_reset(&mut self, path: usize, session: Option<u64>, token: u64) {
        if self.paths[path].session != session || session.is_none() {
            return self.disk.reset_done(cx!(self), token, ResetOutcome::NoResponse);
        }
        if self.rejects_resets {
            return self.disk.reset_done(cx!(self), token, ResetOutcome::Refused);
        }
        if self.target.is_settling() {
            return self.schedule(50, 100, SimulationEvent::Reset { path, session, token });
        }

        trace!(self, "the reset is done");
        self.complete_aborted_commands(path);
        self.disk.reset_done(cx!(self), token, ResetOutcome::Done);
    }

    /// Completes the commands that the target aborted without a reply, as the session would.
    fn complete_aborted_commands(&mut self, path: usize) {
        let ended: Vec<u64> = self.paths[path].in_flight.iter().filter(|f| f.1.ended).map(|f| *f.0).collect();
        for token in ended {
            self.send_reply(path, token, CommandOutcome::Aborted, &[]);
        }
    }

    fn send_reply(&mut self, path: usize, token: u64, outcome: CommandOutcome, data: &[u8]) {
        let Some(pending_command) = self.paths[path].in_flight.remove(&token) else { return };
        trace!(self, "  path {path} {:02x?} -> {outcome:02x?}", &pending_command.command.cdb[..2]);

        let mut bufs = pending_command.command.data.into_bufs();
        fill(&mut bufs, data);

        if self.no_fua && pending_command.command.cdb[0] == 0x1a && !data.is_empty() {
            // Clear the DPOFUA bit.
            bufs[0][2] &= !0x10;
        }

        self.disk.completed(cx!(self), token, CompletedCommand { outcome, bufs });
    }

    fn run_disk_actions(&mut self) -> Result<(), String> {
        while let Some(action) = self.disk.poll_action() {
            match action {
                DiskAction::Issue { path, token, command } => self.issue(path.0 as usize, token, command),
                DiskAction::Finish { request, result } => self.on_request_finished(request, result)?,
                DiskAction::Reset { path, token, .. } => {
                    trace!(self, "reset on path {}", path.0);
                    let path = path.0 as usize;

                    if !self.rejects_resets {
                        self.reset(ResetKind::LogicalUnit);
                    }

                    let session = self.paths[path].session;
                    self.schedule(50, 100, SimulationEvent::Reset { path, session, token });
                }
                DiskAction::Abort { path, .. } => self.complete_aborted_commands(path.0 as usize),
                DiskAction::Changed | DiskAction::WritesLost | DiskAction::Rescan(_) => {}
            }
        }
        Ok(())
    }

    /// Resets the LUN, which aborts its tasks without replying. The initiator notices through timeouts.
    fn reset(&mut self, kind: ResetKind) {
        self.target.abort_all();
        self.target.unit.reset(kind);

        for path in 0..self.paths.len() {
            let path_state = &mut self.paths[path];
            let Some(session) = path_state.session else { continue };

            // Replies that are already in transit still arrive, before the timeouts.
            let at = path_state.last_reply_at.max(self.time.now()) + Duration::from_secs(1);
            let lost = path_state.in_flight.iter_mut().filter(|f| f.1.arrived);
            let lost: Vec<u64> =
                lost.map(|(token, pending_command)| (*token, pending_command.ended = true).0).collect();
            for token in lost {
                let outcome = CommandOutcome::TimedOut;
                self.time.at(at, SimulationEvent::Reply { path, session, token, outcome, data: Vec::new() });
            }
        }
    }

    fn issue(&mut self, path: usize, token: u64, command: Command) {
        let path_state = &mut self.paths[path];
        let Some(session) = path_state.session else {
            let bufs = command.data.into_bufs();
            return self.disk.completed(
                cx!(self),
                token,
                CompletedCommand { outcome: CommandOutcome::ConnectionLost { sent: false }, bufs },
            );
        };

        let data = match &command.data {
            CommandData::None => CommandData::None,
            CommandData::In(b) => CommandData::In(b.iter().map(|b| Buf::zeroed(b.len())).collect()),
            CommandData::Out(b) => CommandData::Out(b.iter().map(|b| Buf::copy_of(b)).collect()),
        };

        let copy = Command { data, ..command };
        path_state.in_flight.insert(token, InFlightCommand { command, arrived: false, ended: false });

        // Commands of one session arrive in order (RFC 7143 4.2.2.1).
        path_state.last_arrival_at =
            path_state.last_arrival_at.max(self.time.now() + us(5 + self.random.below(50)));

        let mut at = path_state.last_arrival_at;

        // A write starts once its data has arrived, and later commands do not wait for it.
        if matches!(copy.data, CommandData::Out(_)) && self.random.one_in(4) {
            at = at + us(self.random.below(20_000));
        }

        if self.random.one_in(200) {
            let status = self.random.pick(&[Status::Busy, Status::TaskSetFull, Status::TaskAborted]);
            let outcome = CommandOutcome::Completed { status, sense: Default::default(), received: 0 };
            self.time.at(at, SimulationEvent::Reply { path, session, token, outcome, data: Vec::new() });
            return;
        }

        self.time.at(at, SimulationEvent::CommandArrival { session, token, command: copy });
    }

    fn random_blocks(&mut self) -> std::ops::Range<u64> {
        let start = self.random.below(BLOCKS);
        start..(start + 1 + self.random.below(8)).min(BLOCKS)
    }

    fn submit_random_request(&mut self) {
        if self.remaining_requests == 0 {
            return;
        }

        self.remaining_requests -= 1;
        let blocks = self.random_blocks();
        let offset = blocks.start * BLOCK;
        let len = (blocks.end - blocks.start) * BLOCK;

        let (kind, request) = match self.random.below(20) {
            0..=6 => {
                let bufs = Bufs::from_iter([Buf::zeroed(len as usize)]);
                (RequestKind::Read(self.oracle.read(blocks.clone())), Request::read(offset, bufs))
            }
            7..=14 => {
                let fua = self.random.one_in(8);
                let (token, data) = self.oracle.write(blocks.clone(), fua);
                (
                    RequestKind::Write(token),
                    Request::write(offset, Bufs::from_iter([Buf::copy_of(&data)]), fua),
                )
            }
            15..=17 => (
                RequestKind::Flush(
                    self.oracle.flush(),
                    self.unreported_lost_blocks.clone(),
                    self.reported_losses,
                    self.data_losses,
                ),
                Request::flush(),
            ),
            18 if self.random.one_in(2) => (RequestKind::Map, Request::new(Op::Map, offset, len)),
            18 => (
                RequestKind::Discard(self.oracle.zero(blocks.clone())),
                Request::new(Op::Discard, offset, len),
            ),
            _ => {
                let unmap = self.random.one_in(2);
                (
                    RequestKind::Write(self.oracle.zero(blocks.clone())),
                    Request::new(Op::WriteZeroes { unmap }, offset, len),
                )
            }
        };

        self.submit(kind, request);
    }

    fn submit(&mut self, kind: RequestKind, mut request: Request) {
        self.number += 1;
        trace!(self, "user submits {}: {request:?}", self.number);
        self.pending.insert(self.number, kind);
        request.push_frame(Rc::clone(&self.completion_slot) as Rc<dyn CompletionHandler>, self.number);
        self.disk.submit(cx!(self), request);
    }

    fn on_request_finished(&mut self, request: Request, result: Result<(), IoError>) -> Result<(), String> {
        request.complete(result);
        let Some((id, request)) = self.completion_slot.0.take() else {
            return Err("a request came back without its frame".into());
        };

        let Some(kind) = self.pending.remove(&id) else { return Err(format!("request {id} finished twice")) };
        trace!(self, "request {id} completed: {request:?}");

        // A failed flush reports a loss. Only flushes that were submitted before that report may report the same loss again.
        let is_expected_loss = matches!(kind, RequestKind::Flush(_, _, reported_losses, _) if self.data_losses > reported_losses);
        if let Err(e) = result
            && !self.may_fail
            && !(e.kind == IoErrorKind::Medium && is_expected_loss)
        {
            return Err(format!("{request:?} failed although no fault explains it"));
        }

        match kind {
            RequestKind::Read(token) if result.is_err() => self.oracle.read_failed(token),
            RequestKind::Read(token) => {
                let data: Vec<u8> = request.bufs.iter().map(|b| &b[..]).collect::<Vec<_>>().concat();
                self.oracle.read_done(token, &data).map_err(|v| format!("read {id}: {v}"))?;
            }
            RequestKind::Write(token) => {
                self.oracle.write_done(token, result.is_ok());
                if result.is_ok() {
                    let end = (request.offset + request.len) / BLOCK;
                    for block in request.offset / BLOCK..end {
                        self.unreported_lost_blocks.remove(&block);
                        self.discarded.remove(&block);
                        self.write_completed_at.insert(block, self.number);
                    }
                }
            }
            RequestKind::Discard(token) => {
                self.oracle.discard_done(token);

                // Discarded blocks are no longer needed, so no flush has to report their loss.
                let blocks = request.offset / BLOCK..(request.offset + request.len) / BLOCK;
                self.unreported_lost_blocks.retain(|b| !blocks.contains(b));
                self.discarded.extend(blocks);
            }
            RequestKind::Flush(token, lost_blocks, _, losses) => {
                if result.is_err() {
                    // A loss that occurred after this flush was submitted may still be reported by another flush.
                    self.reported_losses = self.reported_losses.max(losses);
                }

                if result.is_err() {
                    self.unreported_lost_blocks.clear();
                } else if let Some(block) = lost_blocks.intersection(&self.unreported_lost_blocks).next() {
                    return Err(format!(
                        "flush {id} succeeded, but block {block}, which it covers, was lost"
                    ));
                }

                self.oracle.flush_done(token, result.is_ok());
            }
            RequestKind::Map => {}
        }

        if !self.is_finishing {
            self.schedule(0, 300, SimulationEvent::Submit);
        }
        Ok(())
    }
}

/// Returns the violation of the first seed that fails, if any.
fn first_violation(seeds: std::ops::Range<u64>) -> Option<Box<Violation>> {
    seeds.into_iter().find_map(|seed| run(SimulationParams { seed, requests: 150 }).err())
}

#[test]
fn flushes_report_lost_writes_under_faults() {
    if let Some(found) = first_violation(seeds(800)) {
        panic!("{found:?}");
    }
}

/// Disabling any one rule must cause a violation.
#[test]
fn disabling_any_safety_rule_causes_a_violation() {
    for rule in SafetyRule::ALL {
        // Start at a seed that is known to detect the rule. After a change to the disk, a later one will.
        let first = match rule {
            SafetyRule::CoverAcknowledged => 120,
            SafetyRule::LossByFlushError => 508,
            SafetyRule::WaitForStaleWrites => 860,
            SafetyRule::LossByPath => 1225,
            SafetyRule::OutliveLogins => 1557,
            SafetyRule::DropStaleFlush => 1911,
            SafetyRule::FlushInOrder => 18_992,
            _ => 0,
        };

        DISABLED_RULE.set(Some(rule));
        let Some(violation) = first_violation(first..first + 40_000) else {
            panic!("disabling {rule:?} caused no violation")
        };
        println!("{rule:?}: seed {}", violation.params.seed);
    }
}
