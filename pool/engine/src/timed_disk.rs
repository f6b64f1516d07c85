//! Watches the write latency, the errors and the progress of a pool's disk. A replica watches its own disk and its peer instead.

use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

use block::{
    BlockDevice, Channel, ChannelContext, CompletionHandler, FastRead, Features, Geometry, IoError,
    IoErrorKind, Op, Request, ResizeWatcher,
};
use pool_catalog::api::Timing;
use reactor::clock;

use crate::in_doubt::InDoubtWrites;
use crate::stalls::RequestAges;

/// After each reading, this many writes are timed. The others do not read the clock.
const WRITES_PER_READING: u64 = 100_000;
/// How long the status reports a failed request.
const ERROR_MEMORY: Duration = Duration::from_secs(60);
/// The start time of a request that is not timed.
const UNTIMED: u64 = u64::MAX;

#[derive(Debug, Default)]
pub(crate) struct DiskMonitor {
    count: AtomicU64,
    nanoseconds: AtomicU64,
    count_max: AtomicU64,
    last_error: Mutex<Option<(Instant, IoErrorKind)>>,
    pub ages: RequestAges,
    /// For a shared LUN: where failed writes are recorded.
    pub in_doubt: OnceLock<Arc<InDoubtWrites>>,
}

impl DiskMonitor {
    pub fn read(&self) -> Timing {
        let count = self.count.load(Relaxed);
        self.count_max.store(count + WRITES_PER_READING, Relaxed);
        Timing { count, nanoseconds: self.nanoseconds.load(Relaxed) }
    }

    pub fn recent_error(&self) -> Option<IoErrorKind> {
        base::lock(&self.last_error).filter(|(time, _)| time.elapsed() < ERROR_MEMORY).map(|(_, kind)| kind)
    }

    fn is_active(&self) -> bool {
        self.count.load(Relaxed) < self.count_max.load(Relaxed)
    }
}

#[derive(Debug)]
pub(crate) struct TimedDisk(pub Arc<dyn BlockDevice>, pub Arc<DiskMonitor>);

/// Completes the requests of one generation of [`RequestAges`].
struct MonitoredCompletion(Arc<DiskMonitor>, usize);

impl CompletionHandler for MonitoredCompletion {
    fn complete(&self, started_ns: u64, request: Request) {
        self.0.ages.end(self.1);
        if started_ns != UNTIMED {
            self.0.nanoseconds.fetch_add(clock::now().as_nanos().saturating_sub(started_ns), Relaxed);
            self.0.count.fetch_add(1, Relaxed);
        }

        match (request.op, request.result.map_err(|error| error.kind)) {
            // The checksums count unreadable blocks, and know whether they hold data.
            (_, Ok(()) | Err(IoErrorKind::Unsupported))
            | (Op::Read, Err(IoErrorKind::Medium))
            | (Op::Discard, _) => {}
            (_, Err(kind)) => *base::lock(&self.0.last_error) = Some((Instant::now(), kind)),
        }

        if let Err(error) = request.result
            && let Some(in_doubt) = self.0.in_doubt.get()
        {
            in_doubt.record(request.op, request.offset, error.kind);
        }

        let result = request.result;
        request.complete(result);
    }
}

struct TimedChannel {
    lower: Rc<dyn Channel>,
    monitor: Arc<DiskMonitor>,
    completions: [Rc<MonitoredCompletion>; 2],
}

impl Channel for TimedChannel {
    fn submit(&self, mut request: Request) {
        let is_timed = matches!(request.op, Op::Write { .. }) && self.monitor.is_active();

        request.push_frame(
            Rc::clone(&self.completions[self.monitor.ages.begin()]) as _,
            if is_timed { clock::now().as_nanos() } else { UNTIMED },
        );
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
            monitor: Arc::clone(&self.1),
            completions: [0, 1]
                .map(|generation| Rc::new(MonitoredCompletion(Arc::clone(&self.1), generation))),
        }))
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.0.refresh()
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.0.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.0)]
    }
}

#[cfg(test)]
mod tests {
    use world::disk::contract::{self, DEVICE_BYTES, Exceptions};

    use super::*;

    #[test]
    fn timed_disk_keeps_the_device_contract() {
        contract::check(Exceptions::default(), |disks| {
            Arc::new(TimedDisk(disks.add(DEVICE_BYTES), Arc::default()))
        });
    }
}
