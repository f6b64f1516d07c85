//! Two busy replicated pools that are 90 to 100% full, under random commands and faults.
//!
//! In each round, one operator per pool runs commands on either node: first without faults, and then while disks hang, hosts lose
//! power, or the site is shut down. Every command must end, and all I/O must continue without a repair and with every acknowledged write.

mod ballast;
mod chunk_io;
mod clones;
mod events;
mod operator;
mod pools;
mod writer;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use base::random::SeededRandom;
use base::{Entropy, lock};
use interop::star_network::{Host, NON_MEMBER};
use testkit::wait::until;

use self::ballast::{Ballast, FULL_PERCENT};
use self::clones::FreshClones;
use self::events::EventKind;
use self::operator::{COMMANDS, Operator};
use self::pools::{POOLS, run_script};
use self::writer::Writer;
use super::fixture::{NODES, OverlapFixture};
use super::intervene;
use crate::cluster::ClusterEnv;
use crate::cluster::tutorials::hosts::name;

/// How long the pools may take to serve again after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long commands may stop a host's I/O if there is no fault.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the operators work before each round's faults.
const FAULT_FREE_PERIOD: Duration = Duration::from_secs(20);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// A use at which every command has enough space. A mirror's destination receives nothing above 95%.
const ROOMY_PERCENT: u64 = 93;

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// The commands that have not succeeded yet.
fn remaining_commands(operators: &[Operator; 2]) -> Vec<&'static str> {
    let has_succeeded = |command| {
        operators.iter().filter_map(|operator| operator.counts.get(command)).any(|count| count.successes > 0)
    };

    COMMANDS.iter().copied().filter(|&command| !has_succeeded(command)).collect()
}

struct Soak<'a> {
    fixture: &'a OverlapFixture<'a>,
    writers: Vec<Writer>,
    ballasts: [Mutex<Ballast>; 2],
    /// Increasing this makes each writer read its whole volume.
    audit: AtomicU64,
    stop: AtomicBool,
}

/// The state that only the thread of the rounds uses.
struct History {
    operators: [Operator; 2],
    events: BTreeMap<EventKind, u32>,
    longest_pause: Duration,
    longest_recovery: Duration,
}

