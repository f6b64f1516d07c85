//! A resource as the engine has it, and what its machine wants done.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use base::Mono;
use block::{Buf, Bufs, IoError, Op, Request, Tether};
use reactor::{Port, ServedDevice, SystemEntropy};
use replicator_cluster::Guard;
use replicator_conf::options::{DiskOptions, ResourceOptions};
use replicator_ondisk::{Io, IoId, IoKind, Layout, Superblock};
use replicator_peer::state::NOTHING;
use replicator_peer::{Cx, DiskToken, Output, Resource as Machine};
use replicator_snapshot::Keeper;
use replicator_wire::State;

use crate::api::{Done, PeerWas};
use crate::backing::Backing;
use crate::calls::{Refused, Reply};
use crate::connection::Connection;
use crate::door::Door;
use crate::engine::Engine;
use crate::given_up::Making;
use crate::pace::Pace;
use crate::resize;
use crate::shortcut::Shortcut;
use crate::suspensions::Suspensions;
use crate::view::peer_was;
use crate::wishes::Awaited;

/// What a volume's disk is reached by.
pub(crate) struct Disk {
    pub path: String,
    data: Rc<Tether>,
    /// The layer before the data, which `data` goes through.
    pub keeper: Keeper,
    metadata: Rc<Tether>,
    layout: Layout,
    /// What it had when it was opened.
    pub bytes: u64,
    /// How much of it is for data.
    pub data_sectors: u64,
    pub block_bytes: u32,
    /// Somebody was told of an error of it.
    has_erred: bool,
}

impl Disk {
    /// Everything that it still has fails.
    pub fn let_go(&self) {
        self.data.cut();
        self.metadata.cut();
    }
}

/// See the module.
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
    /// Whatever the handler can do, this node is to be primary.
    pub forces: bool,
    /// Its place among the devices that users have.
    pub place: u32,
    pub done: Done,
    pub write_ordering: &'static str,
    pub peer_was: PeerWas,
    /// A resync that runs.
    pub pace: Option<Pace>,
    pub making: Making,
    /// For whom requests wait.
    pub suspensions: Suspensions,
    /// The state that listeners know.
    pub told: State,
}

impl Volume {
    /// One without a disk.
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
    /// Its users may have the door for longer.
    fn drop(&mut self) {
        self.shortcut.set_disk(None);
    }
}

/// See the module.
pub(crate) struct Resource {
    pub name: String,
    pub machine: Machine,
    pub volumes: BTreeMap<u16, Volume>,
    pub connection: Option<Connection>,
    pub waiters: Vec<(Awaited, SyncSender<Reply>)>,
    pub options: ResourceOptions,
    /// The fence-peer handler has worked, and the peer was not let in again since.
    pub has_fenced: bool,
    /// When it was made, or had its peer last: what a handler says of an earlier time does not count.
    pub since: Mono,
    pub guard: Guard,
}

/// What a request to a disk is for.
pub(crate) enum Purpose {
    Data { resource: u32, volume: u16, token: DiskToken },
    Metadata { resource: u32, volume: u16, id: IoId },
    Superblock { resource: u32, volume: u16, number: u64 },
}

impl Engine {
    /// Calls a resource's machine, and does what it wants.
    pub fn machine(&mut self, key: u32, call: impl FnOnce(&mut Machine, &mut Cx<'_>)) {
        let pool = self.ring.pool().clone();
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let mut cx = Cx { now: self.now, entropy: &mut SystemEntropy, pool: &pool };
        call(&mut resource.machine, &mut cx);
        // Before anything that follows from it is done.
        for volume in resource.volumes.values() {
            volume.shortcut.allow(resource.machine.plainly_readable_bytes(volume.number));
        }
        self.called.push(key);
    }

    /// Does what a machine wants, until it wants nothing.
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
                if let Some(Volume { done, shortcut, .. }) = self.volume(key, volume) {
                    shortcut.begins(&request);
                    match request.op {
                        Op::Read => done.read_bytes += request.len,
                        Op::Write { .. } => done.written_bytes += request.len,
                        _ => {}
                    }
                }
                let io = self.ios.insert(Purpose::Data { resource: key, volume, token }) as u64;
                self.ask_disk(key, volume, io, request, |disk| &disk.data);
            }
            Output::Metadata { volume, io } => {
                self.count_metadata(key, volume, &io);
                let request = match io.kind {
                    IoKind::Read(len) => {
                        Request::read(io.offset, Bufs::from_iter([self.ring.pool().get(len as usize)]))
                    }
                    IoKind::Write(block) => durable(io.offset, &block[..]),
                };
                let io = self.ios.insert(Purpose::Metadata { resource: key, volume, id: io.id }) as u64;
                self.ask_disk(key, volume, io, request, |disk| &disk.metadata);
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
        let Some(layout) = self.volume(key, volume).and_then(|v| v.disk.as_ref()).map(|d| d.layout) else {
            return;
        };
        let request = durable(layout.superblock, &superblock.encode(&layout));
        let io = self.ios.insert(Purpose::Superblock { resource: key, volume, number }) as u64;
        self.ask_disk(key, volume, io, request, |disk| &disk.metadata);
    }

