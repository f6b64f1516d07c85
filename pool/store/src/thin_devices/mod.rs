//! The thin pool's devices: their creation, and the deletion of those that the catalog no longer refers to.

mod chunks;
mod lost_writes;

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::invariant::{ensure, require};
use block::{BlockDevice, Buf, IoError, IoErrorKind};
use clvm_core::map::{MappedVolume, MappingTable};
use clvm_core::thin::{
    ExternalOrigin, LOST_BATCH_DEVICE, LOST_BLOCKS_DEVICE, LostWrites, Pool, PoolIoFn, PoolIoRequest,
    PoolMessage, PoolMessageError, PoolOpenError, PoolOptions, PoolStatus, ReadOnlyCause, Replay, ThinVolume,
    WriteLog,
};
use clvm_formats::metadata::SECTOR_BYTES;
use pool_catalog::{Catalog, Change, ErrorKind, NewDevice, PoolError, PoolResult};

pub(crate) use self::chunks::Chunk;
use crate::copies::{Copies, is_bad};
use crate::disk::{BLOCK_BYTES, DiskIo, drain, io_error, whole_table};
use crate::disk_set::{DiskSet, split};
use crate::encryption::{Area, Cipher};
use crate::fairness::{FairVolume, Scheduler};
use crate::frontend::Frontend;
use crate::label::AreaRanges;
use crate::layout::Layout;
use crate::log_access::LogAccess;
use crate::ranges::{locate, merged, translate};
use crate::standby::Standby;

/// The write log's index among the mapped volumes.
const LOG_VOLUME: usize = 2;
/// IDs from this one on hold the parts of large devices that are being deleted.
const FIRST_SPARE_ID: u32 = 1 << 23;
/// The thin device that maps the borrowed chunks, under their own numbers.
pub(crate) const BORROWED_DEVICE: u32 = LOST_BATCH_DEVICE - 1;
/// The devices that the catalog does not list.
const HIDDEN_DEVICES: [u32; 3] = [LOST_BLOCKS_DEVICE, LOST_BATCH_DEVICE, BORROWED_DEVICE];
/// Each disk supplies this much new space before the next one takes its turn.
const RUN_BYTES: u64 = 256 << 10;
/// The number of freed ranges that one step of background work discards.
const DISCARD_STEP_RANGES: usize = 32;
/// The number of concurrent discards while volumes have I/O, which may have to wait for them.
const YIELDING_DISCARDS_MAX: usize = 2;
/// The number of undiscarded ranges at which deletions pause.
const DISCARD_BACKLOG_MAX: usize = 64 << 10;

