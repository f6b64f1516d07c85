//! Complete simulations, each generated from one seed.

use std::rc::Rc;
use std::time::Duration;

use base::NodeId;
use base::random::SeededRandom;
use gfs2_formats::ondisk::Owner;
use world::RandomExt;

use super::cluster::{SimCluster, SimEvent};
use super::image::{FsLayout, assert_consistent};
use super::sim_mount::SimMount;
use super::workload::{SimUser, Workload};
use crate::node::{Atime, NodeError, NodeOptions, QuotaMode};

pub const DEFAULT_WORKLOAD: Workload =
    Workload { names: 4, weights: [4, 6, 1, 1, 1], pause: 500, inode_cache_ops: 3 };

struct Simulation {
    world: Rc<SimCluster>,
    workload: Workload,
    nodes: u32,
}

impl Simulation {
    fn new(seed: u64) -> Simulation {
        let random = &mut SeededRandom::new(!seed);
        let nodes = random.pick(&[1, 2, 2, 2, 3, 3, 4]);
        let (block_bytes, groups) = random.pick(&[(4096, 1), (4096, 6), (4096, 6), (1024, 3), (512, 4)]);

        let settings = NodeOptions {
            node: (nodes > 1).then_some(NodeId(0)),
            has_acls: true,
            discards: random.one_in(2),
            quotas: random.pick(&[QuotaMode::Off, QuotaMode::Account, QuotaMode::On, QuotaMode::On]),
            atime: random.pick(&[Atime::Relative, Atime::Always, Atime::Never]),
            commit: Duration::from_millis(random.pick(&[5, 50, 5000])),
            statfs_quantum: Duration::from_secs(random.pick(&[0, 30])),
            cached_bytes: random.pick(&[0, 1 << 24]),
            glocks: random.pick(&[8, 60, 10_000]),
            ..NodeOptions::default()
        };

        let weights =
            [[1, 4, 12], [1, 6, 12], [0, 1, 4], [0, 1, 4], [0, 1, 2]].map(|choices| random.pick(&choices));
        let workload = Workload {
            names: random.pick(&[1, 3, 20]),
            weights,
            pause: random.pick(&[100, 3000, 20_000]),
            inode_cache_ops: random.pick(&[1, 4, 50]),
        };

        let world = SimCluster::new(seed, FsLayout { block_bytes, journals: nodes, groups }, settings);
        world.log(0, format_args!("{:?} {workload:?} {:?}", world.layout, world.settings));
        Simulation { world, workload, nodes }
    }

    /// Mounts the file system on nodes that have no mount, and starts users on mounts that have no users.
    fn populate(&self) {
        let world = &self.world;
        let workload = self.workload;

        for id in 1..=self.nodes {
            let last = world.mounts.borrow().iter().rfind(|mount| mount.id == NodeId(id)).cloned();
            match last {
                Some(mount) if is_up(&mount) && mount.users.get() == 0 => {
                    for _ in 0..=world.below(3) {
                        world.spawn(&mount, async move |mount| {
                            SimUser::new(mount, workload).run_operations(12).await;
                        });
                    }
                }
                Some(mount) if !mount.has_left_lockspace.get() || !mount.is_stopped.get() => {}
                _ if world.one_in(4) => {}
                _ => drop(world.spawn(&world.boot(id), async move |mount| match mount.mount().await {
                    Ok(()) => SimUser::new(mount, workload).run_operations(12).await,
                    // Another node may be cleaning up what was left in the only free journal.
                    Err(NodeError::Other(message)) if message.contains("gfs2_jadd") => {}
                    Err(e) => assert!(mount.has_injected_fault.get(), "{} cannot mount: {e}", mount.index),
                })),
            }
        }
    }

