//! The settings of a disk's checksums.
use serde::{Deserialize, Serialize};

/// What a disk holds. It only ever changes to a later variant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskContents {
    /// Anything.
    #[default]
    Opaque,
    /// A pool, whose free space may differ between the nodes.
    Pool,
    /// A pool that reserves space for the checksums.
    PoolWithChecksums,
}

/// Whether a disk has checksums. Of two nodes' settings, the greater one wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Settings {
    /// Increases with each change.
    pub serial: u64,
    /// Whether checksums are on.
    pub enabled: bool,
    /// The time between scrubs, or 0 if they are not scheduled.
    pub scrub_every_seconds: u64,
    /// What the disk holds.
    #[serde(default)]
    pub contents: DiskContents,
}

impl Default for Settings {
    /// The settings of a new pool.
    fn default() -> Settings {
        Settings {
            serial: 0,
            enabled: true,
            scrub_every_seconds: 30 * 86_400,
            contents: DiskContents::Opaque,
        }
    }
}

impl Settings {
    /// The newer of two settings.
    #[must_use]
    pub fn merged(self, other: Settings) -> Settings {
        Settings { contents: self.contents.max(other.contents), ..self.max(other) }
    }

    /// The settings after a command at the Unix time `now`.
    #[must_use]
    pub fn changed(self, enabled: bool, scrub_every_seconds: Option<u64>, now: u64) -> Settings {
        Settings {
            serial: self.serial.saturating_add(1).max(now),
            enabled,
            scrub_every_seconds: scrub_every_seconds.unwrap_or(self.scrub_every_seconds),
            ..self
        }
    }
}
