//! The host simulation: block requests on real initiator sessions and disks, against real targets.
//!
//! ```text
//!   load ──▶ Host: Disk ─ Sessions ─▶ portals ─ Net ─▶ TargetNode: Target ─ FaultDevices
//!     └─ checked by RequestChecker (data, buffers, exactly-once completion) and PathHistory (whether an error is allowed)
//! ```
//!
//! The load comes in bursts and faults occur within them, because idle virtual time costs nothing. Then all faults end. All paths
//! must come back and all requests must complete. All blocks are read, flushed and compared with stable storage. Finally the host
//! logs out, and neither side may hold any resources.

mod faults;
mod path_history;
mod requests;
mod scenario;
mod workload;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::Op;
use faults::{FaultEnd, Portal, PortalMode};
use initiator_core::disk::{DiskConfig, PathSelector};
use initiator_core::session::SessionTimeouts;
use iscsi::params::{DigestKind, NegotiationSettings};
use path_history::PathHistory;
use requests::{BLOCK, RequestChecker};
pub use scenario::{ALL, FaultKind, Scenario};
use workload::LunWorkload;
use world::disk::{FaultConfig, FaultDevice, Latency, Timing};
use world::streams::{Arrival, LinkId, LinkSide, StreamConfig, StreamNetwork};
use world::{Timeline, Trace};

use crate::host::{Host, HostConfig, Mutation};
use crate::initiator::Initiator;
use crate::run::RunSummary;
use crate::target::TargetConfig;
use crate::target_node::TargetNode;
use crate::{Failure, fail};

/// The number of blocks used per LUN. It is small so that requests collide.
const BLOCKS: u64 = 96;
/// The virtual time allowed for recovery after the faults have ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum number of buffer bytes that the host may have in use.
const BUFFERS_MAX: usize = 64 << 20;
/// How long after the replacement timeout an error may be reported.
const ERROR_DELAY_MAX: Duration = Duration::from_secs(2);

/// A simulation of one host and its targets.
pub struct SanSim {
    scenario: Scenario,
    /// The clock, and the scheduled ends of faults.
    time: Timeline<FaultEnd>,
    random: SeededRandom,
    seed: u64,
    trace: Trace,
    net: StreamNetwork,
    nodes: Vec<TargetNode>,
    portals: Vec<Portal>,
    /// The portal of each link.
    routes: BTreeMap<LinkId, usize>,
    config: HostConfig,
    host: Option<Host>,
    /// When the host restarts, if it is down.
    host_restart_at: Mono,
    host_starts: u64,
    /// A second initiator of the first target, which only sends resets.
    other: Option<Initiator>,
    requests: RequestChecker,
    loads: Vec<LunWorkload>,
    requests_issued: u64,
    next_fault: Mono,
    /// For each target, since when none of its portals has accepted connections.
    unreachable_since: Vec<Option<Mono>>,
    /// For each LUN, whether errors have been injected into its disk.
    failing: Vec<bool>,
    faults_ended: bool,
    summary: RunSummary,
}

impl SanSim {
    /// Creates the simulation for a seed.
    pub fn new(
        scenario: &Scenario,
        seed: u64,
        mutation: Option<Mutation>,
        verbose: bool,
    ) -> Result<Self, Failure> {
        let mut random = SeededRandom::new(seed ^ 0x7361_6e00);
        let mut nodes = Vec::new();

        for n in 0..scenario.nodes {
            nodes.push(node(scenario, n, seed, &mut random)?);
        }

        let address = |i: usize| SocketAddr::from(([10, 0, (i / scenario.portals) as u8, i as u8], 3260));
        let portal = |i: usize| Portal {
            address: address(i),
            node: i / scenario.portals,
            mode: PortalMode::Open,
            health: PathHistory::new(Mono::ZERO),
        };

        let portals: Vec<Portal> = (0..scenario.nodes * scenario.portals).map(portal).collect();
        let config = host_config(scenario, &portals, mutation, &mut random);
        let lun_count = scenario.nodes * scenario.lun_count;
        let other = scenario.fault_kinds.contains(&FaultKind::Reset).then(|| Initiator::new(0, None, seed));

        let mut world = SanSim {
            scenario: *scenario,
            time: Timeline::default(),
            seed,
            trace: Trace::new(verbose.into()),
            net: StreamNetwork::new(StreamConfig::default(), seed),
            nodes,
            portals,
            routes: BTreeMap::new(),
            host: Some(Host::start(Mono::ZERO, config.clone(), seed)),
            config,
            host_restart_at: Mono::NEVER,
            host_starts: 1,
            other,
            requests: RequestChecker::new(lun_count),
            loads: (0..lun_count).map(|_| LunWorkload::new(&mut random)).collect(),
            requests_issued: 0,
            next_fault: Mono::NEVER,
            unreachable_since: vec![None; scenario.nodes],
            failing: vec![false; lun_count],
            random,
            faults_ended: false,
            summary: RunSummary::default(),
        };

        if !scenario.fault_kinds.is_empty() {
            world.next_fault = world.random_deadline(500, 20_000);
        }
        Ok(world)
    }