    fn ask_disk(
        &mut self,
        key: u32,
        volume: u16,
        io: u64,
        mut request: Request,
        which: impl FnOnce(&Disk) -> &Rc<Tether>,
    ) {
        request.push_frame(self.answers.clone(), io);
        let channel =
            self.volume(key, volume).and_then(|v| v.disk.as_ref()).map(|disk| Rc::clone(which(disk)));
        match channel {
            Some(channel) => self.bulk.submit(channel, request),
            None => self.ring.completions().push(request, Err(block::IoErrorKind::Gone.into())),
        }
    }

    /// The first error of a disk is told with its place: what follows from it says no more than that there was one.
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

    /// Hands on what disks have done. Whether there was anything.
    pub fn take_answers(&mut self) -> bool {
        let done = self.answers.take();
        let any = !done.is_empty();
        for (io, request) in done {
            match self.ios.try_remove(io as usize) {
                Some(Purpose::Data { resource, volume, token }) => {
                    if let Err(error) = &request.result {
                        self.disk_erred(resource, volume, &request, error);
                    }
                    let place = Request::new(request.op, request.offset, request.len);
                    self.machine(resource, |m, cx| m.disk_done(cx, volume, token, request));
                    // Only now: after an error the disk is not to be read.
                    self.volume(resource, volume).inspect(|volume| volume.shortcut.ends(&place));
                }
                Some(Purpose::Superblock { resource, volume, number }) => {
                    let ok = request.result.is_ok();
                    self.machine(resource, |m, cx| m.superblock_saved(cx, volume, number, ok));
                }
                Some(Purpose::Metadata { resource, volume, id }) => {
                    let bytes = request.bufs.first().map_or(&[][..], |buf| buf);
                    let bytes = request.result.is_ok().then_some(bytes);
                    self.machine(resource, |m, cx| m.metadata_done(cx, volume, id, bytes));
                }
                None => {}
            }
        }
        any
    }

    /// Gives a volume its disk.
    pub fn attach(&mut self, key: u32, volume: u16, path: String, backing: &Backing) -> Result<(), Refused> {
        let context = self.ring.channel_context();
        let open = |device: &Arc<dyn block::BlockDevice>| {
            device.open(&context).map_err(|e| Refused::new(104, format!("{path}: {e}")))
        };
        let (data, metadata) = (open(&backing.disk)?, open(&backing.metadata)?);
        let keeper = Keeper::new(data, &context);
        let (layout, geometry) = (backing.attachment.layout, backing.disk.geometry());
        let (shelf, me) = (self.shelf.clone(), self.me.clone());
        let device = self.resources.get_mut(key as usize).and_then(|r| r.machine.geometry(volume));
        let device = device.map_or(0, |geometry| geometry.size_bytes / 512);
        let Some(entry) = self.volume(key, volume) else { return Err(Refused::minor()) };
        if entry.disk.is_some() {
            return Err(Refused::new(124, "Device is attached to a disk (use detach first)".into()));
        }
        let (data_sectors, wanted) = (backing.attachment.data_sectors, entry.options.size_sectors);
        if wanted > data_sectors {
            let words = format!("{path}: it has room for {data_sectors} sectors, and size says {wanted}");
            return Err(Refused::new(111, words));
        }
        resize::holds_all(device, &backing.attachment)
            .map_err(|why| Refused::new(111, format!("{path}: {why}")))?;
        let disk = Disk {
            data: Tether::new(Rc::new(keeper.clone()), context.completions.clone()),
            keeper,
            metadata: Tether::new(metadata, context.completions.clone()),
            layout,
            bytes: geometry.size_bytes,
            data_sectors,
            block_bytes: geometry.logical_block_bytes,
            has_erred: false,
            path,
        };
        if let Some(shelf) = shelf {
            disk.go_on_keeping(entry.minor, backing.attachment.superblock.snapshot_uuid, &shelf, me)?;
        }
        entry.disk = Some(disk);
        entry.shortcut.set_disk(Some(Arc::clone(&backing.disk)));
        entry.peer_was = peer_was(&backing.attachment.superblock);
        let mut result = Ok(());
        self.machine(key, |m, cx| result = m.attach(cx, volume, backing.attachment));
        result.map_err(|e| Refused::new(122, e.to_string()))
    }
}

/// Bytes of a packet's data.
pub(crate) fn bytes(payload: &Bufs) -> u64 {
    payload.iter().map(|buf| buf.len() as u64).sum()
}

fn durable(offset: u64, block: &[u8]) -> Request {
    Request::write(offset, Bufs::from_iter([Buf::copy_of(block)]), true)
}
