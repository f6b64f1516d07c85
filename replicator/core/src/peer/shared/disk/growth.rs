//! A disk that grows while it is attached. Its metadata moves first, and the new space can be used only then.
//!
//! The node keeps its role and its connection. Only requests that need a metadata write wait for the move.

use replicator_formats::ondisk::{MetadataLayout, MetadataLocation};

use super::{LocalDisk, superblock};
use crate::peer::api::VolumeEvent;
use crate::peer::shared::context::Context;

impl LocalDisk {
    pub fn is_moving_metadata(&self) -> bool {
        self.is(|disk| disk.metadata.is_moving())
    }
}

/// Starts to follow a disk that now has `disk_bytes`, unless an earlier move is still running.
pub fn begin(cx: &mut Context<'_>, disk_bytes: u64) {
    let is_ready = cx.disk.is_in_use() && !cx.disk.is_moving_metadata();
    let Some(disk) = cx.disk.attached.as_mut().filter(|_| is_ready) else { return };
    let old_bytes = disk.attachment.geometry.size_bytes;
    let layout = disk.attachment.layout;

    match layout.location {
        _ if disk_bytes <= old_bytes => {}
        MetadataLocation::Internal => disk.metadata.start_move(old_bytes, disk_bytes),
        MetadataLocation::Flexible | MetadataLocation::Indexed(_) => adopt(cx, layout, disk_bytes),
    }
}

/// Ends a move whose last write has completed.
pub fn finish_if_moved(cx: &mut Context<'_>) {
    if let Some((layout, disk_bytes)) = cx.disk.attached.as_mut().and_then(|disk| disk.metadata.finish_move())
    {
        adopt(cx, layout, disk_bytes);
        superblock::resume_writes(cx);
    }
}

fn adopt(cx: &mut Context<'_>, layout: MetadataLayout, disk_bytes: u64) {
    if let Some(disk) = &mut cx.disk.attached {
        disk.attachment.layout = layout;
        disk.attachment.geometry.size_bytes = disk_bytes;
    }

    cx.notify(VolumeEvent::DiskGrew { layout, disk_bytes });
}
