//! Gives each disk with checksums its own thread for large writes, so that the disks of one resource use separate cores.
//!
//! The thread computes the checksums and submits the data. Small requests stay on the resource's thread, because two wakeups cost more
//! than their checksums. The state machine never relies on the order of requests that are in flight together.

use std::cell::OnceCell;
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use block::{BlockDevice, Channel, ChannelContext, CompletionHandler, Op, Request};
use reactor::ReactorThread;

const LARGE_WRITE_BYTES: u64 = 128 << 10;
const OPEN_TIMEOUT: Duration = Duration::from_millis(100);

struct DiskThread {
    reactor: ReactorThread,
    channel: Rc<dyn Channel>,
}

impl DiskThread {
    fn start(device: &Arc<dyn BlockDevice>, context: &ChannelContext) -> io::Result<DiskThread> {
        let reactor = ReactorThread::start("replica-disk")?;
        let channel = DiskThread::open(&reactor, device, context).inspect_err(|_| reactor.stop())?;

        Ok(DiskThread { reactor, channel })
    }

    fn open(
        reactor: &ReactorThread,
        device: &Arc<dyn BlockDevice>,
        context: &ChannelContext,
    ) -> io::Result<Rc<dyn Channel>> {
        // A relay would report a failure to open the device as an error of each write. A timeout only means that the thread is slow.
        let probed = Arc::clone(device);
        let opened =
            reactor.call(OPEN_TIMEOUT, move |thread| probed.open(&thread.ring().channel_context()).map(drop));
        if let Ok(Err(error)) = opened {
            return Err(io::Error::other(error));
        }

        reactor::relay(Arc::clone(device), reactor, context).map_err(io::Error::other)
    }
}

impl Drop for DiskThread {
    /// Waits for the thread, so that the disk is free once its channels are gone. The thread is idle unless the daemon is exiting,
    /// because each of its requests keeps the channel alive.
    fn drop(&mut self) {
        self.reactor.stop();
        self.reactor.join();
    }
}

/// A channel to `device` that starts the disk's thread for the first large write.
pub(super) struct OffloadingChannel {
    me: Weak<OffloadingChannel>,
    device: Arc<dyn BlockDevice>,
    context: ChannelContext,
    /// `None` if the thread could not be started.
    thread: OnceCell<Option<DiskThread>>,
    local: Rc<dyn Channel>,
}

impl OffloadingChannel {
    /// `local` is the calling thread's channel to `device`.
    pub fn new(device: Arc<dyn BlockDevice>, local: Rc<dyn Channel>, context: &ChannelContext) -> Rc<Self> {
        Rc::new_cyclic(|me| OffloadingChannel {
            me: Weak::clone(me),
            device,
            context: context.clone(),
            thread: OnceCell::new(),
            local,
        })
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
    fn submit(&self, mut request: Request) {
        let is_large_write = matches!(request.op, Op::Write { .. }) && request.len >= LARGE_WRITE_BYTES;

        if is_large_write && let (Some(thread), Some(me)) = (self.thread(), self.me.upgrade()) {
            request.push_frame(me, 0);
            thread.channel.submit(request);
        } else {
            self.local.submit(request);
        }
    }
}

impl CompletionHandler for OffloadingChannel {
    fn complete(&self, _: u64, request: Request) {
        let result = request.result;

        request.complete(result);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use block::{Buf, Bufs, MemoryDevice};
    use reactor::Ring;

    use super::*;

    #[derive(Default)]
    struct Outcome(Cell<Option<bool>>);

    impl CompletionHandler for Outcome {
        fn complete(&self, _: u64, request: Request) {
            self.0.set(Some(request.result.is_ok()));
        }
    }

    #[test]
    fn write_in_flight_keeps_the_channel_and_its_thread() {
        let ring = Ring::new().unwrap();
        let context = ring.channel_context();
        let device: Arc<dyn BlockDevice> = Arc::new(MemoryDevice::new(1 << 20, 512));
        let channel = OffloadingChannel::new(Arc::clone(&device), device.open(&context).unwrap(), &context);

        let outcome = Rc::new(Outcome::default());
        let mut write = Request::write(0, Bufs::from_iter([Buf::zeroed(1 << 20)]), false);
        write.push_frame(Rc::clone(&outcome) as _, 0);
        channel.submit(write);

        let weak = Rc::downgrade(&channel);
        drop(channel);
        assert!(weak.upgrade().is_some());

        while outcome.0.get().is_none() {
            ring.submit_and_wait(reactor::clock::now() + Duration::from_millis(10)).unwrap();
            while ring.next_event().is_some() {}
            ring.complete();
        }

        assert_eq!(outcome.0.get(), Some(true));
        assert!(weak.upgrade().is_none());
        assert_eq!(Arc::strong_count(&device), 1, "the thread has released the disk");
    }
}
