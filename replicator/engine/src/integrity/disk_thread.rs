//! Gives each disk with checksums its own thread for large writes, so that the disks of one resource use separate cores.
//!
//! The thread computes the checksums and submits the data. Small requests stay on the resource's thread, because two wakeups cost more
//! than their checksums. The state machine never relies on the order of requests that are in flight together.

use std::cell::OnceCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use block::{BlockDevice, Channel, ChannelContext, Op, Request};
use reactor::ReactorThread;

const LARGE_WRITE_BYTES: u64 = 128 << 10;

struct DiskThread {
    reactor: ReactorThread,
    channel: Rc<dyn Channel>,
}

impl DiskThread {
    fn start(device: &Arc<dyn BlockDevice>, context: &ChannelContext) -> io::Result<DiskThread> {
        let reactor = ReactorThread::start("replica-disk")?;
        let channel = reactor::relay(Arc::clone(device), &reactor, context);
        let channel = channel.inspect_err(|_| reactor.stop()).map_err(io::Error::other)?;

        Ok(DiskThread { reactor, channel })
    }
}

impl Drop for DiskThread {
    /// Waits for the thread, so that the disk is free once its channels are gone. A channel is dropped with requests in flight only
    /// when the daemon exits.
    fn drop(&mut self) {
        self.reactor.stop();
        self.reactor.join();
    }
}

/// A channel to `device` that starts the disk's thread for the first large write.
pub(super) struct OffloadingChannel {
    device: Arc<dyn BlockDevice>,
    context: ChannelContext,
    /// `None` if the thread could not be started.
    thread: OnceCell<Option<DiskThread>>,
    local: Rc<dyn Channel>,
}

impl OffloadingChannel {
    /// `local` is the calling thread's channel to `device`.
    pub fn new(device: Arc<dyn BlockDevice>, local: Rc<dyn Channel>, context: &ChannelContext) -> Self {
        OffloadingChannel { device, context: context.clone(), thread: OnceCell::new(), local }
    }

    fn thread(&self) -> Option<&DiskThread> {
        let start = || {
            DiskThread::start(&self.device, &self.context)
                .inspect_err(|error| {
                    tracing::warn!(%error, "cannot start a thread for a disk; using the replica's thread");
                })
                .ok()
        };

        self.thread.get_or_init(start).as_ref()
    }
}

impl Channel for OffloadingChannel {
    fn submit(&self, request: Request) {
        let is_large_write = matches!(request.op, Op::Write { .. }) && request.len >= LARGE_WRITE_BYTES;

        if is_large_write && let Some(thread) = self.thread() {
            thread.channel.submit(request);
        } else {
            self.local.submit(request);
        }
    }
}
