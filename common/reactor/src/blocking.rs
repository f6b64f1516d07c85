//! Synchronous access to a block device, for tools, metadata and tests.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use block::{
    BlockDevice, Buf, Channel, CompletionHandler, Extent, Geometry, IoError, IoErrorKind, Op, Request,
};

use crate::{Ring, clock};

/// One thread's blocking handle to a device, with its own ring.
pub struct BlockingDevice {
    ring: Rc<Ring>,
    device: Arc<dyn BlockDevice>,
    channel: Rc<dyn Channel>,
    sink: Rc<CompletionSink>,
}

#[derive(Default)]
struct CompletionSink(RefCell<BTreeMap<u64, Request>>);

impl CompletionHandler for CompletionSink {
    fn complete(&self, index: u64, request: Request) {
        self.0.borrow_mut().insert(index, request);
    }
}

fn into_data(mut read: Request) -> Result<Buf, IoError> {
    read.result?;
    read.bufs.pop().ok_or(IoErrorKind::Other.into())
}

impl BlockingDevice {
    /// Opens `device` for the calling thread.
    pub fn open(device: Arc<dyn BlockDevice>) -> io::Result<Self> {
        let ring = Ring::new()?;
        ring.set_busy_polling(false);

        let channel = device.open(&ring.channel_context()).map_err(io::Error::other)?;
        ring.pause_notifications();
        Ok(BlockingDevice { ring, device, channel, sink: Rc::default() })
    }

    /// Returns the device's size and block sizes.
    pub fn geometry(&self) -> Geometry {
        self.device.geometry()
    }

    /// Reads `len` bytes at `offset`.
    pub fn read(&self, offset: u64, len: usize) -> Result<Buf, IoError> {
        self.run(self.read_request(offset, len)).and_then(into_data)
    }

    /// Reads each offset and length, concurrently.
    pub fn read_all(&self, ranges: &[(u64, usize)]) -> Vec<Result<Buf, IoError>> {
        match self.wait_for(ranges.iter().map(|&(offset, len)| self.read_request(offset, len))) {
            Ok(reads) => reads.into_iter().map(into_data).collect(),
            Err(error) => ranges.iter().map(|_| Err(error)).collect(),
        }
    }

    fn read_request(&self, offset: u64, len: usize) -> Request {
        Request::read(offset, std::iter::once(self.ring.pool().get(len)).collect())
    }

    /// Writes `data` at `offset`.
    pub fn write(&self, offset: u64, data: &[u8], fua: bool) -> Result<(), IoError> {
        self.run(Request::write(offset, std::iter::once(Buf::copy_of(data)).collect(), fua)).map(drop)
    }

    /// Writes each piece of data at its offset, concurrently.
    pub fn write_all(&self, writes: &[(u64, &[u8])]) -> Result<(), IoError> {
        let write = |&(offset, data): &(u64, &[u8])| {
            Request::write(offset, std::iter::once(Buf::copy_of(data)).collect(), false)
        };

        self.run_all(writes.iter().map(write))
    }

    /// Discards each offset and length, concurrently.
    pub fn discard_all(&self, ranges: &[(u64, u64)]) -> Result<(), IoError> {
        self.run_all(ranges.iter().map(|&(offset, len)| Request::new(Op::Discard, offset, len)))
    }

    /// Flushes completed writes to stable storage.
    pub fn flush(&self) -> Result<(), IoError> {
        self.run(Request::flush()).map(drop)
    }

    /// Runs any operation without data.
    pub fn apply(&self, op: Op, offset: u64, len: u64) -> Result<Vec<Extent>, IoError> {
        self.run(Request::new(op, offset, len)).map(|r| r.extents)
    }

    /// Runs an operation without data on each range, concurrently. Returns all extents in order, or the first error.
    pub fn apply_all(&self, op: Op, ranges: &[Range<u64>]) -> Result<Vec<Extent>, IoError> {
        let done =
            self.wait_for(ranges.iter().map(|range| Request::new(op, range.start, range.end - range.start)))?;

        done.iter().try_for_each(|request| request.result)?;
        Ok(done.into_iter().flat_map(|request| request.extents).collect())
    }

    /// Runs any request, and returns it if it has succeeded.
    pub fn run(&self, request: Request) -> Result<Request, IoError> {
        let done = self.wait_for([request])?.pop().ok_or(IoErrorKind::Other)?;

        done.result.map(|()| done)
    }

    /// Returns when all requests have completed, with the first error.
    fn run_all(&self, requests: impl IntoIterator<Item = Request>) -> Result<(), IoError> {
        self.wait_for(requests)?.iter().try_for_each(|done| done.result)
    }

    /// Returns the completed requests in their original order.
    fn wait_for(&self, requests: impl IntoIterator<Item = Request>) -> Result<Vec<Request>, IoError> {
        let mut count = 0;
        for mut request in requests {
            request.push_frame(Rc::clone(&self.sink) as Rc<dyn CompletionHandler>, count as u64);
            self.channel.submit(request);
            count += 1;
        }

        let waited = self.wait_for_completions(count);
        self.ring.pause_notifications();
        waited.map(|()| self.sink.0.take().into_values().collect())
    }

    fn wait_for_completions(&self, count: usize) -> Result<(), IoError> {
        loop {
            self.ring.complete();
            if self.sink.0.borrow().len() >= count {
                return Ok(());
            }

            let deadline = clock::now() + std::time::Duration::from_secs(1);
            self.ring
                .submit_and_wait(deadline)
                .map_err(|e| IoError { errno: e.raw_os_error(), ..IoError::new(IoErrorKind::Other) })?;

            while self.ring.next_event().is_some() {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use block::{Gate, GateState, GatedDevice, MemoryDevice};

    use super::*;

    #[test]
    fn fence_does_not_wait_for_idle_device() {
        let gate = Arc::new(Gate::default());
        let device = Arc::new(GatedDevice::new(Arc::new(MemoryDevice::new(1 << 20, 512)), Arc::clone(&gate)));
        let used = BlockingDevice::open(device.clone()).unwrap();
        let unused = BlockingDevice::open(device).unwrap();

        used.write(0, &[1; 512], true).unwrap();
        let is_drained = || {
            let drained: Arc<AtomicBool> = Arc::default();
            let flag = Arc::clone(&drained);
            gate.when_drained(move || flag.store(true, Ordering::Relaxed));
            drained.load(Ordering::Relaxed)
        };

        assert!(gate.set(GateState::Frozen { epoch: 1 }) && is_drained());
        assert!(gate.set(GateState::Open { epoch: 1 }) && is_drained());

        used.write(0, &[2; 512], true).unwrap();
        assert!(gate.set(GateState::Fenced { epoch: 2 }) && is_drained());

        for device in [used, unused] {
            assert_eq!(device.write(0, &[3; 512], true).unwrap_err().kind, IoErrorKind::Fenced);
        }
    }
}
