//! Full pools, corruption, and races with hosts.

use super::*;
use crate::journal::JOURNAL_BYTES;

/// A pool whose volume v starts with a block of ones.
fn pool_with_volume() -> (Node, OpenPool) {
    let mut node = Node::new(0, layout::DISK_BYTES_MIN);
    let mut pool = node.create().unwrap();
    node.edit(&mut pool, &new_volume("v", 1 << 30)).unwrap();
    node.volume("v").write(0, &[1; 4096]).unwrap();
    (node, pool)
}

fn first_byte(node: &Node, volume: &str) -> u8 {
    node.volume(volume).read(0, 4096).unwrap()[0]
}

#[test]
fn full_pool_warns_keeps_its_data_and_allows_deletion() {
    let (mut node, mut pool) = pool_with_volume();
    node.edit(&mut pool, &new_volume("filler", 1 << 30)).unwrap();

    let filler = node.volume("filler");
    let mut warnings = Vec::new();
    let error = (0..).find_map(|mib| {
        warnings.extend(pool.details().problems);
        filler.write(mib << 20, &vec![2; 1 << 20]).err()
    });

    assert_eq!(error.unwrap().kind, IoErrorKind::NoSpace);
    assert!(warnings[0].contains("data space is 80% full"), "{warnings:?}");

    node.volume("v").write(0, &[3; 4096]).unwrap();
    node.edit(&mut pool, &delete_volume("filler")).unwrap();
    node.volume("v").write(CHUNK, &[4; 4096]).unwrap();
    assert_eq!((first_byte(&node, "v"), pool.details().problems), (3, Vec::new()));
}

#[test]
fn deletion_frees_full_metadata() {
    let (mut node, mut pool) = pool_with_volume();

    // The next write to the volume has to copy its leaf.
    node.edit(&mut pool, &new_snapshot("v", "shared")).unwrap();
    let refusal = (0..).find_map(|number| {
        let new = NewVolume { name: format!("e{number}"), size_bytes: Some(1), ..NewVolume::default() };
        pool.edit(&Edit::CreateVolume(new), None, &mut node.target).err()
    });

    assert_eq!(refusal.unwrap().kind, ErrorKind::NoSpace);

    // Use up the rest, as writes would.
    while let Some(id) =
        Some(pool.storage.thin_mut().unused_id()).filter(|_| pool.storage.thin().status().read_only.is_none())
    {
        drop(pool.storage.thin_mut().create(&[pool_catalog::NewDevice { id, origin: None }]));
    }

    pool.storage.thin_mut().forget_garbage();
    assert_eq!(node.volume("v").write(CHUNK, &[2; 4096]).unwrap_err().kind, IoErrorKind::NoSpace);

    for number in 0..16 {
        node.edit(&mut pool, &delete_volume(&format!("e{number}"))).unwrap();
    }

    node.volume("v").write(CHUNK, &[2; 4096]).unwrap();
    assert_eq!(first_byte(&node, "v"), 1);
}

#[test]
fn one_corrupt_catalog_copy_is_repaired_and_two_are_refused() {
    let (mut node, pool) = pool_with_volume();
    let start = pool.storage.layout().journal_offset().unwrap();
    let [first, second] = [start, start + JOURNAL_BYTES / 2];
    for offset in [first, second, first + 8192, second + 8192] {
        node.disk.lower.inject_bit_rot(offset, 4096);
        assert_eq!(node.open().unwrap().catalog(), pool.catalog());
    }

    for copy in [first, second].iter() {
        node.disk.lower.inject_bit_rot(copy + 8192, 4096);
    }

    assert_eq!(node.open().err().unwrap().kind, ErrorKind::Storage);
}

#[test]
fn snapshot_waits_for_writes_in_flight_and_rollback_notices_a_late_login() {
    let (mut node, mut pool) = pool_with_volume();
    node.edit(&mut pool, &new_snapshot("v", "old")).unwrap();

    let volume = node.volume("v");
    let in_flight = volume.start(write_request(0, &[2; 4096]));
    node.edit(&mut pool, &new_snapshot("v", "s")).unwrap();
    volume.wait(&in_flight).unwrap();
    volume.write(0, &[3; 4096]).unwrap();

    let rollback = Edit::Rollback(snapshot_name("v", "s"));
    node.target.logins = vec![Some("iqn.a"), None].into();
    assert_eq!(
        (node.edit(&mut pool, &rollback).unwrap_err().kind, first_byte(&node, "v")),
        (ErrorKind::InUse, 3)
    );

    node.target.logins = vec![Some("iqn.b"); 2].into();
    assert_eq!((node.edit(&mut pool, &rollback), first_byte(&node, "v")), (Ok(true), 2));
}

#[test]
fn volume_stays_marked_as_written_after_a_discard_and_a_crash() {
    let (mut node, mut pool) = super::redundancy::populated(2, true);
    node.edit(&mut pool, &new_volume("new", 1 << 20)).unwrap();
    pool.tick(&mut node.target).unwrap();
    node.volume("db").discard(&[(0, 5 * CHUNK)]).unwrap();
    pool.flush().unwrap();

    node.crash(true);
    let pool = node.open().unwrap();
    let volumes = ["db", "new"].map(|name| &pool.catalog().volumes[name]);
    assert_eq!(volumes.map(|volume| pool.storage.thin().used_bytes(volume.device).unwrap()), [0, 0]);
    assert_eq!(volumes.map(|volume| volume.extras.was_written), [true, false]);
}

