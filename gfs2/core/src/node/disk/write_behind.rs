//! Collects small appends in memory, so that many of them reach the disk as one request.
//!
//! Data past the old end of a file is unreachable on the disk until a commit records the new size, and an I/O error on such data
//! withdraws the mount. Delaying the write until the commit therefore loses nothing that a crash would have preserved.
//!
//! Invariant: a run is queued for writing before any later I/O on its sectors, and before the next commit.

use std::ops::Range;

use block::Bufs;

use crate::fs::{DataWrite, WriteSource};
use crate::node::disk::DiskIo;
use crate::node::disk::data_io::{fill, write_len};

/// The largest append that is delayed. For a larger one, the copy costs more than the request.
const APPEND_BYTES_MAX: u64 = 64 << 10;
/// The size at which a run is written without waiting for a commit.
const RUN_BYTES_MAX: usize = 512 << 10;
/// The maximum number of runs that are being collected. Each file that is being appended to needs one.
const RUNS_MAX: usize = 16;
/// While this many runs are being written, appends are not delayed, so that their callers wait for the disk.
const WRITING_MAX: usize = 16;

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

/// The appends that have not reached the disk.
#[derive(Debug, Default)]
pub(crate) struct WriteBehind {
    /// The runs that are being collected, least recently used first. No two of them share a sector.
    runs: Vec<DelayedRun>,
    /// The number of runs that are being written.
    writing: usize,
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
    /// Takes over the writes of a change that lies entirely past the old end of its file. Returns false if the caller must perform
    /// them itself.
    pub(crate) fn delay_append(&self, writes: &[DataWrite], data: &Bufs) -> bool {
        let Some(span) = contiguous_span(writes).filter(|span| span.end - span.start <= APPEND_BYTES_MAX)
        else {
            return false;
        };

        let mut run = {
            let state = &mut *self.write_behind.borrow_mut();
            if state.writing >= WRITING_MAX {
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

    fn start_run(&self, DelayedRun { at, bytes }: DelayedRun) {
        let sequence =
            self.in_flight_ranges.borrow_mut().push(vec![self.sectors(at, bytes.len() as u64)], true);
        self.write_behind.borrow_mut().writing += 1;

        self.mount.start(&self.me, async move |this| {
            let runs = this.coalesce_writes(vec![DataWrite { at, source: WriteSource::Bytes(bytes) }]);
            let work =
                async { this.mount.withdraw_on_error(this.write_runs(runs, &mut Bufs::new(), true).await) };
            this.in_turn(sequence, work).await;
            this.write_behind.borrow_mut().writing -= 1;
        });
    }
}