pub(crate) struct ThinDevices {
    io: Rc<DiskSet>,
    pub cipher: Cipher,
    pub pool: Arc<Pool>,
    pub scheduler: Arc<Scheduler>,
    /// The metadata, the data and, in format 2, the write log.
    volumes: Vec<Arc<MappedVolume>>,
    /// What the write log had when the pool was opened.
    replay: Replay,
    /// The losses that affected a volume at the last tick.
    lost: LostWrites,
    /// The pool had never been opened.
    pub is_new: bool,
    pub areas: AreaRanges,
    pub chunk_bytes: u64,
    existing: BTreeSet<u32>,
    /// The existing devices that the committed catalog does not refer to.
    garbage: BTreeSet<u32>,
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

fn open_error(error: PoolOpenError) -> PoolError {
    match error {
        PoolOpenError::Io(error @ IoError { kind: IoErrorKind::Fenced | IoErrorKind::Frozen, .. }) => {
            io_error(error)
        }
        PoolOpenError::ReplayNeedsSpace { .. } => ErrorKind::Storage.error(format!(
            "cannot open the thin pool: {error}; `plinth pool check --salvage` copies the volumes with their logged writes"
        )),
        other => ErrorKind::Storage.error(format!("cannot open the thin pool: {other}")),
    }
}

fn perform(
    io: &dyn DiskIo,
    AreaRanges { metadata, metadata_copy: copy, data, .. }: &AreaRanges,
    request: PoolIoRequest<'_>,
) -> Result<Buf, IoError> {
    // Metadata I/O covers one block, which never crosses an extent.
    let block =
        |at| translate(metadata, at, 1).next().map(|range| range.start).ok_or(IoErrorKind::OutOfRange);
    let second = |at| translate(copy, at, 1).next().map(|range| range.start);

    match request {
        PoolIoRequest::Read(at, len) => {
            let first = io.read(block(at)?, len);
            if let Some(offset) = second(at)
                && is_bad(at, first.as_deref())
            {
                return io.read(offset, len);
            }
            return first;
        }
        PoolIoRequest::Write(blocks) => {
            let mut writes = Vec::new();
            for &(at, bytes) in blocks {
                writes.push((block(at)?, bytes));
                writes.extend(second(at).map(|offset| (offset, bytes)));
            }
            io.write_all(&writes)?;
        }
        PoolIoRequest::Flush(_) => io.flush()?,
        PoolIoRequest::Discard(ranges) => {
            let parts = ranges.iter().flat_map(|&(at, len)| translate(data, at, len));
            io.discard(&Vec::from_iter(parts.map(|part| (part.start, part.end - part.start))))?;
        }
        PoolIoRequest::Pause => io.pause(),
    }

    Ok(Buf::zeroed(0))
}

fn tables(LogAccess { disks, areas, cipher }: LogAccess<'_>) -> PoolResult<Vec<MappingTable>> {
    let mut metadata = disks.table(&areas.metadata)?;
    if !areas.metadata_copy.is_empty() {
        let copy = disks.table(&areas.metadata_copy)?;
        metadata = whole_table(Arc::new(Copies::of_thin_metadata([
            MappedVolume::new(metadata),
            MappedVolume::new(copy),
        ])))?;
    }

    let mut tables = vec![metadata, cipher.table(Area::Data, disks.table(&areas.data)?)?];
    if !areas.log.is_empty() {
        tables.push(cipher.table(Area::Log, disks.table(&areas.log)?)?);
    }

    Ok(tables)
}

/// Opens the thin pool on its mapped volumes, and replays its write log.
fn open_thin_pool(
    log_io: LogAccess<'_>,
    volumes: &[Arc<MappedVolume>],
    chunk_sectors: u32,
    frontend: &mut dyn Frontend,
) -> Result<(Arc<Pool>, Replay), PoolOpenError> {
    let pool_io: &mut PoolIoFn<'_> = &mut |request| perform(log_io.disks, log_io.areas, request);
    let options = PoolOptions {
        chunk_sectors,
        // Writes that waited for space would time out at their hosts, and would block the deletions that free it.
        out_of_space_timeout: Duration::ZERO,
        flag_failed_commits: false,
        ..PoolOptions::default()
    };
    let [metadata, data] = [0, 1].map(|index| Arc::clone(&volumes[index]) as Arc<dyn BlockDevice>);
    let Some(device) = volumes.get(LOG_VOLUME) else {
        return Pool::open(metadata, data, options, pool_io).map(|pool| (pool, Replay::default()));
    };

    let first_epoch = frontend.entropy().next_u64();
    let log = WriteLog { device: Arc::clone(device) as _, io: &log_io, first_epoch };

    Pool::open_with_log(metadata, data, log, options, pool_io)
}

/// The last owner may have failed before its superblock was durable. The next commit reuses the blocks of the one before it.
/// Returns whether there is none yet.
fn settle_superblock(io: &DiskSet, areas: &AreaRanges, must_exist: bool) -> PoolResult<bool> {
    let superblock = perform(io, areas, PoolIoRequest::Read(0, BLOCK_BYTES as usize)).map_err(io_error)?;
    let is_new = base::bytes::is_zero(&superblock);
    if must_exist && is_new {
        return Err(
            ErrorKind::Storage.error("the thin pool's superblock was erased; see `plinth pool check`")
        );
    }

    perform(io, areas, PoolIoRequest::Write(&[(0, &superblock)])).map_err(io_error)?;
    io.flush().map_err(io_error)?;
    Ok(is_new)
}

/// The sorted runs of chunks that hold borrowed metadata or its copy.
fn borrowed_chunks(areas: &AreaRanges, chunk_bytes: u64) -> Vec<Range<u64>> {
    let mut runs = Vec::new();

    for first in areas.borrowed_metadata() {
        let position = locate(&areas.metadata, first.start).into_iter();
        let bytes = first.end - first.start;
        let copies = position.flat_map(|part| translate(&areas.metadata_copy, part.start, bytes));

        for range in copies.chain([first]) {
            let start = locate(&areas.data, range.start).map(|part| part.start / chunk_bytes);
            runs.extend(start.map(|start| start..start + (range.end - range.start) / chunk_bytes));
        }
    }

    runs.sort_unstable_by_key(|run| run.start);
    merged(runs)
}

impl ThinDevices {
    /// Changes the layout if replay needs more metadata space.
    pub fn open(
        io: Rc<DiskSet>,
        cipher: Cipher,
        layout: &mut Layout,
        catalog: &Catalog,
        frontend: &mut dyn Frontend,
    ) -> PoolResult<ThinDevices> {
        let referenced: BTreeSet<u32> = catalog.devices().collect();
        let chunk_sectors = layout.chunk_sectors()?;
        let is_new = settle_superblock(&io, &layout.areas()?, !referenced.is_empty())?;

        let (areas, volumes, (pool, replay)) = loop {
            let areas = layout.areas()?;
            let access = LogAccess { disks: &io, areas: &areas, cipher: &cipher };
            let volumes = Vec::from_iter(tables(access)?.into_iter().map(MappedVolume::new));
            let opened = open_thin_pool(access, &volumes, chunk_sectors, frontend);

            // Release 0.4 logged writes whether or not replay would have space for them.
            if let Err(PoolOpenError::ReplayNeedsSpace { free }) = &opened
                && let Some(larger) = layout.with_more_metadata(free, u64::MAX)?
            {
                tracing::warn!(pool = %layout.name(), "enlarging the metadata to replay the write log");
                *layout = larger;
                layout.labels.iter_mut().try_for_each(|labels| labels.write(&*io))?;
                continue;
            }

            break (areas, volumes, opened.map_err(open_error)?);
        };

        let pool_io: &mut PoolIoFn<'_> = &mut |request| perform(&*io, &areas, request);
        let existing: BTreeSet<u32> =
            pool.volumes(pool_io).map_err(thin_error)?.into_iter().map(|(id, _)| id).collect();
        if let Some(id) = referenced.difference(&existing).next() {
            return Err(ErrorKind::Storage
                .error(format!("the catalog refers to thin device {id}, which the thin pool lacks")));
        }

        let garbage = &(&existing - &referenced) - &BTreeSet::from(HIDDEN_DEVICES);
        let last_id = existing.range(..FIRST_SPARE_ID).next_back().copied().unwrap_or(0);
        let devices = ThinDevices {
            lost: pool.lost_writes(pool_io).map_err(thin_error)?,
            io,
            cipher,
            pool,
            scheduler: Scheduler::new(frontend.clock()),
            volumes,
            replay,
            is_new,
            areas,
            chunk_bytes: u64::from(chunk_sectors) * SECTOR_BYTES,
            existing,
            garbage,
            last_id,
        };
        devices.claim_borrowed_chunks(&devices.areas)?;
        devices.spread_over_disks();
        devices.pool.set_shares_flushes(devices.io.count() == 1);

        Ok(devices)
    }

