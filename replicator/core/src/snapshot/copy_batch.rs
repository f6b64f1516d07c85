//! A batch of chunks that are copied together, and the order of its requests.

use std::collections::BTreeSet;
use std::ops::Range;

use base::bytes::is_zero;
use block::{Buf, Bufs, IoError, IoErrorKind, Op, PAGE_BYTES, Pool, Request};

use crate::snapshot::chunk_map::ChunkLocation;
use crate::snapshot::shared_state::Snapshot;

/// Maximum size of a batch, unless a single chunk is larger.
const BATCH_BYTES: u64 = 4 << 20;

/// Where a request goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IoTarget {
    Disk,
    Store,
}

/// Requests to submit, each with the index that identifies its completion.
pub(crate) type BatchRequests = Vec<(usize, IoTarget, Request)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CopyStep {
    Copy,
    FlushData,
    WriteMap,
    FlushMap,
    /// Records in the store that copying has stopped.
    RecordInvalidation,
    Done,
}

/// The state machine that copies one batch.
pub(crate) struct CopyBatch {
    step: CopyStep,
    /// The number of requests in flight.
    in_flight: usize,
    chunks: Vec<(u64, ChunkLocation)>,
    /// The bytes that the batch adds to the store.
    stored_bytes: u64,
    /// The free space when the batch started, which limits `stored_bytes`.
    free_bytes: u64,
    /// Why a chunk could not be copied.
    pub copy_error: Option<IoError>,
    /// Why copying has stopped.
    pub invalidation_error: Option<IoError>,
    /// The store has recorded that copying has stopped.
    pub is_recorded: bool,
}

impl CopyBatch {
    /// The maximum number of chunks in a batch.
    pub fn chunks_max(snapshot: &Snapshot) -> usize {
        (BATCH_BYTES / snapshot.header.chunk_bytes).max(1) as usize
    }

    /// Starts a batch by reading its chunks from the disk.
    pub fn begin(chunks: BTreeSet<u64>, snapshot: &Snapshot, pool: &Pool) -> (CopyBatch, BatchRequests) {
        let size = snapshot.header.chunk_bytes;
        let read = |(index, chunk): (usize, &u64)| {
            let start = chunk * size;
            let len = size.min(snapshot.header.size_bytes - start);
            (index, IoTarget::Disk, Request::read(start, Bufs::from_iter([pool.get(len as usize)])))
        };

        let requests: BatchRequests = chunks.iter().enumerate().map(read).collect();
        let batch = CopyBatch {
            step: CopyStep::Copy,
            in_flight: requests.len(),
            chunks: chunks.into_iter().map(|chunk| (chunk, ChunkLocation::Lost)).collect(),
            stored_bytes: 0,
            free_bytes: snapshot.free_space(),
            copy_error: None,
            invalidation_error: None,
            is_recorded: false,
        };

        (batch, requests)
    }

    /// Whether the batch contains any of these chunks.
    pub fn contains_any(&self, range: Range<u64>) -> bool {
        let at = self.chunks.partition_point(|(chunk, _)| *chunk < range.start);
        self.chunks.get(at).is_some_and(|(chunk, _)| *chunk < range.end)
    }

    /// Whether the batch has finished, so that its chunks may be overwritten on the disk.
    pub fn is_done(&self) -> bool {
        self.step == CopyStep::Done
    }

    /// Completes the request `index`, and returns the requests that follow.
    pub fn complete_request(&mut self, index: usize, request: Request, snapshot: &Snapshot) -> BatchRequests {
        self.in_flight -= 1;
        let failed = request.result.err();

        if self.step == CopyStep::Copy {
            if let Some(write) = self.handle_chunk_io(index, request, snapshot) {
                self.in_flight += 1;
                return vec![(index, IoTarget::Store, write)];
            }
        } else if self.step == CopyStep::RecordInvalidation {
            self.is_recorded = failed.is_none();
        } else if self.invalidation_error.is_none() {
            self.invalidation_error = failed;
        }

        if self.in_flight > 0 {
            return BatchRequests::new();
        }

        let requests = self.next_step(snapshot);
        self.in_flight = requests.len();
        requests
    }

    /// Handles a chunk that was read from the disk or written to the store.
    fn handle_chunk_io(&mut self, index: usize, request: Request, snapshot: &Snapshot) -> Option<Request> {
        let (chunk, location) = self.chunks.get_mut(index)?;
        let size = snapshot.header.chunk_bytes;
        if let Err(error) = request.result {
            self.stored_bytes -= if *location == ChunkLocation::Store { size } else { 0 };
            *location = ChunkLocation::Lost;
            self.copy_error.get_or_insert(error);
            return None;
        }

        if request.op != Op::Read {
            return None;
        }

        if request.bufs.iter().all(|buf| is_zero(buf)) {
            *location = ChunkLocation::Zeroes;
            return None;
        }

        if self.stored_bytes + size > self.free_bytes {
            self.copy_error.get_or_insert(IoErrorKind::NoSpace.into());
            return None;
        }

        self.stored_bytes += size;
        *location = ChunkLocation::Store;
        Some(Request::write(snapshot.layout.data + *chunk * size, request.bufs, false))
    }

    fn next_step(&mut self, snapshot: &Snapshot) -> BatchRequests {
        let write =
            |at: u64, bytes: &[u8], fua| Request::write(at, Bufs::from_iter([Buf::copy_of(bytes)]), fua);
        if self.invalidation_error.is_some() && self.step != CopyStep::RecordInvalidation {
            snapshot.invalidate();
            self.step = CopyStep::RecordInvalidation;
            return vec![(
                0,
                IoTarget::Store,
                write(snapshot.layout.invalidation_marker, &[1; PAGE_BYTES], true),
            )];
        }

        match self.step {
            CopyStep::Copy if self.stored_bytes > 0 => {
                self.step = CopyStep::FlushData;
                vec![(0, IoTarget::Store, Request::flush())]
            }
            CopyStep::Copy | CopyStep::FlushData => {
                self.step = CopyStep::WriteMap;
                let pages = snapshot.record_locations(&self.chunks).into_iter().enumerate();
                pages.map(|(index, (at, bytes))| (index, IoTarget::Store, write(at, &bytes, false))).collect()
            }
            CopyStep::WriteMap => {
                self.step = CopyStep::FlushMap;
                vec![(0, IoTarget::Store, Request::flush())]
            }
            CopyStep::FlushMap | CopyStep::RecordInvalidation | CopyStep::Done => {
                self.step = CopyStep::Done;
                BatchRequests::new()
            }
        }
    }
}
