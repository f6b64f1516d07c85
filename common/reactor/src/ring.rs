//! The ring: submission, waiting, and handing out what completed.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use block::{Calls, ChannelContext, CompletionQueue, LooseBuf, Pool, RxBatch, TxBatch};
use io_uring::{IoUring, cqueue, opcode, squeue, types};
use slab::Slab;

use crate::clock;
use crate::file::job::FileJob;
use crate::file::writer::Writer;
use crate::file::{channel, workers};
use crate::handle::Handle;
use crate::loan::Pipes;
use crate::mailbox::{Mailbox, Wake};
use crate::slot::{FileOp, Message, Slot, SocketAddress, vector};

/// Longest time that a thread spins for work before it sleeps, nanoseconds.
pub const SPIN_NS_MAX: u64 = 50_000;

const SUBMISSIONS: u32 = 1024;
const COMPLETIONS: u32 = 8192;
/// Message headers kept for reuse.
const SPARE_MESSAGES_MAX: usize = 1024;
/// A writer thread that hangs for so long is given up, and a new one taken.
const WRITER_MAX: Duration = Duration::from_millis(100);
/// Looks at the completion queue between two looks at the clock while spinning.
const SPIN_LOOKS: u32 = 32;
/// A gap that ends asleep has the time of waking up in it. So where gaps are a little too long for spinning, one in so many is tried.
const TRY_EVERY: u32 = 16;

/// Something that happened on a socket or in the mail.
#[derive(Debug)]
pub enum Event {
    /// A listening socket took a connection, or failed to.
    Accepted {
        /// As given with the operation.
        token: u64,
        /// The new socket.
        result: io::Result<OwnedFd>,
    },
    /// A receive ended; 0 bytes are the end of the stream.
    Received {
        /// As given with the operation.
        token: u64,
        /// The room, as given.
        batch: RxBatch,
        /// Bytes received over all of it.
        result: io::Result<usize>,
    },
    /// A send ended, perhaps before its last byte; one with loans perhaps before its first.
    Sent {
        /// As given with the operation.
        token: u64,
        /// What was to be sent, as given.
        batch: TxBatch,
        /// Bytes sent.
        result: io::Result<usize>,
    },
    /// A socket is connected, or could not be.
    Connected {
        /// As given with the operation.
        token: u64,
        /// How it went.
        result: io::Result<()>,
    },
    /// A file has something to read, or has failed: the next read says which.
    Ready {
        /// As given with the operation.
        token: u64,
    },
    /// There may be mail.
    Woken,
}

/// The ring's table of registered files.
pub(crate) struct FileTable {
    ring: Rc<RefCell<IoUring>>,
    free: RefCell<Vec<u32>>,
}

impl FileTable {
    pub fn insert(&self, fd: RawFd) -> Option<u32> {
        let slot = self.free.borrow_mut().pop()?;
        match self.ring.borrow().submitter().register_files_update(slot, &[fd]) {
            Ok(_) => Some(slot),
            Err(_) => {
                self.free.borrow_mut().push(slot);
                None
            }
        }
    }

    pub fn remove(&self, slot: u32) {
        if self.ring.borrow().submitter().register_files_update(slot, &[-1]).is_ok() {
            self.free.borrow_mut().push(slot);
        }
    }
}

