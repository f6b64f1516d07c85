//! The role of a site in a mirror, which is both stored and sent to the other site.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{ErrorKind, PoolResult};

/// What one site does in a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MirrorRole {
    /// It sends its volumes.
    Source,
    /// It is the former source, and fetches the changes of the promoted copy.
    FailingBack,
    /// It receives the volumes.
    Destination,
    /// It is the former destination, and its hosts may write.
    Promoted,
    /// It was promoted, accepts no more writes, and sends its final copy.
    HandingBack,
}

impl MirrorRole {
    /// Whether the other site's data replaces this site's.
    pub fn is_receiving(self) -> bool {
        matches!(self, MirrorRole::Destination | MirrorRole::FailingBack | MirrorRole::HandingBack)
    }

    /// Fails unless the other site may fetch this site's data.
    pub fn check_sending(self) -> PoolResult {
        if matches!(self, MirrorRole::Destination | MirrorRole::FailingBack) {
            return Err(ErrorKind::Refused.error(
                "the other site's copy is not promoted, so there is nothing to fail back; see `plinth mirror promote`",
            ));
        }
        Ok(())
    }
}

impl fmt::Display for MirrorRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            MirrorRole::Source => "source",
            MirrorRole::FailingBack => "failing back",
            MirrorRole::Destination => "destination",
            MirrorRole::Promoted => "promoted",
            MirrorRole::HandingBack => "handing back",
        })
    }
}
