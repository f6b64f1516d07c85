//! The table of this process's remote disks.
//!
//! Each disk is opened on its own thread, which may block forever. Concurrent callers wait for the same attempt. An attempt
//! starts only after the disk's previous instance has closed, so that no old write can overwrite a new one.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use base::lock;
use block::WriteLossTracker;
use runtime::task;

use crate::RemoteDisk;
use crate::error::{RemoteError, RemoteErrorReason};
use crate::name::RemoteAddress;
use crate::rbd;

/// The timeout of [`open`].
pub const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The recommended timeout for [`close_all`].
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// After a server has timed out, attempts to open its disks fail immediately for this long. At startup, a daemon with many disks on
/// that server therefore waits for only one timeout.
const FAIL_FAST_WINDOW: Duration = Duration::from_secs(3);
/// How long [`close_unhealthy_disks`] waits before it closes a disk. Meanwhile, sessions are closed and a server may still recover.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);
/// The maximum number of remote disks, each of which has its own threads.
const DISKS_MAX: usize = 256;

/// A value that is set once, and that threads can wait for.
struct WaitCell<T>(Mutex<Option<T>>, Condvar);

type OpenOutcome = WaitCell<Result<Arc<RemoteDisk>, RemoteErrorReason>>;

/// Owned by a disk's threads. Dropping it signals that they have finished.
struct ThreadExitGuard(Arc<WaitCell<()>>);

struct DiskEntry {
    disk: RemoteAddress,
    open: Weak<RemoteDisk>,
    /// The current attempt to open the disk. The opening thread and the callers that wait for it hold the strong references. If the
    /// disk opens after all callers have timed out, it is closed again.
    attempt: Weak<OpenOutcome>,
    closed: Arc<WaitCell<()>>,
    loss_tracker: Arc<WriteLossTracker>,
    timed_out_at: Option<Instant>,
    /// For a Ceph image: the name of its last instance, and [`crate::rbd::Device::stale_writes_flag`].
    stale_writes: Option<(String, Arc<AtomicBool>)>,
}

static TABLE: Mutex<Vec<DiskEntry>> = Mutex::new(Vec::new());

impl<T: Clone> WaitCell<T> {
    fn new(value: Option<T>) -> Arc<WaitCell<T>> {
        Arc::new(WaitCell(Mutex::new(value), Condvar::new()))
    }

    fn set(&self, value: T) {
        *lock(&self.0) = Some(value);
        self.1.notify_all();
    }

    fn wait(&self, limit: Duration) -> Option<T> {
        let waited = self.1.wait_timeout_while(lock(&self.0), limit, |value| value.is_none());
        waited.unwrap_or_else(PoisonError::into_inner).0.clone()
    }

    fn is_set(&self) -> bool {
        lock(&self.0).is_some()
    }
}

impl Drop for ThreadExitGuard {
    fn drop(&mut self) {
        self.0.set(());
    }
}

impl DiskEntry {
    fn recently_unresponsive(&self) -> bool {
        self.timed_out_at.is_some_and(|at| at.elapsed() < FAIL_FAST_WINDOW)
    }

    fn is_needed(&self) -> bool {
        !self.closed.is_set()
            || self.attempt.strong_count() > 0
            || self.loss_tracker.pending().is_some()
            || self.recently_unresponsive()
    }

    fn start_open(&mut self, name: &str, address: RemoteAddress) -> io::Result<Arc<OpenOutcome>> {
        let outcome = WaitCell::new(None);
        let closed = WaitCell::new(None);

        // If the previous instance is still open, its cluster has blocklisted it, so there is no need to wait for it to close.
        let previous = (self.open.strong_count() == 0).then(|| Arc::clone(&self.closed));
        let name = name.to_owned();
        let loss_tracker = Arc::clone(&self.loss_tracker);
        let shared_outcome = Arc::clone(&outcome);
        let lifetime_guard = Box::new(ThreadExitGuard(Arc::clone(&closed)));

        task::detach("remote-open", move || {
            while previous.as_ref().is_some_and(|previous| previous.wait(OPEN_TIMEOUT).is_none()) {}

            let opened = RemoteDisk::connect(&name, &address, loss_tracker, lifetime_guard);
            if let Ok(disk) = &opened {
                tracing::info!(device = %name, "remote disk opened");
                let key = address.disk();
                for e in lock(&TABLE).iter_mut().filter(|e| e.disk == key) {
                    e.open = Arc::downgrade(disk);
                    e.stale_writes = disk.image().map(|image| (name.clone(), image.stale_writes_flag()));
                }
            }

            shared_outcome.set(opened.map_err(|e| RemoteErrorReason::Io(e.into())));
        })?;

        self.open = Weak::new();
        self.attempt = Arc::downgrade(&outcome);
        self.closed = closed;
        Ok(outcome)
    }
}

/// Returns the disk called `name`, opening it if necessary. Refuses the image of a running pool.
pub fn open(name: &str) -> Result<Arc<RemoteDisk>, RemoteError> {
    let disk = open_for_pool(name)?;
    if disk.image().is_some_and(rbd::Device::is_locked) {
        return Err(RemoteError { name: name.to_owned(), reason: RemoteErrorReason::Locked });
    }

    Ok(disk)
}

