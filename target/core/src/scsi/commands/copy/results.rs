//! The results of copies: RECEIVE COPY RESULTS (SPC-4 6.24 to 6.31, the LID1 formats).

use super::{DESCRIPTOR_TYPES, GRANULARITY, SEGMENT_BYTES_MAX};
use crate::scsi::cdb::{ParameterDataBuilder, be32, u8_at};
use crate::scsi::context::CommandContext;
use crate::scsi::copy_parameters::{CSCDS_MAX, DESCRIPTOR_BYTES_MAX, SEGMENTS_MAX};
use crate::scsi::copy_results::{CopyStatus, RUNNING_MAX};
use crate::scsi::handler::HandlerOutcome;
use crate::scsi::sense::{CommandError, Sense};

fn parameter_data(call: &CommandContext<'_>, mut b: ParameterDataBuilder) -> HandlerOutcome {
    b.patch_len32(0);
    HandlerOutcome::Data { bytes: b.0, allocation_len: be32(call.cdb(), 10) }
}

/// RECEIVE COPY STATUS(LID1) (SPC-4 6.30).
pub(super) fn status(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let state = call.unit().lock();
    let r = state.copies.find(call.attached.nexus.id, u8_at(call.cdb(), 2))?;
    let code = match r.status {
        CopyStatus::Running => 0x00,
        CopyStatus::Finished => 0x01,
        CopyStatus::Failed(_) => 0x02,
    };

    // The smallest unit in which the count fits: bytes, KiB, MiB ...
    let mut unit = 0;
    let mut count = r.bytes;
    while count > u64::from(u32::MAX) {
        unit += 1;
        count >>= 10;
    }

    let mut b = ParameterDataBuilder::default();
    b.u32(0);
    b.u8(u8::from(r.discards) << 7 | code);
    b.u16(r.segments);
    b.u8(unit);
    b.u32(count as u32);
    drop(state);

    Ok(parameter_data(call, b))
}

/// RECEIVE COPY DATA(LID1) (SPC-4 6.25). No supported segment type holds data.
pub(super) fn data(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let running = {
        let state = call.unit().lock();
        state.copies.find(call.attached.nexus.id, u8_at(call.cdb(), 2))?.status == CopyStatus::Running
    };
    if running {
        return Err(Sense::field(2).into());
    }

    let mut b = ParameterDataBuilder::default();
    b.u32(0);
    Ok(parameter_data(call, b))
}

/// RECEIVE COPY OPERATING PARAMETERS (SPC-4 6.28).
pub(super) fn operating_parameters(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let mut b = ParameterDataBuilder::default();
    b.u32(0);
    b.u8(0x01); // SNLID: lists without an identifier are supported
    b.zeroes(3);
    b.u16(CSCDS_MAX as u16);
    b.u16(SEGMENTS_MAX as u16);
    b.u32(DESCRIPTOR_BYTES_MAX as u32);
    b.u32(SEGMENT_BYTES_MAX);
    b.u32(0); // MAXIMUM INLINE DATA LENGTH
    b.u32(0); // HELD DATA LIMIT
    b.u32(0); // MAXIMUM STREAM DEVICE TRANSFER SIZE
    b.u16(0);
    b.u16(RUNNING_MAX as u16); // TOTAL CONCURRENT COPIES
    b.u8(RUNNING_MAX as u8); // MAXIMUM CONCURRENT COPIES
    b.u8(GRANULARITY);
    b.u8(0); // INLINE DATA GRANULARITY
    b.u8(0); // HELD DATA GRANULARITY
    b.zeroes(3);
    b.u8(DESCRIPTOR_TYPES.len() as u8);
    b.bytes(&DESCRIPTOR_TYPES);

    Ok(parameter_data(call, b))
}

/// RECEIVE COPY FAILURE DETAILS(LID1) (SPC-4 6.26).
pub(super) fn failure_details(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let state = call.unit().lock();
    let mut b = ParameterDataBuilder::default();
    b.u32(0);

    match &state.copies.find(call.attached.nexus.id, u8_at(call.cdb(), 2))?.status {
        CopyStatus::Running => return Err(Sense::field(2).into()),
        CopyStatus::Finished => {}
        CopyStatus::Failed(sense) => {
            b.zeroes(56 - 4);
            b.u8(crate::scsi::Status::CheckCondition as u8);
            b.u8(0);
            b.u16(sense.len() as u16);
            b.bytes(sense);
        }
    }

    drop(state);
    Ok(parameter_data(call, b))
}
