//! The engine's view of a resource, and the execution of its state machine's outputs.

use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use base::Mono;
use block::{BlockDevice, Buf, Bufs, Channel, ChannelContext, IoError, Op, Request, Tether};
use reactor::{FileDevice, Port, ServedDevice, SystemEntropy};
use replicator_cluster::Guard;
use replicator_conf::options::{DiskOptions, ResourceOptions};
use replicator_ondisk::{Io, IoId, IoKind, Layout, Superblock};
use replicator_peer::state::NOTHING;
use replicator_peer::{Cx, DiskToken, Output, Resource as Machine};
use replicator_snapshot::Keeper;
use replicator_wire::{ConnectionState, State};

use crate::api::{Done, PeerWas};
use crate::backing::Backing;
use crate::calls::{Outcome, Refused, Reply, ok};
use crate::connection::Connection;
use crate::disk_watch::{DiskPolicy, OpenPath, Progress};
use crate::door::Door;
use crate::engine::Engine;
use crate::given_up::Making;
use crate::pace::Pace;
use crate::resize;
use crate::shortcut::Shortcut;
use crate::small_sectors::SmallSectors;
use crate::suspensions::Suspensions;
use crate::view::peer_was;
use crate::wishes::Awaited;

/// The channels to a volume's attached disk.
pub(crate) struct Disk {
    pub path: String,
    data: Rc<Tether>,
    /// The copy-on-write layer, through which `data` goes.
    pub keeper: Keeper,
    metadata: Rc<Tether>,
    layout: Layout,
    /// The disk's size when it was opened.
    pub bytes: u64,
    /// The size of the data area.
    pub data_sectors: u64,
    pub block_bytes: u32,
    /// An error of this disk has been logged.
    has_erred: bool,
    /// The `local-io-error` handler has run for this disk.
    pub has_run_handler: bool,
    pub progress: Progress,
    /// The revision of the last superblock that was submitted.
    revision: u64,
    /// The data disk, if it is local.
    file: Option<FileDevice>,
    /// The same image file without the page cache. Its channel is opened by the first verify.
    uncached: Option<(FileDevice, Option<Rc<Tether>>)>,
    /// The underlying channels of `data` and `metadata`.
    below: [Weak<dyn Channel>; 2],
    _open_path: Option<Arc<OpenPath>>,
}

/// The channel that a request uses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    Data,
    /// A verify must read the disk, not the page cache.
    Uncached,
    Metadata,
}

impl Disk {
    /// Fails all requests in flight.
    pub fn let_go(&self) {
        self.data.cut();
        self.metadata.cut();
        self.uncached.iter().filter_map(|(_, channel)| channel.as_ref()).for_each(|channel| channel.cut());
    }

    /// Closes the disk. The returned channels exist until the disk has completed every request.
    pub fn close(self) -> Vec<(String, Weak<dyn Channel>)> {
        self.let_go();
        self.below.iter().map(|channel| (self.path.clone(), Weak::clone(channel))).collect()
    }

    pub fn configure(&self, policy: DiskPolicy) {
        self.file.iter().for_each(|file| file.set_zeroing_by_discard(policy.zeroes_by_discard));
    }

    fn channel(
        &mut self,
        route: Route,
        request: &Request,
        context: impl FnOnce() -> ChannelContext,
    ) -> Rc<Tether> {
        if let Some((file, channel)) = self.uncached.as_mut().filter(|_| route == Route::Uncached)
            && file.geometry().has(request.offset, request.len)
        {
            if channel.is_none() {
                let context = context();
                *channel = file.open(&context).ok().map(|opened| Tether::new(opened, context.completions));
            }
            if let Some(channel) = channel {
                return Rc::clone(channel);
            }
        }
        Rc::clone(if route == Route::Metadata { &self.metadata } else { &self.data })
    }
}

/// The engine's state for one volume.
pub(crate) struct Volume {
    pub number: u16,
    pub minor: u32,
    pub device: Arc<ServedDevice>,
    pub port: Rc<Port>,
    pub door: Arc<Door>,
    pub shortcut: Arc<Shortcut>,
    pub disk: Option<Disk>,
    pub options: DiskOptions,
    /// A promotion may run the fence-peer handler.
    pub may_fence: bool,
    /// The promotion is forced, whatever the handler's result.
    pub forces: bool,
    /// Its index in the engine's table of devices.
    pub place: u32,
    pub done: Done,
    pub write_ordering: &'static str,
    pub peer_was: PeerWas,
    /// The progress of a running resync.
    pub pace: Option<Pace>,
    pub making: Making,
    /// The callers that have suspended I/O.
    pub suspensions: Suspensions,
    /// The state as last reported to listeners.
    pub told: State,
}

