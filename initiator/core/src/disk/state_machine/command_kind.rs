//! The kinds of SCSI commands that execute requests.

/// The kind of command that executes a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommandKind {
    Read,
    Write {
        fua: bool,
    },
    Sync,
    Unmap,
    WriteSame {
        unmap: bool,
    },
    /// WRITE of a buffer of zeroes.
    Zeroes,
    Status,
    /// INQUIRY for the cache continuity page.
    Continuity,
}
