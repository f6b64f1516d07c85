//! Short scenarios for the guarantees that the manual gives, except those about file data.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use base::NodeId;
use block::BlockDevice;
use gfs2_formats::ondisk::{Dinode, DinodeFlags, Owner};

use super::cluster::{SimCluster, SimEvent};
use super::data_workload::bufs;
use super::image::FsLayout;
use super::scenarios::{BLOCK, SECOND, as_user, fill, free_blocks, key, remove, two_nodes};
use super::sim_mount::SimMount;
use super::simulations::{DEFAULT_WORKLOAD, finish_and_verify};
use super::workload::{DIRECTORY, FILE};
use crate::fs::FileSystem;
use crate::fs::file_data::InodeAttributes;
use crate::fs::namespace::RenameMode;
use crate::fs::xattr::XattrPrecondition;
use crate::node::{
    Caller, Capability, FileId, Glock, NodeError, NodeOptions, Root, SetattrRequest, Timestamp, UserError,
    WriteOptions,
};

fn single_node(settings: NodeOptions) -> (Rc<SimCluster>, Rc<SimMount>) {
    let world = SimCluster::new(1, FsLayout { block_bytes: BLOCK as u32, journals: 2, groups: 6 }, settings);
    let mount = world.mount(1);
    (world, mount)
}

fn create_filled_file(mount: &Rc<SimMount>, name: &'static str, blocks: usize) -> FileId {
    mount.world().on(mount, async move |mount| fill(mount, name, blocks).await).0.unwrap()
}

pub fn lookup(mount: &Rc<SimMount>, name: &'static str) -> Option<crate::node::LookupResult> {
    mount
        .world()
        .on(mount, async |mount| mount.node().lookup(mount.node().cache.root(), name.as_bytes()).await)
        .unwrap()
}

/// Changes a file's owner, including while a node with cached directory entries has failed and is not fenced.
pub fn chown_with_cached_dentry(seed: u64) {
    let (world, a, b) = two_nodes(seed);
    let file = as_user(&a, async |user| user.lookup_or_create(&key(user, "f"), FILE).await);
    as_user(&b, async |user| user.lookup(&key(user, "f")).await);
    world.advance(6 * SECOND);
    assert!(lookup(&b, "f").unwrap().lease > Some(Duration::ZERO));

    b.inode(file, |inode| inode.owner = Some((3, world.now() + Duration::from_millis(25))));
    as_user(&a, async move |user| user.chown(file, 7).await);
    assert_eq!(lookup(&b, "f").unwrap().lease, Some(Duration::ZERO));

    world.advance(6 * SECOND);
    lookup(&b, "f");
    as_user(&a, async move |user| user.chown(file, 7).await);
    world.kill(&b, None);
    as_user(&a, async move |user| user.chown(file, 8).await);
}

#[test]
fn kernel_never_uses_stale_owner() {
    world::each_seed(3, chown_with_cached_dentry);
}

/// Renames a file on one node and then on another, as maildir delivery and retrieval do.
pub fn rename_with_cached_dentry(seed: u64) {
    let (world, a, b) = two_nodes(seed);
    let [from, to] = ["d0", "d1"]
        .map(|name| as_user(&a, async |user| user.lookup_or_create(&key(user, name), DIRECTORY).await));
    as_user(&a, async |user| user.lookup_or_create(&key(user, "f"), FILE).await);
    world.advance(6 * SECOND);

    let key = |at, name: &str| (at, name.as_bytes().to_vec());
    as_user(&a, async move |user| {
        user.lookup_or_create(&key(from, "f"), FILE).await?;
        user.rename_to(&key(from, "f"), key(to, "f"), RenameMode::Replace, false).await
    });

    as_user(&b, async move |user| {
        user.rename_to(&key(to, "f"), key(to, "f1"), RenameMode::Replace, false).await
    });
}

#[test]
fn kernel_drops_renamed_dentry_changed_by_another_node() {
    world::each_seed(3, rename_with_cached_dentry);
}

#[test]
fn open_through_stale_cached_dentry_returns_estale() {
    let (world, a, b) = two_nodes(1);
    let file = as_user(&a, async |user| user.lookup_or_create(&key(user, "f"), FILE).await);
    world.advance(6 * SECOND);
    assert!(lookup(&a, "f").unwrap().lease > Some(Duration::ZERO));

    let open = || world.on(&a, async move |mount| mount.node().open(file, false).await.map(drop));
    assert_eq!(open(), Ok(()));

    as_user(&b, async |user| {
        user.rename_to(&key(user, "f"), key(user, "f1"), RenameMode::Replace, false).await
    });
    assert_eq!([open(), open()], [Err(UserError::Stale.into()), Ok(())]);
}

