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
use world::disk::{CrashPolicy, InFlightPolicy, Latency, TearGranularity, Timing};
use world::{FaultConfig, FaultDevice, RandomExt, Timeline, TimelineStep, Trace};

use super::directory_locks::GuardStep;
use super::image::{DeviceView, FsLayout, image};
use super::kernel::{KernelModel, PageInvalidation};
use super::lock_manager::{ModelLockManager, MountIndex, glock_of};
use super::oracle::Oracle;
use super::sim_mount::SimMount;
use crate::fs::FileSystem;
use crate::node::{DiskJob, FileId, Glock, GlockRequest, Node, NodeError, NodeEvent, NodeOptions};

/// The time, in microseconds, within which the disk completes all requests that a node has submitted.
pub const DISK_DRAIN_MICROS: u64 = 70_000;
/// The timeout for every wait.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

pub enum SimEvent {
    Request(MountIndex, GlockRequest),
    Broadcast(MountIndex, Vec<u8>),
    Leave(MountIndex),
    Notify(MountIndex, NodeEvent),
    Job(MountIndex, u64, DiskJob),
    Step(MountIndex, u64),
    Invalidate(MountIndex, u64, FileId, Vec<Range<u64>>),
    Resize(MountIndex, u64, FileId, Option<u64>),
    Guard(MountIndex, FileId, GuardStep),
    DeclareFailed(MountIndex, u8),
    Fence(MountIndex),
    Resume(MountIndex),
}

pub struct SimCluster {
    pub layout: FsLayout,
    pub settings: NodeOptions,
    pub device: FaultDevice,
    pub mounts: RefCell<Vec<Rc<SimMount>>>,
    pub oracle: RefCell<Oracle>,
    pub frozen: Cell<Option<MountIndex>>,
    pub writes: Cell<u64>,
    pub trace: RefCell<Trace>,
    random: RefCell<SeededRandom>,
    time: RefCell<Timeline<SimEvent>>,
    manager: RefCell<ModelLockManager>,
    /// The arrival time of the latest message for each node and glock, in each direction (to or from the lock manager).
    last_arrivals: RefCell<BTreeMap<(MountIndex, Glock, bool), Mono>>,
    /// One message in this many is delayed.
    late_one_in: u64,
}

impl Drop for SimCluster {
    fn drop(&mut self) {
        self.device.crash_with(CrashPolicy::LoseAll, InFlightPolicy::Drop);
        for mount in self.mounts.take() {
            mount.context.completions.abandon();
            mount.node().abandon();
            mount.node.take();
        }
    }
}