    /// Runs to the end.
    pub fn run(&mut self) -> Result<RunSummary, (Failure, RunSummary)> {
        let outcome = self.run_to_end();
        self.summary.hash = self.trace.hash();
        self.summary.events = self.trace.events();

        let ends = self.requests.completions;
        self.summary.outcome_counts = [ends.succeeded, 0, ends.failed, 0];
        outcome.map(|()| self.summary).map_err(|e| (e, self.summary))
    }

    fn run_to_end(&mut self) -> Result<(), Failure> {
        let limit = Mono::ZERO + Duration::from_secs(7200);
        while self.requests_issued < self.scenario.requests {
            if self.time.now() > limit {
                fail!("the host no longer accepts requests; {}", self.state());
            }
            self.step()?;
        }

        self.end_all_faults()?;
        let limit = self.time.now() + RECOVERY_TIMEOUT + self.config.timeouts.replacement;
        self.run_until(limit, "requests did not finish", |w| w.requests.outstanding_count() == 0)?;
        self.run_until(limit, "paths did not recover", SanSim::all_usable)?;
        self.read_everything();
        self.run_until(limit, "the final reads did not finish", |w| w.requests.outstanding_count() == 0)?;
        self.flush_everything();
        self.run_until(limit, "the final flushes did not finish", |w| w.requests.outstanding_count() == 0)?;

        self.log_out()
    }

    fn log_out(&mut self) -> Result<(), Failure> {
        if let Some(host) = &mut self.host {
            host.log_out_all(self.time.now());
        }

        if let Some(other) = &mut self.other {
            other.request_logout();
        }

        let limit = self.time.now() + RECOVERY_TIMEOUT;
        self.run_until(limit, "logouts did not finish", |w| {
            w.host.as_ref().is_none_or(Host::is_logged_out)
                && w.other.as_ref().is_none_or(Initiator::is_logged_out)
        })?;

        // Cutting a link twice loses the close that was in flight.
        for t in self.nodes.iter_mut().filter_map(TargetNode::target) {
            t.expire_keepalives(&self.net);
        }

        self.pump()?;
        let deadline = self.time.now() + Duration::from_secs(40);
        self.run_until(deadline, "the target's sessions and connections did not close", |w| {
            w.nodes.iter().all(TargetNode::is_idle)
        })?;
        self.nodes.iter().try_for_each(TargetNode::check_no_leaks)?;

        self.host.take().map_or(Ok(()), |mut h| h.check_no_leaks(0))
    }

    fn run_until(
        &mut self,
        limit: Mono,
        what: &str,
        mut done: impl FnMut(&mut SanSim) -> bool,
    ) -> Result<(), Failure> {
        while !done(self) {
            if self.time.now() >= limit {
                fail!("{what} after the faults ended; {}", self.state());
            }
            self.step()?;
        }
        Ok(())
    }

    /// Describes the state for a failure message.
    fn state(&self) -> String {
        let paths: Vec<String> =
            self.host.iter().flat_map(|h| h.disks().map(|d| format!("{d}: {:?}", h.paths(d)))).collect();
        format!("{} requests outstanding, {paths:?}, {:?}", self.requests.outstanding_count(), self.portals)
    }

