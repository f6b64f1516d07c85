//! The operations on a metadata device, which an attached disk and a move of its metadata both request.

/// The operation of a [`crate::ondisk::MetadataIo`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetadataIoKind {
    /// Read this many bytes.
    Read(u64),
    /// Write whole blocks. They are complete only when they are on stable storage, through FUA or a following flush.
    Write(Vec<u8>),
}
