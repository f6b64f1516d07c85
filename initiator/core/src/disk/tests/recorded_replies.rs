//! Scans LUNs using replies that were recorded from other targets.

use base::Mono;
use block::Pool;

use super::mock_target::fill;
use crate::disk::*;
use crate::scsi::{Command, CommandOutcome, CompletedCommand, Status};

fn decode_hex(hex: &str) -> Vec<u8> {
    let digit = |c: u8| char::from(c).to_digit(16).unwrap() as u8;
    hex.trim_matches('-').as_bytes().chunks(2).map(|c| digit(c[0]) << 4 | digit(c[1])).collect()
}

fn recorded_reply(recorded: &str, command: &Command) -> (u8, Vec<u8>, Vec<u8>) {
    let c = &command.cdb;
    let name = match (c[0], c[1] & 0x1f) {
        (0x00, _) => "ready".into(),
        (0x12, 0) => "inquiry".into(),
        (0x12, _) => format!("vpd{:02x}", c[2]),
        (0xa0, _) => "luns".into(),
        (0x9e, 0x10) => "capacity16".into(),
        (0x25, _) => "capacity10".into(),
        (0x1a, _) => "modes6".into(),
        (0x5a, _) => "modes10".into(),
        (0x9e, 0x12) => "status".into(),
        (0xa3, 0x0a) => "groups".into(),
        _ => panic!("{c:02x?} was not recorded"),
    };

    let line = recorded.lines().find(|l| l.split(' ').next() == Some(&name));
    let [_, status, data, sense] = line.unwrap().split(' ').collect::<Vec<_>>()[..] else {
        panic!("{line:?}")
    };

    (decode_hex(status)[0], decode_hex(data), decode_hex(sense))
}

fn scan_recorded(recorded: &str, lun: u64) -> UnitInfo {
    let pool = Pool::default();
    let mut cx = DiskContext { now: Mono::ZERO, pool: &pool };
    let mut scan = LunScan::new();

    loop {
        if let Some(found) = scan.finish() {
            let found = found.unwrap();
            assert_eq!(found.failed, []);
            return found.luns.into_iter().find(|u| u.lun == lun << 48).unwrap();
        }

        let command = scan.poll_command(&mut cx).unwrap();
        let (status, mut data, sense) = recorded_reply(recorded, &command);
        data.truncate(command.data.len());

        let mut bufs = command.data.into_bufs();
        fill(&mut bufs, &data);

        let status = Status::from_code(status);
        let received = data.len() as u32;
        let outcome = CommandOutcome::Completed { status, sense: sense.into_iter().collect(), received };
        scan.completed(&mut cx, CompletedCommand { outcome, bufs });
    }
}

#[test]
fn recorded_tgt_replies_are_parsed() {
    let info = scan_recorded(include_str!("recorded/tgt.txt"), 1);
    assert_eq!(info.designator, "360000000000000000e00000000010001");
    assert_eq!((&*info.vendor, &*info.product, &*info.revision), ("IET", "VIRTUAL-DISK", "0001"));
    assert_eq!((&*info.serial, info.access), ("beaf11", None));
    assert_eq!((info.geometry.size_bytes, info.geometry.physical_block_bytes), (16 << 20, 4096));
    assert!(info.features.volatile_cache && info.fua && !info.features.discard && !info.features.read_only);
    assert!(!info.is_globally_unique());

    let thin = scan_recorded(include_str!("recorded/tgt-thin.txt"), 2);
    assert!(thin.features.discard && thin.write_same_unmaps && thin.features.maps);
    assert!(thin.features.zero_holes && !thin.features.discard_zeroes, "UNMAP promises no zeroes");
    assert_eq!(thin.unmap_bytes_max, u64::from(u32::MAX) * 512);
}

#[test]
fn recorded_lio_replies_are_parsed() {
    let info = scan_recorded(include_str!("recorded/lio.txt"), 0);
    assert_eq!(info.designator, "360014055f3c1b2a11112222333344445");
    assert_eq!((&*info.vendor, &*info.product, &*info.revision), ("LIO-ORG", "FILEIO", "4.0"));
    assert_eq!(info.serial, "5f3c1b2a-1111-2222-3333-444455556666");

    // LIO reports an enabled write cache in MODE SENSE, supports UNMAP, and does not promise zeroes in unmapped blocks.
    assert!(info.features.volatile_cache && info.fua && info.features.discard && !info.write_same_unmaps);
    assert!(!info.features.maps && info.unmap_bytes_max > 0);
    assert_eq!(info.access, Some((PathAccessState::Optimized, 0)));
    assert!(info.is_globally_unique());
}
