//! Opens and recovers a volume's backing disk for the state machine.
//!
//! These functions block. They run on a control socket thread, never on the reactor.

use std::fs::File;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use block::{BlockDevice, Channel, ChannelContext, IoError, IoErrorKind, Op, Registry};
use reactor::{BlockingDevice, FileDevice, TAKEOVER_TIMEOUT};
use replicator_core::peer::DiskAttachment;
use replicator_formats::conf::MetaDisk;
use replicator_formats::ondisk::activity_log::replay;
use replicator_formats::ondisk::change::{self, MetadataStep, relocate};
use replicator_formats::ondisk::{
    BLOCK_BYTES, LogStripes, MetadataLayout, MetadataLocation, Superblock, SuperblockError, SuperblockFlags,
};
use runtime::own_devices;

use super::open_paths::OpenPath;
use super::truncation::SizeProbe;
use crate::error_code;
use crate::local_disk::{self, DiskAccess};
use crate::reply::RequestRefusal;

/// An opened backing disk with its metadata.
pub(crate) struct BackingDisk {
    pub attachment: DiskAttachment,
    pub disk: Arc<dyn BlockDevice>,
    /// The device that holds the metadata; often the same as `disk`.
    pub metadata: Arc<dyn BlockDevice>,
    /// The same as `disk`, if that is a local block device or image file.
    pub file: Option<FileDevice>,
    /// The image file without the page cache. See [`local_disk::open_uncached`].
    pub uncached: Option<FileDevice>,
    /// Queries the size of `file`.
    pub size_probe: Option<SizeProbe>,
    /// The disk's path is monitored until this handle is dropped. Only local disks have one.
    pub open_path: Option<Arc<OpenPath>>,
}

/// Why a disk is too small to attach. All sizes are in sectors.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CapacityError {
    #[error("the configured size of {wanted} sectors exceeds the disk's capacity of {capacity} sectors")]
    SmallerThanConfigured { capacity: u64, wanted: u64 },
    #[error(
        "Low.dev. smaller than requested DRBD-dev. size: the disk holds {capacity} sectors, but the device has {device_sectors}; use a \
         larger disk, or run `down` on both nodes and recreate the device"
    )]
    SmallerThanDevice { capacity: u64, device_sectors: u64 },
    #[error(
        "refusing to truncate a consistent device: it has {previous_sectors} sectors of data, but the disk has shrunk and holds only {capacity}; restore \
         the disk's original size"
    )]
    WouldTruncate { capacity: u64, previous_sectors: u64 },
}

impl BackingDisk {
    /// Opens the calling thread's channels to the data and the metadata. This does not block.
    pub fn open_channels(
        &self,
        path: &str,
        context: &ChannelContext,
    ) -> Result<[Rc<dyn Channel>; 2], RequestRefusal> {
        let refusal = |e| RequestRefusal::new(error_code::OPEN_DISK, format!("{path}: {e}"));
        Ok([self.disk.open(context).map_err(refusal)?, self.metadata.open(context).map_err(refusal)?])
    }

    /// Checks that the disk is large enough for the option `size`, and for the device, which cannot shrink. If the disk is consistent,
    /// it must also still be large enough for the data that it previously held.
    pub fn check_capacity(&self, wanted: u64, device_sectors: u64) -> Result<(), CapacityError> {
        let DiskAttachment { data_sectors: capacity, superblock, .. } = self.attachment;
        let previous_sectors = superblock.size_sectors;

        if capacity < wanted {
            Err(CapacityError::SmallerThanConfigured { capacity, wanted })
        } else if capacity < device_sectors {
            Err(CapacityError::SmallerThanDevice { capacity, device_sectors })
        } else if capacity < previous_sectors && superblock.flags.has(SuperblockFlags::CONSISTENT) {
            Err(CapacityError::WouldTruncate { capacity, previous_sectors })
        } else {
            Ok(())
        }
    }
}

#[derive(Clone)]
struct OpenedDisk {
    device: Arc<dyn BlockDevice>,
    /// The same device, if it is local.
    file: Option<FileDevice>,
}

impl OpenedDisk {
    /// Clears the disk's earlier errors and returns a channel for this thread.
    fn reset(&self, path: &str) -> Result<BlockingDevice, RequestRefusal> {
        let blocking = BlockingDevice::open(Arc::clone(&self.device));
        let blocking =
            blocking.map_err(|e| RequestRefusal::new(error_code::IO_MD_DISK, format!("{path}: {e}")))?;

        if self.file.is_some() || !is_volume(path) {
            local_disk::reset_errors(&*self.device, self.file.as_ref(), &blocking)
                .map_err(io_refusal(path))?;
        } else if let Some(error) = self.device.write_loss() {
            // Resetting a logical volume would hide the loss from the other volumes on its disks.
            let message = format!(
                "{path}: an underlying physical volume lost writes ({error}); check the other volumes on it, then restart plinthd"
            );
            return Err(RequestRefusal::new(error_code::IO_MD_DISK, message));
        }

        Ok(blocking)
    }
}

