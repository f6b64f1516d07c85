//! Disk requests, and blocking jobs on the disk.

pub(crate) mod data_io;
mod write_behind;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::{Arc, Mutex};

use block::{Buf, Channel, CompletionHandler, IoErrorKind, Op, Pool, Request};
use gfs2_formats::ondisk::Disk;

use crate::fs::{BlockWrite, Glock, IntMap};
use crate::node::context::MountContext;
use crate::node::disk::data_io::InFlightRanges;
use crate::node::disk::write_behind::WriteBehind;
use crate::node::error::NodeError;
use crate::node::executor::{Executor, WaitTopic};
use crate::node::host::LogLevel;

/// The maximum number of contiguous bytes in one request.
const RUN_BYTES_MAX: usize = 1 << 20;
/// The maximum number of metadata requests that one task has in flight.
const QUEUE_DEPTH: usize = 64;

/// Completed requests and jobs.
struct DiskCompletions {
    tasks: Rc<Executor>,
    completed: RefCell<IntMap<u64, Option<Request>>>,
    /// The number of requests and jobs in flight.
    in_flight: Cell<usize>,
}

impl DiskCompletions {
    pub fn new(tasks: Rc<Executor>) -> DiskCompletions {
        DiskCompletions { tasks, completed: RefCell::default(), in_flight: Cell::new(0) }
    }

    pub fn record_completion(&self, number: u64, request: Option<Request>) {
        self.completed.borrow_mut().insert(number, request);
        self.in_flight.set(self.in_flight.get() - 1);
        self.tasks.wake(WaitTopic::Number(number));

        if self.in_flight.get() == 0 {
            self.tasks.wake(WaitTopic::Number(0));
        }
    }
}

impl CompletionHandler for DiskCompletions {
    fn complete(&self, token: u64, request: Request) {
        self.record_completion(token, Some(request));
    }
}

/// The node's requests to the shared disk.
pub(crate) struct DiskIo {
    me: Weak<DiskIo>,
    mount: Rc<MountContext>,
    channel: Rc<dyn Channel>,
    pool: Pool,
    /// The disk's sector size in bytes.
    pub sector: u64,
    disk_completions: Rc<DiskCompletions>,
    in_flight_ranges: RefCell<InFlightRanges>,
    write_behind: RefCell<WriteBehind>,
    /// The disk refused the last discard, and that has been logged.
    is_discard_failing: Cell<bool>,
}

impl DiskIo {
    pub(crate) fn new(
        mount: &Rc<MountContext>,
        channel: Rc<dyn Channel>,
        pool: Pool,
        sector: u64,
    ) -> Rc<Self> {
        Rc::new_cyclic(|me| DiskIo {
            me: me.clone(),
            mount: Rc::clone(mount),
            channel,
            pool,
            sector,
            disk_completions: Rc::new(DiskCompletions::new(Rc::clone(&mount.tasks))),
            in_flight_ranges: RefCell::default(),
            write_behind: RefCell::default(),
            is_discard_failing: Cell::new(false),
        })
    }

    fn begin_disk_request(&self) -> u64 {
        self.disk_completions.in_flight.set(self.disk_completions.in_flight.get() + 1);
        self.mount.next_number()
    }

    async fn await_completion(&self, number: u64) -> Option<Request> {
        self.mount
            .wait(WaitTopic::Number(number), || {
                self.disk_completions.completed.borrow().contains_key(&number)
            })
            .await;
        self.disk_completions.completed.borrow_mut().remove(&number).flatten()
    }

    /// Submits the requests concurrently, and returns when all of them have completed.
    pub(crate) async fn submit_and_wait(&self, requests: Vec<Request>) -> Result<Vec<Request>, NodeError> {
        self.mount.await_lease().await?;
        let submit = |mut request: Request| {
            let number = self.begin_disk_request();
            request.push_frame(Rc::clone(&self.disk_completions) as Rc<dyn CompletionHandler>, number);
            self.channel.submit(request);
            number
        };

        let numbers: Vec<u64> = requests.into_iter().map(submit).collect();
        let mut completed = Vec::with_capacity(numbers.len());

        for number in numbers {
            completed.extend(self.await_completion(number).await);
        }

        // A fenced channel refuses all later requests too, even after the device has become usable again.
        if completed.iter().any(|request| request.result.is_err_and(|e| e.kind == IoErrorKind::Fenced)) {
            self.mount.withdraw("this node was fenced from the device");
        }

        completed.iter().try_for_each(|request| request.result)?;
        self.mount.check_mounted().map(|()| completed)
    }

    pub(crate) async fn flush(&self) -> Result<(), NodeError> {
        self.submit_and_wait(vec![Request::flush()]).await.map(drop)
    }

