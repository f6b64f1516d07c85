//! Complete simulations, each generated from one seed.

use std::rc::Rc;
use std::time::Duration;

use base::NodeId;
use base::random::SeededRandom;
use gfs2_ondisk::Owner;
use world::RandomExt;

use super::cluster::{SimCluster, SimEvent};
use super::image::{FsLayout, checked};
use super::sim_mount::SimMount;
use super::workload::{SimUser, Workload};
use crate::{Atime, NodeError, NodeOptions, QuotaMode};

pub const DEFAULT_WORKLOAD: Workload = Workload { names: 4, weights: [4, 6, 1, 1, 1], pause: 500, memory: 3 };

struct Simulation {
    world: Rc<SimCluster>,
    habits: Workload,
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
            [[1, 4, 12], [1, 6, 12], [0, 1, 4], [0, 1, 4], [0, 1, 2]].map(|some| random.pick(&some));
        let habits = Workload {
            names: random.pick(&[1, 3, 20]),
            weights,
            pause: random.pick(&[100, 3000, 20_000]),
            memory: random.pick(&[1, 4, 50]),
        };
        let world = SimCluster::new(seed, FsLayout { block_bytes, journals: nodes, groups }, settings);
        world.note(0, format_args!("{:?} {habits:?} {:?}", world.shape, world.settings));
        Simulation { world, habits, nodes }
    }

    /// Mounts on nodes that have no mount, and starts users on mounts that have none.
    fn populate(&self) {
        let (world, habits) = (&self.world, self.habits);
        for id in 1..=self.nodes {
            let last = world.lives.borrow().iter().rfind(|life| life.id == NodeId(id)).cloned();
            match last {
                Some(life) if is_up(&life) && life.users.get() == 0 => {
                    for _ in 0..=world.below(3) {
                        world.begin(&life, async move |life| SimUser::new(life, habits).work(12).await);
                    }
                }
                Some(life) if !life.is_out.get() || !life.is_dead.get() => {}
                _ if world.one_in(4) => {}
                _ => drop(world.begin(&world.boot(id), async move |life| match life.mount().await {
                    Ok(()) => SimUser::new(life, habits).work(12).await,
                    // Another node may be cleaning up what was left in the only free journal.
                    Err(NodeError::Other(words)) if words.contains("gfs2_jadd") => {}
                    Err(e) => assert!(life.is_hurt.get(), "{} does not mount: {e}", life.who),
                })),
            }
        }
    }

    fn accident(&self) {
        let world = &self.world;
        let lives: Vec<_> = world.running().into_iter().filter(|life| life.has_lease.get()).collect();
        let Some(life) = lives.get(world.below(lives.len().max(1) as u64) as usize) else { return };
        let (fence, is_shared) = (world.below(world.pick(&[1000, 50_000, 800_000])), self.nodes > 1);
        match world.below(12) {
            0..3 => world.kill(life, Some(fence)),
            11 if lives.len() > 2 => {
                world.kill(&lives[0], Some(0));
                world.kill(&lives[1], Some(fence));
            }
            3 if is_shared => world.cut_off(life, fence),
            4 if is_shared => {
                life.has_lease.set(false);
                world.after(fence, SimEvent::Resume(life.who));
            }
            5 => {
                life.is_hurt.set(true);
                life.errors.set(1 + world.below(3) as u32);
            }
            6 => {
                life.is_hurt.set(true);
                life.node().withdraw("the admin wants it");
            }
            7 => {
                world.cut_power();
                checked(&world.device, true);
            }
            8..11 => {
                world.run_until(world.now() + Duration::from_secs(2), || {
                    life.users.get() == 0 || life.is_dead.get()
                });
                if is_up(life) && life.users.get() == 0 {
                    life.is_closing.set(true);
                    world.begin(life, async |life| {
                        assert!(life.unmount().await.is_ok() || life.is_hurt.get());
                    });
                }
            }
            _ => {}
        }
    }
}

fn is_up(life: &SimMount) -> bool {
    life.is_mounted.get()
        && !life.is_over.get()
        && !life.is_closing.get()
        && life.node().check_mounted().is_ok()
}

/// Waits until all activity ends, verifies the whole file system, unmounts, and checks that nothing has leaked.
pub fn conclude(world: &Rc<SimCluster>) {
    world.running().iter().for_each(|life| life.errors.set(0));
    let is_steady_state = |life: &Rc<SimMount>| {
        if life.is_over.get() { life.is_out.get() && life.is_dead.get() } else { life.users.get() == 0 }
    };
    world.reach("what users do", || world.lives.borrow().iter().all(is_steady_state));
    if world.running().is_empty() {
        world.mount(1);
    }
    for life in world.running() {
        let surveyed = world.on(&life, async |life| {
            let mut user = SimUser::new(life, DEFAULT_WORKLOAD);
            user.survey().await.map(|()| user.forget(|| true))
        });
        assert!(surveyed.is_ok(), "{} cannot look at everything", life.who);
    }
    world.pass(3_000_000);
    let lives = world.running();
    lives[1..].iter().for_each(|life| world.unmount(life));
    world.pass(1_000_000);
    let quotas = world.on(&lives[0], async |life| life.node().quotas().await);
    let totals = world.on(&lives[0], async |life| life.node().statfs().await).unwrap();
    world.unmount(&lives[0]);
    let report = checked(&world.device, false);
    // If a disk error prevented freeing an inode, the next mount finds it.
    let has_erred =
        |life: &Rc<SimMount>| life.lines.borrow().iter().any(|line| line.contains("is not freed"));
    assert!(
        report.unlinked.is_empty() || world.lives.borrow().iter().any(has_erred),
        "orphans stay: {:?}",
        report.unlinked
    );
    let has_kept = |life: &Rc<SimMount>| life.lines.borrow().iter().any(|line| line.contains("sums stay"));
    if world.lives.borrow().iter().any(has_kept) {
        return;
    }
    assert_eq!(totals.dinodes as u64, report.inodes, "the totals do not add up");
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
pub fn story(seed: u64) -> (u64, base::Mono) {
    let story = Simulation::new(seed);
    let (world, calm) = (&story.world, story.world.pick(&[1, 2, 2, 6]));
    for _ in 0..14 {
        story.populate();
        world.pass(world.below(world.pick(&[5000, 60_000, 300_000])));
        if world.one_in(calm) {
            let writes = world.writes.get();
            // Most bugs need a failure between two writes.
            if world.one_in(2) {
                world.run_until(world.now() + Duration::from_millis(200), || world.writes.get() > writes);
            }
            story.accident();
        }
    }
    conclude(world);
    (world.writes.get(), world.now())
}
