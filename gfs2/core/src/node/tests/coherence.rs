//! Tests of programs on two nodes that depend on the kernel's cached size, mode or pages.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::NodeId;
use gfs2_formats::ondisk::{DinodeFlags, Owner};

use super::cluster::SimCluster;
use super::data_workload::bufs;
use super::guarantees::TestCaller;
use super::kernel::{PAGE, USER};
use super::scenarios::{BLOCK, SECOND, as_user, fill, key, two_nodes};
use super::sim_mount::SimMount;
use super::workload::FILE;
use crate::fs::file_data::InodeAttributes;
use crate::node::{
    AccessMask, Capability, FileId, NodeError, PageFault, Placement, Root, SetattrRequest, UserError,
    WriteCall, WriteOptions,
};

/// The maximum scheduling delay of a caller on a busy node, in microseconds.
const DELAY: u64 = 20_000;
const RECORD: usize = 100;

/// Creates two nodes that both have the same empty file open.
pub fn shared_file(seed: u64) -> (Rc<SimCluster>, [Rc<SimMount>; 2], FileId) {
    let (world, a, b) = two_nodes(seed);
    let [file, _] = [&a, &b].map(|mount| {
        as_user(mount, async |user| {
            let file = user.lookup_or_create(&key(user, "f"), FILE).await?;
            user.mount.inode(file, |inode| inode.users += 1);
            user.node.cache.opened(file, true);
            Ok(file)
        })
    });

    (world, [a, b], file)
}

async fn pause(mount: &SimMount, micros: u64) {
    mount.node().sleep(Duration::from_micros(1 + mount.world().below(micros))).await.unwrap();
}

async fn pwrite(mount: &SimMount, file: FileId, offset: u64, bytes: &[u8]) {
    assert_eq!(
        mount.node().io.write(file, offset, bufs(bytes), WriteOptions::default()).await,
        Ok(bytes.len())
    );
    mount.inode(file, |inode| inode.extend(offset + bytes.len() as u64));
}

async fn truncate(mount: &SimMount, file: FileId, size: u64) {
    let changes = SetattrRequest { size: Some(size), ..SetattrRequest::default() };
    let attributes = mount.node().set(file, &changes, &Root).await.unwrap();
    mount.inode(file, |inode| inode.apply(&attributes, false));
}

/// Takes the glock, and then sends no size notices to `other`, like a node of release 0.4.0.
async fn forget_watcher(mount: &SimMount, file: FileId, other: NodeId) {
    mount.node().set(file, &SetattrRequest::default(), &Root).await.unwrap();
    mount.node().growth.drop_node_watches(other);
}

pub async fn read(mount: &SimMount, file: FileId, len: usize, is_cached: bool) -> Vec<u8> {
    let chunks = mount.node().io.read(file, 0, len as u64, is_cached).await.unwrap();
    chunks.iter().flat_map(|chunk| chunk.iter().copied()).collect()
}

/// The nodes take turns, as if under an external lock, to seek to the end of the file and then write or truncate. Other programs
/// keep the glock moving between the nodes.
pub fn records_are_written_at_the_end(seed: u64) {
    let (world, mounts, file) = shared_file(seed);
    let is_finished = Rc::new(Cell::new(false));

    for mount in &mounts {
        let is_finished = Rc::clone(&is_finished);
        world.spawn(mount, async move |mount| {
            while !is_finished.get() {
                mount.node().set(file, &SetattrRequest::default(), &Root).await.unwrap();
                mount.inode(file, super::kernel::KernelInode::invalidate);
                pause(mount, DELAY).await;
            }
        });
    }

    let mut size = 0;
    for _ in 0..12 {
        let writer = world.below(2) as usize;
        let other = mounts[1 - writer].id;

        size = world.on(&mounts[writer], async move |mount| {
            let (end, _) = mount.update_attributes(file, DELAY).await.unwrap();
            assert_eq!(end, size, "SEEK_END returns an outdated size");

            if mount.world().one_in(4) {
                forget_watcher(mount, file, other).await;
                truncate(mount, file, end / 2).await;
                return end / 2;
            }

            pwrite(mount, file, end, &[1; RECORD]).await;
            end + RECORD as u64
        });
    }

    is_finished.set(true);
}

