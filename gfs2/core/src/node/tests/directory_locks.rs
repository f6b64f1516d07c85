//! flock(2) on directories: a model of the kernel's local locks, and processes that compete for them on several nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use base::NodeId;

use super::cluster::{SimCluster, SimEvent};
use super::image::FsLayout;
use super::scenarios::{BLOCK, SECOND, two_nodes};
use super::sim_mount::SimMount;
use crate::node::{FileId, Glock, GuardEvent, NodeError, NodeEvent, NodeOptions};

const DIRECTORY: FileId = FileId(0x7_0001);
/// How often a blocked process or guard tries again, in microseconds.
const WAKE_MICROS: u64 = 2000;

/// The directory locks in one node's kernel.
#[derive(Debug, Default)]
pub struct LocalFlocks {
    /// The handle that holds each directory's lock.
    holders: BTreeMap<FileId, u64>,
    guards: BTreeSet<FileId>,
    placements: u32,
    /// The number of upcoming placements that fail.
    failures: u32,
}

/// A step of the helper process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuardStep {
    Place,
    WakeUp,
    Remove,
}

impl SimMount {
    pub fn run_guard_step(&self, file: FileId, step: GuardStep) {
        let world = self.world();
        let flocks = &mut *self.flocks.borrow_mut();
        let event = if step == GuardStep::Remove {
            assert!(flocks.guards.remove(&file));
            GuardEvent::Removed
        } else if flocks.failures > 0 {
            flocks.failures -= 1;
            GuardEvent::Failed("injected".into())
        } else if flocks.holders.contains_key(&file) {
            world.after(world.below(WAKE_MICROS), SimEvent::Guard(self.index, file, GuardStep::WakeUp));
            if step == GuardStep::WakeUp {
                return;
            }

            GuardEvent::Blocked
        } else {
            assert!(flocks.guards.insert(file));
            flocks.placements += 1;
            GuardEvent::Placed
        };

        self.node().handle_event(NodeEvent::Guard(file, event));
    }

    /// Takes an exclusive lock as the kernel does, without asking the node. Panics if a process on another live node holds one.
    fn try_flock(&self, file: FileId, handle: u64) -> bool {
        let is_taken = |flocks: &LocalFlocks| flocks.holders.contains_key(&file);
        if is_taken(&self.flocks.borrow()) || self.flocks.borrow().guards.contains(&file) {
            return false;
        }

        for other in
            self.world().running().iter().filter(|other| !other.has_ended.get() && !self.has_ended.get())
        {
            assert!(
                !is_taken(&other.flocks.borrow()),
                "{} and {} both hold the lock",
                self.index,
                other.index
            );
        }

        self.flocks.borrow_mut().holders.insert(file, handle);
        true
    }

    fn unlock(&self, file: FileId, handle: u64) {
        self.flocks.borrow_mut().holders.retain(|locked, holder| (*locked, *holder) != (file, handle));
    }

    fn close(&self, file: FileId, handle: u64) {
        self.unlock(file, handle);
        self.node().directory_locks.close_directory(file, handle);
    }

    async fn pause(&self, micros_max: u64) -> Result<(), NodeError> {
        self.node().sleep(Duration::from_micros(1 + self.world().below(micros_max))).await
    }

    async fn lock_repeatedly(&self, file: FileId, handle: u64) -> Result<(), NodeError> {
        let world = self.world();
        for _ in 0..world.below(3) {
            while !self.try_flock(file, handle) {
                self.pause(WAKE_MICROS).await?;
            }

            self.pause(world.pick(&[100, 20_000, 300_000])).await?;
            self.unlock(file, handle);
            self.pause(world.pick(&[100, 300_000])).await?;
        }

        Ok(())
    }

    async fn run_process(&self) {
        let world = self.world();
        let node = self.node();

        for _ in 0..6 {
            let file = FileId(DIRECTORY.0 + world.pick(&[0, 0, 0, 1, 2]));
            node.directory_locks.prefetch_directory_glock(FileId(DIRECTORY.0 + world.below(4)));

            let Ok(handle) = node.directory_locks.open_directory(file).await else { continue };
            if world.one_in(2) {
                node.directory_locks.note_directory_read(file, handle);
            }

            let result = self.lock_repeatedly(file, handle).await;
            self.close(file, handle);

            if result.is_err() || self.pause(50_000).await.is_err() {
                return;
            }
        }
    }
}

fn cluster(seed: u64, glocks: usize) -> (Rc<SimCluster>, [Rc<SimMount>; 3]) {
    let settings = NodeOptions { node: Some(NodeId(0)), glocks, ..NodeOptions::default() };
    let world =
        SimCluster::new(seed, FsLayout { block_bytes: BLOCK as u32, journals: 3, groups: 6 }, settings);
    let mounts = [1, 2, 3].map(|id| world.mount(id));

    (world, mounts)
}

