//! Serves a LUN whose blocks are smaller than the sectors of its disk, as tgt does through the page cache.

use std::collections::HashMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};

use block::BlockDevice;
use reactor::{SectorLocks, SmallSectorDevice};
use target_config::backend::LunSpec;
use target_config::error::MgmtError;

#[derive(PartialEq, Eq, Hash)]
enum DiskId {
    /// A kernel device's number.
    Kernel(u64),
    /// The address of one of the daemon's own devices.
    Own(usize),
}

/// The number of the kernel's block device at `path`, if it is one.
pub(super) fn device_number(path: &Path) -> Option<u64> {
    path.metadata().ok().filter(|meta| meta.file_type().is_block_device()).map(|meta| meta.rdev())
}

/// The locks of the disks with emulated sectors. Several LUNs may have the same disk.
#[derive(Default)]
pub(super) struct SectorEmulation(Mutex<HashMap<DiskId, Weak<SectorLocks>>>);

impl SectorEmulation {
    /// Returns a device that accepts the LUN's blocks. `kernel_number` is set unless `device` is one of the daemon's own.
    pub fn adapt(
        &self,
        device: Arc<dyn BlockDevice>,
        kernel_number: Option<u64>,
        spec: &LunSpec,
    ) -> Result<Arc<dyn BlockDevice>, MgmtError> {
        let sector_bytes = device.geometry().logical_block_bytes;
        if spec.block_size >= sector_bytes {
            return Ok(device);
        }

        // Another node's write to the rest of a sector could be undone.
        let has_other_writers =
            device.common().is_some_and(|disk| disk.is_concurrent) || spec.cluster_names().next().is_some();
        if has_other_writers {
            return Err(MgmtError::invalid(format!(
                "{}: several nodes can write to this disk, so the block size must be at least its sector size of {sector_bytes} bytes",
                spec.medium().as_deref().unwrap_or_default()
            )));
        }

        let id = kernel_number.map_or_else(|| DiskId::Own(Arc::as_ptr(&device).addr()), DiskId::Kernel);
        let mut disks = base::lock(&self.0);
        disks.retain(|_, locks| locks.strong_count() > 0);

        let locks = disks.get(&id).and_then(Weak::upgrade).unwrap_or_default();
        disks.insert(id, Arc::downgrade(&locks));
        Ok(SmallSectorDevice::wrap(device, locks))
    }
}
