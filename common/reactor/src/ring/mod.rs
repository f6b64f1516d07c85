//! The io_uring wrapper: submits operations, waits, and delivers completions.

pub(crate) mod file_io;
mod slot;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use block::{ChannelContext, CompletionQueue, NotifyReceiver, Pool, RxBatch, TxBatch};
use file_io::FileOp;
use io_uring::{IoUring, cqueue, opcode, squeue, types};
use slab::Slab;
use slot::Slot;

use crate::clock;
use crate::file_table::FileTable;
use crate::handle::Handle;
use crate::mailbox::{Mailbox, WakeFd};
use crate::memory::BufferSweep;
use crate::message::{Message, SocketAddress, vector};
use crate::offload::OffloadResult;
use crate::open_file::job::FileJob;
use crate::open_file::workers;
use crate::open_file::writer::WriterThread;
use crate::zero_copy::PipePool;

/// The longest time that a thread spins for work before it sleeps, in nanoseconds.
pub const SPIN_NS_MAX: u64 = 50_000;

const SQ_ENTRIES: u32 = 1024;
const CQ_ENTRIES: u32 = 8192;
/// The maximum number of message headers kept for reuse.
const SPARE_MESSAGES_MAX: usize = 1024;
/// A writer thread that is blocked for this long is abandoned and replaced.
const WRITER_STALL_TIMEOUT: Duration = Duration::from_millis(100);
/// The number of completion queue polls per clock read while spinning.
const POLLS_PER_CLOCK_READ: u32 = 32;
/// If idle periods appear slightly too long for spinning, the thread still spins once in this many waits. The periods may be shorter
/// than they appear, because a measurement includes the wakeup latency if the thread slept.
const SPIN_RETRY_PERIOD: u32 = 16;

/// A completed socket operation, or a wakeup for messages.
#[derive(Debug)]
pub enum Event {
    /// A listening socket accepted a connection, or failed to.
    Accepted {
        /// The operation's token.
        token: u64,
        /// The new socket.
        result: io::Result<OwnedFd>,
    },
    /// A receive completed. 0 bytes means the end of the stream.
    Received {
        /// The operation's token.
        token: u64,
        /// The buffers that were passed in.
        batch: RxBatch,
        /// The total number of bytes received into them.
        result: io::Result<usize>,
    },
    /// A send completed, possibly only in part. A zero-copy send may complete with 0 bytes.
    Sent {
        /// The operation's token.
        token: u64,
        /// The batch that was passed in.
        batch: TxBatch,
        /// Bytes sent.
        result: io::Result<usize>,
    },
    /// A connection attempt completed.
    Connected {
        /// The operation's token.
        token: u64,
        /// The result of the attempt.
        result: io::Result<()>,
    },
    /// A file is readable or has an error. The next read shows which.
    Ready {
        /// The operation's token.
        token: u64,
    },
    /// Messages may be waiting in a mailbox.
    Woken,
}

impl Event {
    /// Returns the operation's token, or `None` for [`Event::Woken`].
    pub fn token(&self) -> Option<u64> {
        match self {
            Event::Accepted { token, .. }
            | Event::Received { token, .. }
            | Event::Sent { token, .. }
            | Event::Connected { token, .. }
            | Event::Ready { token } => Some(*token),
            Event::Woken => None,
        }
    }
}

/// One thread's io_uring. It is not `Send`, so only the thread that creates it can use it.
pub struct Ring {
    ring: Rc<RefCell<IoUring>>,
    slots: RefCell<Slab<Slot>>,
    overflow: RefCell<VecDeque<squeue::Entry>>,
    events: RefCell<VecDeque<Event>>,
    context: ChannelContext,
    files: Rc<FileTable>,
    wake: Arc<WakeFd>,
    // Boxed, because the kernel keeps a header's address while its slot may move in the table.
    #[allow(clippy::vec_box)]
    spare_messages: RefCell<Vec<Box<Message>>>,
    average_idle_ns: Cell<u64>,
    wait_count: Cell<u32>,
    may_spin: Cell<bool>,
    offloaded: RefCell<Option<Mailbox<OffloadResult>>>,
    parked: RefCell<Slab<block::Request>>,
    /// The plain writes of this loop iteration.
    queued_writes: RefCell<VecDeque<FileJob>>,
    /// Whether a send is queued but not yet submitted to the kernel.
    has_unsubmitted_send: Cell<bool>,
    writer: RefCell<Option<WriterThread>>,
    /// The time at which the writer thread was first found blocked.
    writer_blocked_since: Cell<Option<Mono>>,
    writer_results: RefCell<Vec<OffloadResult>>,
    pub(crate) pipes: Rc<PipePool>,
    /// The total idle time in nanoseconds.
    total_idle_ns: Cell<u64>,
    buffer_sweep: BufferSweep,
}

