//! A stream in a file or pipe, version 1.
//!
//! ```text
//!   | "PLINTHST", version | header | batch | batch ...        record: | length | postcard | CRC-32C of all records so far |
//! ```

use std::io::{self, Read, Write};

use pool_catalog::stream::{Batch, StreamHeader, invalid};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::mirror::MESSAGE_BYTES_MAX;

/// Starts a stream in a file.
pub const MAGIC: [u8; 8] = *b"PLINTHST";
const VERSION: u32 = 1;
const LENGTH_BYTES: usize = size_of::<u32>();

/// Encodes a message in postcard, after its length.
pub(crate) fn frame(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut frame = postcard::to_stdvec(&([0_u8; LENGTH_BYTES], message)).map_err(io::Error::other)?;
    let len = (frame.len() - LENGTH_BYTES) as u32;

    frame[..LENGTH_BYTES].copy_from_slice(&len.to_le_bytes());
    Ok(frame)
}

/// Reads the bytes of a message that [`frame`] has encoded.
pub(crate) fn read_frame(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut len = [0; LENGTH_BYTES];
    input.read_exact(&mut len)?;

    let len = u32::from_le_bytes(len) as usize;
    if len > MESSAGE_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a record is too large"));
    }

    let mut bytes = vec![0; len];
    input.read_exact(&mut bytes).map(|()| bytes)
}

/// Writes a stream.
pub struct StreamWriter<W> {
    output: W,
    checksum: u32,
}

impl<W: Write> StreamWriter<W> {
    /// Writes the header.
    pub fn new(mut output: W, header: &StreamHeader) -> io::Result<Self> {
        let start = [&MAGIC[..], &VERSION.to_le_bytes()].concat();
        output.write_all(&start)?;
        let mut writer = StreamWriter { output, checksum: 0 };
        writer.write_record(header).map(|()| writer)
    }

    /// Writes the next batch.
    pub fn write(&mut self, batch: &Batch) -> io::Result<()> {
        self.write_record(batch)
    }

    fn write_record(&mut self, record: &impl Serialize) -> io::Result<()> {
        let mut frame = frame(record)?;
        self.checksum = crc32c::crc32c_append(self.checksum, &frame[LENGTH_BYTES..]);

        frame.extend(self.checksum.to_le_bytes());
        self.output.write_all(&frame)
    }
}

/// Reads and checks a stream.
pub struct StreamReader<R> {
    input: R,
    checksum: u32,
    position: u64,
    end: u64,
}

fn read_error(error: &io::Error) -> PoolError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => invalid("it ends early"),
        io::ErrorKind::InvalidData => invalid(error),
        _ => ErrorKind::Storage.error(error),
    }
}

impl<R: Read> StreamReader<R> {
    /// Reads the header.
    pub fn new(input: R) -> PoolResult<(Self, StreamHeader)> {
        let mut reader = StreamReader { input, checksum: 0, position: 0, end: 0 };
        if reader.read_array()? != MAGIC {
            return Err(ErrorKind::Refused.error(
                "this is not the backup of a pool's volume; restore the image of a logical volume to VG/LV",
            ));
        }

        let version = u32::from_le_bytes(reader.read_array()?);
        if version != VERSION {
            return Err(ErrorKind::Refused
                .error(format!("the backup has version {version}, but this release reads {VERSION}")));
        }

        let header: StreamHeader = reader.read_record()?;
        header.check()?;
        reader.end = header.end();

        Ok((reader, header))
    }

    /// The rest of the input, and the checksum so far.
    pub(crate) fn into_parts(self) -> (R, u32) {
        (self.input, self.checksum)
    }

    /// Reads the next batch. Returns `None` only at the end of a complete stream.
    pub fn read(&mut self) -> PoolResult<Option<Batch>> {
        if self.position >= self.end {
            let rest =
                io::copy(&mut self.input.by_ref().take(1), &mut io::sink()).map_err(|e| read_error(&e))?;
            return if rest == 0 {
                Ok(None)
            } else {
                Err(invalid("data follows its end; restore one backup at a time"))
            };
        }
        self.read_record().inspect(|batch: &Batch| self.position = batch.end).map(Some)
    }

    fn read_array<const N: usize>(&mut self) -> PoolResult<[u8; N]> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes).map(|()| bytes).map_err(|e| read_error(&e))
    }

    fn read_record<T: DeserializeOwned>(&mut self) -> PoolResult<T> {
        let bytes = read_frame(&mut self.input).map_err(|e| read_error(&e))?;
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes);

        if u32::from_le_bytes(self.read_array()?) != self.checksum {
            return Err(invalid(format!(
                "the record for offset {} does not match its checksum",
                self.position
            )));
        }

        postcard::from_bytes(&bytes).map_err(invalid)
    }
}
