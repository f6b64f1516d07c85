//! Pools whose metadata or catalog is full.

use clvm_core::thin::PoolMessage;
use pool_catalog::api::VolumeUpdate;
use pool_catalog::{Change, Secret};

use super::redundancy::{fill, populated, verify};
use super::*;
use crate::label::BORROWED_METADATA;
use crate::thin_devices::BORROWED_DEVICE;

const MIB: u64 = 1 << 20;
const CLONES: u64 = 32;

fn clone_name(number: u64) -> String {
    format!("vm{number}")
}

/// A pool with clones of a volume that has two leaves. The first write to each clone needs metadata blocks.
fn with_clones() -> (Node, OpenPool) {
    let mut node = Node::new(2, 128 * MIB);
    let mut pool = node.create().unwrap();
    node.edit(&mut pool, &new_volume("db", 1 << 30)).unwrap();
    fill(&node, "db", 0..254);

    for name in (0..CLONES).map(clone_name) {
        let clone =
            NewVolume { name, source: Some("db".into()), hosts: vec!["a".into()], ..NewVolume::default() };
        node.edit(&mut pool, &Edit::CreateVolume(clone)).unwrap();
    }
    (node, pool)
}

/// Fills the metadata with empty devices.
fn fill_metadata(pool: &OpenPool) {
    let (used, total) = pool.storage.thin().status().metadata;
    let messages = Vec::from_iter((100_000..).take((total - used) as usize).map(PoolMessage::CreateThin));
    let refusal = pool.storage.thin().run(|pool, io| pool.execute_messages(&messages, io)).unwrap_err();
    assert_eq!(refusal.kind, ErrorKind::NoSpace);
}

fn write(node: &Node, name: &str, chunk: u64) -> Result<(), IoErrorKind> {
    node.volume(name).write(chunk * CHUNK, &[7; 4096]).map_err(|error| error.kind)
}

fn metadata_mib(pool: &OpenPool) -> u64 {
    pool.details().usage.metadata_bytes / MIB
}

/// Checks that the pool has borrowed exactly the chunks that its metadata has grown by.
fn check_borrowed(pool: &OpenPool) {
    let grown_mib = metadata_mib(pool) - 4;

    assert_eq!(pool.storage.thin().used_bytes(BORROWED_DEVICE).unwrap(), 2 * grown_mib * MIB);
    assert!(pool.labels().iter().all(|label| label.features.contains(BORROWED_METADATA) == (grown_mib > 0)));
}

#[test]
fn full_metadata_fails_only_the_writes_that_need_more() {
    let (mut node, mut pool) = with_clones();
    node.edit(&mut pool, &new_volume("scratch", 1 << 30)).unwrap();
    for chunk in 0..600 {
        write(&node, "scratch", chunk).unwrap();
    }
    node.edit(&mut pool, &new_volume("log", 1 << 30)).unwrap();
    fill_metadata(&pool);

    assert_eq!(write(&node, "vm0", 0), Err(IoErrorKind::NoSpace));
    node.volume("vm0").flush().unwrap();
    fill(&node, "log", 0..3);

    // Discards in clones need blocks, and must leave those that the other discards and the deletions borrow.
    let refused =
        (1..CLONES).find_map(|number| node.volume(&clone_name(number)).discard(&[(0, CHUNK)]).err());
    assert_eq!(refused.unwrap().kind, IoErrorKind::NoSpace);
    node.volume("scratch").discard(&[(0, 600 * CHUNK)]).unwrap();
    for number in 1..CLONES {
        node.edit(&mut pool, &delete_volume(&clone_name(number))).unwrap();
    }

    write(&node, "vm0", 0).unwrap();
    node.crash(true);
    let _pool = node.open().unwrap();
    verify(&node, "log", 0..3);
}

#[test]
fn reservation_includes_metadata() {
    let (mut node, mut pool) = with_clones();
    let reserve = |name: &str| {
        Edit::UpdateVolume(name.into(), VolumeUpdate { reserved: Some(true), ..VolumeUpdate::default() })
    };
    for name in ["first", "second"] {
        node.edit(&mut pool, &new_volume(name, 600 * CHUNK)).unwrap();
    }
    node.edit(&mut pool, &reserve("first")).unwrap();
    fill_metadata(&pool);

    assert_eq!(write(&node, "vm0", 0), Err(IoErrorKind::NoSpace));
    assert!(node.edit(&mut pool, &reserve("second")).unwrap_err().message.contains("metadata"));
    for chunk in 0..600 {
        write(&node, "first", chunk).unwrap();
    }
}

