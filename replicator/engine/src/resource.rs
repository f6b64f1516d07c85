//! The engine's view of a resource, and the execution of its state machine's outputs.

use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use base::Mono;
use block::{AbortableChannel, BlockDevice, Buf, Bufs, Channel, ChannelContext, IoError, Op, Request};
use reactor::{FileDevice, LocalChannel, ServedDevice, SystemEntropy};
use replicator_cluster::ResourceGuard;
use replicator_conf::options::{DiskOptions, ResourceOptions};
use replicator_ondisk::{
    MetadataIo, MetadataIoId, MetadataIoKind, MetadataLayout, MetadataLocation, Superblock, SuperblockFlags,
};
use replicator_peer::state_rules::UNCONFIGURED_STATE;
use replicator_peer::{CallContext, DiskToken, EngineAction, ReplicatedResource};
use replicator_snapshot::CowChannel;
use replicator_wire::{ConnectionState, ReplicaState};

use crate::admin_actions::AwaitedResult;
use crate::api::{LastPeerState, VolumeCounters};
use crate::auto_promote::PromotingDevice;
use crate::backing::BackingDisk;
use crate::connection::PeerConnection;
use crate::disk_watch::{DiskPolicy, DiskProgress, OpenPath};
use crate::divergence::StoreCreation;
use crate::engine::ReplicationEngine;
use crate::error_code;
use crate::integrity::{DiskChecksums, PreparedChecksums, VolumeIntegrity};
use crate::io_gate::GatedVolume;
use crate::read_fast_path::FastPathDevice;
use crate::requests::{DeferredReply, RequestOutcome, RequestRefusal, ok};
use crate::resize;
use crate::status::last_peer_state;
use crate::suspensions::Suspensions;
use crate::sync_progress::SyncSpeedMeter;
use crate::truncation::TruncationWatch;

/// The channels to a volume's attached disk.
pub(crate) struct DiskChannels {
    pub path: String,
    data: Rc<AbortableChannel>,
    /// The copy-on-write layer. Requests on `data` pass through it.
    pub cow: CowChannel,
    pub checksums: DiskChecksums,
    metadata: Rc<AbortableChannel>,
    pub layout: MetadataLayout,
    /// The disk's size when it was opened or last resized.
    pub bytes: u64,
    /// The size of the data area.
    pub data_sectors: u64,
    pub block_bytes: u32,
    /// An error of this disk has been logged.
    has_logged_error: bool,
    /// The `local-io-error` handler has run for this disk.
    pub has_run_handler: bool,
    pub progress: DiskProgress,
    pub truncation: TruncationWatch,
    /// The revision of the last superblock that was submitted.
    revision: u64,
    /// The data disk, if it is local.
    file: Option<FileDevice>,
    /// The same image file without the page cache. Its channel is opened by the first verify.
    uncached: Option<(FileDevice, Option<Rc<AbortableChannel>>)>,
    /// The underlying channels of `data` and `metadata`.
    lower_channels: [Weak<dyn Channel>; 2],
    _open_path: Option<Arc<OpenPath>>,
}

/// The channel that a request uses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DiskRoute {
    Data,
    /// A verify must read the disk, not the page cache.
    Uncached,
    Checked(checksums::Access),
    Metadata,
}

impl DiskChannels {
    /// Fails all requests in flight.
    pub fn fail_in_flight(&self) {
        self.data.abort();
        self.metadata.abort();
        self.checksums.abort();

        for channel in self.uncached.iter().filter_map(|(_, channel)| channel.as_ref()) {
            channel.abort();
        }
    }

    /// Closes the disk. The returned channels exist until the disk has completed every request.
    pub fn close(self) -> Vec<(String, Weak<dyn Channel>)> {
        self.fail_in_flight();
        let channels = self.lower_channels.iter().cloned().chain(self.checksums.lower_channels());
        channels.map(|channel| (self.path.clone(), channel)).collect()
    }

    /// Follows the metadata of a disk that has grown to `bytes`.
    pub fn set_layout(&mut self, layout: MetadataLayout, bytes: u64) {
        self.layout = layout;
        self.bytes = bytes;

        if layout.location == MetadataLocation::Internal {
            self.truncation.extend(layout.superblock + replicator_ondisk::BLOCK_BYTES);
        }
    }

