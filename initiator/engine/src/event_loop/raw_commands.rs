//! Raw SCSI commands for managing LUNs. They bypass the disk, and are limited in number and size.

use std::sync::mpsc::SyncSender;
use std::time::Duration;

use initiator_core::scsi::{Command, CommandData, CommandOutcome, CompletedCommand, Sense, SenseKey, Status};

use super::{CommandOwner, InitiatorEngine, with_disk};
use crate::api::{InitiatorError, InitiatorErrorKind, Sid};

/// The maximum amount of data that a command sends or receives.
pub(crate) const BYTES_MAX: usize = 64 * 1024;
/// The maximum timeout of a command.
pub(crate) const COMMAND_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// The maximum number of concurrent raw commands.
const COMMANDS_MAX: usize = 64;
/// The ADDITIONAL SENSE CODE for a power-on or reset (SPC-4 annex F).
const ASC_RESET: u8 = 0x29;

/// A raw SCSI command for a session's LUN.
#[derive(Clone, Debug)]
pub struct RawCommand {
    /// The CDB, padded with zeroes.
    pub cdb: [u8; 16],
    /// The data to send. If it is empty, the command may receive data.
    pub out: Vec<u8>,
    /// The size of the receive buffer in bytes.
    pub data_in_len: usize,
    /// The timeout, which is capped at one minute.
    pub limit: Duration,
}

/// A LUN's response to a raw command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawResponse {
    /// The SCSI status.
    pub status: Status,
    /// The parsed sense data, if any.
    pub sense: Sense,
    /// The received data.
    pub data: Vec<u8>,
}

fn error_of(kind: InitiatorErrorKind, message: String) -> InitiatorError {
    InitiatorError { kind, message }
}

impl InitiatorEngine {
    /// Sends a raw command. `reply_tx` receives its result.
    pub fn send_raw_command(
        &mut self,
        sid: Sid,
        lun: u32,
        raw: &RawCommand,
        reply_tx: SyncSender<Result<RawResponse, InitiatorError>>,
    ) -> Result<(), InitiatorError> {
        let session = self.session_of(sid)?;
        if !self.sessions[session as usize].up {
            return Err(error_of(
                InitiatorErrorKind::Transport,
                format!("session {sid} is not currently logged in"),
            ));
        }

        if raw.out.len().max(raw.data_in_len) > BYTES_MAX {
            let message = format!("the command's data exceeds the limit of {BYTES_MAX} bytes");
            return Err(error_of(InitiatorErrorKind::Invalid, message));
        }

        if self.commands.iter().filter(|(_, o)| matches!(o, CommandOwner::Raw { .. })).count() >= COMMANDS_MAX
        {
            let message = format!("too many raw SCSI commands in flight (limit {COMMANDS_MAX})");
            return Err(error_of(InitiatorErrorKind::Other, message));
        }

        let units = &self.sessions[session as usize].luns;
        let unit = units.iter().find(|u| iscsi::lun::decode(u.info.lun) == Ok(lun));
        let Some(lun) = unit.map(|u| u.info.lun) else {
            return Err(error_of(InitiatorErrorKind::Invalid, format!("session {sid} has no LUN {lun}")));
        };

        let pool = self.ring.pool();
        let data = match (raw.out.is_empty(), raw.data_in_len) {
            (true, 0) => CommandData::None,
            (true, len) => CommandData::In(std::iter::once(pool.get(len)).collect()),
            (false, _) => CommandData::Out(std::iter::once(block::Buf::copy_of(&raw.out)).collect()),
        };

        let command = Command { lun, cdb: raw.cdb, data, timeout: raw.limit.min(COMMAND_TIMEOUT_MAX) };
        self.issue(session, CommandOwner::Raw { lun, reply_tx }, command);
        Ok(())
    }

    /// Handles the completion of a raw command.
    pub fn raw_done(
        &mut self,
        session: u32,
        lun: u64,
        reply_tx: &SyncSender<Result<RawResponse, InitiatorError>>,
        completed: &CompletedCommand,
    ) {
        let result = match &completed.outcome {
            CommandOutcome::Completed { status, sense, .. } => {
                let sense = Sense::parse(sense);
                if *status == Status::CheckCondition && sense.key == SenseKey::UnitAttention {
                    self.forward_unit_attention(session, lun, &sense);
                }

                Ok(RawResponse { status: *status, sense, data: completed.received() })
            }
            CommandOutcome::ConnectionLost { .. } => {
                Err(error_of(InitiatorErrorKind::Transport, "the session was lost".into()))
            }
            CommandOutcome::Aborted => {
                Err(error_of(InitiatorErrorKind::Other, "the command was aborted by a LUN reset".into()))
            }
            CommandOutcome::TimedOut => {
                Err(error_of(InitiatorErrorKind::PduTimeout, "the LUN did not answer in time".into()))
            }
        };
        // The caller may have timed out.
        let _ = reply_tx.send(result);
    }

    /// Forwards a unit attention to the LUN's disk, because a LUN reports it only once.
    fn forward_unit_attention(&mut self, session: u32, lun: u64, sense: &Sense) {
        let path = self.paths.iter().find(|(_, p)| p.session == session && p.lun == lun);
        let Some(disk) = path.map(|(_, p)| p.disk) else { return };

        if sense.code() == ASC_RESET {
            with_disk!(self, disk, on_lun_reset);
        } else {
            with_disk!(self, disk, refresh);
        }
    }
}
