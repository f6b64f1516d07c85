//! The commands and results that a session exchanges with its users.

use std::time::Duration;

use block::Bufs;
use smallvec::SmallVec;

/// A command's data. The command owns the buffers until it completes, and then returns them.
#[derive(Debug, Default)]
pub enum CommandData {
    /// No data.
    #[default]
    None,
    /// Buffers that the LUN fills, in order.
    In(Bufs),
    /// Buffers that are sent to the LUN, in order.
    Out(Bufs),
}

impl CommandData {
    /// Returns the total size of the buffers in bytes.
    pub fn len(&self) -> usize {
        match self {
            CommandData::None => 0,
            CommandData::In(b) | CommandData::Out(b) => b.iter().map(|b| b.len()).sum(),
        }
    }

    /// Whether there is no data.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The buffers.
    pub fn into_bufs(self) -> Bufs {
        match self {
            CommandData::None => Bufs::new(),
            CommandData::In(b) | CommandData::Out(b) => b,
        }
    }
}

/// A command for a logical unit. It is sent with the SIMPLE attribute.
#[derive(Debug)]
pub struct Command {
    /// The 8-byte LUN field (SAM-5 4.7).
    pub lun: u64,
    /// The CDB, padded with zeroes.
    pub cdb: [u8; 16],
    /// The command's data buffers.
    pub data: CommandData,
    /// The timeout after which the session aborts the command.
    pub timeout: Duration,
}

/// SCSI status codes (SAM-5 5.3.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// GOOD.
    Good,
    /// CHECK CONDITION. The sense data gives the reason.
    CheckCondition,
    /// CONDITION MET.
    ConditionMet,
    /// BUSY.
    Busy,
    /// RESERVATION CONFLICT.
    ReservationConflict,
    /// TASK SET FULL.
    TaskSetFull,
    /// ACA ACTIVE.
    AcaActive,
    /// TASK ABORTED.
    TaskAborted,
    /// A value that SAM-5 does not define.
    Other(u8),
}

impl Status {
    /// Decodes a status byte.
    pub const fn from_code(code: u8) -> Status {
        match code {
            0x00 => Status::Good,
            0x02 => Status::CheckCondition,
            0x04 => Status::ConditionMet,
            0x08 => Status::Busy,
            0x18 => Status::ReservationConflict,
            0x28 => Status::TaskSetFull,
            0x30 => Status::AcaActive,
            0x40 => Status::TaskAborted,
            other => Status::Other(other),
        }
    }
}

/// How a command ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The LUN responded.
    Completed {
        /// The SCSI status.
        status: Status,
        /// The raw sense data (SPC-4 4.5), or empty if there was none.
        sense: SmallVec<[u8; 32]>,
        /// The number of valid bytes in the Data-In buffers, contiguous from the start.
        received: u32,
    },
    /// The session lost its connection before a response arrived. The target may still execute the command, even after the
    /// session has recovered. A login should terminate the tasks of the session that it replaces (RFC 7143 6.3.5), but not every
    /// target does so.
    ConnectionLost {
        /// Whether any part of the command was sent, so that the LUN may have executed it.
        sent: bool,
    },
    /// A LUN reset or a task abort terminated the command without a response. The LUN may have executed the command, but is no longer
    /// executing it.
    Aborted,
    /// The command timed out and was aborted. The LUN may have executed the command, but is no longer executing it.
    TimedOut,
}

/// A completed command.
#[derive(Debug)]
pub struct CompletedCommand {
    /// The command's outcome.
    pub outcome: CommandOutcome,
    /// The buffers that were submitted with the command.
    pub bufs: Bufs,
}

impl CompletedCommand {
    /// Returns a contiguous copy of the received data. It is meant for parameter data, which is short.
    pub fn received(&self) -> Vec<u8> {
        let CommandOutcome::Completed { received, .. } = self.outcome else { return Vec::new() };
        let mut data = self.bufs.iter().map(|b| &b[..]).collect::<Vec<_>>().concat();
        data.truncate(received as usize);
        data
    }
}
