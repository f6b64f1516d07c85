//! Devices read and written in order by one thread, with several requests in flight.
//!
//! ```text
//!   Reader::next ◀─ in order ─ window of reads ◀── Lane (the thread's ring) ──▶ writes in flight ◀─ Writer::put
//! ```
//!
//! Whoever waits turns the ring for both, so that reads go on while a write is waited for.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use block::{
    BlockDevice, Buf, Channel, Complete, Extent, ExtentState, Geometry, IoError, IoErrorKind, Op, Request,
};
pub use clvm_engine::copy::is_zero;
use reactor::{Ring, clock};

/// Bytes of one request.
pub const PIECE: u64 = 1 << 20;
/// Bytes that are asked about at a time, where a device tells holes from data.
const MAP: u64 = 1 << 30;

/// The thread's ring.
pub struct Lane(Rc<Ring>);

impl Lane {
    /// One for the calling thread.
    pub fn new() -> std::io::Result<Rc<Lane>> {
        Ring::new().map(|ring| Rc::new(Lane(ring)))
    }

    fn open(&self, device: &Arc<dyn BlockDevice>) -> Result<Rc<dyn Channel>, IoError> {
        device.open(&self.0.channel_context())
    }

    /// Waits until something is completed, and hands it to its owner.
    fn turn(&self) -> Result<(), IoError> {
        if self.0.completions().run() > 0 {
            return Ok(());
        }
        let turned = self.0.turn(clock::now() + Duration::from_secs(1));
        turned.map_err(|e| IoError { errno: e.raw_os_error(), ..IoErrorKind::Other.into() })?;
        while self.0.next_event().is_some() {}
        self.0.completions().run();
        Ok(())
    }
}

/// Requests that came back, with their tokens.
#[derive(Default)]
struct Back(RefCell<VecDeque<(u64, Request)>>);

impl Complete for Back {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().push_back((token, request));
    }
}

/// A piece of a device's content.
pub enum Piece {
    /// These bytes.
    Data(Buf),
    /// So many zeroes that are stored nowhere.
    Hole(u64),
}

impl Piece {
    /// Its length, bytes.
    pub fn len(&self) -> u64 {
        match self {
            Piece::Data(buf) => buf.len() as u64,
            Piece::Hole(len) => *len,
        }
    }
}

enum Slot {
    Waits,
    Here(Result<Piece, IoError>),
}

/// Reads a device from one place to another, in order.
pub struct Reader {
    lane: Rc<Lane>,
    channel: Rc<dyn Channel>,
    back: Rc<Back>,
    depth: usize,
    /// Whether the device tells holes from data.
    maps: bool,
    mapped: VecDeque<Extent>,
    next: u64,
    end: u64,
    /// Token of the first slot.
    first: u64,
    window: VecDeque<Slot>,
}

impl Reader {
    /// Reads `device` from `start` to `end` with `depth` requests in flight.
    pub fn new(
        lane: &Rc<Lane>,
        device: &Arc<dyn BlockDevice>,
        (start, end): (u64, u64),
        depth: usize,
    ) -> Result<Reader, IoError> {
        Ok(Reader {
            lane: Rc::clone(lane),
            channel: lane.open(device)?,
            back: Rc::default(),
            depth,
            maps: device.features().maps,
            mapped: VecDeque::new(),
            next: start,
            end,
            first: 0,
            window: VecDeque::new(),
        })
    }

    /// The next piece; none at the end.
    pub fn next(&mut self) -> Result<Option<Piece>, IoError> {
        loop {
            self.fill()?;
            self.sort();
            match self.window.pop_front() {
                Some(Slot::Here(piece)) => {
                    self.first += 1;
                    return piece.map(Some);
                }
                Some(Slot::Waits) => {
                    self.window.push_front(Slot::Waits);
                    self.lane.turn()?;
                }
                None => return Ok(None),
            }
        }
    }

    fn submit(&mut self, mut request: Request) {
        let token = self.first + self.window.len() as u64;
        request.push_frame(Rc::clone(&self.back) as Rc<dyn Complete>, token);
        self.window.push_back(Slot::Waits);
        self.channel.submit(request);
    }

    fn fill(&mut self) -> Result<(), IoError> {
        while self.next < self.end && self.window.len() < self.depth {
            if self.maps && self.mapped.is_empty() && !self.ask()? {
                continue;
            }
            let run = self.mapped.front().copied().filter(|_| self.maps);
            let left = run.map_or(self.end, |e| e.offset + e.len).min(self.end) - self.next;
            let hole = run.is_some_and(|e| e.state == ExtentState::Hole);
            let len = left.min(if hole { MAP } else { PIECE });
            if hole {
                self.window.push_back(Slot::Here(Ok(Piece::Hole(len))));
            } else {
                let buf = self.lane.0.pool().get(len as usize);
                self.submit(Request::read(self.next, std::iter::once(buf).collect()));
            }
            self.next += len;
            if len == left {
                self.mapped.pop_front();
            }
        }
        Ok(())
    }

