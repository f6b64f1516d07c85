//! Measures the cost of replication. Compares a LUN on a replicated device with a LUN on a plain file, with the baselines and
//! with QEMU's quorum driver.
//!
//! Both nodes and the client share this host's CPUs. All files are in memory, so that the results reflect the software and not a
//! disk.

mod pair;
mod qemu_quorum;
mod resync;

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use interop::star_network::StarNetwork;
use interop::target::sparse_file;
use pair::{PEER_HOST, PLAIN_LUN, PRIMARY_HOST, REPLICATED_LUN, ReplicaPair};

use crate::load_generator::{IoPattern, LoadGenerator, LoadResult, WireProtocol};
use crate::protocols::BareProtocol;
use crate::server::RunningServer;

const SIZE_BYTES: u64 = 2 << 30;
const DEPTHS: [u32; 2] = [1, 32];
const OTHER_THREAD_LABEL: &str = "the same, from a session on another thread";
/// The maximum time for measuring writes during a resync, which finishes quickly.
const RESYNC_MEASURE_TIME: Duration = Duration::from_secs(2);

/// The result of one load.
#[derive(Clone, Copy, Default)]
struct ReplicaResult {
    iops: f64,
    /// The median latency, in microseconds.
    median: f64,
    /// The 99th percentile latency, in microseconds.
    tail_latency: f64,
    /// CPU time per request of the primary and of its peer, in microseconds.
    cpu: Option<(f64, f64)>,
}

impl ReplicaResult {
    fn print(&self, load: &str, depth: u32, device: &str, baseline: &ReplicaResult) {
        let latency = format!("{:.0} / {:.0}", self.median, self.tail_latency);
        self.print_with_latency(load, depth, device, baseline, &latency);
    }

    /// Prints a row whose latency column contains `latency`.
    fn print_with_latency(
        &self,
        load: &str,
        depth: u32,
        device: &str,
        baseline: &ReplicaResult,
        latency: &str,
    ) {
        let ReplicaResult { iops, cpu, .. } = self;
        let cpu = cpu.map_or(" | ".to_owned(), |(local, peer)| format!("{local:.1} | {peer:.1}"));
        let ratio = iops / baseline.iops;
        println!("| {load}, depth {depth} | {device} | {iops:.0} | {ratio:.2} | {latency} | {cpu} |");
    }
}

/// A measurement of the replication benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ReplicaBenchmark {
    /// Writes with the peer connected
    Writes,
    /// Reads
    Reads,
    /// Writes during a full resync
    Resync,
    /// Writes with the peer disconnected
    #[value(name = "disconnected", alias = "alone")]
    Alone,
    /// Writes through QEMU's quorum driver
    Quorum,
    /// Speed of a full resync and an online verify
    #[value(name = "resync-speed", alias = "copy")]
    Copy,
    /// Cost of the activity log
    #[value(name = "activity-log", alias = "log")]
    Log,
    /// The daemon's memory use with a 100 TiB device
    Memory,
}

/// Runs the benchmark and prints the tables for docs/reference/performance.md.
pub fn run(dir: &Path, time: Duration, rounds: u32, only: &[ReplicaBenchmark]) -> Result<()> {
    let wanted = |table: ReplicaBenchmark| only.is_empty() || only.contains(&table);
    let tmpfs_dir = tempfile::Builder::new().prefix("plinth-bench-").tempdir_in("/dev/shm");
    let tmpfs_dir = tmpfs_dir.context("cannot create a directory in /dev/shm")?;
    let tmpfs_dir = tmpfs_dir.path();
    let star = StarNetwork::create(2)?;

    star.run_in_namespace(PRIMARY_HOST, || {
        let pair = ReplicaPair::start(&star, dir, tmpfs_dir)?;
        println!(
            "| 4 KiB random | device | IOPS | ratio to baseline | p50 / p99, µs | node CPU, µs | peer CPU, µs |"
        );
        println!("|---|---|---:|---:|---|---:|---:|");

        for depth in DEPTHS {
            let writes = IoPattern { write: true, random: true, bytes: 4096, depth };
            if wanted(ReplicaBenchmark::Writes) {
                measure_writes(&star, &pair, tmpfs_dir, writes, (time, rounds))?;
            }

            if wanted(ReplicaBenchmark::Resync) {
                measure_during_resync(&pair, writes, time, rounds)?;
            }

            if wanted(ReplicaBenchmark::Alone) {
                pair.local.run("drbdadm disconnect r0")?;
                let load = |lun| pair.load(lun, writes, time);
                let [plain, disconnected] =
                    best_of_alternating(rounds, [&|| load(PLAIN_LUN), &|| load(REPLICATED_LUN)])?;

                disconnected.print("writes", depth, "/dev/drbd0 with the peer disconnected", &plain);
                pair.local.run("drbdadm connect r0")?;
                pair.wait_until_in_sync()?;
            }

            if wanted(ReplicaBenchmark::Reads) {
                measure_reads(&pair, IoPattern { write: false, ..writes }, time, rounds)?;
            }
        }

        if wanted(ReplicaBenchmark::Quorum) {
            qemu_quorum::run(&star, tmpfs_dir, time, rounds)?;
        }

        if wanted(ReplicaBenchmark::Copy) {
            resync::run(&star, &pair, &tmpfs_dir.join("plain.img"), rounds)?;
        }

        if wanted(ReplicaBenchmark::Log) {
            measure_activity_log(&pair, time, rounds)?;
        }

        drop(pair);
        if wanted(ReplicaBenchmark::Memory) {
            measure_huge_device(&star, &dir.join("huge"), tmpfs_dir, time)
        } else {
            Ok(())
        }
    })
}