impl Ring {
    /// Creates a ring for the calling thread. Fails if the kernel lacks or forbids io_uring.
    pub fn new() -> io::Result<Rc<Ring>> {
        let ring = build()?;
        crate::kernel_support::check(&ring)?;

        let ring = Rc::new(RefCell::new(ring));

        let files = Rc::new(FileTable::new(&ring));
        let wake = Arc::new(WakeFd::new()?);
        let waker = Arc::clone(&wake);

        let context = ChannelContext {
            completions: CompletionQueue::default(),
            pool: Pool::default(),
            notifications: NotifyReceiver::new(move || waker.notify()),
            host: None,
        };

        let this = Rc::new(Ring {
            ring,
            slots: RefCell::default(),
            overflow: RefCell::default(),
            events: RefCell::default(),
            context,
            files,
            wake,
            spare_messages: RefCell::default(),
            average_idle_ns: Cell::new(u64::MAX),
            wait_count: Cell::default(),
            may_spin: Cell::new(true),
            offloaded: RefCell::default(),
            parked: RefCell::default(),
            queued_writes: RefCell::default(),
            has_unsubmitted_send: Cell::default(),
            writer: RefCell::default(),
            writer_blocked_since: Cell::default(),
            writer_results: RefCell::default(),
            pipes: Rc::default(),
            total_idle_ns: Cell::default(),
            buffer_sweep: BufferSweep::new(),
        });

        *this.offloaded.borrow_mut() = Some(Mailbox::new(&this, base::limits::MAILBOX_MAX));
        this.arm_wake();
        Ok(this)
    }

    /// Returns the context for opening block channels on this thread.
    pub fn channel_context(self: &Rc<Self>) -> ChannelContext {
        let host: Rc<dyn std::any::Any> = Rc::clone(self) as _;
        ChannelContext { host: Some(host), ..self.context.clone() }
    }

    /// Returns the thread's buffer pool.
    pub fn pool(&self) -> &Pool {
        &self.context.pool
    }

    /// Returns the queue of completed block requests.
    pub fn completions(&self) -> &CompletionQueue {
        &self.context.completions
    }

    /// Runs the handlers of completed block requests and returns their number. In each loop iteration, an engine calls this until no
    /// work is left, because plain writes are batched and run only when no other completion is pending.
    pub fn complete(&self) -> usize {
        let n = self.context.completions.run();
        if n > 0 || self.queued_writes.borrow().is_empty() {
            return n;
        }

        self.dispatch_queued_writes();
        self.context.completions.run()
    }

    /// Declares that this thread will not run its loop until it submits its next request. Other threads then do not wait for this
    /// thread's channels to handle notifications.
    pub(crate) fn pause_notifications(&self) {
        self.context.notifications.pause();
    }

    /// Sets whether the thread may spin before it sleeps. By default, it may.
    pub fn set_busy_polling(&self, spins: bool) {
        self.may_spin.set(spins);
    }

    /// Returns the total time that the thread has waited for work, spinning or asleep.
    pub fn total_idle_time(&self) -> Duration {
        Duration::from_nanos(self.total_idle_ns.get())
    }

    /// Accepts the next connection on a listening socket.
    pub fn accept(&self, handle: &Rc<Handle>, token: u64) {
        let (fd, flags) = target(handle);
        let entry = opcode::Accept::new(fd, std::ptr::null_mut(), std::ptr::null_mut())
            .flags(libc::SOCK_CLOEXEC)
            .build()
            .flags(flags);

        self.push(entry, Slot::Accept { token, handle: Rc::clone(handle) });
    }

