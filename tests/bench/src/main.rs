//! Benchmarks Plinth, stock tgt and a bare io_uring server side by side in one run.
//!
//! ```text
//!   core 0: the server, one at a time            core 1: the client
//!   tgtd | plinth tgtd | bare ring      ◀─────   iscsi-perf | the load generator, over loopback
//!                └── a file in the page cache, in tmpfs, with O_DIRECT, or none
//! ```
//!
//! The metric is the server's CPU time per command, from the process's CPU clock. Unlike wall-clock time, it changes little when
//! other processes compete for the cores. The output is Markdown for docs/reference/performance.md.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]
// The benchmark uses io_uring directly, because the bare ring server is the baseline for the reactor.
#![allow(unsafe_code)]

mod backing_files;
mod baseline_server;
mod cases;
mod cluster;
mod cpu;
mod failover;
mod gfs2;
mod initiator;
mod load_generator;
mod lvs;
mod protocols;
mod replica;
mod report;
mod ring;
mod server;
mod volumes;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};

use backing_files::{BackingFiles, BackingKind};
use cases::CASES;
use server::{BenchPaths, CLIENT_CORE, Program, ServerKind};

#[derive(Parser)]
#[command(about = "Ours, stock tgt and a bare ring server, side by side in one run; prints markdown")]
struct Arguments {
    #[command(subcommand)]
    command: Option<BenchCommand>,
    /// Stock tgtd; its tgtadm lies in the same folder.
    #[arg(long, default_value = "/usr/sbin/tgtd")]
    tgtd: PathBuf,
    /// Our binary; `plinth` beside this program where it is there.
    #[arg(long)]
    plinth: Option<PathBuf>,
    /// An earlier build of it, to run beside it.
    #[arg(long)]
    before: Option<PathBuf>,
    /// Seconds of each measurement.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Rounds; in the target's table the median of all turns counts, elsewhere the best.
    #[arg(long, default_value_t = 1)]
    rounds: u32,
    /// Only cases whose names contain this (`idle` is one too); may be given several times.
    #[arg(long)]
    only: Vec<String>,
    /// Only these servers: tgt, before, plinth, bare.
    #[arg(long)]
    server: Vec<String>,
    /// Size of the file, MiB.
    #[arg(long, default_value_t = 1024)]
    mib: u64,
    /// Record each server with perf and print where its time goes.
    #[arg(long)]
    profile: bool,
}

#[derive(Subcommand)]
enum BenchCommand {
    /// Our initiator against libiscsi's, and an attached unit against a plain loop device.
    Initiator,
    /// What a second copy of the data costs, beside qemu's quorum driver. Needs root.
    Replica {
        /// Only these tables, with commas between; without it all
        #[arg(long, value_delimiter = ',')]
        only: Vec<replica::ReplicaBenchmark>,
    },
    /// How long a cluster needs for a view without a node that crashed, beside corosync. Needs root.
    Cluster(cluster::ClusterBenchArgs),
    /// How long writes wait where the node of a target crashes, or the target is moved, beside pacemaker and tgt. Needs root.
    Failover(failover::FailoverBenchArgs),
    /// What a change of a volume group costs beside lvm2, what volumes cost their users, and locks. Needs root.
    Volumes(volumes::VolumeBenchArgs),
    /// GFS2 beside fuse2fs, FUSE's floor and ext4; two nodes; a journal's replay. Needs root.
    Gfs2(gfs2::Gfs2BenchArgs),
    /// What a director spends on a packet and on a connection, beside nftables, haproxy and a bare XDP forwarder. Needs root.
    Lvs(lvs::LvsBenchArgs),
    /// The bare ring server alone.
    #[command(hide = true)]
    Bare {
        #[arg(long)]
        portal: std::net::SocketAddr,
        #[arg(long)]
        connections: usize,
        #[arg(long)]
        file: PathBuf,
        #[arg(long, default_value_t = 0)]
        spin_us: u64,
        #[arg(long, default_value = "cache")]
        store: BackingKind,
    },
}