    /// Keeps the volumes from allocating the chunks that these areas have borrowed, and frees any others.
    pub fn claim_borrowed_chunks(&self, areas: &AreaRanges) -> PoolResult {
        let runs = borrowed_chunks(areas, self.chunk_bytes);

        self.run(|pool, io| {
            let has_never_grown = runs.is_empty() && pool.mapped_blocks(BORROWED_DEVICE, io)?.is_none();
            if has_never_grown { Ok(()) } else { pool.claim_exactly(BORROWED_DEVICE, &runs, io) }
        })
    }

    pub fn disks(&self) -> &DiskSet {
        &self.io
    }

    /// Starts to use the write log of areas that have just got one.
    pub fn start_log(&mut self, first_epoch: u64) -> PoolResult {
        ensure(self.volumes.len() == LOG_VOLUME, "a pool has one write log")?;

        let log = MappedVolume::new(self.cipher.table(Area::Log, self.io.table(&self.areas.log)?)?);
        self.volumes.push(Arc::clone(&log));

        let io = &mut |request: PoolIoRequest<'_>| perform(&*self.io, &self.areas, request);
        self.pool.start_log(log, first_epoch, io).map_err(open_error)
    }

    /// Zeroes a block of the write log, unless a new record has replaced its damaged contents.
    pub fn repair_log_block(&self, address: u64) -> PoolResult {
        // The commit retires the record that the block may have held.
        self.commit()?;

        let repair = || match self.io.read(address, BLOCK_BYTES as usize) {
            Err(error) if error.kind == IoErrorKind::Medium => {
                self.io.write(address, &[0; BLOCK_BYTES as usize])
            }
            result => result.map(drop),
        };
        self.suspended(repair).map_err(io_error)
    }