    pub fn configure(&self, policy: DiskPolicy) {
        for file in self.file.iter() {
            file.set_zeroing_by_discard(policy.zeroes_by_discard);
        }
    }

    fn channel(
        &mut self,
        route: DiskRoute,
        request: &Request,
        context: impl FnOnce() -> ChannelContext,
    ) -> Option<Rc<AbortableChannel>> {
        if let DiskRoute::Checked(access) = route {
            return self.checksums.channel(access);
        }

        if let Some((file, channel)) = self.uncached.as_mut().filter(|_| route == DiskRoute::Uncached)
            && file.geometry().has(request.offset, request.len)
        {
            if channel.is_none() {
                let context = context();
                *channel =
                    file.open(&context).ok().map(|opened| AbortableChannel::new(opened, context.completions));
            }
            if let Some(channel) = channel {
                return Some(Rc::clone(channel));
            }
        }

        Some(Rc::clone(if route == DiskRoute::Metadata { &self.metadata } else { &self.data }))
    }
}

/// The engine's state for one volume.
pub(crate) struct EngineVolume {
    pub number: u16,
    pub minor: u32,
    pub device: Arc<ServedDevice>,
    pub port: Rc<LocalChannel>,
    pub volume_gate: Arc<GatedVolume>,
    pub read_path: Arc<FastPathDevice>,
    pub promoting_device: Option<PromotingDevice>,
    pub disk: Option<DiskChannels>,
    pub integrity: VolumeIntegrity,
    pub options: DiskOptions,
    /// A promotion may run the fence-peer handler.
    pub may_fence: bool,
    /// The promotion is forced, whatever the handler's result.
    pub is_forced: bool,
    /// Its index in the engine's table of devices.
    pub device_index: u32,
    pub counters: VolumeCounters,
    pub write_ordering: &'static str,
    pub last_peer_state: LastPeerState,
    /// The progress of a running resync.
    pub speed_meter: Option<SyncSpeedMeter>,
    pub store_creation: StoreCreation,
    /// The callers that have suspended I/O.
    pub suspensions: Suspensions,
    /// The state as last reported to listeners.
    pub reported_state: ReplicaState,
}

impl EngineVolume {
    /// Creates a diskless volume.
    pub fn new(
        (number, minor, index): (u16, u32, u32),
        device: Arc<ServedDevice>,
        port: Rc<LocalChannel>,
        fast_path: Arc<FastPathDevice>,
    ) -> EngineVolume {
        let io_gate = GatedVolume::new(Arc::<FastPathDevice>::clone(&fast_path));
        EngineVolume {
            number,
            minor,
            device,
            port,
            volume_gate: io_gate,
            read_path: fast_path,
            promoting_device: None,
            disk: None,
            integrity: VolumeIntegrity::default(),
            options: DiskOptions::default(),
            may_fence: false,
            is_forced: false,
            device_index: index,
            counters: VolumeCounters::default(),
            write_ordering: "flush",
            last_peer_state: LastPeerState::default(),
            speed_meter: None,
            store_creation: StoreCreation::default(),
            suspensions: Suspensions::default(),
            reported_state: UNCONFIGURED_STATE,
        }
    }
}

impl Drop for EngineVolume {
    /// Releases the fast path's disk, because users may hold the I/O gate after the volume is dropped.
    fn drop(&mut self) {
        self.read_path.set_disk(None);
    }
}

/// The engine's state for one resource.
pub(crate) struct EngineResource {
    /// The peer is reachable on several networks, so an address that is absent must not prevent a connection.
    pub has_alternate_paths: bool,
    pub name: String,
    pub state_machine: ReplicatedResource,
    pub volumes: BTreeMap<u16, EngineVolume>,
    pub connection: Option<PeerConnection>,
    pub waiters: Vec<(AwaitedResult, SyncSender<DeferredReply>)>,
    pub options: ResourceOptions,
    /// The `fence-peer` handler succeeded, and the peer has not been unfenced since.
    pub has_fenced: bool,
    /// An earlier daemon may have fenced the peer, so `unfence-peer` runs once the peer is up to date.
    pub may_have_fenced: bool,
    /// While `fence-peer` is running, the value that `since` had when the handler started.
    pub fencing_since: Option<Mono>,
    /// When the resource was created or last connected. Results of handlers that started earlier are ignored.
    pub since: Mono,
    pub guard: ResourceGuard,
}

