//! Runs a test with many seeds. `SEED=7 cargo test ...` runs only that seed, and `SEEDS=10000` runs that many.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Returns a test's seeds: `0..default_count`, unless the environment overrides that range.
pub fn seeds(default_count: u64) -> Range<u64> {
    match env_number("SEED") {
        Some(seed) => seed..seed + 1,
        None => env_number("FIRST_SEED").unwrap_or(0)..env_number("SEEDS").unwrap_or(default_count),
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
pub fn each_seed(default_count: u64, run: impl FnMut(u64)) {
    each_seed_and(default_count, &[], run);
}

/// Like `each_seed`, but a default run also includes `regression_seeds`, which once exposed bugs.
pub fn each_seed_and(default_count: u64, regression_seeds: &[u64], mut run: impl FnMut(u64)) {
    let selected = seeds(default_count);
    let regression_seeds = if selected == (0..default_count) { regression_seeds } else { &[] };
    for seed in selected.chain(regression_seeds.iter().copied()) {
        let _guard = SeedGuard(seed);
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