    fn spread_over_disks(&self) {
        let mut zones = vec![Vec::new(); self.io.count()];
        let mut position = 0;

        for range in &self.areas.data {
            let end = position + range.end - range.start;
            if let Some(zone) = zones.get_mut(split(range.start).0) {
                zone.push(position / self.chunk_bytes..end / self.chunk_bytes);
            }
            position = end;
        }

        self.pool.set_zones(zones, RUN_BYTES.div_ceil(self.chunk_bytes));
    }

    pub fn run<T>(
        &self,
        work: impl FnOnce(&Pool, &mut PoolIoFn<'_>) -> Result<T, PoolMessageError>,
    ) -> PoolResult<T> {
        work(&self.pool, &mut |request| perform(&*self.io, &self.areas, request)).map_err(thin_error)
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

    pub fn reserved_chunks(&self) -> u64 {
        self.pool.reservations().values().map(|reservation| reservation.blocks).sum()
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
            ensure(self.existing.insert(id), "a new device has an unused ID")?;
            self.garbage.insert(id);
            messages.push(match origin {
                Some(origin) => PoolMessage::CreateSnap { volume: id, origin },
                None => PoolMessage::CreateThin(id),
            });
        }

        if messages.is_empty() { Ok(()) } else { self.run(|pool, io| pool.execute_messages(&messages, io)) }
    }

    /// Whether all devices exist that these records refer to.
    pub fn has_devices_of(&self, changes: &[Change]) -> bool {
        changes.iter().flat_map(Change::devices).all(|device| self.existing.contains(&device))
    }

    /// Follows a commit. The devices of the old records become garbage, unless a new record refers to them.
    pub fn update_garbage(&mut self, old: &[Change], new: &[Change]) {
        self.garbage.extend(old.iter().flat_map(Change::devices));

        for device in new.iter().flat_map(Change::devices) {
            self.garbage.remove(&device);
        }
    }

    pub fn garbage(&self) -> &BTreeSet<u32> {
        &self.garbage
    }

    /// The device that [`ThinDevices::delete_step`] should work on now.
    pub fn next_deletion(&self) -> Option<u32> {
        // Discards are much slower than deletions, and the space is free without them.
        self.garbage.last().copied().filter(|_| self.pool.pending_discards() < DISCARD_BACKLOG_MAX)
    }

    /// Deletes a bounded part of a device. The rest stays garbage under other IDs.
    pub fn delete_step(&mut self, id: u32) -> PoolResult {
        let parts = self.run(|pool, io| pool.delete_incrementally(id, FIRST_SPARE_ID, io))?;

        for ids in [&mut self.existing, &mut self.garbage] {
            ids.remove(&id);
            ids.extend(&parts);
        }
        Ok(())
    }

    /// Frees a bounded number of the chunks that only partial chunks still use. Returns whether more may remain.
    pub fn merge_step(&self) -> PoolResult<bool> {
        self.run(|pool, io| pool.merge_step(&self.data_io(), io))
    }

    pub fn data_io(&self) -> LogAccess<'_> {
        LogAccess { disks: &self.io, areas: &self.areas, cipher: &self.cipher }
    }

    /// Discards a bounded amount of freed space. Returns whether more remains.
    pub fn discard_freed(&self) -> bool {
        let ranges_max =
            if self.scheduler.has_clients() { YIELDING_DISCARDS_MAX } else { DISCARD_STEP_RANGES };

        for _ in 0..DISCARD_STEP_RANGES / ranges_max {
            self.pool.discard_freed(ranges_max, &mut |request| perform(&*self.io, &self.areas, request));
        }
        self.pool.pending_discards() > 0
    }

    pub fn device(&self, id: u32, size_bytes: u64) -> Arc<ThinVolume> {
        Arc::new(ThinVolume::new(Arc::clone(&self.pool), id, size_bytes))
    }

    /// Where consecutive chunks of the pool are on the disk.
    pub fn disk_ranges(&self, first: u64, count: u64) -> impl Iterator<Item = Range<u64>> {
        translate(&self.areas.data, first * self.chunk_bytes, count * self.chunk_bytes)
    }