impl Soak<'_> {
    fn describe(&self, error: &anyhow::Error) -> anyhow::Error {
        let show = |host| {
            self.fixture.hosts.shell(host, "plinth status; plinth pool list; drbdadm status")?.output()
        };
        let nodes =
            NODES.map(|host| show(host).map_or_else(|error| format!("{error:#}"), |output| output.text()));

        let writers = self.writers.iter().map(|writer| {
            let progress = writer.progress();
            let (pause, error) = (progress.flushed_at.elapsed(), progress.last_error);
            format!(
                "{}/db{}: last flush {pause:.0?} ago; last error {error:?}\n",
                writer.pool.name, writer.lun
            )
        });

        anyhow!("{error:#}\n{}{}", String::from_iter(writers), nodes.join("\n"))
    }

    /// Waits until every writer has verified its volume, and has written again.
    fn await_audit(&self) -> Result<()> {
        let audit = self.audit.fetch_add(1, Ordering::Relaxed) + 1;

        until(RECOVERY_TIMEOUT, "all I/O continues", || {
            ensure!(!self.stop.load(Ordering::Relaxed), "a writer has failed");
            Ok(self.writers.iter().all(|writer| writer.progress().audited == audit).then_some(()))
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

    fn keep_full(&self, ballast: &Mutex<Ballast>) {
        while !self.stop.load(Ordering::Relaxed) {
            // This fails while the pool is offline, which is for the audits to judge.
            let _ = lock(ballast).sample_and_refill(self.fixture);
            std::thread::sleep(SAMPLE_INTERVAL);
        }
    }

    /// Brings a pool's use to `percent`, and returns the node that serves it.
    fn fill(&self, ballast: &Mutex<Ballast>, percent: u64) -> Result<Host> {
        let mut ballast = lock(ballast);
        let pool = ballast.pool;
        ballast.adjust(&pool.status(self.fixture)?, percent)?;

        let status = pool.status(self.fixture)?;
        let (data, metadata, node) = (status.data_percent(), status.metadata_percent, name(status.node));
        println!("{} on {node} uses {data}% of its data space and {metadata}% of its metadata", pool.name);

        ensure!(data >= FULL_PERCENT, "{} cannot be filled", pool.name);
        Ok(status.node)
    }

    /// Lets the operators work until `work` returns, and waits for their last commands.
    fn operate_during(&self, operators: &mut [Operator; 2], work: impl FnOnce() -> Result<()>) -> Result<()> {
        let has_ended = &AtomicBool::new(false);

        std::thread::scope(|scope| {
            let threads = operators.each_mut().map(|operator| {
                scope.spawn(move || {
                    while !has_ended.load(Ordering::Relaxed) {
                        operator.run_random_command(self.fixture)?;
                    }
                    Ok(())
                })
            });

            let result = work();
            has_ended.store(true, Ordering::Relaxed);
            result.and(threads.into_iter().try_for_each(join))
        })
    }

    /// Runs commands without faults. Returns the longest pause of a writer.
    fn operate_without_faults(&self, operators: &mut [Operator; 2]) -> Result<Duration> {
        let mut longest = Duration::ZERO;

        std::thread::scope(|scope| {
            let commands = scope.spawn(|| {
                self.operate_during(operators, || {
                    std::thread::sleep(FAULT_FREE_PERIOD);
                    Ok(())
                })?;
                self.await_audit()
            });

            while !commands.is_finished() {
                for writer in &self.writers {
                    longest = longest.max(writer.progress().flushed_at.elapsed());
                    ensure!(longest < PAUSE_TIMEOUT, "commands have stopped the I/O of {}", writer.pool.name);
                }
                std::thread::sleep(Duration::from_millis(100));
            }

            join(commands).map(|()| longest)
        })
    }

    fn clean_up(&self, operators: &[Operator; 2]) -> Result<()> {
        self.await_redundancy()?;

        std::thread::scope(|scope| {
            let threads =
                operators.each_ref().map(|operator| scope.spawn(|| operator.clean_up(self.fixture)));
            threads.into_iter().try_for_each(join)
        })
    }

    fn round(&self, seed: u64, history: &mut History) -> Result<()> {
        let mut random = SeededRandom::new(seed);
        let kind = EventKind::of_seed(seed);
        println!("seed {seed}: {kind:?}");

        let pause = self.operate_without_faults(&mut history.operators)?;
        history.longest_pause = history.longest_pause.max(pause);
        self.await_redundancy()?;

        // Clones take long to create and delete, so most rounds do without them.
        let has_clones = kind.leaves_long_write_log() || seed.is_multiple_of(4);
        let mut clones = has_clones.then(|| FreshClones::create(self.fixture, seed)).transpose()?;

        let mut serving = NODES;
        for (index, pool) in POOLS.iter().enumerate() {
            let percent = pool.fill_percents[random.below(pool.fill_percents.len() as u64) as usize];
            serving[index] = self.fill(&self.ballasts[index], percent)?;
        }

        std::thread::scope(|scope| {
            // The clones' data does not matter, and most events end their session.
            if let Some(clones) = &mut clones {
                scope.spawn(|| {
                    clones.churn().inspect_err(|error| println!("the clones' host has stopped: {error:#}"))
                });
            }

            let mut ended = Instant::now();
            self.operate_during(&mut history.operators, || {
                kind.run(self.fixture, serving, &mut random).map(|()| ended = Instant::now())
            })?;

            self.await_audit()
                .map(|()| history.longest_recovery = history.longest_recovery.max(ended.elapsed()))
        })?;

        *history.events.entry(kind).or_default() += 1;
        self.clean_up(&history.operators)?;
        clones.map_or(Ok(()), |clones| clones.delete(self.fixture))
    }

    /// Requires success of the commands that have not had any, so that none is in the test only to be refused.
    fn run_remaining_commands(&self, operators: &mut [Operator; 2]) -> Result<()> {
        for operator in [1, 0, 1, 0] {
            if remaining_commands(operators).is_empty() {
                break;
            }

            self.ballasts.iter().try_for_each(|ballast| self.fill(ballast, ROOMY_PERCENT).map(drop))?;
            for command in remaining_commands(operators) {
                // A backup works only on the serving node.
                let host = POOLS[operator].status(self.fixture)?.node;
                operators[operator].run(self.fixture, host, command)?;
            }

            self.await_audit()?;
            self.clean_up(operators)?;
        }

        let remaining = remaining_commands(operators);
        ensure!(remaining.is_empty(), "these commands fail even without faults: {remaining:#?}");
        Ok(())
    }

    fn rounds(&self, history: &mut History) -> Result<()> {
        let options = &self.fixture.hosts.env.options;

        self.await_audit()?;

        let end = Instant::now() + Duration::from_secs(options.minutes * 60);
        let mut seed = options.seed;
        while seed < options.seed + u64::from(options.runs) || Instant::now() < end {
            self.round(seed, history).with_context(|| format!("seed {seed}"))?;
            seed += 1;
        }

        self.run_remaining_commands(&mut history.operators)?;

        // A scrub fails if the nodes' disks differ.
        run_script(self.fixture, "plinth pool scrub tank --wait; plinth pool scrub vat --wait")?;
        self.ballasts.iter().try_for_each(|ballast| lock(ballast).verify())?;
        self.await_audit()
    }

    fn print_summary(&self, history: &History, duration: Duration) {
        let mut commands = 0;
        for command in COMMANDS {
            let counts = || history.operators.iter().filter_map(|operator| operator.counts.get(command));
            let runs: u32 = counts().map(|count| count.runs).sum();
            let successes: u32 = counts().map(|count| count.successes).sum();

            println!("{successes:3} of {runs:3} succeeded: {command:.120}");
            commands += runs;
        }

        let History { events, longest_pause, longest_recovery, .. } = history;
        println!(
            "{} rounds with {commands} commands in {duration:.0?}: {events:?}",
            events.values().sum::<u32>()
        );
        println!("longest pause without faults {longest_pause:.1?}; longest recovery {longest_recovery:.1?}");

        for (pool, ballast) in POOLS.iter().zip(&self.ballasts) {
            let writers = self.writers.iter().filter(|writer| writer.pool.name == pool.name);
            let (durable, refused) =
                writers.map(Writer::progress).fold((0, 0), |(durable, refused), progress| {
                    (durable + progress.durable, refused + progress.refused)
                });

            lock(ballast).print_summary();
            println!("{}: {durable} durable writes, and {refused} refused for lack of space", pool.name);
        }
    }

    fn run(&self) -> Result<()> {
        let seed = self.fixture.hosts.env.options.seed;
        let mut history = History {
            operators: [Operator::new(POOLS[0], !seed), Operator::new(POOLS[1], !seed >> 1)],
            events: BTreeMap::new(),
            longest_pause: Duration::ZERO,
            longest_recovery: Duration::ZERO,
        };

        // The template is only on the first disk, so that writes to its clones continue while the second one hangs.
        clones::create_template(self.fixture)?;
        run_script(
            self.fixture,
            "for P in tank vat; do plinth pool add-disk $P --disk /srv/$P-b --yes; done",
        )?;
        clones::create_permanent_clones(self.fixture)?;
        self.ballasts.iter().try_for_each(|ballast| self.fill(ballast, ROOMY_PERCENT).map(drop))?;

        let started = Instant::now();
        let stop = || self.stop.store(true, Ordering::Relaxed);

        std::thread::scope(|scope| {
            let spawn = |writer| {
                scope.spawn(move || Writer::run(writer, &self.audit, &self.stop).inspect_err(|_| stop()))
            };
            let writers: Vec<_> = self.writers.iter().map(spawn).collect();
            for ballast in &self.ballasts {
                scope.spawn(move || self.keep_full(ballast));
            }

            let result = self.rounds(&mut history).map_err(|error| self.describe(&error));
            stop();

            self.print_summary(&history, started.elapsed());
            writers.into_iter().try_for_each(join).and(result)
        })
    }
}

pub fn run(env: &ClusterEnv) -> Result<()> {
    let fixture = pools::start(env)?;
    let writers = POOLS.into_iter().flat_map(|pool| (1..=pool.writers).map(|lun| Writer::new(pool, lun)));
    let soak = Soak {
        fixture: &fixture,
        writers: writers.collect(),
        ballasts: POOLS.map(|pool| Mutex::new(Ballast::new(pool))),
        audit: AtomicU64::new(0),
        stop: AtomicBool::new(false),
    };

    // Threads inherit the client's network namespace.
    env.star.run_in_namespace(NON_MEMBER, || soak.run())
}
