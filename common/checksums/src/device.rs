//! The device: its settings, and its channels.

use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, Mutex, Weak};

use base::{Mono, lock};
use block::{BlockDevice, Buf, Channel, ChannelContext, Features, Geometry, IoError, Request, ResizeWatcher};

use crate::access::{Access, Devices};
use crate::executor::Executor;
use crate::format::{BLOCK_BYTES, PAGE_BLOCKS, PAGE_DATA_BYTES, Page, page_offset, unseal};
use crate::placement::Placement;
use crate::regions::RegionMap;
use crate::state::{Counters, State};
use crate::store::{ReservedExtents, StoreLocation};

/// A disk with checksums. Clones share their state.
#[derive(Clone)]
pub struct ChecksumDevice {
    devices: Devices,
    state: Arc<Mutex<State>>,
    access: Access,
}

impl fmt::Debug for ChecksumDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ChecksumDevice({:?})", self.devices.disk)
    }
}

impl ChecksumDevice {
    /// Protects the first `data_bytes` of a disk. `read` returns the store's block at an offset.
    pub fn load(
        devices: Devices,
        data_bytes: u64,
        cached_pages: usize,
        read: impl FnMut(u64) -> Result<Buf, IoError>,
    ) -> ChecksumDevice {
        let mut state = State::default();
        state.blocks = data_bytes / BLOCK_BYTES;
        state.regions = RegionMap::load(state.blocks, read);
        state.cache.capacity = cached_pages;

        ChecksumDevice { devices, state: Arc::new(Mutex::new(state)), access: Access::Normal }
    }

    /// Declares that the store that was just loaded is on the disk. `salt` is that of its header.
    #[must_use]
    pub fn on_disk(self, placement: &Placement, salt: u32) -> ChecksumDevice {
        self.reserve(placement);

        let mut state = lock(&self.state);
        state.location = StoreLocation::Disk(Arc::new(placement.clone()));
        state.salt = salt;
        drop(state);
        self
    }

    /// Keeps requests off the extents to which the store will move.
    pub fn reserve(&self, placement: &Placement) {
        let mut state = lock(&self.state);

        if state.location.placement().is_none() {
            state.blocks = placement.covered_bytes(state.blocks * BLOCK_BYTES) / BLOCK_BYTES;
            state.reserved = ReservedExtents(placement.all_extents().collect());
            state.location = StoreLocation::Reserved(Arc::new(placement.clone()));
        }
    }

    /// The extents of the disk where the store is, or is moving to.
    pub fn placement(&self) -> Option<Arc<Placement>> {
        lock(&self.state).location.placement().cloned()
    }

    /// Whether a request writes data to the store's extents, which the device refuses.
    pub fn would_drop_data(&self, request: &Request) -> bool {
        lock(&self.state).reserved.would_drop_data(request)
    }

    /// The disk, without verification.
    pub fn disk(&self) -> Arc<dyn BlockDevice> {
        Arc::clone(&self.devices.disk)
    }

    /// Calls `on_dirty`, which must not block, whenever a copy of the store may begin to miss writes.
    pub fn watch_changes(&self, on_dirty: Arc<dyn Fn() + Send + Sync>) {
        lock(&self.state).on_dirty = Some(on_dirty);
    }

    /// Lets more flushes wait for a fast store. Any thread may read `clock`.
    pub fn set_clock(&self, clock: fn() -> Mono) {
        lock(&self.state).clock = Some(clock);
    }

    /// Declares byte ranges that are written in sequence, and in which the blocks after a write hold nothing of value.
    pub fn set_write_log(&self, ranges: &[Range<u64>]) {
        let blocks = ranges.iter().map(|range| range.start.div_ceil(BLOCK_BYTES)..range.end / BLOCK_BYTES);

        lock(&self.state).write_log = blocks.collect();
    }

    /// Changes the size of the cache.
    pub fn set_cached_pages(&self, pages: usize) {
        lock(&self.state).cache.capacity = pages;
    }

    /// The same device, with another kind of access.
    pub fn with_access(&self, access: Access) -> Arc<dyn BlockDevice> {
        Arc::new(ChecksumDevice { access, ..self.clone() })
    }

    /// The size of the part that has checksums.
    pub fn data_bytes(&self) -> u64 {
        lock(&self.state).blocks * BLOCK_BYTES
    }

