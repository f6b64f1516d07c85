//! The state of a volume that its parts share, and the context in which they handle an event.

use std::rc::Rc;
use std::sync::Arc;

use base::invariant::{Checked, require};
use block::{BlockDevice, Bufs, Features, Geometry, Op, Request};
use checksums::Access;
use reactor::{LocalChannel, ServedDevice};
use replicator_core::peer::state_rules::UNCONFIGURED_STATE;
use replicator_core::peer::{CallContext, DiskToken, ReplicatedResource};
use replicator_formats::conf::options::DiskOptions;
use replicator_formats::ondisk::{
    LogStripes, MetadataIo, MetadataIoKind, MetadataLayout, MetadataLocation, Superblock,
};
use replicator_formats::wire::{ConnectionState, DiskState, ReplicaState};

use crate::api::{LastPeerState, VolumeCounters};
use crate::cluster::ReplicaEvent;
use crate::disk::{
    AttachedDisk, DiskIoPurpose, DiskObservation, DiskPolicy, DiskRemedy, DiskRoute, fua_write,
};
use crate::environment::Environment;
use crate::error_code;
use crate::io_gate::GatedVolume;
use crate::read_fast_path::FastPathDevice;
use crate::reply::RequestRefusal;
use crate::state_machine::StateMachine;
use crate::sync_progress::SyncSpeedMeter;

/// A volume's devices, disk and counters.
pub(crate) struct VolumeState {
    pub number: u16,
    pub minor: u32,
    pub device: Arc<ServedDevice>,
    port: Rc<LocalChannel>,
    /// Its index in the engine's table of devices.
    device_index: usize,
    pub gate: Arc<GatedVolume>,
    pub read_path: Arc<FastPathDevice>,
    pub disk: Option<AttachedDisk>,
    pub options: DiskOptions,
    pub counters: VolumeCounters,
    pub write_ordering: &'static str,
    pub last_peer_state: LastPeerState,
    /// The progress of a running resync.
    pub speed_meter: Option<SyncSpeedMeter>,
    /// The state as last reported to listeners.
    pub reported_state: ReplicaState,
}

impl VolumeState {
    /// Creates a diskless volume that the state machine already has, and adds its device to the registry.
    pub fn register(
        env: &mut Environment,
        machine: &mut StateMachine,
        number: u16,
        minor: u32,
    ) -> Result<VolumeState, RequestRefusal> {
        let (geometry, features) = properties(machine, number)?;
        let path = format!("/dev/drbd{minor}");
        let device = ServedDevice::new(&path, &env.reactor, geometry, features);
        let device_index = env.devices.volumes.insert((machine.key(), number));
        let port = LocalChannel::open(&device, device_index as u32, &env.devices.inbox, &env.ring);
        let read_path = FastPathDevice::new(Arc::clone(&device), Arc::clone(&env.shared.cluster));
        let gate = GatedVolume::new(Arc::<FastPathDevice>::clone(&read_path));

        if env.shared.registry.insert(&path, gate.clone()).is_err() {
            env.devices.volumes.remove(device_index);
            port.close();
            let message = format!("cannot register {path}: another device on this node has that name");
            return Err(RequestRefusal::new(error_code::MINOR_OR_VOLUME_EXISTS, message).of(minor));
        }
        machine.control_read_path(number, Arc::clone(&read_path));

        Ok(VolumeState {
            number,
            minor,
            device,
            port,
            device_index,
            gate,
            read_path,
            disk: None,
            options: DiskOptions::default(),
            counters: VolumeCounters::default(),
            write_ordering: "flush",
            last_peer_state: LastPeerState::default(),
            speed_meter: None,
            reported_state: UNCONFIGURED_STATE,
        })
    }

    /// Takes the device from its users. Requests that are still in the inbox fail.
    pub fn unregister(&self, env: &mut Environment) {
        self.port.close();
        env.devices.volumes.try_remove(self.device_index);
        env.shared.registry.remove(self.device.name());
    }

    /// The disk, unless it has failed.
    pub fn usable_disk(&mut self) -> Result<&mut AttachedDisk, RequestRefusal> {
        let is_usable = self.reported_state.disk > DiskState::Failed;
        self.disk.as_mut().filter(|_| is_usable).ok_or_else(RequestRefusal::no_disk)
    }

    pub fn abandon_hung_disk(&self) {
        if let Some(disk) = &self.disk {
            disk.abandon(self.minor);
        }
    }
}

impl Drop for VolumeState {
    /// Releases the fast path's disk, because users may hold the I/O gate after the volume is dropped.
    fn drop(&mut self) {
        self.read_path.set_disk(None);
    }
}

fn properties(machine: &StateMachine, number: u16) -> Checked<(Geometry, Features)> {
    require(machine.geometry(number).zip(machine.features(number)), "the state machine has every volume")
}

/// A volume during one event.
pub(crate) struct VolumeContext<'a> {
    pub env: &'a mut Environment,
    pub resource_name: &'a str,
    pub machine: &'a mut StateMachine,
    pub volume: &'a mut VolumeState,
}

