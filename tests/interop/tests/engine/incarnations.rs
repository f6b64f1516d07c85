//! Tests sessions that belong to an incarnation of a cluster node, and the SCSI commands that fence it from disks.

use std::time::Duration;

use base::NodeIncarnation;
use block::IoErrorKind;
use initiator_engine::api::{ConnectParams, InitiatorErrorKind};
use initiator_engine::{DiskChange, RawCommand};
use initiator_scsi::{Status, cdb};
use reactor::BlockingDevice;

use crate::rig::EngineFixture;

fn incarnation(text: &str) -> Option<NodeIncarnation> {
    Some(text.parse().unwrap())
}

#[test]
fn ending_incarnation_closes_its_sessions_and_next_gets_new_disks() {
    let rig = EngineFixture::new(1);
    let old = incarnation("c/1/3/7");
    let sid = rig.initiator.login_as(&rig.connect(0), old.clone()).unwrap();
    assert_eq!(rig.initiator.sessions().unwrap()[0].incarnation.as_deref(), Some("c/1/3/7"));
    let disk = BlockingDevice::open(rig.only_device()).unwrap();
    disk.write(0, &[1; 4096], false).unwrap();
    // A session without an incarnation must not be a path to the same disk, because it would bypass fencing.
    let other = rig.initiator.login(&ConnectParams { qualifier: 1, ..rig.connect(0) }).unwrap();
    let disks = rig.initiator.disks().unwrap();
    assert_eq!(disks.iter().map(|d| d.paths.len()).collect::<Vec<_>>(), [1, 1], "{disks:?}");

    assert!(rig.initiator.end_incarnations(&old.clone().unwrap()).unwrap());
    assert_eq!(disk.write(0, &[2; 4096], false).unwrap_err().kind, IoErrorKind::Gone);
    let events = rig.events.first(3);
    assert!(matches!(&events[2], DiskChange::Removed { fenced: true, .. }), "{events:?}");
    let left: Vec<_> = rig.initiator.sessions().unwrap().iter().map(|s| s.sid).collect();
    assert!(left == [other] && sid != other);
    for ended in ["c/1/3/7", "c/1/3/0", "c/1/2/5"] {
        let error = rig.initiator.login_as(&rig.connect(0), incarnation(ended)).unwrap_err();
        assert!(error.kind == InitiatorErrorKind::FatalLogin && error.message.contains(ended), "{error}");
    }
    rig.initiator.login_as(&rig.connect(0), incarnation("c/1/3/9")).unwrap();
    assert_eq!(disk.write(0, &[2; 4096], false).unwrap_err().kind, IoErrorKind::Gone);
}

#[test]
fn raw_command_returns_status_and_validates_lun_and_length() {
    let rig = EngineFixture::new(1);
    let sid = rig.initiator.login(&rig.connect(0)).unwrap();
    let limit = Duration::from_secs(20);
    let send = |lun, cdb, data_in_len| {
        rig.initiator.command(sid, lun, RawCommand { cdb, out: Vec::new(), data_in_len, limit })
    };
    let reply = send(1, cdb::inquiry(None, 96), 96).unwrap();
    assert!(reply.status == Status::Good && reply.data.len() >= 36, "{reply:?}");
    let refused = send(1, [0xff; 16], 0).unwrap();
    assert_eq!((refused.status, refused.sense.asc), (Status::CheckCondition, 0x2000));
    assert!(send(9, cdb::test_unit_ready(), 0).unwrap_err().message.contains("no LUN 9"));
    assert_eq!(send(1, cdb::inquiry(None, 96), 1 << 20).unwrap_err().kind, InitiatorErrorKind::Invalid);
}

#[test]
fn writes_use_registered_path_if_other_path_is_unregistered() {
    let rig = EngineFixture::new(1);
    let one = rig.initiator.login(&rig.connect(0)).unwrap();
    rig.initiator.login(&ConnectParams { qualifier: 1, ..rig.connect(0) }).unwrap();
    assert_eq!(rig.initiator.disks().unwrap()[0].paths.len(), 2);
    let disk = BlockingDevice::open(rig.only_device()).unwrap();
    let reserve = |sid, action, own, about| {
        let out = cdb::reserve_list(own, about, false).to_vec();
        let raw = RawCommand {
            cdb: cdb::persistent_reserve_out(action),
            out,
            data_in_len: 0,
            limit: Duration::from_secs(20),
        };
        assert_eq!(rig.initiator.command(sid, 1, raw).unwrap().status, Status::Good);
    };
    reserve(one, cdb::ReserveAction::RegisterAndIgnore, 0, 7);
    reserve(one, cdb::ReserveAction::Reserve, 7, 0);
    for at in 0..20 {
        disk.write(at * 4096, &[1; 4096], false).unwrap();
    }
}
