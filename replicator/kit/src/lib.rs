//! A simulated node for tests: a resource with one volume, its disk, and the glue code that replaces the engine.
#![allow(clippy::unwrap_used)]

mod checksummed;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use base::Mono;
use base::random::SeededRandom;
use block::BlockDevice;
use block::{Buf, Bufs, Channel, ChannelContext, CompletionHandler, Op, Pool, Request};
pub use checksummed::SimChecksums;
use checksums::Access;
use replicator_core::peer::{
    CallContext, DiskAttachment, DiskToken, EngineAction, ReplicatedResource, VolumeConfig, VolumeEvent,
};
use replicator_formats::ondisk::activity_log::replay;
use replicator_formats::ondisk::change::{self, MetadataStep};
use replicator_formats::ondisk::{
    BLOCK_BYTES, LogStripes, MetadataIoId, MetadataIoKind, MetadataLayout, MetadataLocation, Superblock,
    SuperblockFlags,
};
use world::FaultDevice;
use world::disk::InFlightPolicy;

/// Deliberate faults of the disk or the glue code.
pub trait InjectedFaults {
    /// Whether the disk acknowledges this request without executing it. `is_data` is false for a metadata request.
    fn skips(
        &self,
        resource: &ReplicatedResource,
        layout: &MetadataLayout,
        request: &Request,
        is_data: bool,
    ) -> bool;
    /// Alters a superblock before it is written.
    fn distort(&self, superblock: &mut Superblock);
    /// Whether failed disk requests are reported as successful.
    fn hides_errors(&self) -> bool;
}

/// The purpose of a disk request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskIoPurpose {
    Data(DiskToken),
    Metadata(MetadataIoId),
    Superblock(u64),
    Scrub,
}

/// Collects completed requests.
#[derive(Default)]
pub struct CompletionCollector {
    done: RefCell<Vec<(u64, Request)>>,
}

impl CompletionCollector {
    /// The requests completed since the last call.
    pub fn take(&self) -> Vec<(u64, Request)> {
        self.done.take()
    }
}

impl CompletionHandler for CompletionCollector {
    fn complete(&self, token: u64, request: Request) {
        self.done.borrow_mut().push((token, request));
    }
}

impl Drop for CompletionCollector {
    fn drop(&mut self) {
        for (_, request) in self.take() {
            request.abandon();
        }
    }
}

/// A simulated replica node.
pub struct SimReplica<L> {
    /// The replication state machine.
    pub resource: ReplicatedResource,
    /// The backing disk, with internal metadata.
    pub disk: FaultDevice,
    /// The disk's checksums, if it has any.
    pub checksums: Option<SimChecksums>,
    /// The blocks that were corrupted, by offset: the value that each should have, and its wrong contents.
    pub corrupted: BTreeMap<u64, (u64, Vec<u8>)>,
    /// Where the attached disk has its metadata.
    layout: MetadataLayout,
    context: ChannelContext,
    channel: Rc<dyn Channel>,
    collector: Rc<CompletionCollector>,
    purposes: Vec<DiskIoPurpose>,
    /// The node's source of randomness.
    pub random: SeededRandom,
    pool: Pool,
    /// The deliberate faults, if any.
    pub faults: Option<L>,
}

/// The layout of metadata at the end of a disk.
pub fn layout(disk: &FaultDevice) -> MetadataLayout {
    MetadataLayout::new(MetadataLocation::Internal, disk.geometry().size_bytes, LogStripes::default())
        .unwrap()
}

/// The durable superblock that is nearest to the end of a disk, which may have grown since.
fn find_superblock(disk: &FaultDevice) -> (Superblock, MetadataLayout) {
    let mut block = [0; BLOCK_BYTES as usize];
    let mut ends = (1..=disk.geometry().size_bytes / BLOCK_BYTES).rev().map(|blocks| blocks * BLOCK_BYTES);

    ends.find_map(|end| {
        disk.medium(end - BLOCK_BYTES, &mut block);
        Superblock::decode(&block, MetadataLocation::Internal, end).ok()
    })
    .unwrap()
}

