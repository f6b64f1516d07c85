//! Makes syncfs(2) and sync(2) reach a mount to which the kernel sends no SYNCFS request.
//!
//! Both calls wait while the kernel writes back dirty inodes, and FUSE writes an inode back with a synchronous SETATTR. The mount
//! therefore keeps one inode dirty: the *sentinel*, a file without a name that exists only in the kernel. The mount answers the
//! sentinel's SETATTR when everything is durable. [`helper`] explains how the inode becomes dirty, which is called *arming* it.
//!
//! Invariant: unless the sentinel is armed or its SETATTR is unanswered, the node commits each change before it replies. A sentinel
//! that cannot be armed thus costs speed, but no acknowledged change. A mapped page changes without a request, so files get no new
//! writable mappings until syncs are detected again.
//!
//! An open sentinel keeps the kernel's superblock alive, so it exists only while the mount is being changed or can be mapped for
//! writing.

mod file;
pub mod helper;

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::Duration;

use base::Mono;
use gfs2_core::node::{FileId, LogLevel, Node, NodeError, NodeHost as _};
use linux::fuse::Reply;
use linux::fuse::wire::Request;
use reactor::clock;

use self::file::SentinelFile;
use self::helper::{Step, StepSocket};
use crate::host::ReactorHost;
use crate::in_flight::InFlight;

/// The sentinel is closed after this long without a change.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait for one step of arming.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay after a failure before the sentinel is armed again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The delay between two attempts to lock the lower page.
const LOCK_RETRY_DELAY: Duration = Duration::from_micros(200);
/// What a mount does while it cannot detect sync calls.
pub const UNDETECTED_SYNC_EFFECTS: &str = "each change is committed before its call returns, and files that are opened with O_RDWR cannot be mapped";

#[derive(Debug, thiserror::Error)]
enum SentinelError {
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the helper process did not respond in time")]
    Timeout,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The mount needs no sentinel.
    Disabled,
    /// No sentinel exists, and none is created before this time.
    Absent(Mono),
    Arming,
    Armed,
    Closing,
}

/// Whether this is Linux 7 or newer. See [`helper`].
static MAY_INVALIDATE_BEFORE_EXTENDING: LazyLock<bool> = LazyLock::new(|| linux::kernel_version().0 >= 7);

/// The daemon's side of the sentinel.
pub struct SyncSentinel {
    node: Rc<Node>,
    host: Rc<ReactorHost>,
    phase: Cell<Phase>,
    file: RefCell<SentinelFile>,
    /// The result of the helper's current step.
    step_result: RefCell<Option<io::Result<()>>>,
    /// When the sentinel counts as idle.
    idle_at: Cell<Mono>,
    /// The requests in flight that open a file for writable mappings.
    pub opens: InFlight,
    /// How many times [`SyncSentinel::sync`] has requested a writeback of the mappings.
    requested_syncs: Cell<u64>,
    /// How many of those requests have been served.
    finished_syncs: Cell<u64>,
    /// The file that the helper is writing back.
    syncing: Cell<Option<FileId>>,
    /// sync(2) waits for this mount, either through the sentinel or through [`crate::host_sync`].
    pub receives_sync: Cell<bool>,
    is_failure_logged: Cell<bool>,
    /// The mount is paused, and the kernel has no page that could become dirty.
    is_paused: Cell<bool>,
}

impl SyncSentinel {
    pub fn new(node: Rc<Node>, host: Rc<ReactorHost>) -> SyncSentinel {
        SyncSentinel {
            node,
            host,
            phase: Cell::new(Phase::Disabled),
            file: RefCell::default(),
            step_result: RefCell::default(),
            idle_at: Cell::new(Mono::ZERO),
            opens: InFlight::default(),
            requested_syncs: Cell::default(),
            finished_syncs: Cell::default(),
            syncing: Cell::default(),
            receives_sync: Cell::default(),
            is_failure_logged: Cell::default(),
            is_paused: Cell::default(),
        }
    }

    /// Called if the kernel sends no SYNCFS.
    pub fn enable(&self) {
        self.set_phase(Phase::Absent(Mono::ZERO));
    }

    fn set_phase(&self, phase: Phase) {
        self.phase.set(phase);
        self.node.set_write_through(phase != Phase::Armed || !self.receives_sync.get());
        self.node.wake_host_tasks();
    }

