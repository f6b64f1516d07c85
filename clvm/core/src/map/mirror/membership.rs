//! Mirrors of lvm2's `mirror` segment type, whose images have no metadata of their own.
//!
//! Nothing on their disks can record that an image has missed a write, so the VG metadata must list only images that have every
//! acknowledged write. If an image or the log is lost, writes therefore wait until the owner of the device has removed it from the VG
//! metadata: see [`MirrorDevice::awaited_removal`] and [`MirrorDevice::record_removal`]. They fail after [`REMOVAL_TIMEOUT`].

use std::sync::Arc;
use std::time::Duration;

use base::lock;
use block::BlockDevice;

use super::bitmap::RegionBitmap;
use super::dirty_log::{DirtyLog, read_dirty_regions, region_count};
use super::intent_log::IntentLog;
use super::log::RaidError;
use super::state::listed_parts::{LogHealth, Membership, MirrorMembers};
use super::state::{IMAGES_MAX, ImageState, MirrorState};
use super::{ImageDevices, MirrorDevice};

/// How long writes wait for the removal of a lost image or log.
pub const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// A mirror's parameters from the VG metadata.
#[derive(Clone, Copy, Debug)]
pub struct MirrorParameters {
    /// The size of the mirror's data.
    pub size_bytes: u64,
    /// The region size.
    pub region_bytes: u64,
    /// Assume that the images are in sync if the disk log has never been written.
    pub is_synced: bool,
    /// An image is new, so every region must be copied, whatever the log says.
    pub has_new_image: bool,
}

/// Where a mirror keeps its log.
#[derive(Clone, Debug)]
pub enum MirrorLog {
    /// In memory. Every activation copies all regions.
    Core,
    /// On this volume, whose first [`super::LOG_BYTES_MAX`] bytes are given.
    Disk(Arc<dyn BlockDevice>, Vec<u8>),
    /// On a volume that is missing or unreadable.
    Missing,
}

impl MirrorDevice {
    /// Creates a mirror of the `mirror` segment type. A missing image is `None`. If the first image is missing and regions are
    /// dirty, those regions cannot be read, and nothing can be written.
    ///
    /// # Errors
    /// The number of images, the region size or the log is invalid.
    pub fn with_dirty_log(
        images: Vec<Option<Arc<dyn BlockDevice>>>,
        log: MirrorLog,
        parameters: MirrorParameters,
    ) -> Result<MirrorDevice, RaidError> {
        if images.is_empty() || images.len() > IMAGES_MAX {
            return Err(RaidError::Images(images.len()));
        }

        let regions = region_count(parameters.size_bytes, parameters.region_bytes)?;
        let (health, device, capacity, dirty) = match log {
            MirrorLog::Core => (LogHealth::Core, None, 0, None),
            MirrorLog::Missing => (LogHealth::Missing, None, 0, None),
            MirrorLog::Disk(device, bytes) => {
                let dirty = read_dirty_regions(&bytes, regions, parameters.is_synced)?;
                (LogHealth::Working, Some(device), bytes.len(), Some(dirty))
            }
        };

        let dirty = dirty.filter(|_| !parameters.has_new_image);
        let dirty = dirty.unwrap_or_else(|| RegionBitmap::new(regions, true));
        let image_state = |(image, data): (usize, &Option<_>)| match data {
            None => ImageState::Missing,
            Some(_) if image == 0 || dirty.count() == 0 => ImageState::InSync,
            Some(_) => ImageState::Recovering,
        };

        let image_states = images.iter().enumerate().map(image_state).collect();
        let log = IntentLog::Mirror(DirtyLog::new(&dirty, regions, capacity));
        let mut state = MirrorState::new(image_states, dirty, regions, true);
        state.membership = Some(Membership { removed: 0, log: health, is_removal_requested: false });

        let images =
            images.into_iter().map(|data| Some(ImageDevices { data: data?, metadata: None })).collect();
        let sizes = (parameters.size_bytes, 1);
        Ok(MirrorDevice::new(images, sizes, parameters.region_bytes, state, (Some(log), device)))
    }

    /// Returns the parts that must be removed from the VG metadata, if a write or flush has had to wait for that.
    pub fn awaited_removal(&self) -> Option<MirrorMembers> {
        let state = lock(&self.shared.state);
        state.lost_parts().filter(|_| state.is_removal_requested())
    }

    /// Records that the VG metadata on disk no longer lists these parts. Writes continue unless other parts have been lost.
    pub fn record_removal(&self, parts: &MirrorMembers) {
        self.shared.change(|state| {
            if let Some(membership) = &mut state.membership {
                for image in parts.images.iter() {
                    membership.removed |= 1 << image;
                }
                if parts.log {
                    membership.log = LogHealth::Core;
                }
            }

            if state.lost_parts().is_none()
                && let Some(membership) = &mut state.membership
            {
                membership.is_removal_requested = false;
                state.log_error = None;
            }
            ((), true)
        });
    }
}
