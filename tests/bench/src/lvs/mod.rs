//! Measures a director's CPU cost per packet and per connection. Compares Plinth with nftables, haproxy and a bare XDP forwarder.
//!
//! The director has one core. The clients, the servers and the backup director share the second. The metric is the CPU time of
//! the director's daemon and of the kernel threads that receive for the director. docs/reference/performance.md describes the
//! method.

mod directors;
mod net;
mod plinth_director;
mod report;
mod sys;
mod tcp_load;
mod udp_load;
mod xdp_programs;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use interop::target::{Implementation, Programs, our_binary};

use crate::cpu;
use crate::server::CLIENT_CORE;
use directors::{
    DataPath, DirectorKind, DirectorSetup, DirectorVariant, ForwardingMethod, OtherBalancer, RunningDirector,
};
use net::BenchNetwork;
use plinth_director::PlinthDirector;
use report::{Sample, Samples};
use tcp_load::TcpLoad;
use testkit::command::TestCommand;
use udp_load::{FlowRange, UdpLoad};

const STEADY_FLOWS: u32 = 1000;
/// The number of XDP test runs per millisecond of the load's duration.
const RUNS_PER_MILLISECOND: u32 = 500;

/// What is measured.
#[derive(Clone, Debug, clap::Args)]
pub struct LvsBenchArgs {
    /// Rounds; each has every director once
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// How long a load lasts; less than a second may miss the sweep of our table
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=60_000))]
    milliseconds: u32,
    /// The tables
    #[arg(long, value_delimiter = ',', default_value = "steady,apart,tcp,new,million,program,program-new")]
    loads: Vec<LoadKind>,
    /// Our paths; the option alone: none
    #[arg(long, value_delimiter = ',', num_args = 0..=1, default_value = "xdp,tc,packet")]
    paths: Vec<DataPath>,
    /// Our ways to forward
    #[arg(long, value_delimiter = ',', default_value = "nat,dr,tun,full-nat")]
    ways: Vec<ForwardingMethod>,
    /// The others; the option alone: none
    #[arg(long, value_delimiter = ',', num_args = 0..=1, default_value = "bare,dnat,masquerade,fwd,haproxy")]
    rivals: Vec<OtherBalancer>,
    /// No rows with a second director
    #[arg(long)]
    without_sync: bool,
    /// Our scheduler; the others always take turns or hash
    #[arg(long, default_value = "rr")]
    scheduler: String,
    /// Where we schedule new connections: in the XDP program, or in the daemon, which is the product's default
    #[arg(long, default_value = "before-firewall", value_parser = ["before-firewall", "after-firewall"])]
    schedule: String,
    /// Flows of the load `new`; conntrack has room for 262,144
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1000..=150_000))]
    new_flows: u32,
    /// Flows of the load `million`
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1000..=4_000_000))]
    million: u32,
}

/// What clients do, in the order in which a director meets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
enum LoadKind {
    /// UDP of 1,000 flows that the director knows
    Steady,
    /// The same, but the servers' core frees the packets
    Apart,
    /// Short TCP connections
    Tcp,
    /// UDP of which each packet is a new flow
    New,
    /// UDP of a million flows that the director knows
    Million,
    /// The XDP program alone, in test runs, with 1,000 flows that it knows
    Program,
    /// The same with new flows
    ProgramNew,
}

/// Counts of packets or connections.
#[derive(Clone, Copy, Debug)]
struct TrafficCounts {
    offered: u64,
    delivered: u64,
}

impl LoadKind {
    /// Returns whether to run this load on `subject`. Some combinations are not worth their time.
    fn is_for(self, subject: DirectorKind) -> bool {
        match (self, subject) {
            (_, DirectorKind::Rival(OtherBalancer::Haproxy)) => self == LoadKind::Tcp,
            // Each repeated run would prepend another header to the frame, until the headroom runs out.
            (LoadKind::Program | LoadKind::ProgramNew, _)
                if subject.forwarding_method() == ForwardingMethod::Tun =>
            {
                false
            }
            (LoadKind::Apart | LoadKind::Program | LoadKind::ProgramNew, DirectorKind::Plinth(variant)) => {
                variant.path == DataPath::Xdp && !variant.sync
            }
            (LoadKind::Program | LoadKind::ProgramNew, DirectorKind::Rival(rival)) => {
                rival == OtherBalancer::Bare
            }
            (LoadKind::Million, DirectorKind::Plinth(DirectorVariant { path, sync, method: way })) => {
                !sync
                    && (way == ForwardingMethod::Nat || (way, path) == (ForwardingMethod::Dr, DataPath::Xdp))
            }
            (LoadKind::Million, DirectorKind::Rival(_)) => false,
            _ => true,
        }
    }
}

