//! The server around a pool: disks that stop at any request, blocking I/O and a target.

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
use pool_catalog::{Catalog, Handover, PoolResult};
use pool_store::{DiskIo, DiskSet, ExportedVolume, Frontend, MemberDisk, PinnedDisk};
use world::disk::{CrashPolicy, InFlightPolicy, TearGranularity, Timing};
use world::{FaultConfig, FaultDevice};

pub(super) const BLOCK_BYTES: usize = 4096;
/// A request that takes more turns of the event loop is stuck.
const TURNS_MAX: usize = 10_000;

/// What all disks of the server share.
#[derive(Debug, Default)]
struct Power {
    /// The number of requests until the server stops.
    budget: AtomicI64,
    boots: AtomicU64,
}

#[derive(Debug)]
pub(super) struct Disk {
    pub medium: FaultDevice,
    power: Arc<Power>,
    /// The offset of the last read of more than a block, such as a shared chunk, or 0.
    pub last_long_read: Arc<AtomicU64>,
}

struct DiskChannel {
    medium: Rc<dyn Channel>,
    power: Arc<Power>,
    last_long_read: Arc<AtomicU64>,
    completions: CompletionQueue,
}

impl Channel for DiskChannel {
    fn submit(&self, request: Request) {
        if self.power.budget.fetch_sub(1, Ordering::Relaxed) <= 0 {
            return self.completions.push(request, Err(IoErrorKind::Fenced.into()));
        }

        if request.op == Op::Read && request.len > BLOCK_BYTES as u64 {
            self.last_long_read.store(request.offset, Ordering::Relaxed);
        }
        self.medium.submit(request);
    }
}

impl BlockDevice for Disk {
    fn geometry(&self) -> Geometry {
        self.medium.geometry()
    }

    fn features(&self) -> Features {
        self.medium.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        Ok(Rc::new(DiskChannel {
            medium: self.medium.open(context)?,
            power: Arc::clone(&self.power),
            last_long_read: Arc::clone(&self.last_long_read),
            completions: context.completions.clone(),
        }))
    }

    fn fence_count(&self) -> u64 {
        self.power.boots.load(Ordering::Relaxed)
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
        self.0.replace(Some(request));
    }
}

/// Blocking I/O on a disk or a volume.
pub(super) struct Handle {
    channel: Rc<dyn Channel>,
    context: Rc<ChannelContext>,
}

impl Handle {
    fn run(&self, mut request: Request) -> Result<Request, IoError> {
        let completion = Rc::<Completion>::default();
        request.push_frame(Rc::clone(&completion) as _, 0);
        self.channel.submit(request);

        for _ in 0..TURNS_MAX {
            self.pause();
            if let Some(done) = completion.0.take() {
                return done.result.map(|()| done);
            }
        }
        panic!("a request never completed");
    }
}

impl DiskIo for Handle {
    fn read(&self, offset: u64, len: usize) -> Result<Buf, IoError> {
        Ok(self.run(Request::read(offset, Bufs::from_iter([Buf::zeroed(len)])))?.bufs.remove(0))
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), IoError> {
        self.run(Request::write(offset, Bufs::from_iter([Buf::copy_of(bytes)]), false)).map(drop)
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
        Ok(Box::new(Handle { channel: device.open(&self.context)?, context: Rc::clone(&self.context) }))
    }

    fn pause(&self) {
        self.context.completions.run();
        self.context.notifications.dispatch();
    }
}

pub(super) struct Target {
    pub random: SeededRandom,
    pub volumes: BTreeMap<String, Arc<ExportedVolume>>,
    /// Keeps a new pool at format 2.
    pub has_old_node: bool,
}

/// The key of the pools that are encrypted.
pub fn node_key() -> pool_store::layout::NodeKey {
    let key = pool_crypto::Key::generate(&mut base::random::SeededRandom::new(0));

    pool_store::layout::NodeKey { key, credential: None }
}

impl Frontend for Target {
    fn now(&self) -> u64 {
        1_800_000_000
    }

    fn clock(&self) -> fn() -> base::Mono {
        || base::Mono::ZERO
    }

    fn entropy(&mut self) -> &mut dyn Entropy {
        &mut self.random
    }

    fn unlock(&self, slots: &pool_crypto::KeySlots) -> PoolResult<pool_crypto::DataKey> {
        slots.open(&node_key().key).ok_or_else(|| pool_catalog::ErrorKind::Storage.error("the key is wrong"))
    }

