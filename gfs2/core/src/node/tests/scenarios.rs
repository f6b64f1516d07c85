//! Short scenarios based on problems that GFS2 users have encountered.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::NodeId;
use block::{BlockDevice, Buf, IoErrorKind, Request};
use gfs2_formats::ondisk::{Dinode, DinodeFlags, Owner};
use world::disk::{Fault, FaultEffect, FaultScope};

use super::cluster::{DISK_DRAIN_MICROS, SimCluster, SimEvent};
use super::data_workload::bufs;
use super::image::{FsLayout, assert_consistent};
use super::lock_manager::shard_bit;
use super::sim_mount::SimMount;
use super::simulations::{DEFAULT_WORKLOAD, finish_and_verify};
use super::workload::{DIRECTORY, FILE, SimUser, UserResult};
use crate::fs::namespace::NewInode;
use crate::node::{
    CreateRequest, FileId, Glock, NodeError, NodeOptions, QuotaMode, Root, UserError, WriteOptions,
};

pub const BLOCK: usize = 4096;
pub const SECOND: u64 = 1_000_000;

fn cluster(seed: u64, journals: u32) -> Rc<SimCluster> {
    let settings = NodeOptions {
        node: Some(NodeId(0)),
        has_acls: true,
        quotas: QuotaMode::On,
        ..NodeOptions::default()
    };
    SimCluster::new(seed, FsLayout { block_bytes: BLOCK as u32, journals, groups: 6 }, settings)
}

pub fn two_nodes(seed: u64) -> (Rc<SimCluster>, Rc<SimMount>, Rc<SimMount>) {
    let world = cluster(seed, 2);
    let a = world.mount(1);
    let b = world.mount(2);
    (world, a, b)
}

/// Runs `work` as a simulated user and expects it to succeed.
pub fn as_user<T: 'static>(
    mount: &Rc<SimMount>,
    work: impl AsyncFnOnce(&mut SimUser<'_>) -> UserResult<T> + 'static,
) -> T {
    let done = mount.world().on(mount, async |mount| {
        let mut user = SimUser::new(mount, DEFAULT_WORKLOAD);
        let done = work(&mut user).await;
        user.release_inodes();
        done.ok()
    });
    done.expect("the operation was abandoned")
}

pub fn key(user: &SimUser<'_>, name: &str) -> (FileId, Vec<u8>) {
    (user.node.cache.root(), name.into())
}

/// Creates a file owned by user 1, bypassing the oracle, and writes up to `blocks` blocks to it. Returns the file and the error,
/// if any, that stopped the writes.
pub async fn fill(mount: &SimMount, name: &str, blocks: usize) -> (Option<FileId>, Option<NodeError>) {
    let node = mount.node();
    let new = NewInode { mode: FILE, uid: 1, gid: 1, ..NewInode::default() };
    let file = match node.create(node.cache.root(), name.as_bytes(), &CreateRequest { new, umask: 0 }).await {
        Ok(found) => FileId::of(found.inode.inum),
        Err(e) => return (None, Some(e)),
    };

    let mut refusal = None;
    for index in 0..blocks {
        refusal = node
            .io
            .write(file, (index * BLOCK) as u64, bufs(&[7; BLOCK]), WriteOptions::default())
            .await
            .err();
        if refusal.is_some() {
            break;
        }
    }

    node.forget(file, 1);
    (Some(file), refusal)
}

pub async fn remove(mount: &SimMount, name: &str) -> Result<(), NodeError> {
    mount.node().remove(mount.node().cache.root(), name.as_bytes(), false).await
}

pub fn free_blocks(mount: &Rc<SimMount>) -> i64 {
    let totals = async |mount: &SimMount| {
        mount.node().accounting.merge_quota_and_statfs().await.and(mount.node().statfs().await)
    };
    mount.world().on(mount, totals).unwrap().free
}

