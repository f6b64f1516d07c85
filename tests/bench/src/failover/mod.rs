//! From the crash of a target's node to the first write that another node acknowledges, and what a clean move costs.
//!
//! Two nodes and a witness as `plinth ha init` makes them, and our initiator with its defaults, each in a network namespace. One writer
//! makes synchronous writes of 4 KiB. What counts of a crash is the time from the kill to the end of the write that waited longest; of a
//! move, how long that write took. The steps in between are read from the log of the node that takes over.

mod writer;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use interop::log::{self, now};
use interop::pair::{Pair, THIRD};
use interop::star::Star;
use interop::target::{Kind, Programs, sparse_file};

use writer::Writer;

const DISK_BYTES: u64 = 64 << 20;
/// The session is well for so long before each accident, and a part of that again.
const REST: Duration = Duration::from_millis(600);
/// The steps of a takeover, and how the log tells of the end of each.
const STEPS: [(&str, &str); 4] = [
    ("detect", "[TOTEM] entering GATHER"),
    ("agree", "[SYNC] This node is within the primary component"),
    ("fence", "\" success"),
    ("start", ": open, with "),
];

/// What happens to the node that has the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Accident {
    /// kill -9 of its daemon
    Kill,
    /// Its cable is pulled, too: no reset comes from it
    PowerOff,
    /// The service is moved
    Move,
}

/// What is measured.
#[derive(Clone, Debug, clap::Args)]
pub struct Wishes {
    /// Accidents of each kind
    #[arg(long, default_value_t = 50)]
    runs: u32,
    /// Which
    #[arg(long, value_delimiter = ',', default_value = "kill,power-off,move")]
    accidents: Vec<Accident>,
    /// More options of `plinth ha init`
    #[arg(long, default_value = "", allow_hyphen_values = true)]
    init: String,
}

/// One accident: how long it took as a whole, and each step of it with the first IO.
struct Took {
    whole: Duration,
    steps: Vec<Duration>,
}

/// Measures, and prints the table for docs/performance.md.
pub fn run(wishes: &Wishes, dir: &Path) -> Result<()> {
    ensure!(wishes.runs > 0, "--runs is at least 1");
    interop::interrupt::catch()?;
    let (star, programs) = (Star::make(4)?, Programs::locate(Kind::Ours, dir)?);
    let disks = [1, 2].map(|id| dir.join(format!("disk{id}")));
    disks.iter().try_for_each(|disk| sparse_file(disk, DISK_BYTES))?;
    let mut pair = Pair::start(&star, &programs, dir, disks)?;
    pair.made(1, &format!("--witness {} {}", THIRD.address(), wishes.init))?;
    pair.well()?;
    let writer = Writer::start(&pair.log_in()?.1)?;
    let budget =
        log::read(pair.node(1).log())?.into_iter().find(|line| line.text.contains("failover budget: "));
    let mut table = String::from(
        "| accident | runs | median ms | worst ms | detect | agree | fence | start | first IO |\n|---|---:|---:|---:|---:|---:|---:|---:|---:|\n",
    );
    for &accident in &wishes.accidents {
        let mut all = Vec::new();
        for run in 0..wishes.runs {
            let took = once(&mut pair, &writer, accident, run)
                .with_context(|| format!("{accident:?}, run {run}"))?;
            eprintln!("{accident:?}: {} ms {:?}", took.whole.as_millis(), took.steps);
            all.push(took);
        }
        table += &row(accident, &all);
    }
    writer.end()?;
    println!("{table}\n{}", budget.context("the daemon prints no budget")?.text);
    Ok(())
}

fn once(pair: &mut Pair<'_>, writer: &Writer, accident: Accident, run: u32) -> Result<Took> {
    let owner = pair.well()?;
    let other = 3 - owner;
    // Spread evenly, so that no timer of the daemons is met at the same place again.
    std::thread::sleep(REST + REST.mul_f64((f64::from(run) * 0.618_033_988_75).fract()));
    writer.forget()?;
    let began = now();
    match accident {
        Accident::Kill => pair.node_mut(owner).kill()?,
        Accident::PowerOff => pair.power_off(owner)?,
        Accident::Move => pair.move_to(other)?,
    }
    if accident == Accident::Move {
        let (from, to) = writer.longest()?;
        return Ok(Took { whole: to - from, steps: Vec::new() });
    }
    // Nobody takes the processor from the takeover by asking for it.
    let (_, written) = writer.longest()?;
    pair.takes_over(other)?;
    let lines = log::read(pair.node(other).log())?;
    let (mut steps, mut last) = (Vec::new(), began);
    for (step, words) in STEPS {
        let line = lines.iter().find(|line| line.at >= last && line.text.contains(words));
        let at = line.with_context(|| format!("no end of the step {step} in\n{}", pair.logs()))?.at;
        steps.push(at - last);
        last = at;
    }
    steps.push(written.saturating_sub(last));
    if accident == Accident::PowerOff {
        pair.power_on(owner)?;
    } else {
        pair.node_mut(owner).launch()?;
    }
    Ok(Took { whole: written.saturating_sub(began), steps })
}

fn row(accident: Accident, all: &[Took]) -> String {
    let sorted = |of: &dyn Fn(&Took) -> Option<Duration>| {
        let mut times: Vec<u128> = all.iter().filter_map(of).map(|time| time.as_millis()).collect();
        times.sort_unstable();
        times
    };
    let median = |times: &[u128]| times.get(times.len() / 2).map(ToString::to_string).unwrap_or_default();
    let wholes = sorted(&|took| Some(took.whole));
    let steps: Vec<String> =
        (0..=STEPS.len()).map(|step| median(&sorted(&|took| took.steps.get(step).copied()))).collect();
    let name = match accident {
        Accident::Kill => "kill -9",
        Accident::PowerOff => "power off",
        Accident::Move => "clean move",
    };
    let worst = wholes.last().copied().unwrap_or_default();
    format!("| {name} | {} | {} | {worst} | {} |\n", all.len(), median(&wholes), steps.join(" | "))
}
