//! Nothing removes or replaces a locked snapshot.

use super::*;
use crate::mirrors::TransferEdit;
use crate::stream::{Completion, StreamHeader, StreamVolume, TransferScope};

fn lock(volume: &str, name: &str, until: u64) -> Edit {
    Edit::LockSnapshot(snapshot_key(volume, name), SnapshotLock { until })
}

#[test]
fn no_edit_removes_or_replaces_a_locked_snapshot() {
    let until = Fixture::latest().now + 100;
    let mut fixture =
        Fixture::latest().after(&[volume("old", ""), snapshot("old", "s"), lock("old", "s", until)]);
    fixture.run(&Edit::RenameVolume("old".into(), VolumeRename { name: "v".into(), wwn: None })).unwrap();
    fixture.reopen();

    // A backup can claim to be that snapshot.
    let id = fixture.catalog.snapshot_id("v", "s").unwrap();
    let volumes = vec![StreamVolume { name: "v".into(), size_bytes: 2 << 20, id, base: None }];
    let header = StreamHeader { snapshot: "s".into(), taken: 0, block_bytes: 512, volumes };
    let restore = TransferScope::Restore { volume: "v".into(), is_new: false, caller: String::new() };
    fixture.run(&Edit::Transfer(TransferEdit::Begin(restore.clone(), header))).unwrap();

    for edit in [
        Edit::DeleteSnapshot(snapshot_key("v", "s")),
        Edit::PurgeSnapshot(snapshot_key("v", "s")),
        Edit::delete_volume("v".into(), true, None, false),
        Edit::delete_volume("v".into(), true, None, true),
        Edit::Retire(true),
        lock("v", "s", until - 1),
    ] {
        assert_eq!(fixture.run(&edit), Err(ErrorKind::InUse), "{edit}");
    }

    let before = fixture.catalog.clone();
    fixture.run(&Edit::Transfer(TransferEdit::Commit(restore, Completion::default()))).unwrap();
    assert_eq!(fixture.catalog.snapshots, before.snapshots);
    assert_ne!(fixture.catalog.volumes["v"].device, before.volumes["v"].device);

    assert_eq!(fixture.run(&lock("v", "s", fixture.now + LOCK_SECONDS_MAX + 1)), Err(ErrorKind::Refused));
    assert_eq!(fixture.run(&Edit::Rollback(snapshot_key("v", "s"))), Ok(true));

    fixture.now = until;
    assert_eq!(fixture.run(&Edit::DeleteSnapshot(snapshot_key("v", "s"))), Ok(true));
    fixture.reopen();
}

#[test]
fn schedule_continues_around_a_locked_snapshot_and_deletes_it_afterwards() {
    let settings =
        ScheduleSettings { volumes: words("v"), every_seconds: 100, keep: 1, ..ScheduleSettings::default() };
    let mut fixture = Fixture { now: 0, ..Fixture::latest() }
        .after(&[volume("v", ""), Edit::SetSchedule("h".into(), settings)]);
    let mut run_at = |now, then: &[Edit]| {
        fixture.now = now;
        for edit in [Edit::RunSchedule("h".into())].iter().chain(then) {
            fixture.run(edit).unwrap();
        }
        Vec::from_iter(fixture.catalog.snapshots.keys().map(|(_, name)| name.as_str())).join(" ")
    };

    run_at(100, &[lock("v", "h-100", 350)]);
    assert_eq!([200, 300, 400].map(|now| run_at(now, &[])), ["h-100 h-200", "h-100 h-300", "h-400"]);
}

#[test]
fn older_pool_refuses_a_lock_that_release_0_4_would_ignore() {
    let mut fixture =
        Fixture { has_format_3: false, ..Fixture::latest() }.after(&[volume("v", ""), snapshot("v", "s")]);

    assert_eq!(fixture.run(&lock("v", "s", fixture.now + 1)), Err(ErrorKind::Refused));
}
