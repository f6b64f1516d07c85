//! Gives each disk with checksums its own thread for writes, so that the disks of one resource use separate cores.
//!
//! The thread computes the checksums and submits the data. A lone small write stays on the resource's thread, because two wakeups cost
//! more than its checksum. The state machine never relies on the order of requests that are in flight together.

use std::cell::{Cell, OnceCell};
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use block::{BlockDevice, Channel, ChannelContext, CompletionHandler, Op, Request};
use reactor::ReactorThread;

const LARGE_WRITE_BYTES: u64 = 128 << 10;
/// With this many writes in flight, small ones share their wakeups.
const BUSY_WRITES: u32 = 4;
/// With fewer cores, the target and the network need the others.
const SMALL_WRITE_CORES_MIN: usize = 4;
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

/// A channel to `device` that starts the disk's thread for the first write that gains from it.
pub(super) struct OffloadingChannel {
    me: Weak<OffloadingChannel>,
    device: Arc<dyn BlockDevice>,
    context: ChannelContext,
    /// `None` if the thread could not be started.
    thread: OnceCell<Option<DiskThread>>,
    local: Rc<dyn Channel>,
    has_spare_cores: bool,
    /// The writes in flight that have passed [`OffloadingChannel::is_candidate`].
    writes: Cell<u32>,
}

impl OffloadingChannel {
    /// `local` is the calling thread's channel to `device`. That thread and those that it starts may use this many `cores`.
    pub fn new(
        device: Arc<dyn BlockDevice>,
        local: Rc<dyn Channel>,
        cores: usize,
        context: &ChannelContext,
    ) -> Rc<Self> {
        Rc::new_cyclic(|me| OffloadingChannel {
            me: Weak::clone(me),
            device,
            context: context.clone(),
            thread: OnceCell::new(),
            local,
            has_spare_cores: cores >= SMALL_WRITE_CORES_MIN,
            writes: Cell::new(0),
        })
    }

    fn is_candidate(&self, request: &Request) -> bool {
        matches!(request.op, Op::Write { .. }) && (self.has_spare_cores || request.len >= LARGE_WRITE_BYTES)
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
        let Some(me) = self.is_candidate(&request).then(|| self.me.upgrade()).flatten() else {
            return self.local.submit(request);
        };

        let is_worth_wakeups = request.len >= LARGE_WRITE_BYTES || self.writes.get() >= BUSY_WRITES;
        self.writes.update(|writes| writes + 1);
        request.push_frame(me, 0);

        if is_worth_wakeups && let Some(thread) = self.thread() {
            thread.channel.submit(request);
        } else {
            self.local.submit(request);
        }
    }
}

impl CompletionHandler for OffloadingChannel {
    fn complete(&self, _: u64, request: Request) {
        let result = request.result;
        self.writes.update(|writes| writes - 1);

        request.complete(result);
    }
}

#[cfg(test)]
mod tests {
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

    fn open(ring: &Rc<Ring>, cores: usize) -> (Arc<dyn BlockDevice>, Rc<OffloadingChannel>) {
        let context = ring.channel_context();
        let device: Arc<dyn BlockDevice> = Arc::new(MemoryDevice::new(1 << 20, 512));
        let local = device.open(&context).unwrap();

        (Arc::clone(&device), OffloadingChannel::new(device, local, cores, &context))
    }

    fn write(channel: &OffloadingChannel, bytes: usize) -> Rc<Outcome> {
        let outcome = Rc::new(Outcome::default());
        let mut write = Request::write(0, Bufs::from_iter([Buf::zeroed(bytes)]), false);
        write.push_frame(Rc::clone(&outcome) as _, 0);

        channel.submit(write);
        outcome
    }

    fn wait(ring: &Rc<Ring>, outcome: &Outcome) {
        while outcome.0.get().is_none() {
            ring.submit_and_wait(reactor::clock::now() + Duration::from_millis(10)).unwrap();
            while ring.next_event().is_some() {}
            ring.complete();
        }

        assert_eq!(outcome.0.get(), Some(true));
    }

    #[test]
    fn small_writes_use_the_thread_only_under_load_and_with_spare_cores() {
        for (cores, depth, uses_thread) in [(8, BUSY_WRITES, false), (8, 32, true), (2, 32, false)] {
            let ring = Ring::new().unwrap();
            let (_, channel) = open(&ring, cores);

            for _round in 0..3 {
                for outcome in Vec::from_iter((0..depth).map(|_| write(&channel, 4096))) {
                    wait(&ring, &outcome);
                }
            }

            assert_eq!(channel.thread.get().is_some(), uses_thread, "{cores} cores, depth {depth}");
        }
    }

    #[test]
    fn write_in_flight_keeps_the_channel_and_its_thread() {
        let ring = Ring::new().unwrap();
        let (device, channel) = open(&ring, 2);
        let outcome = write(&channel, 1 << 20);

        let weak = Rc::downgrade(&channel);
        drop(channel);
        assert!(weak.upgrade().is_some());

        wait(&ring, &outcome);
        assert!(weak.upgrade().is_none());
        assert_eq!(Arc::strong_count(&device), 1, "the thread has released the disk");
    }
}
