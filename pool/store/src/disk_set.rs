//! A pool's disks as one address space, in which each disk starts at a multiple of the largest disk size.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use block::{BlockDevice, Buf, IoError, IoErrorKind};
use checksums::Placement;
use clvm_core::map::{DeviceOffset, MappingTable, SegmentTarget, TableSegment};
use pool_catalog::{ErrorKind, PoolResult};

use crate::copies::Copies;
use crate::disk::{DiskIo, io_error};

/// The maximum number of disks in a pool.
pub const DISKS_MAX: usize = 32;

/// The address of a disk's first byte.
pub fn disk_base(index: usize) -> u64 {
    index as u64 * Placement::DISK_BYTES_MAX
}

/// The disk that has an address, and the offset on it.
pub(crate) fn split(address: u64) -> (usize, u64) {
    ((address / Placement::DISK_BYTES_MAX) as usize, address % Placement::DISK_BYTES_MAX)
}

/// One disk. Both fields access the same device.
#[derive(Clone)]
pub struct MemberDisk {
    /// The device, for the volumes' threads.
    pub device: Arc<dyn BlockDevice>,
    /// Blocking I/O for the pool's thread.
    pub io: Rc<dyn DiskIo>,
}

/// A pool's disks, in the order of their numbers.
pub struct DiskSet {
    members: RefCell<Vec<MemberDisk>>,
    /// Flushes all members concurrently.
    all: RefCell<Rc<dyn DiskIo>>,
}

fn open_all(members: &[MemberDisk]) -> PoolResult<Rc<dyn DiskIo>> {
    match members {
        [] => Err(ErrorKind::Invalid.error("a pool needs a disk")),
        [only] => Ok(Rc::clone(&only.io)),
        [first, ..] => {
            let copies = Copies::of_disks(members.iter().map(|member| Arc::clone(&member.device)).collect());
            first.io.open(Arc::new(copies)).map(Rc::from).map_err(io_error)
        }
    }
}

impl DiskSet {
    /// Combines at least one disk.
    pub fn new(members: Vec<MemberDisk>) -> PoolResult<DiskSet> {
        Ok(DiskSet { all: open_all(&members)?.into(), members: members.into() })
    }

    pub(crate) fn count(&self) -> usize {
        self.members.borrow().len()
    }

    /// Whether a disk reports a volatile cache. A replica always does.
    pub(crate) fn has_cache(&self) -> bool {
        self.members.borrow().iter().any(|member| member.device.features().volatile_cache)
    }

    pub(crate) fn member(&self, index: usize) -> Option<MemberDisk> {
        self.members.borrow().get(index).cloned()
    }

    /// Replaces a member, or appends one.
    pub(crate) fn put(&self, index: usize, disk: MemberDisk) -> PoolResult {
        let mut members = self.members.borrow().clone();
        members.splice(index..members.len().min(index + 1), [disk]);

        self.all.replace(open_all(&members)?);
        self.members.replace(members);
        Ok(())
    }

    /// Gives the later disks the numbers from `index` on.
    pub(crate) fn remove(&self, index: usize) -> PoolResult {
        self.members.borrow_mut().remove(index);

        self.all.replace(open_all(&self.members.borrow())?);
        Ok(())
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.members.borrow().iter().any(|member| member.device.is_fenced())
    }

    /// Builds a table that concatenates ranges.
    pub(crate) fn table(&self, ranges: &[Range<u64>]) -> PoolResult<MappingTable> {
        let mut segments = Vec::new();

        for range in ranges {
            if range.start >= disk_base(DISKS_MAX) {
                segments.push(TableSegment { bytes: range.end - range.start, kind: SegmentTarget::Error });
                continue;
            }

            let (index, offset) = split(range.start);
            let member = self
                .member(index)
                .ok_or_else(|| ErrorKind::Storage.error(format!("disk {index} is missing")))?;
            let kind = SegmentTarget::Linear(DeviceOffset { device: member.device, offset });

            segments.push(TableSegment { bytes: range.end - range.start, kind });
        }

        MappingTable::new(&segments, false)
            .map_err(|e| ErrorKind::Storage.error(format!("the pool does not fit its disks: {e}")))
    }

    fn route(&self, address: u64) -> Result<(Rc<dyn DiskIo>, u64), IoError> {
        let (index, offset) = split(address);

        Ok((self.member(index).ok_or(IoErrorKind::OutOfRange)?.io, offset))
    }
}

/// Groups items by the disk of their address, and replaces each address with its offset there.
fn by_disk<T: Copy>(items: &[(u64, T)]) -> BTreeMap<usize, Vec<(u64, T)>> {
    let mut groups: BTreeMap<usize, Vec<(u64, T)>> = BTreeMap::new();
    for &(address, item) in items {
        let (index, offset) = split(address);
        groups.entry(index).or_default().push((offset, item));
    }

    groups
}

impl DiskIo for DiskSet {
    fn read(&self, address: u64, len: usize) -> Result<Buf, IoError> {
        self.route(address).and_then(|(io, offset)| io.read(offset, len))
    }

    fn read_all(&self, ranges: &[(u64, usize)]) -> Vec<Result<Buf, IoError>> {
        let mut groups: BTreeMap<_, _> = by_disk(ranges)
            .into_iter()
            .filter_map(|(index, ranges)| Some((index, self.member(index)?.io.read_all(&ranges).into_iter())))
            .collect();

        let result = |&(address, _): &(u64, usize)| {
            let next = groups.get_mut(&split(address).0).and_then(Iterator::next);
            next.unwrap_or(Err(IoErrorKind::OutOfRange.into()))
        };
        ranges.iter().map(result).collect()
    }

    fn write(&self, address: u64, bytes: &[u8]) -> Result<(), IoError> {
        self.route(address).and_then(|(io, offset)| io.write(offset, bytes))
    }

    fn write_all(&self, writes: &[(u64, &[u8])]) -> Result<(), IoError> {
        for (index, writes) in by_disk(writes) {
            self.member(index).ok_or(IoErrorKind::OutOfRange)?.io.write_all(&writes)?;
        }

        Ok(())
    }

    fn flush(&self) -> Result<(), IoError> {
        self.all.borrow().flush()
    }

    fn discard(&self, ranges: &[(u64, u64)]) -> Result<(), IoError> {
        for (index, ranges) in by_disk(ranges) {
            let member = self.member(index).ok_or(IoErrorKind::OutOfRange)?;
            if member.device.features().discard {
                member.io.discard(&ranges)?;
            }
        }

        Ok(())
    }

    fn zero(&self, address: u64, len: u64) -> Result<(), IoError> {
        self.route(address).and_then(|(io, offset)| io.zero(offset, len))
    }

    fn open(&self, device: Arc<dyn BlockDevice>) -> Result<Box<dyn DiskIo>, IoError> {
        self.all.borrow().open(device)
    }

    fn pause(&self) {
        self.all.borrow().pause();
    }
}
