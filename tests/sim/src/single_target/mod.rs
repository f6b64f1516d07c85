//! The simulation of one target and its initiators: clock, nodes, load and faults. One step handles one point in time.
//!
//! After the load phase, all faults are cleared and every outstanding command must complete. Then all blocks are read, all
//! initiators log out, and the target must hold no resources.

mod fencing;
mod scenario;

use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::IoErrorKind;
use iscsi::params::NegotiationSettings;
use iscsi::pdu::TmfFunction;
pub use scenario::{ALL, Scenario};
use world::disk::{Fault, FaultConfig, FaultDevice, FaultEffect, FaultId, FaultScope, Latency, Timing};
use world::streams::{Arrival, LinkSide, StreamConfig, StreamNetwork};
use world::{Timeline, Trace};

use crate::checker::{BLOCK, CommandChecker, Verdict};
use crate::initiator::{Initiator, InitiatorEvent};
use crate::run::RunSummary;
use crate::target::{Mutation, TargetConfig};
use crate::target_node::TargetNode;
use crate::{Failure, fail};

/// The number of blocks used per LUN. It is small so that commands collide.
const BLOCKS: u64 = 96;
/// The largest transfer, in blocks.
const TRANSFER_MAX: u64 = 40;
/// The virtual time allowed for recovery after the faults have ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);

/// An initiator's progress in clearing a LUN's unit attentions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UnitAttentionPhase {
    /// The initiator is not logged in, or has sent nothing yet.
    No,
    /// The first TEST UNIT READY is in flight, and must report a unit attention.
    First,
    /// A later TEST UNIT READY is in flight.
    Retrying,
    /// The LUN is ready for use.
    Done,
}

/// A simulation of one target and its initiators.
pub struct TargetSim {
    scenario: Scenario,
    /// The clock, and the scheduled ends of disk faults.
    time: Timeline<(usize, FaultId)>,
    random: SeededRandom,
    trace: Trace,
    net: StreamNetwork,
    node: TargetNode,
    initiators: Vec<Initiator>,
    /// Indexed by initiator and LUN.
    attention_phases: Vec<Vec<UnitAttentionPhase>>,
    next_load: Vec<Mono>,
    next_fault: Mono,
    /// Indexed by initiator.
    fences: Vec<fencing::FenceProgress>,
    checker: CommandChecker,
    faults_ended: bool,
    summary: RunSummary,
}

impl TargetSim {
    /// Creates the simulation for a seed.
    pub fn new(
        scenario: &Scenario,
        seed: u64,
        mutation: Option<Mutation>,
        verbose: bool,
    ) -> Result<Self, Failure> {
        let mut random = SeededRandom::new(seed ^ 0x776f_726c);
        let disk = |i: usize| {
            let mut config = FaultConfig::harsh(BLOCKS * BLOCK, BLOCK as u32, seed ^ (i as u64) << 32);
            config.timing = Timing::Timed(Latency { slow_one_in: 200, ..Latency::default() });

            // Do not evict pages after a flush error. An eviction would expose a failed write before the initiators learn of the
            // failure, and the oracle could not distinguish that from data loss.
            config.evict_after_flush_error = false;
            FaultDevice::new(config)
        };

        let disks: Vec<FaultDevice> = (0..scenario.lun_count).map(disk).collect();
        let mut params =
            NegotiationSettings { max_recv_len: 512 << random.below(8), ..NegotiationSettings::default() };
        params.session.max_outstanding_r2t = 1 + random.below(4) as u16;

        let nop_interval = random.below(6) as u32;
        let config = TargetConfig {
            params,
            nop_interval,
            block_bytes: BLOCK as u32,
            first_lun: 0,
            orders_writes: !scenario.fences,
            intact_since: Mono::ZERO,
            mutation,
        };

        let node = TargetNode::start(Mono::ZERO, config, disks, seed)?;
        let mut world = TargetSim {
            scenario: *scenario,
            time: Timeline::default(),
            trace: Trace::new(verbose.into()),
            net: StreamNetwork::new(StreamConfig::default(), seed),
            node,
            initiators: (0..scenario.initiators)
                .map(|i| Initiator::new(i, (scenario.fences && i > 0).then_some(1), seed))
                .collect(),
            attention_phases: vec![vec![UnitAttentionPhase::No; scenario.lun_count]; scenario.initiators],
            next_load: vec![Mono::ZERO; scenario.initiators],
            next_fault: Mono::ZERO,
            fences: vec![fencing::FenceProgress::None; scenario.initiators],
            checker: CommandChecker::new(scenario.lun_count, scenario.initiators),
            random,
            faults_ended: false,
            summary: RunSummary::default(),
        };

        world.next_fault = world.random_deadline(5_000, 40_000);
        world.checker.errors_expected = scenario.errors || scenario.flips;
        Ok(world)
    }

