//! Converts between bytes and records. A record has a 4-byte header with its kind and length, the ciphertext, and an
//! authentication tag.
//!
//! Large buffers are encrypted in place, so the sender copies nothing.

use block::{Buf, RxBatch, Segment, TxBatch};

use crate::SecureStreamError;
use crate::keys::{AUTH_TAG_BYTES, DirectionKeys};

/// The maximum plaintext size of a record.
pub const RECORD_BYTES_MAX: usize = 16 << 10;
/// The size of a record's header.
pub(crate) const HEADER_BYTES: usize = 4;
/// The size of the receive buffer. When it is full, at most one record is incomplete and has to be moved.
const RECEIVE_BUFFER_BYTES: usize = 8 * (RECORD_BYTES_MAX + HEADER_BYTES + AUTH_TAG_BYTES);

/// The record kind for stream data.
const DATA: u8 = 0;
/// The record kind that rejects the stream before it starts, and gives the reason.
pub(crate) const REFUSAL: u8 = 1;

fn head(kind: u8, len: usize) -> [u8; HEADER_BYTES] {
    let mut head = (len as u32).to_be_bytes();
    head[0] = kind;
    head
}

/// A [`Sealer`] in a form that can be moved to another thread.
#[derive(Debug)]
pub struct SendableSealer(DirectionKeys);

/// An [`Opener`] in a form that can be moved to another thread.
#[derive(Debug)]
pub struct SendableOpener {
    keys: DirectionKeys,
    /// The decrypted bytes that have not been read.
    plaintext: Vec<u8>,
    /// The received bytes that are still encrypted.
    ciphertext: Vec<u8>,
}

impl SendableSealer {
    /// Converts this back to a sealer for the current thread.
    pub fn into_local(self) -> Sealer {
        Sealer::new(self.0)
    }
}

impl SendableOpener {
    /// Converts this back to an opener for the current thread.
    pub fn into_local(self) -> Opener {
        let mut opener = Opener::new(self.keys);
        opener.push_bytes(&self.plaintext);
        opener.push_bytes(&self.ciphertext);
        opener.plaintext_len = self.plaintext.len();
        opener
    }
}

/// Encrypts outgoing data.
#[derive(Debug)]
pub struct Sealer {
    keys: DirectionKeys,
    /// An empty batch whose allocations the next call to `seal` reuses.
    spare: TxBatch,
}

impl Sealer {
    pub(crate) fn new(keys: DirectionKeys) -> Sealer {
        Sealer { keys, spare: TxBatch::default() }
    }

    /// Prepares the sealer for a move to another thread.
    pub fn into_sendable(self) -> SendableSealer {
        SendableSealer(self.keys)
    }

    /// Encrypts a single standalone record.
    pub(crate) fn record(&mut self, kind: u8, bytes: &[u8]) -> Option<Vec<u8>> {
        let bytes = &bytes[..bytes.len().min(RECORD_BYTES_MAX)];
        let head = head(kind, bytes.len());
        let mut out = [&head, bytes].concat();
        let tag = self.keys.seal(&head, &mut out[HEADER_BYTES..])?;

        out.extend(tag);
        Some(out)
    }

    /// Converts a whole send batch into records. Its buffers are encrypted in place.
    pub fn seal(&mut self, batch: &mut TxBatch) -> Result<(), SecureStreamError> {
        let mut sealed = std::mem::take(&mut self.spare);
        sealed.bufs = std::mem::take(&mut batch.bufs);

        for segment in &batch.segments {
            let (Segment::Header { start, len } | Segment::Buf { start, len, .. }) = *segment else {
                // Only an iSCSI target sends segments that cannot be encrypted in place.
                return Err(SecureStreamError::Changed);
            };

            let end = (start + len) as usize;
            for at in (start as usize..end).step_by(RECORD_BYTES_MAX) {
                let range = at..end.min(at + RECORD_BYTES_MAX);
                let len = range.len();
                let head = head(DATA, range.len());
                sealed.put(&head);

                let tag = match *segment {
                    Segment::Buf { index, .. } => {
                        sealed.append_buf_range(index, at, len);
                        self.keys.seal(&head, &mut sealed.bufs[index as usize][range])
                    }
                    _ => {
                        let offset = sealed.headers.len();
                        sealed.put(&batch.headers[range]);
                        self.keys.seal(&head, &mut sealed.headers[offset..])
                    }
                };

                sealed.put(&tag.ok_or(SecureStreamError::Changed)?);
            }
        }

        batch.reset();
        self.spare = std::mem::replace(batch, sealed);
        Ok(())
    }
}

/// Decrypts incoming data.
pub struct Opener {
    keys: DirectionKeys,
    /// The receive buffer, with data at `start..end`. `None` while the kernel is writing to it.
    buffer: Option<Buf>,
    start: usize,
    end: usize,
    /// The number of bytes at `start` that were decrypted in place and have not been read.
    plaintext_len: usize,
    /// The length of the authentication tag that follows the plaintext and must be skipped.
    trailer_len: usize,
}

impl std::fmt::Debug for Opener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Opener({} bytes)", self.end - self.start)
    }
}

/// A completely received record.
struct CompleteRecord {
    kind: u8,
    head: [u8; HEADER_BYTES],
    len: usize,
}