/// Returns the best round of each measurement. The measurements alternate because the host's speed varies.
fn best_of_alternating<const N: usize>(
    rounds: u32,
    measures: [&dyn Fn() -> Result<ReplicaResult>; N],
) -> Result<[ReplicaResult; N]> {
    let mut best = [ReplicaResult::default(); N];
    for _ in 0..rounds.max(1) {
        for (measure, best) in measures.iter().zip(&mut best) {
            let row = measure()?;
            *best = if row.iops > best.iops { row } else { *best };
        }
    }

    Ok(best)
}

fn measure_reads(pair: &ReplicaPair, reads: IoPattern, time: Duration, rounds: u32) -> Result<()> {
    let load = |lun| pair.load(lun, reads, time);
    let second = || pair.measure_on_second_session(REPLICATED_LUN, reads, time);
    let [plain, mirrored, second] =
        best_of_alternating(rounds, [&|| load(PLAIN_LUN), &|| load(REPLICATED_LUN), &second])?;
    for (on, row) in [("a file", plain), ("/dev/drbd0", mirrored), (OTHER_THREAD_LABEL, second)] {
        row.print("reads", reads.depth, on, &plain);
    }

    Ok(())
}

fn measure_writes(
    star: &StarNetwork,
    pair: &ReplicaPair,
    tmpfs_dir: &Path,
    writes: IoPattern,
    schedule: (Duration, u32),
) -> Result<()> {
    let (time, rounds) = schedule;
    let depth = writes.depth;
    let round_trip = || {
        if depth == 1 {
            measure_baseline(star, tmpfs_dir, writes, time)
        } else {
            Ok(ReplicaResult::default())
        }
    };

    let load = |lun| pair.load(lun, writes, time);
    let second = || pair.measure_on_second_session(REPLICATED_LUN, writes, time);
    let [plain, both, second, round_trip] =
        best_of_alternating(rounds, [&|| load(PLAIN_LUN), &|| load(REPLICATED_LUN), &second, &round_trip])?;

    plain.print("writes", depth, "a file", &plain);
    if depth == 1 {
        // The lower bound: a plain write plus one more round trip to a server that writes.
        // It is computed from two medians, so it has no p99.
        let median = plain.median + round_trip.median;
        let bound = ReplicaResult { iops: 1e6 / median, median, ..ReplicaResult::default() };
        bound.print_with_latency("writes", depth, "lower bound", &plain, &format!("{median:.0} / -"));
    }

    both.print("writes", depth, "/dev/drbd0, protocol C", &plain);
    second.print("writes", depth, OTHER_THREAD_LABEL, &plain);
    Ok(())
}

/// Measures a server on the other host that receives 4 KiB, writes it to a file and replies.
fn measure_baseline(
    star: &StarNetwork,
    tmpfs_dir: &Path,
    writes: IoPattern,
    time: Duration,
) -> Result<ReplicaResult> {
    let file = tmpfs_dir.join("plain.img");
    let address = SocketAddr::from((PEER_HOST.address(), 7790));
    let start =
        |command: &mut std::process::Command| star.run_in_namespace(PEER_HOST, || Ok(command.spawn()?));
    let server = RunningServer::start_baseline_on(address, &file, 1, 50, start)
        .context("cannot start the bare ring server")?;
    let session: (_, Box<dyn WireProtocol>, _) = (server.connect()?, Box::new(BareProtocol), SIZE_BYTES);
    let load = LoadGenerator::new(vec![session], writes, Duration::ZERO, server.pid())?;
    let outcome: LoadResult = load.run(Duration::from_millis(300), time)?;
    let [median, tail_latency, _] = outcome.latency_us.map(f64::from);

    Ok(ReplicaResult { iops: outcome.iops(), median, tail_latency, cpu: None })
}