    /// Runs to the end.
    pub fn run(&mut self) -> Result<RunSummary, (Failure, RunSummary)> {
        let outcome = self.run_to_end();
        self.summary.hash = self.trace.hash();
        self.summary.events = self.trace.events();
        self.summary.outcome_counts = self.checker.outcome_counts;

        outcome.map(|()| self.summary).map_err(|e| (e, self.summary))
    }

    fn run_to_end(&mut self) -> Result<(), Failure> {
        let end = Mono::ZERO + self.scenario.time;
        while self.time.now() < end {
            self.step(true)?;
        }

        self.end_faults()?;
        let limit = self.time.now() + RECOVERY_TIMEOUT;
        self.run_until(limit, "commands did not finish", |w| {
            w.checker.outstanding_count() == 0
                && w.initiators.iter().all(|i| i.in_flight() == 0)
                && w.all_ready()
        })?;

        self.read_everything()?;
        self.run_until(limit, "the final reads did not finish", |w| w.checker.outstanding_count() == 0)?;
        self.initiators.iter_mut().for_each(Initiator::request_logout);
        self.run_until(limit, "logouts did not finish", |w| {
            w.initiators.iter().all(Initiator::is_logged_out)
        })?;

        let deadline = self.time.now() + Duration::from_secs(40);
        self.run_until(deadline, "the cleanup of sessions and connections did not finish", |w| {
            w.node.is_idle()
        })?;

        self.node.check_no_leaks()
    }

    fn run_until(
        &mut self,
        limit: Mono,
        what: &str,
        done: impl Fn(&TargetSim) -> bool,
    ) -> Result<(), Failure> {
        while !done(self) {
            if self.time.now() >= limit {
                let in_flight: Vec<usize> = self.initiators.iter().map(Initiator::in_flight).collect();
                let tasks = self.node.target().map_or(0, |t| t.tasks());
                fail!(
                    "{what} within {RECOVERY_TIMEOUT:?} after the faults ended: {in_flight:?} in flight, {tasks} tasks, {:?}",
                    self.attention_phases
                );
            }
            self.step(false)?;
        }
        Ok(())
    }

    fn all_ready(&self) -> bool {
        self.fences.iter().all(|&f| f == fencing::FenceProgress::None)
            && self.initiators.iter().all(Initiator::is_up)
            && self.attention_phases.iter().flatten().all(|&g| g == UnitAttentionPhase::Done)
    }

    fn end_faults(&mut self) -> Result<(), Failure> {
        self.faults_ended = true;
        self.trace.record(self.time.now(), "faults end", &[]);
        self.node.disks.iter().for_each(FaultDevice::clear_all);
        self.time.cancel_all(|_| true);
        self.net.config.slow_one_in = 0;
        self.net.disable_bit_flips();

        self.restart_if_due(true)
    }

    fn read_everything(&mut self) -> Result<(), Failure> {
        let reader = self.random.below(self.initiators.len() as u64) as usize;
        for lun in 0..self.scenario.lun_count as u32 {
            for from in (0..BLOCKS).step_by(32) {
                let request = self.checker.read(reader, lun, from..(from + 32).min(BLOCKS));
                self.initiators[reader].send(self.time.now(), &mut self.net, request);
            }
        }

        Ok(())
    }