/// Executes a request synchronously on an otherwise idle disk.
fn run(disk: &FaultDevice, mut request: Request) -> Request {
    let context = ChannelContext::in_memory_only();
    let channel = disk.open(&context).unwrap();
    let collector = Rc::new(CompletionCollector::default());
    request.push_frame(collector.clone(), 0);
    channel.submit(request);
    disk.release_all();
    context.completions.run();

    let (_, request) = collector.take().pop().unwrap();
    assert_eq!(request.result, Ok(()));
    request
}

/// Writes to a disk durably.
pub fn overwrite(disk: &FaultDevice, offset: u64, bytes: &[u8]) {
    run(disk, Request::write(offset, Bufs::from_iter([Buf::copy_of(bytes)]), true));
}

/// Executes the steps of a metadata change.
fn execute_steps(disk: &FaultDevice, steps: Vec<MetadataStep>) {
    let run = |request| run(disk, request);
    let write = |offset, bytes: &[u8]| {
        run(Request::write(offset, Bufs::from_iter([Buf::copy_of(bytes)]), false));
    };

    for step in steps {
        match step {
            MetadataStep::Write { offset, block } => write(offset, &block[..]),
            MetadataStep::Zero { offset, len } => write(offset, &vec![0; len as usize]),
            MetadataStep::Flush => drop(run(Request::flush())),
            MetadataStep::Fill { offset, len } => {
                let start = offset / 512 * 512;
                let end = (offset + len).next_multiple_of(512);
                let read = run(Request::read(start, Bufs::from_iter([Buf::zeroed((end - start) as usize)])));
                let mut bytes = read.bufs[0].to_vec();

                bytes[(offset - start) as usize..(offset + len - start) as usize].fill(0xff);
                write(start, &bytes);
            }
            MetadataStep::Copy { from, to, len } => {
                let read = run(Request::read(from, Bufs::from_iter([Buf::zeroed(len as usize)])));
                write(to, &read.bufs[0]);
            }
        }
    }
}

/// Creates new metadata.
pub fn create(disk: &FaultDevice) {
    let layout = layout(disk);
    execute_steps(disk, change::create(&Superblock::default(), &layout, layout.data_sectors_max()));
}

/// Reads the superblock of a detached disk. First applies the activity log after a crash, and moves the metadata after a growth.
fn recover(disk: &FaultDevice) -> Superblock {
    let (found, layout) = find_superblock(disk);
    let mut log = vec![0; layout.log_bytes() as usize];
    disk.medium(layout.log, &mut log);

    let recovery = change::recover(&found, &layout, &replay(log.chunks(BLOCK_BYTES as usize))).unwrap();
    execute_steps(disk, recovery.steps);

    let (_, steps) = change::relocate(&find_superblock(disk).0, &layout, disk.geometry().size_bytes).unwrap();
    execute_steps(disk, steps);
    find_superblock(disk).0
}

impl<L: InjectedFaults> SimReplica<L> {
    /// Starts a node on a disk that has metadata.
    pub fn start(disk: FaultDevice, config: VolumeConfig, seed: u64, now: Mono) -> SimReplica<L> {
        SimReplica::start_with_store(disk, None, config, seed, now)
    }

    /// The same, with checksums if there is a store for them.
    pub fn start_with_store(
        disk: FaultDevice,
        store: Option<FaultDevice>,
        config: VolumeConfig,
        seed: u64,
        now: Mono,
    ) -> SimReplica<L> {
        let context = ChannelContext::in_memory_only();
        let channel = disk.open(&context).unwrap();
        let mut node = SimReplica {
            resource: ReplicatedResource::new(),
            context,
            channel,
            collector: Rc::default(),
            purposes: Vec::new(),
            random: SeededRandom::new(seed),
            pool: Pool::default(),
            faults: None,
            layout: layout(&disk),
            checksums: store.map(|store| SimChecksums::load(&disk, store)),
            corrupted: BTreeMap::new(),
            disk,
        };

        node.resource.add(config);
        node.attach(now);
        node
    }

