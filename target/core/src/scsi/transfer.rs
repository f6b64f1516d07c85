//! Transfers the blocks of a command. This is the hot path, and does not allocate. A write takes a shared lock on its range. A read
//! checks whether an atomic write ran concurrently, and if so reads again with the range locked.

use base::limits::TRANSFER_BYTES_MAX;
use block::Bufs;

use crate::scsi::api::{DataIn, ScsiReply, Status, TaskInput};
use crate::scsi::buffers::truncate_bufs;
use crate::scsi::cdb::{be16, be24, be32, be64, flag, u8_at};
use crate::scsi::context::CommandContext;
use crate::scsi::io_op::IoOp;
use crate::scsi::logical_unit::LogicalUnit;
use crate::scsi::range_lock::{ByteRange, RangeAccess};
use crate::scsi::sense::{Asc, CommandError, Sense};
use crate::scsi::step::TaskStep;

/// The LOGICAL BLOCK ADDRESS and block count of a CDB with the usual layout for its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LbaRange {
    pub(crate) lba: u64,
    pub(crate) blocks: u64,
}

impl LbaRange {
    pub(crate) fn of(cdb: &[u8]) -> LbaRange {
        match u8_at(cdb, 0) >> 5 {
            0 => {
                let n = u64::from(u8_at(cdb, 4));
                let lba = u64::from(be24(cdb, 1) & 0x1f_ffff);
                LbaRange { lba, blocks: if n == 0 { 256 } else { n } }
            }
            4 => LbaRange { lba: be64(cdb, 2), blocks: u64::from(be32(cdb, 10)) },
            5 => LbaRange { lba: u64::from(be32(cdb, 2)), blocks: u64::from(be32(cdb, 6)) },
            _ => LbaRange { lba: u64::from(be32(cdb, 2)), blocks: u64::from(be16(cdb, 7)) },
        }
    }

    /// The offset of the block count in the CDB.
    pub(crate) fn transfer_length_offset(cdb: &[u8]) -> usize {
        match u8_at(cdb, 0) >> 5 {
            0 => 4,
            4 => 10,
            5 => 6,
            _ => 7,
        }
    }

    /// Checks that the span lies within the LUN. Even an empty span must begin within it (SBC-3 4.4.2).
    pub(crate) fn check(self, unit: &LogicalUnit) -> Result<(), Sense> {
        let size = unit.blocks();
        if self.lba >= size {
            return Err(Sense::out_of_range(self.lba));
        }
        if self.blocks > size - self.lba {
            return Err(Sense::out_of_range(size));
        }

        Ok(())
    }

    /// The span as a byte range. The span must have been checked.
    pub(crate) fn bytes(self, unit: &LogicalUnit) -> ByteRange {
        ByteRange { start: self.lba << unit.shift, end: (self.lba + self.blocks) << unit.shift }
    }
}

/// The span of a command that transfers its blocks, checked against the LUN and MAXIMUM TRANSFER LENGTH.
pub(crate) fn transfer_span(call: &CommandContext<'_>) -> Result<LbaRange, Sense> {
    let span = LbaRange::of(call.cdb());
    span.check(call.unit())?;

    if span.blocks > u64::from(TRANSFER_BYTES_MAX) >> call.unit().shift {
        return Err(Sense::field(LbaRange::transfer_length_offset(call.cdb())));
    }

    Ok(span)
}

/// RDPROTECT, WRPROTECT, VRPROTECT and ORPROTECT: without protection information they must be zero (SBC-3 4.22).
pub(crate) fn check_no_protection(cdb: &[u8]) -> Result<(), Sense> {
    if u8_at(cdb, 1) & 0xe0 == 0 { Ok(()) } else { Err(Sense::field_bit(1, 7)) }
}

/// Whether the CDB sets FUA. A writer must also check [`LogicalUnit::write_through`] after locking its range, so that no cached
/// write completes after the cache was turned off.
pub(crate) fn has_fua_bit(cdb: &[u8]) -> bool {
    !is_six_byte_cdb(cdb) && flag(cdb, 1, 3)
}

/// The six-byte commands have neither FUA nor protection bits, because their byte 1 is part of the address.
pub(crate) fn is_six_byte_cdb(cdb: &[u8]) -> bool {
    u8_at(cdb, 0) < 0x20
}

fn data_out_len(call: &CommandContext<'_>) -> u64 {
    call.command.data_out.iter().map(|b| b.len() as u64).sum()
}

/// Takes at most `len` bytes of write data. If the initiator sent fewer blocks than that, those blocks are used and the residual
/// reports the shortfall (FCP-4 9.4.2 case a, RFC 7143 11.4.5.1). Short data that ends in a partial block is rejected (case b).
pub(crate) fn take_blocks(call: &mut CommandContext<'_>, len: u64) -> Result<Bufs, CommandError> {
    call.transfer_len = Some(len);

    let ends_in_partial_block =
        data_out_len(call) < len && !data_out_len(call).is_multiple_of(1 << call.unit().shift);
    if ends_in_partial_block {
        return Err(Sense::illegal(Asc::INVALID_FIELD_IN_INFORMATION_UNIT).into());
    }

    let mut bufs = std::mem::take(&mut call.command.data_out);
    truncate_bufs(&mut bufs, len);
    Ok(bufs)
}