    /// Advances to the next point in time at which something happens, and processes it.
    fn step(&mut self, load: bool) -> Result<(), Failure> {
        let mut next = self.net.next_due();
        let mut or = |t: Mono| next = next.min(t);
        or(self.node.next_deadline());
        or(self.next_rejoin_at());
        self.initiators.iter().map(Initiator::next_deadline).for_each(&mut or);

        if load {
            self.next_load.iter().copied().for_each(&mut or);
            or(self.time.next_due());
            or(self.next_fault);
        }

        // Always advance the time, so that a timer that is immediately due again cannot stall it.
        let now = self.time.now();
        self.time.advance_to(next.max(now + Duration::from_nanos(1)).min(now + Duration::from_secs(1)));
        self.pump()?;

        for (link, side, arrival) in self.net.arrivals(self.time.now()) {
            match (side, arrival) {
                (LinkSide::Callee, Arrival::Bytes(b)) => {
                    if let Some(t) = self.node.target() {
                        t.receive(link, &b);
                    }
                }
                (LinkSide::Callee, Arrival::Closed) => {
                    let failed = self.random.below(2) == 0;
                    if let Some(t) = self.node.target() {
                        t.ended(link, failed);
                    }
                }
                (LinkSide::Caller, arrival) => self.deliver(link, &arrival)?,
            }
        }

        self.pump()?;
        for i in 0..self.initiators.len() {
            if self.initiators[i].next_deadline() <= self.time.now() || self.initiators[i].is_up() {
                self.tick(i);
            }

            self.check_initiator_events(i)?;
            self.clear_unit_attentions(i);

            if load && self.next_load[i] <= self.time.now() {
                self.load(i);
            }

            self.finish_reading_back(i);
        }

        while let Some((disk, fault)) = self.time.take_due() {
            self.node.disks[disk].clear(fault);
        }

        self.restart_if_due(false)?;
        self.advance_fencing()?;

        if load && self.next_fault <= self.time.now() {
            self.inject_random_fault()?;
        }
        Ok(())
    }

    fn pump(&mut self) -> Result<(), Failure> {
        self.node.pump(self.time.now(), &mut self.net, &mut self.trace)
    }

    fn deliver(&mut self, link: world::streams::LinkId, arrival: &Arrival) -> Result<(), Failure> {
        let Some(i) = self.initiators.iter().position(|i| i.link() == Some(link)) else { return Ok(()) };
        match arrival {
            Arrival::Bytes(b) => {
                self.trace.record(self.time.now(), "response", &[i as u64, b.len() as u64]);
                self.initiators[i].receive(self.time.now(), &mut self.net, b)?;
            }
            Arrival::Closed => {
                self.trace.record(self.time.now(), "end", &[i as u64]);
                self.initiators[i].handle_link_closed(self.time.now());
            }
        }

        self.check_initiator_events(i)
    }

    fn tick(&mut self, i: usize) {
        let opened = self.initiators[i].tick(self.time.now(), &mut self.net);
        if let Some(link) = opened {
            self.trace.record(self.time.now(), "connect", &[i as u64, link.0]);
            match self.node.target() {
                Some(target) => target.accept(self.time.now(), link, &mut self.net),
                // The target is down.
                None => self.net.cut(link, self.time.now() + Duration::from_micros(50), self.time.now()),
            }
        }
    }

    /// Checks an initiator's events.
    fn check_initiator_events(&mut self, i: usize) -> Result<(), Failure> {
        for event in self.initiators[i].take_events() {
            match event {
                InitiatorEvent::Up => {
                    self.trace.record(self.time.now(), "logged in", &[i as u64]);
                    self.attention_phases[i].fill(UnitAttentionPhase::No);

                    let flip = self.scenario.flips && !self.faults_ended && self.initiators[i].has_digests();
                    if let Some(link) = self.initiators[i].link().filter(|_| flip) {
                        self.net.set_bit_flip_rate(link, 3000);
                    }
                }
                InitiatorEvent::Down => self.attention_phases[i].fill(UnitAttentionPhase::No),
                InitiatorEvent::Managed { function, lun } => {
                    self.trace.record(
                        self.time.now(),
                        "managed",
                        &[i as u64, u64::from(function.code()), u64::from(lun)],
                    );
                }
                InitiatorEvent::Ended { token, lun, result: end } => {
                    let kind = match &end {
                        crate::initiator::CommandEnd::Status { status, .. } => u64::from(*status),
                        crate::initiator::CommandEnd::Resolved => 0x100,
                    };

                    self.trace.record(self.time.now(), "ended", &[i as u64, token, kind]);
                    let verdict = self.checker.check_completion(token, &end)?;
                    self.check_unit_attention(i, lun as usize, verdict)?;
                }
            }
        }
        Ok(())
    }