#[test]
fn freeze_folds_statfs_changes_of_all_nodes() {
    world::each_seed(20, |seed| {
        let (world, a, b) = two_nodes(seed);
        for (mount, name) in [(&a, "a"), (&b, "b")] {
            create_filled_file(mount, name, 3);
        }

        world.spawn(&a, async |mount| fill(mount, "c", 2).await);
        world.spawn(&b, async |mount| fill(mount, "d", 2).await);
        world.on(&a, async |mount| mount.node().admin.freeze().await).unwrap();
        assert_eq!([&a, &b].map(|mount| mount.node().mount.fs.borrow().has_unmerged_changes().0), [false; 2]);

        super::image::assert_consistent(&world.device, false);
    });
}

#[test]
fn commit_right_after_thaw_survives_power_cut() {
    world::each_seed(20, |seed| {
        let (world, a, b) = two_nodes(seed);
        let file = as_user(&a, async |user| user.lookup_or_create(&key(user, "log"), FILE).await);
        world.on(&a, async |mount| mount.node().admin.freeze().await).unwrap();
        world.spawn(&b, async |mount| fill(mount, "waits", 0).await);
        a.node().admin.thaw();

        for _ in 0..3 {
            world.spawn(&a, async move |mount| {
                let user = super::workload::SimUser::new(mount, DEFAULT_WORKLOAD);
                while user.append(file).await.and(user.commit().await).is_ok() {}
            });
        }

        world.wait_until("the glock transfer", || {
            b.node().mount.fs.borrow().granted_mode(Glock::Freeze).is_some()
        });
        world.cut_power();
        as_user(&world.mount(1), async move |user| user.read_log(file).await);
    });
}

#[test]
fn mount_succeeds_after_power_cut_in_grow_or_jadd_checkpoint() {
    for (seed, adds_journal) in (0..16).map(|seed| (seed, seed % 4 == 0)) {
        let world = SimCluster::new(
            seed,
            FsLayout { block_bytes: 512, journals: 1, groups: 4 },
            NodeOptions::default(),
        );

        let mount = world.mount(1);
        let grow = async |mount: &SimMount| {
            super::workload::SimUser::new(mount, DEFAULT_WORKLOAD).grow(60_000).await.is_ok()
        };

        if adds_journal {
            assert!(world.on(&mount, grow));
            world.spawn(&mount, async |mount| mount.node().admin.add_journal(8 << 20).await);
        } else {
            world.spawn(&mount, grow);
        }

        let node = mount.node();
        let is_committed = || node.mount.fs.borrow().newest() == node.mount.fs.borrow().done();
        let is_written = || node.mount.fs.borrow().last_checkpointed() < node.mount.fs.borrow().done();
        world.wait_until("the start of the grow or journal add", || {
            node.mount.recovery.borrow().is_changing_layout
        });
        world.wait_until("the last commit of the grow or journal add", || {
            !node.mount.recovery.borrow().is_changing_layout || is_committed() && is_written()
        });
        world.advance(world.below(200));
        world.cut_power();
        finish_and_verify(&world);
    }
}

/// User 1, who is a member of group 1 only and has the given capability.
pub struct TestCaller(pub Option<Capability>);

impl Caller for TestCaller {
    fn uid(&self) -> u32 {
        1
    }

    fn is_member(&self, gid: u32) -> bool {
        gid == 1
    }

    fn is_capable(&self, capability: Capability, _: &Dinode) -> bool {
        self.0 == Some(capability)
    }
}

#[test]
fn setattr_permission_uses_current_owner_and_group() {
    let (world, a, b) = two_nodes(1);
    let file = create_filled_file(&a, "f", 0);
    let unchanged = InodeAttributes::default();
    let [chmod, chown, chgrp] = [
        InodeAttributes { mode: Some(0o6755), ..unchanged },
        InodeAttributes { uid: Some(1), ..unchanged },
        InodeAttributes { gid: Some(1), ..unchanged },
    ];

    let touch = InodeAttributes { atime: Some(Timestamp(5, 0)), mtime: Some(Timestamp(5, 0)), ..unchanged };
    let cases = [
        ((1, 1), chmod, None, Some(0o6755)),
        ((0, 1), chmod, None, None),
        ((0, 1), chmod, Some(Capability::Fowner), Some(0o6755)),
        ((1, 42), chmod, None, Some(0o4755)),
        ((1, 42), chmod, Some(Capability::Fsetid), Some(0o6755)),
        ((0, 1), chown, None, None),
        ((0, 1), chown, Some(Capability::Chown), Some(0o644)),
        ((1, 42), chgrp, None, Some(0o644)),
        ((1, 43), InodeAttributes { gid: Some(42), ..unchanged }, None, None),
        ((0, 1), touch, None, None),
        ((0, 1), touch, Some(Capability::DacOverride), Some(0o644)),
    ];

    for ((uid, gid), settings, capability, expected) in cases {
        let initial = SetattrRequest {
            settings: InodeAttributes { uid: Some(uid), gid: Some(gid), mode: Some(0o644), ..unchanged },
            ..SetattrRequest::default()
        };

        world.on(&b, async move |mount| mount.node().set(file, &initial, &Root).await).unwrap();
        let changes = SetattrRequest { settings, ..SetattrRequest::default() };
        let set =
            world.on(&a, async move |mount| mount.node().set(file, &changes, &TestCaller(capability)).await);

        assert_eq!(
            set.map(|inode| inode.mode & 0o7777),
            expected.ok_or(UserError::NotOwner.into()),
            "{uid}:{gid} {settings:?}"
        );
    }
}