#[test]
fn reader_is_not_starved_by_busy_writer() {
    let (world, a, b) = two_nodes(2);
    let rounds = Rc::new(Cell::new(0));
    let should_stop = Rc::new(Cell::new(false));
    let writer_rounds = Rc::clone(&rounds);
    let writer_should_stop = Rc::clone(&should_stop);

    world.spawn(&a, async move |mount| {
        while !writer_should_stop.get() {
            assert_eq!((fill(mount, "f", 0).await.1, remove(mount, "f").await), (None, Ok(())));
            writer_rounds.set(writer_rounds.get() + 1);
            mount.node().sleep(Duration::from_micros(300)).await.unwrap();
        }
    });

    for _ in 0..20 {
        world.advance(5000);
        let began = world.now();
        world.on(&b, async |mount| mount.node().list(mount.node().cache.root(), 0, 100, true).await).unwrap();
        assert!(world.now() - began < Duration::from_secs(1));
    }

    assert!(rounds.get() >= 10, "the writer created only {} files", rounds.get());
    should_stop.set(true);
    world.advance(SECOND);
}

#[test]
fn first_mount_after_power_cut_replays_all_journals() {
    let world = cluster(8, 3);
    for mount in [1, 2, 3].map(|id| world.mount(id)) {
        world.spawn(&mount, async |mount| SimUser::new(mount, DEFAULT_WORKLOAD).run_operations(1000).await);
    }

    world.advance(SECOND);
    let is_live = |mount: &Rc<SimMount>| {
        let node = mount.node();
        let status = mount.node().status();
        let fs = node.mount.fs.borrow();
        fs.done() > fs.last_checkpointed() && !status.is_frozen
    };

    world.wait_until("three journals with something to replay", || world.running().iter().all(is_live));
    world.cut_power();

    let first = world.mount(2);
    assert!(first.node().status().counts.replays == 3);

    world.on(&first, async |mount| SimUser::new(mount, DEFAULT_WORKLOAD).run_operations(200).await);
    finish_and_verify(&world);
}

#[test]
fn failed_read_withdraws_the_mount_only_if_the_device_is_fenced() {
    for (kind, withdraws) in [(IoErrorKind::Medium, false), (IoErrorKind::Fenced, true)] {
        let (world, a, b) = two_nodes(9);
        world.on(&b, async |mount| fill(mount, "file", 3).await).0.unwrap();
        world.unmount(&b);
        world.advance(SECOND);
        a.has_injected_fault.set(true);
        a.error_kind.set(kind);
        a.errors_to_inject.set(1);

        let lookup =
            async |mount: &SimMount| mount.node().lookup(mount.node().cache.root(), b"file").await.is_ok();
        assert!(!world.on(&a, lookup));
        assert_eq!(a.node().withdrawn().is_some(), withdraws, "{kind:?}");
    }
}

#[test]
fn corruption_found_by_a_read_is_reported_without_a_withdrawal() {
    let (world, a, b) = two_nodes(9);
    let file = world.on(&b, async |mount| fill(mount, "bad", 3).await).0.unwrap();
    world.unmount(&b);

    let channel = world.device.open(&block::ChannelContext::in_memory_only()).unwrap();
    let zeroes = std::iter::once(Buf::copy_of(&[0; BLOCK])).collect();
    channel.submit(Request::write(file.block() * BLOCK as u64, zeroes, true));
    world.advance(SECOND);
    assert_eq!(a.node().status().counts.corruption, None);

    a.has_injected_fault.set(true);
    assert!(
        world
            .on(&a, async move |mount| mount
                .node()
                .operations
                .with_view(|view| view.inode(file.block()))
                .await)
            .is_err()
    );

    let status = a.node().status();
    assert_eq!(status.withdrawn, None);
    assert!(status.counts.corruption.unwrap().contains(&file.block().to_string()));
}

