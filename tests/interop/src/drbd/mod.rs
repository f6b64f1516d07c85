//! Compares Plinth's DRBD tools with the stock ones. Each must read what the other writes, and both must print the same for the
//! same file.

mod configuration;
mod metadata;
mod said;

use testkit::suite::Suite;

use crate::round::Round;

/// Registers the cases.
pub fn register(suite: &mut Suite<'_>) {
    let mut round = Round::new(suite, "drbd", &[("drbd-utils", "drbdmeta"), ("xz-utils", "xz")]);
    configuration::register(&mut round);
    metadata::register(&mut round);
    said::register(&mut round);
}
