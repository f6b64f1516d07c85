//! Classifies a command's outcome, to decide what happens to its request.

use block::{IoError, IoErrorKind};
use initiator_scsi::{Key, Outcome, Sense, Status};

use super::job::Means;
use crate::Access;

/// What a command's outcome means for its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The command succeeded.
    Done,
    /// The session was lost. If the command was sent, it may have been executed, or may still be.
    Lost { sent: bool },
    /// A reset, or an abort of all tasks, terminated the command.
    Ended,
    /// Another host has reset the LUN or aborted its commands. No part of this command is still running.
    Cleared,
    /// The command timed out and has been terminated.
    TimedOut,
    /// The LUN is busy or not ready yet. Retry after a delay.
    PutOff,
    /// The LUN's queue is full.
    Full,
    /// A unit attention prevented the command. Retry immediately.
    Attention(u16),
    /// The path's access state currently allows no media access.
    Access(Access),
    /// A reservation excludes this path, but may admit another one.
    Reserved(IoError),
    /// On this path, the LUN has no medium, or is offline or write-protected. For example, the target node may have just started
    /// and not have its replicated device yet. Another path may work.
    Absent(IoError),
    /// The LUN no longer exists on this path.
    NoUnit,
    /// An earlier, acknowledged write has failed (a deferred error). This command was not executed.
    Deferred,
    /// The command was aborted for a reason that may be transient.
    Aborted,
    /// The LUN does not support the command or its parameters. The value is the additional sense code.
    Unknown(u16),
    /// The medium or the hardware failed.
    Broken(IoError),
    /// A permanent error, so a retry is pointless.
    Refused(IoError),
}

/// Classifies the outcome of a command for `piece` bytes at `offset`.
pub(super) fn judge(outcome: &Outcome, means: Means, offset: u64, piece: u64, block: u32) -> Verdict {
    match outcome {
        Outcome::Lost { sent } => Verdict::Lost { sent: *sent },
        Outcome::Aborted => Verdict::Ended,
        Outcome::TimedOut => Verdict::TimedOut,
        Outcome::Answered { status, sense, received } => match status {
            Status::Good | Status::ConditionMet => whole(means, piece, *received),
            Status::CheckCondition => {
                let sense = Sense::parse(sense);
                match sense.key {
                    Key::RecoveredError | Key::NoSense | Key::Completed if !sense.deferred => {
                        whole(means, piece, *received)
                    }
                    _ => explain(&sense, means, offset, piece, block),
                }
            }
            Status::Busy | Status::AcaActive => Verdict::PutOff,
            Status::TaskSetFull => Verdict::Full,
            Status::ReservationConflict => {
                Verdict::Reserved(IoError::at(IoErrorKind::ReservationConflict, offset))
            }
            Status::TaskAborted => Verdict::Cleared,
            Status::Other(_) => Verdict::Aborted,
        },
    }
}

/// Treats a short read as aborted.
fn whole(means: Means, piece: u64, received: u32) -> Verdict {
    if means == Means::Read && u64::from(received) < piece { Verdict::Aborted } else { Verdict::Done }
}

fn explain(sense: &Sense, means: Means, offset: u64, piece: u64, block: u32) -> Verdict {
    // INFORMATION is the first block that failed. A value outside the command's range is ignored.
    let failed = sense.information.and_then(|lba| lba.checked_mul(u64::from(block)));
    let place =
        failed.filter(|at| (offset..offset.saturating_add(piece.max(1))).contains(at)).unwrap_or(offset);
    let at = |kind| if means == Means::Sync { IoError::new(kind) } else { IoError::at(kind, place) };
    if sense.deferred && !matches!(sense.key, Key::NoSense | Key::RecoveredError) {
        return Verdict::Deferred;
    }
    match (sense.key, sense.asc) {
        (Key::UnitAttention, asc) => Verdict::Attention(asc),
        (Key::NotReady, 0x040a) => Verdict::Access(Access::Transitioning),
        (Key::NotReady, 0x040b) => Verdict::Access(Access::Standby),
        (Key::NotReady, 0x040c) => Verdict::Access(Access::Unavailable),
        // The LUN is becoming ready, or a format, rebuild, self-test or sanitize operation is in progress (SPC-4 annex F).
        (Key::NotReady, 0x0400 | 0x0401 | 0x0404..=0x0409 | 0x040d..=0x0411 | 0x0414 | 0x041a | 0x041b) => {
            Verdict::PutOff
        }
        (Key::NotReady, _) => Verdict::Absent(at(IoErrorKind::Other)),
        // The LUN has already retried internally.
        (Key::MediumError | Key::BlankCheck, _) if means != Means::Sync => {
            Verdict::Refused(at(IoErrorKind::Medium))
        }
        (Key::MediumError | Key::BlankCheck | Key::HardwareError, _) => {
            Verdict::Broken(at(IoErrorKind::Medium))
        }
        (Key::IllegalRequest, 0x2100) => Verdict::Refused(at(IoErrorKind::OutOfRange)),
        (Key::IllegalRequest, 0x2500) => Verdict::NoUnit,
        (Key::IllegalRequest, asc) => Verdict::Unknown(asc),
        (Key::DataProtect, 0x2707) | (Key::VolumeOverflow, _) => Verdict::Refused(at(IoErrorKind::NoSpace)),
        (Key::DataProtect, _) => Verdict::Absent(at(IoErrorKind::ReadOnly)),
        _ => Verdict::Aborted,
    }
}
