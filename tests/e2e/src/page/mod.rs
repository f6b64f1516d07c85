//! Tests of the web UI in Chromium, against a three-node demo. Screenshots go to the case's log directory.

mod actions;
mod browser;
mod deaths;
mod looks;
mod stage;
mod webdriver;

use std::path::Path;

use anyhow::{Context, Result};

use self::stage::Stage;
use crate::{LONG_TIMEOUT, Registry};

/// A step's name and body. Steps share a demo and a browser, which are slow to start, so each step restores what it changes.
type Step = (&'static str, fn(&Stage) -> Result<()>);

const VIEWS: &[Step] = &[
    ("login and logout", looks::login),
    ("sections match the commands", looks::sections),
    ("graphs show a write", looks::graphs),
    ("themes and phone layout", looks::themes),
    ("lock waiters", looks::lock),
    ("storage host and read-only user", looks::storage),
    ("large cluster", looks::large),
];

const CHANGES: &[Step] = &[
    ("actions by keyboard", actions::all),
    ("another node dies", deaths::other),
    ("the serving node dies", deaths::own),
];

/// Registers the cases.
pub fn register(registry: &mut Registry<'_, '_>) {
    registry
        .add("e2e::web::chromium_shows_cluster_state", |scratch| run(scratch, VIEWS))
        .timeout(LONG_TIMEOUT);
    registry
        .add("e2e::web::chromium_runs_actions_and_shows_failures", |scratch| run(scratch, CHANGES))
        .timeout(LONG_TIMEOUT);
}

fn run(scratch: &Path, steps: &[Step]) -> Result<()> {
    let stage = Stage::start(scratch, &testkit::suite::logs()?)?;
    steps.iter().try_for_each(|(name, step)| {
        let result = step(&stage).and_then(|()| stage.was_quiet());
        result.with_context(|| format!("{name}: {}", stage.picture_of_failure(name)))
    })
}
