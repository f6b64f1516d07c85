//! A reactor thread that several engines share, so that a request passes between them without a thread switch.
//!
//! ```text
//!            ┌─────────────────────── ReactorThread: one thread, one ring ──────────────┐
//!   sockets ─┤ event in token range n ──▶ handler n                                     │
//!   files   ─┤ completed block requests ──▶ their frames                                │
//!   jobs    ─┤ ReactorThread::run, HandlerRef::post/call ──▶ run on this thread         │
//!            │ then each handler's `poll`, in installation order, until all are idle    │
//!            └──────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Each engine installs a [`Handler`], which tags its ring operations with its own token range (see
//! [`ReactorContext::token`]). Its events come back with that tag removed. Handlers communicate only through block channels and
//! shared inboxes, so no handler is borrowed while another one runs.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::marker::PhantomData;
use std::rc::Rc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, ThreadId};
use std::time::{Duration, Instant};
use std::{fmt, io};

use base::Mono;
use runtime::task;

use crate::relay_table::{RelayMessage, RelayTable};
use crate::{Event, Mailbox, MailboxFull, MailboxSender, Ring, clock};

/// The number of low token bits that a handler may use freely.
const TOKEN_RANGE_SHIFT: u32 = 56;
/// The maximum number of handlers per reactor.
const HANDLERS_MAX: usize = 255;
/// The longest time that an idle reactor sleeps.
const SLEEP_MAX: Duration = Duration::from_secs(3600);
/// The delay between attempts to queue a request while the mailbox is full.
const FULL_MAILBOX_RETRY_DELAY: Duration = Duration::from_millis(5);

/// An engine's event handler, which runs on a reactor ([`ReactorThread`]).
pub trait Handler: Any {
    /// Handles an event of one of the handler's operations, or [`Event::Woken`], which tells all handlers that messages may be
    /// waiting.
    fn event(&mut self, now: Mono, event: Event);
    /// Does pending work, after all events have been delivered. Returns true if there was any.
    fn poll(&mut self, now: Mono) -> bool;
    /// Returns the latest time at which `poll` must be called again.
    fn deadline(&self) -> Mono;
}

type ReactorJob = Box<dyn FnOnce(&Rc<ReactorContext>) + Send>;
type HandlerSlot = Option<Rc<RefCell<dyn Handler>>>;

/// A handle to a reactor thread. Clones refer to the same thread.
#[derive(Clone)]
pub struct ReactorThread {
    jobs: MailboxSender<ReactorJob>,
    relay_mailbox: MailboxSender<RelayMessage>,
    thread: ThreadId,
    name: Arc<str>,
    /// The thread's join handle, until a caller takes it.
    join_handle: SharedJoinHandle,
}

type SharedJoinHandle = Arc<Mutex<Option<JoinHandle<()>>>>;

impl fmt::Debug for ReactorThread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ReactorThread({})", self.name)
    }
}

/// The reactor's resources, available to handlers and jobs on its thread.
pub struct ReactorContext {
    reactor: ReactorThread,
    ring: Rc<Ring>,
    handler_slots: RefCell<Vec<HandlerSlot>>,
    relay_table: RelayTable,
    /// Whether messages may be waiting.
    has_messages: Cell<bool>,
    stopping: Cell<bool>,
}

/// The reason why a request to a reactor got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReactorCallError {
    /// The thread has exited, or the handler has been removed.
    #[error("the engine has stopped")]
    Gone,
    /// The thread did not reply in time, or its mailbox stayed full.
    #[error("the engine did not answer in time")]
    TimedOut,
}

impl ReactorThread {
    /// Starts a reactor thread called `name`. Fails if io_uring is unavailable.
    pub fn start(name: &str) -> io::Result<ReactorThread> {
        let (sender, receiver) = sync_channel(1);
        let thread_name: Arc<str> = name.into();
        let join_handle = SharedJoinHandle::default();
        let thread_handle = Arc::clone(&join_handle);
        let body = move || match build_reactor(thread_name, thread_handle) {
            Ok((context, jobs, relay_mailbox)) => {
                let _ = sender.send(Ok(context.reactor.clone()));
                context.run_loop(&jobs, &relay_mailbox);
            }
            Err(e) => drop(sender.send(Err(e))),
        };

        let thread = std::thread::Builder::new().name(name.into()).spawn(body)?;
        *base::lock(&join_handle) = Some(thread);
        receiver.recv().map_err(|_| io::Error::other("the reactor thread exited during startup"))?
    }

