//! Two real initiator hosts that write to the same blocks of one LUN, while connections break and the target restarts, fails over or
//! loses power.
//!
//! Invariants:
//!
//! - A completed write never lands again, so it cannot replace the other host's newer data.
//! - If a power failure has lost a host's write, that host's next flush fails.
//! - A broken connection, a reset or a failover fails no request.

mod oracle;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::{Buf, Op, Request};
use initiator_core::disk::DiskConfig;
use initiator_core::session::SessionTimeouts;
use iscsi::params::NegotiationSettings;
use oracle::{SharedLunOracle, data_of};
use world::disk::{CrashPolicy, FaultConfig, FaultDevice, Latency, TearGranularity, Timing};
use world::streams::{Arrival, LinkId, LinkSide, StreamConfig, StreamNetwork};
use world::{RandomExt, Trace};

use crate::host::{Host, HostConfig};
use crate::run::{AnyMutation, RunSummary};
use crate::target::TargetConfig;
use crate::target_node::TargetNode;
use crate::{Failure, fail};

/// The scenario's name.
pub const NAME: &str = "two-hosts";
/// The scenario's description.
pub const DESCRIPTION: &str = "two hosts that overwrite each other's blocks on a target that fails";

const HOSTS: usize = 2;
const BLOCK: u64 = 512;
/// The number of blocks. It is small, so that the hosts overwrite each other's unflushed writes.
const BLOCKS: u64 = 16;
const REQUESTS: u64 = 300;
const QUEUE_DEPTH: usize = 3;
/// The virtual time within which a run must end.
const RUN_TIMEOUT: Duration = Duration::from_secs(3600);

/// A host and the application on it.
struct Writer {
    host: Host,
    /// The operations in flight, by request number.
    in_flight: BTreeMap<u64, Op>,
    next_request_at: Mono,
}

/// A simulation of two hosts on one LUN.
pub struct TwoHostsSim {
    now: Mono,
    random: SeededRandom,
    trace: Trace,
    net: StreamNetwork,
    node: TargetNode,
    writers: [Writer; HOSTS],
    /// The host of each link.
    links: BTreeMap<LinkId, usize>,
    oracle: SharedLunOracle,
    requests_left: u64,
    summary: RunSummary,
}

impl TwoHostsSim {
    /// Creates the simulation for a seed.
    pub fn new(seed: u64, bug: Option<AnyMutation>, verbose: bool) -> Result<Self, Failure> {
        let mut random = SeededRandom::new(seed ^ 0x7477_6f00);
        let disk = FaultDevice::new(FaultConfig {
            timing: Timing::Timed(Latency::default()),
            crash: CrashPolicy::Any(TearGranularity::Logical),
            ..FaultConfig::harsh(BLOCKS * BLOCK, BLOCK as u32, seed)
        });
        let target = TargetConfig {
            params: NegotiationSettings::default(),
            nop_interval: 5,
            block_bytes: BLOCK as u32,
            first_lun: 0,
            orders_writes: true,
            intact_since: Mono::ZERO,
            mutation: bug.and_then(|bug| if let AnyMutation::Target(m) = bug { Some(m) } else { None }),
        };

        let writers = ["first", "second"].map(|name| {
            let paths = 1 + random.below(2) as u8;
            let config = HostConfig {
                name,
                portals: (0..paths).map(|path| SocketAddr::from(([10, 0, 0, path], 3260))).collect(),
                timeouts: SessionTimeouts::default(),
                settings: NegotiationSettings::default(),
                connections: 1,
                commands_max: 32,
                disk: DiskConfig::default(),
                mutation: bug.and_then(|bug| if let AnyMutation::Host(m) = bug { Some(m) } else { None }),
            };
            let host = Host::start(Mono::ZERO, config, random.below(u64::MAX));

            Writer { host, in_flight: BTreeMap::new(), next_request_at: Mono::ZERO }
        });

        Ok(TwoHostsSim {
            now: Mono::ZERO,
            random,
            trace: Trace::new(verbose.into()),
            // No long delays: a continuity page cannot vouch for a write that followed the target's start by less than the page's delay.
            net: StreamNetwork::new(StreamConfig { slow_one_in: 0, ..StreamConfig::default() }, seed),
            node: TargetNode::start(Mono::ZERO, target, vec![disk], seed)?,
            writers,
            links: BTreeMap::new(),
            oracle: SharedLunOracle::new(),
            requests_left: REQUESTS,
            summary: RunSummary::default(),
        })
    }

    /// Runs to the end.
    pub fn run(&mut self) -> Result<RunSummary, (Failure, RunSummary)> {
        let outcome = self.run_to_end();
        self.summary.hash = self.trace.hash();
        self.summary.events = self.trace.events();

        outcome.map(|()| self.summary).map_err(|e| (e, self.summary))
    }

    fn run_to_end(&mut self) -> Result<(), Failure> {
        self.run_until_idle()?;

        // Every loss must have been reported by now.
        for host in 0..HOSTS {
            self.flush(host);
        }
        self.run_until_idle()
    }

    fn run_until_idle(&mut self) -> Result<(), Failure> {
        while self.requests_left > 0 || self.writers.iter().any(|writer| !writer.in_flight.is_empty()) {
            if self.now > Mono::ZERO + RUN_TIMEOUT {
                fail!("the hosts' requests did not finish");
            }
            self.step()?;
        }

        Ok(())
    }

