//! `plinth-sim --seeds N [--seed S] [--scenario X] [--jobs J]`: runs simulations, and reports the seed of the first that fails.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use base::lock;
use clap::Parser;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use plinth_sim::cluster::Schedule;
use plinth_sim::run::{self, AnyMutation, AnyScenario, FailedSeed, RunSummary};
use plinth_sim::shrink::shrink;

#[derive(Parser)]
#[command(
    about = "Simulated hosts, targets, initiators, clusters, networks and disks, each world from one seed"
)]
struct Arguments {
    /// How many seeds of the scenario; where all of them run, fewer of those that take long.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first seed; without it the time of day chooses.
    #[arg(long)]
    seed: Option<u64>,
    /// Only these scenarios, with commas between.
    #[arg(long, value_delimiter = ',')]
    scenario: Vec<String>,
    /// Worlds at a time; without it one for each processor.
    #[arg(long)]
    jobs: Option<usize>,
    /// Make a part do one thing wrong, as the `Mutation`s name it: a failure is then what is expected.
    #[arg(long)]
    mutation: Option<String>,
    /// These accidents in place of the seed's, as a failing seed of a cluster prints them.
    #[arg(long)]
    schedule: Option<Schedule>,
    /// Print every event.
    #[arg(long)]
    trace: bool,
    /// List the scenarios.
    #[arg(long)]
    list: bool,
}

/// An ordered list of simulations to run.
struct Soak {
    /// The scenarios, with the number of seeds for each.
    plans: Vec<(AnyScenario, u64)>,
    start: u64,
    wrong: Option<AnyMutation>,
    schedule: Option<Schedule>,
    trace: bool,
}

/// The first simulation that failed, with its index.
type FirstFailure = Option<(u64, AnyScenario, Box<FailedSeed>)>;

impl Soak {
    fn world(&self, mut n: u64) -> Option<(AnyScenario, u64)> {
        for &(plan, seeds) in &self.plans {
            if n < seeds {
                return Some((plan, self.start.wrapping_add(n)));
            }
            n -= seeds;
        }
        None
    }

    /// Runs the simulations, `jobs` at a time, until one fails. Earlier simulations are finished first, so the reported failure
    /// does not depend on thread timing.
    fn run(&self, jobs: usize, bar: &ProgressBar) -> (RunSummary, FirstFailure) {
        let (next, first) = (AtomicU64::new(0), Mutex::new(FirstFailure::None));
        let total = Mutex::new(RunSummary::default());
        let work = || loop {
            let n = next.fetch_add(1, Relaxed);
            let Some((plan, seed)) = self.world(n) else { return };
            if lock(&first).as_ref().is_some_and(|f| f.0 < n) {
                return;
            }
            bar.set_message(plan.name());
            match run::scheduled(plan, seed, self.wrong, self.schedule.clone(), self.trace) {
                Ok(summary) => lock(&total).add(&summary),
                Err(failed) => {
                    let mut first = lock(&first);
                    if first.as_ref().is_none_or(|f| n < f.0) {
                        *first = Some((n, plan, failed));
                    }
                }
            }
            bar.inc(1);
        };
        std::thread::scope(|scope| {
            for _ in 0..jobs {
                scope.spawn(work);
            }
        });
        (
            total.into_inner().unwrap_or_else(PoisonError::into_inner),
            first.into_inner().unwrap_or_else(PoisonError::into_inner),
        )
    }

    /// Prints the failure and the command to replay it.
    fn explain(&self, plan: AnyScenario, failed: &FailedSeed) {
        let (name, seed) = (plan.name(), failed.seed);
        println!("{name}: seed {seed} failed: {}", failed.failure);
        println!("trace {:016x}, {} events", failed.summary.hash, failed.summary.events);
        let wrong = self.wrong.iter().map(|m| format!(" --mutation {}", m.name())).collect::<String>();
        let command = format!(
            "cargo run --release -p plinth-sim -- --scenario {name} --seeds 1 --seed {seed}{wrong} --trace"
        );
        println!("replay: {command}");
        if self.schedule.is_some() {
            return;
        }
        if let Some(small) = shrink(plan, self.wrong, failed) {
            let left = small.schedule.0.len();
            println!("{left} of its {} accidents are enough: {}", small.before, small.failure);
            small.schedule.0.iter().for_each(|accident| println!("  {}", accident.words()));
            println!("replay: {command} --schedule '{}'", small.schedule);
        }
    }
}

fn plans(names: &[String]) -> Result<Vec<AnyScenario>> {
    let known = || AnyScenario::all().map(AnyScenario::name).collect::<Vec<_>>().join(", ");
    let find = |name: &String| {
        AnyScenario::by_name(name).with_context(|| format!("no scenario {name:?}; there are {}", known()))
    };
    if names.is_empty() { Ok(AnyScenario::all().collect()) } else { names.iter().map(find).collect() }
}

fn mutation(name: &str) -> Result<AnyMutation> {
    match AnyMutation::all().find(|m| m.name() == name) {
        Some(wrong) => Ok(wrong),
        None => bail!(
            "no mutation {name:?}; there are {}",
            AnyMutation::all().map(AnyMutation::name).collect::<Vec<_>>().join(", ")
        ),
    }
}

fn main() -> Result<ExitCode> {
    let arguments = Arguments::parse();
    if arguments.list {
        AnyScenario::all().for_each(|s| println!("{:20} {}", s.name(), s.about()));
        return Ok(ExitCode::SUCCESS);
    }
    let start = match arguments.seed {
        Some(seed) => seed,
        None => SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos() as u64 >> 8,
    };
    let seeds = |plan: AnyScenario| match arguments.scenario[..] {
        [] => plan.share(arguments.seeds),
        _ => arguments.seeds,
    };
    let soak = Soak {
        plans: plans(&arguments.scenario)?.into_iter().map(|p| (p, seeds(p))).collect(),
        start,
        wrong: arguments.mutation.as_deref().map(mutation).transpose()?,
        schedule: arguments.schedule,
        trace: arguments.trace,
    };
    // A panic is reported with its seed. The default panic message would garble the progress bar.
    if !arguments.trace {
        std::panic::set_hook(Box::new(|_| {}));
    }
    let processors = std::thread::available_parallelism().map_or(1, |n| n.get());
    let jobs = if arguments.trace { 1 } else { arguments.jobs.unwrap_or(processors).max(1) };
    let total = soak.plans.iter().map(|p| p.1).sum();
    // The bar is drawn only on a terminal.
    let bar = ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::stderr())
        .with_style(ProgressStyle::with_template("{bar:40} {pos}/{len} {msg} {elapsed}, {eta} left")?);
    let began = Instant::now();
    let (summary, first) = soak.run(jobs, &bar);
    if let Some((_, plan, failed)) = first {
        bar.abandon();
        soak.explain(plan, &failed);
        return Ok(ExitCode::FAILURE);
    }
    bar.finish_and_clear();
    if total == 1 {
        println!("seed {start}: trace {:016x}, {} events", summary.hash, summary.events);
    }
    let RunSummary { events, crashes, ends: [good, refused, failed, open], .. } = summary;
    println!(
        "{total} worlds from seed {start}, {events} events, {crashes} crashes, {good} commands done, {refused} refused, \
         {failed} failed, {open} without an answer; nothing wrong; {:.1} s",
        began.elapsed().as_secs_f64()
    );
    Ok(ExitCode::SUCCESS)
}