    fn check_unit_attention(&mut self, i: usize, lun: usize, verdict: Verdict) -> Result<(), Failure> {
        let phase = &mut self.attention_phases[i][lun];
        match (*phase, verdict) {
            // The first command of a nexus reports a reset or power-on (SAM-5 5.14, 29h).
            (UnitAttentionPhase::First, Verdict::Attention(0x29)) => *phase = UnitAttentionPhase::No,
            (UnitAttentionPhase::First, v @ (Verdict::Ready | Verdict::Attention(_))) => {
                fail!(
                    "initiator {i}, LUN {lun}: the first command of a new nexus returned {v:?} instead of unit attention 29h"
                )
            }
            (UnitAttentionPhase::Retrying, Verdict::Ready) => *phase = UnitAttentionPhase::Done,
            (UnitAttentionPhase::First, Verdict::Unknown)
            | (UnitAttentionPhase::Retrying, Verdict::Attention(_) | Verdict::Unknown) => {
                *phase = UnitAttentionPhase::No;
            }
            _ => {}
        }

        Ok(())
    }

    /// Clears each LUN's unit attentions before the LUN is used.
    fn clear_unit_attentions(&mut self, i: usize) {
        for lun in 0..self.scenario.lun_count {
            if self.attention_phases[i][lun] == UnitAttentionPhase::No && self.initiators[i].may_send() {
                let first = self.initiators[i].record_lun_access(lun as u32);
                self.attention_phases[i][lun] =
                    if first { UnitAttentionPhase::First } else { UnitAttentionPhase::Retrying };

                let request = self.checker.test_unit_ready(i, lun as u32);
                self.initiators[i].send(self.time.now(), &mut self.net, request);
            }
        }
    }

    fn random_deadline(&mut self, least_us: u64, most_us: u64) -> Mono {
        self.time.now() + Duration::from_micros(least_us + self.random.below(most_us - least_us))
    }

    /// Sends an initiator's next command or task management function.
    fn load(&mut self, i: usize) {
        self.next_load[i] = self.random_deadline(5, 800);
        let lun = self.random.below(self.scenario.lun_count as u64) as u32;
        let initiator = &mut self.initiators[i];
        if !initiator.may_send() || initiator.in_flight() >= 12 || initiator.is_managing() {
            return;
        }
        if self.attention_phases[i][lun as usize] != UnitAttentionPhase::Done {
            return;
        }

        if self.scenario.management && self.random.below(60) == 0 {
            let function = match self.random.below(12) {
                0 => TmfFunction::LogicalUnitReset,
                1 => TmfFunction::ClearTaskSet,
                2 => TmfFunction::AbortTaskSet,
                3 => TmfFunction::TargetWarmReset,
                _ => TmfFunction::AbortTask,
            };

            self.trace.record(
                self.time.now(),
                "manage",
                &[i as u64, u64::from(function.code()), u64::from(lun)],
            );

            return initiator.manage(self.time.now(), &mut self.net, function, lun);
        }

        let from = self.random.below(BLOCKS);
        let blocks = from..(from + 1 + self.random.below(TRANSFER_MAX)).min(BLOCKS);
        let request = match self.random.below(100) {
            0..40 => self.checker.read(i, lun, blocks),
            40..75 => {
                let fua = self.random.below(4) == 0;
                self.checker.write(i, lun, blocks, fua)
            }
            75..80 => self.checker.zero(i, lun, blocks),
            80..92
                if self.scenario.reservations && self.attention_phases[i][0] == UnitAttentionPhase::Done =>
            {
                match self.checker.reservation(i, &mut self.random) {
                    Some(request) => request,
                    None => return,
                }
            }
            _ => self.checker.flush(i, lun),
        };

        self.trace.record(self.time.now(), "submit", &[i as u64, request.token, u64::from(request.cdb[0])]);
        self.initiators[i].send(self.time.now(), &mut self.net, request);
    }