    /// Advances to the next point in time at which something happens, and processes it.
    fn step(&mut self) -> Result<(), Failure> {
        let writers = self.writers.iter().map(|w| w.host.next_deadline().min(w.next_request_at));
        let next = writers.fold(self.net.next_due().min(self.node.next_deadline()), Mono::min);
        self.now = next.clamp(self.now + Duration::from_nanos(1), self.now + Duration::from_secs(1));

        self.node.restart(self.now, false, &mut self.trace)?;
        self.pump()?;
        self.accept_connections();
        self.deliver();
        self.pump()?;

        for host in 0..HOSTS {
            self.check_completions(host)?;
        }
        self.oracle.check(&self.node.disks[0])?;

        for host in 0..HOSTS {
            if self.writers[host].next_request_at <= self.now {
                self.issue(host);
            }
        }
        self.pump()
    }

    fn pump(&mut self) -> Result<(), Failure> {
        self.node.pump(self.now, &mut self.net, &mut self.trace)?;
        self.writers.iter_mut().try_for_each(|w| w.host.pump(self.now, &mut self.net, &mut self.trace))
    }

    fn accept_connections(&mut self) {
        for (index, Writer { host, .. }) in self.writers.iter_mut().enumerate() {
            for attempt in host.take_due_connects(self.now) {
                let link = self.node.target().map(|target| {
                    let link = self.net.connect();
                    target.accept(self.now, link, &mut self.net);
                    link
                });

                self.links.extend(link.map(|link| (link, index)));
                host.complete_connect(self.now, attempt, link);
            }
        }
    }

    fn deliver(&mut self) {
        for (link, side, arrival) in self.net.arrivals(self.now) {
            let host = &mut self.writers[self.links[&link]].host;
            match (side, arrival, self.node.target()) {
                (LinkSide::Caller, Arrival::Bytes(bytes), _) => host.receive(link, &bytes),
                (LinkSide::Caller, Arrival::Closed, _) => host.ended(link, true),
                (LinkSide::Callee, Arrival::Bytes(bytes), Some(target)) => target.receive(link, &bytes),
                (LinkSide::Callee, Arrival::Closed, Some(target)) => target.ended(link, true),
                (LinkSide::Callee, _, None) => {}
            }
        }
    }

    fn check_completions(&mut self, host: usize) -> Result<(), Failure> {
        for (number, request) in self.writers[host].host.finished() {
            let has_succeeded = request.result.is_ok();
            self.trace.record(self.now, "ended", &[host as u64, number, u64::from(has_succeeded)]);
            self.summary.outcome_counts[if has_succeeded { 0 } else { 2 }] += 1;

            let writer = &mut self.writers[host];
            writer.next_request_at = writer.next_request_at.min(self.now + Duration::from_micros(50));

            match writer.in_flight.remove(&number) {
                Some(Op::Flush) => self.oracle.end_flush(host, number, has_succeeded)?,
                Some(_) if has_succeeded => {
                    self.oracle.end_write(request.offset / BLOCK, &self.node.disks[0])?;
                }
                _ => fail!("host {host}: {request:?} failed, or completed twice"),
            }
        }

        Ok(())
    }

    /// Issues a host's next request. Faults accompany requests, so that they find unflushed writes.
    fn issue(&mut self, host: usize) {
        let writer = &mut self.writers[host];
        if self.requests_left == 0 || writer.in_flight.len() >= QUEUE_DEPTH {
            writer.next_request_at = Mono::NEVER;
            return;
        }

        writer.next_request_at = self.now + self.random.time(Duration::ZERO, Duration::from_millis(5));
        if writer.host.disks().next().is_none() {
            return;
        }

        if self.random.one_in(12) && !writer.in_flight.values().any(|op| *op == Op::Flush) {
            self.flush(host);
        } else {
            let block = self.random.below(BLOCKS);
            let Some(number) = self.oracle.begin_write(host, block) else { return };
            let bufs = std::iter::once(Buf::copy_of(&data_of(number))).collect();
            let fua = self.random.one_in(8);
            self.submit(host, number, Request::write(block * BLOCK, bufs, fua));
        }

        self.requests_left -= 1;
        if self.random.one_in(40) && self.node.is_running() {
            self.inject_fault();
        }
    }

    fn flush(&mut self, host: usize) {
        let number = self.oracle.begin_flush();
        self.submit(host, number, Request::flush());
    }

    fn submit(&mut self, host: usize, number: u64, request: Request) {
        self.trace.record(
            self.now,
            "submit",
            &[host as u64, number, request.offset / BLOCK, request.len / BLOCK],
        );

        let writer = &mut self.writers[host];
        let disk = writer.host.disks().next().unwrap_or_default().to_owned();
        writer.in_flight.insert(number, request.op);
        writer.host.submit(self.now, &disk, number, request);
    }

    fn inject_fault(&mut self) {
        let links = Vec::from_iter(self.links.keys().copied().filter(|link| self.net.exists(*link)));
        let noticed_at = self.now + self.random.time(Duration::ZERO, Duration::from_millis(2));
        let downtime = self.random.time(Duration::from_millis(5), Duration::from_secs(3));

        match self.random.below(6) {
            0..=2 if links.is_empty() => return,
            0..=2 => {
                let link = self.random.pick(&links);
                self.summary.cuts += 1;
                self.trace.record(self.now, "cut", &[link.0]);
                return self.net.cut(link, noticed_at, self.now + downtime);
            }
            3 => self.node.fail_over(self.now, downtime, &mut self.trace),
            kind => {
                self.node.crash(self.now, kind == 4, downtime, &mut self.trace);
                self.oracle.record_crash(&self.node.disks[0]);
            }
        }

        self.summary.crashes += 1;
        for link in links {
            self.net.cut(link, noticed_at, self.now);
        }
    }
}
