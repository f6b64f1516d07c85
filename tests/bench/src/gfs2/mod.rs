//! Compares GFS2 with three other file systems: fuse2fs, a FUSE passthrough to a single file, and the kernel's ext4. All use image
//! files in the same directory.

mod file_systems;
mod passthrough;
mod workloads;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use file_systems::{BenchNodes, FileSystemKind, MountedFileSystem};

/// Options of the GFS2 benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct Gfs2BenchArgs {
    /// Benchmarks to run: one-node, two-nodes, recovery (default: all)
    only: Vec<String>,
    /// Number of files in the directory tree
    #[arg(long, default_value_t = 100_000)]
    files: usize,
    /// Size of the large file, in MiB
    #[arg(long, default_value_t = 512)]
    file_mib: u64,
}

/// Runs the benchmark and prints the tables for docs/reference/performance.md.
pub fn run(args: &Gfs2BenchArgs, dir: &Path, time: Duration) -> Result<()> {
    interop::apt::require(&[
        ("fuse2fs", "fuse2fs"),
        ("e2fsprogs", "mkfs.ext4"),
        ("psmisc", "fuser"),
        ("iproute2", "ip"),
        ("nftables", "nft"),
    ])?;

    let wants = |name: &str| args.only.is_empty() || args.only.iter().any(|only| only == name);
    let bench = BenchNodes::start(dir)?;

    if wants("one-node") || wants("alone") {
        bench_single_node(&bench, args, time)?;
    }

    if wants("two-nodes") || wants("two") {
        bench_two_nodes(&bench, args, time)?;
    }

    if wants("recovery") {
        recovery(bench, args)?;
    }
    Ok(())
}

const ROWS: [&str; 11] = [
    "create, per second",
    "stat, per second",
    "readdir + stat after a new mount, per second",
    "unlink, per second",
    "1 MiB writes and an fsync, MB/s",
    "1 MiB reads, MB/s",
    "4 KiB random writes, per second",
    "4 KiB random reads that bypass the cache, per second",
    "append + fsync, per second",
    "create + write + fsync, per second",
    "peak memory of the daemon, MiB",
];

fn measure_column(
    mounted: &mut MountedFileSystem<'_>,
    args: &Gfs2BenchArgs,
    time: Duration,
) -> Result<[Option<f64>; 11]> {
    let at = mounted.mount_point(0).to_owned();
    let files = args.files;
    let mib = args.file_mib;
    let has_directories = mounted.kind != FileSystemKind::Passthrough;
    let mut all = [None; 11];

    if has_directories {
        all[0] = Some(workloads::create(&at.join("tree"), files)?);
        all[1] = Some(workloads::stat(&at.join("tree"), files)?);
        mounted.remount()?;
        all[2] = Some(workloads::walk(&at.join("tree"))?);
        all[3] = Some(workloads::unlink(&at.join("tree"), files)?);
    }

    let large = at.join(passthrough::FILE_NAME);
    all[4] = Some(workloads::write(&large, mib)?);
    all[5] = Some(workloads::read(&large)?);
    all[6] = Some(workloads::random_io(&large, true, time)?);
    all[7] = Some(workloads::random_io(&large, false, time)?);

    if has_directories {
        all[8] = Some(workloads::append(&at.join("log"), true, time)?);
        all[9] = Some(workloads::create_small_files(&at.join("small"), true, time)?);
    }

    if matches!(mounted.kind, FileSystemKind::Nolock | FileSystemKind::Cluster(_)) {
        all[10] = Some(mounted.peak_memory_mib()?);
    }
    Ok(all)
}