impl Volume {
    /// Creates a diskless volume.
    pub fn new(
        (number, minor, place): (u16, u32, u32),
        device: Arc<ServedDevice>,
        port: Rc<Port>,
        shortcut: Arc<Shortcut>,
    ) -> Volume {
        let door = Door::new(Arc::<Shortcut>::clone(&shortcut));
        Volume {
            number,
            minor,
            device,
            port,
            door,
            shortcut,
            disk: None,
            options: DiskOptions::default(),
            may_fence: false,
            forces: false,
            place,
            done: Done::default(),
            write_ordering: "flush",
            peer_was: PeerWas::default(),
            pace: None,
            making: Making::default(),
            suspensions: Suspensions::default(),
            told: NOTHING,
        }
    }
}

impl Drop for Volume {
    /// Releases the disk, because users may hold the I/O gate for longer.
    fn drop(&mut self) {
        self.shortcut.set_disk(None);
    }
}

/// The engine's state for one resource.
pub(crate) struct Resource {
    pub name: String,
    pub machine: Machine,
    pub volumes: BTreeMap<u16, Volume>,
    pub connection: Option<Connection>,
    pub waiters: Vec<(Awaited, SyncSender<Reply>)>,
    pub options: ResourceOptions,
    /// The `fence-peer` handler succeeded, and the peer has not been unfenced since.
    pub has_fenced: bool,
    /// The peer may have been fenced by an earlier daemon, so `unfence-peer` runs once it is up to date.
    pub may_have_fenced: bool,
    /// The value of `since` for which `fence-peer` is running.
    pub fencing_since: Option<Mono>,
    /// When the resource was created or last connected. Results of handlers that started earlier are ignored.
    pub since: Mono,
    pub guard: Guard,
}

/// A disk request in flight.
pub(crate) struct DiskIo {
    pub resource: u32,
    pub volume: u16,
    /// The round of the disk watch in which it was submitted.
    pub round: u64,
    purpose: Purpose,
}

/// The purpose of a disk request.
enum Purpose {
    Data(DiskToken),
    Metadata(IoId),
    Superblock {
        number: u64,
        revision: u64,
    },
    /// The flush of `suspend-io`.
    Flush,
}