impl LvsBenchArgs {
    /// Returns the directors to measure, ordered so that those that are compared are adjacent.
    fn subjects(&self) -> Vec<DirectorKind> {
        let mut all: Vec<DirectorKind> = self.rivals.iter().copied().map(DirectorKind::Rival).collect();
        for (&path, &way) in self.paths.iter().flat_map(|path| self.ways.iter().map(move |way| (path, way))) {
            all.push(DirectorKind::Plinth(DirectorVariant { path, sync: false, method: way }));
            if !self.without_sync && (path == DataPath::Xdp || way == ForwardingMethod::Nat) {
                all.push(DirectorKind::Plinth(DirectorVariant { path, sync: true, method: way }));
            }
        }
        all.sort_by_key(|subject| (subject.forwarding_method(), *subject));
        all.dedup();
        all
    }

    /// Returns the directors of a round, each with its loads. The million-connection load gets a separate director and connection
    /// table.
    fn round_plan(&self) -> Vec<(DirectorKind, Vec<LoadKind>)> {
        let mut turns = Vec::new();
        for subject in self.subjects() {
            let wanted = |load: &LoadKind| self.loads.contains(load) && load.is_for(subject);
            let has_million = wanted(&LoadKind::Million);
            let small = [
                LoadKind::Steady,
                LoadKind::Apart,
                LoadKind::Tcp,
                LoadKind::New,
                LoadKind::Program,
                LoadKind::ProgramNew,
            ]
            .into_iter();
            let small = small.filter(|load| wanted(load) || (has_million && *load == LoadKind::Steady));
            turns.push((subject, small.collect()));
            turns.extend(has_million.then(|| (subject, vec![LoadKind::Million])));
        }
        turns.retain(|(_, loads): &(_, Vec<LoadKind>)| !loads.is_empty());
        turns
    }
}

/// Runs the benchmark and prints the tables for docs/reference/performance.md.
pub fn run(wishes: &LvsBenchArgs, dir: &Path) -> Result<()> {
    testkit::interrupt::install_handler()?;
    interop::apt::require(&[("iproute2", "ip"), ("nftables", "nft"), ("ethtool", "ethtool")])?;
    let mut turns = wishes.round_plan();
    ensure!(!turns.is_empty(), "none of these loads is for one of these directors");
    let has_haproxy =
        turns.iter().any(|(subject, _)| *subject == DirectorKind::Rival(OtherBalancer::Haproxy));
    let haproxy = has_haproxy.then(directors::unpack_haproxy).transpose()?;
    let programs = Programs::locate(Implementation::Ours, dir)?;
    let kit = DirectorSetup {
        programs: &programs,
        haproxy: haproxy.as_deref(),
        scheduler: &wishes.scheduler,
        schedule: &wishes.schedule,
    };
    cpu::pin(None, CLIENT_CORE).context("the bench needs two cores")?;
    let (mut samples, mut failures, began) = (Samples::default(), 0, Instant::now());
    for round in 1..=wishes.rounds {
        for (subject, loads) in turns.iter().take_while(|_| !testkit::interrupt::is_requested()) {
            let mut keep = |load: LoadKind, sample: Sample| {
                eprintln!("round {round}: {subject}: {load:?}: {:.0} ns", sample.ns);
                samples.add(load, *subject, round, sample);
            };
            if let Err(error) = run_director_loads(*subject, loads, wishes, &kit, dir, &mut keep) {
                eprintln!("round {round}: {subject}: {error:#}");
                failures += 1;
            }
        }
        // Alternate the order, so that drift during a round does not always penalise the same director.
        turns.reverse();
    }
    println!("{}{}", samples.tables(wishes.million), versions(&kit)?);
    eprintln!("ended after {} s", began.elapsed().as_secs());
    ensure!(failures == 0, "{failures} turns have failed, and are not or not wholly in the tables");
    ensure!(!testkit::interrupt::is_requested(), "not all rounds were made");
    Ok(())
}

fn versions(kit: &DirectorSetup<'_>) -> Result<String> {
    let mut all = Vec::new();
    for run in [
        TestCommand::new(our_binary()?).arg("--version"),
        TestCommand::new("uname").arg("-sr"),
        TestCommand::new("nft").arg("-v"),
    ] {
        all.push(run.success()?.stdout.split_whitespace().take(2).collect::<Vec<_>>().join(" "));
    }
    all.extend(kit.haproxy.map(directors::haproxy_version).transpose()?);
    Ok(all.join("; "))
}

/// Creates a new network and director, and runs `loads` in sequence.
fn run_director_loads(
    subject: DirectorKind,
    loads: &[LoadKind],
    wishes: &LvsBenchArgs,
    kit: &DirectorSetup<'_>,
    dir: &Path,
    keep: &mut dyn FnMut(LoadKind, Sample),
) -> Result<()> {
    let dir = tempfile::tempdir_in(dir)?;
    let net = BenchNetwork::create(subject.forwarding_method().bypasses())?;
    let datagrams = UdpLoad::start(&net, subject.forwarding_method())?;
    let room =
        loads.contains(&LoadKind::Million).then_some(wishes.million + wishes.million / 20 + 2 * STEADY_FLOWS);
    let director = RunningDirector::start(subject, &net, kit, dir.path(), room)?;
    let stand = Testbed { net: &net, director: &director, datagrams: &datagrams, args: wishes };
    for &load in loads {
        let log = || director.as_plinth().map(|ours| format!("; the daemon's log:\n{}\n", ours.log()));
        keep(load, stand.measure(load).with_context(|| format!("{load:?}{}", log().unwrap_or_default()))?);
    }
    Ok(())
}