    /// Protects a larger part of the disk. The store must have grown, and no request may be using the new part.
    pub fn extend(&self, data_bytes: u64) -> Result<(), IoError> {
        self.devices
            .uncached
            .iter()
            .chain(self.placement().is_none().then_some(&self.devices.store))
            .try_for_each(|device| device.refresh().map(drop))?;

        let state = &mut *lock(&self.state);
        state.blocks = state.blocks.max(data_bytes / BLOCK_BYTES);
        state.regions.extend(state.blocks);
        Ok(())
    }

    /// Declares whether writes from before this device existed are still in flight.
    pub fn set_other_writers(&self, has_other_writers: bool) {
        lock(&self.state).has_other_writers = has_other_writers;
    }

    /// Declares whether the disk is the target of a resync.
    pub fn set_resync_target(&self, is_resync_target: bool) {
        lock(&self.state).is_resync_target = is_resync_target;
    }

    /// Checks the state in memory. Once a checkpoint has found a violation, all writes fail.
    pub fn check_invariants(&self) -> base::invariant::Checked {
        lock(&self.state).check_invariants()
    }

    /// The counters.
    pub fn counters(&self) -> Counters {
        lock(&self.state).counters
    }

    /// The offset of the first [`PAGE_DATA_BYTES`] from `offset` on that may have blocks that are damaged or in doubt.
    pub fn next_unresolved(&self, offset: u64) -> Option<u64> {
        let state = lock(&self.state);

        Some(state.regions.next_unresolved(offset / PAGE_DATA_BYTES)? * PAGE_DATA_BYTES)
            .filter(|found| *found < state.blocks * BLOCK_BYTES)
    }

    /// The damaged byte ranges. The list may be incomplete if there are thousands.
    pub fn damaged(&self) -> Vec<Range<u64>> {
        let pages = lock(&self.state).damaged_pages();
        let mut ranges = Vec::<Range<u64>>::new();

        for (page, damaged) in pages {
            for block in
                (page * PAGE_BLOCKS..(page + 1) * PAGE_BLOCKS).filter(|block| damaged.contains(*block))
            {
                match ranges.last_mut() {
                    Some(last) if last.end == block * BLOCK_BYTES => last.end += BLOCK_BYTES,
                    _ => ranges.push(block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES),
                }
            }
        }

        ranges
    }

    /// Sets where [`Access::Preserve`] and the repair of a block in doubt save the old contents. Both fail without it.
    pub fn set_archive(&self, archive: crate::ArchiveFn) {
        lock(&self.state).archive = Some(archive);
    }

    /// Uses up the budget for flushes, as this many writes to different blocks would.
    #[cfg(any(test, feature = "mutations"))]
    pub fn simulate_load(&self, writes: u32) {
        let budget = &mut lock(&self.state).budget;

        for _ in 0..writes {
            budget.count_write();
            budget.spend(None);
        }
    }

    /// Disables a mechanism.
    #[cfg(any(test, feature = "mutations"))]
    pub fn mutate(&self, mutation: Option<crate::Mutation>) {
        lock(&self.state).mutation = mutation;
    }
}

/// Whether a store that is not in use lists damaged blocks. The arguments are those of [`ChecksumDevice::load`].
pub fn records_damage(data_bytes: u64, mut read: impl FnMut(u64) -> Result<Buf, IoError>) -> bool {
    let regions = RegionMap::load(data_bytes / BLOCK_BYTES, &mut read);
    std::iter::successors(regions.next_unresolved(0), |page| regions.next_unresolved(page + 1))
        .map(page_offset)
        .filter_map(|offset| unseal::<Page>(offset, &read(offset).ok()?))
        .any(|page| !page.damaged.is_empty())
}

impl BlockDevice for ChecksumDevice {
    fn geometry(&self) -> Geometry {
        self.devices.disk.geometry()
    }

    fn features(&self) -> Features {
        Features { discard_zeroes: false, zero_holes: false, ..self.devices.disk.features() }
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        Ok(Executor::open(&self.devices, Arc::clone(&self.state), self.access, context)?)
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.devices.disk.refresh()
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.devices.disk.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.devices.disk)]
    }
}

#[cfg(test)]
mod tests {
    use world::disk::contract::{self, DEVICE_BYTES, Exceptions};

    use super::*;

    #[test]
    fn checksum_device_keeps_the_device_contract() {
        contract::check(Exceptions::default(), |disks| {
            let devices = Devices {
                disk: disks.add(DEVICE_BYTES),
                uncached: None,
                store: disks.add(crate::store_bytes(DEVICE_BYTES)),
            };

            Arc::new(ChecksumDevice::load(devices, DEVICE_BYTES, 4, |_| {
                Ok(Buf::zeroed(BLOCK_BYTES as usize))
            }))
        });
    }
}