    /// Queues `job` to run on the reactor. Returns false if the thread has exited or its mailbox is full.
    #[must_use]
    pub fn run(&self, job: impl FnOnce(&Rc<ReactorContext>) + Send + 'static) -> bool {
        self.jobs.send(Box::new(job)).is_ok()
    }

    /// Queues `job` even if the mailbox is full. Use this only to release or resume an existing resource of the reactor, so that
    /// the number of such jobs stays bounded.
    pub fn run_cleanup(&self, job: impl FnOnce(&Rc<ReactorContext>) + Send + 'static) {
        // This fails only if the thread has exited, and then nothing is left to clean up.
        let _ = self.jobs.send_with_capacity(usize::MAX, Box::new(job));
    }

    /// Runs `job` on the reactor and waits up to `timeout` for its result. The reactor's own thread must not call this.
    pub fn call<T: Send + 'static>(
        &self,
        timeout: Duration,
        job: impl FnOnce(&Rc<ReactorContext>) -> T + Send + 'static,
    ) -> Result<T, ReactorCallError> {
        debug_assert!(!self.is_current(), "a reactor thread must not wait for itself");
        let (reply_sender, reply) = task::reply_channel(1);
        let mut request: ReactorJob =
            Box::new(move |context: &Rc<ReactorContext>| reply_sender.send(job(context)));
        let started = Instant::now();

        while let Err(MailboxFull(unsent)) = self.jobs.send(request) {
            if !self.jobs.is_open() {
                return Err(ReactorCallError::Gone);
            }
            if started.elapsed() >= timeout {
                return Err(ReactorCallError::TimedOut);
            }

            request = unsent;
            std::thread::sleep(FULL_MAILBOX_RETRY_DELAY);
        }

        reply.recv_timeout(timeout.saturating_sub(started.elapsed())).map_err(|e| match e {
            RecvTimeoutError::Timeout => ReactorCallError::TimedOut,
            RecvTimeoutError::Disconnected => ReactorCallError::Gone,
        })
    }

    /// Creates a handler on the reactor. `make` receives the reactor's context and the handler's token range.
    pub fn install<R: Handler>(
        &self,
        timeout: Duration,
        make: impl FnOnce(&Rc<ReactorContext>, u8) -> io::Result<R> + Send + 'static,
    ) -> io::Result<HandlerRef<R>> {
        let reactor = self.clone();
        let installed = self.call(timeout, move |context| {
            let token_range = context.alloc_token_range()?;
            let handler = Rc::new(RefCell::new(make(context, token_range)?));
            context.handler_slots.borrow_mut()[usize::from(token_range)] = Some(handler);
            io::Result::Ok(token_range)
        });

        let token_range = installed.map_err(io::Error::other)??;
        Ok(HandlerRef { reactor, token_range, handler_type: PhantomData })
    }

    /// Whether the caller is running on the reactor's thread.
    pub fn is_current(&self) -> bool {
        std::thread::current().id() == self.thread
    }

    /// Stops the reactor after its current loop iteration. The handlers are dropped on its thread.
    pub fn stop(&self) {
        self.run_cleanup(|context| context.stopping.set(true));
    }

    /// Waits until the stopped thread has exited and the kernel has finished its operations. The reactor's own thread must not
    /// call this.
    pub fn join(&self) {
        let thread = base::lock(&self.join_handle).take();
        if thread.is_some_and(|thread| thread.join().is_err()) {
            tracing::error!(thread = %self.name, "the reactor thread panicked");
        }
    }

    pub(crate) fn relay_mailbox(&self) -> &MailboxSender<RelayMessage> {
        &self.relay_mailbox
    }
}