fn open(mount: &Rc<SimMount>, file: FileId) -> Result<u64, NodeError> {
    mount.world().on(mount, async move |mount| mount.node().directory_locks.open_directory(file).await)
}

/// Processes on three nodes lock, list and close directories while one node has a fault. Every process must finish.
pub fn processes_compete(seed: u64) {
    let (world, mounts) = cluster(seed, if seed.is_multiple_of(2) { 24 } else { 1000 });
    for mount in mounts.iter().chain(&mounts) {
        world.spawn(mount, async |mount| mount.run_process().await);
    }

    world.advance(world.below(SECOND));
    let victim = &mounts[0];
    victim.has_injected_fault.set(true);

    match world.below(5) {
        0 => world.kill(victim, Some(world.below(2 * SECOND))),
        1 => world.isolate(victim, world.below(2 * SECOND)),
        2 => victim.node().withdraw("injected"),
        3 => victim.flocks.borrow_mut().failures = 8,
        _ => {}
    }

    world.wait_until("all processes", || world.running().iter().all(|mount| mount.users.get() == 0));
    world.advance(SECOND);

    for mount in world.running() {
        assert_eq!(mount.flocks.borrow().guards, BTreeSet::new(), "a closed directory is still guarded");
    }
}

#[test]
fn two_nodes_never_lock_one_directory() {
    world::each_seed(30, processes_compete);
}

#[test]
fn latest_opener_can_lock_an_unlocked_directory() {
    world::each_seed(10, |seed| {
        let (world, mounts) = cluster(seed, 1000);
        for mount in mounts.iter().cycle().take(9) {
            let handle = open(mount, DIRECTORY).unwrap();
            world.advance(50_000);
            assert!(mount.try_flock(DIRECTORY, handle));

            mount.unlock(DIRECTORY, handle);
            world.advance(world.below(SECOND));
        }
    });
}

#[test]
fn open_does_not_wait_for_a_lock_holder_or_its_fencing() {
    let (world, [a, b, c]) = cluster(1, 1000);
    assert!(a.try_flock(DIRECTORY, open(&a, DIRECTORY).unwrap()));

    let started_at = world.now();
    let handle = open(&b, DIRECTORY).unwrap();
    assert!(world.now().since(started_at) < Duration::from_millis(500), "the holder did not reply");

    world.kill(&a, None);
    let other = open(&c, DIRECTORY).unwrap();
    world.advance(5 * SECOND);
    assert!(!b.try_flock(DIRECTORY, handle) && !c.try_flock(DIRECTORY, other));

    world.after(0, SimEvent::Fence(a.index));
    world.wait_until("the lock", || b.try_flock(DIRECTORY, handle));
}

#[test]
fn guard_failure_keeps_the_glock_or_fails_the_open() {
    let (world, a, b) = two_nodes(1);
    let handle = open(&a, DIRECTORY).unwrap();

    for mount in [&a, &b] {
        mount.flocks.borrow_mut().failures = u32::MAX;
    }

    assert_eq!(open(&b, DIRECTORY), Err(NodeError::NoGuard));
    assert!(a.try_flock(DIRECTORY, handle));

    a.close(DIRECTORY, handle);
    world.advance(SECOND);
    assert!(b.try_flock(DIRECTORY, open(&b, DIRECTORY).unwrap()));
}

#[test]
fn withdrawn_mount_guards_its_open_directories() {
    let (world, a, b) = two_nodes(1);
    let handle = open(&a, DIRECTORY).unwrap();
    a.users.set(1);
    a.has_injected_fault.set(true);
    a.node().withdraw("injected");
    assert!(b.try_flock(DIRECTORY, open(&b, DIRECTORY).unwrap()));

    world.advance(SECOND);
    assert!(!a.try_flock(DIRECTORY, handle));
}

#[test]
fn uncontended_opens_need_one_request_each_and_bounded_memory() {
    let (world, [a, ..]) = cluster(1, 800);
    world.advance(SECOND);

    let before = a.node().status().counts.requests;
    for file in (0..500).flat_map(|number| [FileId(DIRECTORY.0 + number); 2]) {
        a.close(file, open(&a, file).unwrap());
    }

    assert_eq!((a.node().status().counts.requests - before, a.flocks.borrow().placements), (500, 0));
    world.advance(SECOND);

    let cached = || a.node().glocks.views(|view| matches!(view.glock, Glock::Directory(_))).len();
    assert!((1..=100).contains(&cached()));

    world.advance(21 * SECOND);
    assert_eq!(cached(), 0);
}
