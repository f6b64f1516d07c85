//! Activates volumes of lvm2's `mirror` segment type.

use std::sync::Arc;

use block::BlockDevice;
use clvm_core::map::mirror::{MirrorLog, MirrorParameters, header_marking_all_dirty};
use clvm_core::map::{MappedVolume, MappingTable, MirrorDevice};
use clvm_formats::metadata::Uuid;
use reactor::BlockingDevice;

use crate::error::VolumeError;
use crate::mirrors_and_snapshots::read_log;
use crate::spec::{MirrorSpec, PartSpec};

impl MirrorSpec {
    /// Creates the device. `volume` returns an LV's device and its pending table.
    pub fn open<'t>(
        &self,
        size_bytes: u64,
        volume: impl Fn(Uuid) -> Option<(Arc<dyn BlockDevice>, &'t MappingTable)>,
    ) -> Result<MirrorDevice, VolumeError> {
        let usable = |part: &PartSpec| volume(part.lv).filter(|_| part.is_present && !part.was_missing);
        let has_new_image = self.images.iter().any(|image| image.is_new);
        let log = match self.log.as_ref().map(usable) {
            None => MirrorLog::Core,
            Some(None) => MirrorLog::Missing,
            Some(Some((device, table))) => match read_log(table) {
                Ok(bytes) => {
                    if has_new_image {
                        mark_all_dirty(table, &bytes)?;
                    }
                    MirrorLog::Disk(device, bytes)
                }
                Err(e) => {
                    tracing::error!(error = %e, "skipping the log of a mirror");
                    MirrorLog::Missing
                }
            },
        };

        let images = self.images.iter().map(|image| Some(usable(image)?.0)).collect();
        let MirrorSpec { region_bytes, is_synced, .. } = *self;
        let parameters = MirrorParameters { size_bytes, region_bytes, is_synced, has_new_image };
        MirrorDevice::with_dirty_log(images, log, parameters)
            .map_err(|e| VolumeError::new(format!("mirror: {e}")))
    }
}

/// Makes the disk log request a full resync. This happens before the VG metadata lists a new image, because lvm2 ignores the flag
/// that marks the image as new.
fn mark_all_dirty(table: &MappingTable, log: &[u8]) -> Result<(), VolumeError> {
    let to_error = |e: &dyn std::fmt::Display| VolumeError::new(format!("cannot write the mirror log: {e}"));
    let volume = BlockingDevice::open(MappedVolume::new(table.clone())).map_err(|e| to_error(&e))?;
    volume.write(0, &header_marking_all_dirty(log), true).map_err(|e| to_error(&e))
}
