//! Tests of what a node keeps while it holds a glock: directory entries, written data and the glock itself.

use std::rc::Rc;
use std::time::Duration;

use block::IoErrorKind;
use world::disk::{Fault, FaultEffect, FaultScope};

use super::coherence::{append_piece, read, shared_file};
use super::data_workload::bufs;
use super::guarantees::lookup;
use super::scenarios::{BLOCK, SECOND, as_user, fill, key, two_nodes};
use super::sim_mount::SimMount;
use super::workload::FILE;
use crate::node::{FileId, GlockMode, UserError, WriteOptions};

const BLOCKS: usize = 40;

fn is_cached(mount: &Rc<SimMount>, name: &'static str) -> bool {
    lookup(mount, name).unwrap().lease > Some(Duration::ZERO)
}

fn create(mount: &Rc<SimMount>, name: String) -> FileId {
    as_user(mount, async move |user| user.lookup_or_create(&key(user, &name), FILE).await)
}

/// Creates the file "f" with [`BLOCKS`] blocks on stable storage.
fn committed_file(mount: &Rc<SimMount>) -> FileId {
    mount.world().on(mount, async |mount| {
        fill(mount, "f", BLOCKS).await;
        mount.node().commit().await.unwrap();
    });

    FileId::of(lookup(mount, "f").unwrap().inode.inum)
}

/// Overwrites random parts of the file, and returns its new content.
async fn overwrite(mount: &SimMount, file: FileId) -> Vec<u8> {
    let world = mount.world();
    let mut content = vec![7; BLOCKS * BLOCK];

    for value in 10..40 {
        // A write across two blocks would wait for the disk if the blocks are not adjacent.
        let (within, len) = world.pick(&[(0, BLOCK), (0, 100), (70, 100)]);
        let at = world.below(BLOCKS as u64) as usize * BLOCK + within;
        content[at..at + len].fill(value);

        let written =
            mount.node().io.write(file, at as u64, bufs(&vec![value; len]), WriteOptions::default()).await;
        assert_eq!(written, Ok(len));
    }

    content
}

fn content(mount: &Rc<SimMount>) -> Vec<u8> {
    let file = FileId::of(lookup(mount, "f").unwrap().inode.inum);
    mount.world().on(mount, async move |mount| read(mount, file, BLOCKS * BLOCK, false).await)
}

pub fn overwrites_are_synced(seed: u64) {
    let (world, a, _b) = two_nodes(seed);
    let file = committed_file(&a);

    let expected = world.on(&a, async move |mount| {
        let expected = overwrite(mount, file).await;
        mount.node().sync(file, seed.is_multiple_of(2)).await.unwrap();
        expected
    });

    world.cut_power();
    assert!(content(&world.mount(1)) == expected, "a synced overwrite is lost");
}

#[test]
fn delayed_overwrites_survive_a_power_cut_after_fsync_or_fdatasync() {
    world::each_seed(10, overwrites_are_synced);
}

#[test]
fn overwrites_do_not_wait_for_the_disk_but_readers_on_all_nodes_do() {
    world::each_seed(10, |seed| {
        let (world, a, b) = two_nodes(seed);
        let file = committed_file(&a);
        world.advance(100 * SECOND);

        world.device.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Stall).times(1));
        let expected = world.on(&a, async move |mount| overwrite(mount, file).await);

        let readers = [&a, &b].map(|mount| {
            world.spawn(mount, async move |mount| {
                mount.node().lookup(mount.node().cache.root(), b"f").await.unwrap();
                read(mount, file, BLOCKS * BLOCK, false).await
            })
        });

        world.advance(SECOND);
        assert!(readers.iter().all(|reader| reader.borrow().is_none()));

        world.device.release_all();
        assert!(readers.iter().all(|reader| world.finish(reader) == expected));
    });
}

#[test]
fn failed_overwrite_fails_fdatasync_and_later_reads() {
    let (world, a, _b) = two_nodes(1);
    let file = committed_file(&a);
    a.has_injected_fault.set(true);
    a.error_kind.set(IoErrorKind::Medium);
    a.errors_to_inject.set(1);

    world.on(&a, async move |mount| {
        let node = mount.node();
        assert_eq!(node.io.write(file, 0, bufs(&[1; BLOCK]), WriteOptions::default()).await, Ok(BLOCK));
        assert_eq!(node.sync(file, true).await, Err(UserError::Withdrawn.into()));
        assert_eq!(node.io.read(file, 0, 1, false).await.err(), Some(UserError::Withdrawn.into()));
    });
}

