//! A node with a simulated disk, which can fail at any request.

mod backups;
mod disks;
mod encryption;
mod full;
mod imports;
mod mirrors;
mod moves;
mod redundancy;
mod removal;
mod scenarios;
mod simulation;
mod space;
mod trash;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use base::Entropy;
use base::random::SeededRandom;
use block::{
    BlockDevice, Buf, Bufs, Channel, ChannelContext, CompletionHandler, CompletionQueue, Features, Geometry,
    IoError, IoErrorKind, Op, Request, ResizeWatcher,
};
use pool_catalog::api::{AccessEdit, Edit, NewSnapshot, NewVolume, SnapshotName};
use pool_catalog::{Catalog, ErrorKind, Handover, Host, PoolResult};
use pool_crypto::{DataKey, Key, KeySlots};
use world::disk::{CrashPolicy, InFlightPolicy, TearGranularity, Timing};
use world::{FaultConfig, FaultDevice};

use crate::layout::{self, DiskContents};
use crate::{DiskIo, DiskSet, ExportedVolume, Frontend, MemberDisk, OpenPool, PinnedDisk, Service};

const CHUNK: u64 = 64 << 10;

/// A disk that fails every request once its budget of requests is used up.
#[derive(Debug)]
struct FailingDisk {
    lower: FaultDevice,
    budget: Arc<AtomicI64>,
    fence_count: AtomicU64,
}

struct FailingChannel(Rc<dyn Channel>, Arc<AtomicI64>, CompletionQueue);

impl Channel for FailingChannel {
    fn submit(&self, request: Request) {
        if self.1.fetch_sub(1, Ordering::Relaxed) > 0 {
            self.0.submit(request);
        } else {
            self.2.push(request, Err(IoErrorKind::Fenced.into()));
        }
    }
}

impl BlockDevice for FailingDisk {
    fn geometry(&self) -> Geometry {
        self.lower.geometry()
    }
    fn features(&self) -> Features {
        self.lower.features()
    }
    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        Ok(Rc::new(FailingChannel(
            self.lower.open(context)?,
            Arc::clone(&self.budget),
            context.completions.clone(),
        )))
    }
    fn fence_count(&self) -> u64 {
        self.fence_count.load(Ordering::Relaxed)
    }
    fn watch_size(&self, _: Weak<dyn ResizeWatcher>) {}

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        Vec::new()
    }
}

#[derive(Default)]
struct Completion(RefCell<Option<Request>>);

impl CompletionHandler for Completion {
    fn complete(&self, _: u64, request: Request) {
        *self.0.borrow_mut() = Some(request);
    }
}

thread_local! {
    /// How often any handle has waited for its requests.
    static ROUND_TRIPS: std::cell::Cell<u32> = const { std::cell::Cell::new(0) };
}

/// A handle to the disk or to a volume.
struct Handle(Rc<dyn Channel>, Rc<ChannelContext>);

impl Handle {
    fn start(&self, mut request: Request) -> Rc<Completion> {
        let completion = Rc::<Completion>::default();
        request.push_frame(Rc::clone(&completion) as _, 0);
        self.0.submit(request);
        completion
    }

    fn wait(&self, completion: &Completion) -> Result<Request, IoError> {
        let done = (0..10_000).find_map(|_| {
            self.pause();
            completion.0.take()
        });

        let done = done.expect("a request never completed");
        done.result.map(|()| done)
    }

    fn run(&self, request: Request) -> Result<Request, IoError> {
        self.run_all([request]).remove(0)
    }

    fn run_all(&self, requests: impl IntoIterator<Item = Request>) -> Vec<Result<Request, IoError>> {
        ROUND_TRIPS.set(ROUND_TRIPS.get() + 1);
        let started = Vec::from_iter(requests.into_iter().map(|request| self.start(request)));

        started.iter().map(|completion| self.wait(completion)).collect()
    }
}

fn write_request(offset: u64, bytes: &[u8]) -> Request {
    Request::write(offset, Bufs::from_iter([Buf::copy_of(bytes)]), false)
}