impl SimCluster {
    /// If `settings.node` is set, each mount replaces it with its own node ID.
    pub fn new(seed: u64, layout: FsLayout, settings: NodeOptions) -> Rc<SimCluster> {
        let mut random = SeededRandom::new(seed);
        let image = image(layout);
        let sector = if random.one_in(2) { 512 } else { layout.block_bytes };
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
            layout,
            settings,
            device,
            mounts: RefCell::default(),
            oracle: RefCell::default(),
            frozen: Cell::new(None),
            writes: Cell::new(0),
            trace: RefCell::new(Trace::from_trace_env()),
            late_one_in: random.pick(&[5, 30, 1000]),
            random: RefCell::new(random),
            time: RefCell::default(),
            manager: RefCell::default(),
            last_arrivals: RefCell::default(),
        })
    }

    pub fn now(&self) -> Mono {
        self.time.borrow().now()
    }

    pub fn block(&self) -> u64 {
        self.layout.block_bytes.into()
    }

    pub fn below(&self, bound: u64) -> u64 {
        self.random.borrow_mut().below(bound)
    }

    pub fn one_in(&self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub fn pick<T: Copy>(&self, choices: &[T]) -> T {
        self.random.borrow_mut().pick(choices)
    }

    /// Returns a random message latency in microseconds.
    pub fn delay(&self) -> u64 {
        self.below(if self.one_in(self.late_one_in) { 8000 } else { 200 })
    }

    pub fn log(&self, index: MountIndex, text: fmt::Arguments<'_>) {
        self.trace.borrow_mut().log(self.now(), format_args!("[{index}] {text}"));
    }

    /// Schedules an event `micros` microseconds from now.
    pub fn after(&self, micros: u64, event: SimEvent) {
        self.time.borrow_mut().after(Duration::from_micros(micros), event);
    }

    fn mount_at(&self, index: MountIndex) -> Rc<SimMount> {
        Rc::clone(&self.mounts.borrow()[index])
    }

    /// Returns the mounts that are still running.
    pub fn running(&self) -> Vec<Rc<SimMount>> {
        self.mounts.borrow().iter().filter(|mount| !mount.is_stopped.get()).cloned().collect()
    }

    /// Schedules an event to arrive no earlier than `earliest`, and returns its arrival time.
    fn schedule_delivery(&self, earliest: Mono, event: SimEvent) -> Mono {
        let at = earliest.max(self.now() + Duration::from_micros(self.delay()));
        self.time.borrow_mut().at(at, event);
        at
    }

    fn deliver_in_order(&self, route: (MountIndex, Glock, bool), earliest: Mono, event: SimEvent) -> Mono {
        let mut last_arrivals = self.last_arrivals.borrow_mut();
        let last = last_arrivals.entry(route).or_default();
        *last = self.schedule_delivery(earliest.max(*last), event);
        *last
    }

    pub fn send_glock_request(&self, mount: &SimMount, request: GlockRequest) {
        self.log(mount.index, format_args!("requests {}", short(&request)));
        let at = self.deliver_in_order(
            (mount.index, glock_of(request), true),
            Mono::ZERO,
            SimEvent::Request(mount.index, request),
        );

        mount.requests_delivered_at.set(mount.requests_delivered_at.get().max(at));
    }

    /// Sends an event, ordered after everything that the node has already sent.
    pub fn send(&self, mount: &SimMount, event: SimEvent) {
        mount.requests_delivered_at.set(self.schedule_delivery(mount.requests_delivered_at.get(), event));
    }

    fn is_member(&self, mount: &SimMount) -> bool {
        !mount.has_left_lockspace.get() && !self.manager.borrow().awaiting_fence.contains(&mount.index)
    }

    fn announce(&self, event: &NodeEvent) {
        for mount in
            self.running().iter().filter(|mount| self.is_member(mount) && mount.node().mount.is_shared())
        {
            mount.events_delivered_at.set(self.schedule_delivery(
                mount.events_delivered_at.get(),
                SimEvent::Notify(mount.index, event.clone()),
            ));
        }
    }

    fn awaiting_fence_event(&self) -> NodeEvent {
        NodeEvent::AwaitingFence(
            self.manager.borrow().awaiting_fence.iter().map(|index| self.mount_at(*index).id).collect(),
        )
    }

    fn dispatch(&self, event: SimEvent) {
        let release_locks = |index: MountIndex| {
            self.mount_at(index).has_left_lockspace.set(true);
            self.manager.borrow_mut().release_locks(index, &mut self.random.borrow_mut());
        };

        match event {
            SimEvent::Request(index, _)
            | SimEvent::Broadcast(index, _)
            | SimEvent::Leave(index)
            | SimEvent::DeclareFailed(index, _)
            | SimEvent::Resume(index)
                if !self.is_member(&self.mount_at(index)) => {}
            SimEvent::Request(index, request) => {
                self.manager.borrow_mut().handle_request(index, request, &mut self.random.borrow_mut());
            }
            SimEvent::Broadcast(index, bytes) => {
                self.announce(&NodeEvent::Broadcast(self.mount_at(index).id, bytes));
            }
            SimEvent::Leave(index) => release_locks(index),
            SimEvent::DeclareFailed(index, shards) => {
                self.manager.borrow_mut().handle_failure(index, shards, &mut self.random.borrow_mut());
                self.announce(&self.awaiting_fence_event());
            }
            SimEvent::Fence(index) if self.mount_at(index).has_left_lockspace.get() => {}
            SimEvent::Fence(index) => {
                release_locks(index);
                self.announce(&NodeEvent::Fenced(self.mount_at(index).id));
                self.announce(&self.awaiting_fence_event());
            }
            SimEvent::Resume(index) => self.mount_at(index).has_lease.set(true),
            SimEvent::Notify(index, _)
            | SimEvent::Job(index, ..)
            | SimEvent::Step(index, _)
            | SimEvent::Invalidate(index, ..)
            | SimEvent::Resize(index, ..)
            | SimEvent::Guard(index, ..)
                if self.mount_at(index).is_stopped.get() => {}
            SimEvent::Notify(index, notification) => {
                self.log(index, format_args!("receives {}", short(&notification)));
                self.mount_at(index).node().handle_event(notification);
            }
            SimEvent::Job(index, number, job) => self.mount_at(index).run_job(number, job),
            SimEvent::Step(index, number) => self.mount_at(index).step_job(number),
            SimEvent::Resize(index, number, file, size) => self.mount_at(index).resize(number, file, size),
            SimEvent::Guard(index, file, step) => self.mount_at(index).run_guard_step(file, step),
            SimEvent::Invalidate(index, number, file, ranges) => {
                self.mount_at(index).kernel.borrow_mut().invalidate_attributes(file);
                self.mount_at(index).kernel.borrow_mut().invalidations.push(PageInvalidation {
                    number,
                    file,
                    ranges,
                    next: 0,
                });
            }
        }

        let outbox = std::mem::take(&mut self.manager.borrow_mut().outbox);
        for (index, glock, notification) in outbox {
            let mount = self.mount_at(index);
            if self.is_member(&mount) {
                self.deliver_in_order(
                    (index, glock, false),
                    mount.events_delivered_at.get(),
                    SimEvent::Notify(index, notification),
                );
            }
        }
    }

    /// Runs the simulation until `is_done` returns true or the time reaches `end`. Returns whether `is_done` was satisfied.
    pub fn run_until(&self, end: Mono, mut is_done: impl FnMut() -> bool) -> bool {
        loop {
            let mut deadline = Mono::NEVER;
            for mount in self.running() {
                let node = mount.node();
                while (mount.context.completions.run() > 0) | node.run() | mount.advance_invalidations() {}

                if node.check_mounted().is_err() {
                    if node.mount.is_closed() && !mount.has_ended.get() {
                        self.oracle.borrow_mut().synced(mount.index, u64::MAX, None);
                    }
                    self.mark_ended(&mount);
                }

                if node.mount.recovery.borrow().has_left && mount.users.get() == 0 {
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
                TimelineStep::Event(event) => self.dispatch(event),
                TimelineStep::Deadline => {}
                TimelineStep::Finished => return false,
            }
        }
    }

    pub fn advance(&self, micros: u64) {
        self.run_until(self.now() + Duration::from_micros(micros), || false);
    }

    /// Runs the simulation until `is_done` returns true, and panics on timeout.
    pub fn wait_until(&self, condition: &str, is_done: impl FnMut() -> bool) {
        if !self.run_until(self.now() + WAIT_TIMEOUT, is_done) {
            let state = |mount: &Rc<SimMount>| {
                let glocks = mount.node().glocks.views(|view| {
                    view.waiters > 0 || view.requested.is_some() || view.demote_request.is_some()
                });
                format!(
                    "{}: {} users, {:?}, {glocks:?}\n",
                    mount.index,
                    mount.users.get(),
                    mount.node().glocks.blocked_by()
                )
            };

            let nodes: String = self.running().iter().map(state).collect();
            panic!("timed out waiting for {condition}\n{}{nodes}", self.manager.borrow().describe_waiters());
        }
    }

    /// Starts `work` on a node. The returned cell receives its result.
    pub fn spawn<T: 'static>(
        &self,
        mount: &Rc<SimMount>,
        work: impl AsyncFnOnce(&SimMount) -> T + 'static,
    ) -> Rc<RefCell<Option<T>>> {
        let result = Rc::new(RefCell::new(None));
        let task_mount = Rc::clone(mount);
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
        self.wait_until("an operation", || result.borrow().is_some());
        result.take().unwrap()
    }

    /// Runs `work` on a node to completion, and returns its result.
    pub fn on<T: 'static>(
        &self,
        mount: &Rc<SimMount>,
        work: impl AsyncFnOnce(&SimMount) -> T + 'static,
    ) -> T {
        self.finish(&self.spawn(mount, work))
    }

    /// Starts a node, without mounting yet.
    pub fn boot(self: &Rc<Self>, id: u32) -> Rc<SimMount> {
        self.boot_with(id, &self.settings)
    }

    pub fn boot_with(self: &Rc<Self>, id: u32, settings: &NodeOptions) -> Rc<SimMount> {
        let context = ChannelContext::in_memory_only();
        let index = self.mounts.borrow().len();
        let channel = self.device.open(&context).unwrap();
        let mount = Rc::new(SimMount::new(Rc::downgrade(self), (index, NodeId(id)), context, channel));
        let system = FileSystem::find(&mut DeviceView(self.device.clone())).unwrap();
        let disk =
            (Rc::clone(&mount) as _, mount.context.pool.clone(), self.device.geometry().logical_block_bytes);

        let settings = NodeOptions { node: settings.node.map(|_| mount.id), ..settings.clone() };
        let node = Node::new(Rc::clone(&mount) as _, disk, system, settings);
        node.handle_event(self.awaiting_fence_event());
        mount.inode(node.cache.root(), |root| root.users = 1);
        mount.node.replace(Some(node));
        self.mounts.borrow_mut().push(Rc::clone(&mount));
        self.log(index, format_args!("is node {id}"));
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
        self.wait_until("the node to leave", || mount.has_left_lockspace.get());
    }

    pub fn mark_ended(&self, mount: &SimMount) {
        if !mount.has_ended.replace(true) {
            self.log(mount.index, format_args!("has ended"));
            self.oracle.borrow_mut().end_mount(mount.index);
            self.frozen.set(self.frozen.get().filter(|index| *index != mount.index));
        }
    }

    fn stop(&self, mount: &SimMount) {
        self.mark_ended(mount);
        mount.is_stopped.set(true);
        mount.node().abandon();
        mount.kernel.replace(KernelModel::default());
    }

    /// Makes the other nodes detect a node's failure, and fence it after `fence` microseconds, or never if `fence` is `None`.
    fn declare_failed(&self, mount: &SimMount, fence: Option<u64>) {
        let detection_delay = self.below(20_000);
        let shards = self.pick(&[0, 0xff, self.below(256) as u8, self.below(256) as u8]);
        self.after(
            detection_delay,
            SimEvent::DeclareFailed(mount.index, if fence.is_some() { shards } else { 0 }),
        );

        if let Some(fence) = fence {
            self.after(DISK_DRAIN_MICROS + fence, SimEvent::Fence(mount.index));
        }
    }

    pub fn kill(&self, mount: &SimMount, fence: Option<u64>) {
        self.log(mount.index, format_args!("is killed"));
        self.stop(mount);
        self.declare_failed(mount, fence);
    }

    /// Isolates a node: it keeps running without its lease, and learns only later that it was fenced.
    pub fn isolate(&self, mount: &SimMount, fence: u64) {
        self.log(mount.index, format_args!("is isolated"));
        mount.has_lease.set(false);
        mount.has_injected_fault.set(true);
        self.mark_ended(mount);
        self.declare_failed(mount, Some(fence));

        self.after(
            DISK_DRAIN_MICROS + self.below(2 * fence + 1),
            SimEvent::Notify(mount.index, NodeEvent::GlocksLost),
        );
    }

    /// Stops all nodes and drops the disk's write cache.
    pub fn cut_power(&self) {
        self.log(0, format_args!("power cut"));
        for mount in self.running().iter() {
            self.stop(mount);
        }

        for mount in self.mounts.borrow().iter() {
            mount.has_left_lockspace.set(true);
        }

        self.device.crash(InFlightPolicy::Drop);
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
