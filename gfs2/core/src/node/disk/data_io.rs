//! Reads and writes file data. Overlapping I/O reaches the disk in the order in which its operations ran.

use std::collections::BTreeMap;
use std::ops::{Deref, Range};
use std::sync::Arc;

use block::{Buf, Bufs, Op, Request};

use crate::fs::file_data::{DataLocation, DataRange};
use crate::fs::{DataWrite, WriteSource};
use crate::node::disk::DiskIo;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;

/// The longest run of zeroes that is merged into one request with adjacent data.
const ZEROES_MAX: u64 = 64 << 10;

/// A piece of the result of a read.
#[derive(Debug)]
pub enum ReadChunk {
    /// Data from the disk, or the zeroes of a hole.
    Read(Buf),
    /// A range of a cached block.
    Cached(Arc<[u8]>, Range<usize>),
}

impl Deref for ReadChunk {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            ReadChunk::Read(buf) => buf,
            ReadChunk::Cached(block, range) => &block[range.clone()],
        }
    }
}

/// The disk ranges of the I/O in flight, by sequence number, and whether each is a write.
#[derive(Debug, Default)]
pub(crate) struct InFlightRanges {
    next: u64,
    by_sequence: BTreeMap<u64, (Vec<Range<u64>>, bool)>,
}

impl InFlightRanges {
    /// Adds an I/O after all others, and returns its sequence number.
    pub fn push(&mut self, ranges: Vec<Range<u64>>, is_write: bool) -> u64 {
        self.next += 1;
        self.by_sequence.insert(self.next, (ranges, is_write));
        self.next
    }

    fn may_start(&self, sequence: u64) -> bool {
        let Some((ranges, is_write)) = self.by_sequence.get(&sequence) else { return true };
        let overlaps = |other: &Range<u64>| {
            ranges.iter().any(|range| range.start < other.end && other.start < range.end)
        };

        !self
            .by_sequence
            .range(..sequence)
            .any(|(_, (other, is_other_write))| (*is_write || *is_other_write) && other.iter().any(overlaps))
    }
}

/// The whole sectors that one request writes, and the writes that fill them, in order.
pub(crate) struct WriteRun {
    span: Range<u64>,
    writes: Vec<DataWrite>,
}

pub(crate) fn write_len(write: &DataWrite) -> u64 {
    match &write.source {
        WriteSource::CallerBuffer(range) => range.len() as u64,
        WriteSource::Zeroes(len) | WriteSource::Discard(len) => *len,
        WriteSource::Bytes(bytes) => bytes.len() as u64,
    }
}

/// Fills `to` from a sequence of buffers, starting at byte `from`.
pub(crate) fn copy_out(bufs: &Bufs, mut from: usize, mut to: &mut [u8]) {
    for buf in bufs {
        let available = buf.get(from..).unwrap_or_default();
        let (head, rest) = to.split_at_mut(available.len().min(to.len()));
        head.copy_from_slice(&available[..head.len()]);
        from = from.saturating_sub(buf.len());
        to = rest;
    }
}

/// Copies the content of a write to the start of `to`. `data` is the caller's buffer.
pub(crate) fn fill(to: &mut [u8], write: &DataWrite, data: &Bufs) {
    let to = &mut to[..write_len(write) as usize];
    match &write.source {
        WriteSource::CallerBuffer(range) => copy_out(data, range.start, to),
        WriteSource::Zeroes(_) | WriteSource::Discard(_) => to.fill(0),
        WriteSource::Bytes(bytes) => to.copy_from_slice(bytes),
    }
}

impl WriteRun {
    /// Whether the writes overwrite the whole sector.
    fn covers(&self, sector: &Range<u64>) -> bool {
        let mut ranges: Vec<_> =
            self.writes.iter().map(|write| write.at..write.at + write_len(write)).collect();
        ranges.sort_by_key(|span| span.start);

        let reach =
            ranges.iter().fold(sector.start, |at, span| if span.start <= at { at.max(span.end) } else { at });
        reach >= sector.end
    }
}

