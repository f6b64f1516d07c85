//! What a busy machine takes from the nodes. The times that a node promises are those of one that may run when it has to; how
//! long it stood ready without a processor is counted by the kernel, and added.

use std::time::Duration;

use anyhow::{Context, Result};

/// How long the threads of a process stood ready and did not run, all together.
pub fn stood(pid: u32) -> Result<Duration> {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).context("the daemon is gone")?;
    let mut all = Duration::ZERO;
    for task in tasks {
        // A thread that ended meanwhile takes its time with it.
        let Ok(text) = std::fs::read_to_string(task?.path().join("schedstat")) else { continue };
        all += waited(&text).with_context(|| format!("schedstat of a thread: {text:?}"))?;
    }
    Ok(all)
}

/// `time on the processor, time ready without one, time slices`, the first two in nanoseconds.
fn waited(schedstat: &str) -> Option<Duration> {
    schedstat.split_whitespace().nth(1)?.parse().ok().map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_without_a_processor_is_read() {
        assert_eq!(waited("14310293 2500000 2\n"), Some(Duration::from_micros(2500)));
        assert_eq!(waited(""), None);
        assert!(stood(std::process::id()).is_ok());
    }
}