/// A director between its clients and servers.
struct Testbed<'a> {
    net: &'a BenchNetwork,
    director: &'a RunningDirector,
    datagrams: &'a UdpLoad,
    args: &'a LvsBenchArgs,
}

impl Testbed<'_> {
    fn measure(&self, load: LoadKind) -> Result<Sample> {
        let time = Duration::from_millis(self.args.milliseconds.into());
        self.net.set_separate_server_core(matches!(load, LoadKind::Apart | LoadKind::Tcp))?;
        let threads = self.net.pin()?;
        let steady = FlowRange { first: 0, count: STEADY_FLOWS };
        let more = |count| FlowRange { first: 2 * STEADY_FLOWS, count };
        if load == LoadKind::Tcp {
            let mut connections = TcpLoad::listen(self.net)?;
            self.warm(|| connections.run_for(Duration::ZERO).map(drop))?;
            self.net.coalesce(true)?;
            let sample = self.meter(&threads, true, || connections.run_for(time))?;
            return self.net.coalesce(false).map(|()| sample);
        }
        self.warm(|| self.datagrams.open(steady))?;
        match load {
            LoadKind::New => {
                self.meter(&threads, true, || self.datagrams.send_once(more(self.args.new_flows)))
            }
            LoadKind::Million => {
                let flows = more(self.args.million);
                self.datagrams.open(flows)?;
                let sample = self.meter(&threads, false, || self.datagrams.send_for(flows, time))?;
                self.check(flows.count.into()).map(|()| sample)
            }
            LoadKind::Program => {
                self.measure_xdp_test_runs(steady, self.args.milliseconds * RUNS_PER_MILLISECOND)
            }
            LoadKind::ProgramNew => {
                let flows = FlowRange {
                    first: 3 * STEADY_FLOWS + self.args.new_flows,
                    count: self.args.new_flows / 2,
                };
                let sample = self.measure_xdp_test_runs(flows, flows.count)?;
                self.check(flows.count.into()).map(|()| sample)
            }
            _ => self.meter(&threads, false, || self.datagrams.send_for(steady, time)),
        }
    }

    /// Warms up: the first packets resolve the neighbours and create the connections.
    fn warm(&self, mut work: impl FnMut() -> Result<()>) -> Result<()> {
        work()?;
        let Some(ours) = self.director.as_plinth() else { return Ok(()) };
        ours.warm(work).and_then(|()| ours.wait_for_sync(1))
    }

    fn measure_xdp_test_runs(&self, flows: FlowRange, packets: u32) -> Result<Sample> {
        let ns = self.datagrams.measure_xdp_test_runs(self.net, flows, packets)?.into();
        let moved = TrafficCounts { offered: packets.into(), delivered: 0 };
        Ok(Sample { ns, process_ns: 0.0, trapped: None, traffic: moved, memory: None })
    }

    /// Measures the CPU time that the kernel `threads` and the director's process use for `work`. `new` is true if `work` creates
    /// new connections.
    fn meter(
        &self,
        threads: &[u32],
        new: bool,
        work: impl FnOnce() -> Result<TrafficCounts>,
    ) -> Result<Sample> {
        let ours = self.director.as_plinth();
        let process = self.director.pid()?;
        let used = || -> Result<(Duration, Duration)> {
            let kernel = threads.iter().copied().map(cpu::process_time).sum::<Result<Duration>>()?;
            Ok((kernel, process.map(cpu::process_time).transpose()?.unwrap_or_default()))
        };
        let trapped = ours.map(PlinthDirector::trapped).transpose()?;
        let before = used()?;
        let moved = work()?;
        ours.filter(|_| new).map(|ours| ours.wait_for_sync(moved.delivered)).transpose()?;
        let after = used()?;
        ensure!(moved.delivered > 0, "nothing of {} was delivered", moved.offered);
        let each = |time: Duration| time.as_nanos() as f64 / moved.delivered as f64;
        let (kernel_ns, process_ns) = (each(after.0 - before.0), each(after.1 - before.1));
        let trapped =
            ours.map(PlinthDirector::trapped).transpose()?.zip(trapped).map(|(now, then)| now - then);
        let memory = ours.map(PlinthDirector::memory).transpose()?;
        self.check(if new { moved.delivered } else { STEADY_FLOWS.into() })?;
        Ok(Sample { ns: kernel_ns + process_ns, process_ns, trapped, traffic: moved, memory })
    }

    fn check(&self, connections: u64) -> Result<()> {
        self.director.as_plinth().map_or(Ok(()), |ours| ours.check(self.net, connections))
    }
}
