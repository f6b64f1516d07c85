//! What a second copy costs: writes to a unit on a plain file, on a replicated device alone, and on one with its peer; beside them the
//! same of qemu's quorum driver over a local file and a second daemon's NBD export, under fio.
//!
//! Both nodes, both daemons and the client share this machine. All files are in memory, so that the layers are compared and no disk.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use interop::command::until;
use interop::node::{Node, Place};
use interop::target::{Kind as Make, Programs, free_port, sparse_file};
use serde_json::Value;

use crate::cpu;
use crate::load::{Load, Outcome, Pattern, Wire};
use crate::server::Server;
use crate::wire::{Bare, Iscsi};

const IQN: &str = "iqn.2026-11.org.plinth.bench:replica";
const SIZE_BYTES: u64 = 2 << 30;

/// Writes beside a copy: that is over soon.
const DURING_RESYNC: Duration = Duration::from_secs(2);

/// What a row is of.
#[derive(Clone, Copy)]
struct Row {
    what: &'static str,
    iops: f64,
    /// Microseconds.
    median: f64,
    late: f64,
    /// Of the node that is written to, and of its peer; microseconds for each write.
    cpu: Option<(f64, f64)>,
}

impl Row {
    fn print(&self, depth: u32, first: &Row) {
        let Row { what, iops, median, late, cpu } = self;
        let cpu = cpu.map_or(" | ".to_owned(), |(own, peer)| format!("{own:.1} | {peer:.1}"));
        let part = iops / first.iops;
        println!("| depth {depth} | {what} | {iops:.0} | {part:.2} | {median:.0} / {late:.0} | {cpu} |");
    }
}

/// One of two nodes.
struct Side {
    name: &'static str,
    node: Node,
}

impl Side {
    fn run(&self, line: &str) -> Result<String> {
        let (program, rest) = line.split_once(' ').unwrap_or((line, ""));
        let run = self.node.command(program).env("__DRBD_NODE__", self.name).args(rest.split(' '));
        Ok(run.success()?.stdout)
    }
}

/// What is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Table {
    /// Writes with both nodes there, with flushes and without.
    Writes,
    /// Writes while the peer gets all data.
    Resync,
    /// Writes without the peer.
    Alone,
    /// What the activity log costs.
    Log,
    /// How fast a resync and a verify are.
    Copy,
    /// The same of qemu's quorum driver.
    Quorum,
}

/// The tables: what it prints for docs/performance.md.
pub fn run(dir: &Path, time: Duration, rounds: u32, only: &[Table]) -> Result<()> {
    let wanted = |table: Table| only.is_empty() || only.contains(&table);
    // Files in memory: /dev/shm, where the machine has it.
    let memory = tempfile::Builder::new().prefix("plinth-bench-").tempdir_in("/dev/shm");
    let memory = memory.context("a folder in /dev/shm")?;
    println!(
        "| 4 KiB random writes | on | IOPS | of the first | p50 / p99 us | CPU us, node | CPU us, peer |"
    );
    println!("|---|---|---:|---:|---|---:|---:|");
    let sides = pair(dir, memory.path())?;
    let portal = serve(&sides, memory.path())?;
    if wanted(Table::Writes) {
        writes(&sides, portal, memory.path(), time, rounds)?;
    }
    if wanted(Table::Resync) {
        for depth in [1, 32] {
            during_resync(&sides, portal, depth, time, rounds)?;
        }
    }
    sides[0].run("drbdadm disconnect r0")?;
    if wanted(Table::Alone) {
        for depth in [1, 32] {
            let plain = best(rounds, &|| ours("a unit on a file", &sides, portal, 1, depth, time))?;
            best(rounds, &|| ours("the same without the peer", &sides, portal, 2, depth, time))?
                .print(depth, &plain);
        }
    }
    if wanted(Table::Log) {
        log_cost(&sides, portal, time, rounds)?;
    }
    sides[0].run("drbdadm connect r0")?;
    if wanted(Table::Copy) {
        resync(&sides)?;
        verify(&sides)?;
    }
    drop(sides);
    if wanted(Table::Quorum) { quorum(memory.path(), time, rounds) } else { Ok(()) }
}