    fn exists(&self) -> bool {
        !matches!(self.phase.get(), Phase::Disabled | Phase::Absent(_))
    }

    /// Starts to arm the sentinel, or keeps it armed, because a request is about to change something.
    pub fn note_change(self: &Rc<Self>) {
        if self.is_paused.get() {
            return;
        }

        let now = clock::now();
        self.idle_at.set(now + IDLE_TIMEOUT);

        if matches!(self.phase.get(), Phase::Absent(retry_at) if now >= retry_at) {
            self.set_phase(Phase::Arming);
            let this = Rc::clone(self);
            self.node.spawn(async move {
                this.run().await;
                this.rearm_for_mappings().await;
            });
        }
    }

    /// Replaces a sentinel that has failed while files are mapped, because no request announces their changes.
    async fn rearm_for_mappings(self: &Rc<Self>) {
        let Phase::Absent(retry_at) = self.phase.get() else { return };

        if self.wait(retry_at, || self.exists()).await.is_ok() && self.has_mappings() {
            self.note_change();
        }
    }

    /// Waits until the sentinel is armed, or arming has failed. Returns whether sync(2) and syncfs(2) now reach this mount.
    ///
    /// A mapped page becomes dirty without a request, so a file must not be mapped earlier.
    pub async fn await_armed(self: &Rc<Self>) -> bool {
        self.node.wait_for_host(Mono::NEVER, || self.phase.get() != Phase::Closing).await;
        self.note_change();
        self.node
            .wait_for_host(Mono::NEVER, || matches!(self.phase.get(), Phase::Armed) || !self.exists())
            .await;

        matches!(self.phase.get(), Phase::Armed | Phase::Disabled) && self.receives_sync.get()
    }

    /// Like `await_armed`, for a page fault, which cannot be repeated. Makes another attempt if the last one has failed.
    pub async fn await_armed_with_retry(self: &Rc<Self>) -> bool {
        if self.await_armed().await {
            return true;
        }

        let Phase::Absent(retry_at) = self.phase.get() else { return false };
        self.wait(retry_at, || self.exists()).await.is_ok() && self.await_armed().await
    }

    fn has_mappings(&self) -> bool {
        !self.is_paused.get() && (self.opens.count() > 0 || self.node.cache.has_mappable_files())
    }

    /// Closes the sentinel of a paused mount, because it cannot be passed to the next daemon.
    pub async fn pause(&self) {
        self.is_paused.set(true);
        self.idle_at.set(clock::now());
        self.node.wake_host_tasks();
        self.node.wait_for_host(Mono::NEVER, || !self.exists() || !self.is_paused.get()).await;
    }

    /// Lets the next change or page fault arm the sentinel again.
    pub fn unpause(&self) {
        self.is_paused.set(false);
    }

    /// The number of the last sentinel. The kernel may still know it, so the next daemon must not use it again.
    pub fn last_serial(&self) -> u32 {
        self.file.borrow().serial()
    }

    pub fn set_last_serial(&self, serial: u32) {
        self.file.borrow_mut().set_serial(serial);
    }

    /// Closes the sentinel early, so that it does not keep an unmounted file system open.
    pub async fn release(&self) {
        let idle_at = clock::now();
        self.idle_at.set(idle_at);
        self.node.wake_host_tasks();

        let is_in_use = || self.has_mappings() || self.idle_at.get() > idle_at;
        self.node.wait_for_host(Mono::NEVER, || !self.exists() || is_in_use()).await;
    }

    /// Makes all changes durable, including those through mappings.
    pub async fn sync(&self) -> Result<(), NodeError> {
        let number = self.requested_syncs.get() + 1;
        self.requested_syncs.set(number);
        self.node.wake_host_tasks();

        self.node.wait_for_host(Mono::NEVER, || !self.exists() || self.finished_syncs.get() >= number).await;
        self.node.commit().await
    }

    /// Whether the helper has opened this file to write it back.
    pub fn is_syncing(&self, file: FileId) -> bool {
        self.syncing.get() == Some(file)
    }

    /// Whether `thread` is opening the sentinel, for which it opens the root directory first.
    pub fn is_opened_by(&self, thread: u32) -> bool {
        self.file.borrow().is_new() && self.host.is_helper_thread(thread)
    }

