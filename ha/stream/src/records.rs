//! Bytes to records and back: 4 bytes with kind and length, the sealed bytes, and their code.
//!
//! Large buffers are sealed in their place, and opened on their way to where they are wanted: a byte is touched once at each end.

use aes_gcm::aead::inout::InOutBuf;
use block::{Buf, RxBatch, Segment, TxBatch};

use crate::Fault;
use crate::keys::{CODE, Keys};

/// Bytes of a record before it is sealed.
pub const RECORD_BYTES_MAX: usize = 16 << 10;
/// Bytes of a record's head.
pub(crate) const HEAD: usize = 4;
/// Records that wait to be opened: of a full buffer, at most one is cut and has to be moved.
const ROOM: usize = 8 * (RECORD_BYTES_MAX + HEAD + CODE);

/// Bytes of the stream.
const DATA: u8 = 0;
/// The stream is over before it began: why.
pub(crate) const REFUSAL: u8 = 1;

fn head(kind: u8, len: usize) -> [u8; HEAD] {
    let mut head = (len as u32).to_be_bytes();
    head[0] = kind;
    head
}

/// A [`Sealer`] on its way to another thread.
#[derive(Debug)]
pub struct LooseSealer(Keys);

/// An [`Opener`] on its way to another thread.
#[derive(Debug)]
pub struct LooseOpener {
    keys: Keys,
    /// Bytes that were opened and not read, and those that are still sealed.
    open: Vec<u8>,
    sealed: Vec<u8>,
}

impl LooseSealer {
    /// For the thread that it is on now.
    pub fn settle(self) -> Sealer {
        Sealer::new(self.0)
    }
}

impl LooseOpener {
    /// For the thread that it is on now.
    pub fn settle(self) -> Opener {
        let mut opener = Opener::new(self.keys);
        opener.put(&self.open);
        opener.put(&self.sealed);
        opener.open = self.open.len();
        opener
    }
}

/// Seals what is sent.
#[derive(Debug)]
pub struct Sealer {
    keys: Keys,
    /// Becomes the next batch.
    spare: TxBatch,
}

impl Sealer {
    pub(crate) fn new(keys: Keys) -> Sealer {
        Sealer { keys, spare: TxBatch::default() }
    }

    /// For another thread.
    pub fn loosen(self) -> LooseSealer {
        LooseSealer(self.keys)
    }

    /// One record by itself.
    pub(crate) fn record(&mut self, kind: u8, bytes: &[u8]) -> Option<Vec<u8>> {
        let bytes = &bytes[..bytes.len().min(RECORD_BYTES_MAX)];
        let head = head(kind, bytes.len());
        let mut out = [&head, bytes].concat();
        let code = self.keys.seal(&head, &mut out[HEAD..])?;
        out.extend(code);
        Some(out)
    }

    /// Makes records of everything that a send has. Its buffers are sealed where they are.
    pub fn seal(&mut self, batch: &mut TxBatch) -> Result<(), Fault> {
        let mut sealed = std::mem::take(&mut self.spare);
        sealed.bufs = std::mem::take(&mut batch.bufs);
        for segment in &batch.segments {
            let (Segment::Header { start, len } | Segment::Buf { start, len, .. }) = *segment else {
                // Only a target sends what cannot be sealed where it is.
                return Err(Fault::Changed);
            };
            let end = (start + len) as usize;
            for at in (start as usize..end).step_by(RECORD_BYTES_MAX) {
                let piece = at..end.min(at + RECORD_BYTES_MAX);
                let (len, head) = (piece.len(), head(DATA, piece.len()));
                sealed.put(&head);
                let code = match *segment {
                    Segment::Buf { index, .. } => {
                        sealed.put_piece(index, at, len);
                        self.keys.seal(&head, &mut sealed.bufs[index as usize][piece])
                    }
                    _ => {
                        let place = sealed.headers.len();
                        sealed.put(&batch.headers[piece]);
                        self.keys.seal(&head, &mut sealed.headers[place..])
                    }
                };
                sealed.put(&code.ok_or(Fault::Changed)?);
            }
        }
        batch.reset();
        self.spare = std::mem::replace(batch, sealed);
        Ok(())
    }
}

/// Opens what is received.
pub struct Opener {
    keys: Keys,
    /// Bytes `start..end` are there. It is away while the kernel writes to it.
    buffer: Option<Buf>,
    start: usize,
    end: usize,
    /// At `start`: bytes that were opened in their place and not read yet.
    open: usize,
    /// What follows these of their record.
    tail: usize,
}

impl std::fmt::Debug for Opener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Opener({} bytes)", self.end - self.start)
    }
}

/// A record that is there whole.
struct Whole {
    kind: u8,
    head: [u8; HEAD],
    len: usize,
}

impl Opener {
    pub(crate) fn new(keys: Keys) -> Opener {
        Opener { keys, buffer: Some(Buf::zeroed(ROOM)), start: 0, end: 0, open: 0, tail: 0 }
    }

