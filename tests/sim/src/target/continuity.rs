//! The source of a simulated LUN's cache continuity page.

use std::time::Duration;

use base::Mono;
use target_core::scsi;

#[derive(Debug)]
pub(super) struct IntactSince(pub Mono);

impl scsi::ContinuitySource for IntactSince {
    fn intact_since(&self) -> Mono {
        self.0
    }

    fn wall_clock(&self, now: Mono) -> Duration {
        now.since(Mono::ZERO)
    }
}
