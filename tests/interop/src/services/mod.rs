//! Compares the placement of services by Plinth and by Pacemaker's scheduler, for the same random configurations.
//!
//! They may differ only in the ways listed in [`differences`]. Each is recognised by its symptoms, not by its seed.

mod cib;
mod crm_mon;
mod crm_simulate;
mod differences;
mod rules;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Result, anyhow, bail, ensure};
use ha_conf::rm::{Rm, Role};
use ha_kit::services::{ServiceMix, random};
use ha_services::planner::{PlannerState, plan};
use testkit::suite::Suite;

use self::crm_simulate::{CrmSimulate, Placement};
use crate::case_group::CaseGroup;

const SAME: &str = "identical";
const INVALID: &str = "crm_simulate reports its own transition as invalid";

/// Command-line options of this round.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Number of random configurations
    #[arg(long, default_value_t = 100)]
    configurations: u64,
}

/// Registers the cases.
pub fn register<'a>(suite: &mut Suite<'a>, args: &'a Args) {
    let mut round = CaseGroup::new(suite, "services", &[]);
    round.add("placements_match_crm_simulate", || placements(args));
    round.add("rules_and_sets_match_crm_simulate", rules::compare);
    round.add("status_matches_crm_mon", || status(args));
}

fn placements(args: &Args) -> Result<()> {
    let simulator = CrmSimulate::prepare()?;
    let directory = tempfile::tempdir()?;
    let mut outcomes = BTreeMap::<&str, Vec<u64>>::new();
    let mut unknown = 0;

    for seed in 0..args.configurations {
        match compare(&simulator, seed, &directory.path().join("cib.xml")) {
            Ok(outcome) => outcomes.entry(outcome).or_default().push(seed),
            Err(error) => {
                println!("seed {seed}: {error:#}");
                unknown += 1;
            }
        }
    }

    for (outcome, seeds) in &outcomes {
        let which = if *outcome == SAME { String::new() } else { format!(" {seeds:?}") };
        println!("{:4}  {outcome}{which}", seeds.len());
    }

    ensure!(unknown == 0, "{unknown} differ for no known reason");
    let same = outcomes.get(SAME).map_or(0, Vec::len) as u64;
    ensure!(3 * same >= 2 * args.configurations, "only {same} placements are identical");
    Ok(())
}

fn status(args: &Args) -> Result<()> {
    let simulator = CrmSimulate::prepare()?;
    let directory = tempfile::tempdir()?;
    let states = args.configurations.div_ceil(5);
    let mut compared = 0;
    let mut different = 0;

    for seed in 0..states {
        match crm_mon::compare(&simulator, seed, directory.path()) {
            Ok(was_compared) => compared += u64::from(was_compared),
            Err(error) => {
                println!("seed {seed}: {error:#}");
                different += 1;
            }
        }
    }

    println!("{compared:4}  are displayed identically");
    ensure!(different == 0 && 2 * compared >= states, "{different} of {states} differ");
    Ok(())
}

fn compare(simulator: &CrmSimulate, seed: u64, file: &Path) -> Result<&'static str> {
    let nodes = 2 + seed as usize % 4;
    let services = 2 + seed as usize % 5;
    let text = random(seed, ServiceMix { nodes, services, trees: false, unmanaged_settings: false });
    let rm = ha_conf::rm::read(&text).map_err(|problems| anyhow!("{problems:?}"))?.rm;
    let ours = placement(&rm);

    std::fs::write(file, cib::of(&text)?)?;
    let Some(theirs) = simulator.transition(file)? else { return Ok(INVALID) };
    if theirs == ours {
        return Ok(SAME);
    }

    match differences::reason(&rm, &ours, &theirs) {
        Ok(reason) => Ok(reason),
        Err(explanation) => bail!("{text}ours:   {ours:?}\ntheirs: {theirs:?}\n{explanation}"),
    }
}

fn placement(rm: &Rm) -> Placement {
    let mut state = PlannerState::empty(rm);
    state.apply_plan(&plan(rm, &state));

    let mut placement = Placement::new();
    for (instance, run) in state.running {
        placement
            .entry(instance.resource)
            .or_default()
            .push((format!("n{}", instance.node), run.role == Role::Promoted));
    }

    for instances in placement.values_mut() {
        instances.sort();
    }
    placement
}
