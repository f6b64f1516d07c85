//! The vendor-specific cache continuity page, which states for how long the LUN has kept every completed write.
//!
//! After a reconnect, an initiator cannot tell a lost write from one that another host has overwritten. With this page, it need not
//! fail a flush if nothing was lost. docs/migration/tgt.md has the format.

use std::fmt;
use std::time::Duration;

use base::Mono;

use crate::scsi::cdb::ParameterDataBuilder;

pub(crate) const PAGE: u8 = 0xe7;
const SIGNATURE: &[u8] = b"PLINTH";
const VERSION: u16 = 1;

/// What the engine knows about a LUN's past.
pub trait ContinuitySource: Send + Sync + fmt::Debug {
    /// Returns the time since which the LUN has kept every completed write, or [`Mono::NEVER`] if that is unknown.
    fn intact_since(&self) -> Mono;
    /// Returns the wall clock's time since 1970, at the monotonic time `now`.
    fn wall_clock(&self, now: Mono) -> Duration;
}

/// Builds the page. The LUN must not be locked, because the source may read its configuration.
pub(crate) fn page(source: &dyn ContinuitySource, now: Mono) -> Vec<u8> {
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);

    let mut b = ParameterDataBuilder::default();
    b.bytes(&[0, PAGE, 0, 0]);
    b.bytes(SIGNATURE);
    b.u16(VERSION);
    b.u64(micros(source.wall_clock(now)));
    b.u64(micros(now.since(source.intact_since())));
    b.patch_len16(2);
    b.0
}
