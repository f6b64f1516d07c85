//! SIGTERM and SIGINT end a run as a failure does: what waits gives up, and what was made is put away.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

/// When it was asked to end.
static ASKED: OnceLock<Instant> = OnceLock::new();
/// What a command still has to come to its own end.
const GRACE: Duration = Duration::from_secs(2);

/// From now on these signals are noticed. The second one ends the program at once.
pub fn catch() -> Result<()> {
    let mut signals = Signals::new([SIGTERM, SIGINT])?;
    let notice = move || {
        for _ in signals.forever() {
            if ASKED.set(Instant::now()).is_err() {
                std::process::exit(1);
            }
            eprintln!("asked to end: cleaning up");
        }
    };
    std::thread::Builder::new().name("signals".into()).spawn(notice).context("no thread for signals")?;
    Ok(())
}

/// Whether the run is to end.
pub fn asked() -> bool {
    ASKED.get().is_some()
}

/// The wait for a command, which the signal cuts short if it had begun before. What begins later cleans up, and is left alone.
pub(crate) struct Wait(bool);

impl Wait {
    pub(crate) fn begin() -> Self {
        Self(!asked())
    }

    /// Whether the command had its moment to come to an end.
    pub(crate) fn is_over(&self) -> bool {
        self.0 && ASKED.get().is_some_and(|at| at.elapsed() > GRACE)
    }
}