    /// Whether a FUSE node ID belongs to a sentinel.
    pub fn owns(node: u64) -> bool {
        SentinelFile::is_sentinel(node)
    }

    pub fn handle_request(&self, request: &Request<'_>, reply: Reply) {
        self.file.borrow_mut().handle_request(request, reply);
        self.node.wake_host_tasks();
    }

    pub fn handle_reply(&self, word: u64) {
        if let Some(result) = helper::parse_reply(word, self.file.borrow().node()) {
            self.step_result.replace(Some(result));
            self.node.wake_host_tasks();
        }
    }

    /// Runs one sentinel from its creation until it is closed.
    async fn run(&self) {
        let socket = self.start_helper();
        let result = match &socket {
            Ok(socket) => self.serve(socket).await,
            Err(e) => Err(io::Error::new(e.kind(), e.to_string()).into()),
        };
        self.set_phase(Phase::Closing);

        // These steps fail only if the mount has ended. Unless it has withdrawn, it was closed with all of its changes.
        if result.is_err() {
            // The next access to a mapped page is then a page fault, which waits for a new sentinel.
            for (file, _) in self.node.cache.mapped_files() {
                let _ = self.node.cache.drop_pages(file).await;
            }
        }
        let _ = self.node.commit().await;
        let is_durable = self.node.withdrawn().is_none();

        if let Ok(socket) = &socket {
            self.close(socket, is_durable).await;
        }
        self.file.borrow_mut().retire();

        let has_failed = result.is_err();
        if let Err(e) = result
            && self.node.check_mounted().is_ok()
            && !self.is_failure_logged.replace(true)
        {
            let line = format!("cannot watch for syncfs: {e}; {UNDETECTED_SYNC_EFFECTS}");
            self.host.log(LogLevel::Warning, &line);
        }

        self.set_phase(Phase::Absent(if has_failed { clock::now() + RETRY_DELAY } else { Mono::ZERO }));
    }

    fn start_helper(&self) -> io::Result<StepSocket> {
        let node = self.file.borrow_mut().renew();
        let kernel = self.host.kernel.borrow();
        let helper = &kernel.as_ref().ok_or(io::ErrorKind::NotConnected)?.invalidator;

        StepSocket::open(helper, node, self.host.inbox.clone())
    }

    /// Arms the sentinel, and serves syncs until the mount is idle.
    async fn serve(&self, socket: &StepSocket) -> Result<(), SentinelError> {
        self.step(socket, Step::Open).await?;
        self.arm(socket).await?;
        self.set_phase(Phase::Armed);
        self.is_failure_logged.set(false);

        loop {
            let is_wanted =
                || self.file.borrow().has_sync() || self.requested_syncs.get() > self.finished_syncs.get();
            let is_idle = || clock::now() >= self.idle_at.get() && !self.has_mappings();
            let next_check =
                if self.has_mappings() { clock::now() + IDLE_TIMEOUT } else { self.idle_at.get() };
            self.wait(next_check, || is_wanted() || is_idle()).await?;

            if is_wanted() {
                self.serve_sync(socket).await?;
            } else if is_idle() {
                return Ok(());
            }
        }
    }

    async fn serve_sync(&self, socket: &StepSocket) -> Result<(), SentinelError> {
        let has_sync = self.file.borrow().has_sync();
        let requested = self.requested_syncs.get();

        // Arm first, so that the next sync covers the changes that miss this commit.
        if has_sync {
            self.arm(socket).await?;
        }

        self.write_back_mappings(socket).await?;
        self.node.commit().await?;

        self.finished_syncs.set(requested);
        self.node.wake_host_tasks();
        if has_sync {
            self.file.borrow_mut().finish_sync();
        }
        Ok(())
    }

    /// Writes back dirty mapped pages. The kernel does that too, but it does not wait for them.
    async fn write_back_mappings(&self, socket: &StepSocket) -> Result<(), SentinelError> {
        if self.node.is_frozen() {
            return Ok(());
        }

        for (file, formal) in self.node.cache.mapped_files() {
            self.syncing.set(Some(file));
            let synced = self.step_until(socket, Step::Sync(file.0, formal as u32), Mono::NEVER).await;
            self.syncing.set(None);

            match synced {
                // The helper cannot open a file that has a lease. Eviction always works, but it empties the cache.
                Err(SentinelError::Io(_)) => self.node.cache.drop_pages(file).await?,
                synced => synced?,
            }
        }

        Ok(())
    }