impl DiskIo for Handle {
    fn read(&self, offset: u64, len: usize) -> Result<Buf, IoError> {
        Ok(self.run(Request::read(offset, Bufs::from_iter([Buf::zeroed(len)])))?.bufs.remove(0))
    }
    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), IoError> {
        self.run(write_request(offset, bytes)).map(drop)
    }
    fn read_all(&self, ranges: &[(u64, usize)]) -> Vec<Result<Buf, IoError>> {
        let read = |&(offset, len): &(u64, usize)| Request::read(offset, Bufs::from_iter([Buf::zeroed(len)]));

        self.run_all(ranges.iter().map(read)).into_iter().map(|done| Ok(done?.bufs.remove(0))).collect()
    }
    fn write_all(&self, writes: &[(u64, &[u8])]) -> Result<(), IoError> {
        let done = self.run_all(writes.iter().map(|(offset, bytes)| write_request(*offset, bytes)));

        done.into_iter().try_for_each(|done| done.map(drop))
    }
    fn flush(&self) -> Result<(), IoError> {
        self.run(Request::flush()).map(drop)
    }
    fn discard(&self, ranges: &[(u64, u64)]) -> Result<(), IoError> {
        ranges
            .iter()
            .try_for_each(|&(offset, len)| self.run(Request::new(Op::Discard, offset, len)).map(drop))
    }
    fn zero(&self, offset: u64, len: u64) -> Result<(), IoError> {
        self.run(Request::new(Op::WriteZeroes { unmap: true }, offset, len)).map(drop)
    }

    fn open(&self, device: Arc<dyn BlockDevice>) -> Result<Box<dyn DiskIo>, IoError> {
        Ok(Box::new(Handle(device.open(&self.1)?, Rc::clone(&self.1))))
    }

    fn pause(&self) {
        self.1.completions.run();
        self.1.notifications.dispatch();
    }
}

struct FakeTarget {
    now: u64,
    random: SeededRandom,
    volumes: BTreeMap<String, Arc<ExportedVolume>>,
    luns_max: usize,
    expects_reconnects: bool,
    /// The initiator that each of the next queries finds logged in, last first.
    logins: RefCell<Vec<Option<&'static str>>>,
    /// The same for the initiator that may have devices.
    holders: RefCell<Vec<Option<&'static str>>>,
    handovers: Vec<Handover>,
    /// With one, a new pool with labels is encrypted.
    key: Option<Key>,
    /// The source of a live import.
    source: Option<Arc<dyn BlockDevice>>,
}

impl Frontend for FakeTarget {
    fn now(&self) -> u64 {
        self.now
    }
    fn clock(&self) -> fn() -> base::Mono {
        || base::Mono::ZERO
    }
    fn entropy(&mut self) -> &mut dyn Entropy {
        &mut self.random
    }
    fn unlock(&self, slots: &KeySlots) -> PoolResult<DataKey> {
        self.key.as_ref().and_then(|key| slots.open(key)).ok_or_else(|| ErrorKind::Storage.error("locked"))
    }
    fn import_source(&mut self, _: &pool_catalog::imports::Import) -> PoolResult<Arc<dyn BlockDevice>> {
        Ok(self.source.clone().unwrap())
    }
    fn export(
        &mut self,
        _: &Catalog,
        volumes: &BTreeMap<String, Arc<ExportedVolume>>,
        changed: &[String],
    ) -> PoolResult {
        if volumes.len() > self.luns_max {
            return Err(ErrorKind::Refused.error("too many LUNs"));
        }

        self.volumes.retain(|name, _| !changed.contains(name));
        self.volumes
            .extend(changed.iter().filter_map(|name| Some((name.clone(), Arc::clone(volumes.get(name)?)))));
        Ok(())
    }
    fn take_over(&mut self, _: &str, handover: &Handover) -> PoolResult {
        self.handovers.push(handover.clone());
        Ok(())
    }
    fn sessions(&self) -> PoolResult<BTreeSet<String>> {
        Ok(self.logins.borrow_mut().pop().flatten().into_iter().map(str::to_owned).collect())
    }
    fn device_holders(&self) -> PoolResult<BTreeSet<String>> {
        Ok(self.holders.borrow_mut().pop().flatten().into_iter().map(str::to_owned).collect())
    }
    fn expects_reconnects(&self) -> bool {
        self.expects_reconnects
    }
    fn target(&self) -> PoolResult<(String, Vec<String>)> {
        Ok(Default::default())
    }
}

struct Node {
    disk: Arc<FailingDisk>,
    further_disks: Vec<Arc<FailingDisk>>,
    context: Rc<ChannelContext>,
    target: FakeTarget,
    has_label: bool,
}

impl Node {
    fn new(seed: u64, bytes: u64) -> Node {
        let sector = if seed % 4 == 1 { 512 } else { 4096 };
        let crash = CrashPolicy::Any(TearGranularity::Logical);
        let lower = FaultDevice::new(FaultConfig {
            timing: Timing::Immediate,
            crash,
            ..FaultConfig::harsh(bytes, sector, seed)
        });

        Node {
            disk: Arc::new(FailingDisk { lower, budget: Arc::new(i64::MAX.into()), fence_count: 0.into() }),
            further_disks: Vec::new(),
            context: Rc::new(ChannelContext::in_memory_only()),
            has_label: !seed.is_multiple_of(3),
            target: FakeTarget {
                now: 1_800_000_000,
                random: SeededRandom::new(!seed),
                volumes: BTreeMap::new(),
                luns_max: usize::MAX,
                expects_reconnects: false,
                logins: RefCell::default(),
                holders: RefCell::default(),
                handovers: Vec::new(),
                source: None,
                key: (seed % 5 == 4).then(|| Key::generate(&mut SeededRandom::new(0))),
            },
        }
    }

