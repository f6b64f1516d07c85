//! In-memory disks.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use clvm_api::store::Device;

/// The unit that a disk writes atomically.
pub const SECTOR: u64 = 512;

type Sector = Arc<[u8]>;

/// The contents of a disk. Unwritten sectors are zero.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskImage {
    sectors: BTreeMap<u64, Sector>,
}

impl DiskImage {
    /// Returns the written sectors with their numbers.
    pub fn written_sectors(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.sectors.iter().map(|(number, bytes)| (*number, &**bytes))
    }

    /// Whether this sector has been written.
    pub fn has(&self, number: u64) -> bool {
        self.sectors.contains_key(&number)
    }

    /// Writes a sector.
    pub fn write_sector(&mut self, number: u64, bytes: &Sector) {
        self.sectors.insert(number, bytes.clone());
    }

    fn read(&self, offset: u64, bytes: &mut [u8]) {
        bytes.fill(0);
        let end = offset + bytes.len() as u64;
        for (number, sector) in self.sectors.range(offset / SECTOR..end.div_ceil(SECTOR)) {
            let start = number * SECTOR;
            let from = offset.max(start);
            let to = end.min(start + SECTOR);
            let part = &sector[(from - start) as usize..(to - start) as usize];

            bytes[(from - offset) as usize..(to - offset) as usize].copy_from_slice(part);
        }
    }
}

/// An operation on one of a simulated host's disks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskEvent {
    /// A write: the index of the disk, and the sectors.
    Write(usize, Vec<(u64, Sector)>),
    /// A flush: all earlier writes to that disk are on stable storage.
    Flush(usize),
}

/// All disks of a simulated host, and the log of their operations.
#[derive(Debug, Default)]
pub(crate) struct DiskSet {
    pub images: Vec<DiskImage>,
    pub events: Vec<DiskEvent>,
}

/// A disk that records its writes.
pub struct RecordingDisk {
    pub(crate) disk_set: Arc<Mutex<DiskSet>>,
    pub(crate) index: usize,
    pub(crate) name: String,
    pub(crate) size_bytes: u64,
}

impl RecordingDisk {
    fn disk_set(&self) -> MutexGuard<'_, DiskSet> {
        base::lock(&self.disk_set)
    }

    fn check(&self, offset: u64, bytes: usize) -> io::Result<()> {
        let is_in_range = offset.checked_add(bytes as u64).is_some_and(|end| end <= self.size_bytes);
        is_in_range
            .then_some(())
            .ok_or_else(|| io::Error::new(io::ErrorKind::UnexpectedEof, "I/O beyond the end of the disk"))
    }
}

impl Device for RecordingDisk {
    fn name(&self) -> &str {
        &self.name
    }

    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.check(offset, bytes.len())?;
        self.disk_set().images[self.index].read(offset, bytes);
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.check(offset, bytes.len())?;
        let mut disk_set = self.disk_set();
        let image = &mut disk_set.images[self.index];
        let first = offset / SECTOR;
        let last = (offset + bytes.len() as u64).div_ceil(SECTOR);

        // Like the kernel, complete a partial sector with a read-modify-write.
        let mut padded = vec![0; ((last - first) * SECTOR) as usize];
        image.read(first * SECTOR, &mut padded);

        let start = (offset - first * SECTOR) as usize;
        padded[start..start + bytes.len()].copy_from_slice(bytes);

        let sectors: Vec<(u64, Sector)> =
            (first..last).zip(padded.chunks(SECTOR as usize).map(Sector::from)).collect();
        for (number, bytes) in sectors.iter() {
            image.write_sector(*number, bytes);
        }

        disk_set.events.push(DiskEvent::Write(self.index, sectors));
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        self.disk_set().events.push(DiskEvent::Flush(self.index));
        Ok(())
    }
}
