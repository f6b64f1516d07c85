//! Measures the write latency of a pool's disk. A replica measures its own disk and its peer instead.

use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use block::{
    BlockDevice, Channel, ChannelContext, CompletionHandler, FastRead, Features, Geometry, IoError, Op,
    Request, ResizeWatcher,
};
use pool_catalog::api::Timing;
use reactor::clock;

/// After each reading, this many writes are timed. The others cost one atomic load.
const WRITES_PER_READING: u64 = 100_000;

#[derive(Debug, Default)]
pub(crate) struct WriteTimer {
    count: AtomicU64,
    nanoseconds: AtomicU64,
    count_max: AtomicU64,
}

impl WriteTimer {
    pub fn read(&self) -> Timing {
        let count = self.count.load(Relaxed);
        self.count_max.store(count + WRITES_PER_READING, Relaxed);
        Timing { count, nanoseconds: self.nanoseconds.load(Relaxed) }
    }

    fn is_active(&self) -> bool {
        self.count.load(Relaxed) < self.count_max.load(Relaxed)
    }
}

#[derive(Debug)]
pub(crate) struct TimedDisk(pub Arc<dyn BlockDevice>, pub Arc<WriteTimer>);

struct WriteCompletion(Arc<WriteTimer>);

impl CompletionHandler for WriteCompletion {
    fn complete(&self, started_ns: u64, request: Request) {
        self.0.nanoseconds.fetch_add(clock::now().as_nanos().saturating_sub(started_ns), Relaxed);
        self.0.count.fetch_add(1, Relaxed);
        let result = request.result;
        request.complete(result);
    }
}

struct TimedChannel {
    lower: Rc<dyn Channel>,
    completion: Rc<WriteCompletion>,
}

impl Channel for TimedChannel {
    fn submit(&self, mut request: Request) {
        if matches!(request.op, Op::Write { .. }) && self.completion.0.is_active() {
            request.push_frame(Rc::clone(&self.completion) as _, clock::now().as_nanos());
        }
        self.lower.submit(request);
    }

    fn read_now(&self, offset: u64, len: u32, lend: bool) -> Option<FastRead> {
        self.lower.read_now(offset, len, lend)
    }

    fn write_now(&self, offset: u64, data: &[u8]) -> bool {
        self.lower.write_now(offset, data)
    }
}

impl BlockDevice for TimedDisk {
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }

    fn features(&self) -> Features {
        self.0.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        Ok(Rc::new(TimedChannel {
            lower: self.0.open(context)?,
            completion: Rc::new(WriteCompletion(Arc::clone(&self.1))),
        }))
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.0.refresh()
    }

    fn is_fenced(&self) -> bool {
        self.0.is_fenced()
    }

    fn fence_count(&self) -> u64 {
        self.0.fence_count()
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.0.watch_size(watcher);
    }
}
