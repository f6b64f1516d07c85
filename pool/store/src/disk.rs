//! Access to a pool's disk.

use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use block::{
    BlockDevice, Buf, Channel, ChannelContext, CompletionQueue, Features, Geometry, IoError, IoErrorKind,
    Request, ResizeWatcher,
};
use clvm_core::map::{DeviceOffset, MappedVolume, MappingTable, SegmentTarget, TableSegment};
use pool_catalog::{ErrorKind, PoolError, PoolResult};

/// The alignment of all blocking I/O, which suits every sector size.
pub(crate) const BLOCK_BYTES: u64 = 4096;

/// Blocking I/O on a pool's disk.
pub trait DiskIo {
    /// Reads whole blocks.
    fn read(&self, offset: u64, len: usize) -> Result<Buf, IoError>;
    /// Reads whole blocks at several offsets, in any order. Returns one result for each.
    fn read_all(&self, ranges: &[(u64, usize)]) -> Vec<Result<Buf, IoError>> {
        ranges.iter().map(|&(offset, len)| self.read(offset, len)).collect()
    }
    /// Writes whole blocks.
    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), IoError>;
    /// Writes whole blocks at several offsets, in any order.
    fn write_all(&self, writes: &[(u64, &[u8])]) -> Result<(), IoError> {
        writes.iter().try_for_each(|(offset, bytes)| self.write(*offset, bytes))
    }
    /// Puts the completed writes of all threads on stable storage.
    fn flush(&self) -> Result<(), IoError>;
    /// Discards each offset and length, in any order.
    fn discard(&self, ranges: &[(u64, u64)]) -> Result<(), IoError>;
    /// Makes a range read as zeroes, and frees its space.
    fn zero(&self, offset: u64, len: u64) -> Result<(), IoError>;
    /// Opens a device that is stored on the disk.
    fn open(&self, device: Arc<dyn BlockDevice>) -> Result<Box<dyn DiskIo>, IoError>;
    /// Waits briefly, so that the volumes' requests make progress.
    fn pause(&self);
}

pub(crate) fn io_error(error: IoError) -> PoolError {
    match error.kind {
        IoErrorKind::Fenced | IoErrorKind::Frozen => {
            ErrorKind::Unavailable.error("this node has lost access to the pool's disk")
        }
        _ if checksums::is_mismatch(&error) => ErrorKind::Storage.error(format!(
            "the pool's disk is corrupt: {error}; if the pool stays offline, see `plinth pool check`"
        )),
        _ => ErrorKind::Storage.error(format!("I/O error on the pool's disk: {error}")),
    }
}

fn whole_blocks(range: &Range<u64>) -> (u64, usize) {
    let start = range.start / BLOCK_BYTES * BLOCK_BYTES;
    (start, (range.end - start).next_multiple_of(BLOCK_BYTES) as usize)
}

/// Reads a range that need not be aligned.
pub(crate) fn read_range(io: &dyn DiskIo, range: &Range<u64>) -> PoolResult<Vec<u8>> {
    let (start, len) = whole_blocks(range);
    let blocks = io.read(start, len).map_err(io_error)?;
    Ok(blocks[(range.start - start) as usize..(range.end - start) as usize].to_vec())
}

/// Writes bytes that need not be aligned, and preserves the rest of their blocks.
pub(crate) fn patch(io: &dyn DiskIo, offset: u64, bytes: &[u8]) -> PoolResult {
    let (start, len) = whole_blocks(&(offset..offset + bytes.len() as u64));
    let mut blocks = io.read(start, len).map_err(io_error)?;
    blocks[(offset - start) as usize..][..bytes.len()].copy_from_slice(bytes);
    io.write(start, &blocks).map_err(io_error)
}

/// Builds a table that maps all of a device.
pub(crate) fn whole_table(device: Arc<dyn BlockDevice>) -> PoolResult<MappingTable> {
    let bytes = device.geometry().size_bytes;
    let kind = SegmentTarget::Linear(DeviceOffset { device, offset: 0 });

    MappingTable::new(&[TableSegment { bytes, kind }], false).map_err(|e| ErrorKind::Storage.error(e))
}

/// Suspends or fences all `volumes` with `stop`, and then waits until none has a request in flight.
pub(crate) fn drain<'a>(
    io: &dyn DiskIo,
    volumes: impl IntoIterator<Item = &'a Arc<MappedVolume>>,
    stop: fn(&MappedVolume, Box<dyn FnOnce() + Send>),
) {
    let busy = Arc::new(AtomicUsize::new(0));
    for volume in volumes {
        let busy = Arc::clone(&busy);
        busy.fetch_add(1, Ordering::SeqCst);
        stop(volume, Box::new(move || _ = busy.fetch_sub(1, Ordering::SeqCst)));
    }

    while busy.load(Ordering::SeqCst) > 0 {
        io.pause();
    }
}

/// A disk that is usable until its next fence. Another node may change the pool after that, so cached metadata must never reach the
/// disk again, even through a new channel.
#[derive(Debug)]
pub struct PinnedDisk {
    disk: Arc<dyn BlockDevice>,
    fence_count: u64,
}

impl PinnedDisk {
    /// Pins a disk that is not fenced.
    pub fn new(disk: Arc<dyn BlockDevice>) -> PoolResult<Arc<PinnedDisk>> {
        let fence_count = disk.fence_count();
        if disk.is_fenced() || disk.features().read_only {
            return Err(ErrorKind::Unavailable.error("the pool's disk is not writable on this node"));
        }

        Ok(Arc::new(PinnedDisk { disk, fence_count }))
    }
}

struct FencedChannel(CompletionQueue);

impl Channel for FencedChannel {
    fn submit(&self, request: Request) {
        self.0.push(request, Err(IoErrorKind::Fenced.into()));
    }
}

impl BlockDevice for PinnedDisk {
    fn geometry(&self) -> Geometry {
        self.disk.geometry()
    }

    fn features(&self) -> Features {
        self.disk.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        // Check after opening, because the disk's own gate rejects this channel from any later fence on.
        let channel = self.disk.open(context)?;
        Ok(if self.is_fenced() { Rc::new(FencedChannel(context.completions.clone())) } else { channel })
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.disk.refresh()
    }

    fn is_fenced(&self) -> bool {
        self.disk.fence_count() != self.fence_count
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.disk.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.disk)]
    }
}

#[cfg(test)]
mod tests {
    use world::disk::contract::{self, DEVICE_BYTES, Exceptions};

    use super::*;

    #[test]
    fn pinned_disk_keeps_the_device_contract() {
        contract::check(Exceptions::default(), |disks| PinnedDisk::new(disks.add(DEVICE_BYTES)).unwrap());
    }
}
