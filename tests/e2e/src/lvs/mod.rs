//! Load balancing: real connections from many clients through directors to four real servers.
//!
//! Each case has a network of its own ([`net`]), so that several run at a time.

mod checks;
mod client;
mod director;
mod failover;
mod files;
mod formulas;
mod ldirectord;
mod load;
mod machine;
mod net;
mod packets;
mod persistence;
mod restarts;
mod rig;
mod rules;
mod scheduling;
mod server;
mod sessions;
mod sys;
mod tools;
mod tunnel;

use std::fmt::Debug;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use base::lock;
use interop::cases::Cases;
use interop::target::Programs;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::cluster::Options;
use crate::daemon::Tmpfs;
use rig::Path::{Packet, Tc, Xdp};
use rig::{Path, Rig};

/// How long anything may take that has to happen. Nothing is measured by it.
const PATIENCE: Duration = Duration::from_secs(60);
/// Cases that run at a time: they mostly wait.
const AT_A_TIME: usize = 3;

/// What the cases share.
pub struct World<'a> {
    programs: &'a Programs,
    scratch: Tmpfs,
    logs: &'a std::path::Path,
    runs: u32,
    token_ms: u32,
}

/// A case: its name, whose first word names its files; the paths on which each run has it; itself. `--runs` has it on all.
type Case = (&'static str, &'static [Path], fn(&mut Rig) -> Result<()>);

const ALL: &[Path] = &[Xdp, Tc, Packet];
const PLANES: &[Path] = &[Xdp, Packet];

/// The longest ones come first.
const CASES: &[Case] = &[
    (
        "vrrp moves the address after kill -9 and power off, and back: no flow is lost",
        PLANES,
        failover::by_vrrp,
    ),
    ("cluster services move it in the same ways", &[Xdp], failover::by_cluster),
    ("sync that is blocked is noticed, and catches up", &[Tc], failover::blocked),
    ("schedulers, times ways to forward, families and protocols, choose as ip_vs", ALL, scheduling::matrix),
    ("limits of servers, weight 0, and the flags of schedulers", PLANES, scheduling::limits),
    ("persistence by port, network, client and mark, and its end", PLANES, persistence::kinds),
    ("marks of nftables make services", PLANES, persistence::marks),
    (
        "transfers are whole in both directions, by each way and tunnel, and with one arm",
        ALL,
        packets::transfers,
    ),
    ("errors of ICMP follow their connection, and narrow paths are found", ALL, packets::errors),
    ("fragments come whole", PLANES, packets::fragments),
    ("local real servers, and what else the director serves", PLANES, packets::local),
    ("restarts of the daemon, another path and a flushed firewall lose nothing", ALL, restarts::all),
    ("machines change: neighbours, cards, a firewall, a bridge", ALL, machine::changes),
    ("clients on the director itself", PLANES, machine::own_clients),
    ("full tables keep what they have", PLANES, machine::full),
    ("ldirectord of Debian drives our ipvsadm", &[Xdp], ldirectord::drives),
    ("servers are killed, drained and brought back", PLANES, checks::lives),
    ("sessions of iSCSI leave a server that is drained", &[Tc], sessions::drained),
    ("checks that are equal are made once, and one that flaps moves nothing", &[Xdp], checks::rhythm),
    ("reloads touch only what has changed, and bad files nothing", &[Tc], files::reloads),
    ("hands beat files, until these are read again", &[Xdp], files::hands),
    ("counters, connections and metrics say what went through", ALL, tools::counters),
    ("saved tables are restored", &[Xdp], tools::saved),
    ("scripts of directors and real servers work", &[Tc], tools::scripts),
    ("rig alone, with nftables as its director", &[Tc], tools::rig_alone),
];

/// All of them.
pub fn all(programs: &Programs, scratch: &std::path::Path, options: &Options, cases: &Cases) -> Result<()> {
    let on_paths = |&(name, paths, case): &Case| {
        let paths = if options.runs > 1 { ALL } else { paths };
        paths.iter().map(move |&path| (format!("lvs: {name} ({})", path.name()), path, case))
    };
    let wanted: Vec<_> = CASES.iter().flat_map(on_paths).filter(|(name, ..)| cases.wants(name)).collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let needs = [("nftables", "nft"), ("ethtool", "ethtool"), ("curl", "curl"), ("netbase", "/etc/services")];
    interop::packages::require(&needs)?;
    if wanted.iter().any(|(name, ..)| name.contains("ldirectord")) {
        ldirectord::unpacked()?;
    }
    let most = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most })?;
    std::fs::create_dir_all(&options.logs)?;
    let scratch = Tmpfs::mount(&scratch.join("lvs"), 512)?;
    let world = World { programs, scratch, logs: &options.logs, runs: options.runs, token_ms: options.token };
    let queue = Mutex::new(wanted.into_iter());
    let work = || {
        for (name, path, case) in std::iter::from_fn(|| lock(&queue).next()) {
            cases.run(&name, || {
                run(&world, name.split([' ', ',', ':']).nth(2).unwrap_or_default(), path, case)
            });
        }
    };
    // The long failovers need all descriptors that there are.
    let threads = if options.runs > 1 { 1 } else { AT_A_TIME };
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    Ok(())
}

/// On a thread of its own, which stays among the clients.
fn run(world: &World, name: &str, path: Path, case: fn(&mut Rig) -> Result<()>) -> Result<()> {
    let whole = || {
        let mut rig = Rig::make(world, name, path)?;
        let done = case(&mut rig).map_err(|error| anyhow!("{error:#}{}", rig.account()));
        done.and(rig.keep_logs())
    };
    std::thread::scope(|scope| scope.spawn(whole).join().map_err(|_| anyhow!("it panicked"))?)
}

/// Demands that something is as it should be.
fn same<T: PartialEq + Debug>(what: &str, found: &T, right: &T) -> Result<()> {
    ensure!(found == right, "{what}: {found:?}, and not {right:?}");
    Ok(())
}

/// Waits until it is.
fn becomes<T: PartialEq + Debug>(what: &str, right: &T, mut look: impl FnMut() -> Result<T>) -> Result<()> {
    let began = Instant::now();
    loop {
        let found = look()?;
        if found == *right || began.elapsed() > PATIENCE || testkit::interrupt::asked() {
            return same(what, &found, right);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Demands that a text has all of `words`.
fn has(text: &str, words: &[&str]) -> Result<()> {
    let lacking = words.iter().find(|word| !text.contains(**word));
    lacking.map_or(Ok(()), |word| Err(anyhow!("no {word:?} in:\n{text}")))
}

/// A part of a case, which its error names.
fn step<T>(what: impl std::fmt::Display, work: impl FnOnce() -> Result<T>) -> Result<T> {
    work().with_context(|| what.to_string())
}
