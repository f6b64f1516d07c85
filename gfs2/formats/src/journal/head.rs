//! Locates a journal's blocks and its newest header.

use std::collections::BinaryHeap;

use crate::journal::file_reader::{FileReader, FsReadError};
use crate::ondisk::log::{self, LogHeader};
use crate::ondisk::{Disk, FieldFault, Geometry, MetaType};

/// The maximum number of contiguous bytes per disk request.
pub(crate) const IO_BYTES_MAX: usize = 1 << 20;

/// The location of a journal on the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalLocation {
    /// The block of the journal's inode.
    pub addr: u64,
    /// The addresses of the journal's blocks, in order.
    pub blocks: Vec<u64>,
}

impl JournalLocation {
    /// Maps the journal whose inode is in block `addr`. A journal must have no holes, and must be at least 8 MiB.
    pub fn open(disk: &mut dyn Disk, geometry: Geometry, addr: u64) -> Result<JournalLocation, FsReadError> {
        let mut files = FileReader { disk, geometry };
        let (dinode, block) = files.dinode(addr)?;
        let expected = || "must be a whole number of blocks between 8 MiB and 1 GiB".to_owned();

        if dinode.size < 8 << 20 || !dinode.size.is_multiple_of(geometry.bytes()) || dinode.is_stuffed() {
            let fault =
                FieldFault { block: addr, field: "di_size", found: dinode.size, expected: expected() };
            return Err(fault.into());
        }

        let blocks = files.blocks(&dinode, &block, geometry.bytes())?;
        if let Some(hole) = blocks.iter().position(|block| *block == 0) {
            let expected =
                format!("must point to a block, because a journal cannot have holes (journal block {hole})");
            return Err(FieldFault { block: addr, field: "a pointer", found: 0, expected }.into());
        }

        let end = disk.size_bytes() / geometry.bytes();
        if let Some(found) = blocks.iter().copied().find(|block| *block >= end) {
            let expected = format!("must point to a block within the file system, which ends at block {end}");
            return Err(FieldFault { block: addr, field: "a pointer", found, expected }.into());
        }

        Ok(JournalLocation { addr, blocks })
    }

    /// The number of blocks.
    pub fn len(&self) -> u32 {
        self.blocks.len() as u32
    }

    /// Whether the journal has no blocks, which is never true of a valid journal.
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// The position after `blkno`, wrapping around at the end.
    pub fn after(&self, blkno: u32) -> u32 {
        (blkno + 1) % self.len().max(1)
    }

    /// Reads the block at position `blkno`.
    pub fn read(&self, disk: &mut dyn Disk, geometry: Geometry, blkno: u32) -> Result<Vec<u8>, FsReadError> {
        let at = self.blocks.get(blkno as usize).copied().unwrap_or(u64::MAX);
        Ok(FileReader { disk, geometry }.block(at)?)
    }

    /// Calls `visit` with the position and content of every block.
    pub fn scan(
        &self,
        disk: &mut dyn Disk,
        geometry: Geometry,
        mut visit: impl FnMut(u32, &[u8]),
    ) -> Result<(), FsReadError> {
        let max_blocks = IO_BYTES_MAX / geometry.block_bytes;
        let mut bytes = vec![0; IO_BYTES_MAX];
        let mut from = 0;
        while from < self.blocks.len() {
            let run =
                self.blocks[from..].windows(2).take(max_blocks - 1).take_while(|pair| pair[0] + 1 == pair[1]);
            let count = run.count() + 1;
            let chunk = &mut bytes[..count * geometry.block_bytes];

            disk.read(self.blocks[from].saturating_mul(geometry.bytes()), chunk)?;
            for (index, block) in chunk.chunks_exact(geometry.block_bytes).enumerate() {
                visit((from + index) as u32, block);
            }

            from += count;
        }

        Ok(())
    }

    /// The newest valid log header.
    pub fn head(&self, disk: &mut dyn Disk, geometry: Geometry) -> Result<LogHeader, FsReadError> {
        let mut candidates = BinaryHeap::new();
        self.scan(disk, geometry, |blkno, block| {
            candidates
                .extend(MetaType::LogHeader.is(block).then(|| (LogHeader::read(block).sequence, blkno)));
        })?;

        // Verify from the newest down, because checksums are slow and the newest header is valid unless a crash tore it.
        while let Some((_, blkno)) = candidates.pop() {
            let block = self.read(disk, geometry, blkno)?;
            let header = LogHeader::read(&block);
            if header.check(self.blocks[blkno as usize], &block, blkno, self.len()).first().is_ok() {
                return Ok(header);
            }
        }

        let expected =
            "must refer to a journal with a valid log header; run fsck.gfs2 to recreate the journal".into();
        Err(FieldFault { block: self.addr, field: "di_num.no_addr", found: self.addr, expected }.into())
    }
}

/// Writes `header` at its `blkno`, with the next sequence number.
///
/// All earlier writes reach stable storage before the header. The header is on stable storage when this function returns.
pub(crate) fn write_header(
    disk: &mut dyn Disk,
    geometry: Geometry,
    journal: &JournalLocation,
    header: LogHeader,
) -> Result<LogHeader, FsReadError> {
    let addr = journal.blocks[header.blkno as usize];
    let header =
        LogHeader { sequence: header.sequence.wrapping_add(1), addr, journal: journal.addr, ..header };
    let mut block = vec![0; geometry.block_bytes];

    header.write_with_checksums(&mut block);
    disk.flush()?;
    disk.write(addr * geometry.bytes(), &block)?;
    disk.flush()?;
    Ok(header)
}

/// Writes a clean header after `head`, with the reason flags `reason`, and returns it. `now` is the time in seconds and nanoseconds.
pub fn write_clean(
    disk: &mut dyn Disk,
    geometry: Geometry,
    journal: &JournalLocation,
    head: &LogHeader,
    reason: u32,
    now: (i64, u32),
) -> Result<LogHeader, FsReadError> {
    let blkno = journal.after(head.blkno);
    let (seconds, nanoseconds) = now;
    let flags = log::CLEAN | log::USERSPACE | reason;
    write_header(
        disk,
        geometry,
        journal,
        LogHeader { flags, tail: blkno, blkno, seconds, nanoseconds, ..*head },
    )
}
