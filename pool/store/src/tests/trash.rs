//! The trash gives up its space before anything else suffers.

use pool_catalog::TRASH_SECONDS;
use pool_catalog::api::{Undeletion, VolumeUpdate};

use super::redundancy::{fill, verify};
use super::*;

/// A pool whose trash has the volumes `first` and `second`, each with this share of the pool's chunks. Returns the number of those.
fn with_trash(percent: u64) -> (Node, OpenPool, u64) {
    let mut node = Node::new(2, 64 << 20);
    let mut pool = node.create().unwrap();
    let chunks = pool.details().usage.size_bytes / CHUNK;

    for name in ["first", "second"] {
        node.edit(&mut pool, &new_volume(name, 1 << 30)).unwrap();
        fill(&node, name, 0..chunks * percent / 100);
        node.edit(&mut pool, &Edit::DeleteVolume { name: name.into(), snapshots: false }).unwrap();
    }

    (node, pool, chunks)
}

fn settle(node: &Node, pool: &mut OpenPool) -> Vec<String> {
    while pool.work_in_background(node.target.now).unwrap() {}

    pool.catalog().trash.values().map(pool_catalog::TrashItem::name).collect()
}

#[test]
fn item_survives_a_crash_and_expires_after_a_day() {
    let (mut node, _, chunks) = with_trash(10);
    node.crash(true);
    let mut pool = node.open().unwrap();

    node.target.now += TRASH_SECONDS - 1;
    assert_eq!(settle(&node, &mut pool), ["first", "second"]);
    let id = *pool.catalog().trash.keys().next().unwrap();
    node.edit(&mut pool, &Edit::Undelete(id, Undeletion::default())).unwrap();
    node.edit(&mut pool, &Edit::Map("first".into(), vec!["a".into()], Default::default())).unwrap();

    node.target.now += 1;
    assert!(settle(&node, &mut pool).is_empty());
    assert_eq!(pool.details().usage.used_bytes, chunks / 10 * CHUNK);
    verify(&node, "first", 0..chunks / 10);
}

#[test]
fn oldest_item_goes_before_a_shortage_is_reported() {
    let (mut node, mut pool, chunks) = with_trash(30);
    node.edit(&mut pool, &new_volume("db", 1 << 30)).unwrap();
    fill(&node, "db", 0..chunks / 4);

    assert_eq!(pool.details().problems, [""; 0]);
    assert_eq!(settle(&node, &mut pool), ["second"]);
    assert_eq!(pool.details().problems, [""; 0]);
    assert!(pool.catalog().audit.back().unwrap().action.contains("(first)"));
}

#[test]
fn write_waits_for_the_purge_and_fails_only_without_a_trash() {
    let (mut node, mut pool, chunks) = with_trash(30);
    node.edit(&mut pool, &new_volume("db", 1 << 30)).unwrap();
    let volume = node.volume("db");
    let mut waits = 0;

    let written = (0..).take_while(|chunk| {
        let write = volume.start(write_request(chunk * CHUNK, &[1; 4096]));
        for _ in 0..100 {
            volume.pause();
        }

        if write.0.borrow().is_none() {
            waits += 1;
            settle(&node, &mut pool);
        }
        volume.wait(&write).is_ok()
    });

    assert_eq!(written.count() as u64, chunks);
    assert!(waits > 0 && pool.catalog().trash.is_empty());
}

#[test]
fn reservation_purges_what_it_needs_and_an_impossible_one_nothing() {
    let (mut node, mut pool, chunks) = with_trash(30);
    let reserve = |name: &str| {
        Edit::UpdateVolume(name.into(), VolumeUpdate { reserved: Some(true), ..VolumeUpdate::default() })
    };

    node.edit(&mut pool, &new_volume("huge", 1 << 30)).unwrap();
    assert_eq!(node.edit(&mut pool, &reserve("huge")).unwrap_err().kind, ErrorKind::NoSpace);
    assert_eq!(settle(&node, &mut pool).len(), 2);

    node.edit(&mut pool, &new_volume("half", chunks * 45 / 100 * CHUNK)).unwrap();
    pool.plan(&reserve("half"), &mut node.target).unwrap();
    assert_eq!(settle(&node, &mut pool).len(), 2);

    node.edit(&mut pool, &reserve("half")).unwrap();
    assert_eq!(settle(&node, &mut pool), ["second"]);
}

#[test]
fn impossible_reservation_keeps_a_snapshot_that_shares_its_chunks() {
    let mut node = Node::new(2, 64 << 20);
    let mut pool = node.create().unwrap();
    let chunks = pool.details().usage.size_bytes / CHUNK;

    for name in ["a", "b"] {
        node.edit(&mut pool, &new_volume(name, 1 << 30)).unwrap();
        fill(&node, name, 0..chunks * 30 / 100);

        let new = pool_catalog::api::NewSnapshot { name: "s".into(), volumes: vec![name.into()] };
        node.edit(&mut pool, &Edit::CreateSnapshot(new)).unwrap();
        let snapshot = pool_catalog::api::SnapshotName { volume: name.into(), name: "s".into() };
        node.edit(&mut pool, &Edit::DeleteSnapshot(snapshot)).unwrap();
    }

    node.edit(&mut pool, &new_volume("new", chunks * 55 / 100 * CHUNK)).unwrap();
    let update = VolumeUpdate { reserved: Some(true), ..VolumeUpdate::default() };
    let error = node.edit(&mut pool, &Edit::UpdateVolume("new".into(), update)).unwrap_err();

    assert_eq!(error.kind, ErrorKind::NoSpace);
    assert_eq!(settle(&node, &mut pool), ["a@s", "b@s"]);
}
