//! Checks that the initiator's commands match the target's command table.

use initiator_core::scsi::cdb::{self, ReserveAction};
use target_core::scsi;

#[test]
fn target_knows_name_of_every_initiator_command() {
    let far = 1 << 32;
    for (cdb, name) in [
        (cdb::test_unit_ready(), "TEST UNIT READY"),
        (cdb::inquiry(None, 36), "INQUIRY"),
        (cdb::report_luns(16), "REPORT LUNS"),
        (cdb::mode_sense6(8, 255), "MODE SENSE(6)"),
        (cdb::mode_sense10(8, 255), "MODE SENSE(10)"),
        (cdb::read_capacity10(), "READ CAPACITY(10)"),
        (cdb::read_capacity16(32), "READ CAPACITY(16)"),
        (cdb::get_lba_status(0, 24), "GET LBA STATUS"),
        (cdb::report_target_port_groups(255), "REPORT TARGET PORT GROUPS"),
        (cdb::read(0, 1), "READ(10)"),
        (cdb::read(far, 1), "READ(16)"),
        (cdb::write(0, 1, true), "WRITE(10)"),
        (cdb::write(far, 1, true), "WRITE(16)"),
        (cdb::synchronize_cache(), "SYNCHRONIZE CACHE(10)"),
        (cdb::unmap(), "UNMAP"),
        (cdb::write_same(0, 1, true), "WRITE SAME(16)"),
        (cdb::read_keys(8), "PERSISTENT RESERVE IN, READ KEYS"),
        (cdb::read_reservation(8), "PERSISTENT RESERVE IN, READ RESERVATION"),
        (cdb::persistent_reserve_out(ReserveAction::Reserve), "PERSISTENT RESERVE OUT, RESERVE"),
        (
            cdb::persistent_reserve_out(ReserveAction::PreemptAndAbort),
            "PERSISTENT RESERVE OUT, PREEMPT AND ABORT",
        ),
        (
            cdb::persistent_reserve_out(ReserveAction::RegisterAndIgnore),
            "PERSISTENT RESERVE OUT, REGISTER AND IGNORE EXISTING KEY",
        ),
    ] {
        assert_eq!(scsi::command_name(&cdb), Some(name), "{cdb:02x?}");
    }
}