#[test]
fn killed_process_does_not_wait_for_fence_thaw_or_quorum() {
    let (world, a, b) = two_nodes(1);
    let remote = create_filled_file(&a, "theirs", 1);
    let local = create_filled_file(&b, "own", 1);

    let assert_write_is_interruptible = |file| {
        let node = b.node();
        let result = Rc::new(RefCell::new(None));
        let result_cell = Rc::clone(&result);
        let write = async move {
            _ = result_cell.replace(Some(node.io.write(file, 0, bufs(&[9]), WriteOptions::default()).await));
        };
        let task = b.node().spawn(write);

        world.advance(SECOND);
        assert!(b.node().has_task(task));

        b.node().kill(task);
        assert_eq!(world.finish(&result), Err(NodeError::Interrupted));
    };

    world.on(&b, async |mount| mount.node().admin.freeze().await).unwrap();
    assert_write_is_interruptible(local);

    b.node().admin.thaw();
    b.has_lease.set(false);
    assert_write_is_interruptible(local);

    b.has_lease.set(true);
    world
        .on(&a, async move |mount| mount.node().set(remote, &SetattrRequest::default(), &Root).await)
        .unwrap();
    world.kill(&a, None);
    assert_write_is_interruptible(remote);

    world.after(0, SimEvent::Fence(a.index));
    for file in [remote, local] {
        assert_eq!(
            world.on(&b, async move |mount| mount.node().io.read(file, 0, 1, false).await).unwrap()[0][..],
            [7]
        );
    }
}

#[test]
fn write_lost_in_crash_is_not_exposed_in_file_gap() {
    const PIECES: u64 = 100;

    let (world, a, b) = two_nodes(1);
    let file = create_filled_file(&a, "f", 1);
    let block = BLOCK as u64;
    world.on(&b, async move |mount| {
        for piece in 1..=PIECES {
            mount.node().allocate(file, (2 * piece * block, block), true, 0).await.unwrap();
        }
    });

    world.on(&a, async move |mount| {
        mount.node().set(file, &SetattrRequest::default(), &Root).await.unwrap();
        for piece in 1..=PIECES {
            mount
                .node()
                .io
                .write(file, 2 * piece * block, bufs(&[9; BLOCK]), WriteOptions::default())
                .await
                .unwrap();
        }
    });

    world.kill(&a, Some(0));
    let read = world.on(&b, async move |mount| {
        assert_eq!(mount.node().cache.stat(file).await.unwrap().size, block);
        mount
            .node()
            .io
            .write(file, 2 * PIECES * block + 100, bufs(&[0]), WriteOptions::default())
            .await
            .unwrap();

        mount.node().io.read(file, block, 2 * PIECES * block, false).await.unwrap()
    });

    assert!(read.len() > PIECES as usize && read.iter().all(|chunk| chunk.iter().all(|byte| *byte == 0)));
}

/// Counts the disk blocks that hold the pattern written by [`fill`]. Discarded blocks are excluded, because the disk may retain
/// their data.
fn count_filled_blocks(mount: &SimMount) -> usize {
    let world = mount.world();
    let is_filled = |at: &u64| {
        let mut block = [0; BLOCK];
        world.device.visible(*at, &mut block);
        block == [7; BLOCK] && !mount.discarded.borrow().iter().any(|bytes| bytes.contains(at))
    };

    (0..world.device.geometry().size_bytes).step_by(BLOCK).filter(is_filled).count()
}

#[test]
fn free_blocks_are_discarded_online_or_by_trim() {
    for discards in [true, false] {
        let (world, mount) = single_node(NodeOptions { discards, ..NodeOptions::default() });
        for (name, blocks) in [("stays", 30), ("goes", 300)] {
            create_filled_file(&mount, name, blocks);
        }

        world.on(&mount, async |mount| remove(mount, "goes").await).unwrap();
        world.advance(20 * SECOND);
        assert_eq!(count_filled_blocks(&mount), if discards { 30 } else { 330 });

        let trim = |min_bytes| {
            world.on(&mount, async move |mount| mount.node().admin.trim(0..u64::MAX, min_bytes).await)
        };
        assert_eq!(trim(u64::MAX), Ok(0));
        assert_eq!(trim(0), Ok(free_blocks(&mount) as u64 * BLOCK as u64));
        assert_eq!(count_filled_blocks(&mount), 30);
    }
}

