//! The commands that a disk initiator sends, as CDBs padded to 16 bytes (SPC-4 6, SBC-3 5).

/// A command descriptor block, padded with zeroes.
pub type Cdb = [u8; 16];

fn put(cdb: &mut Cdb, at: usize, value: &[u8]) {
    cdb[at..at + value.len()].copy_from_slice(value);
}

fn with_opcode(opcode: u8) -> Cdb {
    let mut c = [0; 16];
    c[0] = opcode;
    c
}

/// TEST UNIT READY (SPC-4 6.47).
pub fn test_unit_ready() -> Cdb {
    with_opcode(0x00)
}

/// INQUIRY for `allocation` bytes of the standard data, or of a page of vital product data (SPC-4 6.6).
pub fn inquiry(page: Option<u8>, allocation: u16) -> Cdb {
    let mut c = with_opcode(0x12);
    if let Some(page) = page {
        c[1] = 1;
        c[2] = page;
    }

    put(&mut c, 3, &allocation.to_be_bytes());
    c
}

/// REPORT LUNS, excluding well-known logical units (SPC-4 6.33).
pub fn report_luns(allocation: u32) -> Cdb {
    let mut c = with_opcode(0xa0);
    put(&mut c, 6, &allocation.to_be_bytes());
    c
}

/// MODE SENSE(6) for the current values of a page, without block descriptors (SPC-4 6.11).
pub fn mode_sense6(page: u8, allocation: u8) -> Cdb {
    let mut c = with_opcode(0x1a);
    c[1] = 0x08;
    c[2] = page & 0x3f;
    c[4] = allocation;
    c
}

/// MODE SENSE(10) for the current values of a page, without block descriptors (SPC-4 6.12).
pub fn mode_sense10(page: u8, allocation: u16) -> Cdb {
    let mut c = with_opcode(0x5a);
    c[1] = 0x08;
    c[2] = page & 0x3f;
    put(&mut c, 7, &allocation.to_be_bytes());
    c
}

/// READ CAPACITY(10) (SBC-3 5.15).
pub fn read_capacity10() -> Cdb {
    with_opcode(0x25)
}

/// READ CAPACITY(16) (SBC-3 5.16).
pub fn read_capacity16(allocation: u32) -> Cdb {
    let mut c = with_opcode(0x9e);
    c[1] = 0x10;
    put(&mut c, 10, &allocation.to_be_bytes());
    c
}

/// GET LBA STATUS from `lba` on (SBC-3 5.6).
pub fn get_lba_status(lba: u64, allocation: u32) -> Cdb {
    let mut c = with_opcode(0x9e);
    c[1] = 0x12;
    put(&mut c, 2, &lba.to_be_bytes());
    put(&mut c, 10, &allocation.to_be_bytes());
    c
}

/// REPORT TARGET PORT GROUPS (SPC-4 6.37).
pub fn report_target_port_groups(allocation: u32) -> Cdb {
    let mut c = with_opcode(0xa3);
    c[1] = 0x0a;
    put(&mut c, 6, &allocation.to_be_bytes());
    c
}

/// Builds a READ or WRITE. It has the 10-byte form if the values fit, because old devices support no other. Otherwise it has the
/// 16-byte form.
fn transfer(short: u8, long: u8, lba: u64, blocks: u32, flags: u8) -> Cdb {
    match (u32::try_from(lba), u16::try_from(blocks)) {
        (Ok(lba), Ok(blocks)) => {
            let mut c = with_opcode(short);
            c[1] = flags;
            put(&mut c, 2, &lba.to_be_bytes());
            put(&mut c, 7, &blocks.to_be_bytes());
            c
        }
        _ => {
            let mut c = with_opcode(long);
            c[1] = flags;
            put(&mut c, 2, &lba.to_be_bytes());
            put(&mut c, 10, &blocks.to_be_bytes());
            c
        }
    }
}

/// READ(10) or READ(16) (SBC-3 5.11, 5.13).
pub fn read(lba: u64, blocks: u32) -> Cdb {
    transfer(0x28, 0x88, lba, blocks, 0)
}

/// WRITE(10) or WRITE(16), optionally with FUA (SBC-3 5.32, 5.34).
pub fn write(lba: u64, blocks: u32, fua: bool) -> Cdb {
    transfer(0x2a, 0x8a, lba, blocks, if fua { 0x08 } else { 0 })
}

/// SYNCHRONIZE CACHE(10) for the whole LUN (SBC-3 5.21).
pub fn synchronize_cache() -> Cdb {
    with_opcode(0x35)
}

/// The size of the parameter list of [`unmap`].
pub const UNMAP_LIST_BYTES: usize = 24;

/// UNMAP with one block descriptor (SBC-3 5.28).
pub fn unmap() -> Cdb {
    let mut c = with_opcode(0x42);
    put(&mut c, 7, &(UNMAP_LIST_BYTES as u16).to_be_bytes());
    c
}

