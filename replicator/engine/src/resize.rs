//! Online growth of disks. The node keeps its role, its connection and its users.
//!
//! ```text
//!   read the disk's size ─▶ move the metadata ─▶ extend the checksums ─▶ offer the space to the peer ─▶ wait until the device has grown
//! ```
//!
//! The checksums follow the metadata, because a pool's disk may get their new extents where the metadata was.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use block::BlockDevice;
use replicator_ondisk::{LogStripes, MetadataLayout, MetadataLocation, SECTOR_BYTES, SuperblockFlags};
use replicator_peer::{AdminAction, DiskAttachment, ResizeProgress};
use replicator_wire::DiskState;

use crate::backing::data_sectors;
use crate::engine::ReplicationEngine;
use crate::error_code;
use crate::replicator::{CONFLICT_RETRY_DELAY, ENGINE_CALL_TIMEOUT, Replicator};
use crate::requests::RequestRefusal;
use crate::resource::DiskChannels;

/// How long a resize may take. Its command must get the reply before it gives up.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a resize waits for a peer that answers only if its disk has grown.
const SILENT_PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// The parameters of a resize.
#[derive(Clone, Copy)]
pub(crate) struct ResizeRequest {
    /// The new value of the option `size`, or 0 for no limit.
    pub limit_sectors: u64,
    pub assume_clean: bool,
    pub assume_peer_has_space: bool,
}

/// An attached disk whose metadata and checksums have followed its growth.
struct GrownDisk {
    device: Arc<dyn BlockDevice>,
    data_sectors: u64,
}

/// Reports that the peer's disk has grown. This node's disk may then have grown too.
#[derive(Clone)]
pub(crate) struct PeerGrowthSender(Sender<u32>);

impl PeerGrowthSender {
    pub fn notify(&self, minor: u32) {
        // The receiver is gone during shutdown.
        let _ = self.0.send(minor);
    }
}

/// The receiving end of `PeerGrowthSender`.
pub(crate) struct PeerGrowthReceiver(Mutex<Option<Receiver<u32>>>);

pub(crate) fn peer_growth_channel() -> (PeerGrowthSender, PeerGrowthReceiver) {
    let (sender, receiver) = channel();
    (PeerGrowthSender(sender), PeerGrowthReceiver(Mutex::new(Some(receiver))))
}

fn no_disk() -> RequestRefusal {
    RequestRefusal::new(error_code::NO_DISK, "Device does not have a disk-config".into())
}

fn unfinished(reason: &str) -> RequestRefusal {
    RequestRefusal::new(error_code::RESIZE_RESYNC, format!("the device has not grown yet: {reason}"))
}

impl ReplicationEngine {
    fn usable_disk(&mut self, key: u32, number: u16) -> Result<&mut DiskChannels, RequestRefusal> {
        let volume = self.volume(key, number).filter(|volume| volume.reported_state.disk > DiskState::Failed);

        volume.and_then(|volume| volume.disk.as_mut()).ok_or_else(no_disk)
    }

    /// Returns the size of the data area once the metadata is at the end of `bytes`, and otherwise starts to move it there.
    fn move_metadata(&mut self, key: u32, number: u16, bytes: u64) -> Result<Option<u64>, RequestRefusal> {
        let disk = self.usable_disk(key, number)?;
        if disk.bytes >= bytes {
            return Ok(Some(data_sectors(&disk.layout, disk.bytes)));
        }

        // The state machine would take a size that is too large for a fault of the disk.
        MetadataLayout::new(MetadataLocation::Internal, bytes, LogStripes::default()).map_err(|error| {
            RequestRefusal::new(error_code::MD_INVALID, format!("{}: {error}", disk.path))
        })?;

        self.with_state_machine(key, |m, cx| m.grow_disk(cx, number, bytes));
        Ok(None)
    }

    /// Handles [`replicator_peer::VolumeEvent::DiskGrew`].
    pub fn adopt_grown_disk(&mut self, key: u32, number: u16, layout: MetadataLayout, bytes: u64) {
        let Some(volume) = self.volume(key, number) else { return };
        let minor = volume.minor;

        if let Some(disk) = &mut volume.disk {
            disk.set_layout(layout, bytes);
        }
        self.persisted_config().disk_bytes.insert(minor, bytes);
    }

