//! Blocking access to the write log and the data chunks, for replay.

use std::ops::Range;

use block::{Buf, IoError, IoErrorKind};
use clvm_core::thin::ReplayIo;

use crate::disk::DiskIo;
use crate::disk_set::DiskSet;
use crate::label::AreaRanges;
use crate::ranges::translate;

/// Reads a part of an area that may cross its extents. `read` gets each address and length.
pub(crate) fn read_area(
    area: &[Range<u64>],
    position: u64,
    len: u64,
    read: impl Fn(u64, usize) -> Result<Buf, IoError>,
) -> Result<Buf, IoError> {
    let read_range = |range: Range<u64>| read(range.start, (range.end - range.start) as usize);
    let mut parts = translate(area, position, len).map(read_range).collect::<Result<Vec<_>, _>>()?;

    match parts.len() {
        0 => Err(IoErrorKind::Medium.into()),
        1 => Ok(parts.remove(0)),
        _ => Ok(Buf::copy_of(&Vec::from_iter(parts.iter().map(|part| &part[..])).concat())),
    }
}

pub(crate) struct LogAccess<'a> {
    pub disks: &'a DiskSet,
    pub areas: &'a AreaRanges,
    pub chunk_bytes: u64,
}

impl ReplayIo for LogAccess<'_> {
    fn read_log(&self, offset: u64, len: usize) -> Result<Buf, IoError> {
        read_area(&self.areas.log, offset, len as u64, |address, len| self.disks.read(address, len))
    }

    fn read_block(&self, data: u64) -> Result<Buf, IoError> {
        let position = data * self.chunk_bytes;

        read_area(&self.areas.data, position, self.chunk_bytes, |address, len| self.disks.read(address, len))
    }

    fn write_blocks(&self, blocks: &[(u64, &[u8])]) -> Result<(), IoError> {
        let mut writes = Vec::new();

        for &(data, mut contents) in blocks {
            for range in translate(&self.areas.data, data * self.chunk_bytes, self.chunk_bytes) {
                let part;
                (part, contents) = contents.split_at((range.end - range.start) as usize);
                writes.push((range.start, part));
            }
        }

        self.disks.write_all(&writes)
    }
}