fn bench_single_node(bench: &BenchNodes, args: &Gfs2BenchArgs, time: Duration) -> Result<()> {
    let kinds = [
        FileSystemKind::Ext4,
        FileSystemKind::Passthrough,
        FileSystemKind::Fuse2fs,
        FileSystemKind::Nolock,
        FileSystemKind::Cluster(1),
    ];

    let measure = |kind| {
        measure_column(&mut bench.create_and_mount(kind)?, args, time).with_context(|| format!("{kind:?}"))
    };
    let columns = kinds.into_iter().map(measure).collect::<Result<Vec<_>>>()?;

    println!(
        "| one node | ext4 on a loop device | minimal FUSE | fuse2fs | lock_nolock | lock_dlm |\n|---|---:|---:|---:|---:|---:|"
    );

    for (row, name) in ROWS.iter().enumerate() {
        let cells = columns
            .iter()
            .map(|column| column[row].map_or_else(|| " |".into(), |value| format!(" {value:.0} |")));
        println!("| {name} |{}", cells.collect::<String>());
    }
    Ok(())
}

/// Runs `work` on both nodes concurrently and returns the sum of their rates.
fn on_both_nodes(work: impl Fn(usize) -> Result<f64> + Sync) -> Result<f64> {
    std::thread::scope(|scope| {
        let other = scope.spawn(|| work(1));
        Ok(work(0)? + other.join().ok().context("a workload thread panicked")??)
    })
}

fn bench_two_nodes(bench: &BenchNodes, args: &Gfs2BenchArgs, time: Duration) -> Result<()> {
    let mut mounted = bench.create_and_mount(FileSystemKind::Cluster(2))?;
    let at = [0, 1].map(|node| mounted.mount_point(node).to_owned());
    let tree = |node: usize| at[node].join("tree");
    let row = |name: &str, value: f64| println!("| {name} | {value:.0} |");

    println!("\n| two nodes | per second |\n|---|---:|");
    workloads::create(&tree(0), args.files)?;
    row(
        "readdir + stat on one node, of files that the other node has just created",
        workloads::walk(&tree(1))?,
    );

    row("the same a second time, on one node", workloads::walk(&tree(1))?);
    row("the same on both nodes, per node", on_both_nodes(|node| workloads::walk(&tree(node)))? / 2.0);
    mounted.remount()?;

    let stop = AtomicBool::new(false);
    let cold = std::thread::scope(|scope| {
        let writer = scope.spawn(|| workloads::modify_tree(&tree(0), args.files, &stop));
        let walked = workloads::walk(&tree(1));
        stop.store(true, Ordering::Relaxed);
        anyhow::Ok((walked?, writer.join().ok().context("a workload thread panicked")??))
    })?;

    row("the same after a new mount, while the other node writes throughout that tree", cold.0);
    row("writes of the other node meanwhile", cold.1);
    row("create + write, one node", workloads::create_small_files(&at[0].join("alone"), false, time)?);

    row(
        "create + write, both nodes in separate directories, total",
        on_both_nodes(|node| {
            workloads::create_small_files(&at[node].join(format!("own{node}")), false, time)
        })?,
    );

    let pinned = |node: usize, name: &str| {
        mounted.pinned(node, || {
            workloads::create_small_files(&at[node].join(format!("{name}{node}")), false, time)
        })
    };

    row("create + write, one node on one core", pinned(0, "pinned")?);
    row(
        "create + write, both nodes on one core each, total",
        on_both_nodes(|node| pinned(node, "parallel"))?,
    );

    row("appends to one file, one node", workloads::append(&at[0].join("one"), false, time)?);
    let before = mounted.released_glocks()?;
    let began = Instant::now();
    row(
        "appends to one file, both nodes, total",
        on_both_nodes(|node| workloads::append(&at[node].join("one"), false, time))?,
    );

    row(
        "glock transfers during those appends",
        (mounted.released_glocks()? - before) as f64 / began.elapsed().as_secs_f64(),
    );

    row("fcntl locks and unlocks of one range, one node", workloads::lock(&at[0].join("one"), time)?);
    row("the same on both nodes, total", on_both_nodes(|node| workloads::lock(&at[node].join("one"), time))?);
    Ok(())
}

fn recovery(mut bench: BenchNodes, args: &Gfs2BenchArgs) -> Result<()> {
    let (replay_log, mount_time) =
        bench.crash(|at| workloads::create(&at.join("tree"), args.files.min(15_000)).map(drop))?;
    println!(
        "\nAfter kill -9 with a 128 MiB journal: {replay_log}; the mount took {} ms in total.",
        mount_time.as_millis()
    );
    Ok(())
}