fn writes(sides: &[Side; 2], portal: SocketAddr, memory: &Path, time: Duration, rounds: u32) -> Result<()> {
    for depth in [1, 32] {
        let plain = best(rounds, &|| ours("a unit on a file", sides, portal, 1, depth, time))?;
        plain.print(depth, &plain);
        best(rounds, &|| ours("a unit on /dev/drbd0, protocol C", sides, portal, 2, depth, time))?
            .print(depth, &plain);
        if depth == 1 {
            // What nobody can be faster than: the same, and another round trip to somebody who writes.
            let way = best(rounds, &|| bare(memory, time))?;
            let (median, late) = (plain.median + way.median, plain.late.max(way.late));
            let floor = Row { what: "the floor", iops: 1e6 / median, median, late, cpu: None };
            floor.print(depth, &plain);
        }
    }
    for side in sides {
        side.run("drbdadm disk-options --disk-flushes=no r0")?;
    }
    for depth in [1, 32] {
        let plain = best(rounds, &|| ours("a unit on a file", sides, portal, 1, depth, time))?;
        best(rounds, &|| ours("protocol C, `disk-flushes no`", sides, portal, 2, depth, time))?
            .print(depth, &plain);
    }
    for side in sides {
        side.run("drbdadm disk-options --disk-flushes=yes r0")?;
    }
    Ok(())
}

/// The best of some rounds.
fn best(rounds: u32, measure: &dyn Fn() -> Result<Row>) -> Result<Row> {
    let all = (0..rounds.max(1)).map(|_| measure()).collect::<Result<Vec<_>>>()?;
    all.into_iter().max_by(|a, b| a.iops.total_cmp(&b.iops)).context("no round")
}

fn pair(dir: &Path, memory: &Path) -> Result<[Side; 2]> {
    let programs = Programs::locate(Make::Ours, dir)?;
    let hosts = [("alice", free_port()?), ("bob", free_port()?)];
    let disk = |host: &str| memory.join(format!("{host}.img"));
    let on = hosts.map(|(host, address)| {
        format!("    on {host} {{ disk {}; address {address}; }}\n", disk(host).display())
    });
    let text = format!("resource r0 {{\n    device minor 0; meta-disk internal;\n{}}}\n", on.concat());
    let mut sides = Vec::new();
    for (name, _) in hosts {
        let own = dir.join(name);
        std::fs::create_dir_all(own.join("root/etc/tgt"))?;
        if name == "alice" {
            // There is a target, too.
            std::fs::write(own.join("root/etc/tgt/targets.conf"), "")?;
        }
        std::fs::write(own.join("root/etc/drbd.conf"), &text)?;
        fill(&disk(name))?;
        // Its handlers have to know who it is, too.
        let around = vec!["env".to_owned(), format!("__DRBD_NODE__={name}")];
        let place = Place { around, ..Place::default() };
        sides.push(Side { name, node: Node::start_in(&programs, &own, place)? });
    }
    let sides: [Side; 2] = sides.try_into().ok().context("two nodes")?;
    for side in &sides {
        side.run("drbdadm -- --force create-md r0")?;
        side.run("drbdadm up r0")?;
    }
    waits_for(&sides[0], "peer-disk:Inconsistent")?;
    sides[0].run("drbdadm primary --force r0")?;
    waits_for(&sides[0], "replication:Established peer-disk:UpToDate")?;
    Ok(sides)
}

/// Holes would be copied by a word.
fn fill(path: &Path) -> Result<()> {
    let mut file = std::fs::File::create(path)?;
    let chunk: Vec<u8> = (0..1 << 20).map(|i: u32| (i.wrapping_mul(0x9e37_79b9) >> 23) as u8 | 1).collect();
    for _ in 0..SIZE_BYTES >> 20 {
        file.write_all(&chunk)?;
    }
    Ok(())
}

fn waits_for(side: &Side, what: &str) -> Result<()> {
    until(Duration::from_secs(120), what, || Ok(side.run("drbdadm status r0")?.contains(what).then_some(())))
}

/// Unit 1 is a file, unit 2 the replicated device.
fn serve(sides: &[Side; 2], memory: &Path) -> Result<SocketAddr> {
    let (portal, file) = (free_port()?, memory.join("plain.img"));
    sparse_file(&file, SIZE_BYTES)?;
    for line in [
        format!("--mode portal --op new --param portal={portal}"),
        format!("--mode target --op new --tid 1 -T {IQN}"),
        format!("--mode logicalunit --op new --tid 1 --lun 1 -b {}", file.display()),
        "--mode logicalunit --op new --tid 1 --lun 2 -b /dev/drbd0".to_owned(),
        "--mode target --op bind --tid 1 -I ALL".to_owned(),
    ] {
        sides[0].run(&format!("tgtadm --lld iscsi {line}"))?;
    }
    Ok(portal)
}

fn ours(
    what: &'static str,
    sides: &[Side; 2],
    portal: SocketAddr,
    lun: u32,
    depth: u32,
    time: Duration,
) -> Result<Row> {
    let (socket, wire, size) = Iscsi::login(portal, IQN, lun, depth)?;
    let pattern = Pattern { write: true, random: true, bytes: 4096, depth };
    let load =
        Load::new(vec![(socket, Box::new(wire), size)], pattern, Duration::ZERO, sides[0].node.pid()?)?;
    let peer = sides[1].node.pid()?;
    let before = cpu::process_time(peer)?;
    let began = Instant::now();
    let outcome: Outcome = load.run(Duration::from_millis(500), time)?;
    // The peer's time has the first half second in it, too.
    let share = outcome.wall.as_secs_f64() / began.elapsed().as_secs_f64();
    let used = (cpu::process_time(peer)? - before).as_secs_f64() * share;
    let [median, late, _] = outcome.latency_us.map(f64::from);
    let peer = used * 1e6 / outcome.count.max(1) as f64;
    Ok(Row { what, iops: outcome.iops(), median, late, cpu: Some((outcome.cpu_us(), peer)) })
}