    /// Asks what is mapped from `next` on. False where the device does not say after all.
    fn ask(&mut self) -> Result<bool, IoError> {
        // The answer is waited for alone: reads before it are on their way meanwhile.
        let token = u64::MAX;
        let mut request = Request::new(Op::Map, self.next, MAP.min(self.end - self.next));
        request.push_frame(Rc::clone(&self.back) as Rc<dyn Complete>, token);
        self.channel.submit(request);
        let done = loop {
            let at = self.back.0.borrow().iter().position(|(t, _)| *t == token);
            match at.and_then(|at| self.back.0.borrow_mut().remove(at)) {
                Some((_, done)) => break done,
                None => self.lane.turn()?,
            }
        };
        // Extents in order, from `next` on without a gap: what else comes is no answer.
        let mut at = self.next;
        let whole = done.extents.iter().all(|e| {
            let fits = e.offset == at && e.len > 0 && e.len <= MAP;
            at = e.offset.saturating_add(e.len);
            fits
        });
        self.maps = done.result.is_ok() && whole && !done.extents.is_empty();
        self.mapped = if self.maps { done.extents.into() } else { VecDeque::new() };
        Ok(self.maps)
    }

    fn sort(&mut self) {
        while let Some((token, mut request)) = self.back.0.borrow_mut().pop_front() {
            let slot = token.checked_sub(self.first).and_then(|at| self.window.get_mut(at as usize));
            let piece = match (request.result, request.bufs.pop()) {
                (Ok(()), Some(buf)) => Ok(Piece::Data(buf)),
                (Ok(()), None) => Err(IoErrorKind::Other.into()),
                (Err(e), _) => Err(e),
            };
            if let Some(slot) = slot {
                *slot = Slot::Here(piece);
            }
        }
    }
}

impl Drop for Reader {
    /// Requests that are out come back to a `Back` that nobody reads; the ring must not go before them.
    fn drop(&mut self) {
        while self.window.iter().any(|slot| matches!(slot, Slot::Waits)) {
            self.sort();
            if self.lane.turn().is_err() {
                return;
            }
            self.sort();
        }
    }
}

/// Writes a device.
pub struct Writer {
    lane: Rc<Lane>,
    channel: Rc<dyn Channel>,
    back: Rc<Back>,
    depth: usize,
    out: usize,
    /// The device makes zeroes by itself.
    zeroes: bool,
    failed: Option<IoError>,
}

impl Writer {
    /// Writes `device` with `depth` requests in flight.
    pub fn new(lane: &Rc<Lane>, device: &Arc<dyn BlockDevice>, depth: usize) -> Result<Writer, IoError> {
        let channel = lane.open(device)?;
        Ok(Writer {
            lane: Rc::clone(lane),
            channel,
            back: Rc::default(),
            depth,
            out: 0,
            zeroes: true,
            failed: None,
        })
    }

    /// Writes `piece` at `offset`, soon. An error may be that of an earlier piece.
    pub fn put(&mut self, offset: u64, piece: Piece) -> Result<(), IoError> {
        match piece {
            Piece::Data(buf) => self.submit(Request::write(offset, std::iter::once(buf).collect(), false)),
            Piece::Hole(len) => self.put_zeroes(offset, len),
        }
    }

    fn put_zeroes(&mut self, offset: u64, len: u64) -> Result<(), IoError> {
        if self.zeroes {
            return self.submit(Request::new(Op::WriteZeroes { unmap: true }, offset, len));
        }
        let mut done = 0;
        while done < len {
            let part = (len - done).min(PIECE);
            let zeroes = Buf::zeroed(part as usize);
            self.submit(Request::write(offset + done, std::iter::once(zeroes).collect(), false))?;
            done += part;
        }
        Ok(())
    }

    fn submit(&mut self, mut request: Request) -> Result<(), IoError> {
        self.wait_for(self.depth - 1)?;
        request.push_frame(Rc::clone(&self.back) as Rc<dyn Complete>, 0);
        self.out += 1;
        self.channel.submit(request);
        Ok(())
    }

    /// Waits until at most `out` requests are in flight.
    fn wait_for(&mut self, out: usize) -> Result<(), IoError> {
        loop {
            let mut unsupported = Vec::new();
            while let Some((_, request)) = self.back.0.borrow_mut().pop_front() {
                self.out -= 1;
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
                self.zeroes = false;
                self.put_zeroes(offset, len)?;
            }
            if self.out <= out {
                return Ok(());
            }
            self.lane.turn()?;
        }
    }

    /// Everything that was put is on the medium when this returns.
    pub fn flush(&mut self) -> Result<(), IoError> {
        self.wait_for(0)?;
        self.submit(Request::flush())?;
        self.wait_for(0)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        while self.out > 0 {
            while self.back.0.borrow_mut().pop_front().is_some() {
                self.out -= 1;
            }
            if self.out > 0 && self.lane.turn().is_err() {
                return;
            }
        }
    }
}

/// The part of a device that a whole number of both devices' blocks covers, or why it cannot be copied.
pub fn blocks_fit(from: &Geometry, to: &Geometry) -> Result<(), String> {
    let block = u64::from(to.logical_block_bytes);
    if from.size_bytes > to.size_bytes {
        return Err(format!("{} bytes do not fit into {}", from.size_bytes, to.size_bytes));
    }
    if !from.size_bytes.is_multiple_of(block) {
        return Err(format!("{} bytes are no whole number of blocks of {block}", from.size_bytes));
    }
    Ok(())
}
