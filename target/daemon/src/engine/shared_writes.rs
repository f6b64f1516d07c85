//! A worker's writes in flight on LUNs that other nodes serve too. See [`super::late_writes`] for why they may need a barrier.

use std::ops::Range;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use base::{Mono, lock};
use reactor::clock;
use scsi::LogicalUnit;
use scsi::cluster::ClusterRangeLock;
use slab::Slab;

/// The interval at which the writes are checked.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// If the worker's check is this late, another thread sets barriers for all of its writes.
const WORKER_STALL: Duration = Duration::from_millis(200);

struct WriteInFlight {
    unit: Arc<LogicalUnit>,
    bytes: Range<u64>,
    barrier: Option<ClusterRangeLock>,
}

impl WriteInFlight {
    fn needs_barrier(&self) -> bool {
        self.barrier.as_ref().is_none_or(ClusterRangeLock::is_refused)
    }

    fn set_barrier(&mut self) {
        if self.needs_barrier() {
            self.barrier = ClusterRangeLock::barrier(&self.unit, self.bytes.clone());
        }
    }
}

#[derive(Default)]
struct WriteTable {
    writes: Slab<WriteInFlight>,
    check_at: Mono,
}

/// One write in flight. Dropping it removes its barrier.
pub(super) struct SharedWrite(Arc<Mutex<WriteTable>>, usize);

impl SharedWrite {
    pub fn needs_barrier(&self) -> bool {
        lock(&self.0).writes.get(self.1).is_some_and(WriteInFlight::needs_barrier)
    }

    /// Makes all nodes delay later I/O to the write's range.
    pub fn set_barrier(&self) {
        lock(&self.0).writes.get_mut(self.1).into_iter().for_each(WriteInFlight::set_barrier);
    }
}

impl Drop for SharedWrite {
    fn drop(&mut self) {
        lock(&self.0).writes.try_remove(self.1);
    }
}

/// The writes of one worker.
#[derive(Default)]
pub(super) struct SharedWrites {
    table: Arc<Mutex<WriteTable>>,
    has_thread: bool,
    /// When the worker must check the writes next.
    pub check_at: Option<Mono>,
}

impl SharedWrites {
    /// Adds a write to `bytes`, before it is submitted. Fails if the thread that stands in for a stalled worker cannot be started.
    pub fn add(
        &mut self,
        now: Mono,
        unit: &Arc<LogicalUnit>,
        bytes: Range<u64>,
    ) -> std::io::Result<SharedWrite> {
        if !self.has_thread {
            let table = Arc::downgrade(&self.table);
            std::thread::Builder::new().name("shared-writes".into()).spawn(move || watch(&table))?;
            self.has_thread = true;
        }
        self.schedule_check(now);
        let key =
            lock(&self.table).writes.insert(WriteInFlight { unit: Arc::clone(unit), bytes, barrier: None });
        Ok(SharedWrite(Arc::clone(&self.table), key))
    }

    pub fn schedule_check(&mut self, now: Mono) {
        if self.check_at.is_none() {
            lock(&self.table).check_at = *self.check_at.insert(now + CHECK_INTERVAL);
        }
    }
}

fn watch(table: &Weak<Mutex<WriteTable>>) {
    loop {
        std::thread::sleep(CHECK_INTERVAL);
        let Some(table) = table.upgrade() else { return };
        let mut table = lock(&table);
        if clock::now().since(table.check_at) >= WORKER_STALL {
            table.writes.iter_mut().for_each(|(_, write)| write.set_barrier());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{SyncSender, sync_channel};

    use block::{BlockDevice, MemoryDevice};
    use scsi::cluster::{ClusterRequest, LunCluster};

    use super::*;

    /// Passes on the range of each lock request, and `None` for each unlock.
    #[derive(Debug)]
    struct LockLog(SyncSender<Option<Range<u64>>>);

    impl LunCluster for LockLog {
        fn serves(&self) -> bool {
            true
        }

        fn ask(&self, request: ClusterRequest) {
            match request {
                ClusterRequest::Lock(_, bytes, _) => self.0.send(Some(bytes)).unwrap(),
                ClusterRequest::Unlock(_) => self.0.send(None).unwrap(),
                _ => {}
            }
        }
    }

    #[test]
    fn write_of_a_stalled_worker_gets_a_barrier_until_it_completes() {
        let (device, (log, requests)) = (MemoryDevice::new(1 << 20, 512), sync_channel(8));
        let unit = LogicalUnit::new(scsi::LuConfig::default(), device.geometry(), device.features());
        unit.tie(Box::new(LockLog(log)), true);
        let mut writes = SharedWrites::default();
        let write = writes.add(clock::now(), &unit, 512..1024).unwrap();
        assert_eq!(requests.recv_timeout(Duration::from_secs(60)), Ok(Some(512..1024)));
        assert!(!write.needs_barrier());
        drop(write);
        assert_eq!(requests.try_recv(), Ok(None));
    }
}