/// A disk request in flight.
pub(crate) struct DiskIo {
    pub resource: u32,
    pub volume: u16,
    /// The round of the disk watch in which it was submitted.
    pub round: u64,
    purpose: DiskIoPurpose,
}

/// The purpose of a disk request.
enum DiskIoPurpose {
    Data(DiskToken),
    Metadata(MetadataIoId),
    Superblock {
        number: u64,
        revision: u64,
    },
    /// The last superblock write of a truncated disk. The disk fails, whatever the result.
    Invalidation {
        number: u64,
    },
    /// The flush of `suspend-io`.
    Flush,
    /// A read by the promoting device with this ID.
    SecondaryRead(u32),
}

impl ReplicationEngine {
    /// Calls a resource's state machine and schedules the execution of its outputs.
    pub fn with_state_machine(
        &mut self,
        key: u32,
        call: impl FnOnce(&mut ReplicatedResource, &mut CallContext<'_>),
    ) {
        let pool = self.ring.pool().clone();
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let mut cx = CallContext { now: self.now, entropy: &mut SystemEntropy, pool: &pool };
        call(&mut resource.state_machine, &mut cx);

        // Update the read fast path before any output is executed.
        for volume in resource.volumes.values() {
            volume.read_path.allow(resource.state_machine.fast_path_readable_bytes(volume.number));
        }

        self.resources_to_poll.push(key);
    }

    /// Executes a state machine's outputs until none is left.
    pub fn drain_outputs(&mut self, key: u32) {
        while let Some(output) =
            self.resources.get_mut(key as usize).and_then(|r| r.state_machine.poll_output())
        {
            self.execute_action(key, output);
        }

        if let Some(due) = self.resources.get(key as usize).and_then(|r| r.state_machine.next_deadline()) {
            self.next_deadline = self.next_deadline.min(due);
        }
    }

    fn execute_action(&mut self, key: u32, output: EngineAction) {
        match output {
            EngineAction::Disk { volume, token, request } => {
                let route = self.begin_data_request(key, volume, &request);
                self.submit_disk_request((key, volume), DiskIoPurpose::Data(token), route, request);
            }
            EngineAction::CheckedDisk { volume, token, access, request } => {
                if let Some(entry) = self.volume(key, volume) {
                    entry.read_path.on_request_start(&request);
                    if request.op == Op::Read {
                        entry.counters.read_bytes += request.len;
                    }
                }

                self.submit_disk_request(
                    (key, volume),
                    DiskIoPurpose::Data(token),
                    DiskRoute::Checked(access),
                    request,
                );
            }
            EngineAction::Metadata { volume, io } => {
                self.count_metadata_write(key, volume, &io);
                let request = match io.kind {
                    MetadataIoKind::Read(len) => {
                        Request::read(io.offset, Bufs::from_iter([self.ring.pool().get(len as usize)]))
                    }
                    MetadataIoKind::Write(block) => fua_write(io.offset, &block[..]),
                };

                self.submit_disk_request(
                    (key, volume),
                    DiskIoPurpose::Metadata(io.id),
                    DiskRoute::Metadata,
                    request,
                );
            }
            EngineAction::Superblock { volume, number, superblock } => {
                self.write_superblock(key, volume, number, &superblock);
            }
            EngineAction::Data { volume, packet, payload } => {
                self.count(key, volume, |counters| counters.sent_bytes += payload_bytes(&payload));
                self.send_data_packet(key, volume, &packet, payload);
            }
            EngineAction::Meta { volume, packet } => self.send_meta_packet(key, volume, &packet),
            EngineAction::Finish { volume, request, result } => {
                if let Some(entry) = self.volume(key, volume) {
                    entry.read_path.on_request_end(&request);
                }
                self.complete_user_request(key, request, result);
            }
            EngineAction::Disconnect(reason) => self.close_for_reason(key, &reason),
            EngineAction::Event { volume, event } => self.on_volume_event(key, volume, event),
        }
    }

    /// Accounts for a request that is about to go to a volume's data area, and returns its route.
    fn begin_data_request(&mut self, key: u32, volume: u16, request: &Request) -> DiskRoute {
        let round = self.disk_watch.round;
        let Some(EngineVolume { counters, read_path, disk, reported_state, .. }) = self.volume(key, volume)
        else {
            return DiskRoute::Data;
        };

        read_path.on_request_start(request);
        match request.op {
            Op::Read => counters.read_bytes += request.len,
            Op::Write { .. } => counters.written_bytes += request.len,
            _ => {}
        }

        let is_write = matches!(request.op, Op::Write { .. } | Op::WriteZeroes { .. });
        if is_write && let Some(disk) = disk {
            disk.progress.first_write_round.get_or_insert(round);
            if disk.truncation.is_hidden_by(request.offset + request.len) {
                disk.truncation.check(&disk.path);
            }
        }

        let is_verifying =
            matches!(reported_state.connection, ConnectionState::VerifyS | ConnectionState::VerifyT);
        if request.op == Op::Read && is_verifying { DiskRoute::Uncached } else { DiskRoute::Data }
    }

    pub fn volume(&mut self, key: u32, volume: u16) -> Option<&mut EngineVolume> {
        self.resources.get_mut(key as usize)?.volumes.get_mut(&volume)
    }

    pub fn count(&mut self, key: u32, volume: u16, count: impl FnOnce(&mut VolumeCounters)) {
        if let Some(volume) = self.volume(key, volume) {
            count(&mut volume.counters);
        }
    }

    fn count_metadata_write(&mut self, key: u32, volume: u16, io: &MetadataIo) {
        let Some(volume) = self.volume(key, volume) else { return };
        let Some(layout) = volume.disk.as_ref().map(|disk| disk.layout) else { return };

        if let MetadataIoKind::Write(bytes) = &io.kind {
            let log = layout.log..layout.log + layout.log_bytes();
            let counter = if log.contains(&io.offset) {
                &mut volume.counters.log_writes
            } else {
                &mut volume.counters.bitmap_writes
            };
            *counter += bytes.len() as u64 / replicator_ondisk::BLOCK_BYTES;
        }
    }

    fn write_superblock(&mut self, key: u32, volume: u16, number: u64, superblock: &Superblock) {
        let Some(disk) = self.volume(key, volume).and_then(|v| v.disk.as_mut()) else { return };
        disk.truncation.extend(superblock.size_sectors.min(disk.data_sectors) * 512);

        let is_truncated = disk.truncation.check(&disk.path);
        if is_truncated {
            // The disk must never be attached as consistent again. Internal metadata was cut off, and a write would restore it.
            let flags = superblock
                .flags
                .with(SuperblockFlags::CONSISTENT, false)
                .with(SuperblockFlags::WAS_UP_TO_DATE, false)
                .with(SuperblockFlags::FULL_SYNC, true);
            let invalid = Superblock { flags, revision: disk.revision, ..*superblock };

            let request = match disk.layout.location {
                MetadataLocation::Internal => Request::flush(),
                _ => fua_write(disk.layout.superblock, &invalid.encode(&disk.layout)),
            };
            return self.submit_disk_request(
                (key, volume),
                DiskIoPurpose::Invalidation { number },
                DiskRoute::Metadata,
                request,
            );
        }

        disk.revision = disk.revision.wrapping_add(1);
        disk.progress.first_write_round = None;

        let revision = disk.revision;
        let request =
            fua_write(disk.layout.superblock, &Superblock { revision, ..*superblock }.encode(&disk.layout));
        self.submit_disk_request(
            (key, volume),
            DiskIoPurpose::Superblock { number, revision },
            DiskRoute::Metadata,
            request,
        );
    }

    /// Flushes a device's completed writes to its local disk, so that a snapshot taken below the page cache includes them.
    pub fn flush_disk(&mut self, minor: u32) -> Result<RequestOutcome, RequestRefusal> {
        let (key, number) = self.find_minor(minor)?;
        if self.volume(key, number).is_none_or(|volume| volume.disk.is_none()) {
            return Ok(RequestOutcome::Done(ok(String::new())));
        }
        if self.is_awaited(key, AwaitedResult::Flushed(number)) {
            return Ok(RequestOutcome::Retry);
        }

        let (_, receiver) = self.add_waiter(key, AwaitedResult::Flushed(number));
        self.submit_disk_request((key, number), DiskIoPurpose::Flush, DiskRoute::Data, Request::flush());
        Ok(RequestOutcome::Deferred(receiver))
    }

    /// Reads from a secondary's disk for the promoting device `id`.
    pub fn read_as_secondary(&mut self, (key, number): (u32, u16), id: u32, request: Request) {
        self.count(key, number, |counters| counters.read_bytes += request.len);
        self.submit_disk_request((key, number), DiskIoPurpose::SecondaryRead(id), DiskRoute::Data, request);
    }

    fn submit_disk_request(
        &mut self,
        (resource, volume): (u32, u16),
        purpose: DiskIoPurpose,
        route: DiskRoute,
        mut request: Request,
    ) {
        if let (DiskIoPurpose::Data(_), Some(entry)) = (&purpose, self.volume(resource, volume)) {
            entry.record_write(&request);
        }

        let io = self.ios.insert(DiskIo { resource, volume, round: self.disk_watch.round, purpose });
        request.push_frame(self.disk_completions.clone(), io as u64);

        let entry = self.resources.get_mut(resource as usize).and_then(|r| r.volumes.get_mut(&volume));
        let disk = entry.and_then(|entry| entry.disk.as_mut());
        let channel = disk.and_then(|disk| disk.channel(route, &request, || self.ring.channel_context()));
        match channel {
            Some(channel) => self.bulk.submit(channel, request),
            None => self.ring.completions().push(request, Err(block::IoErrorKind::Gone.into())),
        }
    }

    /// Logs a disk's first error with its sector, because later messages say only that an error occurred.
    fn log_first_disk_error(&mut self, key: u32, volume: u16, request: &Request, error: &IoError) {
        let Some(volume) = self.volume(key, volume) else { return };
        let minor = volume.minor;

        if let Some(disk) = volume.disk.as_mut()
            && !std::mem::replace(&mut disk.has_logged_error, true)
        {
            let path = &disk.path;
            let op = request.op;
            let sector = request.offset / 512;
            tracing::error!(minor, disk = %path, ?op, sector, %error, "disk I/O error");
        }
    }

    /// Passes completed disk requests to the state machines. Returns whether there were any.
    pub fn process_completions(&mut self) -> bool {
        let completed = self.disk_completions.take();
        let any = !completed.is_empty();

        for (io, request) in completed {
            let Some(DiskIo { resource, volume, purpose, .. }) = self.ios.try_remove(io as usize) else {
                continue;
            };

            if let Err(error) = &request.result
                && !checksums::is_mismatch(error)
            {
                self.log_first_disk_error(resource, volume, &request, error);
            }

            match purpose {
                DiskIoPurpose::Data(token) => {
                    let extent = Request::new(request.op, request.offset, request.len);
                    self.with_state_machine(resource, |m, cx| m.disk_done(cx, volume, token, request));

                    // End the request only after the state machine has seen the result, because an error must disable fast-path
                    // reads first.
                    if let Some(entry) = self.volume(resource, volume) {
                        entry.read_path.on_request_end(&extent);
                    }
                }
                DiskIoPurpose::Superblock { number, revision } => {
                    let ok = request.result.is_ok();
                    if let Some(entry) = self.volume(resource, volume)
                        && ok
                    {
                        let minor = entry.minor;
                        self.revisions.record_persisted(minor, revision);
                        if self.stale_peers.delay_superblock(minor, number) {
                            continue;
                        }
                    }

                    self.with_state_machine(resource, |m, cx| m.superblock_saved(cx, volume, number, ok));
                }
                DiskIoPurpose::Invalidation { number } => {
                    self.with_state_machine(resource, |m, cx| m.superblock_saved(cx, volume, number, false));
                }
                DiskIoPurpose::Metadata(id) => {
                    let bytes = request.bufs.first().map_or(&[][..], |buf| buf);
                    let bytes = request.result.is_ok().then_some(bytes);
                    self.with_state_machine(resource, |m, cx| m.metadata_done(cx, volume, id, bytes));
                }
                DiskIoPurpose::SecondaryRead(id) => self.complete_secondary_read(id, request),
                DiskIoPurpose::Flush => {
                    let failed = |error| {
                        RequestRefusal::new(
                            error_code::IO_MD_DISK,
                            format!("the disk could not be flushed: {error}"),
                        )
                        .to_reply()
                    };
                    let reply = request.result.map_or_else(failed, |()| ok(String::new()));

                    self.reply_to_waiters(
                        resource,
                        AwaitedResult::Flushed(volume),
                        &DeferredReply::Done(reply),
                    );
                }
            }
        }

        any
    }

    /// Attaches a disk to a volume.
    pub fn attach(
        &mut self,
        key: u32,
        volume: u16,
        path: String,
        backing: &BackingDisk,
        prepared: PreparedChecksums,
    ) -> Result<(), RequestRefusal> {
        let context = self.ring.channel_context();
        let open = |device: &Arc<dyn BlockDevice>| {
            device
                .open(&context)
                .map_err(|e| RequestRefusal::new(error_code::OPEN_DISK, format!("{path}: {e}")))
        };
        let data = open(&backing.disk)?;
        let metadata = open(&backing.metadata)?;

        let layout = backing.attachment.layout;
        let geometry = backing.disk.geometry();
        let disk = Arc::clone(&backing.disk);
        let checksums = DiskChecksums::new(backing, data);
        let cow_channel = CowChannel::new(
            reactor::SmallSectorChannel::wrap(checksums.data_channel(), &disk, Arc::default(), &context),
            &context,
        );

        let data: Rc<dyn Channel> = Rc::new(cow_channel.clone());
        let name = self.resources.get(key as usize).map(|r| r.name.clone()).unwrap_or_default();
        let catalog = self.snapshot_catalog.clone();
        let me = self.me.clone();
        let device = self.resources.get_mut(key as usize).and_then(|r| r.state_machine.geometry(volume));
        let device = device.map_or(0, |geometry| geometry.size_bytes / 512);

        let Some(entry) = self.volume(key, volume) else { return Err(RequestRefusal::unknown_minor()) };
        if entry.disk.is_some() {
            return Err(RequestRefusal::already_attached_error());
        }

        let data_sectors = backing.attachment.data_sectors;
        let wanted = entry.options.size_sectors;
        if wanted > data_sectors {
            let message = format!(
                "{path}: the configured size of {wanted} sectors exceeds the disk's capacity of {data_sectors} sectors"
            );
            return Err(RequestRefusal::new(error_code::DISK_TOO_SMALL, message));
        }

        resize::check_disk_capacity(device, &backing.attachment)
            .map_err(|reason| RequestRefusal::new(error_code::DISK_TOO_SMALL, format!("{path}: {reason}")))?;

        let disk = DiskChannels {
            lower_channels: [Rc::downgrade(&data), Rc::downgrade(&metadata)],
            data: AbortableChannel::new(data, context.completions.clone()),
            cow: cow_channel,
            checksums,
            metadata: AbortableChannel::new(metadata, context.completions.clone()),
            layout,
            bytes: geometry.size_bytes,
            data_sectors,
            block_bytes: geometry.logical_block_bytes,
            has_logged_error: false,
            has_run_handler: false,
            progress: DiskProgress::new(&name, entry.minor, &path),
            truncation: TruncationWatch::new(backing.size_probe.clone(), &backing.attachment),
            revision: backing.attachment.superblock.revision,
            file: backing.file.clone(),
            uncached: backing.uncached.clone().map(|file| (file, None)),
            _open_path: backing.open_path.clone(),
            path,
        };

        disk.configure(DiskPolicy::of(&entry.options));
        if let Some(catalog) = catalog {
            disk.resume_copy_on_write(
                entry.minor,
                backing.attachment.superblock.snapshot_uuid,
                &catalog,
                me,
            )?;
        }

        entry.disk = Some(disk);
        entry.read_path.set_disk(Some(Arc::clone(&backing.disk)));
        entry.last_peer_state = last_peer_state(&backing.attachment.superblock);

        if entry.last_peer_state == LastPeerState::Outdated {
            self.expect_unfencing(key);
        }

        self.disk_watch.attached(self.now);
        let mut result = Ok(());
        let mut attachment = backing.attachment;
        attachment.superblock.checksum_stamp = self.install_checksums(key, volume, prepared).unwrap_or(0);

        self.with_state_machine(key, |m, cx| {
            result = m.attach(cx, volume, attachment);
            if attachment.superblock != backing.attachment.superblock {
                m.set_checksum_stamp(cx, volume, attachment.superblock.checksum_stamp);
            }
        });

        result.map_err(|e| RequestRefusal::new(error_code::NOMEM, e.to_string()))
    }
}

/// The size of a packet's payload.
pub(crate) fn payload_bytes(payload: &Bufs) -> u64 {
    payload.iter().map(|buf| buf.len() as u64).sum()
}

fn fua_write(offset: u64, block: &[u8]) -> Request {
    Request::write(offset, Bufs::from_iter([Buf::copy_of(block)]), true)
}