/// Measures writes during a full resync. Ranks the rounds by how much the resync increased the 99th percentile latency, and reports
/// the median round.
fn measure_during_resync(pair: &ReplicaPair, writes: IoPattern, time: Duration, rounds: u32) -> Result<()> {
    let time = time.min(RESYNC_MEASURE_TIME);
    let mut all = Vec::new();

    for _ in 0..rounds.max(1) {
        let baseline = pair.load(REPLICATED_LUN, writes, time)?;
        pair.peer.run("drbdadm invalidate r0")?;

        let before = pair.peer.out_of_sync()?;
        let began = Instant::now();
        let row = pair.load(REPLICATED_LUN, writes, time)?;
        let after = pair.peer.out_of_sync()?;
        let took = began.elapsed();

        ensure!(after > 0, "the resync finished before the writes did; try a lower --seconds");
        let speed = before.saturating_sub(after) as f64 / 1e6 / took.as_secs_f64();
        all.push((row.tail_latency / baseline.tail_latency, speed, row, baseline));
        pair.wait_until_in_sync()?;
    }

    all.sort_by(|a, b| a.0.total_cmp(&b.0));
    let (p99_ratio, speed, row, baseline) = all[all.len() / 2];
    let on =
        format!("/dev/drbd0 during a resync at {speed:.0} MB/s (p99: {p99_ratio:.1} times the baseline)");

    row.print("writes", writes.depth, &on, &baseline);
    Ok(())
}

/// Measures the activity log's cost for sequential writes. A small log is written once for every 4 MiB of data. A log that holds
/// all extents of the device is not written again.
fn measure_activity_log(pair: &ReplicaPair, time: Duration, rounds: u32) -> Result<()> {
    let with = |extents: u32| -> Result<ReplicaResult> {
        pair.local.run("drbdadm detach r0")?;
        let disk = pair.local.disk.display();
        pair.local.run(&format!("drbdsetup attach 0 {disk} {disk} internal --al-extents={extents}"))?;
        pair.wait_until_in_sync()?;

        let pattern = IoPattern { write: true, random: false, bytes: 64 << 10, depth: 8 };

        // Write the whole device once.
        pair.load(REPLICATED_LUN, pattern, Duration::from_secs(2))?;
        pair.load(REPLICATED_LUN, pattern, time)
    };

    let [all, few] = best_of_alternating(rounds, [&|| with(1237), &|| with(67)])?;
    let speed = all.iops * 0.065_536;
    let cost = (1.0 - few.iops / all.iops) * 100.0;
    println!("\nSequential writes: {speed:.0} MB/s; the activity log costs {cost:.1}% of that throughput.");
    Ok(())
}

/// Measures the daemon's peak memory with a 100 TiB device that receives random writes while it has no peer.
fn measure_huge_device(star: &StarNetwork, dir: &Path, tmpfs_dir: &Path, time: Duration) -> Result<()> {
    let create_file = |path: &Path| {
        std::fs::remove_file(path)?;
        sparse_file(path, 100 << 40)
    };

    std::fs::create_dir(dir)?;
    let pair = ReplicaPair::start_daemons(star, dir, tmpfs_dir, create_file)?;
    let peak_mib = || -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", pair.local.node.pid()?))?;
        let kib = status.split("VmHWM:").nth(1).and_then(|rest| rest.split_whitespace().next());
        Ok(kib.context("no VmHWM in the daemon's /proc status")?.parse::<u64>()? >> 10)
    };

    let before = peak_mib()?;
    for line in ["-- --force create-md r0", "up r0", "primary --force r0"] {
        pair.local.run(&format!("drbdadm {line}"))?;
    }

    pair.create_luns(tmpfs_dir, create_file)?;
    let row =
        pair.load(REPLICATED_LUN, IoPattern { write: true, random: true, bytes: 4096, depth: 32 }, time)?;
    let after = peak_mib()?;
    let iops = row.iops;

    println!(
        "\nWith a 100 TiB device under random writes at {iops:.0} IOPS, peak memory is {after} MiB ({before} MiB without the device)."
    );
    Ok(())
}