#[test]
fn corrupt_block_count_withdraws_only_one_mount() {
    let (world, a, b) = two_nodes(9);
    let file = world.on(&b, async |mount| fill(mount, "bad", 3).await).0.unwrap();
    world.unmount(&b);

    let mut block = vec![0; BLOCK];
    let at = file.block() * BLOCK as u64;
    world.device.visible(at, &mut block);
    Dinode { blocks: 9, ..Dinode::read(&block) }.write(&mut block);

    let channel = world.device.open(&block::ChannelContext::in_memory_only()).unwrap();
    channel.submit(Request::write(at, std::iter::once(Buf::copy_of(&block)).collect(), true));
    world.advance(SECOND);

    let b = world.mount(2);
    a.has_injected_fault.set(true);
    b.has_injected_fault.set(true);
    world.on(&a, async |mount| remove(mount, "bad").await).unwrap();
    world.wait_until("the withdrawal", || a.has_left_lockspace.get());

    let message = a.node().status().withdrawn.unwrap();
    assert!(
        [&format!("block {}", file.block()), "di_blocks", "fsck.gfs2"]
            .iter()
            .all(|word| message.contains(word)),
        "{message}"
    );

    world.advance(SECOND);
    let a = world.boot(1);
    a.has_injected_fault.set(true);
    world.on(&a, async |mount| mount.mount().await).unwrap();

    for (mount, name) in [(b, "b"), (a, "a")] {
        world.advance(SECOND);
        assert_eq!(world.on(&mount, async |mount| fill(mount, name, 2).await).1, None);
    }
}

#[test]
fn failed_fencing_blocks_only_locks_of_failed_node() {
    let (world, a, b) = two_nodes(12);
    let [remote, local] = [(&a, "d0"), (&b, "d1")].map(|(mount, name)| {
        as_user(mount, async move |user| {
            let at = user.lookup_or_create(&key(user, name), DIRECTORY).await?;
            let file = user.lookup_or_create(&(at, b"f".into()), FILE).await?;
            user.write(file, 0, vec![1; 9000], false).await?;
            user.commit().await.map(|()| (at, file))
        })
    });

    world.kill(&a, None);
    world.advance(SECOND);

    let blocked_stat = world.spawn(&b, async move |mount| mount.node().cache.stat(remote.1).await);
    as_user(&b, async move |user| {
        let file = user.lookup_or_create(&(local.0, b"f2".into()), FILE).await?;
        user.write(file, 0, vec![2; 9000], false).await?;
        user.sync(file).await
    });

    world.advance(11 * SECOND);
    assert!(blocked_stat.borrow().is_none());
    assert!(b.node().glocks.blocked_by().unwrap().starts_with("the fencing of node 1, which failed 1"));
    assert!(b.log_lines.borrow().iter().any(|line| line.contains("after 10 s: the fencing of node 1")));

    world.after(0, SimEvent::Fence(a.index));
    assert_eq!(world.finish(&blocked_stat).unwrap().size, 9000);

    finish_and_verify(&world);
}

/// Each node accesses a file once, at about the same time, and then stays idle, so that no later request can mask a lost glock
/// request.
pub fn glock_requests_cross(seed: u64) {
    let world = cluster(seed, 3);
    let mounts = [1, 2, 3].map(|id| world.mount(id));
    let file = as_user(&mounts[0], async |user| user.lookup_or_create(&key(user, "log"), FILE).await);

    for _ in 0..100 {
        let once = async move |mount: &SimMount| {
            let user = SimUser::new(mount, DEFAULT_WORKLOAD);
            user.sleep_up_to(1500).await?;
            if user.world.one_in(2) { user.append(file).await } else { user.read_log(file).await.map(drop) }
        };

        let all = mounts.each_ref().map(|mount| world.spawn(mount, once));
        assert!(all.iter().all(|one| world.finish(one).is_ok()));
    }

    finish_and_verify(&world);
}

#[test]
fn glock_requests_are_not_lost_in_any_order() {
    world::each_seed(5, glock_requests_cross);
}