/// Whether the path has the form `/dev/VG/LV` and does not belong to device-mapper. Such a logical volume exists only after its
/// physical volumes have appeared.
pub(crate) fn is_volume(path: &str) -> bool {
    let group = path.strip_prefix("/dev/").and_then(|rest| rest.split_once('/')).map(|(group, _)| group);
    let is_attached = |to: &Path| {
        ["/dev/loop", "/dev/nbd", "/dev/ublkb"].iter().any(|kind| to.to_string_lossy().starts_with(kind))
    };

    group.is_some_and(|group| !["disk", "mapper"].contains(&group))
        && std::fs::canonicalize(path).ok().is_none_or(|to| is_attached(&to))
}

fn open(registry: &Registry, path: &str, location: MetadataLocation) -> Result<OpenedDisk, RequestRefusal> {
    if remote::is_name(path) {
        return Ok(OpenedDisk {
            device: remote::open(path)
                .map_err(|error| RequestRefusal::new(error_code::OPEN_DISK, error.to_string()))?,
            file: None,
        });
    }

    if let Some(device) = registry.get(path) {
        return Ok(OpenedDisk { device, file: None });
    }

    if is_volume(path) && Path::new(path).exists() {
        // The path leads to a kernel device that an earlier daemon attached. Reading from that device would block on this daemon
        // itself.
        return Err(RequestRefusal::new(
            error_code::OPEN_DISK,
            format!("{path}: this node has no active volume of that name"),
        ));
    }

    // After a detach or a daemon exit, an io_uring may still hold the disk briefly.
    let file = local_disk::open(Path::new(path), location, DiskAccess::Write, TAKEOVER_TIMEOUT);
    let file = file.map_err(|e| RequestRefusal::new(error_code::OPEN_DISK, format!("{e}")))?;
    Ok(OpenedDisk { device: Arc::new(file.clone()), file: Some(file) })
}

fn io_refusal(path: &str) -> impl Fn(IoError) -> RequestRefusal + '_ {
    move |e| {
        RequestRefusal::new(error_code::IO_MD_DISK, format!("{path}: {e}"))
            .with_timeout(e.kind == IoErrorKind::TimedOut)
    }
}

/// Opens a disk and applies its activity log, unless the log has already been applied.
pub(crate) fn prepare(
    registry: &Registry,
    path: &str,
    meta: &MetaDisk,
) -> Result<BackingDisk, RequestRefusal> {
    let data = open(registry, path, MetadataLocation::Internal)?;
    let disk = Arc::clone(&data.device);
    let features = disk.features();
    if features.read_only {
        return Err(RequestRefusal::new(error_code::OPEN_DISK, format!("{path} is read-only")));
    }

    let (meta_path, location) = match meta {
        MetaDisk::Internal => (path, MetadataLocation::Internal),
        MetaDisk::Dedicated(path) => (path.as_str(), MetadataLocation::Flexible),
        MetaDisk::Indexed(path, index) => (path.as_str(), MetadataLocation::Indexed(*index)),
    };

    let metadata = if meta_path == path {
        data.clone()
    } else {
        data.reset(path)?;
        open(registry, meta_path, location)?
    };

    let blocking = metadata.reset(meta_path)?;
    let metadata = metadata.device;
    let data_bytes = disk.geometry().size_bytes;
    let (superblock, layout) = apply_log(&blocking, meta_path, location, blocking.geometry().size_bytes)?;

    let data_sectors = data_sectors(&layout, data_bytes);
    if location != MetadataLocation::Internal && data_sectors < data_bytes / 512 {
        tracing::warn!(
            disk = %path, meta_disk = %meta_path, usable_sectors = data_sectors,
            "using only part of the disk, because its metadata is too small to cover more"
        );
    }

    let attachment = DiskAttachment {
        layout,
        superblock,
        data_sectors,
        geometry: disk.geometry(),
        volatile_cache: features.volatile_cache || metadata.features().volatile_cache,
        discards: features.discard,
    };

    let uncached = data.file.as_ref().and_then(|file| local_disk::open_uncached(file.path()));
    let size_probe = data.file.as_ref().map(|file| SizeProbe::open(file.path())).transpose();
    let size_probe =
        size_probe.map_err(|e| RequestRefusal::new(error_code::OPEN_DISK, format!("{path}: {e}")))?;
    Ok(BackingDisk { attachment, disk, metadata, file: data.file, uncached, size_probe, open_path: None })
}

/// The size of a disk's data area. External metadata may cover less than the disk, and cannot grow over the next index.
pub(crate) fn data_sectors(layout: &MetadataLayout, disk_bytes: u64) -> u64 {
    layout.data_sectors_max().min(disk_bytes / 512)
}

