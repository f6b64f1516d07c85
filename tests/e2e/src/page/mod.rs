//! The page in Chromium, against a demo of three nodes. Pictures of it are put below [`PICTURES`].

mod actions;
mod browser;
mod deaths;
mod looks;
mod stage;
mod webdriver;

use std::path::Path;

use anyhow::{Context, Result};
use interop::cases::Cases;

use self::stage::Stage;

const PICTURES: &str = "build/logs/page";

type Case = fn(&Stage) -> Result<()>;

/// Each one leaves the demo as it has found it.
const CASES: [(&str, Case); 10] = [
    ("page: a wrong login, a right one, a logout", looks::login),
    ("page: all sections say what the commands say", looks::sections),
    ("page: a write shows in the graphs", looks::graphs),
    ("page: dark, light and a phone", looks::themes),
    ("page: who waits for a lock, whose name is markup", looks::lock),
    ("page: a machine with only a target, and a user who may only look", looks::storage),
    ("page: 16 nodes, 500 services, 1000 sessions", looks::large),
    ("page: each action by the keyboard", actions::all),
    ("page: a node dies and returns", deaths::other),
    ("page: its own node dies", deaths::own),
];

pub fn all(scratch: &Path, cases: &Cases) {
    let mut stage = None;
    for (name, case) in CASES {
        cases.run(name, || {
            // After a failure the next case gets a new one.
            let used = stage.take().map_or_else(|| Stage::start(scratch, Path::new(PICTURES)), Ok)?;
            case(&used).and_then(|()| used.was_quiet()).with_context(|| used.picture_of_failure(name))?;
            stage = Some(used);
            Ok(())
        });
    }
}