#[test]
fn seek_end_is_correct_although_kernel_discards_replies() {
    world::each_seed(40, records_are_written_at_the_end);
}

pub fn a_mapped_file_is_extended(seed: u64) {
    let (world, [a, b], file) = shared_file(seed);
    let other = b.id;
    world.on(&a, async move |mount| {
        forget_watcher(mount, file, other).await;
        pwrite(mount, file, 0, &[1; RECORD]).await;
    });
    world.on(&b, async move |mount| {
        let page = read(mount, file, PAGE, true).await;
        assert_eq!(
            mount.inode(file, |inode| inode.i_size),
            page.len() as u64,
            "writeback would stop too early"
        );
    });
}

#[test]
fn kernel_gets_file_size_before_pages() {
    world::each_seed(5, a_mapped_file_is_extended);
}

pub fn an_open_file_is_resized(seed: u64) {
    let (world, [a, b], file) = shared_file(seed);
    for size in [9000, 100, 5000] {
        let other = b.id;
        world.on(&a, async move |mount| {
            forget_watcher(mount, file, other).await;
            truncate(mount, file, size).await;
        });
        world.advance(SECOND);
        assert_eq!(b.inode(file, |inode| inode.i_size), size);
    }
}

#[test]
fn open_file_size_is_pushed_to_kernel() {
    world::each_seed(5, an_open_file_is_resized);
}

#[test]
fn shrinking_returns_when_the_other_kernel_has_the_size() {
    world::each_seed(20, |seed| {
        let (world, mounts, file) = shared_file(seed);
        world.on(&mounts[0], async move |mount| truncate(mount, file, 40_000).await);

        for size in (0..7).rev().map(|step| step * 5000) {
            let shrinker = world.below(2) as usize;
            world.on(&mounts[shrinker], async move |mount| truncate(mount, file, size).await);

            assert_eq!(mounts[1 - shrinker].inode(file, |inode| inode.i_size), size);
            world.advance(world.below(2 * DELAY));
        }
    });
}

/// Two nodes that have a file open extend it in turns. `has_notices` is false for nodes of release 0.4.0.
fn extend_in_turns(seed: u64, has_notices: bool) {
    let (world, mounts, file) = shared_file(seed);

    for size in (1..8).map(|step| step * 5000) {
        let extender = world.below(2) as usize;
        let other = mounts[1 - extender].id;
        world.on(&mounts[extender], async move |mount| {
            if !has_notices {
                forget_watcher(mount, file, other).await;
            }

            match mount.world().below(if has_notices { 3 } else { 2 }) {
                0 => truncate(mount, file, size).await,
                1 => {
                    mount.node().allocate(file, (0, size), false, 0).await.unwrap();
                    mount.inode(file, |inode| inode.extend(size));
                }
                _ => pwrite(mount, file, size - 1, &[1]).await,
            }
        });

        assert_eq!(mounts[1 - extender].inode(file, |inode| inode.i_size), size, "a page fault would fail");
        world.advance(world.below(2 * DELAY));
    }
}

pub fn an_open_file_is_extended(seed: u64) {
    extend_in_turns(seed, true);
}

pub fn a_file_is_extended_without_notices(seed: u64) {
    extend_in_turns(seed, false);
}

#[test]
fn extension_returns_when_the_other_kernel_has_the_size() {
    world::each_seed(20, an_open_file_is_extended);
    world::each_seed(20, a_file_is_extended_without_notices);
}

#[test]
fn write_does_not_wait_for_a_node_that_has_closed_the_file_or_withdrawn() {
    let stops: [fn(&SimMount, FileId); 2] =
        [|mount, file| mount.node().release(file, true), |mount, _| mount.node().withdraw("a test")];

    for stop in stops {
        let (world, [a, b], file) = shared_file(1);
        world.on(&a, async move |mount| pwrite(mount, file, 0, &[1]).await);
        assert!(a.node().growth.is_watched(file));

        b.has_injected_fault.set(true);
        world.on(&b, async move |mount| stop(mount, file));
        world.on(&a, async move |mount| pwrite(mount, file, 1, &[1]).await);
        assert!(!a.node().growth.is_watched(file));
    }
}

