//! Collects small writes in memory, so that their callers do not wait for the disk and adjacent writes become one request.
//!
//! The kernel's own write-back cache cannot do this, because with it the kernel ignores the sizes and times that other nodes set.
//! A delayed write that fails withdraws the mount. Otherwise, reads would return older data than an acknowledged write.
//!
//! Invariant: a run is written before any later I/O on its sectors, before the next commit or fdatasync completes, and before its
//! file's glock is demoted.

use std::collections::BTreeSet;
use std::ops::Range;

use block::Bufs;

use crate::fs::{DataWrite, WriteSource};
use crate::node::disk::DiskIo;
use crate::node::disk::data_io::{fill, write_len};
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;

/// The largest write that is delayed. For a larger one, the copy costs more than the request.
const WRITE_BYTES_MAX: u64 = 64 << 10;
/// The size at which a run is written without waiting for a commit.
const RUN_BYTES_MAX: usize = 512 << 10;
/// The maximum number of runs that are being collected. Each file that is being appended to needs one.
const RUNS_MAX: usize = 16;
/// While this many runs are being written, writes are not delayed, so that their callers wait for the disk.
const WRITING_MAX: usize = 64;

/// Contiguous bytes that belong at a byte offset of the disk.
#[derive(Debug)]
struct DelayedRun {
    at: u64,
    bytes: Vec<u8>,
}

impl DelayedRun {
    fn end(&self) -> u64 {
        self.at + self.bytes.len() as u64
    }
}

/// The writes that have not reached the disk.
#[derive(Debug, Default)]
pub(crate) struct WriteBehind {
    /// The runs that are being collected, least recently used first. No two of them share a sector.
    runs: Vec<DelayedRun>,
    /// The sequence numbers of the runs that are being written.
    writing: BTreeSet<u64>,
}

/// The range that the writes fill, or `None` if they leave a gap.
fn contiguous_span(writes: &[DataWrite]) -> Option<Range<u64>> {
    let span = |write: &DataWrite| write.at..write.at + write_len(write);
    let mut spans: Vec<_> = writes.iter().map(span).collect();
    spans.sort_unstable_by_key(|span| span.start);

    let (first, rest) = spans.split_first()?;
    rest.iter().try_fold(first.clone(), |all, next| {
        (next.start <= all.end).then(|| all.start..all.end.max(next.end))
    })
}

impl DiskIo {
    /// Takes over the data writes of a change. Returns false if the caller must perform them itself.
    pub(crate) fn delay_writes(&self, writes: &[DataWrite], data: &Bufs) -> bool {
        let Some(span) = contiguous_span(writes).filter(|span| span.end - span.start <= WRITE_BYTES_MAX)
        else {
            return false;
        };

        let mut run = {
            let state = &mut *self.write_behind.borrow_mut();
            if state.writing.len() >= WRITING_MAX {
                return false;
            }

            let continued = state.runs.iter().position(|run| (run.at..=run.end()).contains(&span.start));
            continued
                .map_or(DelayedRun { at: span.start, bytes: Vec::new() }, |index| state.runs.remove(index))
        };

        self.start_delayed_writes(&[self.sectors(span.start, span.end - span.start)]);
        run.bytes.resize(run.bytes.len().max((span.end - run.at) as usize), 0);

        for write in writes {
            fill(&mut run.bytes[(write.at - run.at) as usize..], write, data);
        }

        let evicted = {
            let runs = &mut self.write_behind.borrow_mut().runs;
            if run.bytes.len() >= RUN_BYTES_MAX {
                Some(run)
            } else {
                runs.push(run);
                (runs.len() > RUNS_MAX).then(|| runs.remove(0))
            }
        };

        if let Some(run) = evicted {
            self.start_run(run);
        }
        true
    }

    /// Queues the runs that overlap one of these sector-aligned ranges.
    pub(crate) fn start_delayed_writes(&self, ranges: &[Range<u64>]) {
        let overlaps =
            |run: &mut DelayedRun| ranges.iter().any(|range| range.start < run.end() && run.at < range.end);
        let due: Vec<_> = self.write_behind.borrow_mut().runs.extract_if(.., overlaps).collect();
        for run in due {
            self.start_run(run);
        }
    }

    /// Queues all runs.
    pub(crate) fn start_all_delayed_writes(&self) {
        self.start_delayed_writes(std::slice::from_ref(&(0..u64::MAX)));
    }

    /// Returns when the writes that were delayed so far have completed.
    pub(crate) async fn await_delayed_writes(&self) -> Result<(), NodeError> {
        self.start_all_delayed_writes();
        let last = self.write_behind.borrow().writing.last().copied();
        let is_written =
            || self.write_behind.borrow().writing.first().is_none_or(|first| Some(*first) > last);

        self.mount.until(WaitTopic::DataIo, is_written).await
    }

    fn start_run(&self, DelayedRun { at, bytes }: DelayedRun) {
        let sequence =
            self.in_flight_ranges.borrow_mut().push(vec![self.sectors(at, bytes.len() as u64)], true);
        self.write_behind.borrow_mut().writing.insert(sequence);

        self.mount.start(&self.me, async move |this| {
            let runs = this.coalesce_writes(vec![DataWrite { at, source: WriteSource::Bytes(bytes) }]);
            let work =
                async { this.mount.withdraw_on_error(this.write_runs(runs, &mut Bufs::new(), true).await) };
            this.in_turn(sequence, work).await;
            this.write_behind.borrow_mut().writing.remove(&sequence);
            this.mount.tasks.wake(WaitTopic::DataIo);
        });
    }
}
