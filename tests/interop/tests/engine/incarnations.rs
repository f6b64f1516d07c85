//! Tests sessions that belong to an incarnation of a cluster node, and the SCSI commands that fence it from disks.

use std::time::Duration;

use base::NodeIncarnation;
use block::IoErrorKind;
use initiator_core::scsi::{Status, cdb};
use initiator_engine::api::{ConnectParams, InitiatorErrorKind};
use initiator_engine::{DiskChange, RawCommand};
use reactor::BlockingDevice;

use crate::fixture::EngineFixture;

fn incarnation(text: &str) -> Option<NodeIncarnation> {
    Some(text.parse().unwrap())
}

#[test]
fn ending_incarnation_closes_its_sessions_and_next_gets_new_disks() {
    let fixture = EngineFixture::new(1);
    let old = incarnation("c/1/3/7");
    let sid = fixture.initiator.login_as(&fixture.connect(0), old.clone()).unwrap();
    assert_eq!(fixture.initiator.sessions().unwrap()[0].incarnation.as_deref(), Some("c/1/3/7"));
    let disk = BlockingDevice::open(fixture.only_device()).unwrap();
    disk.write(0, &[1; 4096], false).unwrap();
    // A session without an incarnation must not be a path to the same disk, because it would bypass fencing.
    let other = fixture.initiator.login(&ConnectParams { qualifier: 1, ..fixture.connect(0) }).unwrap();
    let disks = fixture.initiator.disks().unwrap();
    assert_eq!(disks.iter().map(|d| d.paths.len()).collect::<Vec<_>>(), [1, 1], "{disks:?}");

    assert!(fixture.initiator.end_incarnations(&old.clone().unwrap()).unwrap());
    assert_eq!(disk.write(0, &[2; 4096], false).unwrap_err().kind, IoErrorKind::Gone);
    let events = fixture.events.wait_for_count(3);
    assert!(matches!(&events[2], DiskChange::Removed { fenced: true, .. }), "{events:?}");
    let left: Vec<_> = fixture.initiator.sessions().unwrap().iter().map(|s| s.sid).collect();
    assert!(left == [other] && sid != other);
    for ended in ["c/1/3/7", "c/1/3/0", "c/1/2/5"] {
        let error = fixture.initiator.login_as(&fixture.connect(0), incarnation(ended)).unwrap_err();
        assert!(error.kind == InitiatorErrorKind::FatalLogin && error.message.contains(ended), "{error}");
    }
    fixture.initiator.login_as(&fixture.connect(0), incarnation("c/1/3/9")).unwrap();
    assert_eq!(disk.write(0, &[2; 4096], false).unwrap_err().kind, IoErrorKind::Gone);
}

#[test]
fn session_from_outside_the_cluster_joins_the_incarnation_with_its_disk() {
    let fixture = EngineFixture::new(1);
    let joined = incarnation("c/1/3/0").unwrap();
    fixture.initiator.login(&fixture.connect(0)).unwrap();
    let disk = BlockingDevice::open(fixture.only_device()).unwrap();
    disk.write(0, &[1; 4096], false).unwrap();

    fixture.initiator.declare_incarnation(&joined).unwrap();
    disk.flush().unwrap();
    assert_eq!(disk.read(0, 4096).unwrap()[..], [1; 4096]);
    assert_eq!(fixture.initiator.sessions().unwrap()[0].incarnation.as_deref(), Some("c/1/3/0"));

    let second = ConnectParams { qualifier: 1, ..fixture.connect(0) };
    fixture.initiator.login_as(&second, incarnation("c/1/3/7")).unwrap();
    assert_eq!(Vec::from_iter(fixture.initiator.disks().unwrap().iter().map(|d| d.paths.len())), [2]);

    assert!(fixture.initiator.end_incarnations(&incarnation("c/1/3/7").unwrap()).unwrap());
    assert_eq!(disk.write(0, &[2; 4096], false).unwrap_err().kind, IoErrorKind::Gone);
}

#[test]
fn raw_command_returns_status_and_validates_lun_and_length() {
    let fixture = EngineFixture::new(1);
    let sid = fixture.initiator.login(&fixture.connect(0)).unwrap();
    let limit = Duration::from_secs(20);
    let send = |lun, cdb, data_in_len| {
        fixture.initiator.command(sid, lun, RawCommand { cdb, out: Vec::new(), data_in_len, limit })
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
    let fixture = EngineFixture::new(1);
    let one = fixture.initiator.login(&fixture.connect(0)).unwrap();
    fixture.initiator.login(&ConnectParams { qualifier: 1, ..fixture.connect(0) }).unwrap();
    assert_eq!(fixture.initiator.disks().unwrap()[0].paths.len(), 2);

    let disk = BlockingDevice::open(fixture.only_device()).unwrap();
    let reserve = |sid, action, key, action_key| {
        let out = cdb::reserve_list(key, action_key, false).to_vec();
        let raw = RawCommand {
            cdb: cdb::persistent_reserve_out(action),
            out,
            data_in_len: 0,
            limit: Duration::from_secs(20),
        };

        assert_eq!(fixture.initiator.command(sid, 1, raw).unwrap().status, Status::Good);
    };

    reserve(one, cdb::ReserveAction::RegisterAndIgnore, 0, 7);
    reserve(one, cdb::ReserveAction::Reserve, 7, 0);

    for at in 0..20 {
        disk.write(at * 4096, &[1; 4096], false).unwrap();
    }
}
