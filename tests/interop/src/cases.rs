//! Named cases; the last line is the tally that `cargo test-all` reads.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use anyhow::{Result, anyhow};
use testkit::interrupt;

/// A run of cases.
pub struct Cases {
    wanted: Vec<String>,
    passed: AtomicU32,
    failed: AtomicU32,
}

impl Cases {
    /// Only cases whose name contains one of `wanted` are run, all if it is empty.
    pub fn new(wanted: &[String]) -> Self {
        Self { wanted: wanted.to_vec(), passed: AtomicU32::new(0), failed: AtomicU32::new(0) }
    }

    /// Whether the case of that name is to be run.
    pub fn wants(&self, name: &str) -> bool {
        self.wanted.is_empty() || self.wanted.iter().any(|w| name.contains(w.as_str()))
    }

    /// Runs a case and says how it went. Cases that run at a time come from several threads.
    pub fn run(&self, name: &str, case: impl FnOnce() -> Result<()>) {
        if !self.wants(name) || interrupt::asked() {
            return;
        }
        let began = Instant::now();
        let result = catch_unwind(AssertUnwindSafe(case)).unwrap_or_else(|_| Err(anyhow!("it panicked")));
        let took = began.elapsed().as_secs_f32();
        match result {
            Ok(()) => {
                self.passed.fetch_add(1, Ordering::Relaxed);
                println!("ok     {name} ({took:.1} s)");
            }
            Err(error) => {
                self.failed.fetch_add(1, Ordering::Relaxed);
                println!("FAILED {name} ({took:.1} s): {error:#}{}", origin(&error));
            }
        }
    }

    /// Prints the tally; true if something ran and nothing failed.
    pub fn finish(self) -> bool {
        let (passed, failed) = (self.passed.into_inner(), self.failed.into_inner());
        if passed + failed == 0 {
            println!("no case has a name with any of {:?} in it", self.wanted);
        }
        println!("tally: {passed} passed, {failed} failed");
        failed == 0 && passed > 0 && !interrupt::asked()
    }
}

/// With `RUST_BACKTRACE=1`, the lines of ours that an error came through: one of the system alone does not say which call had it.
fn origin(error: &anyhow::Error) -> String {
    let frames = error.backtrace().to_string();
    let places = frames.lines().filter_map(|line| line.trim_start().strip_prefix("at ./"));
    places
        .filter(|place| place.starts_with("tests/"))
        .take(4)
        .fold(String::new(), |all, place| all + "\n       at " + place)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_and_panics_are_failures() {
        let cases = Cases::new(&[]);
        cases.run("good", || Ok(()));
        cases.run("bad", || Err(anyhow!("no")));
        cases.run("panics", || panic!("on purpose"));
        assert_eq!((cases.passed.load(Ordering::Relaxed), cases.failed.load(Ordering::Relaxed)), (1, 2));
        assert!(!cases.finish());
    }

    #[test]
    fn a_run_of_nothing_is_no_success() {
        let cases = Cases::new(&["no such".to_owned()]);
        cases.run("good", || Ok(()));
        assert!(!cases.finish());
    }
}
