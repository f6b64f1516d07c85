//! What the end of a command means for the request behind it.

use block::{IoError, IoErrorKind};
use initiator_scsi::{Key, Outcome, Sense, Status};

use super::job::Means;
use crate::Access;

/// See the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It was done.
    Done,
    /// The session was lost; it may have been done where it was sent, or may still be.
    Lost { sent: bool },
    /// A reset, or an abort of all tasks, ended it.
    Ended,
    /// Another host has reset the unit or ended its commands; nothing of this one runs any more.
    Cleared,
    /// It took too long and is over.
    TimedOut,
    /// The unit has no time or is not ready yet: the same again after a pause.
    PutOff,
    /// The unit's queue is full.
    Full,
    /// It was not done because something happened to the unit (a unit attention): at once again.
    Attention(u16),
    /// The path does not lead to the medium at the moment.
    Access(Access),
    /// A reservation keeps this path from it; another one may be let in.
    Reserved(IoError),
    /// The unit has no medium on this path, is offline or write-protected there: a node that has just started and is to get its replicated
    /// device, say. Another path may lead to it.
    Absent(IoError),
    /// There is no such unit on this path any more.
    NoUnit,
    /// An earlier write that was answered failed (a deferred error); this command was not done.
    Deferred,
    /// It was given up on the way, for a reason that may not be there next time.
    Aborted,
    /// The unit does not know the command, or not like this; with the additional sense code.
    Unknown(u16),
    /// The medium or the hardware failed.
    Broken(IoError),
    /// Nothing would be different next time.
    Refused(IoError),
}

/// Judges the end of a command that does `piece` bytes at `offset`.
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

/// A read that came short is none.
fn whole(means: Means, piece: u64, received: u32) -> Verdict {
    if means == Means::Read && u64::from(received) < piece { Verdict::Aborted } else { Verdict::Done }
}

fn explain(sense: &Sense, means: Means, offset: u64, piece: u64, block: u32) -> Verdict {
    // INFORMATION is the first block that failed; a unit that says anything else is not believed.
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
        // In progress of becoming ready, of a format, a rebuild, a self-test, a sanitize operation: SPC-4 annex F.
        (Key::NotReady, 0x0400 | 0x0401 | 0x0404..=0x0409 | 0x040d..=0x0411 | 0x0414 | 0x041a | 0x041b) => {
            Verdict::PutOff
        }
        (Key::NotReady, _) => Verdict::Absent(at(IoErrorKind::Other)),
        // The unit has tried it often enough by itself.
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
