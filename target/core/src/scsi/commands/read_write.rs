//! READ and WRITE of all sizes (SBC-3 5.9 to 5.13, 5.34 to 5.39). This is the hot path, and does not allocate.

use block::Bufs;

use crate::scsi::context::CommandContext;
use crate::scsi::handler::{CommandEntry, CommandHandler, HandlerOutcome, MediumAccess, READS, WRITES};
use crate::scsi::range_lock::ByteRange;
use crate::scsi::sense::{CommandError, Sense};
use crate::scsi::transfer::{
    LbaRange, ReadWriteTransfer, check_no_protection, has_fua_bit, is_six_byte_cdb, read_reply, take_blocks,
    transfer_span,
};

const fn entry(
    name: &'static str,
    usage: &'static [u8],
    write: bool,
    handler: CommandHandler,
) -> CommandEntry {
    CommandEntry {
        service_action: None,
        name,
        usage,
        access: if write { MediumAccess::Write } else { MediumAccess::Read },
        needs: if write { WRITES } else { READS },
        timeout_seconds: 30,
        handler,
    }
}

/// Bits of byte 1: RDPROTECT or WRPROTECT, DPO, FUA, and the obsolete FUA_NV, which is accepted and ignored.
const FLAGS: u8 = 0xfa;

pub(crate) const COMMANDS: &[CommandEntry] = &[
    entry("READ(6)", &[0x08, 0x1f, 0xff, 0xff, 0xff, 0x04], false, read),
    entry("WRITE(6)", &[0x0a, 0x1f, 0xff, 0xff, 0xff, 0x04], true, write),
    entry("READ(10)", &[0x28, FLAGS, 255, 255, 255, 255, 0x1f, 255, 255, 0x04], false, read),
    entry("WRITE(10)", &[0x2a, FLAGS, 255, 255, 255, 255, 0x1f, 255, 255, 0x04], true, write),
    entry(
        "READ(16)",
        &[0x88, FLAGS, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 0x3f, 0x04],
        false,
        read,
    ),
    entry(
        "WRITE(16)",
        &[0x8a, FLAGS, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 0x3f, 0x04],
        true,
        write,
    ),
    entry("READ(12)", &[0xa8, FLAGS, 255, 255, 255, 255, 255, 255, 255, 255, 0x1f, 0x04], false, read),
    entry("WRITE(12)", &[0xaa, FLAGS, 255, 255, 255, 255, 255, 255, 255, 255, 0x1f, 0x04], true, write),
];

fn read(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let span = parse_transfer(call)?;
    let whole = span.bytes(call.unit());
    let total = whole.end - whole.start;
    call.transfer_len = Some(total);

    // Do not read blocks beyond what the initiator accepts.
    let block = 1u64 << call.unit().shift;
    let wanted = total.min(u64::from(call.command.expected_in).next_multiple_of(block));
    let range = ByteRange { start: whole.start, end: whole.start + wanted };

    if wanted == 0 {
        return Ok(HandlerOutcome::Done(read_reply(Bufs::new(), total)));
    }

    Ok(HandlerOutcome::Transfer(ReadWriteTransfer::read(range, total)))
}

fn write(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let span = parse_transfer(call)?;
    let mut range = span.bytes(call.unit());
    let fua = has_fua_bit(call.cdb());

    let bufs = take_blocks(call, range.end - range.start)?;
    if bufs.is_empty() {
        return Ok(HandlerOutcome::Done(call.good_reply()));
    }

    // The initiator may have sent fewer blocks than the CDB names.
    range.end = range.start + crate::scsi::buffers::total(&bufs);
    Ok(HandlerOutcome::Transfer(ReadWriteTransfer::write(range, bufs, fua)))
}

fn parse_transfer(call: &CommandContext<'_>) -> Result<LbaRange, Sense> {
    if !is_six_byte_cdb(call.cdb()) {
        check_no_protection(call.cdb())?;
    }
    transfer_span(call)
}
