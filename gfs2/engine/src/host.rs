//! The environment of a node on its thread: clock, lock manager, jobs and kernel notifications.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, TryRecvError};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::Mono;
use block::BlockDevice;
use gfs2_core::node::{
    DiskJob, FileId, GlockRequest, GuardEvent, LogLevel, NodeError, NodeEvent, Timestamp, WriteCall,
};
use ha_engine::cluster::PeerRestarts;
use ha_engine::locks::session::{LockSessionEvent, Session};
use linux::fuse;
use reactor::{ReactorThread, clock};
use runtime::task;

use crate::convert::{AttrConverter, LONG_CACHE_TIMEOUT};
use crate::dentries::DentryTracker;
use crate::device::BlockingDisk;
use crate::directory_guards::GuardClient;
use crate::dlm_locks::DlmGlocks;
use crate::helper_client::Invalidator;
use crate::helper_protocol::INVALIDATE_ENTRY_BIT;
use crate::in_flight::InFlight;
use crate::syscall_inspect;
use crate::writeback::{self, WritebackMonitor};

/// The maximum number of write calls that are checked concurrently.
const CALL_CHECKS_MAX: usize = 64;

/// A message from another thread to the node.
pub enum NodeMessage {
    FromLockManager(LockSessionEvent),
    Event(NodeEvent),
    /// The mount must withdraw, for this reason.
    Withdraw(String),
}

/// The node's message queue. It holds at most one reply per request of the node, and one message from each other node.
#[derive(Clone)]
pub struct Inbox {
    queue: Arc<Mutex<Vec<NodeMessage>>>,
    reactor: ReactorThread,
    has_lost_glocks: Arc<AtomicBool>,
}

impl Inbox {
    pub fn new(reactor: ReactorThread) -> Inbox {
        Inbox { queue: Arc::default(), reactor, has_lost_glocks: Arc::default() }
    }

    pub fn push(&self, messages: impl IntoIterator<Item = NodeMessage>) {
        let mut queue = base::lock(&self.queue);
        let was_empty = queue.is_empty();
        queue.extend(messages);
        drop(queue);

        // Wake the thread. If its reactor's queue is full, it is already awake.
        let _ = was_empty && self.reactor.run(|_| ());
    }

    pub fn push_lock_events(&self, events: &[LockSessionEvent]) {
        self.has_lost_glocks.fetch_or(events.contains(&LockSessionEvent::Lost), Ordering::AcqRel);
        self.push(
            events
                .iter()
                .filter(|event| !matches!(event, LockSessionEvent::Pending { .. }))
                .cloned()
                .map(NodeMessage::FromLockManager),
        );
    }

    pub fn take_all(&self) -> Vec<NodeMessage> {
        std::mem::take(&mut *base::lock(&self.queue))
    }
}

/// The kernel's side of a mount.
pub struct KernelHandles {
    pub fuse: Arc<OwnedFd>,
    pub invalidator: Invalidator,
    pub guards: GuardClient,
}

pub struct ReactorHost {
    /// The prefix of log lines.
    pub name: String,
    /// The name by which the device was mounted.
    device_name: String,
    device: Arc<dyn BlockDevice>,
    attr_converter: AttrConverter,
    pub inbox: Inbox,
    session: RefCell<Option<Arc<Session>>>,
    /// `None` unless other nodes share the file system.
    peer_restarts: Option<PeerRestarts>,
    pub locks: RefCell<DlmGlocks>,
    /// Events for the node that originate on this thread.
    pub local_events: RefCell<VecDeque<NodeEvent>>,
    pub kernel: RefCell<Option<KernelHandles>>,
    pub dentries: RefCell<DentryTracker>,
    /// The number of the next call that invalidates a directory entry.
    next_dentry_call: Cell<u64>,
    /// The kernel can map files that bypass its page cache.
    pub can_map_uncached: Cell<bool>,
    pub writeback: RefCell<WritebackMonitor>,
    pub requests: InFlight,
    pub read_inspections: InFlight,
    /// The write calls that are being checked, each with the channel that reports whether the call has returned.
    call_checks: RefCell<VecDeque<(WriteCall, Receiver<bool>)>>,
    /// The lease's expiry time as of the last loop iteration. `None` if the lease was not valid then.
    pub lease_expiry: Cell<Option<Mono>>,
}

