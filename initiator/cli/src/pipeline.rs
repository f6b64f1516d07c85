//! Sequential device I/O on one thread, with several requests in flight.
//!
//! ```text
//!   PipelinedReader::read ◀─ in order ─ window of reads ◀── IoPipeline (the thread's ring) ──▶ writes in flight ◀─ PipelinedWriter::submit_write
//! ```
//!
//! The reader and the writer each drive the shared ring while they wait, so reads continue while a write is pending.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use block::{
    BlockDevice, Buf, Channel, CompletionHandler, Extent, ExtentState, Geometry, IoError, IoErrorKind, Op,
    Request,
};
use reactor::{Ring, clock};

/// The size of one request, in bytes.
pub const CHUNK_BYTES: u64 = 1 << 20;
/// The range covered by one mapping request, on devices that report holes.
const MAP_RANGE_BYTES: u64 = 1 << 30;

/// The calling thread's io_uring.
pub struct IoPipeline(Rc<Ring>);

impl IoPipeline {
    /// Creates a ring for the calling thread.
    pub fn new() -> std::io::Result<Rc<IoPipeline>> {
        Ring::new().map(|ring| Rc::new(IoPipeline(ring)))
    }

    fn open(&self, device: &Arc<dyn BlockDevice>) -> Result<Rc<dyn Channel>, IoError> {
        device.open(&self.0.channel_context())
    }

    /// Waits for completions and dispatches them.
    fn poll_completions(&self) -> Result<(), IoError> {
        if self.0.completions().run() > 0 {
            return Ok(());
        }

        let waited = self.0.submit_and_wait(clock::now() + Duration::from_secs(1));
        waited.map_err(|e| IoError { errno: e.raw_os_error(), ..IoErrorKind::Other.into() })?;

        while self.0.next_event().is_some() {}

        self.0.completions().run();
        Ok(())
    }
}

/// A queue of completed requests and their tokens.
#[derive(Default)]
struct CompletedRequests(RefCell<VecDeque<(u64, Request)>>);

impl CompletionHandler for CompletedRequests {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().push_back((token, request));
    }
}

/// A chunk of a device's content.
pub enum ContentChunk {
    /// Data that was read.
    Data(Buf),
    /// A hole of this many bytes, which reads as zeroes.
    Hole(u64),
}

impl ContentChunk {
    /// The length in bytes.
    pub fn bytes(&self) -> u64 {
        match self {
            ContentChunk::Data(buf) => buf.len() as u64,
            ContentChunk::Hole(len) => *len,
        }
    }
}

enum ReadSlot {
    Pending,
    Ready(Result<ContentChunk, IoError>),
}

/// Reads a range of a device in order.
pub struct PipelinedReader {
    pipeline: Rc<IoPipeline>,
    channel: Rc<dyn Channel>,
    completed: Rc<CompletedRequests>,
    depth: usize,
    /// Whether the device reports holes.
    reports_holes: bool,
    mapped: VecDeque<Extent>,
    next: u64,
    end: u64,
    /// The token of the first slot in `window`.
    first_token: u64,
    window: VecDeque<ReadSlot>,
}

impl PipelinedReader {
    /// Reads `device` from `start` to `end` with `depth` requests in flight.
    pub fn new(
        pipeline: &Rc<IoPipeline>,
        device: &Arc<dyn BlockDevice>,
        (start, end): (u64, u64),
        depth: usize,
    ) -> Result<PipelinedReader, IoError> {
        Ok(PipelinedReader {
            pipeline: Rc::clone(pipeline),
            channel: pipeline.open(device)?,
            completed: Rc::default(),
            depth,
            reports_holes: device.features().maps,
            mapped: VecDeque::new(),
            next: start,
            end,
            first_token: 0,
            window: VecDeque::new(),
        })
    }

    /// Returns the next chunk, or `None` at the end.
    pub fn read(&mut self) -> Result<Option<ContentChunk>, IoError> {
        loop {
            self.fill()?;
            self.collect_completions();

            match self.window.pop_front() {
                Some(ReadSlot::Ready(chunk)) => {
                    self.first_token += 1;
                    return chunk.map(Some);
                }
                Some(ReadSlot::Pending) => {
                    self.window.push_front(ReadSlot::Pending);
                    self.pipeline.poll_completions()?;
                }
                None => return Ok(None),
            }
        }
    }

