//! Two busy replicated pools, one with full data and one with full metadata, under random commands and faults.
//!
//! In each round, an operator runs commands on either node while disks hang, hosts lose power, or the site is shut down. Afterwards,
//! every command must have ended, and all I/O must continue without a repair and with every acknowledged write.

mod clones;
mod operator;
mod writer;

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use base::Entropy;
use base::random::SeededRandom;
use interop::star_network::NON_MEMBER;
use testkit::wait::until;

use self::clones::FreshClones;
use self::operator::Operator;
use self::writer::Writer;
use super::fixture::{Fault, NODES, OverlapFixture, WITNESS};
use super::{FaultSchedule, inject, intervene};
use crate::cluster::ClusterEnv;
use crate::cluster::tutorials::hosts::name;

/// How long a command may take, including the time for which a fault blocks it.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(240);
/// How long the pools may take to serve again after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// The length of a round without faults.
const QUIET_ROUND: Duration = Duration::from_secs(20);
/// A pool starts with the disks a and b. The operator may add c, and replace b with d.
const DISKS: [char; 4] = ['a', 'b', 'c', 'd'];
const SMALL_DISK_MIB: usize = 64;

struct PoolSpec {
    name: &'static str,
    address: Ipv4Addr,
    spare_address: Ipv4Addr,
    first_disk_mib: usize,
    writers: u8,
    volume_mib: usize,
    /// The longest pause of a writer after a flush.
    pause_ms: u64,
}

/// Its volumes are much larger than its disks.
const TANK: PoolSpec = PoolSpec {
    name: "tank",
    address: Ipv4Addr::new(10, 79, 0, 80),
    spare_address: Ipv4Addr::new(10, 79, 0, 90),
    first_disk_mib: 64,
    writers: 8,
    volume_mib: 48,
    pause_ms: 20,
};

/// Clones fill its metadata.
const VAT: PoolSpec = PoolSpec {
    name: "vat",
    address: Ipv4Addr::new(10, 79, 0, 81),
    spare_address: Ipv4Addr::new(10, 79, 0, 91),
    first_disk_mib: 144,
    writers: 3,
    volume_mib: 4,
    pause_ms: 100,
};

const POOLS: [&PoolSpec; 2] = [&TANK, &VAT];

impl PoolSpec {
    fn target(&self) -> String {
        format!("iqn.2026-11.org.plinth.e2e:{}", self.name)
    }
}

struct Usage {
    data_percent: u64,
    metadata_percent: u64,
}

fn usage(fixture: &OverlapFixture<'_>, pool: &PoolSpec) -> Result<Usage> {
    let output =
        fixture.hosts.shell(NODES[0], &format!("plinth pool show {} --json", pool.name))?.output()?;
    let shown: serde_json::Value = serde_json::from_str(&output.stdout).with_context(|| output.text())?;
    let bytes = |field: &str| shown["usage"][field].as_u64().with_context(|| output.text());

    Ok(Usage {
        data_percent: bytes("used_bytes")? * 100 / bytes("size_bytes")?,
        metadata_percent: bytes("metadata_used_bytes")? * 100 / bytes("metadata_bytes")?,
    })
}