impl ReactorHost {
    pub fn new(
        name: String,
        device_name: String,
        device: Arc<dyn BlockDevice>,
        attr_converter: AttrConverter,
        inbox: Inbox,
        session: Option<Session>,
        peer_restarts: PeerRestarts,
    ) -> ReactorHost {
        let peer_restarts = session.is_some().then_some(peer_restarts);
        let session = RefCell::new(session.map(Arc::new));
        let locks = RefCell::default();
        let local_events = RefCell::default();
        let kernel = RefCell::default();

        ReactorHost {
            name,
            device_name,
            device,
            attr_converter,
            inbox,
            session,
            peer_restarts,
            locks,
            local_events,
            kernel,
            dentries: RefCell::default(),
            next_dentry_call: Cell::default(),
            can_map_uncached: Cell::default(),
            writeback: RefCell::default(),
            requests: InFlight::default(),
            read_inspections: InFlight::default(),
            call_checks: RefCell::default(),
            lease_expiry: Cell::default(),
        }
    }

    /// How long the kernel may cache attributes. The cache must expire with the lease, because the node counts as fenced from then on.
    /// A frozen daemon would be unable to invalidate the cache itself.
    pub fn attribute_timeout(&self) -> Duration {
        self.session.borrow().as_ref().map_or(LONG_CACHE_TIMEOUT, |session| {
            session.lease_expiry().since(clock::now()).min(LONG_CACHE_TIMEOUT)
        })
    }

    /// Whether the lease has expired since the last call.
    pub fn has_lease_expired(&self, now: Mono) -> bool {
        let end =
            self.session.borrow().as_ref().map(|session| session.lease_expiry()).filter(|end| now < *end);
        self.lease_expiry.replace(end).is_some() && end.is_none()
    }

    pub fn report_lost_writeback(&self, file: FileId, error: &NodeError) {
        self.writeback.borrow_mut().report_failure(&self.name, &self.device_name, file, error, clock::now());
    }

    fn resize(&self, number: u64, send: impl FnOnce(&Invalidator) -> std::io::Result<()>) {
        if self.kernel.borrow().as_ref().is_none_or(|kernel| send(&kernel.invalidator).is_err()) {
            self.local_events.borrow_mut().push_back(NodeEvent::Resized(number, false));
        }
    }

    /// Invalidates the kernel's cached entry for a directory.
    pub fn invalidate_dir_entry(&self, file: FileId) {
        let number = self.next_dentry_call.replace(self.next_dentry_call.get() + 1) | INVALIDATE_ENTRY_BIT;
        let kernel = self.kernel.borrow();
        if let Some(invalidator) = kernel.as_ref().map(|kernel| &kernel.invalidator)
            && let Some((parent, name)) = self.dentries.borrow_mut().start_invalidation(file, number)
        {
            // If the helper has died, its reader thread reports that.
            let _ = invalidator.inval_entry(number, self.attr_converter.node(parent), &name);
        }
    }

    /// Whether a request about a directory comes from the helper while it places a guard.
    pub fn is_guard_request(&self, file: FileId, thread: u32) -> bool {
        let is_root = file == self.attr_converter.root;
        self.kernel
            .borrow()
            .as_ref()
            .is_some_and(|kernel| kernel.guards.is_own_request(file, is_root, thread))
    }

    pub fn is_helper_thread(&self, thread: u32) -> bool {
        self.kernel.borrow().as_ref().is_some_and(|kernel| kernel.guards.is_helper_thread(thread))
    }

    pub fn with_guards<T>(&self, call: impl FnOnce(&mut GuardClient) -> T) -> Option<T> {
        self.kernel.borrow_mut().as_mut().map(|kernel| call(&mut kernel.guards))
    }

    fn with_session(&self, call: impl FnOnce(&Session) -> Result<(), ha_engine::locks::LockManagerError>) {
        if self.session.borrow().as_deref().is_none_or(|session| call(session).is_err()) {
            self.local_events.borrow_mut().push_back(NodeEvent::GlocksLost);
        }
    }

    /// Submits the lock requests of this loop iteration as one batch.
    pub fn submit(&self, now: Mono) {
        let requests = self.locks.borrow_mut().take_requests(now);
        if !requests.is_empty() {
            self.with_session(|session| session.submit(requests));
        }
    }
}

impl gfs2_core::node::NodeHost for ReactorHost {
    fn now(&self) -> Mono {
        clock::now()
    }

    fn time(&self) -> Timestamp {
        let since = reactor::clock::unix_time();
        Timestamp(since.as_secs() as i64, since.subsec_nanos())
    }

    fn has_lease(&self) -> bool {
        let has_lease = |session: &Arc<Session>| clock::now() < session.lease_expiry();
        !self.inbox.has_lost_glocks.load(Ordering::Acquire)
            && self.session.borrow().as_ref().is_some_and(has_lease)
    }

