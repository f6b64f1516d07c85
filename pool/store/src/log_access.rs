//! Blocking access to the write log and the data chunks, for replay, merges and transfers.

use std::ops::Range;

use block::{Buf, IoError, IoErrorKind};
use clvm_core::thin::{DataIo, ReplayIo};

use crate::disk::DiskIo;
use crate::disk_set::DiskSet;
use crate::encryption::{Area, Cipher};
use crate::label::{AreaRanges, GAP_BASE};
use crate::ranges::translate;

/// Reads a part of an area that may cross its extents. `read` gets each address and length.
pub(crate) fn read_area(
    area: &[Range<u64>],
    position: u64,
    len: u64,
    read: impl Fn(u64, usize) -> Result<Buf, IoError>,
) -> Result<Buf, IoError> {
    let read_range = |range: Range<u64>| read(range.start, (range.end - range.start) as usize);

    join(translate(area, position, len).map(read_range).collect::<Result<_, _>>()?)
}

fn join(mut parts: Vec<Buf>) -> Result<Buf, IoError> {
    match parts.len() {
        0 => Err(IoErrorKind::Medium.into()),
        1 => Ok(parts.remove(0)),
        _ => Ok(Buf::copy_of(&Vec::from_iter(parts.iter().map(|part| &part[..])).concat())),
    }
}

#[derive(Clone, Copy)]
pub(crate) struct LogAccess<'a> {
    pub disks: &'a DiskSet,
    pub areas: &'a AreaRanges,
    pub cipher: &'a Cipher,
}

impl ReplayIo for LogAccess<'_> {
    fn removed_blocks(&self, chunk_bytes: u64) -> Vec<Range<u64>> {
        let chunk = |address: u64| (address - GAP_BASE) / chunk_bytes;

        self.areas.gaps().map(|gap| chunk(gap.start)..chunk(gap.end)).collect()
    }

    fn read_log(&self, offset: u64, len: usize) -> Result<Buf, IoError> {
        read_area(&self.areas.log, offset, len as u64, |address, len| self.disks.read(address, len))
            .map(|stored| self.cipher.decrypt(Area::Log, offset, stored))
    }
}

impl DataIo for LogAccess<'_> {
    fn read_data(&self, ranges: &[Range<u64>]) -> Vec<Result<Buf, IoError>> {
        let parts = |range: &Range<u64>| translate(&self.areas.data, range.start, range.end - range.start);
        let all = ranges.iter().flat_map(parts).map(|part| (part.start, (part.end - part.start) as usize));
        let mut reads = self.disks.read_all(&Vec::from_iter(all)).into_iter();

        let assemble = |range: &Range<u64>| {
            let own = Vec::from_iter(reads.by_ref().take(parts(range).count()));
            let data = join(own.into_iter().collect::<Result<_, _>>()?)?;

            if data.len() as u64 == range.end - range.start {
                Ok(self.cipher.decrypt(Area::Data, range.start, data))
            } else {
                Err(IoErrorKind::OutOfRange.into())
            }
        };
        ranges.iter().map(assemble).collect()
    }

    fn write_data(&self, writes: &[(u64, &[u8])]) -> Result<(), IoError> {
        let encrypt = |&(position, plain)| (position, self.cipher.encrypt(Area::Data, position, plain));
        let stored = Vec::from_iter(writes.iter().map(encrypt));
        let mut parts = Vec::new();

        for (position, contents) in &stored {
            let mut contents = &contents[..];

            for range in translate(&self.areas.data, *position, contents.len() as u64) {
                let part;
                (part, contents) = contents.split_at((range.end - range.start) as usize);
                parts.push((range.start, part));
            }
        }

        self.disks.write_all(&parts)
    }
}