    /// For another thread.
    pub fn loosen(self) -> LooseOpener {
        let there = self.buffer.as_ref().and_then(|buffer| buffer.get(self.start..self.end));
        let (open, rest) = there.unwrap_or_default().split_at(self.open);
        let sealed = rest.get(self.tail..).unwrap_or_default();
        LooseOpener { open: open.to_vec(), sealed: sealed.to_vec(), keys: self.keys }
    }

    /// Room for the next bytes of the stream. None where something is there that can be read: that needs the buffer, which is away from here
    /// to [`Opener::filled`].
    pub fn room(&mut self) -> Option<RxBatch> {
        if self.open > 0 || !matches!(self.whole(), Ok(None)) {
            return None;
        }
        if self.start > 0 {
            let there = self.start..self.end;
            self.buffer.as_mut()?.copy_within(there, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        let mut staging = self.buffer.take()?;
        staging.narrow(self.end..ROOM);
        Some(RxBatch { direct: None, staging })
    }

    /// The room comes back with `bytes` in it.
    pub fn filled(&mut self, batch: RxBatch, bytes: usize) {
        let mut buffer = batch.staging;
        let bytes = bytes.min(buffer.len());
        buffer.widen();
        self.buffer = Some(buffer);
        self.end += bytes;
    }

    /// The first record, which somebody else received.
    pub(crate) fn put(&mut self, bytes: &[u8]) {
        if let Some(room) = self.buffer.as_mut().and_then(|b| b.get_mut(self.end..self.end + bytes.len())) {
            room.copy_from_slice(bytes);
            self.end += bytes.len();
        }
    }

    fn whole(&self) -> Result<Option<Whole>, Fault> {
        let there = self.buffer.as_ref().map_or(&[][..], |buffer| &buffer[self.start..self.end]);
        let Some((&head, rest)) = there.split_first_chunk::<HEAD>() else { return Ok(None) };
        let len = record_bytes(head)?;
        Ok((rest.len() >= len + CODE).then_some(Whole { kind: head[0], head, len }))
    }

    /// Opens a record in its place, and gives its bytes.
    fn open_here(&mut self, whole: &Whole) -> Result<&[u8], Fault> {
        let buffer = self.buffer.as_mut().ok_or(Fault::Changed)?;
        let (bytes, rest) = buffer[self.start + HEAD..self.end].split_at_mut(whole.len);
        let code = rest.first_chunk().ok_or(Fault::Changed)?;
        if self.keys.open(&whole.head, (&mut *bytes).into(), code) { Ok(bytes) } else { Err(Fault::Changed) }
    }

    /// A record that was opened in its place waits to be read. Other kinds than data are of a later version.
    fn keep(&mut self, whole: &Whole) {
        if whole.kind == DATA && whole.len > 0 {
            self.start += HEAD;
            (self.open, self.tail) = (whole.len, CODE);
        } else {
            self.start += HEAD + whole.len + CODE;
        }
    }

    /// The first record says that the other end is there now, or why it does not want to be.
    pub(crate) fn prove(&mut self) -> Result<Option<Vec<u8>>, Fault> {
        let whole = self.whole()?.ok_or(Fault::Changed)?;
        let bytes = self.open_here(&whole)?;
        if whole.kind == REFUSAL {
            return Ok(Some(bytes.to_vec()));
        }
        self.keep(&whole);
        Ok(None)
    }

    /// The next bytes of the stream, as many as are there of one record and fit; 0 where there are none.
    pub fn read(&mut self, to: &mut [u8]) -> Result<usize, Fault> {
        loop {
            if to.is_empty() {
                return Ok(0);
            }
            if self.open > 0 {
                let count = self.open.min(to.len());
                let buffer = self.buffer.as_ref().ok_or(Fault::Changed)?;
                to[..count].copy_from_slice(&buffer[self.start..self.start + count]);
                self.open -= count;
                self.start += count;
                if self.open == 0 {
                    self.start += std::mem::take(&mut self.tail);
                }
                return Ok(count);
            }
            let Some(whole) = self.whole()? else { return Ok(0) };
            if whole.kind != DATA || whole.len > to.len() || whole.len == 0 {
                self.open_here(&whole)?;
                self.keep(&whole);
                continue;
            }
            let buffer = self.buffer.as_ref().ok_or(Fault::Changed)?;
            let (sealed, rest) = buffer[self.start + HEAD..self.end].split_at(whole.len);
            let code = rest.first_chunk().ok_or(Fault::Changed)?;
            let way = InOutBuf::new(sealed, &mut to[..whole.len]).map_err(|_| Fault::Changed)?;
            if !self.keys.open(&whole.head, way, code) {
                return Err(Fault::Changed);
            }
            self.start += HEAD + whole.len + CODE;
            return Ok(whole.len);
        }
    }
}

/// Bytes of a record, by its head.
pub(crate) fn record_bytes([_, l0, l1, l2]: [u8; HEAD]) -> Result<usize, Fault> {
    let len = u32::from_be_bytes([0, l0, l1, l2]) as usize;
    if len <= RECORD_BYTES_MAX { Ok(len) } else { Err(Fault::Changed) }
}