/// Takes exactly `len` bytes of write data, for a command that cannot be executed in part. Any other amount is refused.
pub(crate) fn take_exactly(call: &mut CommandContext<'_>, len: u64) -> Result<Bufs, CommandError> {
    call.transfer_len = Some(len);
    if data_out_len(call) != len {
        return Err(Sense::illegal(Asc::INVALID_FIELD_IN_INFORMATION_UNIT).into());
    }

    Ok(std::mem::take(&mut call.command.data_out))
}

/// A READ or WRITE in progress.
pub(crate) struct ReadWriteTransfer {
    range: ByteRange,
    kind: TransferKind,
}

enum TransferKind {
    Read {
        /// Bytes that the CDB asks for.
        total: u64,
        /// The number of atomic writes that had ended when the read began.
        atomic_writes_ended: u64,
        locked: bool,
    },
    Write {
        bufs: Bufs,
        fua: bool,
    },
}

/// GOOD with the data of a read, of which the CDB asked for `total` bytes.
pub(crate) fn read_reply(bufs: Bufs, total: u64) -> ScsiReply {
    ScsiReply { status: Status::Good, sense: None, data_in: DataIn::Bufs(bufs), transfer_len: total }
}

impl ReadWriteTransfer {
    /// A read of `range`, of which the CDB asks for `total` bytes.
    pub(crate) fn read(range: ByteRange, total: u64) -> Self {
        ReadWriteTransfer { range, kind: TransferKind::Read { total, atomic_writes_ended: 0, locked: false } }
    }

    pub(crate) fn write(range: ByteRange, bufs: Bufs, fua: bool) -> Self {
        ReadWriteTransfer { range, kind: TransferKind::Write { bufs, fua } }
    }

    /// Advances the transfer. The first input is [`TaskInput::Start`].
    pub(crate) fn step(
        &mut self,
        call: &mut CommandContext<'_>,
        input: TaskInput,
    ) -> Result<TaskStep, CommandError> {
        match &mut self.kind {
            TransferKind::Read { total, atomic_writes_ended: ended_before, locked } => match input {
                TaskInput::Io { result, bufs, .. } => {
                    result.map_err(|e| Sense::from_io(&e, false, call.unit().shift))?;
                    if !*locked && call.unit().atomic_begun() != *ended_before {
                        *locked = true;
                        if !call.lock_range(self.range, RangeAccess::Read(call.nexus_id())) {
                            return Ok(TaskStep::Wait);
                        }

                        return Ok(read_step(self.range));
                    }

                    let mut bufs = bufs;
                    truncate_bufs(&mut bufs, u64::from(call.command.expected_in).min(*total));
                    Ok(TaskStep::Done(read_reply(bufs, *total)))
                }
                TaskInput::Start if call.attached.delays_read(self.range) => {
                    *locked = true;
                    let is_held = call.lock_range(self.range, RangeAccess::Read(call.nexus_id()));
                    Ok(if is_held { read_step(self.range) } else { TaskStep::Wait })
                }
                TaskInput::Woken if *locked && !call.is_range_locked() => Ok(TaskStep::Wait),
                _ => {
                    *ended_before = call.unit().atomic_ended();
                    Ok(read_step(self.range))
                }
            },
            TransferKind::Write { bufs, fua } => match input {
                TaskInput::Start => {
                    let is_held = call.lock_range(self.range, RangeAccess::Write(call.nexus_id()));
                    Ok(if is_held { write_step(call.unit(), self.range, bufs, *fua) } else { TaskStep::Wait })
                }
                TaskInput::Woken if !call.is_range_locked() => Ok(TaskStep::Wait),
                TaskInput::Io { result, .. } => {
                    result.map_err(|e| Sense::from_io(&e, true, call.unit().shift))?;
                    Ok(TaskStep::Done(call.good_reply()))
                }
                _ => Ok(write_step(call.unit(), self.range, bufs, *fua)),
            },
        }
    }
}

/// The write of a range that is locked. The cache setting is read only now, so that no cached write completes after the cache was
/// turned off.
fn write_step(unit: &LogicalUnit, range: ByteRange, bufs: &mut Bufs, has_fua: bool) -> TaskStep {
    let bufs = std::mem::take(bufs);
    let fua = has_fua || unit.write_through();
    TaskStep::Io { on: None, op: IoOp::Write { offset: range.start, bufs, fua } }
}

fn read_step(range: ByteRange) -> TaskStep {
    // The length fits in a u32, because no transfer exceeds TRANSFER_BYTES_MAX.
    TaskStep::Io { on: None, op: IoOp::Read { offset: range.start, len: (range.end - range.start) as u32 } }
}
