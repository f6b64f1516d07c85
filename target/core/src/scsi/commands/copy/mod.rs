//! Third-party copy (SPC-4 5.16): EXTENDED COPY(LID1), RECEIVE COPY RESULTS, and the vital product data that describe them.
//!
//! ```text
//!  parameter list ──▶ copy_parameters:  checked, LUNs resolved ──▶ [`job`]: piece by piece: read, write ──▶ status
//!                                                                  └──▶ [`results`]: what RECEIVE COPY RESULTS reports
//! ```
//!
//! The LUN is its own copy manager. A source or destination can be any disk of the target that the requesting nexus may use. It is
//! identified by a designator from its device identification page. The copy fails if a READ or WRITE from the nexus would fail on that
//! disk, because of a reservation, the access state, readiness or write protection.

mod job;
mod results;

pub(crate) use job::not_reachable;

use crate::scsi::Command;
use crate::scsi::cdb::be32;
use crate::scsi::context::{CommandContext, InventoryResults};
use crate::scsi::copy_parameters::{self, CSCDS_MAX, CopyParameterList, DESCRIPTOR_BYTES_MAX, SEGMENTS_MAX};
use crate::scsi::copy_results::RUNNING_MAX;
use crate::scsi::handler::{CommandEntry, HandlerOutcome, MediumAccess, Preconditions, UNIT};
use crate::scsi::inventory::LunInventory;
use crate::scsi::sense::CommandError;

/// Maximum size of one segment: enough for the largest block count of a block-to-block descriptor with 512-byte blocks.
const SEGMENT_BYTES_MAX: u32 = 32 << 20;
/// log2 of DATA SEGMENT GRANULARITY in bytes.
const GRANULARITY: u8 = 9;
/// Segment descriptor types, then CSCD descriptor types, in ascending order.
const DESCRIPTOR_TYPES: [u8; 3] = [
    copy_parameters::BLOCK_TO_BLOCK,
    copy_parameters::BLOCK_TO_BLOCK_OFFSET,
    copy_parameters::IDENTIFICATION,
];

/// Only disks support copying.
const NEEDS: Preconditions = Preconditions { allows_any_lun_kind: false, ..UNIT };

/// Builds an entry for RECEIVE COPY RESULTS. CDB USAGE DATA contains the service action itself.
macro_rules! result {
    ($action:literal, $name:literal, $handler:path) => {
        CommandEntry {
            service_action: Some($action),
            name: $name,
            usage: &[0x84, $action, 0xff, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0, 0x04],
            access: MediumAccess::Write,
            needs: NEEDS,
            timeout_seconds: 10,
            handler: $handler,
        }
    };
}

pub(crate) const COMMANDS: &[CommandEntry] = &[
    CommandEntry {
        service_action: Some(0x00),
        name: "EXTENDED COPY(LID1)",
        usage: &[0x83, 0x00, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0, 0x04],
        access: MediumAccess::Write,
        needs: NEEDS,
        timeout_seconds: 60,
        handler: extended_copy,
    },
    result!(0x00, "RECEIVE COPY STATUS(LID1)", results::status),
    result!(0x01, "RECEIVE COPY DATA(LID1)", results::data),
    result!(0x03, "RECEIVE COPY OPERATING PARAMETERS", results::operating_parameters),
    result!(0x04, "RECEIVE COPY FAILURE DETAILS(LID1)", results::failure_details),
];

/// Parses the parameter list of an EXTENDED COPY and resolves its LUNs. Does nothing for other commands.
pub(crate) fn prepare(command: &Command, inventory: &dyn LunInventory) -> InventoryResults {
    if command.cdb.get(1).is_none_or(|b| b & 0x1f != 0) {
        return InventoryResults::None;
    }

    let len = be32(&command.cdb, 10) as usize;
    InventoryResults::Copy(Box::new(copy_parameters::gather(&command.data_out, len).and_then(|bytes| {
        if bytes.is_empty() {
            return Ok(None);
        }

        let mut list = CopyParameterList::parse(&bytes)?;
        list.resolve(inventory);
        Ok(Some(list))
    })))
}

/// SPC-4 6.4.
fn extended_copy(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    call.transfer_len = Some(u64::from(be32(call.cdb(), 10)));
    let prepared = std::mem::take(call.prepared);
    let InventoryResults::Copy(list) = prepared else { return Ok(HandlerOutcome::Good) };

    // No parameter list: nothing to do, which is not an error (SPC-4 6.4).
    let Some(list) = (*list)? else { return Ok(HandlerOutcome::Good) };
    let record = call.unit().lock().copies.begin(call.attached.nexus.id, list.id, list.discards)?;
    Ok(HandlerOutcome::Job(Box::new(job::CopyJob::new(call.unit(), list, record))))
}

/// Third-party copy VPD page, 8Fh, after its header (SPC-4 7.8.17).
pub(crate) fn vital_product_data(b: &mut crate::scsi::cdb::ParameterDataBuilder) {
    let mut commands: Vec<(u8, Vec<u8>)> = Vec::new();
    for e in COMMANDS {
        let action = e.service_action.unwrap_or(0) as u8;
        match commands.last_mut() {
            Some((opcode, actions)) if *opcode == e.opcode() => actions.push(action),
            _ => commands.push((e.opcode(), vec![action])),
        }
    }

    let mut text = Vec::new();
    for (opcode, actions) in commands {
        text.extend([opcode, actions.len() as u8]);
        text.extend(actions);
    }

    let mut counted = |kind: u16, data: &[u8], count_bytes: usize| {
        let count = (data.len() as u16).to_be_bytes();
        let len = (count_bytes + data.len()).next_multiple_of(4);
        b.u16(kind);
        b.u16(len as u16);
        b.bytes(&count[2 - count_bytes..]);
        b.bytes(data);
        b.zeroes(len - count_bytes - data.len());
    };

    // Supported Commands, Supported Descriptors, Supported CSCD IDs.
    counted(0x0001, &text, 1);
    let mut parameters = crate::scsi::cdb::ParameterDataBuilder::default();
    parameters.zeroes(4);
    parameters.u16(CSCDS_MAX as u16);
    parameters.u16(SEGMENTS_MAX as u16);
    parameters.u32(DESCRIPTOR_BYTES_MAX as u32);
    parameters.u32(0);
    parameters.zeroes(12);
    counted(0x0004, &parameters.0, 0);
    counted(0x0008, &DESCRIPTOR_TYPES, 1);
    counted(0x000c, &copy_parameters::THIS_UNIT.to_be_bytes(), 2);

    let mut general = crate::scsi::cdb::ParameterDataBuilder::default();
    general.u32(RUNNING_MAX as u32);
    general.u32(RUNNING_MAX as u32);
    general.u32(SEGMENT_BYTES_MAX);
    general.bytes(&[GRANULARITY, 0]);
    general.zeroes(18);
    counted(0x8001, &general.0, 0);
}