/// Two nodes fail. The first is fenced while the second, which is the master of the first node's journal glock, is not fenced yet.
pub fn two_nodes_fail(seed: u64) {
    let world = cluster(seed, 3);
    let [a, b, c] = [1, 2, 3].map(|id| world.mount(id));
    let file = as_user(&a, async |user| user.lookup_or_create(&key(user, "log"), FILE).await);
    as_user(&c, async move |user| user.read_log(file).await);
    as_user(&a, async move |user| user.append(file).await.and(user.commit().await));
    world.after(0, SimEvent::DeclareFailed(b.index, shard_bit(Glock::Journal(0))));
    world.advance(1);
    world.kill(&b, Some(2 * SECOND));
    world.kill(&a, None);
    world.after(DISK_DRAIN_MICROS, SimEvent::Fence(a.index));
    assert_eq!(as_user(&c, async move |user| user.read_log(file).await), 1);

    finish_and_verify(&world);
}

#[test]
fn journal_is_replayed_although_its_glock_was_refused() {
    two_nodes_fail(0);
}

/// The disk stalls an append while a commit is requested, and then power is cut.
pub fn data_write_stalls(seed: u64) {
    let world = cluster(seed, 2);
    let mount = world.mount(1);
    let file = as_user(&mount, async |user| {
        let file = user.lookup_or_create(&key(user, "log"), FILE).await?;
        for _ in 0..50 {
            user.append(file).await?;
        }

        user.commit().await.map(|()| file)
    });

    world.device.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Stall).times(1));
    world.spawn(&mount, async move |mount| SimUser::new(mount, DEFAULT_WORKLOAD).append(file).await);
    world.advance(DISK_DRAIN_MICROS);
    world.spawn(&mount, async |mount| mount.node().commit().await);
    world.advance(SECOND);
    world.cut_power();
    assert_eq!(as_user(&world.mount(2), async move |user| user.read_log(file).await), 50);
}

#[test]
fn commit_waits_for_data_it_references() {
    world::each_seed(3, data_write_stalls);
}

#[test]
fn nodes_keep_separate_resource_groups_as_disk_fills() {
    let (world, a, b) = two_nodes(14);
    let before = free_blocks(&a) as usize;
    let fills = [(&a, "a"), (&b, "b")].map(|(mount, name)| {
        world.spawn(mount, async move |mount| fill(mount, name, before * 485 / 1000).await)
    });

    assert_eq!(fills.map(|fill| world.finish(&fill).1), [None, None]);
    let moves = |mount: &Rc<SimMount>| {
        mount
            .node()
            .glocks
            .views(|view| matches!(view.glock, Glock::Group(_)))
            .iter()
            .map(|view| view.releases)
            .sum::<u32>()
    };

    assert!(moves(&a) + moves(&b) < before as u32 / 20, "groups moved {} and {} times", moves(&a), moves(&b));
}

#[test]
fn last_free_block_can_be_allocated() {
    let (world, a, b) = two_nodes(15);
    world.on(&a, async |mount| {
        let mut count = 0;
        while fill(mount, &format!("f{count}"), 1).await.1.is_none() {
            count += 1;
        }

        for number in (0..count).step_by(2) {
            remove(mount, &format!("f{number}")).await.unwrap();
        }
    });

    world.advance(SECOND);
    assert_eq!(
        world.on(&b, async |mount| fill(mount, "large", usize::MAX).await).1,
        Some(UserError::NoSpace.into())
    );

    free_blocks(&a);
    assert!(free_blocks(&b) <= 1);
}

#[test]
fn statfs_totals_are_correct_after_crash() {
    let (world, a, b) = two_nodes(16);
    let before = free_blocks(&b);
    world.on(&a, async |mount| fill(mount, "f", 300).await);
    assert!(free_blocks(&a) < before - 300);

    world.on(&a, async |mount| remove(mount, "f").await).unwrap();
    world.advance(SECOND / 2);
    world.on(&a, async |mount| mount.node().commit().await).unwrap();
    world.kill(&a, Some(0));
    world.advance(SECOND);
    assert_eq!(free_blocks(&b), before);
}

