//! Emulates sectors of 512 bytes on a device with larger ones.
//!
//! Aligned requests pass through. An unaligned read is widened to whole sectors. An unaligned change becomes a read-modify-write of
//! its first and last sector. Meanwhile, [`SectorLocks`] keeps every other change off those sectors, whichever thread submits it,
//! because the write would otherwise put old data back. Nothing else may write to the device.

mod channel;
mod locks;
#[cfg(test)]
mod tests;

use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use block::{
    BlockDevice, Channel, ChannelContext, Features, Geometry, IoError, ResizeWatcher, ResizeWatchers,
    SharedDiskInfo,
};
pub use channel::SmallSectorChannel;
pub use locks::SectorLocks;

const SECTOR_BYTES: u32 = 512;

/// A device that accepts requests for any sectors of 512 bytes.
#[derive(Debug)]
pub struct SmallSectorDevice {
    lower: Arc<dyn BlockDevice>,
    locks: Arc<SectorLocks>,
    watchers: ResizeWatchers,
}

impl SmallSectorDevice {
    /// Wraps `lower` if its sectors are larger than 512 bytes. All wrappers of one disk must have the same `locks`.
    pub fn wrap(lower: Arc<dyn BlockDevice>, locks: Arc<SectorLocks>) -> Arc<dyn BlockDevice> {
        if lower.geometry().logical_block_bytes <= SECTOR_BYTES {
            return lower;
        }

        let device = Arc::new(SmallSectorDevice { lower, locks, watchers: ResizeWatchers::default() });
        device.lower.watch_size(Arc::downgrade(&device) as _);
        device
    }
}

fn emulated(lower: Geometry) -> Geometry {
    Geometry { logical_block_bytes: SECTOR_BYTES, ..lower }
}

impl ResizeWatcher for SmallSectorDevice {
    fn resized(&self, geometry: Geometry) {
        self.watchers.notify(emulated(geometry));
    }
}

impl BlockDevice for SmallSectorDevice {
    fn geometry(&self) -> Geometry {
        emulated(self.lower.geometry())
    }

    fn features(&self) -> Features {
        self.lower.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        Ok(SmallSectorChannel::wrap(self.lower.open(context)?, &self.lower, Arc::clone(&self.locks), context))
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.lower.refresh().map(emulated)
    }

    fn common(&self) -> Option<SharedDiskInfo> {
        self.lower.common()
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.lower)]
    }

    fn flush_and_release(&self, timeout: Duration) {
        self.lower.flush_and_release(timeout);
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.watchers.add(watcher);
    }
}