impl Event {
    /// The token of the operation that it is about; none of [`Event::Woken`].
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

/// Buffers between two threads; one as a rule, which costs no allocation.
pub(crate) type LooseBufs = smallvec::SmallVec<[LooseBuf; 1]>;

/// A parked request's outcome, from another thread: its buffers where they went along, and what [`block::Op::Map`] found.
pub(crate) struct Offloaded {
    pub key: u64,
    pub bufs: LooseBufs,
    pub extents: Vec<block::Extent>,
    pub result: Result<(), block::IoError>,
}

/// One thread's io_uring. It is not `Send`: whoever makes it uses it.
pub struct Ring {
    ring: Rc<RefCell<IoUring>>,
    slots: RefCell<Slab<Slot>>,
    overflow: RefCell<VecDeque<squeue::Entry>>,
    events: RefCell<VecDeque<Event>>,
    context: ChannelContext,
    files: Rc<FileTable>,
    wake: Arc<Wake>,
    // Boxed, since the kernel keeps the address of a header while its slot may move in the table.
    #[allow(clippy::vec_box)]
    spare: RefCell<Vec<Box<Message>>>,
    gap_ns: Cell<u64>,
    waits: Cell<u32>,
    spins: Cell<bool>,
    offloaded: RefCell<Option<Mailbox<Offloaded>>>,
    parked: RefCell<Slab<block::Request>>,
    /// Plain writes of this turn.
    queued: RefCell<VecDeque<FileJob>>,
    /// Something is to be sent that the kernel does not know yet.
    sends: Cell<bool>,
    writer: RefCell<Option<Writer>>,
    /// Since when it hangs.
    missed: Cell<Option<Mono>>,
    returned: RefCell<Vec<Offloaded>>,
    pub(crate) pipes: Rc<Pipes>,
    /// Time that was spent without work, nanoseconds.
    waited_ns: Cell<u64>,
}

impl Ring {
    /// A ring for the calling thread. Fails where the kernel has no io_uring or forbids it.
    pub fn new() -> io::Result<Rc<Ring>> {
        let ring = Rc::new(RefCell::new(build()?));
        let table_size = file_table_size();
        let free = match ring.borrow().submitter().register_files_sparse(table_size) {
            Ok(()) => (0..table_size).rev().collect(),
            Err(_) => Vec::new(),
        };
        let files = Rc::new(FileTable { ring: Rc::clone(&ring), free: RefCell::new(free) });
        let wake = Arc::new(Wake::new()?);
        let called = Arc::clone(&wake);
        let context = ChannelContext {
            completions: CompletionQueue::default(),
            pool: Pool::default(),
            calls: Calls::new(move || called.notify()),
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
            spare: RefCell::default(),
            gap_ns: Cell::new(u64::MAX),
            waits: Cell::default(),
            spins: Cell::new(true),
            offloaded: RefCell::default(),
            parked: RefCell::default(),
            queued: RefCell::default(),
            sends: Cell::default(),
            writer: RefCell::default(),
            missed: Cell::default(),
            returned: RefCell::default(),
            pipes: Rc::default(),
            waited_ns: Cell::default(),
        });
        *this.offloaded.borrow_mut() = Some(Mailbox::new(&this, base::limits::MAILBOX_MAX));
        this.arm_wake();
        Ok(this)
    }

    /// What block channels of this thread are opened with.
    pub fn channel_context(self: &Rc<Self>) -> ChannelContext {
        let host: Rc<dyn std::any::Any> = Rc::clone(self) as _;
        ChannelContext { host: Some(host), ..self.context.clone() }
    }

    /// The thread's buffers.
    pub fn pool(&self) -> &Pool {
        &self.context.pool
    }

    /// Finished block requests.
    pub fn completions(&self) -> &CompletionQueue {
        &self.context.completions
    }

    /// Hands finished block requests back; returns how many there were. An engine calls it in each turn until nothing is left to do:
    /// plain writes are gathered until there is nothing else, and done then.
    pub fn complete(&self) -> usize {
        let n = self.context.completions.run();
        if n > 0 || self.queued.borrow().is_empty() {
            return n;
        }
        self.do_queued();
        self.context.completions.run()
    }

    /// The thread has no turn until it has its next request: nobody is to wait for its channels.
    pub(crate) fn rest(&self) {
        self.context.calls.rest();
    }

    /// Whether the thread may spin before it sleeps (it may by default).
    pub fn set_spins(&self, spins: bool) {
        self.spins.set(spins);
    }