pub fn a_file_is_closed_during_an_append(seed: u64) {
    let (world, [a, b], file) = shared_file(seed);
    a.node().cache.opened(file, false);
    assert_eq!(world.on(&a, async move |mount| append_piece(mount, file, 1, (0, 300)).await), 300);
    a.node().release(file, false);

    let size = world.spawn(&b, async move |mount| mount.node().cache.stat(file).await.unwrap().size);
    world.advance(SECOND / 2);
    assert_eq!(size.take(), None, "the glock moved during the call");

    // The host still reports the call as running, so only the close can end the wait.
    assert_eq!(world.on(&a, async move |mount| append_piece(mount, file, 1, (300, 300)).await), 300);
    a.node().release(file, true);
    world.advance(SECOND);
    assert_eq!(size.take(), Some(600));
}

#[test]
fn only_the_last_close_ends_an_append() {
    world::each_seed(5, a_file_is_closed_during_an_append);
}

/// A node keeps caching a directory that another node reads, until that node changes it.
pub fn a_shared_directory_changes(seed: u64) {
    let (_world, a, b) = two_nodes(seed);
    create(&a, "f".into());
    as_user(&b, async |user| user.lookup(&key(user, "f")).await);
    assert!(is_cached(&a, "f"));

    as_user(&a, async |user| user.lookup(&key(user, "f")).await);
    as_user(&b, async |user| user.remove(&key(user, "f"), false).await);
}

#[test]
fn entries_of_a_shared_directory_expire_before_it_changes() {
    world::each_seed(10, a_shared_directory_changes);
}

#[test]
fn release_allows_for_late_timeouts_until_every_thread_has_sent_another_request() {
    for (confirmed, is_delayed) in [(&[][..], true), (&[7], true), (&[7, 8], false)] {
        let (world, a, b) = two_nodes(1);
        create(&a, "f".into());
        world.advance(100 * SECOND);

        let root = a.node().cache.root();
        world.on(&a, async move |mount| {
            for thread in [7, 8] {
                let found = mount.node().lookup(root, b"f").await.unwrap().unwrap();
                mount.node().cache.record_entry_recipient(thread, root, &found);
            }
        });

        for thread in confirmed {
            a.node().cache.confirm_entries(*thread);
        }
        world.advance(SECOND / 10);

        b.node().glocks.request(root.glock(), GlockMode::Exclusive);
        world.advance(SECOND / 25);
        assert_eq!(b.node().mount.holds_glock_exclusively(root.glock()), !is_delayed, "{confirmed:?}");
    }
}

#[test]
fn caching_pauses_only_while_another_node_keeps_changing_the_directory() {
    let (world, a, b) = two_nodes(1);
    create(&b, "f".into());
    world.advance(6 * SECOND);
    lookup(&a, "f");
    world.advance(SECOND);

    let mut cached = Vec::new();
    for number in 0..60 {
        create(&b, format!("f{number}"));
        cached.push(is_cached(&a, "f"));
    }

    assert!(cached[0] && !cached[20..].contains(&true), "{cached:?}");
    world.advance(6 * SECOND);
    assert!(is_cached(&a, "f"));
}

/// The kernel repeats an open after ESTALE, and is slow again while the other node changes the directory.
pub fn an_open_is_repeated(seed: u64) {
    let (world, a, b) = two_nodes(seed);
    let file = create(&a, "f".into());

    // Once the journal is empty, the glock moves without waiting for the disk.
    world.advance(100 * SECOND);
    let open = || world.on(&a, async move |mount| mount.node().open(file, false).await.map(drop));

    assert!(is_cached(&a, "f"));
    b.node().glocks.request(b.node().cache.root().glock(), GlockMode::Exclusive);
    world.advance(SECOND / 5);
    assert_eq!(open(), Err(UserError::Stale.into()));

    lookup(&a, "f");
    create(&b, "g".into());
    assert_eq!(open(), Ok(()));
}

#[test]
fn repeated_open_does_not_fail_with_estale_again() {
    world::each_seed(10, an_open_is_repeated);
}

#[test]
fn busy_nodes_create_many_files_for_each_move_of_the_directory() {
    const FILES: u64 = 400;

    let (world, a, b) = two_nodes(1);
    let creators = [&a, &b].map(|mount| {
        world.spawn(mount, async |mount| {
            for number in 0..FILES {
                assert_eq!(fill(mount, &format!("{}-{number}", mount.index), 0).await.1, None);

                // Now and then, the process is not scheduled for a moment.
                let pause = if number % 4 == 0 { 1200 } else { 50 };
                mount.node().sleep(Duration::from_micros(pause)).await.unwrap();
            }
        })
    });

    for creator in &creators {
        world.finish(creator);
    }

    let root = a.node().cache.root().glock();
    let moves = a.node().glocks.views(|view| view.glock == root)[0].releases;
    assert!(u64::from(moves) < FILES / 20, "the directory moved {moves} times");
}

#[test]
fn mount_examines_its_journal_once() {
    let (_world, a, b) = two_nodes(1);

    for (jid, mount) in [a, b].iter().enumerate() {
        let examination = format!("jid={jid}: Looking at journal");
        assert_eq!(mount.log_lines.borrow().iter().filter(|line| line.contains(&examination)).count(), 1);
    }
}