#[test]
fn dirsync_makes_directory_changes_survive_power_cut() {
    let (world, mount) = single_node(NodeOptions { is_dirsync: true, ..NodeOptions::default() });
    create_filled_file(&mount, "f", 0);
    world.cut_power();

    let mount = world.mount(1);
    assert!(lookup(&mount, "f").is_some());

    world.on(&mount, async |mount| remove(mount, "f").await).unwrap();
    world.cut_power();
    assert!(lookup(&world.mount(1), "f").is_none());
}

#[test]
fn sync_makes_inode_changes_survive_power_cut() {
    let (world, mut mount) =
        single_node(NodeOptions { is_dirsync: true, is_sync: true, ..NodeOptions::default() });
    let file = create_filled_file(&mount, "f", 0);

    let state = |mount: &Rc<SimMount>| {
        let inode = lookup(mount, "f").unwrap().inode;
        let names = world.on(mount, async move |mount| mount.node().attributes(file).await).unwrap();
        (inode.size, inode.blocks, inode.flags, inode.mtime, names)
    };

    for step in 0..7 {
        let before = state(&mount);
        let changed = world.on(&mount, async move |mount| {
            let node = mount.node();
            let block = BLOCK as u64;
            let truncate = SetattrRequest { size: Some(block), ..SetattrRequest::default() };

            match step {
                0 => node.allocate(file, (0, 8 * block), false, 0).await,
                1 => node.punch(file, block, block).await,
                2 => node.set(file, &truncate, &Root).await.map(drop),
                3 => node.set_attribute(file, (b"user.a", b"1"), XattrPrecondition::Any, &Root).await,
                4 => node.remove_attribute(file, b"user.a", &Root).await,
                5 => {
                    node.sleep(Duration::from_secs(1)).await?;
                    node.io.write(file, 0, bufs(b"new"), WriteOptions::default()).await.map(drop)
                }
                _ => node.set_flags(file, DinodeFlags::NO_ATIME, &Root).await,
            }
        });

        changed.unwrap();
        let after = state(&mount);
        assert_ne!(after, before, "step {step}");

        world.cut_power();
        mount = world.mount(1);
        assert_eq!(state(&mount), after, "step {step}");
    }
}

#[test]
fn quota_warning_is_logged_once() {
    let (world, a, _b) = two_nodes(1);
    world
        .on(&a, async |mount| mount.node().admin.set_quota(Owner::Group(1), [None, Some(20), None]).await)
        .unwrap();

    let warnings = || a.log_lines.borrow().iter().filter(|line| *line == "quota warning for group 1").count();
    create_filled_file(&a, "f", 19);
    assert_eq!(warnings(), 0);

    create_filled_file(&a, "g", 19);
    assert_eq!(warnings(), 1);
}

#[test]
fn file_system_with_different_uuid_cannot_join_lockspace() {
    let (world, a) = single_node(NodeOptions { node: Some(NodeId(0)), ..NodeOptions::default() });
    let mount_another = || {
        let mount = world.boot(2);
        let mut system = mount.node().system(Clone::clone);
        let options = mount.node().settings().options(0);
        system.superblock.uuid[3] ^= 2;
        mount.node().mount.fs.replace(FileSystem::spectator(system, options));

        world.on(&mount, async |mount| mount.mount().await)
    };

    assert!(mount_another().unwrap_err().to_string().contains("the same lock table but a different UUID"));
    world.unmount(&a);
    assert_eq!(mount_another(), Ok(()));
}

#[test]
fn bulk_creates_and_removals_rarely_wait_for_glocks() {
    const FILES: u64 = 600;

    let (world, a, b) = two_nodes(1);
    let waits = |mount: &SimMount| mount.node().status().counts.wait_times.count();
    world.on(&a, async |mount| {
        for number in 0..FILES {
            assert_eq!(fill(mount, &format!("f{number}"), 0).await.1, None);
            mount.node().sleep(Duration::from_micros(100)).await.unwrap();
        }
    });

    world.on(&b, async |mount| {
        for number in 0..FILES {
            remove(mount, &format!("f{number}")).await.unwrap();
        }
    });
    assert!(waits(&a) < FILES / 10 && waits(&b) < FILES / 4, "{} and {}", waits(&a), waits(&b));

    finish_and_verify(&world);
}
