//! One mount on one simulated node: its host environment and its channel to the disk.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::{Rc, Weak};

use base::{Mono, NodeId};
use block::{Buf, Channel, ChannelContext, CompletionHandler, IoError, IoErrorKind, Op, Request};
use gfs2_ondisk::Overlay;

use super::cluster::{SimCluster, SimEvent};
use super::image::{DeviceView, RecordedOp, RecordingDisk};
use super::kernel::{HELPER, KernelModel};
use super::lock_manager::MountIndex;
use crate::{
    DiskJob, FileId, Glock, GlockRequest, LogLevel, Node, NodeError, NodeEvent, NodeHost, Timestamp,
    WriteCall,
};

pub struct SimMount {
    pub world: Weak<SimCluster>,
    pub who: MountIndex,
    pub id: NodeId,
    pub node: RefCell<Option<Rc<Node>>>,
    pub context: ChannelContext,
    pub channel: Rc<dyn Channel>,
    pub kernel: RefCell<KernelModel>,
    pub is_mounted: Cell<bool>,
    /// The oracle treats this mount as ended.
    pub is_over: Cell<bool>,
    /// The simulation no longer runs this mount.
    pub is_dead: Cell<bool>,
    /// The lock manager holds no state for this mount.
    pub is_out: Cell<bool>,
    pub is_closing: Cell<bool>,
    /// A fault was injected, so this mount is allowed to withdraw.
    pub is_hurt: Cell<bool>,
    pub has_lease: Cell<bool>,
    /// The number of upcoming disk requests that will fail.
    pub errors: Cell<u32>,
    /// How those requests fail.
    pub error_kind: Cell<IoErrorKind>,
    pub users: Cell<u32>,
    /// When this mount will have received all events sent so far. `wishes_at` is the same for its requests to the lock manager.
    pub news_at: Cell<Mono>,
    pub wishes_at: Cell<Mono>,
    pub jobs: RefCell<Vec<(u64, VecDeque<RecordedOp>)>>,
    pub lines: RefCell<Vec<String>>,
    pub discarded: RefCell<Vec<Range<u64>>>,
}

impl SimMount {
    pub fn new(
        world: Weak<SimCluster>,
        (who, id): (MountIndex, NodeId),
        context: ChannelContext,
        channel: Rc<dyn Channel>,
    ) -> SimMount {
        SimMount {
            world,
            who,
            id,
            context,
            channel,
            is_mounted: Cell::default(),
            is_over: Cell::default(),
            is_dead: Cell::default(),
            is_out: Cell::default(),
            is_closing: Cell::default(),
            is_hurt: Cell::default(),
            errors: Cell::default(),
            error_kind: Cell::new(IoErrorKind::Medium),
            users: Cell::default(),
            news_at: Cell::default(),
            wishes_at: Cell::default(),
            node: RefCell::default(),
            kernel: RefCell::default(),
            jobs: RefCell::default(),
            lines: RefCell::default(),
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
        let (node, world) = (self.node(), self.world());
        self.kernel.take();
        world.oracle.borrow_mut().leases.retain(|(_, who), _| *who != self.who);
        node.close().await
    }

    pub fn run_job(self: &Rc<Self>, number: u64, job: DiskJob) {
        let good = (self.errors.take() > 0).then(|| self.world().below(40));
        let mut disk = RecordingDisk {
            disk: Overlay::new(DeviceView(self.world().device.clone())),
            deeds: Vec::new(),
            good,
        };
        job(&mut disk);
        self.jobs.borrow_mut().push((number, disk.deeds.into()));
        self.step_job(number);
    }

    pub fn step_job(self: &Rc<Self>, number: u64) {
        let is_lost = self.node().recovery.borrow().is_lost;
        if !self.has_lease.get() && !is_lost {
            return self.world().after(20_000, SimEvent::Step(self.who, number));
        }
        let next =
            self.jobs.borrow_mut().iter_mut().find(|job| job.0 == number).and_then(|job| job.1.pop_front());
        let mut request = match next.filter(|_| !is_lost) {
            None => return self.node().hear(NodeEvent::Done(number)),
            Some(None) => Request::flush(),
            Some(Some((at, bytes))) => {
                Request::write(at, std::iter::once(Buf::copy_of(&bytes)).collect(), false)
            }
        };
        request.push_frame(Rc::clone(self) as Rc<dyn CompletionHandler>, number);
        self.pass_on(request);
    }

    fn pass_on(&self, request: Request) {
        let world = self.world();
        world.note(
            self.who,
            format_args!("{:?} {}+{}", request.op, request.offset / world.block(), request.len),
        );
        if !matches!(request.op, Op::Read | Op::Flush) {
            assert!(self.has_lease.get() && !self.is_out.get(), "{} writes without a lease", self.who);
            assert_eq!(world.frozen.get(), None, "{} writes while the file system is frozen", self.who);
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
        self.world().after(0, SimEvent::Step(self.who, number));
    }
}

impl Channel for SimMount {
    fn submit(&self, request: Request) {
        if self.errors.get() == 0 {
            return self.pass_on(request);
        }
        self.errors.set(self.errors.get() - 1);
        self.world().note(self.who, format_args!("{:?} fails", request.op));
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

    fn may_act(&self) -> bool {
        self.has_lease.get()
    }

    fn ask(&self, request: GlockRequest) {
        assert!(self.node().is_shared(), "{request:?} without a lock manager");
        match request {
            _ if self.is_over.get() || self.is_closing.get() => {}
            GlockRequest::Lower(Glock::Inode(at), to, _) => self.kernel.borrow().check_lowered(at, to),
            GlockRequest::Drop(Glock::Inode(at)) => self.kernel.borrow().check_lowered(at, None),
            _ => {}
        }
        self.world().wish(self, request);
    }

    fn say(&self, bytes: Vec<u8>) {
        self.world().send(self, SimEvent::Say(self.who, bytes));
    }

    fn leave(&self) {
        self.world().send(self, SimEvent::Leave(self.who));
    }

    fn start(&self, number: u64, job: DiskJob) {
        let world = self.world();
        world.after(world.delay(), SimEvent::Job(self.who, number, job));
    }

    fn forget_attributes(&self, file: FileId) -> bool {
        self.kernel.borrow_mut().forget_attributes(file)
    }

    fn forget_pages(&self, number: u64, file: FileId, ranges: Vec<Range<u64>>) {
        let world = self.world();
        world.after(world.delay(), SimEvent::Pass(self.who, number, file, ranges));
    }

    fn grow_size(&self, number: u64, file: FileId, size: u64) {
        let world = self.world();
        world.after(world.delay(), SimEvent::Resize(self.who, number, file, Some(size)));
    }

    fn reload_size(&self, number: u64, file: FileId, thread: u32) {
        let world = self.world();
        let event = match thread {
            HELPER => SimEvent::Tell(self.who, NodeEvent::Resized(number, false)),
            _ => SimEvent::Resize(self.who, number, file, None),
        };
        world.after(world.delay(), event);
    }

    fn has_returned(&self, call: WriteCall) -> bool {
        !self.kernel.borrow().calls.contains(&call)
    }

    fn log(&self, level: LogLevel, line: &str) {
        self.world().note(self.who, format_args!("{level:?}: {line}"));
        assert!(level != LogLevel::Error || self.is_hurt.get(), "{} logged an error: {line}", self.who);
        self.lines.borrow_mut().push(line.to_owned());
    }
}