    /// Connects a socket to `address`.
    pub fn connect(&self, handle: &Rc<Handle>, token: u64, address: std::net::SocketAddr) {
        let address = Box::new(SocketAddress::new(address));
        let (fd, flags) = target(handle);
        let entry = opcode::Connect::new(fd, address.as_ptr(), address.len()).build().flags(flags);
        self.push(entry, Slot::Connect { token, _address: address, handle: Rc::clone(handle) });
    }

    /// Reports [`Event::Ready`] once when `handle` becomes readable. This is for files that are then read with plain non-blocking
    /// calls (O_NONBLOCK).
    pub fn ready(&self, handle: &Rc<Handle>, token: u64) {
        let (fd, flags) = target(handle);
        let entry = opcode::PollAdd::new(fd, libc::POLLIN as u32).build().flags(flags);
        self.push(entry, Slot::Poll { token, handle: Rc::clone(handle) });
    }

    /// Cancels all operations on a file as soon as the kernel can. Each completes with an error or with its partial result.
    pub fn cancel(&self, handle: &Rc<Handle>) {
        self.cancel_matching(|slot| slot.uses(handle));
    }

    /// Cancels operations one by one, because Linux 5.15 cannot select them by file. A key that is reused cannot be hit, because
    /// the kernel sees the cancellation before the key's next operation.
    fn cancel_matching(&self, matches: impl Fn(&Slot) -> bool) {
        let keys =
            Vec::from_iter(self.slots.borrow().iter().filter(|(_, slot)| matches(slot)).map(|(key, _)| key));

        for key in keys {
            self.push(opcode::AsyncCancel::new(key as u64).build(), Slot::Cancel);
        }
    }

    /// Receives the available data into the buffers of `batch`, in order. The buffers must not be empty, or the result looks like
    /// the end of the stream.
    pub fn receive(&self, handle: &Rc<Handle>, token: u64, mut batch: RxBatch) {
        let (fd, flags) = target(handle);
        let Some(direct) = &mut batch.direct else {
            let at = batch.staging.as_mut_ptr();
            let len = batch.staging.len() as u32;
            let entry = opcode::Recv::new(fd, at, len).build().flags(flags);
            self.push(entry, Slot::Receive { token, batch, message: None, handle: Rc::clone(handle) });
            return;
        };

        let mut message = self.message();
        message.vectors.extend([vector(direct), vector(&batch.staging)]);
        message.link_iovecs();

        let header: *mut libc::msghdr = &raw mut message.header;
        let entry = opcode::RecvMsg::new(fd, header).build().flags(flags);
        self.push(entry, Slot::Receive { token, batch, message: Some(message), handle: Rc::clone(handle) });
    }

    /// Sends `batch` in one message.
    pub fn send(&self, handle: &Rc<Handle>, token: u64, batch: TxBatch) {
        if !batch.loans.is_empty() {
            return self.send_zero_copy(handle, token, batch);
        }

        let mut message = self.message();
        message.vectors.extend(batch.segments.iter().map(|&segment| vector(batch.bytes(segment))));
        message.link_iovecs();

        let header: *const libc::msghdr = &raw const message.header;
        let (fd, flags) = target(handle);
        let entry = opcode::SendMsg::new(fd, header).flags(libc::MSG_NOSIGNAL as u32).build().flags(flags);
        self.push(entry, Slot::Send { token, batch, message, handle: Rc::clone(handle) });
        self.has_unsubmitted_send.set(true);
    }

    /// Sends a zero-copy batch with plain system calls, because io_uring would pass each splice to a kernel thread.
    fn send_zero_copy(&self, handle: &Rc<Handle>, token: u64, batch: TxBatch) {
        match self.send_now(handle, &batch) {
            Ok(0) => {
                let (fd, flags) = target(handle);
                let entry = opcode::PollAdd::new(fd, libc::POLLOUT as u32).build().flags(flags);
                self.push(entry, Slot::Writable { token, batch, handle: Rc::clone(handle) });
            }
            result => self.events.borrow_mut().push_back(Event::Sent { token, batch, result }),
        }
    }

