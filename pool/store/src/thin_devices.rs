//! The thin pool's devices: their creation, and the deletion of those that the catalog no longer refers to.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use block::{BlockDevice, Buf, IoError, IoErrorKind};
use clvm_map::{MappedVolume, MappingTable};
use clvm_metadata::SECTOR_BYTES;
use clvm_thin::{
    Delta, Pool, PoolIoFn, PoolIoRequest, PoolMessage, PoolMessageError, PoolOptions, PoolStatus,
    ReadOnlyCause, ThinVolume,
};
use pool_catalog::{Catalog, ErrorKind, NewDevice, PoolError, PoolResult, Volume};

use crate::disk::{BLOCK_BYTES, DiskIo, drain, io_error, linear_table};
use crate::layout::Layout;

/// IDs from this one on hold the parts of large devices that are being deleted.
const FIRST_SPARE_ID: u32 = 1 << 23;

pub(crate) struct ThinDevices {
    io: Rc<dyn DiskIo>,
    pool: Arc<Pool>,
    /// The metadata and the data, as devices and as ranges of the disk.
    volumes: [Arc<MappedVolume>; 2],
    ranges: [Vec<Range<u64>>; 2],
    pub chunk_bytes: u64,
    existing: BTreeSet<u32>,
    /// The existing devices that the committed catalog does not refer to.
    pub garbage: BTreeSet<u32>,
    last_id: u32,
}

fn thin_error(error: PoolMessageError) -> PoolError {
    match error {
        PoolMessageError::ReadOnly(ReadOnlyCause::Full) => ErrorKind::NoSpace
            .error("the pool's metadata is full; delete snapshots, or run `plinth pool grow`"),
        PoolMessageError::Io(error) | PoolMessageError::ReadOnly(ReadOnlyCause::Io(error)) => io_error(error),
        other => ErrorKind::Storage.error(other),
    }
}

/// Translates a part of an LV that consists of `ranges` to parts of the disk.
fn translate(ranges: &[Range<u64>], offset: u64, len: u64) -> impl Iterator<Item = Range<u64>> {
    let mut end = 0;
    ranges.iter().filter_map(move |range| {
        let start = end;
        end += range.end - range.start;
        let (from, to) = (offset.max(start), (offset + len).min(end));
        (from < to).then(|| range.start + from - start..range.start + to - start)
    })
}

fn perform(
    io: &dyn DiskIo,
    [metadata, data]: &[Vec<Range<u64>>; 2],
    request: PoolIoRequest<'_>,
) -> Result<Buf, IoError> {
    // Metadata I/O covers one block, which never crosses an extent.
    let block =
        |at| translate(metadata, at, 1).next().map(|range| range.start).ok_or(IoErrorKind::OutOfRange);
    match request {
        PoolIoRequest::Read(at, len) => return io.read(block(at)?, len),
        PoolIoRequest::Write(at, bytes) => io.write(block(at)?, bytes)?,
        PoolIoRequest::Flush(_) => io.flush()?,
        PoolIoRequest::Discard(at, len) => {
            translate(data, at, len).try_for_each(|part| io.discard(part.start, part.end - part.start))?;
        }
        PoolIoRequest::Pause => io.pause(),
    }
    Ok(Buf::zeroed(0))
}

impl ThinDevices {
    pub fn open(
        io: Rc<dyn DiskIo>,
        disk: &Arc<dyn BlockDevice>,
        layout: &Layout,
        catalog: &Catalog,
    ) -> PoolResult<ThinDevices> {
        let (ranges, referenced) = (layout.thin_ranges()?, catalog.devices().collect::<BTreeSet<u32>>());
        let volumes =
            [linear_table(disk, &ranges[0])?, linear_table(disk, &ranges[1])?].map(MappedVolume::new);
        let pool_io: &mut PoolIoFn<'_> = &mut |request| perform(&*io, &ranges, request);
        let superblock = pool_io(PoolIoRequest::Read(0, BLOCK_BYTES as usize)).map_err(io_error)?;
        if base::bytes::is_zero(&superblock) && !referenced.is_empty() {
            return Err(ErrorKind::Storage
                .error("the thin pool's superblock was erased; repair the metadata with thin_repair"));
        }
        // The last owner may have failed before its superblock was durable. The next commit reuses the blocks of the one before it.
        pool_io(PoolIoRequest::Write(0, &superblock)).and_then(|_| io.flush()).map_err(io_error)?;
        let options = PoolOptions {
            chunk_sectors: layout.chunk_sectors()?,
            // Writes that waited for space would time out at their hosts, and would block the deletions that free it.
            out_of_space_timeout: Duration::ZERO,
            flag_failed_commits: false,
            ..PoolOptions::default()
        };
        let [metadata, data] = volumes.clone().map(|volume| volume as Arc<dyn BlockDevice>);
        let pool = Pool::open(metadata, data, options, pool_io)
            .map_err(|e| ErrorKind::Storage.error(format!("cannot open the thin pool: {e}")))?;
        let existing: BTreeSet<u32> =
            pool.volumes(pool_io).map_err(thin_error)?.into_iter().map(|(id, _)| id).collect();
        if let Some(id) = referenced.difference(&existing).next() {
            return Err(ErrorKind::Storage
                .error(format!("the catalog refers to thin device {id}, which the thin pool lacks")));
        }
        let (garbage, last_id) =
            (&existing - &referenced, existing.range(..FIRST_SPARE_ID).next_back().copied().unwrap_or(0));
        let chunk_bytes = u64::from(options.chunk_sectors) * SECTOR_BYTES;
        Ok(ThinDevices { io, pool, volumes, ranges, chunk_bytes, existing, garbage, last_id })
    }

