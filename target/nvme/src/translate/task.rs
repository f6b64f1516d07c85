//! Builds SCSI tasks, and reads their replies.

use block::Buf;
use target_core::scsi::{self, ScsiReply};

use crate::entry::field;
use crate::status::Status;

/// A CDB of 16 bytes with the layout of READ(16).
#[inline]
pub(super) fn cdb(opcode: u8, flags: u8, lba: u64, blocks: u64) -> [u8; 16] {
    let mut cdb = [0; 16];
    cdb[..2].copy_from_slice(&[opcode, flags]);
    cdb[2..10].copy_from_slice(&lba.to_be_bytes());
    cdb[10..14].copy_from_slice(&(blocks as u32).to_be_bytes());
    cdb
}

/// A task that returns up to `len` bytes.
#[inline]
pub(super) fn reading(cdb: &[u8], len: u32) -> scsi::Command {
    scsi::Command { cdb: cdb.into(), expected_in: len, ..scsi::Command::default() }
}

/// A task with data.
#[inline]
pub(super) fn writing(cdb: &[u8], data: impl IntoIterator<Item = Buf>) -> scsi::Command {
    let data_out = block::Bufs::from_iter(data);
    let expected_out = data_out.iter().map(|buf| buf.len() as u32).sum();

    scsi::Command { cdb: cdb.into(), expected_out, data_out, ..scsi::Command::default() }
}

/// Fails unless a task has succeeded.
#[inline]
pub(super) fn check(reply: &ScsiReply) -> Result<(), Status> {
    match reply.status {
        scsi::Status::Good | scsi::Status::ConditionMet => Ok(()),
        scsi::Status::ReservationConflict => Err(Status::RESERVATION_CONFLICT),
        scsi::Status::CheckCondition => Err(status_of(reply.sense.as_deref().unwrap_or_default())),
        scsi::Status::Busy
        | scsi::Status::TaskSetFull
        | scsi::Status::AcaActive
        | scsi::Status::TaskAborted => Err(Status::PATH_ERROR),
    }
}

/// Translates sense data of either format (SPC-4 4.5).
#[cold]
fn status_of(sense: &[u8]) -> Status {
    let (key, code) = match field(sense, 0) {
        [0x72 | 0x73, key, code, qualifier] => (key, [code, qualifier]),
        [_, _, key, _] => (key, field(sense, 12)),
    };

    match (key & 0x0f, code) {
        (0x2, _) => Status::NAMESPACE_NOT_READY,
        (0x3, [0x11, _]) => Status::READ_ERROR,
        (0x3, _) => Status::WRITE_FAULT,
        (0x5, [0x20, _]) => Status::INVALID_OPCODE,
        (0x5, [0x21, _]) => Status::LBA_OUT_OF_RANGE,
        (0x5, [0x25, _]) => Status::INVALID_NAMESPACE,
        (0x5, [0x24 | 0x26, _]) => Status::INVALID_FIELD,
        (0x7, [0x27, 0x07]) => Status::CAPACITY_EXCEEDED,
        (0x7, _) => Status::WRITE_PROTECTED,
        (0xb, _) => Status::PATH_ERROR,
        (0xe, _) => Status::COMPARE_FAILURE,
        _ => Status::INTERNAL_ERROR,
    }
}
