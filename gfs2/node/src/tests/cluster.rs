//! A simulated cluster: nodes that share one disk, the messages between them, and injected failures.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono, NodeId};
use block::{BlockDevice, Buf, ChannelContext, Request};
use gfs2_core::FileSystem;
use world::disk::{CrashPolicy, InFlightPolicy, Latency, TearGranularity, Timing};
use world::{FaultConfig, FaultDevice, RandomExt, Timeline, TimelineStep, Trace};

use super::image::{DeviceView, FsLayout, image};
use super::kernel::{KernelModel, PageInvalidation};
use super::lock_manager::{ModelLockManager, MountIndex, about};
use super::oracle::Oracle;
use super::sim_mount::SimMount;
use crate::node::MountState;
use crate::{DiskJob, FileId, Glock, GlockRequest, Node, NodeError, NodeEvent, NodeOptions};

/// The time, in microseconds, within which the disk completes all requests that a node has submitted.
pub const DISK_DRAIN_MICROS: u64 = 70_000;
/// The timeout for every wait.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

pub enum SimEvent {
    Wish(MountIndex, GlockRequest),
    Say(MountIndex, Vec<u8>),
    Leave(MountIndex),
    Tell(MountIndex, NodeEvent),
    Job(MountIndex, u64, DiskJob),
    Step(MountIndex, u64),
    Pass(MountIndex, u64, FileId, Vec<Range<u64>>),
    Resize(MountIndex, u64, FileId, Option<u64>),
    Fear(MountIndex, u8),
    Fence(MountIndex),
    Resume(MountIndex),
}

pub struct SimCluster {
    pub shape: FsLayout,
    pub settings: NodeOptions,
    pub device: FaultDevice,
    pub lives: RefCell<Vec<Rc<SimMount>>>,
    pub oracle: RefCell<Oracle>,
    pub frozen: Cell<Option<MountIndex>>,
    pub writes: Cell<u64>,
    pub trace: RefCell<Trace>,
    random: RefCell<SeededRandom>,
    time: RefCell<Timeline<SimEvent>>,
    manager: RefCell<ModelLockManager>,
    /// The arrival time of the latest message for each node and glock, in each direction (to or from the lock manager).
    wires: RefCell<BTreeMap<(MountIndex, Glock, bool), Mono>>,
    /// One message in this many is delayed.
    late_one_in: u64,
}

impl Drop for SimCluster {
    fn drop(&mut self) {
        self.device.crash_with(CrashPolicy::LoseAll, InFlightPolicy::Die);
        for mount in self.lives.take() {
            mount.context.completions.abandon();
            mount.node().abandon();
            mount.node.take();
        }
    }
}

impl SimCluster {
    /// If `settings.node` is set, each mount replaces it with its own node ID.
    pub fn new(seed: u64, shape: FsLayout, settings: NodeOptions) -> Rc<SimCluster> {
        let (mut random, image) = (SeededRandom::new(seed), image(shape));
        let sector = if random.one_in(2) { 512 } else { shape.block_bytes };
        let crash = CrashPolicy::Any(random.pick(&[TearGranularity::Logical, TearGranularity::Physical]));
        let timing =
            Timing::Timed(Latency { slow_one_in: random.pick(&[12, 100, 1000]), ..Latency::default() });
        let device =
            FaultDevice::new(FaultConfig { crash, timing, ..FaultConfig::harsh(image.0, sector, seed) });
        let context = ChannelContext::in_memory_only();
        let channel = device.open(&context).unwrap();
        for (at, bytes) in &image.1 {
            channel.submit(Request::write(*at, std::iter::once(Buf::copy_of(bytes)).collect(), true));
        }
        device.release_all();
        context.completions.abandon();
        Rc::new(SimCluster {
            shape,
            settings,
            device,
            lives: RefCell::default(),
            oracle: RefCell::default(),
            frozen: Cell::new(None),
            writes: Cell::new(0),
            trace: RefCell::new(Trace::from_trace_env()),
            late_one_in: random.pick(&[5, 30, 1000]),
            random: RefCell::new(random),
            time: RefCell::default(),
            manager: RefCell::default(),
            wires: RefCell::default(),
        })
    }

    pub fn now(&self) -> Mono {
        self.time.borrow().now()
    }

    pub fn block(&self) -> u64 {
        self.shape.block_bytes.into()
    }