/// Sends one request of the appending system call number `serial`, and returns how many bytes were written.
pub async fn append_piece(
    mount: &SimMount,
    file: FileId,
    serial: u64,
    (offset, len): (usize, usize),
) -> usize {
    let call = WriteCall { thread: USER, serial };
    mount.kernel.borrow_mut().write_calls = vec![call];

    let options = WriteOptions { appends: true, call: Some(call), ..WriteOptions::default() };
    mount.node().io.write(file, offset as u64, bufs(&vec![serial as u8; len]), options).await.unwrap()
}

#[test]
fn append_of_many_requests_stays_in_one_piece_while_another_node_waits() {
    const REQUESTS: usize = 70;
    const LEN: usize = 512 << 10;

    let (world, [a, b], file) = shared_file(1);
    assert_eq!(world.on(&a, async move |mount| append_piece(mount, file, 1, (0, LEN)).await), LEN);
    let waiting = world.spawn(&b, async move |mount| mount.node().cache.stat(file).await.unwrap().size);
    world.advance(SECOND);

    world.on(&a, async move |mount| {
        for _ in 0..REQUESTS {
            // The simulated disk is small, so each request replaces the blocks of the previous one.
            let size = mount.node().cache.stat(file).await.unwrap().size;
            mount.node().punch(file, 0, size).await.unwrap();
            assert_eq!(append_piece(mount, file, 1, (size as usize, LEN)).await, LEN);
        }
        mount.kernel.borrow_mut().write_calls.clear();
    });

    assert_eq!(world.finish(&waiting), ((REQUESTS + 1) * LEN) as u64, "the glock moved during the call");
}

pub fn an_append_stalls(seed: u64) {
    let (world, [a, b], file) = shared_file(seed);
    let append = |mount, serial, piece| {
        world.on(mount, async move |mount| append_piece(mount, file, serial, piece).await)
    };

    assert_eq!(append(&a, 1, (0, 300)), 300);
    assert_eq!(append(&b, 2, (300, RECORD)), RECORD);
    assert_eq!(append(&a, 1, (300, 300)), 0, "the append is split");
    assert_eq!(append(&a, 3, (400, RECORD)), RECORD);

    let content = world.on(&b, async move |mount| read(mount, file, PAGE, false).await);
    assert_eq!(content, [vec![1; 300], vec![2; RECORD], vec![3; RECORD]].concat());
}

#[test]
fn stalled_append_ends_with_a_short_count() {
    world::each_seed(5, an_append_stalls);
}

/// Simulates one appending system call that is split into three requests. The call uses O_APPEND if `has_flag` is set. Otherwise it
/// uses RWF_APPEND, which is not visible in the requests.
async fn append_in_pieces(mount: &SimMount, file: FileId, tag: u8, has_flag: bool) {
    let node = mount.node();
    let call = WriteCall { thread: USER, serial: tag.into() };
    let mut offset = mount.inode(file, |inode| inode.i_size);
    mount.kernel.borrow_mut().write_calls.push(call);

    for len in [300, 300, RECORD] {
        pause(mount, DELAY).await;
        let mut options = WriteOptions { appends: has_flag, ..WriteOptions::default() };
        options.call = node.cache.needs_write_call(file, (offset, len as u64), &options).then_some(call);

        let written =
            node.io.write_with_placement(file, offset, bufs(&vec![tag; len]), options, &Root, async || {
                Placement::Append
            });

        assert_eq!(written.await, Ok(len));
        offset += len as u64;
    }

    mount.inode(file, |inode| inode.extend(offset));
    mount.kernel.borrow_mut().write_calls.clear();
}

pub fn appends_arrive_in_pieces(seed: u64) {
    const CALLS: u8 = 6;

    let (world, mounts, file) = shared_file(seed);
    let writers = [0, 1].map(|index| {
        world.spawn(&mounts[usize::from(index)], async move |mount| {
            for call in 0..CALLS {
                append_in_pieces(mount, file, 1 + index * CALLS + call, mount.world().one_in(2)).await;
            }
        })
    });

    for writer in writers.iter() {
        world.finish(writer);
    }

    let content = world.on(&mounts[0], async move |mount| read(mount, file, 1 << 20, false).await);
    assert_eq!(content.len(), 2 * usize::from(CALLS) * 700, "an append overwrote another one");
    assert!(content.chunks(700).all(|record| record == [record[0]; 700]), "an append is torn");
}

