//! Measures a director's CPU cost per packet and per connection. Compares Plinth with nftables, haproxy and a bare XDP forwarder.
//!
//! The director has one core. The clients, the servers and the backup director share a second core. The metric is the CPU time of
//! the director's daemon and of the kernel threads that receive packets for the director. docs/reference/performance.md describes the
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
use directors::{
    DataPath, DirectorKind, DirectorSetup, DirectorVariant, ForwardingMethod, OtherBalancer, RunningDirector,
};
use interop::target::{Implementation, Programs, our_binary};
use net::BenchNetwork;
use plinth_director::PlinthDirector;
use report::{Sample, Samples};
use tcp_load::TcpLoad;
use testkit::command::TestCommand;
use udp_load::{FlowRange, UdpLoad};

use crate::cpu;
use crate::server::CLIENT_CORE;

const STEADY_FLOWS: u32 = 1000;
/// The number of XDP test runs per millisecond of the load's duration.
const RUNS_PER_MILLISECOND: u32 = 500;

/// Options of the load balancer benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct LvsBenchArgs {
    /// Number of rounds; each round measures every director once
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Duration of each workload; less than a second may miss the sweep of Plinth's connection table
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=60_000))]
    milliseconds: u32,
    /// Workloads to run, comma-separated
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "steady,separate-core,tcp,new,million,program,program-new"
    )]
    loads: Vec<LoadKind>,
    /// Data paths of Plinth to measure, comma-separated; without a value, none
    #[arg(long, value_delimiter = ',', num_args = 0..=1, default_value = "xdp,tc,packet")]
    paths: Vec<DataPath>,
    /// Forwarding methods of Plinth to measure, comma-separated
    #[arg(
        long = "methods",
        alias = "ways",
        value_name = "METHODS",
        value_delimiter = ',',
        default_value = "nat,dr,tun,full-nat"
    )]
    methods: Vec<ForwardingMethod>,
    /// Load balancers to compare with, comma-separated; without a value, none
    #[arg(long = "baselines", alias = "rivals", value_name = "BASELINES", value_delimiter = ',', num_args = 0..=1, default_value = "bare,dnat,masquerade,fwd,haproxy")]
    rivals: Vec<OtherBalancer>,
    /// Skip the measurements with connection sync to a backup director
    #[arg(long)]
    without_sync: bool,
    /// Plinth's scheduler; the other load balancers always use round robin or a hash
    #[arg(long, default_value = "rr")]
    scheduler: String,
    /// Where Plinth schedules new connections: in the XDP program (before-firewall), or in the daemon (after-firewall, the product's
    /// default)
    #[arg(long, default_value = "before-firewall", value_parser = ["before-firewall", "after-firewall"])]
    schedule: String,
    /// Number of flows in the workload `new`; conntrack holds up to 262,144
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1000..=150_000))]
    new_flows: u32,
    /// Number of flows in the workload `million`
    #[arg(long = "million-flows", alias = "million", value_name = "FLOWS", default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1000..=4_000_000))]
    million: u32,
}

/// A workload. Workloads run on each director in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
enum LoadKind {
    /// UDP, 1,000 established flows
    Steady,
    /// Like `steady`, but the servers' core frees the packets
    #[value(name = "separate-core", alias = "apart")]
    Apart,
    /// Short TCP connections
    Tcp,
    /// UDP, with a new flow for each packet
    New,
    /// UDP, a million established flows
    Million,
    /// Test runs of the XDP program alone, with 1,000 established flows
    Program,
    /// Test runs of the XDP program alone, with new flows
    ProgramNew,
}

/// Counts of packets or connections.
#[derive(Clone, Copy, Debug)]
struct TrafficCounts {
    offered: u64,
    delivered: u64,
}

impl LoadKind {
    /// Returns whether to run this load on a director of this `kind`. Some combinations are not worth their time.
    fn applies_to(self, kind: DirectorKind) -> bool {
        match (self, kind) {
            (_, DirectorKind::Baseline(OtherBalancer::Haproxy)) => self == LoadKind::Tcp,
            // Each repeated run would prepend another header to the frame, until the headroom runs out.
            (LoadKind::Program | LoadKind::ProgramNew, _)
                if kind.forwarding_method() == ForwardingMethod::Tun =>
            {
                false
            }
            (LoadKind::Apart | LoadKind::Program | LoadKind::ProgramNew, DirectorKind::Plinth(variant)) => {
                variant.path == DataPath::Xdp && !variant.sync
            }
            (LoadKind::Program | LoadKind::ProgramNew, DirectorKind::Baseline(baseline)) => {
                baseline == OtherBalancer::Bare
            }
            (LoadKind::Million, DirectorKind::Plinth(DirectorVariant { path, sync, method })) => {
                !sync
                    && (method == ForwardingMethod::Nat
                        || (method, path) == (ForwardingMethod::Dr, DataPath::Xdp))
            }
            (LoadKind::Million, DirectorKind::Baseline(_)) => false,
            _ => true,
        }
    }
}