    pub fn below(&self, bound: u64) -> u64 {
        self.random.borrow_mut().below(bound)
    }

    pub fn one_in(&self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub fn pick<T: Copy>(&self, of: &[T]) -> T {
        self.random.borrow_mut().pick(of)
    }

    /// Returns a random message latency in microseconds.
    pub fn delay(&self) -> u64 {
        self.below(if self.one_in(self.late_one_in) { 8000 } else { 200 })
    }

    pub fn note(&self, who: MountIndex, text: fmt::Arguments<'_>) {
        self.trace.borrow_mut().say(self.now(), format_args!("[{who}] {text}"));
    }

    pub fn after(&self, micros: u64, event: SimEvent) {
        self.time.borrow_mut().after(Duration::from_micros(micros), event);
    }

    fn life(&self, who: MountIndex) -> Rc<SimMount> {
        Rc::clone(&self.lives.borrow()[who])
    }

    /// Returns the mounts that are still running.
    pub fn running(&self) -> Vec<Rc<SimMount>> {
        self.lives.borrow().iter().filter(|mount| !mount.is_dead.get()).cloned().collect()
    }

    /// Schedules an event to arrive no earlier than `earliest`, and returns its arrival time.
    fn carry(&self, earliest: Mono, event: SimEvent) -> Mono {
        let at = earliest.max(self.now() + Duration::from_micros(self.delay()));
        self.time.borrow_mut().at(at, event);
        at
    }

    fn on_wire(&self, wire: (MountIndex, Glock, bool), earliest: Mono, event: SimEvent) -> Mono {
        let mut wires = self.wires.borrow_mut();
        let last = wires.entry(wire).or_default();
        *last = self.carry(earliest.max(*last), event);
        *last
    }

    pub fn wish(&self, mount: &SimMount, request: GlockRequest) {
        self.note(mount.who, format_args!("requests {}", short(&request)));
        let at =
            self.on_wire((mount.who, about(request), true), Mono::ZERO, SimEvent::Wish(mount.who, request));
        mount.wishes_at.set(mount.wishes_at.get().max(at));
    }

    /// Sends an event, ordered after everything that the node has already sent.
    pub fn send(&self, mount: &SimMount, event: SimEvent) {
        mount.wishes_at.set(self.carry(mount.wishes_at.get(), event));
    }

    fn is_member(&self, mount: &SimMount) -> bool {
        !mount.is_out.get() && !self.manager.borrow().awaiting_fence.contains(&mount.who)
    }

    fn announce(&self, event: &NodeEvent) {
        for mount in self.running().iter().filter(|mount| self.is_member(mount) && mount.node().is_shared()) {
            mount.news_at.set(self.carry(mount.news_at.get(), SimEvent::Tell(mount.who, event.clone())));
        }
    }

    fn awaiting_fence(&self) -> NodeEvent {
        NodeEvent::AwaitingFence(
            self.manager.borrow().awaiting_fence.iter().map(|who| self.life(*who).id).collect(),
        )
    }

    fn happen(&self, event: SimEvent) {
        let free = |who: MountIndex| {
            self.life(who).is_out.set(true);
            self.manager.borrow_mut().free(who, &mut self.random.borrow_mut());
        };
        match event {
            SimEvent::Wish(who, _)
            | SimEvent::Say(who, _)
            | SimEvent::Leave(who)
            | SimEvent::Fear(who, _)
            | SimEvent::Resume(who)
                if !self.is_member(&self.life(who)) => {}
            SimEvent::Wish(who, request) => {
                self.manager.borrow_mut().take(who, request, &mut self.random.borrow_mut());
            }
            SimEvent::Say(who, bytes) => self.announce(&NodeEvent::Said(self.life(who).id, bytes)),
            SimEvent::Leave(who) => free(who),
            SimEvent::Fear(who, shards) => {
                self.manager.borrow_mut().fear(who, shards, &mut self.random.borrow_mut());
                self.announce(&self.awaiting_fence());
            }
            SimEvent::Fence(who) if self.life(who).is_out.get() => {}
            SimEvent::Fence(who) => {
                free(who);
                self.announce(&NodeEvent::Harmless(self.life(who).id));
                self.announce(&self.awaiting_fence());
            }
            SimEvent::Resume(who) => self.life(who).has_lease.set(true),
            SimEvent::Tell(who, _)
            | SimEvent::Job(who, ..)
            | SimEvent::Step(who, _)
            | SimEvent::Pass(who, ..)
            | SimEvent::Resize(who, ..)
                if self.life(who).is_dead.get() => {}
            SimEvent::Tell(who, notification) => {
                self.note(who, format_args!("receives {}", short(&notification)));
                self.life(who).node().hear(notification);
            }
            SimEvent::Job(who, number, job) => self.life(who).run_job(number, job),
            SimEvent::Step(who, number) => self.life(who).step_job(number),
            SimEvent::Resize(who, number, file, size) => self.life(who).resize(number, file, size),
            SimEvent::Pass(who, number, file, ranges) => {
                self.life(who).kernel.borrow_mut().forget_attributes(file);
                self.life(who).kernel.borrow_mut().passes.push(PageInvalidation {
                    number,
                    file,
                    ranges,
                    next: 0,
                });
            }
        }
        let out = std::mem::take(&mut self.manager.borrow_mut().out);
        for (who, glock, notification) in out {
            let mount = self.life(who);
            if self.is_member(&mount) {
                self.on_wire((who, glock, false), mount.news_at.get(), SimEvent::Tell(who, notification));
            }
        }
    }

    /// Runs the simulation until `is_done` returns true or the time reaches `end`. Returns whether `is_done` was satisfied.
    pub fn run_until(&self, end: Mono, mut is_done: impl FnMut() -> bool) -> bool {
        loop {
            let mut deadline = Mono::NEVER;
            for mount in self.running() {
                let node = mount.node();
                while (mount.context.completions.run() > 0) | node.run() | mount.go_on_with_passes() {}
                if node.check_mounted().is_err() {
                    if *node.state.borrow() == MountState::Closed && !mount.is_over.get() {
                        self.oracle.borrow_mut().synced(mount.who, u64::MAX, None);
                    }
                    self.write_off(&mount);
                }
                if node.recovery.borrow().has_left && mount.users.get() == 0 {
                    self.stop(&mount);
                } else {
                    deadline = deadline.min(node.deadline());
                }
            }
            if is_done() {
                return true;
            }
            let step =
                self.time.borrow_mut().next(deadline.min(self.device.next_due().unwrap_or(Mono::NEVER)), end);
            self.device.advance(self.now());
            match step {
                TimelineStep::Event(event) => self.happen(event),
                TimelineStep::Deadline => {}
                TimelineStep::Over => return false,
            }
        }
    }

    pub fn pass(&self, micros: u64) {
        self.run_until(self.now() + Duration::from_micros(micros), || false);
    }

    /// Runs the simulation until `is_done` returns true, and panics on timeout.
    pub fn reach(&self, what: &str, is_done: impl FnMut() -> bool) {
        if !self.run_until(self.now() + WAIT_TIMEOUT, is_done) {
            let state = |mount: &Rc<SimMount>| {
                let glocks = mount
                    .node()
                    .glocks(|view| view.waiters > 0 || view.asked.is_some() || view.wanted.is_some());
                format!(
                    "{}: {} users, {:?}, {glocks:?}\n",
                    mount.who,
                    mount.users.get(),
                    mount.node().waits_for()
                )
            };
            let nodes: String = self.running().iter().map(state).collect();
            panic!("timed out waiting for {what}\n{}{nodes}", self.manager.borrow().waits());
        }
    }

    /// Starts `work` on a node. The returned cell receives its result.
    pub fn begin<T: 'static>(
        &self,
        mount: &Rc<SimMount>,
        work: impl AsyncFnOnce(&SimMount) -> T + 'static,
    ) -> Rc<RefCell<Option<T>>> {
        let (result, task_mount) = (Rc::new(RefCell::new(None)), Rc::clone(mount));
        let result_cell = Rc::clone(&result);
        mount.users.set(mount.users.get() + 1);
        mount.node().spawn(async move {
            let value = work(&task_mount).await;
            result_cell.replace(Some(value));
            task_mount.users.set(task_mount.users.get() - 1);
        });
        result
    }

