//! Reservations, and the space that a deletion frees.

use pool_catalog::api::VolumeUpdate;

use super::redundancy::{fill, populated, verify};
use super::*;
use crate::space::CountBudget;

fn reserve(name: &str, is_reserved: bool) -> Edit {
    Edit::UpdateVolume(name.into(), VolumeUpdate { reserved: Some(is_reserved), ..VolumeUpdate::default() })
}

fn fill_pool(node: &Node) {
    let volume = node.volume("db");
    let error = (100..).find_map(|chunk| volume.write(chunk * CHUNK, &[9; 4096]).err());

    assert_eq!(error.unwrap().kind, IoErrorKind::NoSpace);
    volume.flush().unwrap();
}

#[test]
fn exclusive_space_is_what_a_deletion_frees() {
    let (mut node, mut pool) = populated(2, true);
    let exclusive = |pool: &OpenPool, device| {
        pool.storage.exclusive_bytes(device, &mut CountBudget::new(0)).unwrap().unwrap()
    };
    let volume = pool.catalog().volumes["db"].device;
    let snapshot = pool.catalog().snapshot("db", "first").unwrap().device;
    assert_eq!([exclusive(&pool, volume), exclusive(&pool, snapshot)], [3 * CHUNK, CHUNK]);

    let used = pool.details().usage.used_bytes;
    node.edit(&mut pool, &Edit::PurgeSnapshot(snapshot_name("db", "first"))).unwrap();
    assert_eq!((used - pool.details().usage.used_bytes, exclusive(&pool, volume)), (CHUNK, 5 * CHUNK));
}

#[test]
fn reserved_volume_is_writable_in_a_full_pool() {
    let (mut node, mut pool) = populated(2, true);
    assert_eq!(node.edit(&mut pool, &reserve("db", true)).unwrap_err().kind, ErrorKind::NoSpace);

    node.edit(&mut pool, &new_volume("log", 64 * CHUNK)).unwrap();
    node.edit(&mut pool, &reserve("log", true)).unwrap();
    fill(&node, "log", 0..32);
    node.edit(&mut pool, &new_snapshot("log", "first")).unwrap();
    assert_eq!(pool.details().usage.reserved_bytes, 64 * CHUNK);

    node.crash(true);
    let mut pool = node.open().unwrap();
    fill_pool(&node);
    fill(&node, "log", 0..64);
    verify(&node, "log", 0..64);

    assert_eq!(node.edit(&mut pool, &new_snapshot("log", "second")).unwrap_err().kind, ErrorKind::NoSpace);
    node.edit(&mut pool, &reserve("log", false)).unwrap();
    node.edit(&mut pool, &new_snapshot("log", "second")).unwrap();
}

#[test]
fn rollback_that_keeps_the_contents_needs_the_reservation_again() {
    let (mut node, mut pool) = populated(2, true);
    node.edit(&mut pool, &new_volume("log", 64 * CHUNK)).unwrap();
    node.edit(&mut pool, &reserve("log", true)).unwrap();
    node.edit(&mut pool, &new_snapshot("log", "first")).unwrap();
    fill(&node, "log", 0..64);
    fill_pool(&node);

    let rollback = |keep_as: Option<&str>| {
        Edit::rollback(snapshot_name("log", "first"), false, keep_as.map(str::to_owned))
    };
    assert_eq!(node.edit(&mut pool, &rollback(Some("before"))).unwrap_err().kind, ErrorKind::NoSpace);
    assert!(pool.catalog().snapshot("log", "before").is_err());
    verify(&node, "log", 0..64);

    node.edit(&mut pool, &rollback(None)).unwrap();
}
