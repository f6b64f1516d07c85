//! Builders for SCSI commands and their data.

use crate::simulation::BLOCK;

pub type Cmd = (Vec<u8>, Vec<u8>);

pub const RESERVE: u8 = 1;
pub const RELEASE: u8 = 2;
pub const CLEAR: u8 = 3;
pub const PREEMPT_AND_ABORT: u8 = 5;
pub const REGISTER: u8 = 6;

/// PERSISTENT RESERVE OUT with the type Write Exclusive, Registrants Only.
pub fn pr_out(action: u8, key: u64, action_key: u64) -> Cmd {
    let data = [&key.to_be_bytes()[..], &action_key.to_be_bytes(), &[0; 8]].concat();
    (vec![0x5f, action, 5, 0, 0, 0, 0, 0, 24, 0], data)
}

pub fn without_data(cdb: &[u8]) -> Cmd {
    (cdb.to_vec(), Vec::new())
}

/// PERSISTENT RESERVE IN.
pub fn pr_in(action: u8) -> Cmd {
    without_data(&[0x5e, action, 0, 0, 0, 0, 0, 0xff, 0xff, 0])
}

/// A 6-byte command without parameters: RESERVE(6), RELEASE(6) or TEST UNIT READY.
pub fn six_byte(opcode: u8) -> Cmd {
    without_data(&[opcode, 0, 0, 0, 0, 0])
}

fn block(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(BLOCK / 8)
}

pub fn read() -> Cmd {
    without_data(&[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0])
}

pub fn write(lba: u8, number: u64) -> Cmd {
    (vec![0x2a, 0, 0, 0, 0, lba, 0, 0, 1, 0], block(number))
}

pub fn compare_and_write(old: u64, new: u64) -> Cmd {
    (vec![0x89, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0], [block(old), block(new)].concat())
}