    fn peer_restarts(&self) -> u64 {
        self.peer_restarts.as_ref().map_or(0, PeerRestarts::count)
    }

    fn request_glock(&self, request: GlockRequest) {
        self.local_events.borrow_mut().extend(self.locks.borrow_mut().handle_request(request));
    }

    fn broadcast(&self, bytes: Vec<u8>) {
        self.submit(clock::now());
        self.with_session(|session| session.broadcast(bytes));
    }

    fn leave(&self) {
        if self.session.borrow().is_some() {
            self.submit(clock::now());
        }

        self.session.take();
        self.locks.take();
    }

    fn start(&self, number: u64, job: DiskJob) {
        let device = Arc::clone(&self.device);
        let inbox = self.inbox.clone();
        let session = self.session.borrow().clone();
        let name = self.name.clone();

        let body = move || {
            let may_write = || {
                let has_lease = session.as_ref().is_none_or(|session| clock::now() < session.lease_expiry());
                (!inbox.has_lost_glocks.load(Ordering::Acquire)).then_some(has_lease)
            };

            // Reread the device's size, because the device may have grown and another node may have added resource groups.
            let opened = device
                .refresh()
                .map_err(std::io::Error::other)
                .and_then(|_| BlockingDisk::open(device, may_write));
            match opened {
                Ok(mut disk) => job(&mut disk),
                Err(e) => tracing::error!(error = %e, "{name}: cannot open the device for a disk job"),
            }

            drop(session);
            inbox.push([NodeMessage::Event(NodeEvent::Done(number))]);
        };

        if let Err(e) = task::detach("gfs2-job", body) {
            tracing::error!(error = %e, "{}: cannot start a thread for a disk job", self.name);
            self.local_events.borrow_mut().push_back(NodeEvent::Done(number));
        }
    }

    fn invalidate_attributes(&self, file: FileId) -> bool {
        let invalidate = |kernel: &KernelHandles| {
            fuse::notify::invalidate_attributes(&kernel.fuse, self.attr_converter.node(file))
        };
        // A connection that has ended has nothing to invalidate.
        self.kernel.borrow().as_ref().is_none_or(|kernel| invalidate(kernel).unwrap_or(true))
    }

    fn invalidate_pages(&self, number: u64, file: FileId, ranges: Vec<Range<u64>>) {
        writeback::record_eviction(file);
        let kernel = self.kernel.borrow();
        match kernel.as_ref().map(|kernel| &kernel.invalidator) {
            // If the helper has died, its reader thread reports that.
            Some(invalidator) => _ = invalidator.inval_pages(number, self.attr_converter.node(file), &ranges),
            None => self.local_events.borrow_mut().push_back(NodeEvent::PagesInvalidated(number)),
        }
    }

    fn grow_size(&self, number: u64, file: FileId, size: u64) {
        self.resize(number, |helper| helper.grow(number, self.attr_converter.node(file), size));
    }

    fn reload_size(&self, number: u64, file: FileId, thread: u32) {
        self.resize(number, |helper| helper.reload(number, file.block(), thread));
    }

    fn place_guard(&self, file: FileId, formal: u64) {
        let reason =
            match self.with_guards(|guards| guards.place(file, self.attr_converter.node(file), formal)) {
                Some(Ok(())) => return,
                Some(Err(e)) => e.to_string(),
                None => "the FUSE connection has ended".to_owned(),
            };
        self.local_events.borrow_mut().push_back(NodeEvent::Guard(file, GuardEvent::Failed(reason)));
    }

    fn remove_guard(&self, file: FileId) {
        self.with_guards(|guards| guards.remove(file));
    }

    fn has_returned(&self, call: WriteCall) -> bool {
        let checks = &mut *self.call_checks.borrow_mut();
        let Some(index) = checks.iter().position(|(checked, _)| *checked == call) else {
            checks.truncate(CALL_CHECKS_MAX - 1);
            checks.push_front((call, syscall_inspect::start(move || syscall_inspect::has_returned(call))));
            return false;
        };

        let result = checks[index].1.try_recv();
        if result != Err(TryRecvError::Empty) {
            checks.remove(index);
        }

        result == Ok(true)
    }

    fn log(&self, level: LogLevel, line: &str) {
        match level {
            LogLevel::Info => tracing::info!("{}: {line}", self.name),
            LogLevel::Warning => tracing::warn!("{}: {line}", self.name),
            LogLevel::Error => tracing::error!("{}: {line}", self.name),
        }
    }
}
