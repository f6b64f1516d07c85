//! Reads the intact batches of a damaged backup.
//!
//! A record's checksum continues that of the record before it, which is stored just before the record. After damage, the reader therefore
//! tries each offset until it finds a record that matches.

use std::io::Read;
use std::ops::Range;

use pool_catalog::stream::{Batch, EXTENT_ALIGNMENT, StreamHeader};
use pool_catalog::{ErrorKind, PoolResult};

use crate::mirror::MESSAGE_BYTES_MAX;
use crate::mirror::file::StreamReader;

/// The previous checksum, the length, the longest record and its checksum.
const FRAME_BYTES_MAX: usize = MESSAGE_BYTES_MAX + 12;

/// Reads a stream, and replaces its lost parts with empty batches.
pub struct SalvageReader<R> {
    input: R,
    /// From `start` on: the previous checksum, and the input that follows it.
    buffer: Vec<u8>,
    start: usize,
    is_exhausted: bool,
    position: u64,
    end: u64,
    /// The positions whose batches were lost.
    pub lost: Vec<Range<u64>>,
}

/// Decodes the batch at the start of `frame`, and returns it with the frame's length, up to its checksum.
fn decode(frame: &[u8], positions: &Range<u64>) -> Option<(Batch, usize)> {
    let (previous, rest) = frame.split_first_chunk()?;
    let (len, rest) = rest.split_first_chunk()?;
    let (record, rest) = rest
        .split_at_checked(Some(u32::from_le_bytes(*len) as usize).filter(|len| *len <= MESSAGE_BYTES_MAX)?)?;
    let checksum = u32::from_le_bytes(*rest.first_chunk()?);

    // This rejects almost all offsets before the checksum is computed.
    let ((start, end), _) = postcard::take_from_bytes::<(u64, u64)>(record).ok()?;
    let is_plausible = positions.start <= start
        && start < end
        && end <= positions.end
        && (start | end).is_multiple_of(EXTENT_ALIGNMENT);

    (is_plausible && crc32c::crc32c_append(u32::from_le_bytes(*previous), record) == checksum)
        .then(|| Some((postcard::from_bytes(record).ok()?, 8 + record.len())))?
}

impl<R: Read> SalvageReader<R> {
    /// Reads the header, which must be intact.
    pub fn new(input: R) -> PoolResult<(Self, StreamHeader)> {
        let (reader, header) = StreamReader::new(input)?;
        let (input, checksum) = reader.into_parts();
        let buffer = checksum.to_le_bytes().to_vec();

        Ok((
            SalvageReader {
                input,
                buffer,
                start: 0,
                is_exhausted: false,
                position: 0,
                end: header.end(),
                lost: Vec::new(),
            },
            header,
        ))
    }

    fn fill(&mut self) -> PoolResult {
        if self.is_exhausted || self.buffer.len() - self.start >= FRAME_BYTES_MAX {
            return Ok(());
        }

        self.buffer.drain(..std::mem::take(&mut self.start));
        let read = self.input.by_ref().take(2 * FRAME_BYTES_MAX as u64).read_to_end(&mut self.buffer);
        let read = read.map_err(|error| {
            ErrorKind::Storage.error(format!("{error}; copy the file with a tool such as ddrescue first"))
        })?;
        self.is_exhausted = read < 2 * FRAME_BYTES_MAX;

        Ok(())
    }

    fn skip_to(&mut self, position: u64) -> Batch {
        let lost = std::mem::replace(&mut self.position, position)..position;
        self.lost.push(lost.clone());

        Batch::new(lost.start, lost.end, Vec::new(), &[])
    }

    /// Reads the next batch. Returns `None` at the end of the volume.
    pub fn read(&mut self) -> PoolResult<Option<Batch>> {
        while self.position < self.end {
            self.fill()?;

            match decode(&self.buffer[self.start..], &(self.position..self.end)) {
                Some((batch, _)) if batch.start > self.position => {
                    return Ok(Some(self.skip_to(batch.start)));
                }
                Some((batch, len)) => {
                    self.start += len;
                    self.position = batch.end;
                    return Ok(Some(batch));
                }
                None if self.start == self.buffer.len() => return Ok(Some(self.skip_to(self.end))),
                None => self.start += 1,
            }
        }

        Ok(None)
    }
}
