//! LOG SENSE, SEND DIAGNOSTIC and RECEIVE DIAGNOSTIC RESULTS (SPC-4 6.8, 6.40, 6.31).

use crate::scsi::cdb::{ParameterDataBuilder, be16, flag, u8_at};
use crate::scsi::context::CommandContext;
use crate::scsi::handler::{CommandEntry, CommandJob, HandlerOutcome, MediumAccess, UNIT, UNIT_ANY_TIME};
use crate::scsi::limits::PARAMETER_BYTES_MAX;
use crate::scsi::sense::{CommandError, Sense};
use crate::scsi::{IoOp, LuKind, TaskInput, TaskStep};

pub(crate) const COMMANDS: &[CommandEntry] = &[
    CommandEntry {
        service_action: None,
        name: "RECEIVE DIAGNOSTIC RESULTS",
        usage: &[0x1c, 0x01, 0xff, 0xff, 0xff, 0x04],
        access: MediumAccess::Read,
        needs: UNIT,
        timeout_seconds: 10,
        handler: receive,
    },
    CommandEntry {
        service_action: None,
        name: "SEND DIAGNOSTIC",
        usage: &[0x1d, 0xf7, 0, 0xff, 0xff, 0x04],
        access: MediumAccess::Write,
        needs: UNIT,
        timeout_seconds: 30,
        handler: send,
    },
    CommandEntry {
        service_action: None,
        name: "LOG SENSE",
        usage: &[0x4d, 0x01, 0xff, 0xff, 0, 255, 255, 255, 255, 0x04],
        access: MediumAccess::Always,
        needs: UNIT_ANY_TIME,
        timeout_seconds: 10,
        handler: log_sense,
    },
];

/// Returns the only diagnostic page, which lists the supported pages (SPC-4 7.2.2).
fn receive(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let cdb = call.cdb();
    if flag(cdb, 1, 0) && u8_at(cdb, 2) != 0 {
        return Err(Sense::field(2).into());
    }

    Ok(HandlerOutcome::Data { bytes: vec![0, 0, 0, 1, 0], allocation_len: u32::from(be16(cdb, 3)) })
}

fn send(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let cdb = call.cdb();
    let code = u8_at(cdb, 1) >> 5;
    let page_format = flag(cdb, 1, 4);
    let self_test = flag(cdb, 1, 2);
    let declared = usize::from(be16(cdb, 3));

    if self_test {
        if code != 0 {
            return Err(Sense::field_bit(1, 7).into());
        }
        if declared != 0 {
            return Err(Sense::field(3).into());
        }
        if call.unit().kind == LuKind::Controller {
            return Ok(HandlerOutcome::Good);
        }

        call.unit().ready()?;
        return Ok(HandlerOutcome::Job(Box::new(SelfTest)));
    }

    // There is no background or extended self-test.
    if code != 0 {
        return Err(Sense::field_bit(1, 7).into());
    }
    if declared == 0 {
        return Ok(HandlerOutcome::Good);
    }

    let list = call.parameter_list(declared, PARAMETER_BYTES_MAX)?;
    if !page_format || list.len() < 4 || list[0] != 0 || be16(&list, 2) != 0 {
        return Err(Sense::parameter(0).into());
    }

    Ok(HandlerOutcome::Good)
}

/// The default self-test: reads the first block, and flushes the cache.
struct SelfTest;

impl CommandJob for SelfTest {
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError> {
        let shift = call.unit().shift;
        match input {
            TaskInput::Start if call.unit().blocks() > 0 => {
                Ok(TaskStep::Io { on: None, op: IoOp::Read { offset: 0, len: 1 << shift } })
            }
            TaskInput::Io { result, bufs, .. } if !bufs.is_empty() => {
                result.map_err(|e| Sense::from_io(&e, false, shift))?;
                Ok(TaskStep::Io { on: None, op: IoOp::Flush })
            }
            TaskInput::Io { result, .. } => {
                result.map_err(|e| Sense::from_io(&e, true, shift))?;
                Ok(TaskStep::Done(call.good_reply()))
            }
            _ => Ok(TaskStep::Done(call.good_reply())),
        }
    }
}

/// Supported pages, and informational exceptions (SPC-4 7.3.16, 7.3.7).
const LOG_PAGES: &[(u8, u8)] = &[(0x00, 0x00), (0x00, 0xff), (0x2f, 0x00), (0x2f, 0xff)];

fn log_sense(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let cdb = call.cdb();

    // Reject SP, because log parameters cannot be saved.
    if flag(cdb, 1, 0) {
        return Err(Sense::field_bit(1, 0).into());
    }

    let page = u8_at(cdb, 2) & 0x3f;
    let subpage = u8_at(cdb, 3);
    let pointer = be16(cdb, 5);

    // All PC (page control) values return the same data, because the log pages contain no counters.
    let mut b = ParameterDataBuilder::default();
    b.u8(page | if subpage != 0 { 0x40 } else { 0 });
    b.u8(subpage);
    b.u16(0);

    match (page, subpage) {
        (0x00, 0x00) => {
            for p in LOG_PAGES.iter().filter(|p| p.1 == 0) {
                b.u8(p.0);
            }
        }
        (0x00, 0xff) => {
            for p in LOG_PAGES.iter() {
                b.bytes(&[p.0, p.1]);
            }
        }
        (0x2f, 0xff) => {
            for p in LOG_PAGES.iter().filter(|p| p.0 == 0x2f) {
                b.bytes(&[p.0, p.1]);
            }
        }
        // Parameter 0000h: no exception, no temperature.
        (0x2f, 0x00) if pointer == 0 => b.bytes(&[0, 0, 0x03, 4, 0, 0, 0xff, 0]),
        (0x2f, 0x00) => return Err(Sense::field(5).into()),
        _ => return Err(Sense::field_bit(2, 5).into()),
    }

    b.patch_len16(2);
    Ok(HandlerOutcome::Data { bytes: b.0, allocation_len: u32::from(be16(cdb, 7)) })
}