    fn run<T>(
        &self,
        work: impl FnOnce(&Pool, &mut PoolIoFn<'_>) -> Result<T, PoolMessageError>,
    ) -> PoolResult<T> {
        work(&self.pool, &mut |request| perform(&*self.io, &self.ranges, request)).map_err(thin_error)
    }

    pub fn status(&self) -> PoolStatus {
        self.pool.status()
    }

    pub fn commit(&self) -> PoolResult {
        self.run(Pool::commit)
    }

    pub fn used_bytes(&self, device: u32) -> PoolResult<u64> {
        Ok(self.run(|pool, io| pool.mapped_blocks(device, io))?.unwrap_or(0).saturating_mul(self.chunk_bytes))
    }

    pub fn unused_id(&mut self) -> u32 {
        loop {
            self.last_id = self.last_id % (FIRST_SPARE_ID - 1) + 1;
            if !self.existing.contains(&self.last_id) {
                return self.last_id;
            }
        }
    }

    /// Creates devices durably. Each counts as garbage until the caller has committed a record for it.
    pub fn create(&mut self, devices: &[NewDevice]) -> PoolResult {
        let mut messages = Vec::new();
        for &NewDevice { id, origin } in devices {
            self.existing.insert(id);
            self.garbage.insert(id);
            messages.push(origin.map_or(PoolMessage::CreateThin(id), |origin| PoolMessage::CreateSnap {
                volume: id,
                origin,
            }));
        }
        if messages.is_empty() { Ok(()) } else { self.run(|pool, io| pool.execute_messages(&messages, io)) }
    }

    /// Deletes a bounded amount of garbage, if there is any.
    pub fn reclaim(&mut self) -> PoolResult {
        let Some(&id) = self.garbage.last() else { return Ok(()) };
        let parts = self.run(|pool, io| pool.delete_incrementally(id, FIRST_SPARE_ID, io))?;
        for ids in [&mut self.existing, &mut self.garbage] {
            ids.remove(&id);
            ids.extend(&parts);
        }
        Ok(())
    }

    pub fn device(&self, id: u32, size_bytes: u64) -> Arc<ThinVolume> {
        Arc::new(ThinVolume::new(Arc::clone(&self.pool), id, size_bytes))
    }

    pub fn delta(&self, device: u32, base: Option<u32>, from: u64) -> PoolResult<Delta> {
        self.run(|pool, io| pool.delta(device, base, from, io))
    }

    /// Where consecutive chunks of the pool are on the disk.
    pub fn disk_ranges(&self, first: u64, count: u64) -> impl Iterator<Item = Range<u64>> {
        translate(&self.ranges[1], first * self.chunk_bytes, count * self.chunk_bytes)
    }

    /// Reads consecutive chunks of the pool, which must belong to a snapshot.
    pub fn read_chunks(&self, first: u64, count: u64) -> Result<Vec<u8>, IoError> {
        let mut data = Vec::new();
        for range in self.disk_ranges(first, count) {
            data.extend_from_slice(&self.io.read(range.start, (range.end - range.start) as usize)?);
        }
        Some(data)
            .filter(|data| data.len() as u64 == count * self.chunk_bytes)
            .ok_or(IoErrorKind::OutOfRange.into())
    }

    /// Builds a volume's table.
    pub fn table(&self, volume: &Volume) -> PoolResult<MappingTable> {
        let thin = ThinVolume::new(Arc::clone(&self.pool), volume.device, volume.size_bytes);
        let device: Arc<dyn BlockDevice> = Arc::new(thin.with_durable_mappings());
        linear_table(&device, std::slice::from_ref(&(0..volume.size_bytes)))
    }

    /// Adopts the extents that `layout` has added.
    pub fn grow(&mut self, disk: &Arc<dyn BlockDevice>, layout: &Layout) -> PoolResult {
        self.ranges = layout.thin_ranges()?;
        for (volume, ranges) in self.volumes.iter().zip(&self.ranges) {
            let table = linear_table(disk, ranges)?;
            drain(&*self.io, [volume], MappedVolume::suspend);
            volume.exchange(table);
            volume.resume();
        }
        self.run(Pool::grow).and_then(|()| self.commit())
    }

    /// The devices in the thin metadata.
    #[cfg(test)]
    pub fn stored_ids(&self) -> PoolResult<BTreeSet<u32>> {
        Ok(self.run(Pool::volumes)?.into_iter().map(|(id, _)| id).collect())
    }
}
