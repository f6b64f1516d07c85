//! The version that orders all changes of a state.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Orders the changes of one state. Its text form, also in JSON, is `ERA.SERIAL`.
///
/// A derived copy must follow the state's content, whatever version the copy has: a host that joins a cluster takes over a state
/// with unrelated versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Version {
    /// Increases when the nodes start from a stored state, so that the versions of lost changes are not used again.
    pub era: u64,
    /// Increases with each change.
    pub serial: u64,
}

impl Version {
    pub(crate) fn next(self) -> Version {
        Version { serial: self.serial.saturating_add(1), ..self }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.era, self.serial)
    }
}

/// A text is not a [`Version`].
#[derive(Debug, thiserror::Error)]
#[error("invalid version: expected two numbers, such as 3.41")]
pub struct InvalidVersion;

impl FromStr for Version {
    type Err = InvalidVersion;

    fn from_str(text: &str) -> Result<Version, InvalidVersion> {
        let (era, serial) = text.split_once('.').ok_or(InvalidVersion)?;
        let number = |text: &str| text.parse().map_err(|_| InvalidVersion);
        Ok(Version { era: number(era)?, serial: number(serial)? })
    }
}

impl TryFrom<String> for Version {
    type Error = InvalidVersion;

    fn try_from(text: String) -> Result<Version, InvalidVersion> {
        text.parse()
    }
}

impl From<Version> for String {
    fn from(version: Version) -> String {
        version.to_string()
    }
}
