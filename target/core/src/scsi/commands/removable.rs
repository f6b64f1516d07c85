//! START STOP UNIT and PREVENT ALLOW MEDIUM REMOVAL (SBC-3 5.25, SPC-4 6.15), and the defect lists, which are always empty (SBC-3
//! 5.17, 5.18).

use crate::scsi::cdb::{ParameterDataBuilder, be16, be32, flag, u8_at};
use crate::scsi::context::CommandContext;
use crate::scsi::handler::{
    CommandEntry, CommandJob, HandlerOutcome, MediumAccess, Preconditions, READS, UNIT,
};
use crate::scsi::sense::{Asc, CommandError, Sense};
use crate::scsi::{IoOp, LogicalUnit, NexusId, TaskInput, TaskStep};

const DISK: Preconditions = Preconditions { allows_any_lun_kind: false, ..UNIT };

pub(crate) const COMMANDS: &[CommandEntry] = &[
    CommandEntry {
        service_action: None,
        name: "START STOP UNIT",
        usage: &[0x1b, 0x01, 0, 0x0f, 0xf7, 0x04],
        access: MediumAccess::Write,
        needs: DISK,
        timeout_seconds: 60,
        handler: start_stop,
    },
    CommandEntry {
        service_action: None,
        name: "PREVENT ALLOW MEDIUM REMOVAL",
        usage: &[0x1e, 0, 0, 0, 0x03, 0x04],
        access: MediumAccess::CheckedByHandler,
        needs: DISK,
        timeout_seconds: 10,
        handler: prevent_allow,
    },
    CommandEntry {
        service_action: None,
        name: "READ DEFECT DATA(10)",
        usage: &[0x37, 0, 0x1f, 0, 0, 0, 0, 255, 255, 0x04],
        access: MediumAccess::Read,
        needs: READS,
        timeout_seconds: 10,
        handler: defects_10,
    },
    CommandEntry {
        service_action: None,
        name: "READ DEFECT DATA(12)",
        usage: &[0xb7, 0x1f, 255, 255, 255, 255, 255, 255, 255, 255, 0, 0x04],
        access: MediumAccess::Read,
        needs: READS,
        timeout_seconds: 10,
        handler: defects_12,
    },
];

/// There is no motor, so START and power conditions change nothing. STOP flushes the cache, and LOEJ without a power condition
/// loads or ejects.
fn start_stop(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let cdb = call.cdb();
    let power_condition = u8_at(cdb, 4) >> 4;
    let no_flush = flag(cdb, 4, 2);
    let load_eject = flag(cdb, 4, 1);
    let start = flag(cdb, 4, 0);
    let unit = call.unit();

    if power_condition != 0 {
        return Ok(HandlerOutcome::Good);
    }
    if load_eject && !unit.lock().config.removable {
        return Err(Sense::field_bit(4, 1).into());
    }

    // While removal is prevented, both loading and ejecting are rejected, because the medium must not be changed.
    if load_eject && unit.removal_prevented() {
        return Err(Sense::illegal(Asc::REMOVAL_PREVENTED).into());
    }

    if start {
        if load_eject {
            unit.load(call.attached.nexus.id);
        }
        return Ok(HandlerOutcome::Good);
    }

    let loaded = unit.lock().ready().is_ok();
    if !loaded || no_flush {
        if load_eject {
            unit.eject()?;
        }
        return Ok(HandlerOutcome::Good);
    }

    Ok(HandlerOutcome::Job(Box::new(StopUnitJob { eject: load_eject })))
}

/// Flushes the cache, and then ejects if requested.
struct StopUnitJob {
    eject: bool,
}

impl CommandJob for StopUnitJob {
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError> {
        match input {
            TaskInput::Io { result, .. } => {
                result.map_err(|e| Sense::from_io(&e, true, call.unit().shift))?;
                if self.eject {
                    call.unit().eject()?;
                }

                Ok(TaskStep::Done(call.good_reply()))
            }
            _ => Ok(TaskStep::Io { on: None, op: IoOp::Flush }),
        }
    }
}

impl LogicalUnit {
    /// Ejects the medium, unless a nexus prevents removal.
    fn eject(&self) -> Result<(), Sense> {
        let mut state = self.lock();
        if state.nexuses.values().any(|n| n.prevents_removal) {
            return Err(Sense::illegal(Asc::REMOVAL_PREVENTED));
        }

        state.ejected = true;
        drop(state);
        self.advance_epoch();
        Ok(())
    }

    /// Loads the medium, and raises a unit attention for the other nexuses.
    fn load(&self, by: NexusId) {
        let mut state = self.lock();
        if std::mem::take(&mut state.ejected) {
            state.raise(Asc::MEDIUM_MAY_HAVE_CHANGED, Some(by));
        }

        drop(state);
        self.advance_epoch();
    }
}

fn prevent_allow(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let prevent = match u8_at(call.cdb(), 4) {
        0 => false,
        1 => true,
        // 10b and 11b are obsolete.
        _ => return Err(Sense::field_bit(4, 1).into()),
    };

    if let Some(entry) = call.unit().lock().nexuses.get_mut(&call.attached.nexus.id) {
        entry.prevents_removal = prevent;
    }

    Ok(HandlerOutcome::Good)
}

/// Returns an empty defect list. Byte 1 of the reply echoes the requested list kind and format.
fn defects_10(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let cdb = call.cdb();
    let mut b = ParameterDataBuilder::default();
    b.bytes(&[0, u8_at(cdb, 2) & 0x1f, 0, 0]);
    Ok(HandlerOutcome::Data { bytes: b.0, allocation_len: u32::from(be16(cdb, 7)) })
}

fn defects_12(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let cdb = call.cdb();
    let mut b = ParameterDataBuilder::default();
    b.bytes(&[0, u8_at(cdb, 1) & 0x1f, 0, 0, 0, 0, 0, 0]);
    Ok(HandlerOutcome::Data { bytes: b.0, allocation_len: be32(cdb, 6) })
}
