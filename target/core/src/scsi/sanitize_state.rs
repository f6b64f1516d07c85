//! The state of an operation on the whole LUN: SANITIZE or FORMAT UNIT (SBC-3 4.11, 4.32).

use serde::{Deserialize, Serialize};

use crate::scsi::sense::{Asc, Sense, SenseKey};

/// The kind of whole-LUN operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SanitizeKind {
    Sanitize,
    Format,
}

/// The state of a whole-LUN operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SanitizeState {
    #[default]
    Idle,
    /// Waiting to confirm that the initiator is running. If that fails, the state reverts to `before`.
    Starting { kind: SanitizeKind, before: Option<InterruptedSanitize> },
    /// In progress. `fraction` is the progress in 65536ths.
    Running { kind: SanitizeKind, fraction: u16, may_exit: bool },
    /// The operation failed. Some data may remain, so reads are refused until the operation is repeated.
    Failed { kind: SanitizeKind, may_exit: bool },
}

/// The persisted form of an unfinished operation, in case the daemon stops before the operation completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct InterruptedSanitize {
    kind: SanitizeKind,
    may_exit: bool,
}

impl From<InterruptedSanitize> for SanitizeState {
    fn from(i: InterruptedSanitize) -> Self {
        SanitizeState::Failed { kind: i.kind, may_exit: i.may_exit }
    }
}

impl SanitizeState {
    /// The part of the state that must survive a restart.
    pub(crate) fn interrupted(self) -> Option<InterruptedSanitize> {
        match self {
            SanitizeState::Idle => None,
            SanitizeState::Starting { before, .. } => before,
            SanitizeState::Running { kind, may_exit, .. } | SanitizeState::Failed { kind, may_exit } => {
                Some(InterruptedSanitize { kind, may_exit })
            }
        }
    }

    /// The error for commands that need the medium, if any.
    pub(crate) fn refusal(self) -> Result<(), Sense> {
        match self {
            SanitizeState::Idle => Ok(()),
            SanitizeState::Starting { kind, .. } => {
                SanitizeState::Running { kind, fraction: 0, may_exit: false }.refusal()
            }
            SanitizeState::Running { kind, fraction, .. } => {
                let asc = match kind {
                    SanitizeKind::Sanitize => Asc::NOT_READY_SANITIZE,
                    SanitizeKind::Format => Asc::NOT_READY_FORMAT,
                };
                Err(Sense::new(SenseKey::NotReady, asc).progress(fraction))
            }
            SanitizeState::Failed { kind: SanitizeKind::Sanitize, .. } => {
                Err(Sense::new(SenseKey::MediumError, Asc::SANITIZE_FAILED))
            }
            SanitizeState::Failed { kind: SanitizeKind::Format, .. } => {
                Err(Sense::new(SenseKey::MediumError, Asc::FORMAT_CORRUPTED))
            }
        }
    }
}