impl DiskIo {
    pub(crate) fn sectors(&self, at: u64, len: u64) -> Range<u64> {
        at / self.sector * self.sector..(at + len).next_multiple_of(self.sector)
    }

    /// Runs `work` once all earlier conflicting I/O on these ranges has finished.
    async fn in_sequence<T>(
        &self,
        ranges: Vec<Range<u64>>,
        is_write: bool,
        work: impl Future<Output = T>,
    ) -> T {
        self.start_delayed_writes(&ranges);
        let sequence = self.in_flight_ranges.borrow_mut().push(ranges, is_write);
        self.in_turn(sequence, work).await
    }

    /// Runs the I/O with this sequence number, once all earlier conflicting I/O has finished.
    pub(crate) async fn in_turn<T>(&self, sequence: u64, work: impl Future<Output = T>) -> T {
        self.mount.wait(WaitTopic::DataIo, || self.in_flight_ranges.borrow().may_start(sequence)).await;
        let value = work.await;
        self.in_flight_ranges.borrow_mut().by_sequence.remove(&sequence);
        self.mount.tasks.wake(WaitTopic::DataIo);
        value
    }

    /// Returns when the data I/O of all operations so far has completed.
    pub(crate) async fn await_data_io(&self) -> Result<(), NodeError> {
        self.start_all_delayed_writes();
        let last = self.in_flight_ranges.borrow().next;
        self.mount
            .until(WaitTopic::DataIo, || {
                self.in_flight_ranges.borrow().by_sequence.range(..=last).next().is_none()
            })
            .await
    }

    /// Reads the data from the locations in `pieces`.
    pub(crate) async fn read_data_ranges(&self, pieces: Vec<DataRange>) -> Result<Vec<ReadChunk>, NodeError> {
        let on_disk = |piece: &DataRange| match piece.from {
            DataLocation::Disk(at) => Some(self.sectors(at, piece.len)),
            _ => None,
        };

        let ranges: Vec<Range<u64>> = pieces.iter().filter_map(on_disk).collect();
        let mut read = Vec::new();

        if !ranges.is_empty() {
            let requests =
                ranges.iter().map(|span| self.read_request(span.start, (span.end - span.start) as usize));
            let requests = requests.collect();

            let work = async {
                let read = self.submit_and_wait(requests).await?;
                // If the lease expired in the meantime, the blocks may now belong to another file.
                self.mount.await_lease().await.map(|()| read)
            };

            read = self.in_sequence(ranges, false, work).await?;
        }

        let mut read = read.into_iter().filter_map(|mut request| request.bufs.pop());
        let chunk = |DataRange { len, from }| match from {
            DataLocation::Zeroes => Some(ReadChunk::Read(self.pool.get_zeroed(len as usize))),
            DataLocation::Memory(block, from) => Some(ReadChunk::Cached(block, from..from + len as usize)),
            DataLocation::Disk(at) => read.next().map(|mut buf| {
                let within = (at % self.sector) as usize;
                buf.narrow(within..within + len as usize);
                ReadChunk::Read(buf)
            }),
        };

        Ok(pieces.into_iter().filter_map(chunk).collect())
    }

    pub(crate) fn coalesce_writes(&self, writes: Vec<DataWrite>) -> Vec<WriteRun> {
        let mut writes: Vec<(usize, DataWrite)> = writes.into_iter().enumerate().collect();
        writes.sort_by_key(|(_, write)| write.at);

        let mut runs: Vec<(Range<u64>, Vec<_>)> = Vec::new();
        for (order, write) in writes {
            let span = self.sectors(write.at, write_len(&write));

            // Long runs of zeroes get their own request, so that they need no buffer.
            let is_long_zero_run =
                |write: &DataWrite| matches!(write.source, WriteSource::Zeroes(len) if len > ZEROES_MAX);
            let joins = |(last, writes): &&mut (Range<u64>, Vec<(usize, DataWrite)>)| {
                let has_long_zero_run = || {
                    is_long_zero_run(&write)
                        || writes.last().is_some_and(|(_, write)| is_long_zero_run(write))
                };
                span.start < last.end || span.start == last.end && !has_long_zero_run()
            };

            match runs.last_mut().filter(joins) {
                Some((last, writes)) => {
                    last.end = last.end.max(span.end);
                    writes.push((order, write));
                }
                None => runs.push((span, vec![(order, write)])),
            }
        }

        let run = |(span, mut writes): (Range<u64>, Vec<(usize, DataWrite)>)| {
            writes.sort_by_key(|(order, _)| *order);
            WriteRun { span, writes: writes.into_iter().map(|(_, write)| write).collect() }
        };

        runs.into_iter().map(run).collect()
    }

