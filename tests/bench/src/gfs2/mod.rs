//! Compares GFS2 with fuse2fs, a single-file passthrough FUSE file system and the kernel's ext4. All use image files in the same
//! directory.

mod file_systems;
mod passthrough;
mod workloads;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use file_systems::{BenchNodes, FileSystemKind, MountedFileSystem};

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Gfs2BenchArgs {
    /// Only these: alone, two, recovery
    only: Vec<String>,
    /// Files of the tree
    #[arg(long, default_value_t = 100_000)]
    files: usize,
    /// MiB of the large file
    #[arg(long, default_value_t = 512)]
    file_mib: u64,
}

/// Runs the benchmark and prints the tables for docs/reference/performance.md.
pub fn run(wishes: &Gfs2BenchArgs, dir: &Path, time: Duration) -> Result<()> {
    interop::apt::require(&[
        ("fuse2fs", "fuse2fs"),
        ("e2fsprogs", "mkfs.ext4"),
        ("psmisc", "fuser"),
        ("iproute2", "ip"),
        ("nftables", "nft"),
    ])?;
    let wants = |name: &str| wishes.only.is_empty() || wishes.only.iter().any(|only| only == name);
    let bench = BenchNodes::start(dir)?;
    if wants("alone") {
        bench_single_node(&bench, wishes, time)?;
    }
    if wants("two") {
        two(&bench, wishes, time)?;
    }
    if wants("recovery") {
        recovery(bench, wishes)?;
    }
    Ok(())
}

const ROWS: [&str; 11] = [
    "create, a second",
    "stat, a second",
    "readdir + stat after a new mount, a second",
    "unlink, a second",
    "1 MiB writes and an fsync, MB/s",
    "1 MiB reads, MB/s",
    "4 KiB random writes, a second",
    "4 KiB random reads past the cache, a second",
    "append + fsync, a second",
    "create + write + fsync, a second",
    "the daemon's memory at most, MiB",
];

fn column(
    subject: &mut MountedFileSystem<'_>,
    wishes: &Gfs2BenchArgs,
    time: Duration,
) -> Result<[Option<f64>; 11]> {
    let (at, files, mib) = (subject.at(0).to_owned(), wishes.files, wishes.file_mib);
    let has_names = subject.kind != FileSystemKind::Through;
    let mut all = [None; 11];
    if has_names {
        all[0] = Some(workloads::create(&at.join("tree"), files)?);
        all[1] = Some(workloads::stat(&at.join("tree"), files)?);
        subject.remount()?;
        all[2] = Some(workloads::walk(&at.join("tree"))?);
        all[3] = Some(workloads::unlink(&at.join("tree"), files)?);
    }
    let large = at.join(passthrough::FILE_NAME);
    all[4] = Some(workloads::write(&large, mib)?);
    all[5] = Some(workloads::read(&large)?);
    all[6] = Some(workloads::random(&large, true, time)?);
    all[7] = Some(workloads::random(&large, false, time)?);
    if has_names {
        all[8] = Some(workloads::append(&at.join("log"), true, time)?);
        all[9] = Some(workloads::small(&at.join("small"), true, time)?);
    }
    if matches!(subject.kind, FileSystemKind::Nolock | FileSystemKind::Cluster(_)) {
        all[10] = Some(subject.memory()?);
    }
    Ok(all)
}

fn bench_single_node(bench: &BenchNodes, wishes: &Gfs2BenchArgs, time: Duration) -> Result<()> {
    let kinds = [
        FileSystemKind::Ext4,
        FileSystemKind::Through,
        FileSystemKind::Fuse2fs,
        FileSystemKind::Nolock,
        FileSystemKind::Cluster(1),
    ];
    let measure = |kind| column(&mut bench.subject(kind)?, wishes, time).with_context(|| format!("{kind:?}"));
    let columns = kinds.into_iter().map(measure).collect::<Result<Vec<_>>>()?;
    println!(
        "| | ext4 on a loop device | FUSE, passed through | fuse2fs | lock_nolock | lock_dlm, alone |\n|---|---:|---:|---:|---:|---:|"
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
fn both(work: impl Fn(usize) -> Result<f64> + Sync) -> Result<f64> {
    std::thread::scope(|scope| {
        let other = scope.spawn(|| work(1));
        Ok(work(0)? + other.join().ok().context("a load panicked")??)
    })
}

fn two(bench: &BenchNodes, wishes: &Gfs2BenchArgs, time: Duration) -> Result<()> {
    let mut subject = bench.subject(FileSystemKind::Cluster(2))?;
    let at = [0, 1].map(|node| subject.at(node).to_owned());
    let tree = |node: usize| at[node].join("tree");
    let row = |name: &str, value: f64| println!("| {name} | {value:.0} |");
    println!("\n| two nodes | a second |\n|---|---:|");
    workloads::create(&tree(0), wishes.files)?;
    row("readdir + stat on one node of what the other one has just made", workloads::walk(&tree(1))?);
    row("the same again, alone", workloads::walk(&tree(1))?);
    row("the same on both, each", both(|node| workloads::walk(&tree(node)))? / 2.0);
    subject.remount()?;
    let is_over = AtomicBool::new(false);
    let cold = std::thread::scope(|scope| {
        let writer = scope.spawn(|| workloads::stir(&tree(0), wishes.files, &is_over));
        let walked = workloads::walk(&tree(1));
        is_over.store(true, Ordering::Relaxed);
        anyhow::Ok((walked?, writer.join().ok().context("a load panicked")??))
    })?;
    row("the same after a new mount, while the other one writes all over that tree", cold.0);
    row("its writes meanwhile", cold.1);
    row("create + write, one node", workloads::small(&at[0].join("alone"), false, time)?);
    row(
        "the same on both, each in a folder of its own, together",
        both(|node| workloads::small(&at[node].join(format!("own{node}")), false, time))?,
    );
    let pinned = |node: usize, name: &str| {
        subject.pinned(node, || workloads::small(&at[node].join(format!("{name}{node}")), false, time))
    };
    row("one node that has one processor", pinned(0, "pinned")?);
    row("both, each with a processor of its own, together", both(|node| pinned(node, "beside"))?);
    row("appends to one file, one node", workloads::append(&at[0].join("one"), false, time)?);
    let (before, began) = (subject.released_glocks()?, Instant::now());
    row("the same on both, together", both(|node| workloads::append(&at[node].join("one"), false, time))?);
    row(
        "glocks that move meanwhile",
        (subject.released_glocks()? - before) as f64 / began.elapsed().as_secs_f64(),
    );
    row("fcntl locks and unlocks of one range, one node", workloads::lock(&at[0].join("one"), time)?);
    row("the same on both, together", both(|node| workloads::lock(&at[node].join("one"), time))?);
    Ok(())
}

fn recovery(mut bench: BenchNodes, wishes: &Gfs2BenchArgs) -> Result<()> {
    let (line, mounted) =
        bench.crash(|at| workloads::create(&at.join("tree"), wishes.files.min(15_000)).map(drop))?;
    println!(
        "\nAfter a kill -9 with a journal of 128 MiB: {line}; the whole mount takes {} ms.",
        mounted.as_millis()
    );
    Ok(())
}