/// Writes while all data are copied to the peer.
fn during_resync(
    sides: &[Side; 2],
    portal: SocketAddr,
    depth: u32,
    time: Duration,
    rounds: u32,
) -> Result<()> {
    for _ in 0..rounds.max(1) {
        let alone = ours("", sides, portal, 2, depth, time)?;
        sides[1].run("drbdadm invalidate r0")?;
        // No longer than the copy takes.
        let (before, began) = (out_of_sync(&sides[1])?, Instant::now());
        let what = "protocol C, while the peer gets all data";
        let row = ours(what, sides, portal, 2, depth, time.min(DURING_RESYNC))?;
        let (after, took) = (out_of_sync(&sides[1])?, began.elapsed());
        row.print(depth, &alone);
        let speed = before.saturating_sub(after) as f64 / 1e6 / took.as_secs_f64();
        println!("(copied at {speed:.0} MB/s meanwhile; p99 without that {:.0} us)", alone.late);
        if after == 0 {
            println!("(the copy was over before the writes were)");
        }
        waits_for(&sides[1], "disk:UpToDate\n  peer role:Primary\n    replication:Established")?;
    }
    Ok(())
}

/// Bytes that differ.
fn out_of_sync(side: &Side) -> Result<u64> {
    let said = side.run("drbdsetup status r0 --statistics")?;
    let kib = said.split("out-of-sync:").nth(1).and_then(|rest| rest.split_whitespace().next());
    Ok(kib.context("status names nothing out of sync")?.parse::<u64>()? * 1024)
}

/// A program that takes 4 KiB, writes them to a file and says so.
fn bare(memory: &Path, time: Duration) -> Result<Row> {
    let file = memory.join("bare.img");
    sparse_file(&file, SIZE_BYTES / 8)?;
    let server = Server::bare_on(&file, 1, 50, |command| command.spawn().context("start the bare ring"))?;
    let pattern = Pattern { write: true, random: true, bytes: 4096, depth: 1 };
    let session: (_, Box<dyn Wire>, _) = (server.connect()?, Box::new(Bare), SIZE_BYTES / 8);
    let load = Load::new(vec![session], pattern, Duration::ZERO, server.pid())?;
    let outcome: Outcome = load.run(Duration::from_millis(300), time)?;
    let [median, late, _] = outcome.latency_us.map(f64::from);
    Ok(Row { what: "a round trip and a write", iops: outcome.iops(), median, late, cpu: None })
}

fn invalidate(sides: &[Side; 2]) -> Result<()> {
    sides[1].run("drbdadm invalidate r0")?;
    waits_for(&sides[1], "disk:UpToDate\n  peer role:Primary\n    replication:Established")
}

/// How fast everything is copied.
fn resync(sides: &[Side; 2]) -> Result<()> {
    waits_for(&sides[0], "replication:Established peer-disk:UpToDate")?;
    let began = Instant::now();
    invalidate(sides)?;
    let speed = SIZE_BYTES as f64 / 1e6 / began.elapsed().as_secs_f64();
    println!("\nA full resync: {speed:.0} MB/s.\n");
    Ok(())
}

/// How fast both disks are compared.
fn verify(sides: &[Side; 2]) -> Result<()> {
    for side in sides {
        side.run("drbdadm net-options --verify-alg=crc32c r0")?;
    }
    waits_for(&sides[0], "replication:Established peer-disk:UpToDate")?;
    let began = Instant::now();
    sides[0].run("drbdadm verify r0")?;
    waits_for(&sides[0], "replication:Established peer-disk:UpToDate")?;
    let speed = SIZE_BYTES as f64 / 1e6 / began.elapsed().as_secs_f64();
    println!("A verify: {speed:.0} MB/s.\n");
    Ok(())
}