    /// Whether every disk has all its paths, and all are usable.
    fn all_usable(&mut self) -> bool {
        let Some(host) = &self.host else { return false };
        (0..self.scenario.nodes * self.scenario.lun_count).all(|lun| {
            let paths = host.paths(&designator(lun));
            paths.len() == self.scenario.portals && paths.iter().all(|p| p.usable)
        })
    }

    fn random_deadline(&mut self, least_us: u64, most_us: u64) -> Mono {
        self.time.now() + Duration::from_micros(least_us + self.random.below(most_us - least_us))
    }

    /// Advances to the next point in time at which something happens, and processes it.
    fn step(&mut self) -> Result<(), Failure> {
        let mut next = self.net.next_due();
        let mut or = |t: Mono| next = next.min(t);
        self.nodes.iter().map(TargetNode::next_deadline).for_each(&mut or);
        self.host.iter().map(Host::next_deadline).for_each(&mut or);
        self.other.iter().map(Initiator::next_deadline).for_each(&mut or);
        or(self.host_restart_at);

        if !self.faults_ended {
            self.loads.iter().map(|l| l.next).for_each(&mut or);
            or(self.time.next_due());
            or(self.next_fault);
        }

        // Always advance the time, so that a timer that is immediately due again cannot stall it.
        let now = self.time.now();
        self.time.advance_to(next.max(now + Duration::from_nanos(1)).min(now + Duration::from_secs(1)));
        self.pump()?;
        self.handle_connect_attempts();

        for (link, side, arrival) in self.net.arrivals(self.time.now()) {
            self.handle_arrival(link, side, &arrival)?;
        }

        self.pump()?;
        self.tick_other()?;
        self.check_completions()?;

        if !self.faults_ended {
            self.load();
            while let Some(ending) = self.time.take_due() {
                self.end_fault(&ending);
            }

            if self.next_fault <= self.time.now() {
                self.inject_random_fault()?;
            }
        }

        self.restart()?;
        self.check_promptness()
    }

    fn pump(&mut self) -> Result<(), Failure> {
        for node in &mut self.nodes {
            node.pump(self.time.now(), &mut self.net, &mut self.trace)?;
        }

        if let Some(host) = &mut self.host {
            host.pump(self.time.now(), &mut self.net, &mut self.trace)?;
            if host.pool().used_bytes() > BUFFERS_MAX {
                fail!("the host uses more than {BUFFERS_MAX} bytes of buffers");
            }
        }
        Ok(())
    }

    fn handle_arrival(&mut self, link: LinkId, side: LinkSide, arrival: &Arrival) -> Result<(), Failure> {
        let failed = *arrival == Arrival::Closed && self.random.below(2) == 0;
        let node = self.routes.get(&link).map_or(0, |&p| self.portals[p].node);
        let target = self.nodes[node].target();

        match (side, arrival) {
            (LinkSide::Callee, Arrival::Bytes(b)) => {
                if let Some(t) = target {
                    t.receive(link, b);
                }
            }
            (LinkSide::Callee, Arrival::Closed) => {
                if let Some(t) = target {
                    t.ended(link, failed);
                }
            }
            (LinkSide::Caller, _) if self.other.as_ref().is_some_and(|o| o.link() == Some(link)) => {
                if let Some(other) = &mut self.other {
                    match arrival {
                        Arrival::Bytes(b) => other.receive(self.time.now(), &mut self.net, b)?,
                        Arrival::Closed => other.handle_link_closed(self.time.now()),
                    }
                }
            }
            (LinkSide::Caller, Arrival::Bytes(b)) => {
                for h in self.host.iter_mut() {
                    h.receive(link, b);
                }
            }
            (LinkSide::Caller, Arrival::Closed) => {
                for h in self.host.iter_mut() {
                    h.ended(link, failed);
                }
            }
        }

        Ok(())
    }

    fn tick_other(&mut self) -> Result<(), Failure> {
        let Some(other) = &mut self.other else { return Ok(()) };
        let opened = other.tick(self.time.now(), &mut self.net);
        drop(other.take_events());

        if let Some(link) = opened {
            match self.nodes[0].target() {
                Some(target) => target.accept(self.time.now(), link, &mut self.net),
                None => self.net.cut(link, self.time.now() + Duration::from_micros(50), self.time.now()),
            }
        }
        Ok(())
    }