#[test]
fn multi_request_appends_stay_contiguous() {
    world::each_seed(40, appends_arrive_in_pieces);
}

#[test]
fn write_of_unknown_placement_does_not_overwrite_at_stale_eof() {
    let (world, [a, b], file) = shared_file(1);
    world.on(&a, async move |mount| pwrite(mount, file, 0, &[1; RECORD]).await);

    let write = || {
        world.on(&b, async move |mount| {
            mount
                .node()
                .io
                .write_with_placement(file, 0, bufs(&[2]), WriteOptions::default(), &Root, async || {
                    Placement::Unknown
                })
                .await
        })
    };

    assert_eq!(write(), Err(UserError::Stale.into()));
    assert_eq!(b.inode(file, |inode| inode.i_size), RECORD as u64);

    world.advance(2 * SECOND);
    assert_eq!(write(), Ok(1));
}

#[test]
fn size_update_overtaking_write_does_not_hide_stale_offset() {
    let (world, [a, b], file) = shared_file(1);
    let write = |offset| {
        world.on(&b, async move |mount| {
            let placement = async || Placement::Unknown;
            mount
                .node()
                .io
                .write_with_placement(file, offset, bufs(&[2]), WriteOptions::default(), &Root, placement)
                .await
        })
    };

    for offset in [0, RECORD as u64] {
        world.on(&a, async move |mount| pwrite(mount, file, offset, &[1; RECORD]).await);
        world.on(&b, async move |mount| mount.node().cache.sync_size(file, USER).await).unwrap();
    }

    assert_eq!(write(0), Err(UserError::Stale.into()));
    assert_eq!(write(RECORD as u64), Err(UserError::Stale.into()));
    assert_eq!(write(1), Ok(1), "the file never ended there");
}

pub fn a_file_is_made_private(seed: u64) {
    let (world, [a, b], file) = shared_file(seed);
    let set = move |mount: &Rc<SimMount>, mode| {
        let settings =
            InodeAttributes { mode: Some(mode), uid: Some(0), gid: Some(0), ..InodeAttributes::default() };
        world.on(mount, async move |mount| {
            mount.node().set(file, &SetattrRequest { settings, ..SetattrRequest::default() }, &Root).await
        })
    };

    let may_open = async move |mount: &SimMount| {
        let (_, mode) = mount.update_attributes(file, 10 * DELAY).await.unwrap();
        mode & 0o004 != 0
            && mount.node().cache.recheck_access(file, &TestCaller(None), AccessMask::READ).is_ok()
    };

    set(&a, 0o644).unwrap();
    assert!(b.world().on(&b, may_open));

    set(&a, 0o600).unwrap();
    let opened = b.world().spawn(&b, may_open);
    b.world().advance(DELAY);
    set(&a, 0o600).unwrap();
    assert!(!b.world().finish(&opened), "a user opens a file of mode 600");
}

#[test]
fn mode_change_discarded_by_kernel_still_denies_access() {
    world::each_seed(10, a_file_is_made_private);
}

#[test]
fn exec_is_denied_while_kernel_may_cache_stale_set_id_bit() {
    let (world, [a, b], file) = shared_file(1);
    let chmod = |mode| {
        let changes = SetattrRequest {
            settings: InodeAttributes { mode: Some(mode), ..InodeAttributes::default() },
            ..SetattrRequest::default()
        };
        world.on(&a, async move |mount| mount.node().set(file, &changes, &Root).await).unwrap();
    };

    let execute = || b.node().cache.recheck_access(file, &TestCaller(None), AccessMask::EXECUTE);
    for mode in [0o4755, 0o755] {
        chmod(mode);
        world.on(&b, async move |mount| mount.update_attributes(file, 0).await).unwrap();
    }

    assert_eq!(execute(), Ok(()));
    chmod(0o755);
    assert_eq!(execute(), Err(UserError::AccessDenied.into()));

    world.advance(6 * SECOND);
    assert_eq!(execute(), Ok(()));
}

