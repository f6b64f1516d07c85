//! Sets the kernel's requests aside while a mount is paused.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::Mono;
use gfs2_core::node::{FileId, NodeError};
use linux::fuse::Reply;
use linux::fuse::wire::{Operation, Range, Request};
use reactor::clock;

use crate::dispatch::{Dispatcher, send_status};
use crate::sync_sentinel::SyncSentinel;
use crate::syscall_inspect;

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Which requests are parked. Each stage includes the earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    #[default]
    Serving,
    /// Reads and writes, which would refill the page cache. A truncate is still served, because it blocks the file's writeback.
    Data,
    /// All requests that a process waits for, except those of the helper and those that finish an append.
    Calls,
    /// Also writeback, and the kernel's releases of files.
    Releases,
    /// Also the requests of the helper.
    All,
}

/// The requests that a paused mount has read but not served, in the kernel's encoding.
#[derive(Default)]
pub struct Parking {
    stage: Cell<Stage>,
    /// Counts the ends of pauses.
    round: Cell<u64>,
    since: Cell<Mono>,
    requests: RefCell<Vec<(u64, Vec<u8>)>>,
    /// The lock requests in flight that may wait indefinitely, and that no signal has interrupted.
    lock_waits: RefCell<BTreeMap<u64, Vec<u8>>>,
}

impl Parking {
    pub fn set_stage(&self, stage: Stage) {
        if self.stage.replace(stage) == Stage::Serving {
            self.since.set(clock::now());
        }
    }

    /// When the pause began.
    pub fn since(&self) -> Mono {
        self.since.get()
    }

    pub fn take_requests(&self) -> Vec<Vec<u8>> {
        self.requests.take().into_iter().map(|(_, bytes)| bytes).collect()
    }

    /// Continues the pause of an earlier daemon.
    pub fn inherit(&self, since: Mono, requests: Vec<Vec<u8>>) {
        self.stage.set(Stage::All);
        self.since.set(since);
        self.requests.replace(requests.into_iter().map(|bytes| (0, bytes)).collect());
    }

    fn has(&self, unique: u64) -> bool {
        self.requests.borrow().iter().any(|(parked, _)| *parked == unique)
    }
}

impl Dispatcher {
    /// Sees each request first. Returns whether it has been parked. `encode` returns the request as the kernel has sent it.
    pub fn park(self: &Rc<Self>, request: &Request<'_>, encode: &dyn Fn() -> Vec<u8>) -> bool {
        if self.parking.stage.get() != Stage::Serving && self.must_park(request) {
            self.parking.requests.borrow_mut().push((request.unique, encode()));
            self.record_locked_pages(request);
            return true;
        }

        match request.operation {
            Operation::Setlk { wait: true, .. } => {
                self.parking.lock_waits.borrow_mut().insert(request.unique, encode());
            }
            Operation::Interrupt { unique } => _ = self.parking.lock_waits.borrow_mut().remove(&unique),
            _ => {}
        }

        false
    }

    fn must_park(&self, request: &Request<'_>) -> bool {
        let first_stage = match request.operation {
            Operation::Interrupt { unique } => return self.parking.has(unique),
            _ if SyncSentinel::owns(request.node) => Stage::All,
            Operation::Forget { .. }
            | Operation::BatchForget(_)
            | Operation::Release { .. }
            | Operation::Releasedir { .. } => Stage::Releases,
            Operation::Write(range) if range.io_flags & Range::MAPPED != 0 => Stage::Releases,
            _ if self.host.is_helper_thread(request.pid) => Stage::All,
            Operation::Write(_) if self.continues_append(request) => Stage::Releases,
            Operation::Read(_) | Operation::Write(_) => Stage::Data,
            _ => Stage::Calls,
        };

        self.parking.stage.get() >= first_stage
    }

    /// Whether a write belongs to a system call that has already appended a part of its data.
    fn continues_append(&self, request: &Request<'_>) -> bool {
        let open_call = self.node.cache.open_write_call(self.attr_converter.file(request.node));
        open_call.is_some_and(|call| {
            call.thread == request.pid && syscall_inspect::write_call(call.thread) == Some(call)
        })
    }

    /// Lets page invalidations skip the pages that the kernel has locked for a parked request.
    fn record_locked_pages(self: &Rc<Self>, request: &Request<'_>) {
        let (Operation::Read(range) | Operation::Write(range)) = request.operation else { return };
        if range.io_flags & (Range::DIRECT | Range::MAPPED) != 0 || SyncSentinel::owns(request.node) {
            return;
        }

        let this = Rc::clone(self);
        let file = self.attr_converter.file(request.node);
        let round = self.parking.round.get();
        self.node.spawn(async move {
            let bytes = range.offset..range.offset.saturating_add(range.len.into());
            let unparked = this.node.wait_for_host(Mono::NEVER, || this.parking.round.get() != round);
            this.node.cache.with_locked_pages(file, bytes, unparked).await;
        });
    }

    /// Serves a lock request that may wait. A pause interrupts the wait, and parks the request.
    pub async fn serve_lock_wait(
        &self,
        (file, unique): (FileId, u64),
        lock: impl AsyncFn() -> Result<(), NodeError>,
        reply: Reply,
    ) {
        loop {
            let locked = self.node.file_locks.with_interrupts(file, Some(unique), lock()).await;
            let lock_waits = &mut *self.parking.lock_waits.borrow_mut();
            let is_paused = locked == Err(NodeError::Interrupted);
            let Some(bytes) = lock_waits.remove(&unique).filter(|_| is_paused) else {
                return send_status(reply, locked);
            };

            if self.parking.stage.get() >= Stage::Calls {
                self.parking.requests.borrow_mut().push((unique, bytes));
                return reply.abandon();
            }

            // The pause has already ended.
            lock_waits.insert(unique, bytes);
        }
    }

    /// Makes all changes through mappings, empties the kernel's caches, and returns when no request is in flight. Fails if the pause
    /// ends first.
    pub async fn pause(&self) -> Result<(), NodeError> {
        let round = self.parking.round.get();
        let check_current =
            || if self.parking.round.get() == round { Ok(()) } else { Err(NodeError::Interrupted) };

        self.parking.set_stage(Stage::Data);
        self.node.cache.drop_mapped_pages().await?;

        check_current()?;
        self.parking.set_stage(Stage::Calls);
        for unique in self.parking.lock_waits.borrow().keys() {
            self.node.file_locks.interrupt(*unique);
        }
        self.drain(|| check_current().is_err()).await?;

        check_current()?;
        self.node.release_kernel_caches().await?;

        check_current()?;
        self.sentinel.pause().await;
        self.drain(|| check_current().is_err()).await?;

        check_current()?;
        self.node.commit().await
    }

    /// Waits until no request is in flight and no guard is changing, or until `is_cancelled`.
    pub async fn drain(&self, is_cancelled: impl Fn() -> bool) -> Result<(), NodeError> {
        while (self.host.requests.count() > 0 || self.node.directory_locks.has_changing_guard())
            && !is_cancelled()
        {
            self.node.sleep(POLL_INTERVAL).await?;
        }

        Ok(())
    }

    /// Ends a pause, and returns the requests to serve now.
    pub fn unpark(&self) -> Vec<Vec<u8>> {
        if self.parking.stage.replace(Stage::Serving) != Stage::Serving {
            // The buffers of the parked reads have been pinned for all that time.
            self.host.writeback.borrow_mut().record_stall(self.parking.since()..clock::now());
        }

        self.parking.round.set(self.parking.round.get() + 1);
        self.sentinel.unpause();
        self.node.wake_host_tasks();
        self.parking.take_requests()
    }
}