    pub fn finish<T>(&self, result: &RefCell<Option<T>>) -> T {
        self.reach("an operation", || result.borrow().is_some());
        result.take().unwrap()
    }

    pub fn on<T: 'static>(
        &self,
        mount: &Rc<SimMount>,
        work: impl AsyncFnOnce(&SimMount) -> T + 'static,
    ) -> T {
        self.finish(&self.begin(mount, work))
    }

    /// Starts a node, without mounting yet.
    pub fn boot(self: &Rc<Self>, id: u32) -> Rc<SimMount> {
        self.boot_with(id, &self.settings)
    }

    pub fn boot_with(self: &Rc<Self>, id: u32, settings: &NodeOptions) -> Rc<SimMount> {
        let (context, who) = (ChannelContext::in_memory_only(), self.lives.borrow().len());
        let channel = self.device.open(&context).unwrap();
        let mount = Rc::new(SimMount::new(Rc::downgrade(self), (who, NodeId(id)), context, channel));
        let system = FileSystem::find(&mut DeviceView(self.device.clone())).unwrap();
        let disk =
            (Rc::clone(&mount) as _, mount.context.pool.clone(), self.device.geometry().logical_block_bytes);
        let settings = NodeOptions { node: settings.node.map(|_| mount.id), ..settings.clone() };
        let node = Node::new(Rc::clone(&mount) as _, disk, system, settings);
        node.hear(self.awaiting_fence());
        mount.inode(node.root(), |root| root.users = 1);
        mount.node.replace(Some(node));
        self.lives.borrow_mut().push(Rc::clone(&mount));
        self.note(who, format_args!("is node {id}"));
        mount
    }

    pub fn try_mount(self: &Rc<Self>, id: u32) -> Result<Rc<SimMount>, NodeError> {
        let mount = self.boot(id);
        self.on(&mount, async |mount| mount.mount().await).map(|()| mount)
    }

    pub fn mount(self: &Rc<Self>, id: u32) -> Rc<SimMount> {
        self.try_mount(id).unwrap()
    }

    pub fn unmount(&self, mount: &Rc<SimMount>) {
        self.on(mount, async |mount| mount.unmount().await).unwrap();
        self.reach("the node to leave", || mount.is_out.get());
    }

    pub fn write_off(&self, mount: &SimMount) {
        if !mount.is_over.replace(true) {
            self.note(mount.who, format_args!("has ended"));
            self.oracle.borrow_mut().end(mount.who);
            self.frozen.set(self.frozen.get().filter(|who| *who != mount.who));
        }
    }

    fn stop(&self, mount: &SimMount) {
        self.write_off(mount);
        mount.is_dead.set(true);
        mount.node().abandon();
        mount.kernel.replace(KernelModel::default());
    }

    /// Makes the other nodes detect a node's failure, and fence it after `fence` microseconds, or never if `fence` is `None`.
    fn lose(&self, mount: &SimMount, fence: Option<u64>) {
        let (noticed, shards) =
            (self.below(20_000), self.pick(&[0, 0xff, self.below(256) as u8, self.below(256) as u8]));
        self.after(noticed, SimEvent::Fear(mount.who, if fence.is_some() { shards } else { 0 }));
        fence.into_iter().for_each(|fence| self.after(DISK_DRAIN_MICROS + fence, SimEvent::Fence(mount.who)));
    }

    pub fn kill(&self, mount: &SimMount, fence: Option<u64>) {
        self.note(mount.who, format_args!("is killed"));
        self.stop(mount);
        self.lose(mount, fence);
    }

    /// Isolates a node: it keeps running without its lease, and learns only later that it was fenced.
    pub fn cut_off(&self, mount: &SimMount, fence: u64) {
        self.note(mount.who, format_args!("is isolated"));
        mount.has_lease.set(false);
        mount.is_hurt.set(true);
        self.write_off(mount);
        self.lose(mount, Some(fence));
        self.after(DISK_DRAIN_MICROS + self.below(2 * fence + 1), SimEvent::Tell(mount.who, NodeEvent::Lost));
    }

    /// Stops all nodes and drops the disk's write cache.
    pub fn cut_power(&self) {
        self.note(0, format_args!("power cut"));
        self.running().iter().for_each(|mount| self.stop(mount));
        self.lives.borrow().iter().for_each(|mount| mount.is_out.set(true));
        self.device.crash(InFlightPolicy::Die);
        self.manager.take();
    }
}

/// Formats a message, truncated to leave out lock values and payload bytes.
fn short<T: fmt::Debug>(message: &T) -> impl fmt::Display {
    struct Short<'a, T>(&'a T);
    impl<T: fmt::Debug> fmt::Display for Short<'_, T> {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "{:.70}", format!("{:?}", self.0))
        }
    }
    Short(message)
}