impl Engine {
    /// Calls a resource's state machine and schedules the execution of its outputs.
    pub fn machine(&mut self, key: u32, call: impl FnOnce(&mut Machine, &mut Cx<'_>)) {
        let pool = self.ring.pool().clone();
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let mut cx = Cx { now: self.now, entropy: &mut SystemEntropy, pool: &pool };
        call(&mut resource.machine, &mut cx);
        // Update the read fast path before any output is executed.
        for volume in resource.volumes.values() {
            volume.shortcut.allow(resource.machine.plainly_readable_bytes(volume.number));
        }
        self.called.push(key);
    }

    /// Executes a state machine's outputs until none is left.
    pub fn settle(&mut self, key: u32) {
        while let Some(output) = self.resources.get_mut(key as usize).and_then(|r| r.machine.poll_output()) {
            self.carry_out(key, output);
        }
        if let Some(due) = self.resources.get(key as usize).and_then(|r| r.machine.due()) {
            self.due = self.due.min(due);
        }
    }

    fn carry_out(&mut self, key: u32, output: Output) {
        match output {
            Output::Disk { volume, token, request } => {
                let (round, mut route) = (self.watch.round, Route::Data);
                if let Some(Volume { done, shortcut, disk, told, .. }) = self.volume(key, volume) {
                    shortcut.begins(&request);
                    match request.op {
                        Op::Read => done.read_bytes += request.len,
                        Op::Write { .. } => done.written_bytes += request.len,
                        _ => {}
                    }
                    let verifies =
                        matches!(told.connection, ConnectionState::VerifyS | ConnectionState::VerifyT);
                    match (request.op, disk) {
                        (Op::Read, _) if verifies => route = Route::Uncached,
                        (Op::Write { .. } | Op::WriteZeroes { .. }, Some(disk)) => {
                            disk.progress.written_since.get_or_insert(round);
                        }
                        _ => {}
                    }
                }
                self.ask_disk((key, volume), Purpose::Data(token), route, request);
            }
            Output::Metadata { volume, io } => {
                self.count_metadata(key, volume, &io);
                let request = match io.kind {
                    IoKind::Read(len) => {
                        Request::read(io.offset, Bufs::from_iter([self.ring.pool().get(len as usize)]))
                    }
                    IoKind::Write(block) => durable(io.offset, &block[..]),
                };
                self.ask_disk((key, volume), Purpose::Metadata(io.id), Route::Metadata, request);
            }
            Output::Superblock { volume, number, superblock } => self.save(key, volume, number, &superblock),
            Output::Data { volume, packet, payload } => {
                self.count(key, volume, |done| done.sent_bytes += bytes(&payload));
                self.say(key, volume, &packet, payload);
            }
            Output::Meta { volume, packet } => self.reply(key, volume, &packet),
            Output::Finish { volume, request, result } => {
                self.volume(key, volume).inspect(|volume| volume.shortcut.ends(&request));
                self.answer_user(key, request, result);
            }
            Output::HangUp(why) => self.hang_up(key, &why),
            Output::Event { volume, event } => self.happened(key, volume, event),
        }
    }

    pub fn volume(&mut self, key: u32, volume: u16) -> Option<&mut Volume> {
        self.resources.get_mut(key as usize)?.volumes.get_mut(&volume)
    }

    pub fn count(&mut self, key: u32, volume: u16, count: impl FnOnce(&mut Done)) {
        if let Some(volume) = self.volume(key, volume) {
            count(&mut volume.done);
        }
    }

    fn count_metadata(&mut self, key: u32, volume: u16, io: &Io) {
        let Some(volume) = self.volume(key, volume) else { return };
        let Some(layout) = volume.disk.as_ref().map(|disk| disk.layout) else { return };
        if matches!(io.kind, IoKind::Write(_)) {
            let log = layout.log..layout.log + layout.log_bytes();
            let which = if log.contains(&io.offset) {
                &mut volume.done.log_writes
            } else {
                &mut volume.done.bitmap_writes
            };
            *which += 1;
        }
    }

    fn save(&mut self, key: u32, volume: u16, number: u64, superblock: &Superblock) {
        let Some(disk) = self.volume(key, volume).and_then(|v| v.disk.as_mut()) else { return };
        disk.revision = disk.revision.wrapping_add(1);
        disk.progress.written_since = None;
        let revision = disk.revision;
        let request =
            durable(disk.layout.superblock, &Superblock { revision, ..*superblock }.encode(&disk.layout));
        self.ask_disk((key, volume), Purpose::Superblock { number, revision }, Route::Metadata, request);
    }

    /// Flushes a device's completed writes to its local disk, for a snapshot below the page cache.
    pub fn flush_disk(&mut self, minor: u32) -> Result<Outcome, Refused> {
        let (key, number) = self.find_minor(minor)?;
        if self.volume(key, number).is_none_or(|volume| volume.disk.is_none()) {
            return Ok(Outcome::Done(ok(String::new())));
        }
        if self.is_awaited(key, Awaited::Flushed(number)) {
            return Ok(Outcome::Again);
        }
        let (_, answer) = self.later(key, Awaited::Flushed(number));
        self.ask_disk((key, number), Purpose::Flush, Route::Data, Request::flush());
        Ok(Outcome::Later(answer))
    }

    fn ask_disk(
        &mut self,
        (resource, volume): (u32, u16),
        purpose: Purpose,
        route: Route,
        mut request: Request,
    ) {
        let io = self.ios.insert(DiskIo { resource, volume, round: self.watch.round, purpose });
        request.push_frame(self.answers.clone(), io as u64);
        let entry = self.resources.get_mut(resource as usize).and_then(|r| r.volumes.get_mut(&volume));
        let disk = entry.and_then(|entry| entry.disk.as_mut());
        let channel = disk.map(|disk| disk.channel(route, &request, || self.ring.channel_context()));
        match channel {
            Some(channel) => self.bulk.submit(channel, request),
            None => self.ring.completions().push(request, Err(block::IoErrorKind::Gone.into())),
        }
    }

    /// Logs a disk's first error with its sector, because later messages say only that an error occurred.
    fn disk_erred(&mut self, key: u32, volume: u16, request: &Request, error: &IoError) {
        let Some(volume) = self.volume(key, volume) else { return };
        let minor = volume.minor;
        if let Some(disk) = volume.disk.as_mut()
            && !std::mem::replace(&mut disk.has_erred, true)
        {
            let (path, op, sector) = (&disk.path, request.op, request.offset / 512);
            tracing::error!("block drbd{minor}: {path}: {op:?} at sector {sector}: {error}");
        }
    }

    /// Passes completed disk requests to the state machines. Returns whether there were any.
    pub fn take_answers(&mut self) -> bool {
        let done = self.answers.take();
        let any = !done.is_empty();
        for (io, request) in done {
            let Some(DiskIo { resource, volume, purpose, .. }) = self.ios.try_remove(io as usize) else {
                continue;
            };
            if let Err(error) = &request.result {
                self.disk_erred(resource, volume, &request, error);
            }
            match purpose {
                Purpose::Data(token) => {
                    let place = Request::new(request.op, request.offset, request.len);
                    self.machine(resource, |m, cx| m.disk_done(cx, volume, token, request));
                    // Only after the state machine has seen the result, because an error must disable fast-path reads first.
                    self.volume(resource, volume).inspect(|volume| volume.shortcut.ends(&place));
                }
                Purpose::Superblock { number, revision } => {
                    let ok = request.result.is_ok();
                    if let Some(minor) =
                        self.volume(resource, volume).filter(|_| ok).map(|volume| volume.minor)
                    {
                        self.revisions.note(minor, revision);
                    }
                    self.machine(resource, |m, cx| m.superblock_saved(cx, volume, number, ok));
                }
                Purpose::Metadata(id) => {
                    let bytes = request.bufs.first().map_or(&[][..], |buf| buf);
                    let bytes = request.result.is_ok().then_some(bytes);
                    self.machine(resource, |m, cx| m.metadata_done(cx, volume, id, bytes));
                }
                Purpose::Flush => {
                    let failed =
                        |error| Refused::new(118, format!("the disk could not be flushed: {error}")).answer();
                    let answer = request.result.map_or_else(failed, |()| ok(String::new()));
                    self.answer(resource, Awaited::Flushed(volume), &Reply::Over(answer));
                }
            }
        }
        any
    }

    /// Attaches a disk to a volume.
    pub fn attach(&mut self, key: u32, volume: u16, path: String, backing: &Backing) -> Result<(), Refused> {
        let context = self.ring.channel_context();
        let open = |device: &Arc<dyn BlockDevice>| {
            device.open(&context).map_err(|e| Refused::new(104, format!("{path}: {e}")))
        };
        let (data, metadata) = (open(&backing.disk)?, open(&backing.metadata)?);
        let (layout, geometry) = (backing.attachment.layout, backing.disk.geometry());
        let keeper = Keeper::new(SmallSectors::wrap(data, geometry.logical_block_bytes, &context), &context);
        let data: Rc<dyn Channel> = Rc::new(keeper.clone());
        let name = self.resources.get(key as usize).map(|r| r.name.clone()).unwrap_or_default();
        let (shelf, me) = (self.shelf.clone(), self.me.clone());
        let device = self.resources.get_mut(key as usize).and_then(|r| r.machine.geometry(volume));
        let device = device.map_or(0, |geometry| geometry.size_bytes / 512);
        let Some(entry) = self.volume(key, volume) else { return Err(Refused::minor()) };
        if entry.disk.is_some() {
            return Err(Refused::attached_already());
        }
        let (data_sectors, wanted) = (backing.attachment.data_sectors, entry.options.size_sectors);
        if wanted > data_sectors {
            let words = format!("{path}: it has room for {data_sectors} sectors, and size says {wanted}");
            return Err(Refused::new(111, words));
        }
        resize::holds_all(device, &backing.attachment)
            .map_err(|why| Refused::new(111, format!("{path}: {why}")))?;
        let disk = Disk {
            below: [Rc::downgrade(&data), Rc::downgrade(&metadata)],
            data: Tether::new(data, context.completions.clone()),
            keeper,
            metadata: Tether::new(metadata, context.completions.clone()),
            layout,
            bytes: geometry.size_bytes,
            data_sectors,
            block_bytes: geometry.logical_block_bytes,
            has_erred: false,
            has_run_handler: false,
            progress: Progress::new(&name, entry.minor, &path),
            revision: backing.attachment.superblock.revision,
            file: backing.file.clone(),
            uncached: backing.uncached.clone().map(|file| (file, None)),
            _open_path: backing.open_path.clone(),
            path,
        };
        disk.configure(DiskPolicy::of(&entry.options));
        if let Some(shelf) = shelf {
            disk.go_on_keeping(entry.minor, backing.attachment.superblock.snapshot_uuid, &shelf, me)?;
        }
        entry.disk = Some(disk);
        entry.shortcut.set_disk(Some(Arc::clone(&backing.disk)));
        entry.peer_was = peer_was(&backing.attachment.superblock);
        if entry.peer_was == PeerWas::Outdated {
            self.expect_unfencing(key);
        }
        self.watch.attached(self.now);
        let mut result = Ok(());
        self.machine(key, |m, cx| result = m.attach(cx, volume, backing.attachment));
        result.map_err(|e| Refused::new(122, e.to_string()))
    }
}

/// The size of a packet's payload.
pub(crate) fn bytes(payload: &Bufs) -> u64 {
    payload.iter().map(|buf| buf.len() as u64).sum()
}

fn durable(offset: u64, block: &[u8]) -> Request {
    Request::write(offset, Bufs::from_iter([Buf::copy_of(block)]), true)
}