#[test]
fn unlinked_file_open_on_dead_node_is_freed_once() {
    let (world, a, b) = two_nodes(17);
    let before = free_blocks(&b);
    world.on(&a, async |mount| fill(mount, "f", 300).await);

    let file = world.on(&a, async |mount| {
        let found = mount.node().lookup(mount.node().cache.root(), b"f").await.unwrap().unwrap();
        FileId::of(mount.node().open(FileId::of(found.inode.inum), false).await.unwrap().inum)
    });

    world.on(&b, async |mount| remove(mount, "f").await).unwrap();
    world.advance(2 * SECOND);
    assert_eq!(
        world.on(&a, async move |mount| mount.node().io.read(file, 0, 1, false).await).unwrap()[0][..],
        [7]
    );

    world.kill(&a, Some(0));
    world.advance(SECOND);
    assert_eq!(free_blocks(&b), before);

    finish_and_verify(&world);
}

#[test]
fn two_nodes_exceed_quota_by_at_most_a_quarter() {
    let (world, a, b) = two_nodes(18);
    world
        .on(&a, async |mount| mount.node().admin.set_quota(Owner::User(1), [Some(400), None, None]).await)
        .unwrap();

    let fills = [(&a, "a"), (&b, "b")]
        .map(|(mount, name)| world.spawn(mount, async move |mount| fill(mount, name, usize::MAX).await));
    assert_eq!(
        fills.map(|fill| world.finish(&fill).1),
        [Some(UserError::Quota.into()), Some(UserError::Quota.into())]
    );

    for mount in [&a, &b] {
        assert_eq!(
            mount.log_lines.borrow().iter().filter(|line| *line == "quota exceeded for user 1").count(),
            1
        );
    }

    world.unmount(&b);
    let counted = world.on(&a, async |mount| mount.node().admin.quota(Owner::User(1)).await).unwrap().value;
    world.unmount(&a);
    assert_eq!(assert_consistent(&world.device, false).usage[&Owner::User(1)], counted as u64);
    assert!((399..=500).contains(&counted), "{counted}");
}

#[test]
fn unlimited_owner_does_not_wait_for_unfenced_nodes_quota_lock() {
    let (world, a, b) = two_nodes(18);
    let file = world.on(&a, async |mount| fill(mount, "a", 4).await).0.unwrap();
    world.on(&a, async |mount| mount.node().lookup(mount.node().cache.root(), b"a").await).unwrap();
    world.advance(3 * SECOND);
    world
        .on(&b, async |mount| mount.node().admin.set_quota(Owner::User(2), [Some(400), None, None]).await)
        .unwrap();
    world.kill(&b, None);

    let append = async move |mount: &SimMount| {
        mount.node().io.write(file, 4 * BLOCK as u64, bufs(&[7; BLOCK]), WriteOptions::default()).await
    };
    world.on(&a, append).unwrap();
}

#[test]
fn lookup_finishes_an_interrupted_truncate() {
    let world = SimCluster::new(
        1,
        FsLayout { block_bytes: BLOCK as u32, journals: 1, groups: 6 },
        NodeOptions::default(),
    );

    let mount = world.mount(1);
    as_user(&mount, async |user| user.grow(6000).await);

    let file = world.on(&mount, async |mount| fill(mount, "f", 4200).await).0.unwrap();
    let first_step =
        move |change: &mut crate::fs::FsChange<'_>| crate::fs::file_data::truncate(change, file.block(), 0);
    let is_done = world.on(&mount, async move |mount| {
        mount.node().operations.change(crate::node::operations::OpContext::INTERNAL, first_step).await
    });

    assert_eq!(is_done, Ok(false));
    world.on(&mount, async |mount| mount.node().lookup(mount.node().cache.root(), b"f").await).unwrap();
    world.advance(SECOND);

    let inode = world.on(&mount, async move |mount| mount.node().cache.stat(file).await).unwrap();
    assert_eq!((inode.blocks, inode.has(DinodeFlags::TRUNCATING)), (1, false));
}