    /// Lets the device use a disk's new space, unless that disk has been exchanged in the meantime.
    fn extend_data_area(&mut self, key: u32, number: u16, grown: &GrownDisk) -> Result<u64, RequestRefusal> {
        let disk = self.usable_disk(key, number)?;
        if !Arc::ptr_eq(&disk.checksums.disk, &grown.device) {
            return Err(no_disk());
        }

        disk.data_sectors = disk.data_sectors.max(grown.data_sectors);
        Ok(disk.data_sectors)
    }

    /// Limits a device to this many sectors of its disks; 0 means no limit.
    fn set_limit(
        &mut self,
        key: u32,
        number: u16,
        sectors: u64,
        capacity: u64,
    ) -> Result<(), RequestRefusal> {
        let resource = self.resources.get_mut(key as usize).ok_or_else(RequestRefusal::unknown_minor)?;
        let device =
            resource.state_machine.geometry(number).map_or(0, |geometry| geometry.size_bytes / SECTOR_BYTES);
        let volume = resource.volumes.get_mut(&number).ok_or_else(RequestRefusal::unknown_minor)?;
        if sectors > capacity {
            let message =
                format!("--size: {sectors} sectors exceeds the disk's capacity of {capacity} sectors");
            return Err(RequestRefusal::new(error_code::DISK_TOO_SMALL, message));
        }

        if sectors != 0 && sectors < device {
            let message = format!("--size: cannot shrink the device from {device} to {sectors} sectors");
            return Err(RequestRefusal::new(error_code::DISK_TOO_SMALL, message));
        }

        volume.options.size_sectors = sectors;
        resource.configure();
        Ok(())
    }

    fn resize(
        &mut self,
        key: u32,
        number: u16,
        capacity: u64,
        request: ResizeRequest,
    ) -> Result<(), RequestRefusal> {
        self.set_limit(key, number, request.limit_sectors, capacity)?;
        self.with_state_machine(key, |m, cx| {
            m.resize(cx, number, capacity, request.assume_clean);
            if request.assume_peer_has_space {
                m.run_admin_action(cx, number, AdminAction::PeerHasSpace);
            }
        });
        Ok(())
    }

    /// The device's users know every size that the result reflects.
    fn resize_progress(&mut self, key: u32, number: u16) -> Result<ResizeProgress, RequestRefusal> {
        self.drain_outputs(key);
        self.usable_disk(key, number)?;

        let progress = self.resources.get(key as usize).and_then(|r| r.state_machine.resize_progress(number));
        progress.ok_or_else(RequestRefusal::unknown_minor)
    }
}