    /// How long the thread has waited for work so far, spinning or asleep.
    pub fn waited(&self) -> Duration {
        Duration::from_nanos(self.waited_ns.get())
    }

    pub(crate) fn file_table(&self) -> &Rc<FileTable> {
        &self.files
    }

    pub(crate) fn wake(&self) -> &Arc<Wake> {
        &self.wake
    }

    /// Takes the next connection of a listening socket.
    pub fn accept(&self, handle: &Rc<Handle>, token: u64) {
        let (fd, flags) = target(handle);
        let entry = opcode::Accept::new(fd, std::ptr::null_mut(), std::ptr::null_mut())
            .flags(libc::SOCK_CLOEXEC)
            .build()
            .flags(flags);
        self.push(entry, Slot::Accept { token, _handle: Rc::clone(handle) });
    }

    /// Connects a socket to `address`.
    pub fn connect(&self, handle: &Rc<Handle>, token: u64, address: std::net::SocketAddr) {
        let address = Box::new(SocketAddress::new(address));
        let (fd, flags) = target(handle);
        let entry = opcode::Connect::new(fd, address.as_ptr(), address.len()).build().flags(flags);
        self.push(entry, Slot::Connect { token, _address: address, _handle: Rc::clone(handle) });
    }

    /// Waits once until `handle` has something to read: [`Event::Ready`]. For files that are then read by plain calls that
    /// do not wait (O_NONBLOCK).
    pub fn ready(&self, handle: &Rc<Handle>, token: u64) {
        let (fd, flags) = target(handle);
        let entry = opcode::PollAdd::new(fd, libc::POLLIN as u32).build().flags(flags);
        self.push(entry, Slot::Poll { token, _handle: Rc::clone(handle) });
    }

    /// Ends all operations on a file, as soon as the kernel can: each completes, with an error or with what it had done.
    pub fn cancel(&self, handle: &Rc<Handle>) {
        let all = match handle.slot() {
            Some(slot) => types::CancelBuilder::fd(types::Fixed(slot)),
            None => types::CancelBuilder::fd(types::Fd(handle.raw())),
        };
        let slot = Slot::Cancel { _handle: Some(Rc::clone(handle)) };
        self.push(opcode::AsyncCancel2::new(all.all()).build(), slot);
    }

    /// Receives what there is into the room of `batch`, in order. No room at all is a caller's mistake that reads as the end of the
    /// stream.
    pub fn receive(&self, handle: &Rc<Handle>, token: u64, mut batch: RxBatch) {
        let (fd, flags) = target(handle);
        let Some(direct) = &mut batch.direct else {
            let (at, len) = (batch.staging.as_mut_ptr(), batch.staging.len() as u32);
            let entry = opcode::Recv::new(fd, at, len).build().flags(flags);
            self.push(entry, Slot::Receive { token, batch, message: None, _handle: Rc::clone(handle) });
            return;
        };
        let mut message = self.message();
        message.vectors.extend([vector(direct), vector(&batch.staging)]);
        message.seal();
        let header: *mut libc::msghdr = &raw mut message.header;
        let entry = opcode::RecvMsg::new(fd, header).build().flags(flags);
        self.push(entry, Slot::Receive { token, batch, message: Some(message), _handle: Rc::clone(handle) });
    }

    /// Sends `batch` in one message.
    pub fn send(&self, handle: &Rc<Handle>, token: u64, batch: TxBatch) {
        if !batch.loans.is_empty() {
            return self.send_lent(handle, token, batch);
        }
        let mut message = self.message();
        message.vectors.extend(batch.segments.iter().map(|&segment| vector(batch.bytes(segment))));
        message.seal();
        let header: *const libc::msghdr = &raw const message.header;
        let (fd, flags) = target(handle);
        let entry = opcode::SendMsg::new(fd, header).flags(libc::MSG_NOSIGNAL as u32).build().flags(flags);
        self.push(entry, Slot::Send { token, batch, message, _handle: Rc::clone(handle) });
        self.sends.set(true);
    }