    fn inject_random_failure(&self) {
        let world = &self.world;
        let mounts: Vec<_> = world.running().into_iter().filter(|mount| mount.has_lease.get()).collect();
        let Some(mount) = mounts.get(world.below(mounts.len().max(1) as u64) as usize) else { return };
        let fence = world.below(world.pick(&[1000, 50_000, 800_000]));
        let is_shared = self.nodes > 1;

        match world.below(12) {
            0..3 => world.kill(mount, Some(fence)),
            11 if mounts.len() > 2 => {
                world.kill(&mounts[0], Some(0));
                world.kill(&mounts[1], Some(fence));
            }
            3 if is_shared => world.isolate(mount, fence),
            4 if is_shared => {
                mount.has_lease.set(false);
                world.after(fence, SimEvent::Resume(mount.index));
            }
            5 => {
                mount.has_injected_fault.set(true);
                mount.errors_to_inject.set(1 + world.below(3) as u32);
            }
            6 => {
                mount.has_injected_fault.set(true);
                mount.node().withdraw("requested by the administrator");
            }
            7 => {
                world.cut_power();
                assert_consistent(&world.device, true);
            }
            8..11 => {
                world.run_until(world.now() + Duration::from_secs(2), || {
                    mount.users.get() == 0 || mount.is_stopped.get()
                });
                if is_up(mount) && mount.users.get() == 0 {
                    mount.is_closing.set(true);
                    world.spawn(mount, async |mount| {
                        assert!(mount.unmount().await.is_ok() || mount.has_injected_fault.get());
                    });
                }
            }
            _ => {}
        }
    }
}

fn is_up(mount: &SimMount) -> bool {
    mount.is_mounted.get()
        && !mount.has_ended.get()
        && !mount.is_closing.get()
        && mount.node().check_mounted().is_ok()
}

/// Waits until all activity ends, verifies the whole file system, unmounts, and checks that nothing has leaked.
pub fn finish_and_verify(world: &Rc<SimCluster>) {
    for mount in world.running().iter() {
        mount.errors_to_inject.set(0);
    }

    let is_steady_state = |mount: &Rc<SimMount>| {
        if mount.has_ended.get() {
            mount.has_left_lockspace.get() && mount.is_stopped.get()
        } else {
            mount.users.get() == 0
        }
    };

    world.wait_until("the users' operations", || world.mounts.borrow().iter().all(is_steady_state));
    if world.running().is_empty() {
        world.mount(1);
    }

    for mount in world.running() {
        let verified = world.on(&mount, async |mount| {
            let mut user = SimUser::new(mount, DEFAULT_WORKLOAD);
            user.verify_all().await.map(|()| user.forget(|| true))
        });
        assert!(verified.is_ok(), "{} cannot verify the whole file system", mount.index);
    }

    world.advance(3_000_000);
    let mounts = world.running();
    for mount in mounts[1..].iter() {
        world.unmount(mount);
    }

    world.advance(1_000_000);
    let quotas = world.on(&mounts[0], async |mount| mount.node().admin.quotas().await);
    let totals = world.on(&mounts[0], async |mount| mount.node().statfs().await).unwrap();
    world.unmount(&mounts[0]);

    let report = assert_consistent(&world.device, false);

    // If a disk error prevented freeing an inode, the next mount finds it.
    let failed_to_free =
        |mount: &Rc<SimMount>| mount.log_lines.borrow().iter().any(|line| line.contains("cannot free inode"));
    assert!(
        report.unlinked.is_empty() || world.mounts.borrow().iter().any(failed_to_free),
        "orphans remain: {:?}",
        report.unlinked
    );

    let has_unmerged_changes = |mount: &Rc<SimMount>| {
        mount.log_lines.borrow().iter().any(|line| line.contains("changes; they remain in"))
    };
    if world.mounts.borrow().iter().any(has_unmerged_changes) {
        return;
    }

    assert_eq!(totals.dinodes as u64, report.inodes, "the statfs inode count is wrong");
    for owner in [Owner::User(1), Owner::User(2), Owner::Group(1), Owner::Group(2)] {
        let counted = quotas.as_ref().unwrap().get(&owner).map_or(0, |quota| quota.value);
        let used = report.usage.get(&owner).copied().unwrap_or(0);
        assert!(
            world.settings.quotas == QuotaMode::Off || counted == used as i64,
            "{owner:?} has {used} blocks, not {counted}"
        );
    }
}

/// Runs one simulation. Returns the number of disk writes and the end time.
pub fn run_simulation(seed: u64) -> (u64, base::Mono) {
    let simulation = Simulation::new(seed);
    let world = &simulation.world;
    let failure_one_in = simulation.world.pick(&[1, 2, 2, 6]);

    for _ in 0..14 {
        simulation.populate();
        world.advance(world.below(world.pick(&[5000, 60_000, 300_000])));

        if world.one_in(failure_one_in) {
            let writes = world.writes.get();

            // Most bugs need a failure between two writes.
            if world.one_in(2) {
                world.run_until(world.now() + Duration::from_millis(200), || world.writes.get() > writes);
            }

            simulation.inject_random_failure();
        }
    }

    finish_and_verify(world);
    (world.writes.get(), world.now())
}
