//! Propagates size changes of a device to the kernel's block device. A separate thread does this, because the code that detects a
//! change must not block.

use std::fmt;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use base::lock;
use block::{Geometry, ResizeWatcher};
use runtime::task;

/// A handle to the resize thread, which exits after the last watcher is dropped.
#[derive(Clone, Debug)]
pub struct ResizeThread {
    queue: Sender<Arc<SizeWatcher>>,
    /// The number of resizes that are queued or running.
    pending: Arc<(Mutex<usize>, Condvar)>,
}

/// Watches one device until it is dropped.
pub struct SizeWatcher {
    /// Whether the watcher is in the queue. A watcher is queued at most once, so the queue is never longer than the number of devices.
    queued: AtomicBool,
    thread: ResizeThread,
    apply: Box<dyn Fn(Geometry) + Send + Sync>,
    weak_self: std::sync::Weak<SizeWatcher>,
    device: std::sync::Weak<dyn block::BlockDevice>,
}

impl fmt::Debug for SizeWatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SizeWatcher")
    }
}

impl ResizeThread {
    pub fn start() -> io::Result<ResizeThread> {
        let (queue, waiting) = channel::<Arc<SizeWatcher>>();
        let pending = Arc::new((Mutex::new(0), Condvar::new()));
        let thread = ResizeThread { queue, pending: Arc::clone(&pending) };

        let body = move || {
            for watcher in waiting {
                watcher.queued.store(false, Ordering::Release);
                if let Some(device) = watcher.device.upgrade() {
                    (watcher.apply)(device.geometry());
                }

                *lock(&pending.0) -= 1;
                pending.1.notify_all();
            }
        };

        task::detach("attach-resize", body)?;
        Ok(thread)
    }

    /// Waits up to `timeout` until all size changes have been applied.
    pub fn wait_until_idle(&self, timeout: Duration) {
        drop(self.pending.1.wait_timeout_while(lock(&self.pending.0), timeout, |pending| *pending > 0));
    }

    /// Calls `apply` after each size change of `device`, until the watcher is dropped.
    pub fn watch(
        &self,
        device: &Arc<dyn block::BlockDevice>,
        apply: impl Fn(Geometry) + Send + Sync + 'static,
    ) -> Arc<SizeWatcher> {
        let watcher = Arc::new_cyclic(|weak_self| SizeWatcher {
            queued: AtomicBool::new(false),
            thread: self.clone(),
            apply: Box::new(apply),
            weak_self: weak_self.clone(),
            device: Arc::downgrade(device),
        });

        let weak: std::sync::Weak<SizeWatcher> = Arc::downgrade(&watcher);
        device.watch_size(weak);
        watcher
    }
}

impl SizeWatcher {
    /// Applies the current size asynchronously.
    pub fn queue_resize(&self) {
        let Some(weak_self) = self.weak_self.upgrade() else { return };
        if !self.queued.swap(true, Ordering::AcqRel) {
            *lock(&self.thread.pending.0) += 1;
            // The thread outlives every watcher, because each watcher holds a sender.
            let _ = self.thread.queue.send(weak_self);
        }
    }
}

impl ResizeWatcher for SizeWatcher {
    fn resized(&self, _: Geometry) {
        self.queue_resize();
    }
}