    fn submit(&mut self, mut request: Request) {
        let token = self.first_token + self.window.len() as u64;
        request.push_frame(Rc::clone(&self.completed) as Rc<dyn CompletionHandler>, token);
        self.window.push_back(ReadSlot::Pending);
        self.channel.submit(request);
    }

    fn fill(&mut self) -> Result<(), IoError> {
        while self.next < self.end && self.window.len() < self.depth {
            if self.reports_holes && self.mapped.is_empty() && !self.request_extents()? {
                continue;
            }

            let run = self.mapped.front().copied().filter(|_| self.reports_holes);
            let left = run.map_or(self.end, |e| e.offset + e.len).min(self.end) - self.next;
            let hole = run.is_some_and(|e| e.state == ExtentState::Hole);
            let len = left.min(if hole { MAP_RANGE_BYTES } else { CHUNK_BYTES });

            if hole {
                self.window.push_back(ReadSlot::Ready(Ok(ContentChunk::Hole(len))));
            } else {
                let buf = self.pipeline.0.pool().get(len as usize);
                self.submit(Request::read(self.next, std::iter::once(buf).collect()));
            }

            self.next += len;
            if len == left {
                self.mapped.pop_front();
            }
        }
        Ok(())
    }

    /// Requests the extents from `next` on. Returns false if the device turns out not to report them.
    fn request_extents(&mut self) -> Result<bool, IoError> {
        // Wait only for this request. Earlier reads stay in flight in the meantime.
        let token = u64::MAX;
        let mut request = Request::new(Op::Map, self.next, MAP_RANGE_BYTES.min(self.end - self.next));
        request.push_frame(Rc::clone(&self.completed) as Rc<dyn CompletionHandler>, token);
        self.channel.submit(request);

        let done = loop {
            let at = self.completed.0.borrow().iter().position(|(t, _)| *t == token);
            match at.and_then(|at| self.completed.0.borrow_mut().remove(at)) {
                Some((_, done)) => break done,
                None => self.pipeline.poll_completions()?,
            }
        };

        // Accept the reply only if its extents start at `next` and are contiguous.
        let mut at = self.next;
        let is_contiguous = done.extents.iter().all(|e| {
            let fits = e.offset == at && e.len > 0 && e.len <= MAP_RANGE_BYTES;
            at = e.offset.saturating_add(e.len);
            fits
        });

        self.reports_holes = done.result.is_ok() && is_contiguous && !done.extents.is_empty();
        self.mapped = if self.reports_holes { done.extents.into() } else { VecDeque::new() };
        Ok(self.reports_holes)
    }

    fn collect_completions(&mut self) {
        while let Some((token, mut request)) = self.completed.0.borrow_mut().pop_front() {
            let slot = token.checked_sub(self.first_token).and_then(|at| self.window.get_mut(at as usize));
            let chunk = match (request.result, request.bufs.pop()) {
                (Ok(()), Some(buf)) => Ok(ContentChunk::Data(buf)),
                (Ok(()), None) => Err(IoErrorKind::Other.into()),
                (Err(e), _) => Err(e),
            };

            if let Some(slot) = slot {
                *slot = ReadSlot::Ready(chunk);
            }
        }
    }
}

impl Drop for PipelinedReader {
    /// Waits for the reads in flight and discards them, because the ring must outlive them.
    fn drop(&mut self) {
        while self.window.iter().any(|slot| matches!(slot, ReadSlot::Pending)) {
            self.collect_completions();
            if self.pipeline.poll_completions().is_err() {
                return;
            }

            self.collect_completions();
        }
    }
}

/// Writes to a device with several requests in flight.
pub struct PipelinedWriter {
    pipeline: Rc<IoPipeline>,
    channel: Rc<dyn Channel>,
    completed: Rc<CompletedRequests>,
    depth: usize,
    in_flight: usize,
    /// Whether the device supports write-zeroes requests.
    supports_write_zeroes: bool,
    failed: Option<IoError>,
}

