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
mod features;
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
use backing_files::{BackingFiles, BackingKind};
use cases::CASES;
use clap::{Parser, Subcommand};
use server::{BenchPaths, CLIENT_CORE, Program, ServerKind};

#[derive(Parser)]
#[command(
    about = "Benchmark Plinth and print Markdown tables. Without a command, compare its iSCSI target with tgt and a bare ring server"
)]
struct Arguments {
    #[command(subcommand)]
    command: Option<BenchCommand>,
    /// Path of stock tgtd; tgtadm must be in the same directory
    #[arg(long, default_value = "/usr/sbin/tgtd")]
    tgtd: PathBuf,
    /// Path of the Plinth binary (default: `plinth` in this program's directory)
    #[arg(long, global = true)]
    plinth: Option<PathBuf>,
    /// Path of an earlier Plinth build to compare with
    #[arg(long)]
    before: Option<PathBuf>,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Number of rounds; the target benchmark reports the median of all time slices, and the others report the best round
    #[arg(long, default_value_t = 1)]
    rounds: u32,
    /// Run only the cases whose names contain this text, including `idle`; may be repeated
    #[arg(long)]
    only: Vec<String>,
    /// Measure only this server: tgt, before, plinth or bare; may be repeated
    #[arg(long)]
    server: Vec<String>,
    /// Size of the LUN used for reads, in MiB
    #[arg(long, default_value_t = 1024)]
    mib: u64,
    /// Profile each server with perf and print the report
    #[arg(long)]
    profile: bool,
}

#[derive(Subcommand)]
enum BenchCommand {
    /// Compare Plinth's initiator with libiscsi, and an attached LUN with a plain loop device
    Initiator,
    /// Measure the cost of replication, compared with QEMU's quorum driver (needs root)
    Replica {
        /// Measurements to run, comma-separated (default: all)
        #[arg(long, value_delimiter = ',')]
        only: Vec<replica::ReplicaBenchmark>,
    },
    /// Measure the time from a node's crash to the new membership, compared with Corosync (needs root)
    Cluster(cluster::ClusterBenchArgs),
    /// Measure how long writes stall when a target fails over or moves, compared with Pacemaker and tgt (needs root)
    Failover(failover::FailoverBenchArgs),
    /// Measure volume group changes compared with lvm2, the I/O overhead of volumes, and the lock manager (needs root)
    Volumes(volumes::VolumeBenchArgs),
    /// Compare GFS2 with fuse2fs, minimal FUSE and ext4, and measure two nodes and journal replay (needs root)
    Gfs2(gfs2::Gfs2BenchArgs),
    /// Measure a director's CPU time per packet and per connection, compared with nftables, haproxy and a bare XDP forwarder (needs
    /// root)
    Lvs(lvs::LvsBenchArgs),
    /// Time commands, the REST API, the web UI, CSI, the load balancer's commands and bulk transfers at two sizes, each beside a
    /// baseline (needs root)
    Features(features::FeatureBenchArgs),
    /// Run only the bare ring server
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
        let sibling = std::env::current_exe()?.with_file_name("plinth");
        let plinth = self.plinth.clone().or(sibling.exists().then_some(sibling));

        // The path must be absolute, because the binary is also started from other directories.
        let plinth =
            plinth.context("cannot find the Plinth binary; run `cargo build --release -p plinth`")?;
        std::path::absolute(plinth).context("--plinth")
    }

    fn bench_paths(&self, dir: PathBuf) -> Result<BenchPaths> {
        let tgt_dir = self.tgtd.parent().context("the path in --tgtd has no parent directory")?;
        let plain = |path: PathBuf| Program { path, leading_args: Vec::new() };
        let part =
            |path: &PathBuf, name: &str| Program { path: path.clone(), leading_args: vec![name.to_owned()] };
        let stock = (ServerKind::Tgt, (plain(self.tgtd.clone()), plain(tgt_dir.join("tgtadm"))));
        let plinth =
            [(ServerKind::Before, self.before.clone()), (ServerKind::Plinth, self.plinth_binary().ok())]
                .into_iter();
        let plinth =
            plinth.filter_map(|(kind, path)| path.map(|p| (kind, (part(&p, "tgtd"), part(&p, "tgtadm")))));

        Ok(BenchPaths {
            programs: plinth.chain([stock]).collect(),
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
    if let Some(BenchCommand::Cluster(args)) = &arguments.command {
        let needs = [("corosync", "corosync"), ("iproute2", "ip"), ("nftables", "nft")];
        interop::apt::require(&needs)?;
        return cluster::run(args, &arguments.plinth_binary()?, dir.path());
    }

    if let Some(BenchCommand::Failover(args)) = &arguments.command {
        return failover::run(args, dir.path());
    }
    if let Some(BenchCommand::Features(args)) = &arguments.command {
        return features::run(args, &arguments.plinth_binary()?, dir.path());
    }
    if let Some(BenchCommand::Lvs(args)) = &arguments.command {
        return lvs::run(args, dir.path());
    }
    if let Some(BenchCommand::Volumes(args)) = &arguments.command {
        return volumes::run(args, dir.path(), Duration::from_secs(arguments.seconds), arguments.rounds);
    }
    if let Some(BenchCommand::Gfs2(args)) = &arguments.command {
        return gfs2::run(args, dir.path(), Duration::from_secs(arguments.seconds));
    }

    if let Some(BenchCommand::Replica { only }) = &arguments.command {
        interop::apt::require(&[("fio", "fio"), ("qemu-system-common", "qemu-storage-daemon")])?;
        return replica::run(dir.path(), Duration::from_secs(arguments.seconds), arguments.rounds, only);
    }

    let paths = arguments.bench_paths(dir.path().to_owned())?;
    if let Some(BenchCommand::Initiator) = &arguments.command {
        interop::apt::require(&[("libiscsi-bin", "iscsi-perf"), ("fio", "fio"), ("e2fsprogs", "mkfs.ext4")])?;
        let time = Duration::from_secs(arguments.seconds);
        return initiator::run(&paths, &arguments.plinth_binary()?, time, arguments.rounds);
    }

    cpu::pin(None, CLIENT_CORE)?;
    raise_files_limit()?;
    table(&arguments, &paths)
}

/// Runs the target benchmark and prints its table.
fn table(arguments: &Arguments, paths: &BenchPaths) -> Result<()> {
    let is_available = |kind: &ServerKind| *kind == ServerKind::Bare || paths.programs.contains_key(kind);
    let kinds: Vec<ServerKind> =
        ServerKind::ALL.into_iter().filter(is_available).filter(|&k| arguments.wants_server(k)).collect();
    let mut rows = Vec::new();
    let mut idle = Vec::new();

    for round in 0..arguments.rounds {
        for case in CASES.iter().filter(|c| arguments.wants_case(c.name)) {
            eprintln!("round {}: {}", round + 1, case.name);
            let time = Duration::from_secs(arguments.seconds);
            rows.extend(cases::run(case, &kinds, paths, time, arguments.profile).context(case.name)?);
        }
    }

    for &kind in kinds.iter().filter(|&&kind| kind != ServerKind::Bare && arguments.wants_case("idle")) {
        for lun_count in [1, backing_files::LUN_COUNT] {
            eprintln!("1,000 idle sessions on {} with {lun_count} LUNs", kind.name());
            match cases::measure_idle(kind, paths, 1000, lun_count) {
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
        .context("cannot raise the open file limit")
}
