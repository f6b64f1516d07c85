//! How a command is declared: its allowed CDB bits, its preconditions, and the handler that executes it.

use crate::scsi::api::{ScsiReply, TaskInput};
use crate::scsi::cdb::u8_at;
use crate::scsi::context::CommandContext;
use crate::scsi::logical_unit::LogicalUnit;
use crate::scsi::sense::{CommandError, Sense};
use crate::scsi::step::TaskStep;
use crate::scsi::transfer::ReadWriteTransfer;
use crate::scsi::{LuConfig, LuKind};

/// The kind of access that a command needs, for reservation conflict checks (SPC-4 table 67, SBC-3 table 13).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MediumAccess {
    /// Allowed under any reservation.
    Always,
    /// Reads the medium or the LUN's state. Conflicts with another nexus's Exclusive Access reservation.
    Read,
    /// Changes the medium or the LUN's state. Conflicts with any reservation of another nexus.
    Write,
    /// The handler checks for conflicts itself (persistent reservation commands, RESERVE, RELEASE).
    CheckedByHandler,
}

/// A command's preconditions, and the conditions that it ignores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Preconditions {
    /// Runs despite a pending unit attention, and leaves it pending (SAM-5 5.14.2).
    pub(crate) ignores_attention: bool,
    /// Needs the medium: online, loaded, started.
    pub(crate) medium: bool,
    /// Refused if the LUN is write-protected.
    pub(crate) writable: bool,
    /// Runs while a sanitize operation is in progress (SBC-3 4.11.2).
    pub(crate) during_sanitize: bool,
    /// Also supported by a LUN without a medium (the controller).
    pub(crate) allows_any_lun_kind: bool,
    /// Supported only by thin-provisioned LUNs.
    pub(crate) thin: bool,
}

/// The preconditions of commands that are always answered, such as INQUIRY.
pub(crate) const INQUIRY_LIKE: Preconditions = Preconditions { ignores_attention: true, ..UNIT_ANY_TIME };
/// Reports or changes the LUN's state, not the medium.
pub(crate) const UNIT: Preconditions = Preconditions {
    ignores_attention: false,
    medium: false,
    writable: false,
    during_sanitize: false,
    allows_any_lun_kind: true,
    thin: false,
};
/// As [`UNIT`], and allowed during a sanitize operation.
pub(crate) const UNIT_ANY_TIME: Preconditions = Preconditions { during_sanitize: true, ..UNIT };
/// Reads the medium.
pub(crate) const READS: Preconditions = Preconditions { medium: true, allows_any_lun_kind: false, ..UNIT };
/// Changes the medium.
pub(crate) const WRITES: Preconditions = Preconditions { writable: true, ..READS };

pub(crate) struct CommandEntry {
    /// SERVICE ACTION (bits 4-0 of byte 1), if the operation code has one.
    pub(crate) service_action: Option<u16>,
    pub(crate) name: &'static str,
    /// CDB USAGE DATA (SPC-4 6.35.3): the operation code, followed by the bits that are evaluated. It has the same length as the
    /// CDB.
    pub(crate) usage: &'static [u8],
    pub(crate) access: MediumAccess,
    pub(crate) needs: Preconditions,
    /// The nominal and recommended timeout in seconds (SPC-4 6.35.4), or 0 if not reported.
    pub(crate) timeout_seconds: u16,
    pub(crate) handler: CommandHandler,
}

impl CommandEntry {
    pub(crate) fn opcode(&self) -> u8 {
        self.usage[0]
    }

    /// Whether a LUN with this configuration supports the command.
    pub(crate) fn is_supported_by(&self, config: &LuConfig) -> bool {
        let needs = self.needs;
        (needs.allows_any_lun_kind || config.kind == LuKind::Disk)
            && (config.thin || !needs.thin)
            && !self.is_disabled(config)
    }

    /// Whether the configuration rules the command out, mostly because other nodes would not see the state that it creates.
    fn is_disabled(&self, config: &LuConfig) -> bool {
        match (self.opcode(), self.service_action) {
            // Reservation commands, and atomic commands, which must exclude other writes.
            (0x16 | 0x17 | 0x56 | 0x57 | 0x5e | 0x5f | 0x89 | 0x8b | 0x9c, _) => {
                config.has_uncoordinated_writers()
            }
            (0x04 | 0x48, _) if config.forbids_erasure => true,
            // Format state and mode parameters.
            (0x04 | 0x48 | 0x15 | 0x55, _) => config.is_shared,
            // Port states.
            (0xa4, Some(0x0a)) => config.is_shared || config.is_cluster_managed,
            _ => false,
        }
    }