type ReactorParts = (Rc<ReactorContext>, Mailbox<ReactorJob>, Mailbox<RelayMessage>);

fn build_reactor(name: Arc<str>, join_handle: SharedJoinHandle) -> io::Result<ReactorParts> {
    let ring = Ring::new()?;
    let jobs = Mailbox::new(&ring, base::limits::MAILBOX_MAX);
    let relay_mailbox = Mailbox::new(&ring, base::limits::MAILBOX_MAX);
    let thread = std::thread::current().id();

    let reactor = ReactorThread {
        jobs: jobs.sender(),
        relay_mailbox: relay_mailbox.sender(),
        thread,
        name,
        join_handle,
    };

    let context = ReactorContext {
        reactor,
        ring,
        handler_slots: RefCell::default(),
        relay_table: RelayTable::default(),
        has_messages: Cell::new(false),
        stopping: Cell::new(false),
    };

    Ok((Rc::new(context), jobs, relay_mailbox))
}

impl ReactorContext {
    /// The thread's ring.
    pub fn ring(&self) -> &Rc<Ring> {
        &self.ring
    }

    /// Returns a handle to this reactor.
    pub fn reactor(&self) -> &ReactorThread {
        &self.reactor
    }

    /// Tags `token`, which must be below 2^56, with `token_range`.
    pub fn token(token_range: u8, token: u64) -> u64 {
        debug_assert!(token >> TOKEN_RANGE_SHIFT == 0, "the token overlaps the token range bits");
        u64::from(token_range) << TOKEN_RANGE_SHIFT | token
    }

    /// Returns a reference to the handler of `token_range`, which must be an `R`. A handler passes this to the threads that it
    /// starts.
    pub fn handler_ref<R: Handler>(&self, token_range: u8) -> HandlerRef<R> {
        HandlerRef { reactor: self.reactor.clone(), token_range, handler_type: PhantomData }
    }

    fn alloc_token_range(&self) -> io::Result<u8> {
        let mut handler_slots = self.handler_slots.borrow_mut();

        // Operations of a removed handler may still complete, so token ranges are reused as late as possible.
        if handler_slots.len() < HANDLERS_MAX {
            handler_slots.push(None);
            return Ok(handler_slots.len() as u8 - 1);
        }

        let free = handler_slots.iter().position(Option::is_none);
        free.map(|token_range| token_range as u8)
            .ok_or_else(|| io::Error::other("the reactor thread has reached its limit of handlers"))
    }

    fn handler_at(&self, token_range: usize) -> Option<Rc<RefCell<dyn Handler>>> {
        self.handler_slots.borrow().get(token_range).cloned().flatten()
    }

    fn run_loop(self: &Rc<Self>, jobs: &Mailbox<ReactorJob>, relay_mailbox: &Mailbox<RelayMessage>) {
        let mut now = clock::now();
        while !self.stopping.get() {
            if let Err(e) = self.ring.submit_and_wait(self.deadline(now)) {
                tracing::error!(thread = %self.reactor.name, error = %e, "io_uring failed");
                std::thread::sleep(Duration::from_millis(100));
            }

            now = clock::now();
            while self.progress(now, jobs, relay_mailbox) {}
        }

        // The ring may still have requests of the relayed channels in flight. It waits for them when it is dropped.
        self.relay_table.clear();
        self.handler_slots.borrow_mut().clear();

        // Complete the requests that the handlers failed while being dropped.
        self.ring.completions().run();
    }

    fn deadline(&self, now: Mono) -> Mono {
        let latest = now + SLEEP_MAX;
        let handler_slots = self.handler_slots.borrow();
        handler_slots.iter().flatten().map(|r| r.borrow().deadline()).fold(latest, Mono::min)
    }

    fn progress(
        self: &Rc<Self>,
        now: Mono,
        jobs: &Mailbox<ReactorJob>,
        relay_mailbox: &Mailbox<RelayMessage>,
    ) -> bool {
        let mut made_progress = false;
        while let Some(event) = self.ring.next_event() {
            made_progress = true;
            self.event(now, event);
        }

        if self.has_messages.take() {
            while let Some(job) = jobs.try_recv() {
                made_progress = true;
                job(self);
            }
            while let Some(message) = relay_mailbox.try_recv() {
                made_progress = true;
                self.relay_table.handle_message(&self.ring, message);
            }
        }

        made_progress |= self.ring.complete() > 0;
        self.for_each_handler(|handler| made_progress |= handler.poll(now));
        made_progress
    }

