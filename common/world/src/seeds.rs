//! One test, many seeds. `SEED=7 cargo test ...` runs that seed alone, `SEEDS=10000` so many.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// The seeds of a test: `usual` many, unless the environment says otherwise.
pub fn seeds(usual: u64) -> Range<u64> {
    match variable("SEED") {
        Some(seed) => seed..seed + 1,
        None => variable("FIRST_SEED").unwrap_or(0)..variable("SEEDS").unwrap_or(usual),
    }
}

/// Says which seed it was that panicked.
struct Named(u64);

impl Drop for Named {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed with SEED={}", self.0);
        }
    }
}

/// Runs a world of each of the [`seeds`].
pub fn each_seed(usual: u64, run: impl FnMut(u64)) {
    each_seed_and(usual, &[], run);
}

/// The same, with `more` beside the usual ones: seeds that showed a fault once.
pub fn each_seed_and(usual: u64, more: &[u64], mut run: impl FnMut(u64)) {
    let asked = seeds(usual);
    let more = if asked == (0..usual) { more } else { &[] };
    for seed in asked.chain(more.iter().copied()) {
        let _named = Named(seed);
        run(seed);
    }
}

/// What a world gives, or what it said when it panicked.
///
/// # Errors
/// The words of the panic.
pub fn caught<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        text.unwrap_or_else(|| "a panic without words".to_owned())
    })
}
