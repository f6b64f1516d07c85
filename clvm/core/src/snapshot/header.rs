//! The header of a COW store.

use crate::snapshot::{CHUNK_SECTORS_MAX, CHUNK_SECTORS_MIN};

/// The number of bytes of the first chunk that are read and written as the header. It is a whole number of blocks on any disk.
pub const HEADER_BYTES: usize = 4096;

const MAGIC: u32 = u32::from_le_bytes(*b"SnAp");
const VERSION: u32 = 1;

/// The fields of a store's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CowHeader {
    /// The store holds everything that was overwritten.
    pub is_valid: bool,
    /// The chunk size, which is the unit of copying.
    pub chunk_sectors: u32,
}

/// Why a store cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CowStoreError {
    /// The magic number is wrong.
    #[error("not a snapshot store: found magic number {0:#010x}; a new store must start with zeroes")]
    BadMagic(u32),
    /// The format version is unknown.
    #[error("unsupported version {0}: expected {VERSION}")]
    Version(u32),
    /// The chunk size is invalid.
    #[error(
        "invalid chunk size of {0} sectors: expected a power of two from {CHUNK_SECTORS_MIN} to {CHUNK_SECTORS_MAX}"
    )]
    Chunk(u32),
    /// The device is too small to hold any data.
    #[error("the store is too small: {0} bytes is less than three chunks")]
    Small(u64),
    /// An exception is invalid: no kernel would write it.
    #[error(
        "exception {index} maps origin chunk {origin_chunk} to store chunk {store_chunk}, which is {problem}"
    )]
    Exception {
        /// The exception's index.
        index: u64,
        /// The chunk number on the origin.
        origin_chunk: u64,
        /// The chunk number in the store.
        store_chunk: u64,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// The store could not be read or written.
    #[error("{0}")]
    Io(#[from] block::IoError),
}

impl CowHeader {
    /// Encodes the header.
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        let words = [MAGIC, self.is_valid.into(), VERSION, self.chunk_sectors];
        for (word, out) in words.iter().zip(bytes.chunks_exact_mut(4)) {
            out.copy_from_slice(&word.to_le_bytes());
        }
        bytes
    }

    /// Decodes a header. Returns `None` if the store is new.
    ///
    /// # Errors
    /// The bytes are not a valid header.
    pub fn decode(bytes: &[u8]) -> Result<Option<CowHeader>, CowStoreError> {
        let word = |at: usize| {
            bytes.get(at..at + 4).and_then(|word| word.try_into().ok()).map_or(0, u32::from_le_bytes)
        };
        match (word(0), word(8)) {
            (0, _) => return Ok(None),
            (MAGIC, VERSION) => {}
            (MAGIC, version) => return Err(CowStoreError::Version(version)),
            (magic, _) => return Err(CowStoreError::BadMagic(magic)),
        }

        let header = CowHeader { is_valid: word(4) != 0, chunk_sectors: word(12) };
        header.check().map(Some)
    }

    pub(crate) fn check(self) -> Result<CowHeader, CowStoreError> {
        let fits = (CHUNK_SECTORS_MIN..=CHUNK_SECTORS_MAX).contains(&self.chunk_sectors);
        if fits && self.chunk_sectors.is_power_of_two() {
            return Ok(self);
        }

        Err(CowStoreError::Chunk(self.chunk_sectors))
    }
}
