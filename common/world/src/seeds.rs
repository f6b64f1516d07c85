//! Runs a test with many seeds. `SEED=7 cargo test ...` runs only that seed, and `SEEDS=10000` runs that many.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Returns a test's seeds: the first `usual` ones, unless the environment overrides that.
pub fn seeds(usual: u64) -> Range<u64> {
    match variable("SEED") {
        Some(seed) => seed..seed + 1,
        None => variable("FIRST_SEED").unwrap_or(0)..variable("SEEDS").unwrap_or(usual),
    }
}

/// Prints the seed if the test panics.
struct SeedGuard(u64);

impl Drop for SeedGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed with SEED={}", self.0);
        }
    }
}

/// Runs a simulation for each of the [`seeds`].
pub fn each_seed(usual: u64, run: impl FnMut(u64)) {
    each_seed_and(usual, &[], run);
}

/// Like `each_seed`, but a default run also includes `more`: seeds that once exposed a bug.
pub fn each_seed_and(usual: u64, more: &[u64], mut run: impl FnMut(u64)) {
    let selected = seeds(usual);
    let more = if selected == (0..usual) { more } else { &[] };
    for seed in selected.chain(more.iter().copied()) {
        let _named = SeedGuard(seed);
        run(seed);
    }
}

/// Runs a simulation and catches its panic.
///
/// # Errors
/// Returns the panic's message.
pub fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        text.unwrap_or_else(|| "panic without a message".to_owned())
    })
}