    /// Builds the table of the volume or mapped snapshot `name`.
    pub fn table(
        &self,
        catalog: &Catalog,
        name: &str,
        frontend: &mut dyn Frontend,
    ) -> PoolResult<MappingTable> {
        let volume = require(catalog.unit(name), "an exported volume has a record")?;
        let origin = match catalog.live_import(name) {
            Some(import) => Some(ExternalOrigin {
                device: frontend.import_source(import)?,
                size_bytes: import.source_bytes,
            }),
            None => None,
        };

        let thin =
            ThinVolume::new(Arc::clone(&self.pool), volume.device, volume.size_bytes).with_origin(origin);
        let thin = Arc::new(thin.with_durable_mappings().with_zero_holes());

        if catalog.is_standby(name) {
            whole_table(Arc::new(Standby(thin)))
        } else {
            whole_table(Arc::new(FairVolume::new(thin, &self.scheduler)))
        }
    }

    /// Makes both copies of these metadata blocks equal. Blocks that are free become zeroes.
    pub fn rewrite_metadata(&self, blocks: Range<u64>) -> PoolResult {
        drain(&*self.io, [&self.volumes[0]], MappedVolume::suspend);
        let result = self.run(|pool, io| {
            for at in blocks {
                let is_free =
                    pool.used_blocks(clvm_core::thin::PoolDevice::Metadata, at..at + 1, io)?.0.is_empty();
                let block = if is_free {
                    Buf::zeroed(BLOCK_BYTES as usize)
                } else {
                    io(PoolIoRequest::Read(at * BLOCK_BYTES, BLOCK_BYTES as usize))?
                };

                io(PoolIoRequest::Write(&[(at * BLOCK_BYTES, &block)]))?;
            }
            Ok(())
        });

        self.volumes[0].resume();
        result
    }

    /// Copies metadata blocks to the places that they have in other areas, and returns what it has written.
    pub fn copy_metadata(&self, blocks: &[Range<u64>], to: &AreaRanges) -> PoolResult<Vec<Range<u64>>> {
        let mut moved = Vec::new();
        for at in blocks.iter().cloned().flatten().map(|block| block * BLOCK_BYTES) {
            let place = |area: &[Range<u64>]| translate(area, at, BLOCK_BYTES).next();
            let new = place(&to.metadata).zip(place(&to.metadata_copy));

            moved.extend(
                new.filter(|(first, _)| place(&self.areas.metadata).as_ref() != Some(first))
                    .map(|new| (at, new)),
            );
        }

        drain(&*self.io, [&self.volumes[0]], MappedVolume::suspend);
        let read = |(at, _): &(u64, _)| {
            perform(&*self.io, &self.areas, PoolIoRequest::Read(*at, BLOCK_BYTES as usize))
        };
        let contents = moved.iter().map(read).collect::<Result<Vec<_>, _>>();
        self.volumes[0].resume();

        let contents = contents.map_err(io_error)?;
        let places = moved.into_iter().flat_map(|(_, (first, second))| [first, second]);
        let places = Vec::from_iter(places);
        let writes = places.iter().enumerate().map(|(index, place)| (place.start, &contents[index / 2][..]));

        self.io.write_all(&Vec::from_iter(writes)).map_err(io_error).map(|()| places)
    }

    /// Runs `work` while no volume has a request on the disks. It must not change the thin pool.
    pub fn suspended<T>(&self, work: impl FnOnce() -> T) -> T {
        drain(&*self.io, &self.volumes, MappedVolume::suspend);
        let result = work();

        for volume in &self.volumes {
            volume.resume();
        }
        result
    }

    /// Makes the volumes use the current members of the disk set.
    pub fn reload_tables(&self) -> PoolResult {
        let tables = tables(self.data_io())?;

        self.suspended(|| {
            for (volume, table) in self.volumes.iter().zip(tables) {
                volume.exchange(table);
            }
        });
        Ok(())
    }

    /// Adopts areas that have been extended or moved.
    pub fn grow(&mut self, areas: AreaRanges) -> PoolResult {
        // The volumes can allocate on an added disk as soon as the tables include it.
        self.pool.set_shares_flushes(self.io.count() == 1);

        self.areas = areas;
        self.reload_tables()?;
        self.spread_over_disks();

        self.run(Pool::grow)?;
        self.commit()
    }

    /// Leaks the garbage until the pool is opened again.
    #[cfg(test)]
    pub fn forget_garbage(&mut self) {
        self.garbage.clear();
    }

    /// The devices in the thin metadata.
    #[cfg(test)]
    pub fn stored_ids(&self) -> PoolResult<BTreeSet<u32>> {
        Ok(self.run(Pool::volumes)?.into_iter().map(|(id, _)| id).collect())
    }
}