    fn for_each_handler(&self, mut visit: impl FnMut(&mut dyn Handler)) {
        let count = self.handler_slots.borrow().len();
        for token_range in 0..count {
            if let Some(handler) = self.handler_at(token_range) {
                visit(&mut *handler.borrow_mut());
            }
        }
    }

    fn event(&self, now: Mono, mut event: Event) {
        let token_range = match &mut event {
            Event::Accepted { token, .. }
            | Event::Received { token, .. }
            | Event::Sent { token, .. }
            | Event::Connected { token, .. }
            | Event::Ready { token } => {
                let token_range = *token >> TOKEN_RANGE_SHIFT;
                *token &= (1 << TOKEN_RANGE_SHIFT) - 1;
                token_range as usize
            }
            Event::Woken => {
                self.has_messages.set(true);
                return self.for_each_handler(|handler| handler.event(now, Event::Woken));
            }
        };
        if let Some(handler) = self.handler_at(token_range) {
            handler.borrow_mut().event(now, event);
        }
    }
}

/// A reference to a handler, usable from any thread.
pub struct HandlerRef<R> {
    reactor: ReactorThread,
    token_range: u8,
    handler_type: PhantomData<fn(R)>,
}

impl<R> Clone for HandlerRef<R> {
    fn clone(&self) -> Self {
        HandlerRef { reactor: self.reactor.clone(), token_range: self.token_range, handler_type: PhantomData }
    }
}

impl<R> fmt::Debug for HandlerRef<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HandlerRef({:?}, token range {})", self.reactor, self.token_range)
    }
}

impl<R: Handler> HandlerRef<R> {
    /// Returns the handler's reactor.
    pub fn reactor(&self) -> &ReactorThread {
        &self.reactor
    }

    /// Queues `job` to run with the handler. Returns false if the thread has exited or its mailbox is full.
    #[must_use]
    pub fn post(&self, job: impl FnOnce(&mut R) + Send + 'static) -> bool {
        let token_range = self.token_range;
        self.reactor.run(move |context| {
            with_handler(context, token_range, job);
        })
    }

    /// Like `post`, but queues `job` even if the mailbox is full. Use this only for a job that must not be lost, and only if the number
    /// of such jobs is bounded. The job is dropped if the thread has exited.
    pub fn post_unbounded(&self, job: impl FnOnce(&mut R) + Send + 'static) {
        let token_range = self.token_range;
        self.reactor.run_cleanup(move |context| {
            with_handler(context, token_range, job);
        });
    }

    /// Runs `job` with the handler and waits up to `timeout` for its result.
    pub fn call<T: Send + 'static>(
        &self,
        timeout: Duration,
        job: impl FnOnce(&mut R) -> T + Send + 'static,
    ) -> Result<T, ReactorCallError> {
        let token_range = self.token_range;
        self.reactor
            .call(timeout, move |context| with_handler(context, token_range, job))?
            .ok_or(ReactorCallError::Gone)
    }

    /// Removes the handler and drops it on its reactor's thread.
    pub fn remove(&self, timeout: Duration) -> Result<(), ReactorCallError> {
        let token_range = usize::from(self.token_range);
        self.reactor.call(timeout, move |context| {
            let removed = context.handler_slots.borrow_mut().get_mut(token_range).and_then(Option::take);
            drop(removed);
        })
    }
}

fn with_handler<R: Handler, T>(
    context: &ReactorContext,
    token_range: u8,
    job: impl FnOnce(&mut R) -> T,
) -> Option<T> {
    let handler = context.handler_at(usize::from(token_range))?;
    let mut handler = handler.borrow_mut();
    let any: &mut dyn Any = &mut *handler;
    any.downcast_mut::<R>().map(job)
}
