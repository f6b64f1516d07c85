//! From the crash of a target's node to the first write that another node acknowledges, and what a clean move costs: ours beside
//! corosync, pacemaker and tgt.
//!
//! Each machine is a network namespace. One writer makes synchronous writes of 4 KiB, through our initiator with its defaults. What counts
//! of a crash is the time from the kill to the end of the write that waited longest; of a move, how long that write took. The steps in
//! between are read from the log of the node that takes over.

mod ours;
mod peer;
mod tables;
mod writer;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use ha_node::api::FailoverBudget;
use interop::log::{Line, now};
use interop::star::Star;
use interop::target::{Kind, Programs};

use ours::Ours;
use peer::Peer;
use tables::{STEPS, Took};
use writer::Writer;

const DISK_BYTES: u64 = 64 << 20;
/// The session is well for so long before each accident, and a part of that again.
const REST: Duration = Duration::from_millis(600);

/// What happens to the node that has the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Accident {
    /// kill -9 of its daemons
    Kill,
    /// Its cable is pulled, too: no reset comes from it
    PowerOff,
    /// The service is moved
    Move,
}

impl Accident {
    fn name(self) -> &'static str {
        match self {
            Accident::Kill => "kill -9",
            Accident::PowerOff => "power off",
            Accident::Move => "clean move",
        }
    }
}

/// Whose cluster it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Whose {
    /// What `plinth ha init` makes
    Plinth,
    /// corosync, pacemaker and tgt with their default timers
    Pacemaker,
    /// The same with a token of 1000 ms
    #[value(name = "pacemaker-1000")]
    Pacemaker1000,
}

impl Whose {
    fn name(self) -> &'static str {
        match self {
            Whose::Plinth => "Plinth",
            Whose::Pacemaker => "pacemaker",
            Whose::Pacemaker1000 => "pacemaker, token=1000",
        }
    }
}

/// What is measured.
#[derive(Clone, Debug, clap::Args)]
pub struct Wishes {
    /// Whose clusters, one after the other
    #[arg(long, value_delimiter = ',', default_value = "plinth,pacemaker,pacemaker-1000")]
    of: Vec<Whose>,
    /// Accidents of each kind for Plinth
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Accidents of each kind for each of the others
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    peer_runs: u32,
    /// Which
    #[arg(long, value_delimiter = ',', default_value = "kill,power-off,move")]
    accidents: Vec<Accident>,
    /// More options of `plinth ha init`
    #[arg(long, default_value = "", allow_hyphen_values = true)]
    init: String,
}

