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
        for life in self.lives.take() {
            life.context.completions.abandon();
            life.node().abandon();
            life.node.take();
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
        self.lives.borrow().iter().filter(|life| !life.is_dead.get()).cloned().collect()
    }

    /// Schedules an event to arrive no earlier than `least`, and returns its arrival time.
    fn carry(&self, least: Mono, event: SimEvent) -> Mono {
        let at = least.max(self.now() + Duration::from_micros(self.delay()));
        self.time.borrow_mut().at(at, event);
        at
    }

    fn on_wire(&self, wire: (MountIndex, Glock, bool), least: Mono, event: SimEvent) -> Mono {
        let mut wires = self.wires.borrow_mut();
        let last = wires.entry(wire).or_default();
        *last = self.carry(least.max(*last), event);
        *last
    }

    pub fn wish(&self, life: &SimMount, wish: GlockRequest) {
        self.note(life.who, format_args!("asks {}", short(&wish)));
        let at = self.on_wire((life.who, about(wish), true), Mono::ZERO, SimEvent::Wish(life.who, wish));
        life.wishes_at.set(life.wishes_at.get().max(at));
    }

    /// Sends an event, ordered after everything that the node has already sent.
    pub fn send(&self, life: &SimMount, event: SimEvent) {
        life.wishes_at.set(self.carry(life.wishes_at.get(), event));
    }

    fn is_member(&self, life: &SimMount) -> bool {
        !life.is_out.get() && !self.manager.borrow().awaiting_fence.contains(&life.who)
    }

    fn announce(&self, told: &NodeEvent) {
        for life in self.running().iter().filter(|life| self.is_member(life) && life.node().is_shared()) {
            life.news_at.set(self.carry(life.news_at.get(), SimEvent::Tell(life.who, told.clone())));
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
            SimEvent::Wish(who, wish) => {
                self.manager.borrow_mut().take(who, wish, &mut self.random.borrow_mut());
            }
            SimEvent::Say(who, bytes) => self.announce(&NodeEvent::Said(self.life(who).id, bytes)),
            SimEvent::Leave(who) => free(who),
            SimEvent::Fear(who, families) => {
                self.manager.borrow_mut().fear(who, families, &mut self.random.borrow_mut());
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
            SimEvent::Tell(who, told) => {
                self.note(who, format_args!("hears {}", short(&told)));
                self.life(who).node().hear(told);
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
        for (who, glock, told) in out {
            let life = self.life(who);
            if self.is_member(&life) {
                self.on_wire((who, glock, false), life.news_at.get(), SimEvent::Tell(who, told));
            }
        }
    }

    /// Runs the simulation until `is_done` returns true or the time reaches `end`. Returns whether `is_done` was satisfied.
    pub fn run_until(&self, end: Mono, mut is_done: impl FnMut() -> bool) -> bool {
        loop {
            let mut deadline = Mono::NEVER;
            for life in self.running() {
                let node = life.node();
                while (life.context.completions.run() > 0) | node.run() | life.go_on_with_passes() {}
                if node.check_mounted().is_err() {
                    if *node.state.borrow() == MountState::Closed && !life.is_over.get() {
                        self.oracle.borrow_mut().synced(life.who, u64::MAX, None);
                    }
                    self.write_off(&life);
                }
                if node.recovery.borrow().has_left && life.users.get() == 0 {
                    self.stop(&life);
                } else {
                    deadline = deadline.min(node.deadline());
                }
            }
            if is_done() {
                return true;
            }
            let turn =
                self.time.borrow_mut().next(deadline.min(self.device.next_due().unwrap_or(Mono::NEVER)), end);
            self.device.advance(self.now());
            match turn {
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
            let state = |life: &Rc<SimMount>| {
                let glocks = life
                    .node()
                    .glocks(|view| view.waiters > 0 || view.asked.is_some() || view.wanted.is_some());
                format!(
                    "{}: {} users, {:?}, {glocks:?}\n",
                    life.who,
                    life.users.get(),
                    life.node().waits_for()
                )
            };
            let nodes: String = self.running().iter().map(state).collect();
            panic!("{what} does not end\n{}{nodes}", self.manager.borrow().waits());
        }
    }

    /// Starts `work` on a node. The returned cell receives its result.
    pub fn begin<T: 'static>(
        &self,
        life: &Rc<SimMount>,
        work: impl AsyncFnOnce(&SimMount) -> T + 'static,
    ) -> Rc<RefCell<Option<T>>> {
        let (result, theirs) = (Rc::new(RefCell::new(None)), Rc::clone(life));
        let place = Rc::clone(&result);
        life.users.set(life.users.get() + 1);
        life.node().spawn(async move {
            let value = work(&theirs).await;
            place.replace(Some(value));
            theirs.users.set(theirs.users.get() - 1);
        });
        result
    }

    pub fn finish<T>(&self, result: &RefCell<Option<T>>) -> T {
        self.reach("an operation", || result.borrow().is_some());
        result.take().unwrap()
    }

    pub fn on<T: 'static>(&self, life: &Rc<SimMount>, work: impl AsyncFnOnce(&SimMount) -> T + 'static) -> T {
        self.finish(&self.begin(life, work))
    }

    /// Starts a node, without mounting yet.
    pub fn boot(self: &Rc<Self>, id: u32) -> Rc<SimMount> {
        self.boot_with(id, &self.settings)
    }

    pub fn boot_with(self: &Rc<Self>, id: u32, settings: &NodeOptions) -> Rc<SimMount> {
        let (context, who) = (ChannelContext::in_memory_only(), self.lives.borrow().len());
        let channel = self.device.open(&context).unwrap();
        let life = Rc::new(SimMount::new(Rc::downgrade(self), (who, NodeId(id)), context, channel));
        let system = FileSystem::find(&mut DeviceView(self.device.clone())).unwrap();
        let disk =
            (Rc::clone(&life) as _, life.context.pool.clone(), self.device.geometry().logical_block_bytes);
        let settings = NodeOptions { node: settings.node.map(|_| life.id), ..settings.clone() };
        let node = Node::new(Rc::clone(&life) as _, disk, system, settings);
        node.hear(self.awaiting_fence());
        life.inode(node.root(), |root| root.users = 1);
        life.node.replace(Some(node));
        self.lives.borrow_mut().push(Rc::clone(&life));
        self.note(who, format_args!("is node {id}"));
        life
    }

    pub fn try_mount(self: &Rc<Self>, id: u32) -> Result<Rc<SimMount>, NodeError> {
        let life = self.boot(id);
        self.on(&life, async |life| life.mount().await).map(|()| life)
    }

    pub fn mount(self: &Rc<Self>, id: u32) -> Rc<SimMount> {
        self.try_mount(id).unwrap()
    }

    pub fn unmount(&self, life: &Rc<SimMount>) {
        self.on(life, async |life| life.unmount().await).unwrap();
        self.reach("leaving", || life.is_out.get());
    }

    pub fn write_off(&self, life: &SimMount) {
        if !life.is_over.replace(true) {
            self.note(life.who, format_args!("is over"));
            self.oracle.borrow_mut().end(life.who);
            self.frozen.set(self.frozen.get().filter(|who| *who != life.who));
        }
    }

    fn stop(&self, life: &SimMount) {
        self.write_off(life);
        life.is_dead.set(true);
        life.node().abandon();
        life.kernel.replace(KernelModel::default());
    }

    /// Makes the other nodes detect a node's failure, and fence it after `fence` microseconds, or never if `fence` is `None`.
    fn lose(&self, life: &SimMount, fence: Option<u64>) {
        let (noticed, families) =
            (self.below(20_000), self.pick(&[0, 0xff, self.below(256) as u8, self.below(256) as u8]));
        self.after(noticed, SimEvent::Fear(life.who, if fence.is_some() { families } else { 0 }));
        fence.into_iter().for_each(|fence| self.after(DISK_DRAIN_MICROS + fence, SimEvent::Fence(life.who)));
    }

    pub fn kill(&self, life: &SimMount, fence: Option<u64>) {
        self.note(life.who, format_args!("is killed"));
        self.stop(life);
        self.lose(life, fence);
    }

    /// Isolates a node: it keeps running without its lease, and learns only later that it was fenced.
    pub fn cut_off(&self, life: &SimMount, fence: u64) {
        self.note(life.who, format_args!("is cut off"));
        life.has_lease.set(false);
        life.is_hurt.set(true);
        self.write_off(life);
        self.lose(life, Some(fence));
        self.after(DISK_DRAIN_MICROS + self.below(2 * fence + 1), SimEvent::Tell(life.who, NodeEvent::Lost));
    }

    /// Stops all nodes and drops the disk's write cache.
    pub fn cut_power(&self) {
        self.note(0, format_args!("the power goes"));
        self.running().iter().for_each(|life| self.stop(life));
        self.lives.borrow().iter().for_each(|life| life.is_out.set(true));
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