fn start(env: &ClusterEnv) -> Result<OverlapFixture<'_>> {
    let disks = POOLS.into_iter().flat_map(|pool| {
        DISKS.map(|disk| {
            (
                format!("srv/{}-{disk}", pool.name),
                if disk == 'a' { pool.first_disk_mib } else { SMALL_DISK_MIB } << 20,
            )
        })
    });
    let disks: Vec<(String, usize)> = disks.collect();
    let disks: Vec<(&str, usize)> = disks.iter().map(|(path, bytes)| (path.as_str(), *bytes)).collect();
    let fixture = OverlapFixture::with_disks(env, &disks)?;

    for host in NODES.into_iter().chain([WITNESS]) {
        fixture.hosts.ok(host, "systemctl enable --now plinthd")?;
    }

    let run =
        |script: &str| fixture.hosts.shell(NODES[0], script)?.limit(COMMAND_TIMEOUT).success().map(drop);
    let (peer, witness, token) = (name(NODES[1]), name(WITNESS), env.options.token);
    for pool @ PoolSpec { name, address, .. } in POOLS {
        run(&format!(
            "plinth pool create {name} --disk /srv/{name}-a --disk /srv/{name}-b --peer {peer} --witness {witness} --address {address} \
             --iqn {} --token {token}",
            pool.target()
        ))?;
    }

    for host in ["app", "reader"] {
        run(&format!("plinth host create {host} --no-chap --initiator {}", writer::initiator(host)))?;
    }
    for PoolSpec { name, writers, volume_mib, .. } in POOLS {
        run(&format!(
            "set -e; for n in $(seq {writers}); do
                 plinth volume create {name}/db$n --size {volume_mib}M; plinth volume map {name}/db$n --host app --lun $n
             done"
        ))?;
    }

    fixture.sync().map(|()| fixture)
}

/// What goes wrong in a round.
#[derive(Debug)]
enum Event {
    Nothing,
    SiteShutdown,
    Faults(FaultSchedule),
}

impl Event {
    fn choose(random: &mut SeededRandom, token: Duration) -> Event {
        let kind = random.below(8);
        let [node, other] = [0; 2].map(|_| NODES[random.below(2) as usize]);
        let power_loss = if random.below(2) == 0 { Fault::PowerLossOfAll } else { Fault::PowerLoss(other) };

        // Mostly the second disk hangs, because the write log on the first one then keeps filling.
        let disk = DISKS.len() * random.below(2) as usize + usize::from(random.below(4) > 0);
        let hung = |host, end| (Fault::HungDisk(host, disk), Duration::ZERO, end);
        let hang = token * (1 + random.below(6) as u32);

        match kind {
            0 => Event::Nothing,
            1 => Event::SiteShutdown,
            2 => Event::Faults(vec![hung(node, hang)]),
            3 => Event::Faults(vec![hung(NODES[0], hang), hung(NODES[1], hang)]),
            4 => Event::Faults(vec![(power_loss, hang / 2, hang)]),
            _ => Event::Faults(vec![hung(node, hang + token / 2), (power_loss, hang, hang + token)]),
        }
    }

    fn run(&self, fixture: &OverlapFixture<'_>, random: &mut SeededRandom) -> Result<()> {
        match self {
            Event::Nothing => std::thread::sleep(QUIET_ROUND),
            Event::SiteShutdown => fixture.restart_site(random)?,
            Event::Faults(schedule) => inject(fixture, schedule, random)?,
        }
        Ok(())
    }
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

struct Soak<'a> {
    fixture: &'a OverlapFixture<'a>,
    writers: Vec<Writer>,
    /// Increasing this makes each writer read its whole volume.
    audit: AtomicU64,
    stop: AtomicBool,
}

