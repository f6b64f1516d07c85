//! The file format of `gfs2_edit savemeta`, which gfs2-utils defines. All numbers are big-endian.
//!
//! ```text
//!   header, 128 bytes:  magic (4) │ version (4) │ time (8) │ file system size in bytes (8) │ reserved
//!   record, repeated:   block number (8) │ length (2) │ the first `length` bytes of the block; the rest is zero
//! ```
//!
//! The first record is the superblock. The whole file may be compressed with gzip. Files from old versions have no header.

use std::io::{self, BufRead, BufReader, Read, Write};

use flate2::bufread::MultiGzDecoder;
use gfs2_formats::ondisk::{Geometry, MetaType, Superblock};

const MAGIC: u32 = 0x0117_1970;
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 128;
const RECORD_HEADER_BYTES: usize = 10;
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
const BZIP2_MAGIC: &[u8] = b"BZh";

/// The reason why a dump cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum DumpError {
    #[error("{0}")]
    Io(io::Error),
    #[error("the file is truncated")]
    Truncated,
    #[error("the file is compressed with bzip2; decompress it with bunzip2 first")]
    Bzip2,
    #[error("the file has format version {0}, but only version {VERSION} is supported")]
    Version(u32),
    #[error("not a file from gfs2_edit savemeta: it does not start with a valid GFS2 superblock")]
    NoSuperblock,
    #[error("the record of block {block} has {len} bytes, but at most {max} are allowed")]
    RecordLength { block: u64, len: usize, max: usize },
    #[error("the file contains block {block}, but the file system has blocks {first} to {last}")]
    OutOfRange { block: u64, first: u64, last: u64 },
}

impl From<io::Error> for DumpError {
    fn from(error: io::Error) -> DumpError {
        if error.kind() == io::ErrorKind::UnexpectedEof { DumpError::Truncated } else { DumpError::Io(error) }
    }
}

/// Writes an uncompressed dump.
pub struct DumpWriter<'a> {
    out: &'a mut dyn Write,
    /// The number of records written.
    pub records: u64,
}

impl<'a> DumpWriter<'a> {
    /// Writes the header and the superblock. `superblock` is the sector that contains it.
    pub fn start(
        out: &'a mut dyn Write,
        superblock: &[u8; 512],
        fs_bytes: u64,
        seconds: u64,
    ) -> Result<Self, DumpError> {
        let mut header = [
            [MAGIC, VERSION].map(u32::to_be_bytes).concat(),
            [seconds, fs_bytes].map(u64::to_be_bytes).concat(),
        ]
        .concat();

        header.resize(HEADER_BYTES, 0);
        out.write_all(&header)?;

        let mut writer = DumpWriter { out, records: 0 };

        // gfs2-utils reads the whole structure, whatever the record's length is, so keep the trailing zeroes.
        writer.write_record(Superblock::read(superblock).block(), &superblock[..Superblock::BYTES])?;
        Ok(writer)
    }

    /// Adds a block that starts with `content` and is zero after that.
    pub fn add(&mut self, block: u64, content: &[u8]) -> Result<(), DumpError> {
        let last = content.iter().rposition(|byte| *byte != 0);
        self.write_record(block, last.map_or(&[0], |last| &content[..=last]))
    }

    fn write_record(&mut self, block: u64, content: &[u8]) -> Result<(), DumpError> {
        let too_long = |_| DumpError::RecordLength { block, len: content.len(), max: u16::MAX.into() };
        let len = u16::try_from(content.len()).map_err(too_long)?;
        for part in [&block.to_be_bytes()[..], &len.to_be_bytes(), content] {
            self.out.write_all(part)?;
        }

        self.records += 1;
        Ok(())
    }
}

/// Reads and validates a dump.
pub struct DumpReader<'a> {
    input: Box<dyn BufRead + 'a>,
    pub geometry: Geometry,
    /// The number and the content of the block that holds the superblock.
    pub superblock: (u64, Vec<u8>),
    /// The size of the file system in blocks, if the file records it.
    pub blocks: Option<u64>,
}

fn read_array<const N: usize>(input: &mut dyn BufRead) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes).map(|()| bytes)
}

/// Reads the file header, if there is one. Returns the file system's size in bytes, or 0 if it is unknown.
fn read_header(input: &mut dyn BufRead) -> Result<u64, DumpError> {
    let first: [u8; 8] = read_array(input)?;
    let magic = (u64::from_be_bytes(first) >> 32) as u32;
    let version = u64::from_be_bytes(first) as u32;

    if magic != MAGIC {
        // These bytes were the superblock's block number, which follows from its block size.
        return Ok(0);
    }

    if version > VERSION {
        return Err(DumpError::Version(version));
    }

    let _time: [u8; 8] = read_array(input)?;
    let fs_bytes = u64::from_be_bytes(read_array(input)?);
    let _reserved_and_block_number: [u8; HEADER_BYTES - 24 + 8] = read_array(input)?;
    Ok(fs_bytes)
}

impl<'a> DumpReader<'a> {
    /// Reads everything up to and including the superblock.
    pub fn open(file: impl Read + 'a) -> Result<Self, DumpError> {
        let mut file = BufReader::new(file);
        let start = file.fill_buf()?;
        if start.starts_with(BZIP2_MAGIC) {
            return Err(DumpError::Bzip2);
        }

        let mut input: Box<dyn BufRead + 'a> = if start.starts_with(GZIP_MAGIC) {
            Box::new(BufReader::new(MultiGzDecoder::new(file)))
        } else {
            Box::new(file)
        };

        let fs_bytes = read_header(&mut input)?;
        let len = usize::from(u16::from_be_bytes(read_array(&mut input)?));
        let mut content = Vec::new();
        input.by_ref().take(len as u64).read_to_end(&mut content)?;

        let is_complete = content.len() == len;
        content.resize(content.len().max(Superblock::BYTES), 0);

        let superblock = Superblock::read(&content);
        let is_valid = |geometry: &Geometry| MetaType::Superblock.is(&content) && len <= geometry.block_bytes;
        let geometry = superblock.geometry().filter(is_valid).ok_or(DumpError::NoSuperblock)?;

        if !is_complete {
            return Err(DumpError::Truncated);
        }

        content.resize(geometry.block_bytes, 0);
        let blocks = (fs_bytes > 0).then_some(fs_bytes / geometry.bytes());
        let reader = DumpReader { input, geometry, superblock: (superblock.block(), content), blocks };
        reader.check_range(superblock.block())?;
        Ok(reader)
    }

    fn check_range(&self, block: u64) -> Result<(), DumpError> {
        let end = self.blocks.unwrap_or(i64::MAX as u64 / self.geometry.bytes());
        if (self.superblock.0..end).contains(&block) {
            return Ok(());
        }

        Err(DumpError::OutOfRange { block, first: self.superblock.0, last: end.saturating_sub(1) })
    }

    /// Reads the next block into `content`, which must have the block size. Returns its number, or `None` at the end of the file.
    pub fn next_block(&mut self, content: &mut [u8]) -> Result<Option<u64>, DumpError> {
        if self.input.fill_buf()?.is_empty() {
            return Ok(None);
        }

        let [number @ .., high, low]: [u8; RECORD_HEADER_BYTES] = read_array(&mut self.input)?;
        let block = u64::from_be_bytes(number);
        let len = u16::from_be_bytes([high, low]).into();
        let max = content.len();

        self.check_range(block)?;
        let (saved, rest) =
            content.split_at_mut_checked(len).ok_or(DumpError::RecordLength { block, len, max })?;
        self.input.read_exact(saved)?;
        rest.fill(0);

        Ok(Some(block))
    }
}