    fn handle(&self, device: &dyn BlockDevice) -> Handle {
        Handle(device.open(&self.context).unwrap(), Rc::clone(&self.context))
    }

    fn volume(&self, name: &str) -> Handle {
        self.handle(&*self.target.volumes[name].device)
    }

    /// Creates the pool unless it exists, and the hosts a and b.
    fn create(&mut self) -> PoolResult<OpenPool> {
        let io = self.handle(&*self.disk);
        match layout::probe(&io)? {
            DiskContents::Pool { .. } => {}
            DiskContents::Other => panic!("an interrupted format left the disk unrecognizable"),
            DiskContents::Empty | DiskContents::Claimed(_) => {
                let uuid = layout::claim(&io, &mut self.target.random)?;
                let key = self.target.key.clone().filter(|_| self.has_label);
                let key = key.map(|key| layout::NodeKey { key, credential: None });
                layout::format(
                    &io,
                    layout::NewPool {
                        name: "tank",
                        uuid: &uuid,
                        block_bytes: 4096,
                        is_clustered: false,
                        has_label: self.has_label,
                        disk_count: 1,
                        key: key.as_ref(),
                    },
                    self.disk.geometry().size_bytes,
                    1,
                    &mut self.target.random,
                )?;
            }
        }

        let mut pool = self.open()?;
        for name in ["a", "b"] {
            let host = Host { initiators: [format!("iqn.{name}")].into(), ..Host::default() };
            self.edit(&mut pool, &Edit::Access(AccessEdit::CreateHost(name.into(), host)))?;
        }
        Ok(pool)
    }

    fn disks(&self) -> impl Iterator<Item = &Arc<FailingDisk>> {
        std::iter::once(&self.disk).chain(&self.further_disks)
    }

    fn member(&self, disk: &Arc<FailingDisk>) -> MemberDisk {
        let device = PinnedDisk::new(Arc::clone(disk) as _).unwrap();
        MemberDisk { io: Rc::new(self.handle(&*device)), device }
    }

    fn disk_set(&self) -> DiskSet {
        DiskSet::new(self.disks().map(|disk| self.member(disk)).collect()).unwrap()
    }

    fn add_disk(&mut self, pool: &mut OpenPool) {
        let bytes = self.disk.geometry().size_bytes;
        let lower = FaultDevice::new(FaultConfig::reliable(bytes, 4096));
        let disk =
            Arc::new(FailingDisk { lower, budget: Arc::clone(&self.disk.budget), fence_count: 0.into() });

        let formatted = pool.format_member(&self.member(&disk), bytes, &mut self.target.random).unwrap();
        pool.add_member(self.member(&disk), formatted).unwrap();
        self.further_disks.push(disk);
    }

    fn open(&mut self) -> PoolResult<OpenPool> {
        // The daemon creates a new target each time.
        self.target.volumes.clear();
        OpenPool::open(self.disk_set(), Service::default(), &mut self.target)
    }

    fn edit(&mut self, pool: &mut OpenPool, edit: &Edit) -> PoolResult<bool> {
        pool.edit(edit, Some("test"), &mut self.target)
    }

    fn fail_after(&self, requests: u64) {
        self.disk.budget.store(requests.min(i64::MAX as u64) as i64, Ordering::Relaxed);
    }

    fn has_failed(&self) -> bool {
        self.disk.budget.load(Ordering::Relaxed) < 0
    }

    /// Ends the node's incarnation. In a failover, the disk's cache survives.
    fn crash(&self, loses_power: bool) {
        for disk in self.disks() {
            if loses_power {
                disk.lower.crash(InFlightPolicy::Fail);
            }
            disk.fence_count.fetch_add(1, Ordering::Relaxed);
        }
        self.fail_after(u64::MAX);
    }
}

fn new_volume(name: &str, size_bytes: u64) -> Edit {
    Edit::CreateVolume(NewVolume {
        name: name.into(),
        size_bytes: Some(size_bytes),
        hosts: vec!["a".into()],
        ..NewVolume::default()
    })
}

fn new_snapshot(volume: &str, name: &str) -> Edit {
    Edit::CreateSnapshot(NewSnapshot { name: name.into(), volumes: vec![volume.into()] })
}

fn snapshot_name(volume: &str, name: &str) -> SnapshotName {
    SnapshotName { volume: volume.into(), name: name.into() }
}

fn delete_volume(name: &str) -> Edit {
    Edit::delete_volume(name.into(), true, None, true)
}