    /// Whether the command changes the LUN for other nexuses without changing its data: mode parameters, reservations, port
    /// states, or loading and ejecting.
    pub(crate) fn changes_shared_settings(&self, cdb: &[u8]) -> bool {
        match self.opcode() {
            0x15 | 0x16 | 0x55 | 0x56 | 0x5f | 0xa4 => true,
            // LOEJ
            0x1b => u8_at(cdb, 4) & 0x02 != 0,
            _ => false,
        }
    }

    /// The command's class: `Some(false)` for an ordinary read of the medium, `Some(true)` for an ordinary write, and otherwise
    /// `None`. All commands of a class are subject to the same checks.
    pub(crate) fn class(&self) -> Option<bool> {
        match (self.access, self.needs.writable) {
            _ if !self.needs.medium || self.needs.ignores_attention => None,
            _ if self.needs.thin || self.needs.during_sanitize => None,
            (MediumAccess::Read, false) => Some(false),
            (MediumAccess::Write, true) => Some(true),
            _ => None,
        }
    }
}

/// Executes a command, or returns the job that does.
pub(crate) type CommandHandler = fn(&mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError>;

pub(crate) enum HandlerOutcome {
    /// GOOD without data.
    Good,
    /// GOOD with parameter data, truncated to the allocation length (SPC-4 4.2.5.6).
    Data {
        /// The complete parameter data.
        bytes: Vec<u8>,
        /// ALLOCATION LENGTH.
        allocation_len: u32,
    },
    /// Any other reply.
    Done(ScsiReply),
    /// A READ or WRITE.
    Transfer(ReadWriteTransfer),
    /// The command must wait. Its handler runs again when the waker that it registered is called.
    Wait,
    /// A job with several operations. It is stepped with [`TaskInput::Start`] immediately.
    Job(Box<dyn CommandJob>),
}

/// A command that runs in steps.
pub(crate) trait CommandJob {
    /// The next step. An error ends the task with its status.
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError>;

    /// Whether the job continues when its command is aborted.
    fn outlives_abort(&self) -> bool {
        false
    }

    /// Whether the job only completes a change that has already been made, without touching a medium.
    fn settles(&self) -> bool {
        false
    }

    /// Whether `unit` is one of the LUNs that the job accesses in addition to its own.
    fn names(&self, unit: &LogicalUnit) -> bool {
        let _ = unit;
        false
    }
}

pub(crate) fn finish(outcome: HandlerOutcome, call: &CommandContext<'_>) -> ScsiReply {
    match outcome {
        HandlerOutcome::Data { bytes, allocation_len } => call.data(bytes, allocation_len),
        HandlerOutcome::Done(reply) => reply,
        HandlerOutcome::Good
        | HandlerOutcome::Wait
        | HandlerOutcome::Transfer(_)
        | HandlerOutcome::Job(_) => call.good_reply(),
    }
}

/// The bits of byte 1 that hold the LUN in SCSI-2. Linux and FreeBSD set these bits until an INQUIRY shows that the device is newer.
/// They would find no disk if the target rejected the bits.
const LUN_OF_SCSI_2: u8 = 0xe0;

/// Checks the CDB's length, reserved bits and NACA bit (SPC-4 4.2.5, SAM-5 5.2). Bits of the control byte other than NACA are
/// ignored.
pub(crate) fn check_cdb(entry: &CommandEntry, cdb: &[u8]) -> Result<(), Sense> {
    let n = entry.usage.len();
    if cdb.len() < n {
        return Err(Sense::field(cdb.len()));
    }

    for (at, (byte, used)) in cdb.iter().zip(entry.usage).enumerate().take(n - 1).skip(1) {
        // If a command defines any of the `LUN_OF_SCSI_2` bits, it has no SCSI-2 LUN field, so none of those bits is ignored.
        let ignored = if at == 1 && used & LUN_OF_SCSI_2 == 0 { LUN_OF_SCSI_2 } else { 0 };
        let extra = byte & !used & !ignored;
        if extra != 0 {
            return Err(Sense::field_bit(at, extra.ilog2() as u8));
        }
    }

    if cdb[n - 1] & 0x04 != 0 {
        return Err(Sense::field_bit(n - 1, 2));
    }

    Ok(())
}
