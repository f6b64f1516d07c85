//! Runs each request as a future on the thread that submitted it. Shared work, such as loading a page, is done by the first request that
//! needs it, so no other thread has to be running.

mod intents;
mod locks;
mod pages;
mod preserve;
mod reads;
mod regions;
mod repair;
mod store;
mod writes;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use block::{
    Buf, Bufs, Channel, ChannelContext, CompletionHandler, FastRead, IoError, IoErrorKind, Notifiable, Op,
    Request,
};
use slab::Slab;

use crate::access::{Access, Devices};
use crate::state::State;

/// What a request's future can use.
pub(crate) struct Io {
    pub access: Access,
    pub devices: Devices,
    pub disk: Rc<dyn Channel>,
    /// A completed write to the disk is durable only after a flush.
    pub has_volatile_cache: bool,
    pub uncached: Option<Rc<dyn Channel>>,
    pub store: Rc<dyn Channel>,
    pub context: ChannelContext,
    /// The number of pages that were scanned since the last hole.
    pub pages_since_hole: Cell<u64>,
    pub state: Arc<Mutex<State>>,
    executor: Weak<Executor>,
    /// Requests to the lower devices: the task of each, and the request once it has completed.
    lower: RefCell<Slab<(usize, Option<Request>)>>,
    current_task: Cell<usize>,
    /// The tasks that wait for a change of the shared state.
    blocked: RefCell<Vec<usize>>,
    /// The value of [`State::wakeups`] when this channel last joined the waiters.
    registered_at: Cell<Option<u64>>,
}

impl Io {
    pub fn state(&self) -> MutexGuard<'_, State> {
        base::lock(&self.state)
    }

    /// Submits a request immediately. The result must be awaited.
    pub fn submit<'a>(
        &'a self,
        to: &Rc<dyn Channel>,
        mut request: Request,
    ) -> impl Future<Output = Request> + use<'a> {
        let key = self.lower.borrow_mut().insert((self.current_task.get(), None));
        if let Some(executor) = self.executor.upgrade() {
            request.push_frame(executor, key as u64);
        }
        to.submit(request);

        poll_fn(move |_| {
            let mut lower = self.lower.borrow_mut();
            let Some(completed) = lower[key].1.take() else { return Poll::Pending };
            lower.remove(key);
            Poll::Ready(completed)
        })
    }

    /// Passes a request to the disk with its own buffers.
    pub async fn forward(&self, request: &mut Request) -> Result<(), IoError> {
        *request = self.submit(&self.disk, std::mem::replace(request, Request::flush())).await;
        request.result
    }

    pub fn fetch<'a>(
        &'a self,
        from: &Rc<dyn Channel>,
        offset: u64,
        len: u64,
    ) -> impl Future<Output = Result<Buf, IoError>> + use<'a> {
        let read =
            self.submit(from, Request::read(offset, Bufs::from_iter([self.context.pool.get(len as usize)])));
        async {
            let mut read = read.await;
            read.result.and_then(|()| read.bufs.pop().ok_or(IoErrorKind::Other.into()))
        }
    }

    /// Waits until `check` returns a value. Code that changes its outcome must call [`State::wake`].
    pub async fn wait_for<T>(&self, mut check: impl FnMut(&mut State) -> Option<T>) -> T {
        poll_fn(|_| {
            let mut state = self.state();
            if let Some(value) = check(&mut state) {
                return Poll::Ready(value);
            }

            let was_registered = self.registered_at.replace(Some(state.wakeups)) == Some(state.wakeups);
            if !was_registered {
                state.waiters.push(self.context.notifications.notifier());
            }

            self.blocked.borrow_mut().push(self.current_task.get());
            Poll::Pending
        })
        .await
    }
}

/// The token of a read that went to the disk without a lock or a task.
const UNLOCKED_READ: u64 = u64::MAX;

type TaskFuture = Pin<Box<dyn Future<Output = Request>>>;

pub(crate) struct Executor {
    io: Rc<Io>,
    /// The callers' requests, without their buffers.
    tasks: RefCell<Slab<(Request, TaskFuture)>>,
}