    /// Sends synchronously, while the data is still in the CPU cache. Sends only as much as fits in the socket's buffer, possibly
    /// nothing.
    pub fn send_now(&self, handle: &Handle, batch: &TxBatch) -> io::Result<usize> {
        let mut message = self.message();
        let sent = crate::send::send_nonblocking(handle, batch, &mut message);
        self.recycle(Some(message));
        sent
    }

    /// Returns `len` zeroes for a zero-copy send, or `None` if that is not worthwhile.
    pub fn zero_copy_zeroes(&self, len: usize) -> Option<block::PageLoan> {
        self.pipes.zero_copy_zeroes(len)
    }

    fn submit_file(&self, op: Box<FileOp>) {
        let entry = file_io::entry(&op);
        self.push(entry, Slot::File(op));
    }

    /// Parks a request that another thread executes. An [`OffloadResult`] with the returned key completes it.
    pub(crate) fn park(&self, request: block::Request) -> u64 {
        self.parked.borrow_mut().insert(request) as u64
    }

    /// Returns the sender through which other threads deliver an [`OffloadResult`].
    pub(crate) fn offloaded(&self) -> Option<crate::MailboxSender<OffloadResult>> {
        self.offloaded.borrow().as_ref().map(Mailbox::sender)
    }

    pub(crate) fn complete_parked(&self, done: OffloadResult) {
        let parked = self.parked.borrow_mut().try_remove(done.key as usize);
        let Some(mut request) = parked else { return };
        request.extents = done.extents;
        request.bufs.extend(done.bufs.into_iter().map(|b| b.attach(&self.context.pool)));
        self.context.completions.push(request, done.result);
    }

    /// Defers a plain write to the end of the loop iteration.
    pub(crate) fn queue(&self, job: FileJob) {
        self.queued_writes.borrow_mut().push_back(job);
    }

    /// Runs the queued writes on the writer thread, or on the workers if the writer is blocked or unavailable.
    fn dispatch_queued_writes(&self) {
        if self.has_unsubmitted_send.get() {
            // Submit sends first, so that the peer can work while this thread writes. Any error recurs in the next iteration.
            let _ = self.enter();
        }

        let mut queued_writes = self.queued_writes.take();
        let mut writer_results = self.writer_results.take();

        for _ in 0..queued_writes.len() {
            match queued_writes.pop_front() {
                Some(job) if job.file.is_memory() => self.complete_parked(job.run()),
                job => queued_writes.extend(job),
            }
        }

        if !queued_writes.is_empty()
            && self.ensure_idle_writer()
            && let Some(writer) = self.writer.borrow().as_ref()
        {
            writer.run(&mut queued_writes, &mut writer_results);
            for done in writer_results.drain(..) {
                self.complete_parked(done);
            }
        }

        for job in queued_writes.drain(..) {
            workers::submit_job(job, self.offloaded());
        }

        self.queued_writes.replace(queued_writes);
        self.writer_results.replace(writer_results);
    }

    /// Whether a writer thread is idle. Starts a new one if necessary.
    fn ensure_idle_writer(&self) -> bool {
        let is_idle = self.writer.borrow().as_ref().map(WriterThread::is_idle);
        if is_idle == Some(true) {
            self.writer_blocked_since.set(None);
            return true;
        }

        let now = clock::now();
        if is_idle.is_some()
            && now.since(self.writer_blocked_since.get().unwrap_or(now)) < WRITER_STALL_TIMEOUT
        {
            self.writer_blocked_since.set(self.writer_blocked_since.get().or(Some(now)));
            return false;
        }

        self.writer_blocked_since.set(None);

        // If the thread cannot be started, there is no writer.
        let writer = WriterThread::start(self.offloaded()).ok();
        let started = writer.is_some();
        self.writer.replace(writer);
        started
    }