/// A program dirties a page after the kernel has invalidated it for an uncached write, but before the node performs that write.
pub fn a_page_is_mapped_and_written(seed: u64) {
    let (world, [a, _], file) = shared_file(seed);
    let content = world.on(&a, async move |mount| {
        pwrite(mount, file, 0, &[1; 6]).await;
        let mut page = read(mount, file, PAGE, true).await;
        (page[0], page[5]) = (2, 2);
        mount.inode(file, |inode| (inode.pages.insert(0, page), inode.dirty.insert(0)));
        pwrite(mount, file, 2, &[3; 2]).await;

        read(mount, file, PAGE, false).await
    });

    assert_eq!(content, [2, 1, 3, 3, 1, 2]);
}

#[test]
fn writeback_does_not_undo_a_write_to_the_same_page() {
    world::each_seed(3, a_page_is_mapped_and_written);
}

#[test]
fn pages_are_dropped_when_the_lease_expires() {
    let (world, [a, _], file) = shared_file(1);
    world.on(&a, async move |mount| {
        pwrite(mount, file, 0, &[1; 6]).await;
        let page = read(mount, file, PAGE, true).await;
        mount.inode(file, |inode| inode.pages.insert(0, page));
    });

    a.has_lease.set(false);
    a.node().cache.lease_expired();
    world.advance(SECOND);
    assert!(a.inode(file, |inode| inode.pages.is_empty()));
}

#[test]
fn faults_and_writeback_stop_at_the_quota() {
    let (world, a, _b) = two_nodes(1);
    world.on(&a, async |mount| {
        let node = mount.node();
        let len = BLOCK as u64;
        node.admin.set_quota(Owner::User(1), [Some(20), None, None]).await.unwrap();
        fill(mount, "f", 0).await;

        let file = FileId::of(node.lookup(node.cache.root(), b"f").await.unwrap().unwrap().inode.inum);
        node.cache.opened(file, true);
        truncate(mount, file, 100 * len).await;

        let fault = |page: u64| PageFault { offset: page * len, len, is_privileged: false };
        let mut pages = 0;
        while node.cache.admit_fault(file, fault(pages), async || false).await.is_ok() {
            mount.inode(file, |inode| {
                (inode.pages.insert(pages as usize, vec![1; PAGE]), inode.dirty.insert(pages as usize))
            });
            pages += 1;
        }

        assert_eq!((pages, mount.inode(file, |inode| inode.has_failed)), (19, false));
        assert_eq!(node.cache.admit_fault(file, fault(pages), async || true).await, Ok(()));

        let options = WriteOptions { is_mapped: true, is_cached: true, ..WriteOptions::default() };
        let partly_backed = node.io.write(file, (pages - 1) * len, bufs(&[1; 2 * BLOCK]), options).await;
        assert_eq!(partly_backed, Err(NodeError::Refused(UserError::Quota)));
    });
}

#[test]
fn owner_cannot_clear_immutable_or_append_only_flag() {
    let (world, a, _b) = two_nodes(1);
    world.on(&a, async |mount| {
        let node = mount.node();
        let file = fill(mount, "f", 0).await.0.unwrap();

        for flag in [DinodeFlags::IMMUTABLE, DinodeFlags::APPEND_ONLY] {
            node.set_flags(file, flag, &Root).await.unwrap();
            assert_eq!(node.set_flags(file, 0, &TestCaller(None)).await, Err(UserError::NotOwner.into()));
            assert_eq!(node.set_flags(file, 0, &TestCaller(Some(Capability::LinuxImmutable))).await, Ok(()));
        }

        assert_eq!(node.set_flags(file, DinodeFlags::NO_ATIME, &TestCaller(None)).await, Ok(()));
    });
}

#[test]
fn interrupt_before_the_wait_for_a_lock_counts() {
    let (world, [a, b], file) = shared_file(1);
    let lock = crate::node::RangeLock {
        holder: crate::node::FileLockHolder::default(),
        start: 0,
        end: 9,
        is_exclusive: true,
    };
    world.on(&a, async move |mount| mount.node().file_locks.lock(file, &lock, None).await.unwrap());

    let result = world.on(&b, async move |mount| {
        let node = mount.node();
        let work = async {
            node.file_locks.interrupt(7);
            node.file_locks.lock(file, &lock, Some(7)).await
        };

        node.file_locks.with_interrupts(file, Some(7), work).await
    });
    assert_eq!(result, Err(NodeError::Interrupted));
}