impl Executor {
    pub fn open(
        devices: &Devices,
        state: Arc<Mutex<State>>,
        access: Access,
        context: &ChannelContext,
    ) -> Result<Rc<Executor>, IoError> {
        let disk = devices.disk.open(context)?;
        let store = devices.store.open(context)?;
        let uncached = match &devices.uncached {
            Some(device) if !access.is_foreground() => Some(device.open(context)?),
            _ => None,
        };

        let executor = Rc::new_cyclic(|executor| {
            let io = Io {
                access,
                devices: devices.clone(),
                disk,
                has_volatile_cache: devices.disk.features().volatile_cache,
                uncached,
                store,
                context: context.clone(),
                pages_since_hole: Cell::new(0),
                state,
                executor: Weak::clone(executor),
                lower: RefCell::default(),
                current_task: Cell::new(0),
                blocked: RefCell::default(),
                registered_at: Cell::new(None),
            };

            Executor { io: Rc::new(io), tasks: RefCell::default() }
        });

        context.notifications.add(Rc::<Executor>::downgrade(&executor));
        Ok(executor)
    }

    fn spawn(
        &self,
        mut original: Request,
        run: impl AsyncFnOnce(&Io, &mut Request) -> Result<(), IoError> + 'static,
    ) {
        let io = Rc::clone(&self.io);
        let mut request = Request::new(original.op, original.offset, original.len);
        request.bufs = std::mem::take(&mut original.bufs);

        let future = Box::pin(async move {
            request.result = run(&io, &mut request).await;
            request
        });

        let task = self.tasks.borrow_mut().insert((original, future));
        self.poll(task);
    }

    fn poll(&self, task: usize) {
        let mut tasks = self.tasks.borrow_mut();
        self.io.current_task.set(task);

        if let Some((_, future)) = tasks.get_mut(task)
            && let Poll::Ready(done) = future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
        {
            let (mut original, _) = tasks.remove(task);
            original.bufs = done.bufs;
            original.extents = done.extents;
            self.io.context.completions.push(original, done.result);
        }
    }
}

impl Channel for Executor {
    fn read_now(&self, offset: u64, len: u32, _: bool) -> Option<FastRead> {
        let is_aligned = (offset | u64::from(len)).is_multiple_of(crate::BLOCK_BYTES);
        let read = (is_aligned && self.io.access.is_foreground())
            .then(|| self.io.disk.read_now(offset, len, false))?;
        read.filter(|read| matches!(read, FastRead::Bytes(data) if self.io.is_acceptable(offset, std::slice::from_ref(data))))
    }

    fn submit(&self, mut request: Request) {
        let io = &self.io;
        match (io.access, request.op) {
            _ if request.end().is_none() => {
                io.context.completions.push(request, Err(IoErrorKind::OutOfRange.into()));
            }
            (Access::Scan, Op::Flush) => self.spawn(request, async |io, _| io.checkpoint().await),
            (Access::Scan, _) => self.spawn(request, Io::scan),
            (Access::Preserve, _) => self.spawn(request, Io::preserve),
            (Access::Sums, _) => self.spawn(request, Io::read_page),
            (Access::Doubt, _) => self.spawn(request, Io::doubt),
            (Access::Move(step), _) => {
                self.spawn(request, async move |io, request| io.move_store(step, request.offset).await);
            }
            (Access::Check | Access::Repair(_) | Access::Resolve | Access::Forget | Access::Accept, _) => {
                self.spawn(request, Io::repair);
            }
            (_, Op::Read) if io.admits_unlocked(&request) => {
                if let Some(executor) = io.executor.upgrade() {
                    request.push_frame(executor, UNLOCKED_READ);
                }
                io.disk.submit(request);
            }
            (_, Op::Read) => self.spawn(request, Io::read),
            (_, Op::Flush) if io.state().settles_on_flush() => self.spawn(request, Io::flush_and_settle),
            (_, Op::Flush | Op::Map) => io.disk.submit(request),
            _ => self.spawn(request, Io::write),
        }
    }
}

impl CompletionHandler for Executor {
    fn complete(&self, key: u64, request: Request) {
        if key == UNLOCKED_READ {
            return match self.io.verify_unlocked(&request) {
                Some(result) => request.complete(result),
                None => self.spawn(request, Io::read),
            };
        }

        let mut lower = self.io.lower.borrow_mut();
        let task = lower[key as usize].0;
        lower[key as usize].1 = Some(request);

        // The task borrows `lower` to take its request.
        drop(lower);
        self.poll(task);
    }
}

impl Notifiable for Executor {
    fn on_notify(self: Rc<Self>) {
        for task in self.io.blocked.take() {
            self.poll(task);
        }
    }
}

impl Drop for Executor {
    /// Requests remain only if the thread is stopping. Their regions stay dirty.
    fn drop(&mut self) {
        for (request, _) in self.tasks.get_mut().drain() {
            request.abandon();
        }
    }
}