    /// Whether [`Ring::next_event`] has an event to return.
    pub fn has_events(&self) -> bool {
        !self.events.borrow().is_empty()
    }

    /// Takes the next event.
    pub fn next_event(&self) -> Option<Event> {
        self.events.borrow_mut().pop_front()
    }

    /// Submits queued operations, waits for a completion or until `until`, and reaps the completions. Does not wait if completed
    /// block requests or events are already pending.
    pub fn submit_and_wait(&self, until: Mono) -> io::Result<()> {
        if !self.queued_writes.borrow().is_empty() {
            self.dispatch_queued_writes();
        }

        let busy = !self.context.completions.is_empty() || !self.events.borrow().is_empty();
        self.flush_overflow();
        self.submit(0, None)?;

        if self.reap() > 0 || busy {
            return Ok(());
        }
        if until == Mono::ZERO {
            return Ok(());
        }

        self.wait(until)?;
        self.reap();
        Ok(())
    }

    fn wait(&self, until: Mono) -> io::Result<()> {
        let began = clock::now();
        self.buffer_sweep.poll(self.pool(), began);
        self.wait_count.set(self.wait_count.get().wrapping_add(1));

        let retries_spin = self.average_idle_ns.get() < SPIN_NS_MAX * 3
            && self.wait_count.get().is_multiple_of(SPIN_RETRY_PERIOD);
        if self.may_spin.get()
            && (self.average_idle_ns.get() < SPIN_NS_MAX || retries_spin)
            && self.spin(began)?
        {
            self.average_idle_ns.set(self.average_idle_ns.get().min(SPIN_NS_MAX - 1));
            self.record_idle_period(clock::now().since(began));
            return Ok(());
        }

        let timeout = self.buffer_sweep.limit_sleep(self.pool(), until).since(clock::now());
        if !timeout.is_zero() {
            self.submit(1, Some(timeout))?;
        }

        self.record_idle_period(clock::now().since(began));
        Ok(())
    }

    /// Updates the moving average of idle periods. Spinning pays off only if they are short.
    fn record_idle_period(&self, idle: Duration) {
        let idle = u64::try_from(idle.as_nanos()).unwrap_or(u64::MAX);
        self.total_idle_ns.set(self.total_idle_ns.get().saturating_add(idle));

        let idle = idle.min(SPIN_NS_MAX * 8);
        let old = self.average_idle_ns.get().min(SPIN_NS_MAX * 8);
        self.average_idle_ns.set((old * 7 + idle) / 8);
    }

    fn spin(&self, began: Mono) -> io::Result<bool> {
        loop {
            for _ in 0..POLLS_PER_CLOCK_READ {
                let mut ring = self.ring.borrow_mut();
                if !ring.completion().is_empty() || ring.submission().taskrun() {
                    drop(ring);
                    self.submit(0, None)?;
                    return Ok(true);
                }

                std::hint::spin_loop();
            }

            if self.wake.is_pending() {
                return Ok(false);
            }
            if clock::now().since(began) > Duration::from_nanos(SPIN_NS_MAX) {
                return Ok(false);
            }
        }
    }

    /// Enters the kernel: submits, runs pending task work, and waits up to `timeout` for `want` completions.
    fn submit(&self, want: usize, timeout: Option<Duration>) -> io::Result<()> {
        let ring = self.ring.borrow();
        let submitter = ring.submitter();
        let result = match timeout {
            Some(t) => {
                let spec = types::Timespec::new().sec(t.as_secs()).nsec(t.subsec_nanos());
                submitter.submit_with_args(want, &types::SubmitArgs::new().timespec(&spec))
            }
            None => {
                drop(ring);
                return self.enter();
            }
        };

        ignore_transient_errors(result)
    }

    /// Submits without waiting. Skips the system call if there is nothing to submit and no task work to run.
    fn enter(&self) -> io::Result<()> {
        self.has_unsubmitted_send.set(false);
        let mut ring = self.ring.borrow_mut();
        let (queued, taskrun) = {
            let submission = ring.submission();
            (submission.len(), submission.taskrun())
        };
        if queued == 0 && !taskrun {
            return Ok(());
        }

        const GETEVENTS: u32 = 1;

        // SAFETY: no argument struct is passed (null, with size 0 from the `()` type), `queued` entries were written through the
        // safe queue, and a slot owns each entry's buffers until its completion is reaped.
        ignore_transient_errors(unsafe { ring.submitter().enter::<()>(queued as u32, 0, GETEVENTS, None) })
    }