    /// Attaches the node's disk.
    pub fn attach(&mut self, now: Mono) {
        let superblock =
            Superblock { checksum_stamp: self.checksums.is_some().into(), ..recover(&self.disk) };
        self.layout = layout(&self.disk);
        let attachment = DiskAttachment {
            layout: layout(&self.disk),
            superblock,
            data_sectors: layout(&self.disk).data_sectors_max(),
            geometry: self.disk.geometry(),
            volatile_cache: self.disk.features().volatile_cache,
            discards: true,
        };

        self.call(now, |resource, cx| resource.attach(cx, 0, attachment)).unwrap();
    }

    /// Calls the resource's state machine, and checks its invariants.
    pub fn call<T>(
        &mut self,
        now: Mono,
        call: impl FnOnce(&mut ReplicatedResource, &mut CallContext<'_>) -> T,
    ) -> T {
        let result =
            call(&mut self.resource, &mut CallContext { now, entropy: &mut self.random, pool: &self.pool });

        assert_eq!(self.resource.check_invariants(), Ok(()));
        if let Some(checksums) = &self.checksums {
            assert_eq!(checksums.device.check_invariants(), Ok(()));
        }
        result
    }

    /// Submits the resource's disk requests, and returns all other outputs.
    pub fn drain(&mut self) -> Vec<EngineAction> {
        let mut others = Vec::new();
        while let Some(output) = self.resource.poll_output() {
            match output {
                EngineAction::Disk { token, request, .. } => self.submit(DiskIoPurpose::Data(token), request),
                EngineAction::CheckedDisk { token, access, request, .. } => {
                    self.submit_as(DiskIoPurpose::Data(token), access, request);
                }
                EngineAction::Metadata { io, .. } => {
                    let request = match io.kind {
                        MetadataIoKind::Read(len) => {
                            Request::read(io.offset, Bufs::from_iter([Buf::zeroed(len as usize)]))
                        }
                        MetadataIoKind::Write(block) => {
                            Request::write(io.offset, Bufs::from_iter([Buf::copy_of(&block[..])]), true)
                        }
                    };
                    self.submit(DiskIoPurpose::Metadata(io.id), request);
                }
                EngineAction::Superblock { number, mut superblock, .. } => {
                    let layout = self.layout;
                    for faults in self.faults.iter() {
                        faults.distort(&mut superblock);
                    }

                    let block = Buf::copy_of(&superblock.encode(&layout));
                    let request = Request::write(layout.superblock, Bufs::from_iter([block]), true);
                    self.submit(DiskIoPurpose::Superblock(number), request);
                }
                EngineAction::Event { event: VolumeEvent::DiskGrew { layout, .. }, .. } => {
                    self.layout = layout;
                    others.push(output);
                }
                other => others.push(other),
            }
        }

        others
    }

    fn submit(&mut self, purpose: DiskIoPurpose, request: Request) {
        self.submit_as(purpose, Access::Normal, request);
    }

    fn submit_as(&mut self, purpose: DiskIoPurpose, access: Access, mut request: Request) {
        let end = self.data_bytes();
        let is_data = matches!(purpose, DiskIoPurpose::Data(_));
        assert!(!is_data || request.offset + request.len <= end, "Bounds: {request:?} of {end}");

        request.push_frame(self.collector.clone(), self.purposes.len() as u64);
        self.purposes.push(purpose);

        let layout = self.layout;
        if self.faults.as_ref().is_some_and(|faults| faults.skips(&self.resource, &layout, &request, is_data))
        {
            return request.complete(Ok(()));
        }

        self.checksums
            .as_mut()
            .map_or(&self.channel, |checksums| checksums.channel(access, &self.context))
            .submit(request);
    }

    /// The size of the disk.
    pub fn disk_bytes(&self) -> u64 {
        self.disk.geometry().size_bytes
    }

    /// The size of the disk's data area.
    pub fn data_bytes(&self) -> u64 {
        self.layout.data_sectors_max() * 512
    }

    /// Enlarges a detached disk and moves its metadata to the new end.
    pub fn grow(&self, bytes: u64) {
        self.disk.resize(bytes);
        recover(&self.disk);
    }

    /// Applies the activity log of a detached disk.
    pub fn recover(&self) {
        recover(&self.disk);
    }

    /// The first eight bytes that a read at `offset` would return now.
    pub fn peek(&self, offset: u64) -> u64 {
        if let Some((value, bytes)) = self.corrupted.get(&offset)
            && self.read(offset, BLOCK_BYTES) == *bytes
        {
            return *value;
        }

        let mut bytes = [0; 8];
        self.disk.visible(offset, &mut bytes);
        u64::from_le_bytes(bytes)
    }

    /// The next deadline of the disk or the state machine.
    pub fn next_deadline(&self) -> Option<Mono> {
        let store = self.checksums.as_ref().and_then(|checksums| checksums.store.next_due());
        self.disk.next_due().into_iter().chain(store).chain(self.resource.next_deadline()).min()
    }

    /// Delivers the disk's completions up to `now`. Returns whether there were any.
    pub fn process_completions(&mut self, now: Mono) -> bool {
        self.disk.advance(now);
        for checksums in self.checksums.iter() {
            _ = checksums.store.advance(now);
        }

        if self.resource.next_deadline().is_some_and(|due| due <= now) {
            self.call(now, |r, cx| r.tick(cx));
        }

        self.context.notifications.dispatch();
        let has_run = self.context.completions.run() > 0;
        let done = self.collector.take();
        let any = has_run || !done.is_empty();

        for (token, mut request) in done {
            if self.faults.as_ref().is_some_and(InjectedFaults::hides_errors) {
                request.result = Ok(());
            }
            match self.purposes[token as usize] {
                DiskIoPurpose::Data(token) => self.call(now, |r, cx| r.disk_done(cx, 0, token, request)),
                DiskIoPurpose::Scrub => self.scrub_done(now, &request),
                DiskIoPurpose::Superblock(number) => {
                    let ok = request.result.is_ok();
                    self.call(now, |r, cx| r.superblock_saved(cx, 0, number, ok));
                }
                DiskIoPurpose::Metadata(id) => {
                    let bytes = match request.op {
                        Op::Read => request.bufs[0].to_vec(),
                        _ => Vec::new(),
                    };

                    let bytes = request.result.is_ok().then_some(&bytes[..]);
                    self.call(now, |r, cx| r.metadata_done(cx, 0, id, bytes));
                }
            }
        }

        any
    }

    /// Simulates a power failure, in which the disk may lose unflushed writes.
    pub fn crash(&mut self) {
        self.disk.crash(InFlightPolicy::Drop);
        for checksums in self.checksums.iter() {
            _ = checksums.store.crash(InFlightPolicy::Drop);
        }

        self.context.completions.abandon();
        self.resource = ReplicatedResource::new();

        for (_, request) in self.collector.take() {
            request.abandon();
        }
    }

    /// The disk's currently visible contents.
    pub fn read(&self, offset: u64, len: u64) -> Vec<u8> {
        let mut bytes = vec![0; len as usize];
        self.disk.visible(offset, &mut bytes);
        bytes
    }

    /// Writes to the disk directly, bypassing the replicator.
    pub fn overwrite(&self, offset: u64, bytes: &[u8]) {
        overwrite(&self.disk, offset, bytes);
    }

    /// A buffer that contains `bytes`.
    pub fn buffer(&self, bytes: &[u8]) -> Buf {
        Buf::copy_of(bytes)
    }
}

/// Returns a predicate for whether a detached disk's metadata marks a block as out of sync.
pub fn out_of_sync_predicate(disk: &FaultDevice) -> impl Fn(u64) -> bool + use<> {
    let (superblock, layout) = find_superblock(disk);
    let mut bits = vec![0; layout.bitmap_bytes as usize];
    disk.medium(layout.bitmap, &mut bits);

    let all = superblock.flags.has(SuperblockFlags::FULL_SYNC);
    move |block| all || bits[block as usize / 8] & (1 << (block % 8)) != 0
}