#[test]
fn node_can_mount_after_grow_and_journal_add() {
    let (world, a, b) = two_nodes(19);
    assert!(world.try_mount(3).err().unwrap().to_string().contains("gfs2_jadd"));

    let add = || world.on(&a, async |mount| mount.node().admin.add_journal(8 << 20).await);
    assert_eq!(add(), Err(UserError::NoSpace.into()));

    as_user(&b, async |user| user.grow(2048).await);
    assert_eq!(add(), Ok(2));

    let c = world.mount(3);
    assert_eq!(c.node().status().jid, Some(2));

    world.on(&c, async |mount| SimUser::new(mount, DEFAULT_WORKLOAD).run_operations(30).await);
    world.kill(&c, Some(0));
    finish_and_verify(&world);
}

#[test]
fn failed_journal_add_frees_all_its_blocks() {
    let world =
        SimCluster::new(19, FsLayout { block_bytes: 512, journals: 1, groups: 1 }, NodeOptions::default());
    let mount = world.mount(1);
    as_user(&mount, async |user| user.grow(6000).await);

    let before = free_blocks(&mount);
    assert_eq!(
        world.on(&mount, async |mount| mount.node().admin.add_journal(8 << 20).await),
        Err(UserError::NoSpace.into())
    );
    assert_eq!(free_blocks(&mount), before);

    finish_and_verify(&world);
}

#[test]
fn concurrent_appends_from_two_nodes_are_complete_and_atomic() {
    let (world, a, b) = two_nodes(21);
    let file = as_user(&a, async |user| user.lookup_or_create(&key(user, "log"), FILE).await);
    let appends = [&a, &a, &b, &b].map(|mount| {
        world.spawn(mount, async move |mount| {
            for _ in 0..250 {
                assert!(SimUser::new(mount, DEFAULT_WORKLOAD).append(file).await.is_ok());
            }
        })
    });

    for append in appends.iter() {
        world.finish(append);
    }

    assert_eq!(as_user(&b, async move |user| user.read_log(file).await), 1000);
}

#[test]
fn journaled_data_survives_repeated_journal_wraparound() {
    world::each_seed(3, |seed| {
        let (world, a, _b) = two_nodes(seed);
        for name in ["f0", "f1", "f2", "f3", "f4"] {
            world.spawn(&a, async move |mount| {
                let mut user = SimUser::new(mount, DEFAULT_WORKLOAD);
                let file = user.lookup_or_create(&key(&user, name), FILE).await?;
                user.check_result(user.node.set_flags(file, DinodeFlags::JDATA, &Root).await, &[])?;
                assert!(user.oracle()?.claim(user.mount_index, file));

                for byte in 1..=12 {
                    user.write(file, 0, vec![byte; 700_000], false).await?;
                    user.sync(file).await?;
                }

                UserResult::Ok(())
            });
        }

        world.wait_until("three checkpoints", || a.node().status().counts.checkpoints >= 3);
        world.advance(world.below(3000));
        world.cut_power();
        finish_and_verify(&world);
    });
}

#[test]
fn spectator_sees_writes_of_others_and_is_read_only() {
    let (world, a, b) = two_nodes(3);
    let file = as_user(&a, async |user| user.lookup_or_create(&key(user, "log"), FILE).await);
    let spectator =
        world.boot_with(3, &NodeOptions { is_spectator: true, is_read_only: true, ..world.settings.clone() });

    world.on(&spectator, async |mount| mount.mount().await).unwrap();
    for (count, mount) in [(1, &b), (2, &a)] {
        as_user(mount, async move |user| user.append(file).await.and(user.commit().await));
        world.kill(mount, Some(0));
        world.advance(SECOND);

        let read = world.spawn(&spectator, async move |mount| {
            SimUser::new(mount, DEFAULT_WORKLOAD).read_log(file).await.ok()
        });

        if count == 2 {
            world.advance(5 * SECOND);
            assert!(read.borrow().is_none(), "the read finished before the journal was replayed");
            world.mount(1);
        }

        assert_eq!(world.finish(&read), Some(count));
    }

    assert!(world.on(&spectator, async |mount| mount.node().make_writable()).is_err());
    assert_eq!(
        world.on(&spectator, async |mount| fill(mount, "f", 1).await).1,
        Some(UserError::ReadOnly.into())
    );
}

