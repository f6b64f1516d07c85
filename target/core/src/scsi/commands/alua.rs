//! REPORT and SET TARGET PORT GROUPS (SPC-4 6.37, 6.45).

use crate::scsi::alua::PORT_GROUPS_MAX;
use crate::scsi::cdb::{be32, flag, u8_at};
use crate::scsi::context::CommandContext;
use crate::scsi::handler::{CommandEntry, HandlerOutcome, MediumAccess, UNIT_ANY_TIME};
use crate::scsi::sense::{CommandError, Sense};

pub(crate) const COMMANDS: &[CommandEntry] = &[
    CommandEntry {
        service_action: Some(0x0a),
        name: "REPORT TARGET PORT GROUPS",
        usage: &[0xa3, 0xea, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0, 0x04],
        access: MediumAccess::Always,
        needs: UNIT_ANY_TIME,
        timeout_seconds: 10,
        handler: report,
    },
    CommandEntry {
        service_action: Some(0x0a),
        name: "SET TARGET PORT GROUPS",
        usage: &[0xa4, 0x0a, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0, 0x04],
        access: MediumAccess::Write,
        needs: UNIT_ANY_TIME,
        timeout_seconds: 10,
        handler: set,
    },
];

fn report(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let cdb = call.cdb();

    // PARAMETER DATA FORMAT: length only, or extended header.
    if u8_at(cdb, 1) >> 5 > 1 {
        return Err(Sense::field_bit(1, 7).into());
    }

    let extended = flag(cdb, 1, 5);
    let allocation_len = be32(cdb, 6);
    let state = call.unit().lock();
    let bytes = state.alua.report(&state.config, extended);

    drop(state);
    Ok(HandlerOutcome::Data { bytes, allocation_len })
}

fn set(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let len = be32(call.cdb(), 6) as usize;
    let list = call.parameter_list(len, 4 + 4 * PORT_GROUPS_MAX)?;
    if list.is_empty() {
        return Ok(HandlerOutcome::Good);
    }

    call.unit().set_target_port_groups(call.attached.nexus.id, &list)?;
    Ok(HandlerOutcome::Good)
}