    fn import_source(&mut self, _: &pool_catalog::imports::Import) -> PoolResult<Arc<dyn BlockDevice>> {
        Err(pool_catalog::ErrorKind::Refused.error("the simulation has no imports"))
    }

    fn export(
        &mut self,
        _: &Catalog,
        volumes: &BTreeMap<String, Arc<ExportedVolume>>,
        _: &[String],
    ) -> PoolResult {
        self.volumes.clone_from(volumes);
        Ok(())
    }

    fn take_over(&mut self, _: &str, _: &Handover) -> PoolResult {
        unreachable!("the simulation never exports its pool")
    }

    fn sessions(&self) -> PoolResult<BTreeSet<String>> {
        Ok(BTreeSet::new())
    }

    fn device_holders(&self) -> PoolResult<BTreeSet<String>> {
        Ok(BTreeSet::new())
    }

    fn all_nodes_are_upgraded(&self) -> bool {
        !self.has_old_node
    }

    fn expects_reconnects(&self) -> bool {
        false
    }

    fn target(&self) -> PoolResult<(String, Vec<String>)> {
        Ok(Default::default())
    }
}

/// A disk's place in [`Machine::disks`].
pub(super) type DiskId = usize;

pub(super) struct Machine {
    /// Every disk that the operator has ever had.
    pub disks: Vec<Arc<Disk>>,
    pub target: Target,
    power: Arc<Power>,
    context: Rc<ChannelContext>,
}

impl Machine {
    pub fn new(seed: u64) -> Machine {
        Machine {
            disks: Vec::new(),
            target: Target {
                random: SeededRandom::new(!seed),
                volumes: BTreeMap::new(),
                has_old_node: seed.is_multiple_of(3),
            },
            power: Arc::new(Power { budget: i64::MAX.into(), ..Power::default() }),
            context: Rc::new(ChannelContext::in_memory_only()),
        }
    }

    pub fn new_disk(&mut self, bytes: u64) -> DiskId {
        let medium = FaultDevice::new(FaultConfig {
            timing: Timing::Immediate,
            crash: CrashPolicy::Any(TearGranularity::Logical),
            ..FaultConfig::harsh(bytes, BLOCK_BYTES as u32, self.target.random.next_u64())
        });

        self.disks.push(Arc::new(Disk {
            medium,
            power: Arc::clone(&self.power),
            last_long_read: Arc::default(),
        }));
        self.disks.len() - 1
    }

    pub fn size(&self, disk: DiskId) -> u64 {
        self.disks[disk].geometry().size_bytes
    }

    fn handle(&self, device: &dyn BlockDevice) -> Handle {
        let channel = device.open(&self.context).expect("a simulated device opens");

        Handle { channel, context: Rc::clone(&self.context) }
    }

    /// The operator's access to a disk, which never stops.
    pub fn raw(&self, disk: DiskId) -> Handle {
        self.handle(&self.disks[disk].medium)
    }

    pub fn volume(&self, name: &str) -> Handle {
        self.handle(&*self.target.volumes[name].device)
    }

    pub fn member(&self, disk: DiskId) -> PoolResult<MemberDisk> {
        let device = PinnedDisk::new(Arc::clone(&self.disks[disk]) as _)?;

        Ok(MemberDisk { io: Rc::new(self.handle(&*device)), device })
    }

    pub fn disk_set(&self, disks: &[DiskId]) -> PoolResult<DiskSet> {
        DiskSet::new(disks.iter().map(|disk| self.member(*disk)).collect::<PoolResult<_>>()?)
    }

    pub fn stop_after(&self, requests: Option<u64>) {
        self.power.budget.store(requests.map_or(i64::MAX, |requests| requests as i64), Ordering::Relaxed);
    }

    pub fn has_stopped(&self) -> bool {
        self.power.budget.load(Ordering::Relaxed) < 0
    }

    /// Ends the daemon. Unless the power fails, the disks' caches survive.
    pub fn crash(&mut self, loses_power: bool) {
        for disk in self.disks.iter().filter(|_| loses_power) {
            disk.medium.crash(InFlightPolicy::Fail);
        }

        self.power.boots.fetch_add(1, Ordering::Relaxed);
        self.target.volumes.clear();
        self.stop_after(None);
    }
}