    /// Reaps completions and returns their number.
    fn reap(&self) -> usize {
        let mut n = 0;
        loop {
            let Some(entry) = self.ring.borrow_mut().completion().next() else { return n };
            n += 1;
            self.completed(&entry);
        }
    }

    fn completed(&self, entry: &cqueue::Entry) {
        let slot = self.slots.borrow_mut().remove(entry.user_data() as usize);
        let result = entry.result();

        match slot {
            Slot::Accept { token, .. } => {
                // SAFETY: a non-negative result of an accept is a new descriptor that nobody else owns.
                let result = check(result).map(|fd| unsafe { OwnedFd::from_raw_fd(fd) });
                self.events.borrow_mut().push_back(Event::Accepted { token, result });
            }
            Slot::Receive { token, batch, message, .. } => {
                self.recycle(message);
                let result = check(result).map(|n| n as usize);
                self.events.borrow_mut().push_back(Event::Received { token, batch, result });
            }
            Slot::Send { token, batch, message, .. } => {
                self.recycle(Some(message));
                let result = check(result).map(|n| n as usize);
                self.events.borrow_mut().push_back(Event::Sent { token, batch, result });
            }
            Slot::Writable { token, batch, .. } => {
                let result = check(result).and_then(|events| match events as i16 & libc::POLLOUT {
                    // Once the peer has shut down its side, every poll returns regardless of its mask, so retrying would spin.
                    0 => Err(io::ErrorKind::ConnectionAborted.into()),
                    _ => Ok(0),
                });
                self.events.borrow_mut().push_back(Event::Sent { token, batch, result });
            }
            Slot::Connect { token, .. } => {
                let result = check(result).map(drop);
                self.events.borrow_mut().push_back(Event::Connected { token, result });
            }
            Slot::Poll { token, .. } => self.events.borrow_mut().push_back(Event::Ready { token }),
            Slot::File(op) => file_io::completed(self, op, result),
            Slot::Wake { .. } => {
                self.wake.clear();
                self.arm_wake();
                self.take_offloaded();
                self.context.notifications.dispatch();
                self.events.borrow_mut().push_back(Event::Woken);
            }
            Slot::Cancel => {}
        }
    }

    fn take_offloaded(&self) {
        let mailbox = self.offloaded.borrow();
        let Some(mailbox) = mailbox.as_ref() else { return };
        while let Some(done) = mailbox.try_recv() {
            self.complete_parked(done);
        }
    }

    fn arm_wake(&self) {
        let mut buffer = Box::new([0u8; 8]);
        let entry = opcode::Read::new(types::Fd(self.wake.fd.as_raw_fd()), buffer.as_mut_ptr(), 8)
            .offset(u64::MAX)
            .build();

        self.push(entry, Slot::Wake { _counter: buffer });
    }

    /// Queues `entry`, whose memory `slot` owns.
    fn push(&self, entry: squeue::Entry, slot: Slot) {
        let key = self.slots.borrow_mut().insert(slot) as u64;
        let entry = entry.user_data(key);
        let mut overflow = self.overflow.borrow_mut();
        if !overflow.is_empty() {
            overflow.push_back(entry);
            return;
        }

        let mut ring = self.ring.borrow_mut();

        // SAFETY: `slot` owns the entry's buffers, iovecs, header and file. They stay at fixed heap addresses until the
        // completion with this key is reaped.
        if unsafe { ring.submission().push(&entry) }.is_err() {
            overflow.push_back(entry);
        }
    }

    fn flush_overflow(&self) {
        let mut overflow = self.overflow.borrow_mut();
        while let Some(entry) = overflow.front() {
            let mut ring = self.ring.borrow_mut();

            // SAFETY: as in `push`: the slot of this entry is in the table.
            if unsafe { ring.submission().push(entry) }.is_ok() {
                overflow.pop_front();
                continue;
            }

            if ring.submit().is_err() {
                return;
            }
        }
    }