impl VolumeContext<'_> {
    /// Calls the state machine with this volume's number. See [`StateMachine::call`].
    pub fn with_state_machine<T>(
        &mut self,
        call: impl FnOnce(&mut ReplicatedResource, &mut CallContext<'_>, u16) -> T,
    ) -> T {
        self.machine.call(self.env, |machine, cx| call(machine, cx, self.volume.number))
    }

    /// The current state, which may be newer than the reported one.
    pub fn state(&self) -> Checked<ReplicaState> {
        require(self.machine.state(self.volume.number), "the state machine has every volume")
    }

    /// Publishes the current geometry and features to the device, and to any other device that `publish` updates. Users are notified
    /// last, because they read both immediately.
    pub fn update_device(&self, publish: impl FnOnce(Geometry, Features)) -> Checked {
        let (geometry, features) = properties(self.machine, self.volume.number)?;
        let device = &self.volume.device;
        let has_appeared = device.geometry().size_bytes == 0 && geometry.size_bytes > 0;
        let features_changed = device.features() != features;

        device.update(geometry, features);
        publish(geometry, features);

        if has_appeared {
            self.env.report_event(ReplicaEvent::DeviceReady { minor: self.volume.minor });
        }
        if features_changed {
            self.env.report_event(ReplicaEvent::Changed { device: device.name().to_owned() });
        }

        Ok(())
    }

    /// Submits a request of the state machine to the data area. With `access`, it goes to the checksum layer directly.
    pub fn submit_data_request(&mut self, token: DiskToken, access: Option<Access>, request: Request) {
        let VolumeState { counters, read_path, disk, reported_state, .. } = &mut *self.volume;
        read_path.on_request_start(&request);

        match request.op {
            Op::Read => counters.read_bytes += request.len,
            Op::Write { .. } if access.is_none() => counters.written_bytes += request.len,
            _ => {}
        }
        if let (Some(disk), None) = (disk, access) {
            disk.note_data_request(&request, self.env.disks.round());
        }

        let is_verifying =
            matches!(reported_state.connection, ConnectionState::VerifyS | ConnectionState::VerifyT);
        let route = match access {
            Some(access) => DiskRoute::Checked(access),
            None if request.op == Op::Read && is_verifying => DiskRoute::Uncached,
            None => DiskRoute::Data,
        };
        self.submit_disk_request(DiskIoPurpose::Data(token), route, request);
    }

    pub fn submit_metadata_request(&mut self, io: MetadataIo) {
        let request = match io.kind {
            MetadataIoKind::Read(len) => {
                Request::read(io.offset, Bufs::from_iter([self.env.ring.pool().get(len as usize)]))
            }
            MetadataIoKind::Write(block) => fua_write(io.offset, &block[..]),
        };

        if let Some(disk) = self.volume.disk.as_ref().filter(|_| request.op != Op::Read) {
            let counters = &mut self.volume.counters;
            let counter = if disk.is_in_log(io.offset) {
                &mut counters.log_writes
            } else {
                &mut counters.bitmap_writes
            };
            *counter += request.len / replicator_formats::ondisk::BLOCK_BYTES;
        }

        self.submit_disk_request(DiskIoPurpose::Metadata(io.id), DiskRoute::Metadata, request);
    }

    pub fn write_superblock(&mut self, number: u64, superblock: &Superblock) {
        if let Some(disk) = &mut self.volume.disk {
            let (purpose, request) = disk.superblock_write(number, superblock);
            self.submit_disk_request(purpose, DiskRoute::Metadata, request);
        }
    }

    pub fn submit_disk_request(&mut self, purpose: DiskIoPurpose, route: DiskRoute, request: Request) {
        let disk = self.volume.disk.as_mut();
        let channel = disk.and_then(|disk| disk.channel(route, &request, || self.env.ring.channel_context()));

        self.env.disks.submit((self.machine.key(), self.volume.number), purpose, channel, request);
    }

    /// Passes the result of a disk request to the state machine.
    pub fn complete_data_request(&mut self, token: DiskToken, request: Request) {
        let extent = Request::new(request.op, request.offset, request.len);
        self.with_state_machine(|m, cx, number| m.disk_done(cx, number, token, request));

        // End the request only after the state machine has seen the result, because an error must disable fast-path reads first.
        self.volume.read_path.on_request_end(&extent);
    }

    /// Runs once per round of the disk watch. The disk's oldest request has waited for `rounds_waited`.
    pub fn watch_disk(&mut self, rounds_waited: u64) -> Checked {
        let observed = DiskObservation {
            minor: self.volume.minor,
            state: self.state()?,
            round: self.env.disks.round(),
            rounds_waited,
            has_old_reads: self.volume.read_path.has_old_reads(),
            timeout_rounds: DiskPolicy::of(&self.volume.options).timeout_rounds,
        };

        match require(self.volume.disk.as_mut(), "only attached disks are watched")?.watch(&observed) {
            Some(DiskRemedy::RewriteSuperblock) => {
                self.with_state_machine(ReplicatedResource::rewrite_superblock);
            }
            Some(DiskRemedy::Detach) => self.with_state_machine(ReplicatedResource::detach_hung_disk),
            Some(DiskRemedy::Abandon) => self.volume.abandon_hung_disk(),
            None => {}
        }

        Ok(())
    }

    /// Returns the size of the data area once the metadata is at the end of `bytes`, and otherwise starts to move it there.
    pub fn move_metadata(&mut self, bytes: u64) -> Result<Option<u64>, RequestRefusal> {
        let disk = self.volume.usable_disk()?;
        if let Some(sectors) = disk.data_sectors_if_grown_to(bytes) {
            return Ok(Some(sectors));
        }

        // The state machine would take a size that is too large for a fault of the disk.
        MetadataLayout::new(MetadataLocation::Internal, bytes, LogStripes::default()).map_err(|error| {
            RequestRefusal::new(error_code::MD_INVALID, format!("{}: {error}", disk.path))
        })?;

        self.with_state_machine(|m, cx, number| m.grow_disk(cx, number, bytes));
        Ok(None)
    }
}