    /// Discards freed blocks. If the disk refuses, logs a warning and continues.
    pub(crate) async fn discard(&self, runs: &[Range<u64>]) -> Result<(), NodeError> {
        let bytes = self.block_bytes() as u64;
        let request =
            |run: &Range<u64>| Request::new(Op::Discard, run.start * bytes, (run.end - run.start) * bytes);

        for batch in runs.chunks(QUEUE_DEPTH) {
            match self.submit_and_wait(batch.iter().map(request).collect()).await {
                Err(NodeError::Io(e)) => {
                    if !self.is_discard_failing.replace(true) {
                        self.mount.log(LogLevel::Warning, format!("cannot discard freed blocks: {e}"));
                    }
                    break;
                }
                result => self.is_discard_failing.set(result.map(|_| false)?),
            }
        }

        Ok(())
    }

    pub(crate) fn read_request(&self, at: u64, len: usize) -> Request {
        Request::read(at, std::iter::once(self.pool.get(len)).collect())
    }

    fn block_bytes(&self) -> usize {
        self.mount.fs.borrow().system().geometry.block_bytes
    }

    /// Reads blocks into the cache, or waits for the task that is already reading them.
    pub(crate) async fn load(&self, blocks: &[(Glock, u64)]) -> Result<(), NodeError> {
        let bytes = self.block_bytes();
        let is_new = |(owner, at): &&(Glock, u64)| self.mount.fs.borrow_mut().expect(*owner, *at);
        let mut to_read: Vec<u64> = blocks.iter().filter(is_new).map(|(_, at)| *at).collect();
        to_read.sort_unstable();
        self.mount.counts.borrow_mut().blocks_read += to_read.len() as u64;

        let runs = to_read.chunk_by(|a, b| a + 1 == *b).flat_map(|run| run.chunks(RUN_BYTES_MAX / bytes));
        let mut result = Ok(());

        for runs in runs.collect::<Vec<_>>().chunks(QUEUE_DEPTH) {
            let requests = runs.iter().map(|run| self.read_request(run[0] * bytes as u64, run.len() * bytes));
            let read = self.submit_and_wait(requests.collect()).await.unwrap_or_else(|e| {
                result = Err(e);
                Vec::new()
            });

            for (number, run) in runs.iter().enumerate() {
                let buf = read.get(number).and_then(|request| request.bufs.first());
                for (index, at) in run.iter().enumerate() {
                    self.mount.fs.borrow_mut().load(*at, buf.map(|buf| buf[index * bytes..][..bytes].into()));
                    self.mount.tasks.wake(WaitTopic::Block(*at));
                }
            }
        }

        result?;
        for (_, at) in blocks {
            self.mount
                .until(WaitTopic::Block(*at), || !self.mount.fs.borrow().is_read_in_flight(*at))
                .await?;
        }
        Ok(())
    }

    /// Writes blocks. With `fua`, they are on stable storage when this returns.
    pub(crate) async fn write_blocks(&self, writes: &[BlockWrite], fua: bool) -> Result<(), NodeError> {
        let bytes = self.block_bytes();
        let runs =
            writes.chunk_by(|a, b| a.block + 1 == b.block).flat_map(|run| run.chunks(RUN_BYTES_MAX / bytes));
        for runs in runs.collect::<Vec<_>>().chunks(QUEUE_DEPTH) {
            let request = |run: &&[BlockWrite]| {
                let mut buf: Buf = self.pool.get(run.len() * bytes);
                for (to, write) in buf.chunks_exact_mut(bytes).zip(*run) {
                    to.copy_from_slice(&write.bytes);
                }

                Request::write(run[0].block * bytes as u64, std::iter::once(buf).collect(), fua)
            };
            self.submit_and_wait(runs.iter().map(request).collect()).await?;
        }

        Ok(())
    }

    /// Has the host run `work`, which does blocking disk I/O, and returns its result.
    pub(crate) async fn run_job<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut dyn Disk) -> T + Send + 'static,
    ) -> Result<T, NodeError> {
        self.mount.await_lease().await?;
        let number = self.begin_disk_request();
        let result = Arc::new(Mutex::new(None));
        let job_result = Arc::clone(&result);

        let job = move |disk: &mut dyn Disk| {
            let value = work(disk);
            *base::lock(&job_result) = Some(value);
        };

        self.mount.host.start(number, Box::new(job));
        self.await_completion(number).await;
        self.mount.check_mounted()?;

        let value = base::lock(&result).take();
        value.ok_or_else(|| NodeError::Other("cannot reopen the device; see the log for the cause".into()))
    }

    pub(crate) fn handle_job_done(&self, number: u64) {
        self.disk_completions.record_completion(number, None);
    }

    /// Returns when no request and no job is in flight, even after the mount has ended.
    pub(crate) async fn await_idle(&self) {
        self.mount.wait(WaitTopic::Number(0), || self.disk_completions.in_flight.get() == 0).await;
    }
}