impl LvsBenchArgs {
    /// Returns the directors to measure, ordered so that those that are compared are adjacent.
    fn director_kinds(&self) -> Vec<DirectorKind> {
        let mut all: Vec<DirectorKind> = self.rivals.iter().copied().map(DirectorKind::Baseline).collect();
        for (&path, &method) in
            self.paths.iter().flat_map(|path| self.methods.iter().map(move |method| (path, method)))
        {
            all.push(DirectorKind::Plinth(DirectorVariant { path, sync: false, method }));
            if !self.without_sync && (path == DataPath::Xdp || method == ForwardingMethod::Nat) {
                all.push(DirectorKind::Plinth(DirectorVariant { path, sync: true, method }));
            }
        }

        all.sort_by_key(|kind| (kind.forwarding_method(), *kind));
        all.dedup();
        all
    }

    /// Returns the directors of a round, each with its loads. The million-connection load runs on a director of its own, with
    /// a larger connection table.
    fn round_plan(&self) -> Vec<(DirectorKind, Vec<LoadKind>)> {
        let mut plan = Vec::new();
        for kind in self.director_kinds() {
            let wanted = |load: &LoadKind| self.loads.contains(load) && load.applies_to(kind);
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
            plan.push((kind, small.collect()));
            plan.extend(has_million.then(|| (kind, vec![LoadKind::Million])));
        }

        plan.retain(|(_, loads): &(_, Vec<LoadKind>)| !loads.is_empty());
        plan
    }
}

/// Runs the benchmark and prints the tables for docs/reference/performance.md.
pub fn run(args: &LvsBenchArgs, dir: &Path) -> Result<()> {
    testkit::interrupt::install_handler()?;
    interop::apt::require(&[("iproute2", "ip"), ("nftables", "nft"), ("ethtool", "ethtool")])?;

    let mut plan = args.round_plan();
    ensure!(!plan.is_empty(), "none of the selected workloads applies to the selected directors");

    let has_haproxy = plan.iter().any(|(kind, _)| *kind == DirectorKind::Baseline(OtherBalancer::Haproxy));
    let haproxy = has_haproxy.then(directors::unpack_haproxy).transpose()?;
    let programs = Programs::locate(Implementation::Ours, dir)?;

    let setup = DirectorSetup {
        programs: &programs,
        haproxy: haproxy.as_deref(),
        scheduler: &args.scheduler,
        schedule: &args.schedule,
    };

    cpu::pin(None, CLIENT_CORE).context("the benchmark needs two cores")?;
    let mut samples = Samples::default();
    let mut failures = 0;
    let began = Instant::now();

    for round in 1..=args.rounds {
        for (kind, loads) in plan.iter().take_while(|_| !testkit::interrupt::is_requested()) {
            let mut record = |load: LoadKind, sample: Sample| {
                eprintln!("round {round}: {kind}: {load:?}: {:.0} ns", sample.ns);
                samples.add(load, *kind, round, sample);
            };
            if let Err(error) = run_director_loads(*kind, loads, args, &setup, dir, &mut record) {
                eprintln!("round {round}: {kind}: {error:#}");
                failures += 1;
            }
        }
        // Alternate the order, so that drift during a round does not always penalise the same director.
        plan.reverse();
    }

    println!("{}{}", samples.tables(args.million), versions(&setup)?);
    eprintln!("finished after {} s", began.elapsed().as_secs());
    ensure!(
        failures == 0,
        "{failures} director runs failed; their results are missing or incomplete in the tables"
    );
    ensure!(!testkit::interrupt::is_requested(), "interrupted before all rounds completed");

    Ok(())
}

fn versions(setup: &DirectorSetup<'_>) -> Result<String> {
    let mut all = Vec::new();
    for run in [
        TestCommand::new(our_binary()?).arg("--version"),
        TestCommand::new("uname").arg("-sr"),
        TestCommand::new("nft").arg("-v"),
    ] {
        all.push(run.success()?.stdout.split_whitespace().take(2).collect::<Vec<_>>().join(" "));
    }

    all.extend(setup.haproxy.map(directors::haproxy_version).transpose()?);
    Ok(all.join("; "))
}

/// Creates a new network and director, and runs `loads` in sequence.
fn run_director_loads(
    kind: DirectorKind,
    loads: &[LoadKind],
    args: &LvsBenchArgs,
    setup: &DirectorSetup<'_>,
    dir: &Path,
    record: &mut dyn FnMut(LoadKind, Sample),
) -> Result<()> {
    let dir = tempfile::tempdir_in(dir)?;
    let net = BenchNetwork::create(kind.forwarding_method().replies_bypass_director())?;
    let udp_load = UdpLoad::start(&net, kind.forwarding_method())?;
    let capacity =
        loads.contains(&LoadKind::Million).then_some(args.million + args.million / 20 + 2 * STEADY_FLOWS);
    let director = RunningDirector::start(kind, &net, setup, dir.path(), capacity)?;
    let testbed = Testbed { net: &net, director: &director, udp_load: &udp_load, args };

    for &load in loads {
        let log = || director.as_plinth().map(|plinth| format!("; the daemon's log:\n{}\n", plinth.log()));
        record(
            load,
            testbed.measure(load).with_context(|| format!("{load:?}{}", log().unwrap_or_default()))?,
        );
    }

    Ok(())
}

