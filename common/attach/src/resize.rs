//! Propagates size changes of a device to the kernel's block device. A separate thread does this, because the code that detects a
//! change must not block.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};

use block::{Geometry, ResizeWatcher};

/// A handle to the resize thread, which exits after the last watcher is dropped.
#[derive(Clone, Debug)]
pub struct Resizes(Sender<Arc<Watcher>>);

/// Watches one device until it is dropped.
pub struct Watcher {
    /// Whether the watcher is queued. It is queued at most once, so the number of devices bounds the queue.
    queued: AtomicBool,
    queue: Sender<Arc<Watcher>>,
    apply: Box<dyn Fn(Geometry) + Send + Sync>,
    myself: std::sync::Weak<Watcher>,
    device: std::sync::Weak<dyn block::BlockDevice>,
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Watcher")
    }
}

impl Resizes {
    /// Starts the thread.
    pub fn start() -> io::Result<Resizes> {
        let (queue, waiting) = channel::<Arc<Watcher>>();
        let body = move || {
            for watcher in waiting {
                watcher.queued.store(false, Ordering::Release);
                if let Some(device) = watcher.device.upgrade() {
                    (watcher.apply)(device.geometry());
                }
            }
        };
        std::thread::Builder::new().name("attach-resize".into()).spawn(body)?;
        Ok(Resizes(queue))
    }

    /// Calls `apply` after each size change of `device`, until the watcher is dropped.
    pub fn watch(
        &self,
        device: &Arc<dyn block::BlockDevice>,
        apply: impl Fn(Geometry) + Send + Sync + 'static,
    ) -> Arc<Watcher> {
        let watcher = Arc::new_cyclic(|myself| Watcher {
            queued: AtomicBool::new(false),
            queue: self.0.clone(),
            apply: Box::new(apply),
            myself: myself.clone(),
            device: Arc::downgrade(device),
        });
        let weak: std::sync::Weak<Watcher> = Arc::downgrade(&watcher);
        device.watch(weak);
        watcher
    }
}

impl Watcher {
    /// Applies the current size asynchronously.
    pub fn look(&self) {
        let Some(myself) = self.myself.upgrade() else { return };
        if !self.queued.swap(true, Ordering::AcqRel) {
            // The thread outlives every watcher, because each watcher holds a sender.
            let _ = self.queue.send(myself);
        }
    }
}

impl ResizeWatcher for Watcher {
    fn resized(&self, _: Geometry) {
        self.look();
    }
}