/// The parameter list of [`unmap`].
pub fn unmap_list(lba: u64, blocks: u32) -> [u8; UNMAP_LIST_BYTES] {
    let mut l = [0; UNMAP_LIST_BYTES];
    l[0..2].copy_from_slice(&22u16.to_be_bytes());
    l[2..4].copy_from_slice(&16u16.to_be_bytes());
    l[8..16].copy_from_slice(&lba.to_be_bytes());
    l[16..20].copy_from_slice(&blocks.to_be_bytes());
    l
}

/// WRITE SAME(16) with one block of data (SBC-3 5.45). With `unmap`, the LUN may free the space.
pub fn write_same(lba: u64, blocks: u32, unmap: bool) -> Cdb {
    let mut c = with_opcode(0x93);
    c[1] = if unmap { 0x08 } else { 0 };
    put(&mut c, 2, &lba.to_be_bytes());
    put(&mut c, 10, &blocks.to_be_bytes());
    c
}

/// PERSISTENT RESERVE IN, READ KEYS: lists the registered keys (SPC-4 6.15.2).
pub fn read_keys(allocation: u16) -> Cdb {
    let mut c = with_opcode(0x5e);
    put(&mut c, 7, &allocation.to_be_bytes());
    c
}

/// PERSISTENT RESERVE IN, READ RESERVATION: returns the reservation's holder (SPC-4 6.15.3).
pub fn read_reservation(allocation: u16) -> Cdb {
    let mut c = read_keys(allocation);
    c[1] = 0x01;
    c
}

/// The service action of PERSISTENT RESERVE OUT (SPC-4 6.16.2). Reservations have type 5: write exclusive, registrants only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ReserveAction {
    /// REGISTER: changes the key of a registered path. It fails if the given key is not the path's current key.
    Register = 0x00,
    /// RESERVE.
    Reserve = 0x01,
    /// PREEMPT AND ABORT: removes all registrations with the given key, and aborts their commands.
    PreemptAndAbort = 0x05,
    /// REGISTER AND IGNORE EXISTING KEY.
    RegisterAndIgnore = 0x06,
}

/// WRITE EXCLUSIVE - REGISTRANTS ONLY (SPC-4 table 141).
pub const REGISTRANTS_ONLY: u8 = 5;
/// The size of the parameter list of [`persistent_reserve_out`].
pub const RESERVE_LIST_BYTES: usize = 24;

/// PERSISTENT RESERVE OUT (SPC-4 6.16).
pub fn persistent_reserve_out(action: ReserveAction) -> Cdb {
    let mut c = with_opcode(0x5f);
    c[1] = action as u8;

    if !matches!(action, ReserveAction::Register | ReserveAction::RegisterAndIgnore) {
        c[2] = REGISTRANTS_ONLY;
    }

    put(&mut c, 5, &(RESERVE_LIST_BYTES as u32).to_be_bytes());
    c
}

/// Builds the PERSISTENT RESERVE OUT parameter list from this initiator's key, the service action key, and whether registrations
/// persist through a power loss.
pub fn reserve_list(key: u64, service_action_key: u64, aptpl: bool) -> [u8; RESERVE_LIST_BYTES] {
    let mut l = [0; RESERVE_LIST_BYTES];
    l[..8].copy_from_slice(&key.to_be_bytes());
    l[8..16].copy_from_slice(&service_action_key.to_be_bytes());
    l[20] = u8::from(aptpl);
    l
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_cdbs_encode_the_type_except_for_registration() {
        let c = persistent_reserve_out(ReserveAction::PreemptAndAbort);
        assert_eq!(c[..10], [0x5f, 5, 5, 0, 0, 0, 0, 0, 24, 0]);
        assert_eq!(persistent_reserve_out(ReserveAction::RegisterAndIgnore)[..3], [0x5f, 6, 0]);
        assert_eq!(read_reservation(0x0102)[..9], [0x5e, 1, 0, 0, 0, 0, 0, 1, 2]);

        let l = reserve_list(1, 0x0203, true);
        assert_eq!((l[7], &l[14..21]), (1, &[2, 3, 0, 0, 0, 0, 1][..]));
    }

    #[test]
    fn ten_byte_cdb_is_used_when_lba_and_length_fit() {
        assert_eq!(read(0x01020304, 0xffff)[..10], [0x28, 0, 1, 2, 3, 4, 0, 0xff, 0xff, 0]);
        let long = read(0x01020304, 0x10000);
        assert_eq!(long, [0x88, 0, 0, 0, 0, 0, 1, 2, 3, 4, 0, 1, 0, 0, 0, 0]);
        assert_eq!(write(1 << 32, 8, true)[..14], [0x8a, 8, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 8]);
    }

    #[test]
    fn unmap_encodes_its_length_fields() {
        let l = unmap_list(5, 7);
        assert_eq!(unmap()[7..9], [0, 24]);
        assert_eq!(l[..8], [0, 22, 0, 16, 0, 0, 0, 0]);
        assert_eq!(l[8..], [0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 7, 0, 0, 0, 0]);
    }
}
