//! One mount on one simulated node: its host environment and its channel to the disk.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::{Rc, Weak};

use base::{Mono, NodeId};
use block::{Buf, Channel, ChannelContext, CompletionHandler, IoError, IoErrorKind, Op, Request};
use gfs2_formats::ondisk::Overlay;

use super::cluster::{SimCluster, SimEvent};
use super::directory_locks::{GuardStep, LocalFlocks};
use super::image::{DeviceView, RecordedOp, RecordingDisk};
use super::kernel::{HELPER, KernelModel};
use super::lock_manager::MountIndex;
use crate::node::{
    DiskJob, FileId, Glock, GlockRequest, LogLevel, Node, NodeError, NodeEvent, NodeHost, Timestamp,
    WriteCall,
};

pub struct SimMount {
    pub world: Weak<SimCluster>,
    pub index: MountIndex,
    pub id: NodeId,
    pub node: RefCell<Option<Rc<Node>>>,
    pub context: ChannelContext,
    pub channel: Rc<dyn Channel>,
    pub kernel: RefCell<KernelModel>,
    pub flocks: RefCell<LocalFlocks>,
    pub is_mounted: Cell<bool>,
    /// The oracle treats this mount as ended.
    pub has_ended: Cell<bool>,
    /// The simulation no longer runs this mount.
    pub is_stopped: Cell<bool>,
    /// The lock manager holds no state for this mount.
    pub has_left_lockspace: Cell<bool>,
    pub is_closing: Cell<bool>,
    /// A fault was injected, so this mount is allowed to withdraw.
    pub has_injected_fault: Cell<bool>,
    pub has_lease: Cell<bool>,
    pub peer_restarts: Cell<u64>,
    /// The number of upcoming disk requests that will fail.
    pub errors_to_inject: Cell<u32>,
    /// How those requests fail.
    pub error_kind: Cell<IoErrorKind>,
    pub users: Cell<u32>,
    /// When this mount will have received all events sent so far.
    pub events_delivered_at: Cell<Mono>,
    /// When the lock manager will have received all requests that this mount has sent so far.
    pub requests_delivered_at: Cell<Mono>,
    pub jobs: RefCell<Vec<(u64, VecDeque<RecordedOp>)>>,
    pub log_lines: RefCell<Vec<String>>,
    pub discarded: RefCell<Vec<Range<u64>>>,
}

impl SimMount {
    pub fn new(
        world: Weak<SimCluster>,
        (index, id): (MountIndex, NodeId),
        context: ChannelContext,
        channel: Rc<dyn Channel>,
    ) -> SimMount {
        SimMount {
            world,
            index,
            id,
            context,
            channel,
            is_mounted: Cell::default(),
            has_ended: Cell::default(),
            is_stopped: Cell::default(),
            has_left_lockspace: Cell::default(),
            is_closing: Cell::default(),
            has_injected_fault: Cell::default(),
            peer_restarts: Cell::default(),
            errors_to_inject: Cell::default(),
            error_kind: Cell::new(IoErrorKind::Medium),
            users: Cell::default(),
            events_delivered_at: Cell::default(),
            requests_delivered_at: Cell::default(),
            node: RefCell::default(),
            kernel: RefCell::default(),
            flocks: RefCell::default(),
            jobs: RefCell::default(),
            log_lines: RefCell::default(),
            discarded: RefCell::default(),
            has_lease: Cell::new(true),
        }
    }

    pub fn world(&self) -> Rc<SimCluster> {
        self.world.upgrade().unwrap()
    }

    pub fn node(&self) -> Rc<Node> {
        self.node.borrow().clone().unwrap()
    }

    pub async fn mount(&self) -> Result<(), NodeError> {
        self.node().mount().await.inspect(|()| self.is_mounted.set(true))
    }

    pub async fn unmount(&self) -> Result<(), NodeError> {
        self.is_closing.set(true);
        let node = self.node();
        let world = self.world();
        self.kernel.take();
        world.oracle.borrow_mut().leases.retain(|(_, index), _| *index != self.index);

        node.close().await
    }

    pub fn run_job(self: &Rc<Self>, number: u64, job: DiskJob) {
        let requests_until_failure = (self.errors_to_inject.take() > 0).then(|| self.world().below(40));
        let mut disk = RecordingDisk {
            disk: Overlay::new(DeviceView(self.world().device.clone())),
            ops: Vec::new(),
            requests_until_failure,
        };

        job(&mut disk);
        self.jobs.borrow_mut().push((number, disk.ops.into()));
        self.step_job(number);
    }

    pub fn step_job(self: &Rc<Self>, number: u64) {
        let is_lost = self.node().mount.recovery.borrow().has_lost_glocks;
        if !self.has_lease.get() && !is_lost {
            return self.world().after(20_000, SimEvent::Step(self.index, number));
        }

        let next =
            self.jobs.borrow_mut().iter_mut().find(|job| job.0 == number).and_then(|job| job.1.pop_front());
        let mut request = match next.filter(|_| !is_lost) {
            None => return self.node().handle_event(NodeEvent::Done(number)),
            Some(None) => Request::flush(),
            Some(Some((at, bytes))) => {
                Request::write(at, std::iter::once(Buf::copy_of(&bytes)).collect(), false)
            }
        };

        request.push_frame(Rc::clone(self) as Rc<dyn CompletionHandler>, number);
        self.submit_to_disk(request);
    }

