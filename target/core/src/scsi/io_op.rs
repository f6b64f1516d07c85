//! The operations that a task requests of its devices.

use std::sync::Arc;

use block::{Bufs, IoError, IoErrorKind, Op, Pool, Request};

use crate::scsi::LogicalUnit;
use crate::scsi::buffers::total;

/// One operation on a device.
#[derive(Debug)]
pub enum IoOp {
    /// Read `len` bytes. The engine supplies the buffers.
    Read {
        /// The offset in bytes.
        offset: u64,
        /// The length in bytes.
        len: u32,
    },
    /// Write the buffers.
    Write {
        /// The offset in bytes.
        offset: u64,
        /// Data.
        bufs: Bufs,
        /// The data must be on stable storage before completion.
        fua: bool,
    },
    /// Flush completed writes to stable storage.
    Flush,
    /// Free the space.
    Discard {
        /// The offset in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
    },
    /// Make the range read as zeroes.
    WriteZeroes {
        /// The offset in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
        /// Also free the space, provided that the freed range still reads as zeroes.
        unmap: bool,
    },
    /// Query which parts of the range are mapped.
    Map {
        /// The offset in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
    },
    /// Give the range the contents of another one without copying them. If that fails with `Unsupported`, the task copies them.
    Share {
        /// The offset in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
        /// The LUN that has the contents.
        source: Arc<LogicalUnit>,
        /// Their offset there.
        source_offset: u64,
    },
}

impl IoOp {
    /// Converts the operation for its device. `share_source` returns the [`block::ShareId::volume`] of a LUN, if the device can share
    /// that LUN's storage.
    ///
    /// # Errors
    /// It cannot.
    #[inline]
    pub fn into_request(
        self,
        pool: &Pool,
        share_source: impl FnOnce(&Arc<LogicalUnit>) -> Option<u32>,
    ) -> Result<Request, IoError> {
        Ok(match self {
            IoOp::Read { offset, len } => Request::read(offset, Bufs::from_buf([pool.get(len as usize)])),
            IoOp::Write { offset, bufs, fua } => Request::write(offset, bufs, fua),
            IoOp::Flush => Request::flush(),
            IoOp::Discard { offset, len } => Request::new(Op::Discard, offset, len),
            IoOp::WriteZeroes { offset, len, unmap } => Request::new(Op::WriteZeroes { unmap }, offset, len),
            IoOp::Map { offset, len } => Request::new(Op::Map, offset, len),
            IoOp::Share { offset, len, source, source_offset } => {
                let volume = share_source(&source).ok_or(IoErrorKind::Unsupported)?;
                Request::new(Op::Share { volume, offset: source_offset }, offset, len)
            }
        })
    }

    /// The bytes that the operation changes, if any.
    pub fn changes(&self) -> Option<std::ops::Range<u64>> {
        let (offset, len) = match self {
            IoOp::Write { offset, bufs, .. } => (*offset, total(bufs)),
            IoOp::Discard { offset, len }
            | IoOp::WriteZeroes { offset, len, .. }
            | IoOp::Share { offset, len, .. } => (*offset, *len),
            IoOp::Read { .. } | IoOp::Flush | IoOp::Map { .. } => return None,
        };
        (len > 0).then_some(offset..offset + len)
    }
}