impl Soak<'_> {
    fn describe(&self, error: &anyhow::Error) -> anyhow::Error {
        let show = |host| {
            self.fixture.hosts.shell(host, "plinth status; plinth pool list; drbdadm status")?.output()
        };
        let state =
            NODES.map(|host| show(host).map_or_else(|error| format!("{error:#}"), |output| output.text()));

        anyhow!("{error:#}\n{}", state.join("\n"))
    }

    /// Waits until every writer has verified its volume, and has written and flushed again.
    fn await_audit(&self) -> Result<()> {
        let audit = self.audit.fetch_add(1, Ordering::Relaxed) + 1;

        until(RECOVERY_TIMEOUT, "all I/O continues", || {
            anyhow::ensure!(!self.stop.load(Ordering::Relaxed), "a writer has failed");
            Ok(self
                .writers
                .iter()
                .all(|writer| writer.audited.load(Ordering::Relaxed) == audit)
                .then_some(()))
        })
    }

    /// Waits until both nodes have all data. A disk that was dropped because it hung needs the command that `plinth status` names.
    fn await_redundancy(&self) -> Result<()> {
        let is_in_sync = r#"[ "$(drbdadm dstate all | uniq)" = UpToDate/UpToDate ]"#;

        until(RECOVERY_TIMEOUT, "both nodes have all data", || {
            if self.fixture.hosts.shell(NODES[0], is_in_sync)?.output()?.ok() {
                return Ok(Some(()));
            }

            std::thread::sleep(Duration::from_secs(3));
            intervene(self.fixture).map(|_| None)
        })
    }

    fn round(&self, seed: u64, operator: &mut Operator) -> Result<()> {
        let fixture = self.fixture;
        let mut random = SeededRandom::new(seed);
        let event = Event::choose(&mut random, Duration::from_millis(fixture.hosts.env.options.token.into()));

        let mut clones = FreshClones::create(fixture, seed)?;
        println!("seed {seed}: {event:?}");
        for pool in POOLS {
            let Usage { data_percent, metadata_percent } = usage(fixture, pool)?;
            println!(
                "{} has used {data_percent}% of its data, and {metadata_percent}% of its metadata",
                pool.name
            );
        }

        let has_ended = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let commands = scope.spawn(|| {
                let mut random = SeededRandom::new(!seed);
                while !has_ended.load(Ordering::Relaxed) {
                    operator.run_command(fixture, &mut random)?;
                }
                Ok(())
            });

            // The clones' data does not matter, and most events end their session.
            scope.spawn(|| {
                clones.churn().inspect_err(|error| println!("the clones' host has stopped: {error:#}"))
            });

            let result = event.run(fixture, &mut random);
            has_ended.store(true, Ordering::Relaxed);
            result.and(join(commands))
        })?;

        self.await_audit()?;
        self.await_redundancy()?;

        for pool in POOLS {
            fixture.hosts.ok(NODES[0], &format!("P={}; {}", pool.name, operator::CLEAN_UP))?;
        }
        clones.delete(fixture)
    }

    fn rounds(&self) -> Result<()> {
        let options = &self.fixture.hosts.env.options;
        let mut operator = Operator::default();

        self.await_audit()?;
        for seed in options.seed..options.seed + u64::from(options.runs) {
            self.round(seed, &mut operator).with_context(|| format!("seed {seed}"))?;
        }

        // A scrub fails if the nodes' disks differ.
        self.fixture.hosts.ok(NODES[0], "plinth pool scrub tank --wait && plinth pool scrub vat --wait")?;
        self.await_audit()?;

        let sum = |counter: fn(&Writer) -> &AtomicU64| {
            self.writers.iter().map(|writer| counter(writer).load(Ordering::Relaxed)).sum::<u64>()
        };
        let (durable, refused) = (sum(|writer| &writer.durable), sum(|writer| &writer.refused));
        anyhow::ensure!(durable > 0 && refused > 0, "the pools were not both busy and full");

        operator.print_counts();
        println!(
            "{} rounds; {durable} durable writes, none lost; {refused} writes refused for lack of space",
            options.runs
        );
        Ok(())
    }
}

pub fn run(env: &ClusterEnv) -> Result<()> {
    let fixture = start(env)?;
    let writers =
        POOLS.into_iter().flat_map(|pool| (1..=pool.writers).map(|lun| Writer::new(pool, lun))).collect();
    let soak = &Soak { fixture: &fixture, writers, audit: AtomicU64::new(0), stop: AtomicBool::new(false) };

    // Threads inherit the client's network namespace.
    env.star.run_in_namespace(NON_MEMBER, || {
        clones::create_template(&fixture)?;

        std::thread::scope(|scope| {
            let stop = || soak.stop.store(true, Ordering::Relaxed);
            let spawn = |writer| {
                scope.spawn(move || Writer::run(writer, &soak.audit, &soak.stop).inspect_err(|_| stop()))
            };
            let threads: Vec<_> = soak.writers.iter().map(spawn).collect();

            let result = soak.rounds().map_err(|error| soak.describe(&error));
            stop();
            threads.into_iter().try_for_each(join).and(result)
        })
    })
}
