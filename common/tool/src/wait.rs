//! `--wait` and `--timeout`, for commands that show a state which changes in the background.

use std::time::{Duration, Instant};

use crate::{POLL_INTERVAL, Progress};

// A doc comment would replace the help text of the commands that include these options.
#[allow(missing_docs)]
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct WaitOptions {
    /// First wait until there is no problem and nothing is pending
    #[arg(long)]
    wait: bool,
    /// With --wait: fail after this time; 0 waits without a limit
    #[arg(long, value_name = "SECONDS", default_value_t = 120, requires = "wait")]
    timeout: u32,
}

/// The state was not reached in time.
#[derive(Debug, thiserror::Error)]
#[error("timed out after {seconds} s: {obstacle}")]
pub struct WaitTimeout {
    seconds: u32,
    obstacle: String,
}

impl WaitOptions {
    /// Repeats `observe` for as long as `obstacle` finds something to wait for, and returns the last
    /// observation. Without `--wait`, it returns the first one.
    pub fn poll<T>(
        self,
        mut observe: impl FnMut() -> T,
        obstacle: impl Fn(&T) -> Option<String>,
    ) -> (T, Option<WaitTimeout>) {
        if !self.wait {
            return (observe(), None);
        }

        let deadline = Instant::now() + Duration::from_secs(self.timeout.into());
        let progress = Progress::waiting();

        let outcome = loop {
            let state = observe();
            let Some(obstacle) = obstacle(&state) else { break (state, None) };
            let obstacle = base::text::escape_unprintable(&obstacle).to_string();

            if self.timeout != 0 && Instant::now() >= deadline {
                break (state, Some(WaitTimeout { seconds: self.timeout, obstacle }));
            }

            progress.set_message(obstacle);
            std::thread::sleep(POLL_INTERVAL);
        };

        progress.done();
        outcome
    }
}