impl Arguments {
    fn wants_case(&self, name: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|o| name.contains(o.as_str()))
    }

    fn wants_server(&self, kind: ServerKind) -> bool {
        self.server.is_empty() || self.server.iter().any(|s| kind.name().starts_with(s.as_str()))
    }

    /// Returns the path of the Plinth binary.
    fn plinth_binary(&self) -> Result<PathBuf> {
        let beside = std::env::current_exe()?.with_file_name("plinth");
        let ours = self.plinth.clone().or(beside.exists().then_some(beside));
        // The path must be absolute, because the binary is also started from other directories.
        let ours = ours.context("our binary is not built: cargo build --release -p plinth")?;
        std::path::absolute(ours).context("--plinth")
    }

    fn bench_paths(&self, dir: PathBuf) -> Result<BenchPaths> {
        let folder = self.tgtd.parent().context("--tgtd names no folder")?;
        let plain = |path: PathBuf| Program { path, first: Vec::new() };
        let part = |path: &PathBuf, name: &str| Program { path: path.clone(), first: vec![name.to_owned()] };
        let stock = (ServerKind::Tgt, (plain(self.tgtd.clone()), plain(folder.join("tgtadm"))));
        let ours =
            [(ServerKind::Before, self.before.clone()), (ServerKind::Plinth, self.plinth_binary().ok())]
                .into_iter();
        let ours =
            ours.filter_map(|(kind, path)| path.map(|p| (kind, (part(&p, "tgtd"), part(&p, "tgtadm")))));
        Ok(BenchPaths {
            programs: ours.chain([stock]).collect(),
            files: BackingFiles::new(&dir, self.mib)?,
            dir,
        })
    }
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if let Some(BenchCommand::Bare { portal, connections, file, spin_us, store }) = &arguments.command {
        return baseline_server::serve(
            *portal,
            (file, *store),
            *connections,
            Duration::from_micros(*spin_us),
        );
    }
    let dir = tempfile::Builder::new().prefix("plinth-bench-").tempdir()?;
    if let Some(BenchCommand::Cluster(wishes)) = &arguments.command {
        let needs = [("corosync", "corosync"), ("iproute2", "ip"), ("nftables", "nft")];
        interop::apt::require(&needs)?;
        return cluster::run(wishes, &arguments.plinth_binary()?, dir.path());
    }
    if let Some(BenchCommand::Failover(wishes)) = &arguments.command {
        return failover::run(wishes, dir.path());
    }
    if let Some(BenchCommand::Lvs(wishes)) = &arguments.command {
        return lvs::run(wishes, dir.path());
    }
    if let Some(BenchCommand::Volumes(wishes)) = &arguments.command {
        return volumes::run(wishes, dir.path(), Duration::from_secs(arguments.seconds), arguments.rounds);
    }
    if let Some(BenchCommand::Gfs2(wishes)) = &arguments.command {
        return gfs2::run(wishes, dir.path(), Duration::from_secs(arguments.seconds));
    }
    if let Some(BenchCommand::Replica { only }) = &arguments.command {
        interop::apt::require(&[("fio", "fio"), ("qemu-system-common", "qemu-storage-daemon")])?;
        return replica::run(dir.path(), Duration::from_secs(arguments.seconds), arguments.rounds, only);
    }
    let places = arguments.bench_paths(dir.path().to_owned())?;
    if let Some(BenchCommand::Initiator) = &arguments.command {
        interop::apt::require(&[("libiscsi-bin", "iscsi-perf"), ("fio", "fio"), ("e2fsprogs", "mkfs.ext4")])?;
        let time = Duration::from_secs(arguments.seconds);
        return initiator::run(&places, &arguments.plinth_binary()?, time, arguments.rounds);
    }
    cpu::pin(None, CLIENT_CORE)?;
    raise_files_limit()?;
    table(&arguments, &places)
}

/// Runs the target benchmark and prints its table.
fn table(arguments: &Arguments, places: &BenchPaths) -> Result<()> {
    let is_there = |kind: &ServerKind| *kind == ServerKind::Bare || places.programs.contains_key(kind);
    let kinds: Vec<ServerKind> =
        ServerKind::ALL.into_iter().filter(is_there).filter(|&k| arguments.wants_server(k)).collect();
    let (mut rows, mut idle) = (Vec::new(), Vec::new());
    for round in 0..arguments.rounds {
        for case in CASES.iter().filter(|c| arguments.wants_case(c.name)) {
            eprintln!("round {}: {}", round + 1, case.name);
            let time = Duration::from_secs(arguments.seconds);
            rows.extend(cases::run(case, &kinds, places, time, arguments.profile).context(case.name)?);
        }
    }
    for &kind in kinds.iter().filter(|&&kind| kind != ServerKind::Bare && arguments.wants_case("idle")) {
        for units in [1, backing_files::LUN_COUNT] {
            eprintln!("1,000 idle sessions on {} with {units} units", kind.name());
            match cases::measure_idle(kind, places, 1000, units) {
                Ok(i) => idle.push(i),
                Err(e) if kind == ServerKind::Tgt => eprintln!("1,000 sessions on tgt: {e:#}"),
                Err(e) => return Err(e),
            }
        }
    }
    println!("{}", report::report(&rows, &idle));
    Ok(())
}

/// Raises the open file limit, because a thousand sessions need a thousand sockets in both the client and the server.
fn raise_files_limit() -> Result<()> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.map_or(65536, |m| m.min(65536));
    setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum: limit.maximum })
        .context("raise the limit of open files")
}