#[test]
fn write_waits_until_the_metadata_has_grown() {
    let (mut node, mut pool) = with_clones();
    pool.allow_metadata_growth();
    pool.tick(&mut node.target).unwrap();
    fill_metadata(&pool);

    let volume = node.volume("vm0");
    let waiting = volume.start(write_request(0, &[1; 4096]));
    (0..100).for_each(|_| volume.pause());
    assert!(waiting.0.borrow().is_none());

    pool.tick(&mut node.target).unwrap();
    volume.wait(&waiting).unwrap();
    assert_eq!((metadata_mib(&pool), pool.details().problems), (6, Vec::new()));

    // No volume may get the borrowed chunks.
    let error = (1000..).find_map(|chunk| write(&node, "db", chunk).err());
    assert_eq!(error, Some(IoErrorKind::NoSpace));
    pool.update_lvm_metadata(&mut node.target).unwrap();
    node.crash(true);

    let pool = node.open().unwrap();
    assert!(!pool.storage.layout().needs_rewrite);
    check_borrowed(&pool);
    verify(&node, "vm0", 0..254);
}

#[test]
fn waiting_write_fails_if_the_metadata_cannot_grow() {
    let (mut node, mut pool) = with_clones();
    pool.allow_metadata_growth();
    pool.tick(&mut node.target).unwrap();

    let (used, total) = pool.storage.thin().status().data;
    for chunk in 1000..1000 + total - used - 8 {
        write(&node, "db", chunk).unwrap();
    }
    fill_metadata(&pool);

    let volume = node.volume("vm0");
    let waiting = volume.start(write_request(0, &[1; 4096]));
    pool.tick(&mut node.target).unwrap();

    assert_eq!(volume.wait(&waiting).err().map(|error| error.kind), Some(IoErrorKind::NoSpace));
    volume.flush().unwrap();
}

#[test]
fn growth_survives_a_crash_at_any_request() {
    for disks in [1, 2] {
        for requests in (0..).step_by(3) {
            let (mut node, mut pool) = populated(2, disks == 2);
            pool.upgrade(false, &mut node.target).unwrap();
            if disks == 2 {
                node.add_disk(&mut pool);
            }
            pool.update_lvm_metadata(&mut node.target).unwrap();
            fill_metadata(&pool);

            pool.allow_metadata_growth();
            node.fail_after(requests);
            let result = pool.growth.grow(&mut pool.storage, 0);
            node.crash(true);

            let pool = node.open().unwrap();
            check_borrowed(&pool);
            verify(&node, "db", 0..5);
            if result.is_ok() {
                assert_eq!(metadata_mib(&pool), 6);
                break;
            }
        }
    }
}

#[test]
fn metadata_grows_if_the_write_log_of_an_earlier_release_does_not_fit() {
    let (mut node, mut pool) = with_clones();
    fill_metadata(&pool);

    // That release could log more than fitted. To get such a log, the writes first have space that the labels then lack.
    let mut areas = pool.storage.thin().areas.clone();
    let end = areas.data.last().unwrap().end;
    areas.metadata.push(end - 8 * MIB..end - 4 * MIB);
    areas.metadata_copy.push(end - 4 * MIB..end);
    pool.storage.thin_mut().areas = areas;
    pool.storage.thin().reload_tables().unwrap();
    pool.storage.thin().run(clvm_core::thin::Pool::grow).unwrap();

    // Each write changes two leaves, and all of them fit in half of the log.
    let offset = 126 * CHUNK - 4096;
    for name in (0..25).map(clone_name) {
        node.volume(&name).write(offset, &[7; 8192]).unwrap();
    }
    node.crash(false);

    let pool = node.open().unwrap();
    assert_eq!(metadata_mib(&pool), 6);
    check_borrowed(&pool);
    for number in 0..25 {
        assert_eq!(*node.volume(&clone_name(number)).read(offset, 8192).unwrap(), [7; 8192]);
    }
}

#[test]
fn full_catalog_refuses_new_records_but_keeps_working() {
    let (mut node, mut pool) = populated(2, true);
    node.edit(&mut pool, &new_volume("log", MIB)).unwrap();
    let filler = Host { secret: Some(Secret("s".repeat(3900 << 10))), ..Host::default() };
    pool.storage.commit(&[Change::Host("filler".into(), Some(filler))]).unwrap();

    let devices = pool.storage.thin().stored_ids().unwrap();
    assert_eq!(node.edit(&mut pool, &new_snapshot("db", "second")).unwrap_err().kind, ErrorKind::Limit);
    assert_eq!(pool.storage.thin().stored_ids().unwrap(), devices);

    fill(&node, "log", 0..1);
    pool.tick(&mut node.target).unwrap();
    assert!(pool.catalog().volumes["log"].extras.was_written);

    node.edit(&mut pool, &Edit::Rollback(snapshot_name("db", "first"))).unwrap();
    node.edit(&mut pool, &delete_volume("db")).unwrap();
}