    /// The ring would give each splice to a thread of the kernel's.
    fn send_lent(&self, handle: &Rc<Handle>, token: u64, batch: TxBatch) {
        match self.send_now(handle, &batch) {
            Ok(0) => {
                let (fd, flags) = target(handle);
                let entry = opcode::PollAdd::new(fd, libc::POLLOUT as u32).build().flags(flags);
                self.push(entry, Slot::Writable { token, batch, _handle: Rc::clone(handle) });
            }
            result => self.events.borrow_mut().push_back(Event::Sent { token, batch, result }),
        }
    }

    /// Sends within this call what the socket has room for, which may be nothing: while the data are still in the processor's cache.
    pub fn send_now(&self, handle: &Handle, batch: &TxBatch) -> io::Result<usize> {
        let mut message = self.message();
        let sent = crate::send::now(handle, batch, &mut message);
        self.recycle(Some(message));
        sent
    }

    /// So many zeroes that are sent without a copy; none where that is not worth it.
    pub fn lend_zeroes(&self, len: usize) -> Option<block::Loan> {
        self.pipes.lend_zeroes(len)
    }

    pub(crate) fn submit_file(&self, op: Box<FileOp>) {
        let entry = channel::entry(&op);
        self.push(entry, Slot::File(op));
    }

    /// Parks a request that another thread does; [`Offloaded`] with its key brings it back.
    pub(crate) fn park(&self, request: block::Request) -> u64 {
        self.parked.borrow_mut().insert(request) as u64
    }

    /// Where [`Offloaded`] goes.
    pub(crate) fn offloaded(&self) -> Option<crate::Post<Offloaded>> {
        self.offloaded.borrow().as_ref().map(Mailbox::post)
    }

    /// Finishes a request that was parked.
    pub(crate) fn take_back(&self, done: Offloaded) {
        let parked = self.parked.borrow_mut().try_remove(done.key as usize);
        let Some(mut request) = parked else { return };
        request.extents = done.extents;
        request.bufs.extend(done.bufs.into_iter().map(|b| b.settle(&self.context.pool)));
        self.context.completions.push(request, done.result);
    }

    /// Leaves a plain write for the end of the turn.
    pub(crate) fn queue(&self, job: FileJob) {
        self.queued.borrow_mut().push_back(job);
    }

    /// Has the writer thread do what is queued. Where it hangs or is missing, the workers do it.
    fn do_queued(&self) {
        if self.sends.get() {
            // The other end works on it while this one writes. An error comes again with the next turn.
            let _ = self.enter();
        }
        let (mut queued, mut returned) = (self.queued.take(), self.returned.take());
        for _ in 0..queued.len() {
            match queued.pop_front() {
                Some(job) if job.file.is_memory() => self.take_back(job.run()),
                job => queued.extend(job),
            }
        }
        if !queued.is_empty()
            && self.has_writer()
            && let Some(writer) = self.writer.borrow().as_ref()
        {
            writer.run(&mut queued, &mut returned);
            returned.drain(..).for_each(|done| self.take_back(done));
        }
        queued.drain(..).for_each(|job| workers::hand(job, self.offloaded()));
        self.queued.replace(queued);
        self.returned.replace(returned);
    }

    /// Whether a writer thread is free, if need be a new one.
    fn has_writer(&self) -> bool {
        let free = self.writer.borrow().as_ref().map(Writer::is_free);
        if free == Some(true) {
            self.missed.set(None);
            return true;
        }
        let now = clock::now();
        if free.is_some() && now.since(self.missed.get().unwrap_or(now)) < WRITER_MAX {
            self.missed.set(self.missed.get().or(Some(now)));
            return false;
        }
        self.missed.set(None);
        // Without a thread for it, it is missing.
        let writer = Writer::start(self.offloaded()).ok();
        let started = writer.is_some();
        self.writer.replace(writer);
        started
    }

