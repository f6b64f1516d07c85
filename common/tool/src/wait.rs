//! Waits until a change has taken effect, for procedures and for the `--wait` option.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use crate::{POLL_INTERVAL, Progress};

/// Repeats `check` until it returns a value or an error. Returns `None` once `limit` has passed, but checks at least once.
pub fn wait_for<T, E>(
    limit: Option<Duration>,
    mut check: impl FnMut() -> Result<Option<T>, E>,
) -> Result<Option<T>, E> {
    let started = Instant::now();

    loop {
        let value = check()?;
        if value.is_some() || limit.is_some_and(|limit| started.elapsed() >= limit) {
            return Ok(value);
        }

        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Like [`wait_for`], for a condition. Returns whether it was met in time.
pub fn wait_until<E>(
    limit: Option<Duration>,
    mut is_met: impl FnMut() -> Result<bool, E>,
) -> Result<bool, E> {
    Ok(wait_for(limit, || Ok(is_met()?.then_some(())))?.is_some())
}

/// Repeats `attempt` until it succeeds. Returns its last error once `limit` has passed.
pub fn retry<T, E>(limit: Option<Duration>, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let mut last = None;
    let Ok(_) = wait_until::<Infallible>(limit, || Ok(last.insert(attempt()).is_ok()));

    last.unwrap_or_else(attempt)
}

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

        let limit = (self.timeout != 0).then(|| Duration::from_secs(self.timeout.into()));
        let progress = Progress::waiting();

        let outcome = retry(limit, || {
            let state = observe();
            let Some(obstacle) = obstacle(&state) else { return Ok(state) };
            let obstacle = base::text::escape_unprintable(&obstacle).to_string();

            progress.set_message(obstacle.clone());
            Err((state, obstacle))
        });
        progress.done();

        match outcome {
            Ok(state) => (state, None),
            Err((state, obstacle)) => (state, Some(WaitTimeout { seconds: self.timeout, obstacle })),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_ends_at_a_value_an_error_or_the_limit() {
        let mut values = [Ok(None), Ok(Some(7)), Ok(None), Err("failed"), Ok(None)].into_iter();
        let mut check = || values.next().unwrap();

        assert_eq!(wait_for(None, &mut check), Ok(Some(7)));
        assert_eq!(wait_for(None, &mut check), Err("failed"));
        assert_eq!(wait_for(Some(Duration::ZERO), &mut check), Ok(None));
    }

    #[test]
    fn retry_returns_the_first_success_or_the_last_error() {
        let mut results = [Err(1), Ok(2), Err(3)].into_iter();
        let mut attempt = || results.next().unwrap();

        assert_eq!(retry(None, &mut attempt), Ok(2));
        assert_eq!(retry(Some(Duration::ZERO), &mut attempt), Err(3));
    }
}
