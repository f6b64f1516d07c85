//! Classifies a command's outcome, to decide what happens to its request.

use block::{IoError, IoErrorKind};

use super::command_kind::CommandKind;
use crate::disk::PathAccessState;
use crate::scsi::{CommandOutcome, Sense, SenseKey, Status};

/// What a command's outcome means for its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disposition {
    /// The command succeeded.
    Done,
    /// The session was lost. If the command was sent, it may have been executed, or may be executed later.
    SessionLost { sent: bool },
    /// A reset, or an abort of all tasks, terminated the command.
    Terminated,
    /// Another host has reset the LUN or aborted its commands. No part of this command is still running.
    Cleared,
    /// The command timed out and has been terminated.
    TimedOut,
    /// The LUN is busy or not ready yet. Retry after a delay.
    RetryLater,
    /// The LUN's queue is full.
    TaskSetFull,
    /// The LUN reported a unit attention with this additional sense code instead of executing the command. Retry immediately.
    Attention(u16),
    /// The path's access state currently allows no media access.
    Access(PathAccessState),
    /// A reservation excludes this path, but may admit another one.
    Reserved(IoError),
    /// On this path, the LUN has no medium, or is offline or write-protected. For example, the target node may have just started, and
    /// its replicated device may not be available yet. Another path may work.
    Unavailable(IoError),
    /// The LUN no longer exists on this path.
    LunGone,
    /// An earlier, acknowledged write has failed (a deferred error). This command was not executed.
    Deferred,
    /// The command was aborted for a reason that may be transient.
    Aborted,
    /// The LUN does not support the command or its parameters. The value is the additional sense code.
    Unsupported(u16),
    /// The medium or the hardware failed.
    HardwareFailure(IoError),
    /// A permanent error, so a retry is pointless.
    Refused(IoError),
}

/// Classifies the outcome of a command for `chunk_bytes` bytes at `offset`.
pub(super) fn evaluate_outcome(
    outcome: &CommandOutcome,
    command_kind: CommandKind,
    offset: u64,
    chunk_bytes: u64,
    block: u32,
) -> Disposition {
    match outcome {
        CommandOutcome::ConnectionLost { sent } => Disposition::SessionLost { sent: *sent },
        CommandOutcome::Aborted => Disposition::Terminated,
        CommandOutcome::TimedOut => Disposition::TimedOut,
        CommandOutcome::Completed { status, sense, received } => match status {
            Status::Good | Status::ConditionMet => {
                check_transfer_length(command_kind, chunk_bytes, *received)
            }
            Status::CheckCondition => {
                let sense = Sense::parse(sense);
                match sense.key {
                    SenseKey::RecoveredError | SenseKey::NoSense | SenseKey::Completed if !sense.deferred => {
                        check_transfer_length(command_kind, chunk_bytes, *received)
                    }
                    _ => classify_sense(&sense, command_kind, offset, chunk_bytes, block),
                }
            }
            Status::Busy | Status::AcaActive => Disposition::RetryLater,
            Status::TaskSetFull => Disposition::TaskSetFull,
            Status::ReservationConflict => {
                Disposition::Reserved(IoError::at(IoErrorKind::ReservationConflict, offset))
            }
            Status::TaskAborted => Disposition::Cleared,
            Status::Other(_) => Disposition::Aborted,
        },
    }
}

/// Treats a short read as aborted.
fn check_transfer_length(command_kind: CommandKind, chunk_bytes: u64, received: u32) -> Disposition {
    if command_kind == CommandKind::Read && u64::from(received) < chunk_bytes {
        Disposition::Aborted
    } else {
        Disposition::Done
    }
}

fn classify_sense(
    sense: &Sense,
    command_kind: CommandKind,
    offset: u64,
    chunk_bytes: u64,
    block: u32,
) -> Disposition {
    // INFORMATION is the first block that failed. A value outside the command's range is ignored.
    let failed = sense.information.and_then(|lba| lba.checked_mul(u64::from(block)));
    let error_offset = failed
        .filter(|at| (offset..offset.saturating_add(chunk_bytes.max(1))).contains(at))
        .unwrap_or(offset);
    let at = |kind| {
        if command_kind == CommandKind::Sync { IoError::new(kind) } else { IoError::at(kind, error_offset) }
    };

    if sense.deferred && !matches!(sense.key, SenseKey::NoSense | SenseKey::RecoveredError) {
        return Disposition::Deferred;
    }

    match (sense.key, sense.asc) {
        (SenseKey::UnitAttention, asc) => Disposition::Attention(asc),
        (SenseKey::NotReady, 0x040a) => Disposition::Access(PathAccessState::Transitioning),
        (SenseKey::NotReady, 0x040b) => Disposition::Access(PathAccessState::Standby),
        (SenseKey::NotReady, 0x040c) => Disposition::Access(PathAccessState::Unavailable),
        // The LUN is becoming ready, or a format, rebuild, self-test or sanitize operation is in progress (SPC-4 annex F).
        (
            SenseKey::NotReady,
            0x0400 | 0x0401 | 0x0404..=0x0409 | 0x040d..=0x0411 | 0x0414 | 0x041a | 0x041b,
        ) => Disposition::RetryLater,
        (SenseKey::NotReady, _) => Disposition::Unavailable(at(IoErrorKind::Other)),
        // The LUN has already retried internally.
        (SenseKey::MediumError | SenseKey::BlankCheck, _) if command_kind != CommandKind::Sync => {
            Disposition::Refused(at(IoErrorKind::Medium))
        }
        (SenseKey::MediumError | SenseKey::BlankCheck | SenseKey::HardwareError, _) => {
            Disposition::HardwareFailure(at(IoErrorKind::Medium))
        }
        (SenseKey::IllegalRequest, 0x2100) => Disposition::Refused(at(IoErrorKind::OutOfRange)),
        (SenseKey::IllegalRequest, 0x2500) => Disposition::LunGone,
        (SenseKey::IllegalRequest, asc) => Disposition::Unsupported(asc),
        (SenseKey::DataProtect, 0x2707) | (SenseKey::VolumeOverflow, _) => {
            Disposition::Refused(at(IoErrorKind::NoSpace))
        }
        (SenseKey::DataProtect, _) => Disposition::Unavailable(at(IoErrorKind::ReadOnly)),
        _ => Disposition::Aborted,
    }
}