    /// Whether [`Ring::next_event`] has more.
    pub fn has_events(&self) -> bool {
        !self.events.borrow().is_empty()
    }

    /// The next thing that happened.
    pub fn next_event(&self) -> Option<Event> {
        self.events.borrow_mut().pop_front()
    }

    /// Submits what was queued, waits until something completes or `until` is reached, and takes what completed. Does
    /// not wait where block requests or events are already at hand.
    pub fn turn(&self, until: Mono) -> io::Result<()> {
        if !self.queued.borrow().is_empty() {
            self.do_queued();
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
        self.waits.set(self.waits.get().wrapping_add(1));
        let tries = self.gap_ns.get() < SPIN_NS_MAX * 3 && self.waits.get().is_multiple_of(TRY_EVERY);
        if self.spins.get() && (self.gap_ns.get() < SPIN_NS_MAX || tries) && self.spin(began)? {
            self.gap_ns.set(self.gap_ns.get().min(SPIN_NS_MAX - 1));
            self.note_gap(clock::now().since(began));
            return Ok(());
        }
        let timeout = until.since(clock::now());
        if !timeout.is_zero() {
            self.submit(1, Some(timeout))?;
        }
        self.note_gap(clock::now().since(began));
        Ok(())
    }

    /// A moving average of how long work was waited for: spinning pays only where gaps are short.
    fn note_gap(&self, gap: Duration) {
        let gap = u64::try_from(gap.as_nanos()).unwrap_or(u64::MAX);
        self.waited_ns.set(self.waited_ns.get().saturating_add(gap));
        let gap = gap.min(SPIN_NS_MAX * 8);
        let old = self.gap_ns.get().min(SPIN_NS_MAX * 8);
        self.gap_ns.set((old * 7 + gap) / 8);
    }

    fn spin(&self, began: Mono) -> io::Result<bool> {
        loop {
            for _ in 0..SPIN_LOOKS {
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

    /// Enters the kernel: submits, runs pending task work, waits for `want` completions at most `timeout` long.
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
        quiet(result)
    }

    /// Submits without waiting; skips the system call where there is nothing to submit and no task work to run.
    fn enter(&self) -> io::Result<()> {
        self.sends.set(false);
        let mut ring = self.ring.borrow_mut();
        let (queued, taskrun) = {
            let submission = ring.submission();
            (submission.len(), submission.taskrun())
        };
        if queued == 0 && !taskrun {
            return Ok(());
        }
        const GETEVENTS: u32 = 1;
        // SAFETY: no argument struct is passed (null, size 0 by the `()` type), `queued` entries were written through the
        // safe queue, and each entry's buffers are owned by a slot until its completion was taken.
        quiet(unsafe { ring.submitter().enter::<()>(queued as u32, 0, GETEVENTS, None) })
    }

    /// Takes completions; returns how many.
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
            Slot::Accept { token, _handle } => {
                // SAFETY: a non-negative result of an accept is a new descriptor that nobody else owns.
                let result = check(result).map(|fd| unsafe { OwnedFd::from_raw_fd(fd) });
                self.events.borrow_mut().push_back(Event::Accepted { token, result });
            }
            Slot::Receive { token, batch, message, _handle } => {
                self.recycle(message);
                let result = check(result).map(|n| n as usize);
                self.events.borrow_mut().push_back(Event::Received { token, batch, result });
            }
            Slot::Send { token, batch, message, _handle } => {
                self.recycle(Some(message));
                let result = check(result).map(|n| n as usize);
                self.events.borrow_mut().push_back(Event::Sent { token, batch, result });
            }
            Slot::Writable { token, batch, _handle } => {
                let result = check(result).and_then(|events| match events as i16 & libc::POLLOUT {
                    // A poll ends when the peer has shut its side, whatever it asks for: the next one would, too.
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
            Slot::File(op) => channel::completed(self, op, result),
            Slot::Wake { .. } => {
                self.wake.clear();
                self.arm_wake();
                self.take_offloaded();
                self.context.calls.answer();
                self.events.borrow_mut().push_back(Event::Woken);
            }
            Slot::Cancel { .. } => {}
        }
    }

    fn take_offloaded(&self) {
        let mailbox = self.offloaded.borrow();
        let Some(mailbox) = mailbox.as_ref() else { return };
        while let Some(done) = mailbox.take() {
            self.take_back(done);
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
        // SAFETY: the entry's buffers, vectors, header and file are owned by `slot`, which stays in the table at heap
        // addresses that do not move until the completion with this key was taken.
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
        self.spare.borrow_mut().pop().unwrap_or_else(Message::new)
    }

    fn recycle(&self, message: Option<Box<Message>>) {
        if let Some(mut m) = message {
            let mut spare = self.spare.borrow_mut();
            if spare.len() < SPARE_MESSAGES_MAX {
                m.vectors.clear();
                spare.push(m);
            }
        }
    }
}

impl Drop for Ring {
    /// Cancels everything and waits for it: the kernel must not write into freed memory.
    fn drop(&mut self) {
        self.flush_overflow();
        self.push(
            opcode::AsyncCancel2::new(types::CancelBuilder::any()).build(),
            Slot::Cancel { _handle: None },
        );
        let mut last = self.slots.borrow().len();
        let mut idle = 0;
        while !self.slots.borrow().is_empty() {
            let _ = self.submit(1, Some(Duration::from_millis(100)));
            loop {
                let Some(entry) = self.ring.borrow_mut().completion().next() else { break };
                let slot = self.slots.borrow_mut().remove(entry.user_data() as usize);
                if let Slot::File(op) = slot {
                    op.request.abandon();
                }
            }
            let now = self.slots.borrow().len();
            idle = if now == last { idle + 1 } else { 0 };
            last = now;
            if idle > 50 {
                // An operation that the kernel neither finishes nor cancels keeps its memory for ever.
                for slot in self.slots.borrow_mut().drain() {
                    let _ = std::mem::ManuallyDrop::new(slot);
                }
                return;
            }
        }
        for request in self.parked.borrow_mut().drain() {
            request.abandon();
        }
        // The kernel takes a closed ring apart in its own time, and would keep registered files open until then.
        let _ = self.ring.borrow().submitter().unregister_files();
    }
}

/// How an operation names its file: by its place in the ring's table, or by its number.
pub(crate) fn target(handle: &Handle) -> (types::Fd, squeue::Flags) {
    match handle.slot() {
        Some(slot) => (types::Fd(slot as RawFd), squeue::Flags::FIXED_FILE),
        None => (types::Fd(handle.raw()), squeue::Flags::empty()),
    }
}

fn build() -> io::Result<IoUring> {
    let best = IoUring::builder()
        .setup_cqsize(COMPLETIONS)
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_taskrun_flag()
        .build(SUBMISSIONS);
    // Kernels before 6.1 know neither a single issuer nor deferred task work.
    best.or_else(|_| {
        IoUring::builder()
            .setup_cqsize(COMPLETIONS)
            .setup_coop_taskrun()
            .setup_taskrun_flag()
            .build(SUBMISSIONS)
    })
    .or_else(|_| IoUring::builder().setup_cqsize(COMPLETIONS).build(SUBMISSIONS))
}

/// Half of the descriptors that the process may open, within reason.
fn file_table_size() -> u32 {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(1024);
    (limit / 2).clamp(16, 16 * 1024) as u32
}

fn check(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(result) }
}

/// An interrupted wait, a timeout and a busy completion queue are no errors: the caller looks at what completed.
fn quiet(result: io::Result<usize>) -> io::Result<()> {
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
