//! Measures a director's CPU cost per packet and per connection. Compares Plinth with nftables, haproxy and a bare XDP forwarder.
//!
//! The director has one core. The clients, the servers and the backup director share the second. The metric is the CPU time of
//! the director's daemon and of the kernel threads that receive for the director. docs/reference/performance.md describes the
//! method.

mod connections;
mod datagrams;
mod net;
mod ours;
mod programs;
mod subjects;
mod sys;
mod tables;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use interop::target::{Kind, Programs, our_binary};

use crate::cpu;
use crate::server::CLIENT_CORE;
use connections::Connections;
use datagrams::{Datagrams, Flows};
use net::Net;
use ours::Ours;
use subjects::{DataPath, Director, Kit, Rival, Subject, Variant, Way};
use tables::{Sample, Samples};
use testkit::command::Run;

const STEADY_FLOWS: u32 = 1000;
/// The number of XDP test runs per millisecond of the load's duration.
const RUNS_A_MILLISECOND: u32 = 500;

/// What is measured.
#[derive(Clone, Debug, clap::Args)]
pub struct Wishes {
    /// Rounds; each has every director once
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// How long a load lasts; less than a second may miss the sweep of our table
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=60_000))]
    milliseconds: u32,
    /// The tables
    #[arg(long, value_delimiter = ',', default_value = "steady,apart,tcp,new,million,program,program-new")]
    loads: Vec<Load>,
    /// Our paths; the option alone: none
    #[arg(long, value_delimiter = ',', num_args = 0..=1, default_value = "xdp,tc,packet")]
    paths: Vec<DataPath>,
    /// Our ways to forward
    #[arg(long, value_delimiter = ',', default_value = "nat,dr,tun,full-nat")]
    ways: Vec<Way>,
    /// The others; the option alone: none
    #[arg(long, value_delimiter = ',', num_args = 0..=1, default_value = "bare,dnat,masquerade,fwd,haproxy")]
    rivals: Vec<Rival>,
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
enum Load {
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
struct Moved {
    offered: u64,
    delivered: u64,
}

impl Load {
    /// Returns whether to run this load on `subject`. Some combinations are not worth their time.
    fn is_for(self, subject: Subject) -> bool {
        match (self, subject) {
            (_, Subject::Rival(Rival::Haproxy)) => self == Load::Tcp,
            // Each repeated run would prepend another header to the frame, until the headroom runs out.
            (Load::Program | Load::ProgramNew, _) if subject.way() == Way::Tun => false,
            (Load::Apart | Load::Program | Load::ProgramNew, Subject::Ours(variant)) => {
                variant.path == DataPath::Xdp && !variant.sync
            }
            (Load::Program | Load::ProgramNew, Subject::Rival(rival)) => rival == Rival::Bare,
            (Load::Million, Subject::Ours(Variant { path, sync, way })) => {
                !sync && (way == Way::Nat || (way, path) == (Way::Dr, DataPath::Xdp))
            }
            (Load::Million, Subject::Rival(_)) => false,
            _ => true,
        }
    }
}

impl Wishes {
    /// Returns the directors to measure, ordered so that those that are compared are adjacent.
    fn subjects(&self) -> Vec<Subject> {
        let mut all: Vec<Subject> = self.rivals.iter().copied().map(Subject::Rival).collect();
        for (&path, &way) in self.paths.iter().flat_map(|path| self.ways.iter().map(move |way| (path, way))) {
            all.push(Subject::Ours(Variant { path, sync: false, way }));
            if !self.without_sync && (path == DataPath::Xdp || way == Way::Nat) {
                all.push(Subject::Ours(Variant { path, sync: true, way }));
            }
        }
        all.sort_by_key(|subject| (subject.way(), *subject));
        all.dedup();
        all
    }