/// A director between its clients and servers.
struct Testbed<'a> {
    net: &'a BenchNetwork,
    director: &'a RunningDirector,
    udp_load: &'a UdpLoad,
    args: &'a LvsBenchArgs,
}

impl Testbed<'_> {
    fn measure(&self, load: LoadKind) -> Result<Sample> {
        let time = Duration::from_millis(self.args.milliseconds.into());
        self.net.set_separate_server_core(matches!(load, LoadKind::Apart | LoadKind::Tcp))?;

        let threads = self.net.pin()?;
        let steady = FlowRange { first: 0, count: STEADY_FLOWS };
        let additional_flows = |count| FlowRange { first: 2 * STEADY_FLOWS, count };

        if load == LoadKind::Tcp {
            let mut connections = TcpLoad::listen(self.net)?;
            self.warm_up(|| connections.run_for(Duration::ZERO).map(drop))?;
            self.net.coalesce(true)?;

            let sample = self.measure_cpu(&threads, true, || connections.run_for(time))?;
            return self.net.coalesce(false).map(|()| sample);
        }

        self.warm_up(|| self.udp_load.open(steady))?;
        match load {
            LoadKind::New => self.measure_cpu(&threads, true, || {
                self.udp_load.send_once(additional_flows(self.args.new_flows))
            }),
            LoadKind::Million => {
                let flows = additional_flows(self.args.million);
                self.udp_load.open(flows)?;
                let sample = self.measure_cpu(&threads, false, || self.udp_load.send_for(flows, time))?;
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
            _ => self.measure_cpu(&threads, false, || self.udp_load.send_for(steady, time)),
        }
    }

    /// Warms up: the first packets resolve the neighbours and create the connections.
    fn warm_up(&self, mut work: impl FnMut() -> Result<()>) -> Result<()> {
        work()?;
        let Some(plinth) = self.director.as_plinth() else { return Ok(()) };
        plinth.warm_up(work).and_then(|()| plinth.wait_for_sync(1))
    }

    fn measure_xdp_test_runs(&self, flows: FlowRange, packets: u32) -> Result<Sample> {
        let ns = self.udp_load.measure_xdp_test_runs(self.net, flows, packets)?.into();
        let traffic = TrafficCounts { offered: packets.into(), delivered: 0 };
        Ok(Sample { ns, process_ns: 0.0, daemon_packets: None, traffic, memory: None })
    }

    /// Measures the CPU time that the kernel `threads` and the director's process use for `work`. `opens_connections` is true
    /// if `work` creates connections.
    fn measure_cpu(
        &self,
        threads: &[u32],
        opens_connections: bool,
        work: impl FnOnce() -> Result<TrafficCounts>,
    ) -> Result<Sample> {
        let plinth = self.director.as_plinth();
        let process = self.director.pid()?;
        let used = || -> Result<(Duration, Duration)> {
            let kernel = threads.iter().copied().map(cpu::process_time).sum::<Result<Duration>>()?;
            Ok((kernel, process.map(cpu::process_time).transpose()?.unwrap_or_default()))
        };

        let daemon_packets = plinth.map(PlinthDirector::daemon_packets).transpose()?;
        let before = used()?;
        let traffic = work()?;
        plinth
            .filter(|_| opens_connections)
            .map(|plinth| plinth.wait_for_sync(traffic.delivered))
            .transpose()?;

        let after = used()?;
        ensure!(traffic.delivered > 0, "none of {} packets or connections was delivered", traffic.offered);

        let each = |time: Duration| time.as_nanos() as f64 / traffic.delivered as f64;
        let kernel_ns = each(after.0 - before.0);
        let process_ns = each(after.1 - before.1);

        let daemon_packets = plinth
            .map(PlinthDirector::daemon_packets)
            .transpose()?
            .zip(daemon_packets)
            .map(|(now, then)| now - then);

        let memory = plinth.map(PlinthDirector::memory).transpose()?;
        self.check(if opens_connections { traffic.delivered } else { STEADY_FLOWS.into() })?;
        Ok(Sample { ns: kernel_ns + process_ns, process_ns, daemon_packets, traffic, memory })
    }

    fn check(&self, connections: u64) -> Result<()> {
        self.director.as_plinth().map_or(Ok(()), |plinth| plinth.check(self.net, connections))
    }
}