impl Opener {
    pub(crate) fn new(keys: DirectionKeys) -> Opener {
        Opener {
            keys,
            buffer: Some(Buf::zeroed(RECEIVE_BUFFER_BYTES)),
            start: 0,
            end: 0,
            plaintext_len: 0,
            trailer_len: 0,
        }
    }

    /// Prepares the opener for a move to another thread.
    pub fn into_sendable(self) -> SendableOpener {
        let buffered = self.buffer.as_ref().and_then(|buffer| buffer.get(self.start..self.end));
        let (plaintext, rest) = buffered.unwrap_or_default().split_at(self.plaintext_len);
        let sealed = rest.get(self.trailer_len..).unwrap_or_default();
        SendableOpener { plaintext: plaintext.to_vec(), ciphertext: sealed.to_vec(), keys: self.keys }
    }

    /// Lends out the buffer for the next receive. The caller gives it back with [`Opener::return_buffer`]. Returns `None` if there is
    /// data to read, because reading needs the buffer.
    pub fn lend_buffer(&mut self) -> Option<RxBatch> {
        if self.plaintext_len > 0 || !matches!(self.complete_record(), Ok(None)) {
            return None;
        }

        if self.start > 0 {
            let buffered = self.start..self.end;
            self.buffer.as_mut()?.copy_within(buffered, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }

        let mut staging = self.buffer.take()?;
        staging.narrow(self.end..RECEIVE_BUFFER_BYTES);
        Some(RxBatch { direct: None, staging })
    }

    /// Takes the buffer back, with `bytes` newly received bytes in it.
    pub fn return_buffer(&mut self, batch: RxBatch, bytes: usize) {
        let mut buffer = batch.staging;
        let bytes = bytes.min(buffer.len());
        buffer.widen();
        self.buffer = Some(buffer);
        self.end += bytes;
    }

    /// Appends bytes that were received elsewhere, such as the first record.
    pub(crate) fn push_bytes(&mut self, bytes: &[u8]) {
        if let Some(free_space) =
            self.buffer.as_mut().and_then(|b| b.get_mut(self.end..self.end + bytes.len()))
        {
            free_space.copy_from_slice(bytes);
            self.end += bytes.len();
        }
    }

    fn complete_record(&self) -> Result<Option<CompleteRecord>, SecureStreamError> {
        let buffered = self.buffer.as_ref().map_or(&[][..], |buffer| &buffer[self.start..self.end]);
        let Some((&head, rest)) = buffered.split_first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        let len = record_bytes(head)?;
        Ok((rest.len() >= len + AUTH_TAG_BYTES).then_some(CompleteRecord { kind: head[0], head, len }))
    }

    /// Decrypts a record in place, and returns its plaintext.
    fn open_in_place(&mut self, record: &CompleteRecord) -> Result<&[u8], SecureStreamError> {
        let buffer = self.buffer.as_mut().ok_or(SecureStreamError::Changed)?;
        let (bytes, rest) = buffer[self.start + HEADER_BYTES..self.end].split_at_mut(record.len);
        let tag = rest.first_chunk().ok_or(SecureStreamError::Changed)?;
        if self.keys.open(&record.head, bytes, tag) { Ok(bytes) } else { Err(SecureStreamError::Changed) }
    }

    /// Makes a record that was decrypted in place available for reading. Kinds other than data belong to a later version, and are
    /// skipped.
    fn expose_plaintext(&mut self, record: &CompleteRecord) {
        if record.kind == DATA && record.len > 0 {
            self.start += HEADER_BYTES;
            self.plaintext_len = record.len;
            self.trailer_len = AUTH_TAG_BYTES;
        } else {
            self.start += HEADER_BYTES + record.len + AUTH_TAG_BYTES;
        }
    }

    /// Decrypts the first record, which proves that the peer is live. Returns the reason if the record is a refusal.
    pub(crate) fn verify_first_record(&mut self) -> Result<Option<Vec<u8>>, SecureStreamError> {
        let record = self.complete_record()?.ok_or(SecureStreamError::Changed)?;
        let bytes = self.open_in_place(&record)?;
        if record.kind == REFUSAL {
            return Ok(Some(bytes.to_vec()));
        }

        self.expose_plaintext(&record);
        Ok(None)
    }

    /// Reads up to `to.len()` bytes of plaintext, from at most one record. Returns 0 if no bytes are available.
    pub fn read(&mut self, to: &mut [u8]) -> Result<usize, SecureStreamError> {
        loop {
            if to.is_empty() {
                return Ok(0);
            }

            if self.plaintext_len > 0 {
                let count = self.plaintext_len.min(to.len());
                let buffer = self.buffer.as_ref().ok_or(SecureStreamError::Changed)?;
                to[..count].copy_from_slice(&buffer[self.start..self.start + count]);
                self.plaintext_len -= count;
                self.start += count;

                if self.plaintext_len == 0 {
                    self.start += std::mem::take(&mut self.trailer_len);
                }

                return Ok(count);
            }

            let Some(record) = self.complete_record()? else { return Ok(0) };
            self.open_in_place(&record)?;
            self.expose_plaintext(&record);
        }
    }
}

/// Returns a record's length from its header.
pub(crate) fn record_bytes([_, l0, l1, l2]: [u8; HEADER_BYTES]) -> Result<usize, SecureStreamError> {
    let len = u32::from_be_bytes([0, l0, l1, l2]) as usize;
    if len <= RECORD_BYTES_MAX { Ok(len) } else { Err(SecureStreamError::Changed) }
}