    /// Makes the sentinel's inode dirty. See [`helper`].
    async fn arm(&self, socket: &StepSocket) -> Result<(), SentinelError> {
        let uses_lower_page = *MAY_INVALIDATE_BEFORE_EXTENDING;
        self.step(socket, if uses_lower_page { Step::StartLowerWrite } else { Step::StartWrite }).await?;
        self.await_request(SentinelFile::has_write).await?;

        if uses_lower_page {
            self.lock_lower_page(socket).await?;
            self.file.borrow_mut().finish_lower_read();
        }

        self.step(socket, Step::LockPage).await?;
        self.await_request(SentinelFile::has_read).await?;
        self.file.borrow_mut().finish_write();

        if uses_lower_page {
            self.lock_lower_page(socket).await?;
            match self.step(socket, Step::CheckExtended).await {
                Err(SentinelError::Io(e)) if e.kind() == io::ErrorKind::WouldBlock => {
                    self.file.borrow_mut().finish_read();
                }
                checked => checked?,
            }
        }

        self.step(socket, Step::Shrink).await?;
        self.file.borrow_mut().cancel_arming();
        self.step(socket, Step::FinishWrite).await
    }

    /// Readahead does nothing while the page is cached, so this also waits until the writer has dropped it.
    async fn lock_lower_page(&self, socket: &StepSocket) -> Result<(), SentinelError> {
        let deadline = clock::now() + STEP_TIMEOUT;
        let is_locked = || self.file.borrow().has_lower_read();
        self.file.borrow_mut().expect_lower_read();

        while clock::now() < deadline {
            self.step(socket, Step::LockLowerPage).await?;
            if self.wait(clock::now() + LOCK_RETRY_DELAY, is_locked).await? {
                return Ok(());
            }
        }

        Err(SentinelError::Timeout)
    }

    /// Closes the sentinel. Unless all changes are durable, first records an error that syncfs(2) returns.
    async fn close(&self, socket: &StepSocket, is_durable: bool) {
        let deadline = clock::now() + STEP_TIMEOUT;
        self.file.borrow_mut().cancel_arming();

        if !is_durable && self.send(socket, Step::Fail).is_ok() {
            let has_result = || self.step_result.borrow().is_some();
            self.node.wait_for_host(deadline, || self.file.borrow().has_failed_write() || has_result()).await;
        }

        self.file.borrow_mut().retire();
        if is_durable {
            // After a failure, the helper closes the sentinel when it sees the end of the socket.
            let _ = self.step_until(socket, Step::Close, deadline).await;
        }
    }

    fn send(&self, socket: &StepSocket, step: Step) -> io::Result<()> {
        self.step_result.take();
        socket.send(step)
    }

    async fn step(&self, socket: &StepSocket, step: Step) -> Result<(), SentinelError> {
        self.step_until(socket, step, clock::now() + STEP_TIMEOUT).await
    }

    async fn step_until(&self, socket: &StepSocket, step: Step, deadline: Mono) -> Result<(), SentinelError> {
        self.send(socket, step)?;
        self.wait(deadline, || self.step_result.borrow().is_some()).await?;

        Ok(self.step_result.take().ok_or(SentinelError::Timeout)??)
    }

    async fn await_request(&self, has_arrived: fn(&SentinelFile) -> bool) -> Result<(), SentinelError> {
        let has_arrived = self.wait(clock::now() + STEP_TIMEOUT, || has_arrived(&self.file.borrow())).await?;
        has_arrived.then_some(()).ok_or(SentinelError::Timeout)
    }

    /// Waits for a condition until `deadline`, and returns whether it holds. Fails if the mount ends.
    async fn wait(&self, deadline: Mono, holds: impl Fn() -> bool) -> Result<bool, NodeError> {
        let holds = self.node.wait_for_host(deadline, || self.node.check_mounted().is_err() || holds()).await;
        self.node.check_mounted().map(|()| holds)
    }
}