/// The workload of one of two nodes that contend for a directory and a file.
async fn contended_workload(mut user: SimUser<'_>) -> UserResult {
    let name = key(&user, "f");
    let byte = user.mount_index as u8 + 1;
    let local = user.lookup_or_create(&key(&user, &format!("f{byte}")), FILE).await?;
    assert!(user.oracle()?.claim(user.mount_index, local));

    user.write(local, 100, vec![byte; 9000], false).await?;
    user.sync(local).await?;
    user.lookup_or_create(&name, FILE).await?;
    user.write(local, 8000, vec![byte + 2; 5000], false).await?;
    user.remove(&name, false).await?;

    user.commit().await
}

/// Crashes one node, or all nodes if `is_total` is set, at disk write number `write`. A few writes later, also crashes the node
/// that replays the journal. Returns whether the workload reached `write`.
fn crash_at(write: u64, is_total: bool) -> bool {
    let (world, a, b) = two_nodes(4);
    for mount in [&a, &b] {
        world.spawn(mount, async |mount| {
            contended_workload(SimUser::new(mount, DEFAULT_WORKLOAD)).await.is_ok()
        });
    }

    let until = |more: u64| {
        let last = world.writes.get() + more;
        world.run_until(world.now() + Duration::from_secs(1), || world.writes.get() >= last)
    };

    let is_reached = until(write);
    if is_total {
        world.cut_power();
        world.spawn(&world.boot(1), async |mount| mount.mount().await);
    } else {
        world.kill(&a, Some(0));
    }

    until(1 + write % 9);
    world.cut_power();
    finish_and_verify(&world);
    is_reached
}

#[test]
fn crash_at_any_write_loses_no_synced_or_observed_data() {
    let writes = (1..).take_while(|write| crash_at(*write, true) & crash_at(*write, false)).count();
    assert!(writes > 10, "{writes}");
}

#[test]
fn journal_replay_survives_power_cut_at_every_write() {
    let cut_at = |write: u64| {
        let (world, a, _) = two_nodes(5);
        assert!(
            world.on(&a, async |mount| contended_workload(SimUser::new(mount, DEFAULT_WORKLOAD))
                .await
                .is_ok())
        );

        world.cut_power();
        let last = world.writes.get() + write;
        world.spawn(&world.boot(2), async |mount| mount.mount().await);

        let is_reached = world.run_until(world.now() + Duration::from_secs(1), || world.writes.get() >= last);
        world.cut_power();
        finish_and_verify(&world);
        is_reached
    };
    assert!((1..).take_while(|write| cut_at(*write)).count() > 2);
}