    /// Returns the directors of a round, each with its loads. The million-connection load gets a separate director and connection
    /// table.
    fn turns(&self) -> Vec<(Subject, Vec<Load>)> {
        let mut turns = Vec::new();
        for subject in self.subjects() {
            let wanted = |load: &Load| self.loads.contains(load) && load.is_for(subject);
            let has_million = wanted(&Load::Million);
            let small = [Load::Steady, Load::Apart, Load::Tcp, Load::New, Load::Program, Load::ProgramNew]
                .into_iter();
            let small = small.filter(|load| wanted(load) || (has_million && *load == Load::Steady));
            turns.push((subject, small.collect()));
            turns.extend(has_million.then(|| (subject, vec![Load::Million])));
        }
        turns.retain(|(_, loads): &(_, Vec<Load>)| !loads.is_empty());
        turns
    }
}

/// Runs the benchmark and prints the tables for docs/reference/performance.md.
pub fn run(wishes: &Wishes, dir: &Path) -> Result<()> {
    testkit::interrupt::catch()?;
    interop::packages::require(&[("iproute2", "ip"), ("nftables", "nft"), ("ethtool", "ethtool")])?;
    let mut turns = wishes.turns();
    ensure!(!turns.is_empty(), "none of these loads is for one of these directors");
    let has_haproxy = turns.iter().any(|(subject, _)| *subject == Subject::Rival(Rival::Haproxy));
    let haproxy = has_haproxy.then(subjects::unpack_haproxy).transpose()?;
    let programs = Programs::locate(Kind::Ours, dir)?;
    let kit = Kit {
        programs: &programs,
        haproxy: haproxy.as_deref(),
        scheduler: &wishes.scheduler,
        schedule: &wishes.schedule,
    };
    cpu::pin(None, CLIENT_CORE).context("the bench needs two cores")?;
    let (mut samples, mut failures, began) = (Samples::default(), 0, Instant::now());
    for round in 1..=wishes.rounds {
        for (subject, loads) in turns.iter().take_while(|_| !testkit::interrupt::asked()) {
            let mut keep = |load: Load, sample: Sample| {
                eprintln!("round {round}: {subject}: {load:?}: {:.0} ns", sample.ns);
                samples.add(load, *subject, round, sample);
            };
            if let Err(error) = turn(*subject, loads, wishes, &kit, dir, &mut keep) {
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
    ensure!(!testkit::interrupt::asked(), "not all rounds were made");
    Ok(())
}

fn versions(kit: &Kit<'_>) -> Result<String> {
    let mut all = Vec::new();
    for run in
        [Run::new(our_binary()?).arg("--version"), Run::new("uname").arg("-sr"), Run::new("nft").arg("-v")]
    {
        all.push(run.success()?.stdout.split_whitespace().take(2).collect::<Vec<_>>().join(" "));
    }
    all.extend(kit.haproxy.map(subjects::haproxy_version).transpose()?);
    Ok(all.join("; "))
}

/// Creates a new network and director, and runs `loads` in sequence.
fn turn(
    subject: Subject,
    loads: &[Load],
    wishes: &Wishes,
    kit: &Kit<'_>,
    dir: &Path,
    keep: &mut dyn FnMut(Load, Sample),
) -> Result<()> {
    let dir = tempfile::tempdir_in(dir)?;
    let net = Net::make(subject.way().bypasses())?;
    let datagrams = Datagrams::start(&net, subject.way())?;
    let room =
        loads.contains(&Load::Million).then_some(wishes.million + wishes.million / 20 + 2 * STEADY_FLOWS);
    let director = Director::start(subject, &net, kit, dir.path(), room)?;
    let stand = Stand { net: &net, director: &director, datagrams: &datagrams, wishes };
    for &load in loads {
        let log = || director.ours().map(|ours| format!("; the daemon's log:\n{}\n", ours.log()));
        keep(load, stand.measure(load).with_context(|| format!("{load:?}{}", log().unwrap_or_default()))?);
    }
    Ok(())
}

/// A director between its clients and servers.
struct Stand<'a> {
    net: &'a Net,
    director: &'a Director,
    datagrams: &'a Datagrams,
    wishes: &'a Wishes,
}

impl Stand<'_> {
    fn measure(&self, load: Load) -> Result<Sample> {
        let time = Duration::from_millis(self.wishes.milliseconds.into());
        self.net.servers_apart(matches!(load, Load::Apart | Load::Tcp))?;
        let threads = self.net.pin()?;
        let steady = Flows { first: 0, count: STEADY_FLOWS };
        let more = |count| Flows { first: 2 * STEADY_FLOWS, count };
        if load == Load::Tcp {
            let mut connections = Connections::listen(self.net)?;
            self.warm(|| connections.make(Duration::ZERO).map(drop))?;
            self.net.coalesce(true)?;
            let sample = self.meter(&threads, true, || connections.make(time))?;
            return self.net.coalesce(false).map(|()| sample);
        }
        self.warm(|| self.datagrams.open(steady))?;
        match load {
            Load::New => self.meter(&threads, true, || self.datagrams.once(more(self.wishes.new_flows))),
            Load::Million => {
                let flows = more(self.wishes.million);
                self.datagrams.open(flows)?;
                let sample = self.meter(&threads, false, || self.datagrams.repeat(flows, time))?;
                self.check(flows.count.into()).map(|()| sample)
            }
            Load::Program => self.test_runs(steady, self.wishes.milliseconds * RUNS_A_MILLISECOND),
            Load::ProgramNew => {
                let flows = Flows {
                    first: 3 * STEADY_FLOWS + self.wishes.new_flows,
                    count: self.wishes.new_flows / 2,
                };
                let sample = self.test_runs(flows, flows.count)?;
                self.check(flows.count.into()).map(|()| sample)
            }
            _ => self.meter(&threads, false, || self.datagrams.repeat(steady, time)),
        }
    }

    /// Warms up: the first packets resolve the neighbours and create the connections.
    fn warm(&self, mut work: impl FnMut() -> Result<()>) -> Result<()> {
        work()?;
        let Some(ours) = self.director.ours() else { return Ok(()) };
        ours.warm(work).and_then(|()| ours.settle(1))
    }

    fn test_runs(&self, flows: Flows, packets: u32) -> Result<Sample> {
        let ns = self.datagrams.test_runs(self.net, flows, packets)?.into();
        let moved = Moved { offered: packets.into(), delivered: 0 };
        Ok(Sample { ns, process_ns: 0.0, trapped: None, moved, memory: None })
    }

    /// Measures the CPU time that the kernel `threads` and the director's process use for `work`. `new` is true if `work` creates
    /// new connections.
    fn meter(&self, threads: &[u32], new: bool, work: impl FnOnce() -> Result<Moved>) -> Result<Sample> {
        let ours = self.director.ours();
        let process = self.director.pid()?;
        let used = || -> Result<(Duration, Duration)> {
            let kernel = threads.iter().copied().map(cpu::process_time).sum::<Result<Duration>>()?;
            Ok((kernel, process.map(cpu::process_time).transpose()?.unwrap_or_default()))
        };
        let trapped = ours.map(Ours::trapped).transpose()?;
        let before = used()?;
        let moved = work()?;
        ours.filter(|_| new).map(|ours| ours.settle(moved.delivered)).transpose()?;
        let after = used()?;
        ensure!(moved.delivered > 0, "nothing of {} was delivered", moved.offered);
        let each = |time: Duration| time.as_nanos() as f64 / moved.delivered as f64;
        let (kernel_ns, process_ns) = (each(after.0 - before.0), each(after.1 - before.1));
        let trapped = ours.map(Ours::trapped).transpose()?.zip(trapped).map(|(now, then)| now - then);
        let memory = ours.map(Ours::memory).transpose()?;
        self.check(if new { moved.delivered } else { STEADY_FLOWS.into() })?;
        Ok(Sample { ns: kernel_ns + process_ns, process_ns, trapped, moved, memory })
    }

    fn check(&self, connections: u64) -> Result<()> {
        self.director.ours().map_or(Ok(()), |ours| ours.check(self.net, connections))
    }
}