/// What the activity log costs who writes one block after the other: with few extents it is written for each 4 MiB. With all extents of the
/// device in it, it is not written again.
fn log_cost(sides: &[Side; 2], portal: SocketAddr, time: Duration, rounds: u32) -> Result<()> {
    const FEW: u32 = 67;
    const ALL: u32 = 1237;
    let speed = |extents: u32| -> Result<f64> {
        sides[0].run(&format!("drbdadm disk-options --al-extents={extents} r0"))?;
        let (socket, wire, size) = Iscsi::login(portal, IQN, 2, 8)?;
        let pattern = Pattern { write: true, random: false, bytes: 64 << 10, depth: 8 };
        let session: (_, Box<dyn Wire>, _) = (socket, Box::new(wire), size);
        let load = Load::new(vec![session], pattern, Duration::ZERO, sides[0].node.pid()?)?;
        Ok(load.run(time, time)?.iops())
    };
    let [mut few, mut all] = [0.0_f64; 2];
    for _ in 0..rounds.max(1) {
        (all, few) = (all.max(speed(ALL)?), few.max(speed(FEW)?));
    }
    let cost = (1.0 - few / all) * 100.0;
    println!("\nSequential writes: {:.0} MB/s; the activity log costs {cost:.1}% of that.", all * 0.065_536);
    Ok(())
}

/// A process that ends with the bench.
struct Daemon(Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn storage_daemon(socket: &Path, arguments: &[String]) -> Result<Daemon> {
    let mut command = Command::new("qemu-storage-daemon");
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null());
    let daemon = Daemon(command.spawn().context("start qemu-storage-daemon")?);
    until(Duration::from_secs(10), "qemu-storage-daemon listens", || Ok(socket.exists().then_some(())))?;
    Ok(daemon)
}

fn export(node: &str, socket: &Path) -> [String; 4] {
    [
        "--nbd-server".to_owned(),
        format!("addr.type=unix,addr.path={}", socket.display()),
        "--export".to_owned(),
        format!("type=nbd,id=export,node-name={node},name=disk,writable=on"),
    ]
}

fn file(node: &str, path: &Path) -> Result<[String; 2]> {
    sparse_file(path, SIZE_BYTES)?;
    let file = format!("driver=file,node-name={node},filename={},cache.direct=off", path.display());
    Ok(["--blockdev".to_owned(), file])
}

/// The peer: a local file and another daemon's export, both written before a write is answered.
fn quorum(memory: &Path, time: Duration, rounds: u32) -> Result<()> {
    println!(
        "| 4 KiB random writes | on | IOPS | of the first | p50 / p99 us | CPU us, node | CPU us, peer |"
    );
    println!("|---|---|---:|---:|---|---:|---:|");
    let at = |name: &str| -> PathBuf { memory.join(name) };
    let (plain, remote, both) = (at("plain.sock"), at("remote.sock"), at("both.sock"));
    let mut arguments = file("plain", &at("qemu-plain.img"))?.to_vec();
    arguments.extend(export("plain", &plain));
    let _plain = storage_daemon(&plain, &arguments)?;
    let mut arguments = file("remote", &at("qemu-remote.img"))?.to_vec();
    arguments.extend(export("remote", &remote));
    let _remote = storage_daemon(&remote, &arguments)?;
    let mut arguments = file("local", &at("qemu-local.img"))?.to_vec();
    arguments.extend([
        "--blockdev".to_owned(),
        format!("driver=nbd,node-name=far,server.type=unix,server.path={},export=disk", remote.display()),
        "--blockdev".to_owned(),
        "driver=quorum,node-name=both,children.0=local,children.1=far,vote-threshold=2,read-pattern=fifo"
            .to_owned(),
    ]);
    arguments.extend(export("both", &both));
    let _both = storage_daemon(&both, &arguments)?;
    for depth in [1, 32] {
        let first = best(rounds, &|| fio("qemu: an export of a file", &plain, depth, time))?;
        first.print(depth, &first);
        best(rounds, &|| fio("qemu: quorum of two", &both, depth, time))?.print(depth, &first);
    }
    Ok(())
}

fn fio(what: &'static str, socket: &Path, depth: u32, time: Duration) -> Result<Row> {
    let uri = format!("--uri=nbd+unix:///disk?socket={}", socket.display());
    let mut command = Command::new("fio");
    command.args(["--name=writes", "--ioengine=nbd", "--rw=randwrite", "--bs=4k", "--time_based"]);
    command.args([&uri, &format!("--iodepth={depth}"), &format!("--runtime={}", time.as_secs().max(1))]);
    command.args([&format!("--size={SIZE_BYTES}"), "--output-format=json"]);
    let out = command.output().context("start fio")?;
    if !out.status.success() {
        bail!("fio: {}", String::from_utf8_lossy(&out.stderr).trim());
    }
    let text = String::from_utf8_lossy(&out.stdout);
    let said: Value = serde_json::from_str(&text[text.find('{').unwrap_or_default()..])?;
    let write = &said["jobs"][0]["write"];
    let late =
        |percentile: &str| write["clat_ns"]["percentile"][percentile].as_f64().unwrap_or_default() / 1e3;
    let iops = write["iops"].as_f64().context("fio names no IOPS")?;
    Ok(Row { what, iops, median: late("50.000000"), late: late("99.000000"), cpu: None })
}