    fn finish_reading_back(&mut self, i: usize) {
        if self.checker.reader() == Some(i)
            && self.initiators[i].may_send()
            && let Some(request) = self.checker.read_reservation(i)
        {
            self.initiators[i].send(self.time.now(), &mut self.net, request);
        }
    }

    /// Injects a random fault.
    fn inject_random_fault(&mut self) -> Result<(), Failure> {
        self.next_fault = self.random_deadline(2_000, 25_000);
        let s = self.scenario;

        match self.random.below(12) {
            0..4 if s.cuts => self.cut_random_link(),
            4 if s.power => self.crash(true)?,
            5 if s.kills => self.crash(false)?,
            6 | 7 if s.stalls => self.inject_disk_fault(FaultEffect::Stall),
            8 | 9 if s.errors => {
                let kinds = [IoErrorKind::Medium, IoErrorKind::NoSpace, IoErrorKind::Other];
                let kind = kinds[self.random.below(3) as usize];
                self.inject_disk_fault(FaultEffect::Fail(kind));
            }
            10 => {
                // Pause long enough for pings, timeouts and other pending work.
                let pause = self.random_deadline(10_000, 200_000);
                self.next_load.fill(pause);
            }
            _ if s.fences => self.fence_random_initiator(),
            _ => {}
        }

        Ok(())
    }

    fn cut_random_link(&mut self) {
        let links: Vec<_> = self.net.links().collect();
        if links.is_empty() {
            return;
        }

        let link = links[self.random.below(links.len() as u64) as usize];
        self.summary.cuts += 1;
        self.trace.record(self.time.now(), "cut", &[link.0]);

        let caller = self.random_deadline(1, 500);

        // Sometimes the target notices the cut much later than the initiator, so that the initiator's new login finds the old session
        // still alive.
        let most = if self.random.below(2) == 0 { 500 } else { 20_000_000 };
        let callee = self.random_deadline(1, most);
        self.net.cut(link, caller, callee);
    }

    fn inject_disk_fault(&mut self, effect: FaultEffect) {
        let disk = self.random.below(self.node.disks.len() as u64) as usize;
        let on = [
            FaultScope::Reads,
            FaultScope::Writes,
            FaultScope::Flushes,
            FaultScope::WriteBack,
            FaultScope::All,
        ][self.random.below(5) as usize];

        let from = self.random.below(BLOCKS);
        let to = (from + 1 + self.random.below(BLOCKS)).min(BLOCKS);
        let times = 1 + self.random.below(5) as u32;
        let fault = Fault::whole_device(on, effect).within(from * BLOCK..to * BLOCK).times(times);
        let id = self.node.disks[disk].inject(fault);

        self.trace.record(self.time.now(), "fault", &[disk as u64, from, to]);
        let until = self.random_deadline(1_000, 60_000);
        self.time.at(until, (disk, id));
    }

    /// Crashes the node. With `power` its disks lose power too, and otherwise only the target's process dies.
    fn crash(&mut self, power: bool) -> Result<(), Failure> {
        if !self.node.is_running() {
            return Ok(());
        }

        self.summary.crashes += 1;
        let links: Vec<_> = self.net.links().collect();
        for link in links {
            let noticed_at = self.random_deadline(1, 2_000);
            self.net.cut(link, noticed_at, self.time.now());
        }

        let rest = self.random_deadline(500, 20_000) - self.time.now();
        self.node.crash(self.time.now(), power, rest, &mut self.trace);

        if power {
            for (lun, disk) in self.node.disks.iter().enumerate() {
                self.checker.check_after_power_loss(lun, BLOCKS, |b, out| disk.medium(b * BLOCK, out))?;
            }
        } else {
            self.time.cancel_all(|_| true);
            self.checker.record_target_killed();
        }

        Ok(())
    }

    fn restart_if_due(&mut self, immediately: bool) -> Result<(), Failure> {
        self.node.restart(self.time.now(), immediately, &mut self.trace).map(|_| ())
    }
}