/// Marks the extents in the activity log as out of sync, unless that has been done. Returns the resulting superblock, and the layout.
fn apply_log(
    device: &BlockingDevice,
    path: &str,
    location: MetadataLocation,
    device_bytes: u64,
) -> Result<(Superblock, MetadataLayout), RequestRefusal> {
    let io_failure = io_refusal(path);
    let (found, layout) = read_superblock(device, path, location, device_bytes)?;
    let log = device.read(layout.log, layout.log_bytes() as usize).map_err(&io_failure)?;
    let recovery = change::recover(&found, &layout, &replay(log.chunks(BLOCK_BYTES as usize)));
    let recovery =
        recovery.map_err(|e| RequestRefusal::new(error_code::MD_INVALID, format!("{path}: {e}")))?;

    if !recovery.marked_extents.is_empty() {
        let kib = recovery.marked_extents.len() as u64 * 4096;
        tracing::info!("{path}: Marked additional {kib} KB as out-of-sync based on AL.");
    }

    recovery.steps.into_iter().try_for_each(|step| execute_step(device, step)).map_err(&io_failure)?;
    read_superblock(device, path, location, device_bytes)
}

/// Reads the superblock and layout of a device with the size `device_bytes`.
fn read_superblock(
    device: &BlockingDevice,
    path: &str,
    location: MetadataLocation,
    device_bytes: u64,
) -> Result<(Superblock, MetadataLayout), RequestRefusal> {
    // The superblock's offset does not depend on the size of the log.
    let found = MetadataLayout::new(location, device_bytes, LogStripes::default());
    let offset = found.map_err(|e| no_metadata(path, &e.to_string()))?.superblock;
    let block = device.read(offset, BLOCK_BYTES as usize).map_err(io_refusal(path))?;
    Superblock::decode(&block, location, device_bytes).map_err(|e| match e {
        // Do not suggest create-md, which would discard the state of the data.
        SuperblockError::Version09 => RequestRefusal::new(error_code::MD_INVALID, format!("{path}: {e}")),
        _ => no_metadata(path, &e.to_string()),
    })
}

/// Whether a disk is now larger than `old_bytes`.
pub(crate) fn has_grown(registry: &Registry, path: &str, old_bytes: u64) -> Result<bool, RequestRefusal> {
    let current_bytes = match registry.get(path) {
        Some(device) => device.geometry().size_bytes,
        None if remote::is_name(path) => {
            open(registry, path, MetadataLocation::Internal)?.device.geometry().size_bytes
        }
        // Only query the size, because the disk is in use.
        None => (own_devices::check(path).map_err(Into::into))
            .and_then(|()| File::open(path))
            .and_then(reactor::file_size)
            .map_err(|e| RequestRefusal::new(error_code::OPEN_DISK, format!("{path}: {e}")))?,
    };
    Ok(current_bytes > old_bytes)
}

/// Moves the internal metadata to the new end of an enlarged disk. The disk must not be in use.
pub(crate) fn move_to_end(
    registry: &Registry,
    path: &str,
    meta: &MetaDisk,
    old_bytes: u64,
) -> Result<(), RequestRefusal> {
    if *meta != MetaDisk::Internal {
        return Ok(());
    }

    let io_failure = io_refusal(path);
    let device = BlockingDevice::open(open(registry, path, MetadataLocation::Internal)?.device);
    let device = device.map_err(|e| RequestRefusal::new(error_code::OPEN_DISK, format!("{path}: {e}")))?;
    let (found, layout) = apply_log(&device, path, MetadataLocation::Internal, old_bytes)?;
    let moved = relocate(&found, &layout, device.geometry().size_bytes);
    let (_, steps) =
        moved.map_err(|e| RequestRefusal::new(error_code::DISK_TOO_SMALL, format!("{path}: {e}")))?;

    steps.into_iter().try_for_each(|step| execute_step(&device, step)).map_err(&io_failure)
}

fn no_metadata(path: &str, reason: &str) -> RequestRefusal {
    RequestRefusal::new(
        error_code::MD_INVALID,
        format!(
            "No valid meta-data signature found on {path} ({reason}). ==> Use 'drbdadm create-md res' to initialize meta-data area. <=="
        ),
    )
}

fn execute_step(device: &BlockingDevice, step: MetadataStep) -> Result<(), IoError> {
    match step {
        MetadataStep::Write { offset, block } => device.write(offset, &block[..], false),
        MetadataStep::Zero { offset, len } => {
            device.apply(Op::WriteZeroes { unmap: false }, offset, len).map(drop)
        }
        MetadataStep::Flush => device.flush(),
        MetadataStep::Copy { from, to, len } => {
            let bytes = device.read(from, len as usize)?;
            device.write(to, &bytes, false)
        }
        MetadataStep::Fill { offset, len } => {
            let start = offset / BLOCK_BYTES * BLOCK_BYTES;
            let mut block = device.read(start, BLOCK_BYTES as usize)?;
            let within = (offset - start) as usize..(offset + len - start) as usize;
            block.get_mut(within).ok_or(IoError::at(IoErrorKind::Misaligned, offset))?.fill(0xff);

            device.write(start, &block, false)
        }
    }
}