/// Like [`open`], for a caller that takes the image's lock before it writes.
pub fn open_for_pool(name: &str) -> Result<Arc<RemoteDisk>, RemoteError> {
    let address = RemoteAddress::of(name)?;
    let key = address.disk();
    let failed = |reason| RemoteError { name: name.to_owned(), reason };
    let mut table = lock(&TABLE);

    table.retain(DiskEntry::is_needed);
    let existing = table.iter().position(|entry| entry.disk == key);
    if let Some(disk) =
        existing.and_then(|at| table[at].open.upgrade()).filter(|disk| !disk.is_permanently_rejected())
    {
        disk.add_name(name);
        return Ok(disk);
    }

    if table.iter().any(|entry| entry.disk.shares_server_with(&key) && entry.recently_unresponsive()) {
        return Err(failed(RemoteErrorReason::RecentlyUnresponsive));
    }
    if existing.is_none() && table.len() >= DISKS_MAX {
        return Err(failed(RemoteErrorReason::TooManyDisks(DISKS_MAX)));
    }

    let at = existing.unwrap_or(table.len());
    if existing.is_none() {
        let open = Weak::new();
        let attempt = Weak::new();
        let closed = WaitCell::new(Some(()));
        table.push(DiskEntry {
            disk: key.clone(),
            open,
            attempt,
            closed,
            loss_tracker: Arc::default(),
            timed_out_at: None,
            stale_writes: None,
        });
    }

    let outcome = match table[at].attempt.upgrade().filter(|outcome| !outcome.is_set()) {
        Some(outcome) => outcome,
        None => table[at].start_open(name, address).map_err(|e| failed(RemoteErrorReason::Io(e.into())))?,
    };

    drop(table);
    let timed_out = Err(RemoteErrorReason::TimedOut(OPEN_TIMEOUT.as_secs()));
    let reason = match outcome.wait(OPEN_TIMEOUT).unwrap_or(timed_out) {
        Ok(disk) => {
            disk.add_name(name);
            return Ok(disk);
        }
        Err(failure) => failure,
    };

    if reason.is_timeout() {
        for e in lock(&TABLE).iter_mut().filter(|e| e.disk == key) {
            e.timed_out_at = Some(Instant::now());
        }
    }

    Err(failed(reason))
}

/// Returns the disk called `name`, if it is open.
pub fn find(name: &str) -> Option<Arc<RemoteDisk>> {
    let key = RemoteAddress::of(name).ok()?.disk();
    lock(&TABLE).iter().find(|entry| entry.disk == key)?.open.upgrade()
}

/// Returns `name` and all other names by which the same remote disk was opened.
pub fn aliases(name: String) -> Vec<String> {
    let mut all = find(&name).map(|disk| disk.view().names).unwrap_or_default();
    all.retain(|other| *other != name);
    all.push(name);
    all
}

/// Returns all open remote disks.
pub fn all() -> Vec<Arc<RemoteDisk>> {
    lock(&TABLE).iter().filter_map(|entry| entry.open.upgrade()).collect()
}

/// Returns the names of the Ceph images, open or closing, that may still execute a write which has failed.
pub fn images_with_stale_writes() -> Vec<String> {
    let table = lock(&TABLE);
    let images = table.iter().filter_map(|entry| entry.stale_writes.as_ref());

    images.filter(|(_, flag)| flag.load(Ordering::Acquire)).map(|(name, _)| name.clone()).collect()
}

/// Speeds up shutdown by closing unhealthy disks, so that nothing waits for their requests. Call it only once the disks' users
/// can no longer see errors.
pub fn close_unhealthy_disks() {
    let body = || {
        std::thread::sleep(SHUTDOWN_GRACE);
        while lock(&TABLE).iter().any(|entry| !entry.closed.is_set()) {
            for disk in all().iter().filter(|disk| disk.view().problem.is_some()) {
                disk.close();
            }
            std::thread::sleep(SHUTDOWN_GRACE / 8);
        }
    };
    if !all().is_empty()
        && let Err(e) = task::detach("remote-close", body)
    {
        tracing::error!(error = %e, "cannot start the thread that closes unhealthy remote disks; shutdown waits for their requests to time out");
    }
}

/// Flushes all disks and releases their locks before the process exits, waiting at most `limit`. Otherwise the next client of a
/// Ceph image would have to wait until this client's lock times out.
pub fn close_all(limit: Duration) {
    for disk in all().iter() {
        disk.close();
    }
    wait_for(limit, |_| true);
}

/// Waits up to `limit` until all unused disks have closed, because a server may accept only one client at a time.
pub fn wait_closed(limit: Duration) {
    wait_for(limit, |entry| entry.open.strong_count() == 0);
}

fn wait_for(limit: Duration, is_closing: fn(&DiskEntry) -> bool) {
    let until = Instant::now() + limit;
    let is_awaited = |entry: &&DiskEntry| {
        is_closing(entry) && entry.attempt.upgrade().is_none_or(|outcome| outcome.is_set())
    };
    let close_signals: Vec<_> =
        lock(&TABLE).iter().filter(is_awaited).map(|entry| Arc::clone(&entry.closed)).collect();

    if close_signals
        .iter()
        .any(|closed| closed.wait(until.saturating_duration_since(Instant::now())).is_none())
    {
        tracing::warn!(timeout_s = limit.as_secs(), "timed out waiting for a remote disk to close");
    }
}