    fn message(&self) -> Box<Message> {
        self.spare_messages.borrow_mut().pop().unwrap_or_else(Message::new)
    }

    fn recycle(&self, message: Option<Box<Message>>) {
        if let Some(mut m) = message {
            let mut spare = self.spare_messages.borrow_mut();
            if spare.len() < SPARE_MESSAGES_MAX {
                m.vectors.clear();
                spare.push(m);
            }
        }
    }
}

impl Handle {
    /// Registers `fd` with `ring`.
    pub fn new(ring: &Ring, fd: impl Into<Arc<OwnedFd>>) -> Rc<Handle> {
        Handle::register(&ring.files, fd.into())
    }
}

impl<T> Mailbox<T> {
    /// Creates a mailbox for at most `capacity` messages on `ring`. [`crate::Event::Woken`] signals that messages may be waiting.
    pub fn new(ring: &Ring, capacity: usize) -> Self {
        Mailbox::waking(&ring.wake, capacity)
    }
}

impl Drop for Ring {
    /// Cancels all operations and waits for them, so that the kernel cannot write to freed memory.
    fn drop(&mut self) {
        self.cancel_matching(|slot| !matches!(slot, Slot::Cancel));

        let mut last = self.slots.borrow().len();
        let mut waits_without_progress = 0;

        while !self.slots.borrow().is_empty() {
            self.flush_overflow();
            let _ = self.submit(1, Some(Duration::from_millis(100)));
            loop {
                let Some(entry) = self.ring.borrow_mut().completion().next() else { break };
                let slot = self.slots.borrow_mut().remove(entry.user_data() as usize);
                if let Slot::File(op) = slot {
                    op.request.abandon();
                }
            }

            let remaining = self.slots.borrow().len();
            waits_without_progress = if remaining == last { waits_without_progress + 1 } else { 0 };
            last = remaining;

            if waits_without_progress > 50 {
                // Leak the memory of operations that the kernel neither finishes nor cancels.
                for slot in self.slots.borrow_mut().drain() {
                    let _ = std::mem::ManuallyDrop::new(slot);
                }
                return;
            }
        }

        for request in self.parked.borrow_mut().drain() {
            request.abandon();
        }

        // The kernel tears down a closed ring asynchronously, and would keep registered files open until then.
        let _ = self.ring.borrow().submitter().unregister_files();
    }
}

/// Returns how an operation refers to its file: by its slot in the ring's file table, or by its descriptor.
fn target(handle: &Handle) -> (types::Fd, squeue::Flags) {
    match handle.slot() {
        Some(slot) => (types::Fd(slot as RawFd), squeue::Flags::FIXED_FILE),
        None => (types::Fd(handle.raw()), squeue::Flags::empty()),
    }
}

fn build() -> io::Result<IoUring> {
    let best = IoUring::builder()
        .setup_cqsize(CQ_ENTRIES)
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_taskrun_flag()
        .build(SQ_ENTRIES);
    // Kernels before 6.1 support neither a single issuer nor deferred task work.
    best.or_else(|_| {
        IoUring::builder()
            .setup_cqsize(CQ_ENTRIES)
            .setup_coop_taskrun()
            .setup_taskrun_flag()
            .build(SQ_ENTRIES)
    })
    .or_else(|_| IoUring::builder().setup_cqsize(CQ_ENTRIES).build(SQ_ENTRIES))
}

fn check(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(result) }
}

/// Ignores an interrupted wait, a timeout and a busy completion queue. The caller checks for completions in any case.
fn ignore_transient_errors(result: io::Result<usize>) -> io::Result<()> {
    match result {
        Ok(_) => Ok(()),
        Err(e)
            if matches!(e.raw_os_error(), Some(libc::EINTR | libc::ETIME | libc::EBUSY | libc::EAGAIN)) =>
        {
            Ok(())
        }
        Err(e) => Err(e),
    }
}