#[test]
fn renamed_volume_keeps_its_device_and_its_reservation() {
    let (mut node, mut pool) = super::redundancy::populated(2, true);
    let usage = pool.details().usage;
    let size_bytes = Some((usage.size_bytes - usage.used_bytes) * 2 / 3);
    let new = NewVolume {
        name: "v".into(),
        size_bytes,
        hosts: vec!["a".into()],
        reserved: true,
        ..NewVolume::default()
    };
    node.edit(&mut pool, &Edit::CreateVolume(new)).unwrap();

    let device = Arc::clone(&node.target.volumes["v"].device);
    let reserved = pool.storage.thin().reserved_chunks();
    let rename = pool_catalog::api::VolumeRename { name: "a".into(), wwn: None };
    node.edit(&mut pool, &Edit::RenameVolume("v".into(), rename)).unwrap();

    assert!(Arc::ptr_eq(&device, &node.target.volumes["a"].device));
    assert_eq!(pool.storage.thin().reserved_chunks(), reserved);
}

#[test]
fn rollback_unmaps_a_host_that_was_cut_off_and_notices_a_late_one() {
    let (mut node, mut pool) = pool_with_volume();
    node.edit(&mut pool, &new_snapshot("v", "s")).unwrap();
    let rollback = Edit::Rollback(snapshot_name("v", "s"));

    node.target.holders = vec![Some("iqn.a"), None].into();
    assert_eq!(node.edit(&mut pool, &rollback).unwrap_err().kind, ErrorKind::InUse);

    node.target.holders = vec![Some("iqn.a"); 2].into();
    node.edit(&mut pool, &rollback).unwrap();
    assert!(node.target.volumes.is_empty());
    assert_eq!(node.open().unwrap().catalog().bindings["iqn.a"][&1].volume, None);
}

#[test]
fn latest_reservations_and_fences_survive_a_crash() {
    let (mut node, mut pool) = pool_with_volume();
    for (wwn, text) in [("60", Some("old")), ("61", Some("gone")), ("60", Some("new")), ("61", None)] {
        pool.store_reservations(wwn, text.map(Into::into)).unwrap();
    }
    pool.store_fences(vec!["node".into()]).unwrap();

    node.crash(true);
    let mut pool = node.open().unwrap();
    let handover =
        Handover { reservations: [("60".into(), "new".into())].into(), fences: vec!["node".into()] };
    assert_eq!(node.target.handovers, [handover]);

    pool.drop_orphaned_reservations().unwrap();
    pool.store_fences(Vec::new()).unwrap();
    assert_eq!(pool.handover(), None);
}

#[test]
fn volume_that_the_target_refuses_is_not_created() {
    let (mut node, mut pool) = pool_with_volume();
    node.target.luns_max = 1;
    assert_eq!(node.edit(&mut pool, &new_volume("w", 1)).unwrap_err().kind, ErrorKind::Refused);
    assert_eq!(pool.storage.thin().garbage().len(), 1);
    assert_eq!(Vec::from_iter(node.open().unwrap().catalog().volumes.keys()), ["v"]);
}

#[test]
fn pool_that_was_fenced_never_writes_again() {
    let (mut node, mut pool) = pool_with_volume();
    node.crash(false);
    assert_eq!(node.volume("v").write(0, &[2; 4096]).unwrap_err().kind, IoErrorKind::Fenced);
    assert_eq!(node.edit(&mut pool, &new_snapshot("v", "s")).unwrap_err().kind, ErrorKind::Unavailable);
}

#[test]
fn volumes_stop_if_the_outcome_of_a_rollback_is_unknown() {
    let (mut node, mut pool) = pool_with_volume();
    node.edit(&mut pool, &new_snapshot("v", "s")).unwrap();

    for requests in 0.. {
        pool = node.open().unwrap();
        node.fail_after(requests);

        let result = node.edit(&mut pool, &Edit::Rollback(snapshot_name("v", "s")));
        node.fail_after(u64::MAX);

        // If the volume accepts a write after a transient error, the write must survive.
        let value = 10 + requests as u8;
        if node.volume("v").write(0, &[value; 4096]).is_ok() {
            node.open().unwrap();
            assert_eq!(first_byte(&node, "v"), value, "after {requests} requests");
        }

        if result.is_ok() {
            break;
        }
    }
}

#[test]
fn request_for_extents_does_bounded_work() {
    let mut node = Node::new(0, 256 << 20);
    let mut pool = node.create().unwrap();
    node.edit(&mut pool, &new_volume("v", 1 << 30)).unwrap();
    let volume = node.volume("v");
    for mib in 0..65 {
        volume.write(mib << 20, &vec![1; 1 << 20]).unwrap();
    }

    let extents = volume.run(Request::new(Op::Map, 0, 1 << 30)).unwrap().extents;
    assert_eq!(extents, [block::Extent { offset: 0, len: 64 << 20, state: block::ExtentState::Mapped }]);
}