    /// Performs the data writes of a change. Moves the buffers out of `data` if they all go into one request. With `is_fatal`, a
    /// failure withdraws the mount.
    pub(crate) async fn write_data(
        &self,
        writes: Vec<DataWrite>,
        data: &mut Bufs,
        is_fatal: bool,
    ) -> Result<(), NodeError> {
        if writes.is_empty() {
            return Ok(());
        }

        let runs = self.coalesce_writes(writes);
        let ranges = runs.iter().map(|run| run.span.clone()).collect();
        self.in_sequence(ranges, true, self.write_runs(runs, data, is_fatal)).await
    }

    pub(crate) async fn write_runs(
        &self,
        runs: Vec<WriteRun>,
        data: &mut Bufs,
        is_fatal: bool,
    ) -> Result<(), NodeError> {
        let written = self.submit_runs(runs, data).await;
        if let (Err(NodeError::Io(e)), true) = (&written, is_fatal) {
            // Withdraw, because a commit would expose another file's old data, or a read would miss an acknowledged write.
            self.mount.withdraw(&format!("cannot write file data: {e}"));
        }
        written
    }

    async fn submit_runs(&self, runs: Vec<WriteRun>, data: &mut Bufs) -> Result<(), NodeError> {
        let data_len: usize = data.iter().map(|buf| buf.len()).sum();
        let is_aligned = data.iter().all(|buf| (buf.view().start | buf.len()) % self.sector as usize == 0);
        let mut requests = Vec::new();
        let is_single_run = runs.len() == 1;

        for run in runs {
            let at = run.span.start;
            let bytes = run.span.end - run.span.start;
            requests.push(match &run.writes[..] {
                [DataWrite { source: WriteSource::Zeroes(len), .. }] if *len == bytes => {
                    Request::new(Op::WriteZeroes { unmap: false }, at, bytes)
                }
                [DataWrite { source: WriteSource::Discard(_), .. }] => Request::new(Op::Discard, at, bytes),
                [DataWrite { source: WriteSource::CallerBuffer(range), .. }]
                    if is_single_run && is_aligned && range.len() == data_len && data_len as u64 == bytes =>
                {
                    Request::write(at, std::mem::take(data), false)
                }
                _ => Request::write(
                    at,
                    std::iter::once(self.build_run_buffer(&run, data).await?).collect(),
                    false,
                ),
            });
        }

        self.submit_and_wait(requests).await.map(drop)
    }

    /// Builds the buffer of a run. Reads the sectors that its writes cover only in part.
    async fn build_run_buffer(&self, run: &WriteRun, data: &Bufs) -> Result<Buf, NodeError> {
        let mut buf = self.pool.get((run.span.end - run.span.start) as usize);
        let ends = run.writes.iter().flat_map(|write| [write.at, write.at + write_len(write)]);
        let mut edges: Vec<_> =
            ends.filter(|at| at % self.sector != 0).map(|at| self.sectors(at, 1)).collect();

        edges.sort_by_key(|edge| edge.start);
        edges.dedup();
        edges.retain(|edge| !run.covers(edge));

        if !edges.is_empty() {
            let requests = edges.iter().map(|edge| self.read_request(edge.start, self.sector as usize));
            for read in self.submit_and_wait(requests.collect()).await? {
                copy_out(
                    &read.bufs,
                    0,
                    &mut buf[(read.offset - run.span.start) as usize..][..read.len as usize],
                );
            }
        }

        for write in &run.writes {
            fill(&mut buf[(write.at - run.span.start) as usize..], write, data);
        }
        Ok(buf)
    }
}