/// Nodes 1 and 2 with a target, and a machine with our initiator.
trait Subject {
    /// Its programs.
    fn versions(&self) -> Result<String>;
    /// Logs the initiator in; gives the block device.
    fn log_in(&self) -> Result<PathBuf>;
    /// Waits until either node could have the target and nothing is under way; gives the one that has it.
    fn well(&self) -> Result<u8>;
    /// The same before a crash.
    fn victim(&self) -> Result<u8> {
        self.well()
    }
    fn crash(&mut self, id: u8, accident: Accident) -> Result<()>;
    /// Returns when the target is there.
    fn move_to(&self, id: u8) -> Result<()>;
    /// Waits until the node has the target; gives what it has logged since then.
    fn takes_over(&self, id: u8, since: Duration) -> Result<Vec<Line>>;
    /// By which words that log tells of the end of each of [`STEPS`] but the last.
    fn ends_of_steps(&self) -> [&'static str; 4];
    /// Starts a node again after its crash.
    fn revive(&mut self, id: u8, accident: Accident) -> Result<()>;
    /// The end of both nodes' logs.
    fn logs(&self) -> String;
}

/// What is known so far.
#[derive(Default)]
struct Results {
    runs: Vec<Took>,
    versions: Vec<String>,
    budget: Option<FailoverBudget>,
}

/// Measures, and prints the tables for docs/reference/performance.md. A subject that fails does not cost what was measured, nor the others' turn.
pub fn run(wishes: &Wishes, dir: &Path) -> Result<()> {
    testkit::interrupt::catch()?;
    let programs = Programs::locate(Kind::Ours, dir)?;
    if wishes.of.iter().any(|whose| *whose != Whose::Plinth) {
        peer::unpacked()?;
    }
    let (mut results, mut failed) = (Results::default(), Vec::new());
    for (turn, &whose) in wishes.of.iter().enumerate().take_while(|_| !testkit::interrupt::asked()) {
        let began = Instant::now();
        if let Err(error) = subject(whose, wishes, &programs, &dir.join(turn.to_string()), &mut results) {
            eprintln!("{}: {error:#}", whose.name());
            failed.push(whose.name());
        }
        eprintln!("{}: ended after {} s", whose.name(), began.elapsed().as_secs());
    }
    results.versions.dedup();
    println!("{}\n{}", tables::comparison(&results.runs), results.versions.join("; "));
    if let Some(budget) = results.budget {
        print!("\n{}", tables::budget(&results.runs, budget));
    }
    ensure!(failed.is_empty(), "not all runs were made of: {}", failed.join("; "));
    ensure!(!testkit::interrupt::asked(), "not all runs were made");
    Ok(())
}

fn subject(
    whose: Whose,
    wishes: &Wishes,
    programs: &Programs,
    dir: &Path,
    results: &mut Results,
) -> Result<()> {
    std::fs::create_dir(dir)?;
    let star = Star::make(4)?;
    let (mut subject, runs): (Box<dyn Subject>, u32) = if whose == Whose::Plinth {
        let ours = Ours::start(&star, programs, dir, &wishes.init)?;
        results.budget = Some(ours.budget()?);
        (Box::new(ours), wishes.runs)
    } else {
        let token = (whose == Whose::Pacemaker1000).then_some(1000);
        (Box::new(Peer::start(&star, programs, dir, token)?), wishes.peer_runs)
    };
    results.versions.push(subject.versions()?);
    subject.well().with_context(|| subject.logs())?;
    let writer = Writer::start(&subject.log_in()?)?;
    for &accident in &wishes.accidents {
        for run in 0..runs {
            let took = once(&mut *subject, &writer, accident, run);
            let (whole, steps) =
                took.with_context(|| format!("{}, run {run}\n{}", accident.name(), subject.logs()))?;
            let ms: Vec<u128> = steps.iter().map(Duration::as_millis).collect();
            eprintln!("{}, {}: {} ms {ms:?}", whose.name(), accident.name(), whole.as_millis());
            results.runs.push(Took { whose, accident, whole, steps });
        }
    }
    writer.end()
}

/// One accident: how long it took as a whole, and each step of a crash.
fn once(
    subject: &mut dyn Subject,
    writer: &Writer,
    accident: Accident,
    run: u32,
) -> Result<(Duration, Vec<Duration>)> {
    let owner = if accident == Accident::Move { subject.well()? } else { subject.victim()? };
    let other = 3 - owner;
    // Spread evenly, so that no timer of the daemons is met at the same place again.
    std::thread::sleep(REST + REST.mul_f64((f64::from(run) * 0.618_033_988_75).fract()));
    writer.forget()?;
    let began = now();
    if accident == Accident::Move {
        subject.move_to(other)?;
        let (from, to) = writer.longest()?;
        return Ok((to - from, Vec::new()));
    }
    subject.crash(owner, accident)?;
    // Nobody takes the processor from the takeover by asking for it.
    let (_, written) = writer.longest()?;
    let lines = subject.takes_over(other, began)?;
    let (mut steps, mut last) = (Vec::new(), began);
    for (step, words) in STEPS.iter().zip(subject.ends_of_steps()) {
        let line = lines.iter().find(|line| line.at >= last && line.text.contains(words));
        let at = line.with_context(|| format!("no end of the step {step}"))?.at;
        // The write may be there before the log has heard of the start.
        steps.push(at.min(written).saturating_sub(last));
        last = at;
    }
    steps.push(written.saturating_sub(last));
    subject.revive(owner, accident)?;
    Ok((written.saturating_sub(began), steps))
}
