//! The settings of a disk's checksums.

use serde::{Deserialize, Serialize};

/// Whether a disk has checksums. Of two nodes' settings, the greater one wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Settings {
    /// Increases with each change.
    pub serial: u64,
    /// Whether checksums are on.
    pub enabled: bool,
    /// The time between scrubs, or 0 if they are not scheduled.
    pub scrub_every_seconds: u64,
}

impl Default for Settings {
    /// The settings of a new pool.
    fn default() -> Settings {
        Settings { serial: 0, enabled: true, scrub_every_seconds: 30 * 86_400 }
    }
}

impl Settings {
    /// The settings after a command at the Unix time `now`.
    #[must_use]
    pub fn changed(self, enabled: bool, scrub_every_seconds: Option<u64>, now: u64) -> Settings {
        Settings {
            serial: self.serial.saturating_add(1).max(now),
            enabled,
            scrub_every_seconds: scrub_every_seconds.unwrap_or(self.scrub_every_seconds),
        }
    }
}