    fn submit_to_disk(&self, request: Request) {
        let world = self.world();
        world.log(
            self.index,
            format_args!("{:?} {}+{}", request.op, request.offset / world.block(), request.len),
        );

        if !matches!(request.op, Op::Read | Op::Flush) {
            assert!(
                self.has_lease.get() && !self.has_left_lockspace.get(),
                "{} writes without a lease",
                self.index
            );
            assert_eq!(world.frozen.get(), None, "{} writes while the file system is frozen", self.index);
            assert!(!self.node().settings().is_spectator, "a spectator writes");

            world.writes.set(world.writes.get() + 1);
        }

        if request.op == Op::Discard {
            self.discarded.borrow_mut().push(request.offset..request.offset + request.len);
        }

        self.channel.submit(request);
    }
}

impl CompletionHandler for SimMount {
    fn complete(&self, number: u64, request: Request) {
        request.result.unwrap();
        self.world().after(0, SimEvent::Step(self.index, number));
    }
}

impl Channel for SimMount {
    fn submit(&self, request: Request) {
        if self.errors_to_inject.get() == 0 {
            return self.submit_to_disk(request);
        }

        self.errors_to_inject.set(self.errors_to_inject.get() - 1);
        self.world().log(self.index, format_args!("{:?} fails", request.op));
        self.context.completions.push(request, Err(IoError::new(self.error_kind.get())));
    }
}

impl NodeHost for SimMount {
    fn now(&self) -> Mono {
        self.world().now()
    }

    fn time(&self) -> Timestamp {
        let ns = self.now().as_nanos();
        Timestamp(1000 + (ns / 1_000_000_000) as i64, (ns % 1_000_000_000) as u32)
    }

    fn has_lease(&self) -> bool {
        self.has_lease.get()
    }

    fn peer_restarts(&self) -> u64 {
        self.peer_restarts.get()
    }

    fn request_glock(&self, request: GlockRequest) {
        assert!(self.node().mount.is_shared(), "{request:?} without a lock manager");
        match request {
            _ if self.has_ended.get() || self.is_closing.get() => {}
            GlockRequest::Lower(Glock::Inode(at), to, _) => {
                self.kernel.borrow().assert_caches_demoted(at, to);
            }
            GlockRequest::Drop(Glock::Inode(at)) => self.kernel.borrow().assert_caches_demoted(at, None),
            _ => {}
        }

        self.world().send_glock_request(self, request);
    }

    fn broadcast(&self, bytes: Vec<u8>) {
        self.world().send(self, SimEvent::Broadcast(self.index, bytes));
    }

    fn leave(&self) {
        self.world().send(self, SimEvent::Leave(self.index));
    }

    fn start(&self, number: u64, job: DiskJob) {
        let world = self.world();
        world.after(world.delay(), SimEvent::Job(self.index, number, job));
    }

    fn invalidate_attributes(&self, file: FileId) -> bool {
        self.kernel.borrow_mut().invalidate_attributes(file)
    }

    fn invalidate_pages(&self, number: u64, file: FileId, ranges: Vec<Range<u64>>) {
        let world = self.world();
        world.after(world.delay(), SimEvent::Invalidate(self.index, number, file, ranges));
    }

    fn grow_size(&self, number: u64, file: FileId, size: u64) {
        let world = self.world();
        world.after(world.delay(), SimEvent::Resize(self.index, number, file, Some(size)));
    }

    fn reload_size(&self, number: u64, file: FileId, thread: u32) {
        let world = self.world();
        let event = match thread {
            HELPER => SimEvent::Notify(self.index, NodeEvent::Resized(number, false)),
            _ => SimEvent::Resize(self.index, number, file, None),
        };

        world.after(world.delay(), event);
    }

    fn place_guard(&self, file: FileId, _: u64) {
        let world = self.world();
        world.after(world.delay(), SimEvent::Guard(self.index, file, GuardStep::Place));
    }

    fn remove_guard(&self, file: FileId) {
        let world = self.world();
        world.after(world.delay(), SimEvent::Guard(self.index, file, GuardStep::Remove));
    }

    fn has_returned(&self, call: WriteCall) -> bool {
        !self.kernel.borrow().write_calls.contains(&call)
    }

    fn log(&self, level: LogLevel, line: &str) {
        self.world().log(self.index, format_args!("{level:?}: {line}"));
        assert!(
            level != LogLevel::Error || self.has_injected_fault.get(),
            "{} logged an error: {line}",
            self.index
        );

        self.log_lines.borrow_mut().push(line.to_owned());
    }
}