    /// Checks the completed requests.
    fn check_completions(&mut self) -> Result<(), Failure> {
        let finished = self.host.as_mut().map(Host::finished).unwrap_or_default();
        for (token, request) in finished {
            let error = request.result.err();
            self.trace.record(self.time.now(), "ended", &[token, u64::from(error.is_some())]);

            let (lun, reports_loss) = self.requests.ended(token, &request)?;
            self.schedule_next_request(lun, error.is_some());

            if let Some(e) = error {
                if !reports_loss {
                    self.check_io_error(lun, token, e.kind)?;
                }
            } else if matches!(request.op, Op::Flush | Op::Write { fua: true }) {
                let node = lun / self.scenario.lun_count;
                let disk = &self.nodes[node].disks[lun % self.scenario.lun_count];
                self.requests.check_medium(lun, BLOCKS, disk)?;
            }
        }

        Ok(())
    }
}

/// Returns the name under which a host knows a LUN, as udev's scsi_id writes it.
fn designator(lun: usize) -> String {
    format!("36{lun:031x}")
}

fn node(scenario: &Scenario, n: usize, seed: u64, random: &mut SeededRandom) -> Result<TargetNode, Failure> {
    let disk = |i: usize| {
        let seed = seed ^ ((n * scenario.lun_count + i) as u64) << 32;
        let mut config = FaultConfig::harsh(BLOCKS * BLOCK, BLOCK as u32, seed);
        config.timing = Timing::Timed(Latency { slow_one_in: 200, ..Latency::default() });
        FaultDevice::new(config)
    };

    let mut params =
        NegotiationSettings { max_recv_len: 512 << random.below(8), ..NegotiationSettings::default() };
    params.session.max_outstanding_r2t = 1 + random.below(4) as u16;

    let config = TargetConfig {
        params,
        nop_interval: random.below(6) as u32,
        block_bytes: BLOCK as u32,
        first_lun: n * scenario.lun_count,
        orders_writes: false,
        intact_since: Mono::ZERO,
        mutation: None,
    };

    let disks = (0..scenario.lun_count).map(disk).collect();
    TargetNode::start(Mono::ZERO, config, disks, seed ^ (n as u64) << 40)
}

fn host_config(
    scenario: &Scenario,
    portals: &[Portal],
    mutation: Option<Mutation>,
    random: &mut SeededRandom,
) -> HostConfig {
    let mut seconds = |from, to| Duration::from_secs(from + random.below(to - from + 1));
    let timeouts = SessionTimeouts {
        login: seconds(3, 15),
        logout: seconds(2, 15),
        ping_interval: seconds(1, 5),
        ping: seconds(1, 5),
        abort: seconds(1, 15),
        lun_reset: seconds(1, 15),
        target_reset: seconds(1, 15),
        replacement: scenario.replacement,
        retry: (Duration::from_millis(20), seconds(1, 5)),
    };

    let command = seconds(5, 30);
    let mut settings =
        NegotiationSettings { max_recv_len: 512 << random.below(8), ..NegotiationSettings::default() };
    settings.session.initial_r2t = random.below(2) == 0;
    settings.session.immediate_data = random.below(3) > 0;
    settings.session.max_burst_len = 2048 << random.below(8);
    settings.session.first_burst_len = (512 << random.below(8)).min(settings.session.max_burst_len);

    if random.below(3) == 0 {
        settings.header_digest = vec![DigestKind::Crc32c, DigestKind::None];
        settings.data_digest = settings.header_digest.clone();
    }

    let selector = [PathSelector::RoundRobin, PathSelector::ServiceTime][random.below(2) as usize];
    HostConfig {
        name: "host",
        portals: portals.iter().map(|p| p.address).collect(),
        timeouts,
        settings,
        connections: 1 + random.below(2) as u16,
        commands_max: 1 + random.below(64) as u32,
        disk: DiskConfig { selector, command, queue_depth: 1 + random.below(32) as u32 },
        mutation,
    }
}