impl PipelinedWriter {
    /// Writes `device` with `depth` requests in flight.
    pub fn new(
        pipeline: &Rc<IoPipeline>,
        device: &Arc<dyn BlockDevice>,
        depth: usize,
    ) -> Result<PipelinedWriter, IoError> {
        let channel = pipeline.open(device)?;
        Ok(PipelinedWriter {
            pipeline: Rc::clone(pipeline),
            channel,
            completed: Rc::default(),
            depth,
            in_flight: 0,
            supports_write_zeroes: true,
            failed: None,
        })
    }

    /// Submits a write of `chunk` at `offset`. An error may belong to an earlier chunk.
    pub fn submit_write(&mut self, offset: u64, chunk: ContentChunk) -> Result<(), IoError> {
        match chunk {
            ContentChunk::Data(buf) => {
                self.submit(Request::write(offset, std::iter::once(buf).collect(), false))
            }
            ContentChunk::Hole(len) => self.submit_zeroes(offset, len),
        }
    }

    fn submit_zeroes(&mut self, offset: u64, len: u64) -> Result<(), IoError> {
        if self.supports_write_zeroes {
            return self.submit(Request::new(Op::WriteZeroes { unmap: true }, offset, len));
        }

        let mut done = 0;
        while done < len {
            let part = (len - done).min(CHUNK_BYTES);
            let zeroes = Buf::zeroed(part as usize);
            self.submit(Request::write(offset + done, std::iter::once(zeroes).collect(), false))?;
            done += part;
        }

        Ok(())
    }

    fn submit(&mut self, mut request: Request) -> Result<(), IoError> {
        self.wait_for(self.depth - 1)?;
        request.push_frame(Rc::clone(&self.completed) as Rc<dyn CompletionHandler>, 0);
        self.in_flight += 1;
        self.channel.submit(request);
        Ok(())
    }

    /// Waits until at most `max_in_flight` requests are in flight.
    fn wait_for(&mut self, max_in_flight: usize) -> Result<(), IoError> {
        loop {
            let mut unsupported = Vec::new();
            while let Some((_, request)) = self.completed.0.borrow_mut().pop_front() {
                self.in_flight -= 1;
                match request.result {
                    Err(e)
                        if e.kind == IoErrorKind::Unsupported
                            && matches!(request.op, Op::WriteZeroes { .. }) =>
                    {
                        unsupported.push((request.offset, request.len));
                    }
                    Err(e) => self.failed = self.failed.or(Some(e)),
                    Ok(()) => {}
                }
            }

            if let Some(e) = self.failed {
                return Err(e);
            }

            for (offset, len) in unsupported {
                self.supports_write_zeroes = false;
                self.submit_zeroes(offset, len)?;
            }

            if self.in_flight <= max_in_flight {
                return Ok(());
            }

            self.pipeline.poll_completions()?;
        }
    }

    /// Waits until all submitted data is on stable storage.
    pub fn flush(&mut self) -> Result<(), IoError> {
        self.wait_for(0)?;
        self.submit(Request::flush())?;
        self.wait_for(0)
    }
}

impl Drop for PipelinedWriter {
    fn drop(&mut self) {
        while self.in_flight > 0 {
            while self.completed.0.borrow_mut().pop_front().is_some() {
                self.in_flight -= 1;
            }
            if self.in_flight > 0 && self.pipeline.poll_completions().is_err() {
                return;
            }
        }
    }
}

/// Checks that the source fits on the destination, and is a whole number of the destination's blocks.
pub fn check_destination_fits(from: &Geometry, to: &Geometry) -> anyhow::Result<()> {
    let block = u64::from(to.logical_block_bytes);
    if from.size_bytes > to.size_bytes {
        anyhow::bail!(
            "the source has {} bytes, but the destination has only {}",
            from.size_bytes,
            to.size_bytes
        );
    }

    if !from.size_bytes.is_multiple_of(block) {
        anyhow::bail!(
            "the source size of {} bytes is not a multiple of the destination's block size of {block}",
            from.size_bytes
        );
    }
    Ok(())
}