impl Replicator {
    fn call_volume<T: Send + 'static>(
        &self,
        minor: u32,
        call: impl FnOnce(&mut ReplicationEngine, u32, u16) -> Result<T, RequestRefusal> + Send + 'static,
    ) -> Result<T, RequestRefusal> {
        self.engines.of_minor(minor).call(ENGINE_CALL_TIMEOUT, move |engine| {
            engine.refresh_now();
            let (key, number) = engine.find_minor(minor)?;

            call(engine, key, number)
        })?
    }

    /// Grows a device on this node whenever its peer's disk has grown, for as long as the replicator exists. Calls `save_config` each
    /// time, because [`Replicator::persisted_config`] then has the new location of the metadata.
    pub fn follow_peer_resizes(
        self: &Arc<Self>,
        save_config: impl Fn() + Send + 'static,
    ) -> std::io::Result<()> {
        let receiver = base::lock(&self.peer_growth_events.0).take();
        let Some(receiver) = receiver else { return Ok(()) };
        let me = Arc::downgrade(self);

        let body = move || {
            for minor in receiver {
                let Some(me) = me.upgrade() else { return };
                me.follow_peer_resize(minor);
                save_config();
            }
        };

        task::detach("replica-grow", body)
    }

    fn follow_peer_resize(&self, minor: u32) {
        let answer = |engine: &mut ReplicationEngine, key, number, capacity| {
            engine.with_state_machine(key, |m, cx| m.follow_resize(cx, number, capacity));
            Ok(())
        };

        let deadline = Instant::now() + RESIZE_TIMEOUT;
        let result = self.grow_disk(minor, deadline, move |engine, key, number, capacity| {
            answer(engine, key, number, Some(capacity))
        });

        if let Err(error) = result {
            tracing::warn!(minor, %error, "cannot resize the device after the peer's disk grew");
            // Without an answer, the peer's command ends at its timeout.
            let _ = self.call_volume(minor, move |engine, key, number| answer(engine, key, number, None));
        }
    }

    /// Grows a device into the new space on both disks, and returns when it has its new size.
    pub(crate) fn resize(&self, minor: u32, request: ResizeRequest) -> Result<(), RequestRefusal> {
        let deadline = Instant::now() + RESIZE_TIMEOUT;
        let progress = self.grow_disk(minor, deadline, move |engine, key, number, capacity| {
            engine.resize(key, number, capacity, request)?;
            engine.resize_progress(key, number)
        })?;

        // A node without its peer has done its part.
        if progress == ResizeProgress::Disconnected { Ok(()) } else { self.await_growth(minor, deadline) }
    }

    fn await_growth(&self, minor: u32, deadline: Instant) -> Result<(), RequestRefusal> {
        let mut silent_since = None;

        loop {
            let progress = self.call_volume(minor, ReplicationEngine::resize_progress)?;
            silent_since.take_if(|_| progress != ResizeProgress::AwaitingSilentPeer);

            let reason = match progress {
                ResizeProgress::Finished => return Ok(()),
                ResizeProgress::PeerFailed => {
                    return Err(unfinished("the peer cannot use its disk's new space; see the peer's log"));
                }
                ResizeProgress::AwaitingSilentPeer
                    if silent_since.get_or_insert_with(Instant::now).elapsed() >= SILENT_PEER_TIMEOUT =>
                {
                    return Ok(());
                }
                ResizeProgress::AwaitingPeer | ResizeProgress::AwaitingSilentPeer => {
                    "the peer has not answered"
                }
                ResizeProgress::Disconnected => "it will once the peer has reconnected",
                ResizeProgress::Resyncing => "it will after the running resync or verify",
            };
            if Instant::now() >= deadline {
                return Err(unfinished(reason));
            }

            std::thread::sleep(CONFLICT_RETRY_DELAY);
        }
    }

    /// Prepares the local disk's new space, if there is any. Then calls `offer` with the size of the data area in sectors.
    fn grow_disk<T: Send + 'static>(
        &self,
        minor: u32,
        deadline: Instant,
        offer: impl FnOnce(&mut ReplicationEngine, u32, u16, u64) -> Result<T, RequestRefusal> + Send + 'static,
    ) -> Result<T, RequestRefusal> {
        let (path, device, uncached) = self.call_volume(minor, |engine, key, number| {
            let disk = engine.usable_disk(key, number)?;
            Ok((disk.path.clone(), Arc::clone(&disk.checksums.disk), disk.checksums.uncached.clone()))
        })?;

        let geometry =
            uncached.iter().try_for_each(|file| file.refresh().map(drop)).and_then(|()| device.refresh());
        let bytes = geometry
            .map_err(|e| RequestRefusal::new(error_code::OPEN_DISK, format!("{path}: {e}")))?
            .size_bytes;

        let data_sectors = loop {
            match self
                .call_volume(minor, move |engine, key, number| engine.move_metadata(key, number, bytes))?
            {
                Some(sectors) => break sectors,
                None if Instant::now() >= deadline => {
                    return Err(unfinished("its metadata is still moving; repeat the resize"));
                }
                None => std::thread::sleep(CONFLICT_RETRY_DELAY),
            }
        };

        let extended = self.integrity.get().map(|control| control.extend(minor, data_sectors * SECTOR_BYTES));
        let _guard = extended
            .transpose()
            .map_err(|error| unfinished(&format!("cannot extend its checksums: {error}")))?;

        let grown = GrownDisk { device, data_sectors };
        self.call_volume(minor, move |engine, key, number| {
            let capacity = engine.extend_data_area(key, number, &grown)?;
            offer(engine, key, number, capacity)
        })
    }
}

/// Why a disk is too small to attach. All sizes are in sectors.
#[derive(Debug, thiserror::Error)]
pub enum CapacityError {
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

/// Checks that a disk is large enough for the device, which cannot shrink. If the disk is consistent, it must also still be large
/// enough for the data that it previously held.
pub fn check_disk_capacity(device_sectors: u64, disk: &DiskAttachment) -> Result<(), CapacityError> {
    let capacity = disk.data_sectors;
    if capacity < device_sectors {
        return Err(CapacityError::SmallerThanDevice { capacity, device_sectors });
    }

    let previous_sectors = disk.superblock.size_sectors;
    if capacity < previous_sectors && disk.superblock.flags.has(SuperblockFlags::CONSISTENT) {
        return Err(CapacityError::WouldTruncate { capacity, previous_sectors });
    }

    Ok(())
}
