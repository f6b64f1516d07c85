//! The removal of disks. The pool's simulator adds crashes and concurrent edits.

use super::redundancy::{fill, populated, verify};
use super::*;

fn on_three_disks(seed: u64) -> (Node, OpenPool) {
    let (mut node, mut pool) = populated(seed, true);
    node.add_disk(&mut pool);
    node.add_disk(&mut pool);
    fill(&node, "db", 5..125);

    (node, pool)
}

/// Frees space between the steps, as the daemon does.
fn remove(node: &mut Node, pool: &mut OpenPool, index: usize) {
    pool.begin_removal(index, "disk", "test", node.target.now).unwrap();
    while pool.continue_removal(0).unwrap().is_none() {
        assert!(pool.is_removing(), "{:?}", pool.details().disk_removal);
        pool.reclaim().unwrap();
    }
    pool.end_removal(true, "test", 0).unwrap();

    let mut disks = Vec::from_iter(node.disks().cloned());
    disks.remove(index);
    (node.disk, node.further_disks) = (disks.remove(0), disks);
}

#[test]
fn volumes_and_snapshots_survive_the_removal_of_any_two_disks() {
    for (seed, first, second) in [(2, 0, 0), (4, 0, 1), (2, 1, 0), (4, 2, 1)] {
        let (mut node, mut pool) = on_three_disks(seed);
        node.edit(&mut pool, &new_snapshot("db", "second")).unwrap();

        remove(&mut node, &mut pool, first);
        node.edit(&mut pool, &Edit::PurgeSnapshot(snapshot_name("db", "first"))).unwrap();
        fill(&node, "db", 60..140);
        remove(&mut node, &mut pool, second);
        verify(&node, "db", 0..140);

        node.crash(true);
        pool = node.open().unwrap();
        node.edit(
            &mut pool,
            &Edit::MapSnapshot(snapshot_name("db", "second"), vec!["a".into()], Default::default()),
        )
        .unwrap();
        verify(&node, "db", 0..140);
        verify(&node, "db@second", 0..125);

        node.edit(&mut pool, &Edit::UnmapSnapshot(snapshot_name("db", "second"), vec!["a".into()])).unwrap();
        node.edit(&mut pool, &delete_volume("db")).unwrap();
        while pool.reclaim().unwrap() {}
        assert_eq!(pool.details().usage.used_bytes, 0);
    }
}

#[test]
fn removal_is_refused_if_the_rest_is_too_small() {
    let (mut node, mut pool) = populated(2, true);
    assert!(pool.check_removal(0, 0).unwrap_err().message.contains("no other disk"));

    node.add_disk(&mut pool);
    for chunk in 0..pool.details().usage.size_bytes * 2 / 3 / CHUNK {
        node.volume("db").write(chunk * CHUNK, &[1; 4096]).unwrap();
    }

    assert_eq!(pool.begin_removal(1, "disk", "test", 0).unwrap_err().kind, ErrorKind::NoSpace);
    assert_eq!(pool.catalog().disk_removal, None);
}

#[test]
fn idle_pool_purges_its_trash_for_a_removal() {
    let (mut node, mut pool) = populated(2, true);
    node.add_disk(&mut pool);
    node.edit(&mut pool, &new_volume("old", 1 << 30)).unwrap();

    for chunk in 0..pool.details().usage.size_bytes * 3 / 10 / CHUNK {
        node.volume("old").write(chunk * CHUNK, &[1; 4096]).unwrap();
        node.volume("db").write((200 + chunk) * CHUNK, &[1; 4096]).unwrap();
    }
    node.edit(&mut pool, &Edit::delete_volume("old".into(), true, None, false)).unwrap();
    while pool.work_in_background(node.target.now).unwrap() {}
    assert_eq!(pool.catalog().trash.len(), 1);

    remove(&mut node, &mut pool, 1);
    verify(&node, "db", 0..5);
    assert!(pool.catalog().trash.is_empty());
}
