//! A Ceph image as a block device.

use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use block::{BlockDevice, Channel, ChannelContext, Features, Geometry, IoError, IoErrorKind, ResizeWatcher};
use reactor::{ReactorThread, ServedDevice};
use runtime::task;

use crate::rbd::ImageAddress;
use crate::rbd::driver::{ImageHealth, ImageStatus, RbdDriver};
use crate::rbd::lock::{self, OtherClients};
use crate::rbd::sys::Image;

/// The timeout for a job on a newly started reactor.
const REACTOR_START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a caller waits for a job on the control thread.
const JOB_TIMEOUT: Duration = Duration::from_secs(20);

type Job = Box<dyn FnOnce(&Image) + Send>;

/// An open Ceph image. Dropping it closes the image, even if channels are still open.
#[derive(Debug)]
pub struct Device {
    served: Arc<ServedDevice>,
    reactor: ReactorThread,
    timeout: Duration,
    status: Arc<Mutex<ImageStatus>>,
    is_closed: Arc<AtomicBool>,
    /// Wakes the control thread. Wakeups are coalesced while one is pending.
    control_waker: SyncSender<()>,
    jobs: Sender<Job>,
    is_locked: AtomicBool,
    has_stale_writes: Arc<AtomicBool>,
}

fn geometry(bytes: u64) -> Geometry {
    Geometry {
        size_bytes: bytes - bytes % 512,
        logical_block_bytes: 512,
        physical_block_bytes: 4096,
        optimal_io_bytes: 0,
        // librbd ignores smaller discards (rbd_discard_granularity_bytes).
        discard_granularity_bytes: 64 << 10,
    }
}

impl Device {
    /// Opens an image synchronously, which blocks forever if no OSDs are up. `lifetime_guard` is dropped once the image is closed.
    pub fn connect(name: &str, address: &ImageAddress, lifetime_guard: Box<dyn Send>) -> io::Result<Device> {
        let (control_waker, wakeups) = sync_channel(1);
        let waker = control_waker.clone();
        let image = Arc::new(Image::open(address, Box::new(move || _ = waker.try_send(())))?);
        let read_only = address.snapshot.is_some();
        let features = Features { read_only, discard: !read_only, ..Features::default() };
        let geometry = geometry(image.size()?);

        let is_locked = !read_only && lock::other_holder(&image)?.is_some();
        let (jobs, pending_jobs) = channel();

        let reactor = ReactorThread::start("rbd")?;
        let timeout = address.timeout;
        let served = ServedDevice::new(name, &reactor, geometry, features);

        let device = Device {
            served,
            reactor,
            timeout,
            status: Arc::default(),
            is_closed: Arc::default(),
            control_waker,
            jobs,
            is_locked: is_locked.into(),
            has_stale_writes: Arc::default(),
        };

        let image_and_served = (Arc::clone(&image), Arc::clone(&device.served));
        let status = Arc::clone(&device.status);
        let has_stale_writes = device.stale_writes_flag();
        device.reactor.install(REACTOR_START_TIMEOUT, move |context, _| {
            Ok(RbdDriver::new(context.ring(), image_and_served, timeout, status, has_stale_writes))
        })?;

        let served = Arc::clone(&device.served);
        let reactor = device.reactor.clone();
        let is_closed = Arc::clone(&device.is_closed);
        let has_stale_writes = device.stale_writes_flag();
        task::detach("rbd-monitor", move || {
            control(&image, &served, &wakeups, &pending_jobs, &is_closed);
            reactor.join();
            drop(image);
            has_stale_writes.store(false, Ordering::Release);
            drop(lifetime_guard);
        })?;
        Ok(device)
    }

    fn health(&self) -> ImageHealth {
        base::lock(&self.status).health
    }

    /// The offset of a request that has been waiting for some seconds, if there is one.
    pub fn overdue_offset(&self) -> Option<u64> {
        base::lock(&self.status).overdue_offset
    }

    /// Stops waiting for overdue requests, and fails all later ones too. Ceph may still execute them, so the caller must hold the lock,
    /// whose next holder blocklists this client.
    pub fn abandon(&self) {
        base::lock(&self.status).must_abandon = true;
    }

    /// Explains why requests are waiting or failing, if they are.
    pub fn problem(&self) -> Option<String> {
        self.health().problem(self.timeout)
    }

    /// Whether this client is on the blocklist, or will be once the image is taken over. The client does not reconnect automatically, because Ceph uses the
    /// blocklist for fencing.
    pub fn is_blocklisted(&self) -> bool {
        self.health().is_final()
    }

    /// A flag that is set while Ceph may still execute a write that has failed. That can outlast the device.
    pub fn stale_writes_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.has_stale_writes)
    }

    /// Runs `job` on the control thread. Its second argument says whether the caller is still waiting.
    fn run<T: Send + 'static>(&self, job: fn(&Image, &dyn Fn() -> bool) -> io::Result<T>) -> io::Result<T> {
        let closed = || io::Error::other("the image is closed");
        let (reply, replies) = sync_channel(1);
        let waiting = Arc::new(());
        let caller = Arc::downgrade(&waiting);

        // The caller may have timed out.
        let job = move |image: &Image| drop(reply.send(job(image, &|| caller.strong_count() > 0)));
        self.jobs.send(Box::new(job)).map_err(|_| closed())?;
        let _ = self.control_waker.try_send(());

        replies.recv_timeout(JOB_TIMEOUT).map_err(|error| match error {
            RecvTimeoutError::Timeout => {
                io::Error::new(io::ErrorKind::TimedOut, "the cluster is not responding")
            }
            RecvTimeoutError::Disconnected => closed(),
        })?
    }

    /// Takes the image's lock until the image is closed, and blocklists the client that has it.
    pub fn take_lock(&self) -> io::Result<()> {
        self.is_locked.store(true, Ordering::Release);
        self.run(lock::take)
    }

    /// Whether this client has requested the lock, or another one had it when the image was opened.
    pub fn is_locked(&self) -> bool {
        self.is_locked.load(Ordering::Acquire)
    }

    /// Asks the cluster who else uses the image.
    pub fn other_clients(&self) -> io::Result<OtherClients> {
        self.run(|image, _| lock::other_clients(image))
    }

    /// Closes the image and releases its lock, asynchronously. Requests fail.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.reactor.stop();
        let _ = self.control_waker.try_send(());
    }
}

/// Runs jobs and tracks the image's size, until the device is closed.
fn control(
    image: &Image,
    served: &ServedDevice,
    wakeups: &Receiver<()>,
    jobs: &Receiver<Job>,
    is_closed: &AtomicBool,
) {
    while wakeups.recv().is_ok() && !is_closed.load(Ordering::Acquire) {
        for job in jobs.try_iter() {
            job(image);
        }

        match image.size() {
            Ok(bytes) => served.update(geometry(bytes), served.features()),
            Err(e) => tracing::warn!(device = %served.name(), error = %e, "cannot refresh the image's size"),
        }
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        self.close();
    }
}

impl BlockDevice for Device {
    fn geometry(&self) -> Geometry {
        self.served.geometry()
    }

    fn features(&self) -> Features {
        self.served.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        self.served.open(context)
    }

    /// Queries the size asynchronously and returns the last known geometry. The watchers are notified if the size has changed.
    fn refresh(&self) -> Result<Geometry, IoError> {
        let _ = self.control_waker.try_send(());
        Ok(self.geometry())
    }

    fn write_loss(&self) -> Option<IoError> {
        self.is_blocklisted().then_some(IoErrorKind::Fenced.into())
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.served.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        Vec::new()
    }
}