#[test]
fn read_only_mount_made_writable_frees_orphans_and_its_journal_is_replayed() {
    let world = cluster(41, 2);
    let a = world.mount(1);
    let read_only = world.boot_with(2, &NodeOptions { is_read_only: true, ..world.settings.clone() });
    world.on(&read_only, async |mount| mount.mount().await).unwrap();
    let before = free_blocks(&a);
    world.on(&a, async |mount| {
        fill(mount, "orphan", 300).await;
        let found = mount.node().lookup(mount.node().cache.root(), b"orphan").await.unwrap().unwrap();
        mount.node().open(FileId::of(found.inode.inum), false).await.unwrap();
        remove(mount, "orphan").await.unwrap();
        mount.node().commit().await.unwrap();
    });
    world.kill(&a, Some(0));
    world.advance(2 * SECOND);
    assert!(free_blocks(&read_only) < before);
    assert_eq!(
        world.on(&read_only, async |mount| fill(mount, "f", 1).await).1,
        Some(UserError::ReadOnly.into())
    );

    world.on(&read_only, async |mount| mount.node().make_writable()).unwrap();
    world.advance(2 * SECOND);
    assert_eq!(free_blocks(&read_only), before);

    let b = world.mount(3);
    let file = as_user(&read_only, async |user| user.lookup_or_create(&key(user, "log"), FILE).await);
    as_user(&read_only, async move |user| user.append(file).await.and(user.commit().await));
    world.kill(&read_only, Some(0));
    world.advance(SECOND);
    assert_eq!(as_user(&b, async move |user| user.read_log(file).await), 1);
    finish_and_verify(&world);
}

/// Creates a file that is too large to be stuffed, commits it, and keeps a reference to it.
async fn committed_file(mount: &SimMount) -> FileId {
    fill(mount, "f", 1).await;
    mount.node().commit().await.unwrap();
    FileId::of(mount.node().lookup(mount.node().cache.root(), b"f").await.unwrap().unwrap().inode.inum)
}

#[test]
fn small_appends_share_disk_writes_and_are_visible_on_all_nodes() {
    let (world, a, b) = two_nodes(42);
    let file = world.on(&a, async |mount| committed_file(mount).await);
    let mut expected: Vec<u8> = (0..9000).map(|index| (index % 251) as u8).collect();
    let data = expected.clone();
    let before = world.writes.get();

    world.on(&a, async move |mount| {
        for (offset, chunk) in (BLOCK as u64..).step_by(9).zip(data.chunks(9)) {
            mount.node().io.write(file, offset, bufs(chunk), WriteOptions::default()).await.unwrap();
        }
    });
    assert!(
        world.writes.get() - before < 10,
        "1000 appends took {} disk writes",
        world.writes.get() - before
    );

    world.on(&a, async move |mount| {
        mount
            .node()
            .io
            .write(file, BLOCK as u64 + 8000, bufs(&[0xff; 3]), WriteOptions::default())
            .await
            .unwrap();
        mount
            .node()
            .io
            .write(file, BLOCK as u64 + 9000, bufs(&[0xfe]), WriteOptions::default())
            .await
            .unwrap();
    });

    expected[8000..8003].fill(0xff);
    expected.push(0xfe);

    let read = world.on(&b, async move |mount| {
        mount.node().lookup(mount.node().cache.root(), b"f").await.unwrap();
        let chunks = mount.node().io.read(file, BLOCK as u64, 10_000, false).await.unwrap();
        chunks.iter().flat_map(|chunk| chunk.to_vec()).collect::<Vec<u8>>()
    });

    assert_eq!(read, expected);
}

#[test]
fn failed_append_is_reported_by_fsync_or_with_o_direct_by_the_write() {
    for is_direct in [false, true] {
        let (world, a, b) = two_nodes(43);
        let file = world.on(&a, async |mount| committed_file(mount).await);
        a.has_injected_fault.set(true);
        a.error_kind.set(IoErrorKind::Medium);
        a.errors_to_inject.set(1);

        let results = world.on(&a, async move |mount| {
            let options = WriteOptions { is_direct, ..WriteOptions::default() };
            let written = mount.node().io.write(file, BLOCK as u64, bufs(&[1; 100]), options).await;

            // Make sure that the data, and not the journal, gets the error.
            mount.node().disk.await_data_io().await.unwrap_err();
            (written.is_ok(), mount.node().sync(file, true).await.is_ok())
        });

        assert_eq!(results, (!is_direct, false));
        world.advance(SECOND);

        let found = world.on(&b, async |mount| mount.node().lookup(mount.node().cache.root(), b"f").await);
        assert_eq!(found.unwrap().unwrap().inode.size, BLOCK as u64);
    }
}
