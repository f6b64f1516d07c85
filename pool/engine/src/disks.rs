//! Opens the disks of pools.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use block::{BlockDevice, Buf, Gate, GateState, GatedDevice, IoError, Op};
use linux::disks::{DataSearch, RawDisk, SEARCH_TIMEOUT};
use pool_api::operations::{INITIAL_FORMAT, PoolKind};
use pool_catalog::api::KeySource;
use pool_catalog::{ErrorKind, PoolResult};
use pool_store::layout::{self, DISK_BYTES_MIN, DiskContents, EMPTY_CHECK_BYTES, NewPool};
use pool_store::{DiskIo, MemberDisk, PinnedDisk};
use reactor::{BlockingDevice, FileDevice, FileError, FileOptions, SystemEntropy};

use crate::host::PoolHost;
use crate::timed_disk::{DiskMonitor, TimedDisk};

const POLL_INTERVAL: Duration = Duration::from_micros(200);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);
/// Allows for a replica's metadata, which is not part of its device.
const REPLICA_OVERHEAD_BYTES: u64 = 1 << 20;
/// The final state of a shared disk's gate.
pub(crate) const FENCED: GateState = GateState::Fenced { epoch: u32::MAX as u64 };

pub(crate) fn replica_minor(name: &str) -> PoolResult<u32> {
    let minor = name.strip_prefix("/dev/drbd").and_then(|minor| minor.parse().ok());
    minor.ok_or_else(|| {
        ErrorKind::Invalid.error(format!("invalid device {name}: expected a name such as /dev/drbd0"))
    })
}

/// Refuses the disk of a replica that is down.
pub(crate) fn check_unreplicated(host: &dyn PoolHost, path: &str) -> PoolResult {
    let replica_disks = replicator_api::guard::ReplicaDisks::load(host.root());
    let checked = match remote::is_name(path) || host.provides_device(path) {
        true => replica_disks.check_provided(|name| name == path),
        false => replica_disks.check(path),
    };

    checked.map_err(|error| ErrorKind::InUse.error(format!("{path}: {error}")))
}

fn open_with_any_sectors(path: &str, options: &FileOptions) -> Result<FileDevice, FileError> {
    let open = |block_bytes| FileDevice::open(Path::new(path), FileOptions { block_bytes, ..*options });

    match open(512) {
        Err(FileError::BlockSize { device_block_bytes, .. }) => open(device_block_bytes),
        result => result,
    }
}

/// The options of a new pool; see [`pool_api::operations::DiskRequest`].
#[derive(Clone, Copy)]
pub(crate) struct FormatOptions<'a> {
    pub format: Option<u32>,
    pub further_disks: u32,
    pub encryption: Option<&'a KeySource>,
}

/// A pool's disk, opened for the calling thread.
pub(crate) struct PoolDisk {
    pub device: Arc<dyn BlockDevice>,
    blocking: BlockingDevice,
    pub timer: Arc<DiskMonitor>,
    /// For a shared disk: ends the I/O of background threads.
    pub gate: Option<Arc<Gate>>,
    /// For a shared disk: the Ceph image, if it is one.
    pub remote: Option<Arc<remote::RemoteDisk>>,
    kind: PoolKind,
}

impl PoolDisk {
    /// Opens a block device or file exclusively.
    pub fn open_local(host: &dyn PoolHost, path: &str) -> PoolResult<Rc<PoolDisk>> {
        if host.provides_device(path) {
            return Err(ErrorKind::Refused.error(format!(
                "{path} is one of Plinth's own devices; a pool on one host needs a local disk or file"
            )));
        }
        PoolDisk::open_file(path, PoolKind::Local)
    }

    /// Opens the disk of a replica that was just taken down. Its scrubber keeps the disk until it has stored the checksums.
    pub fn open_former_replica(host: &dyn PoolHost, path: &str) -> PoolResult<Rc<PoolDisk>> {
        let started = Instant::now();
        loop {
            match PoolDisk::open_local(host, path) {
                Err(error) if error.kind == ErrorKind::Unavailable && started.elapsed() < RELEASE_TIMEOUT => {
                    std::thread::sleep(RELEASE_POLL_INTERVAL);
                }
                result => return result,
            }
        }
    }

    /// Opens a disk that other nodes use at other times, so nothing may be cached.
    pub fn open_shared(host: &dyn PoolHost, name: &str) -> PoolResult<Rc<PoolDisk>> {
        if remote::is_name(name) {
            remote::check_shared(name).map_err(|e| ErrorKind::Refused.error(e))?;
            let device = remote::open_for_pool(name).map_err(|e| ErrorKind::Unavailable.error(e))?;
            let disk = PoolDisk::pinned(name, Arc::clone(&device) as _, PoolKind::Shared)?;
            return Ok(Rc::new(PoolDisk { remote: Some(device), ..disk }));
        }
        if !host.provides_device(name) {
            return PoolDisk::open_file(name, PoolKind::Shared);
        }

        match host.device(name) {
            Some(device) if name.starts_with("/dev/disk/") => PoolDisk::new(name, device, PoolKind::Shared),
            _ => Err(ErrorKind::Refused.error(format!(
                "{name} is one of Plinth's own devices; name an iSCSI disk as `plinth devices` does"
            ))),
        }
    }

    /// Opens any disk for reading, without disturbing its user.
    pub fn inspect(path: &str) -> PoolResult<Rc<PoolDisk>> {
        let options = FileOptions {
            block_bytes: 4096,
            direct: true,
            read_only: true,
            exclusive: false,
            ..FileOptions::default()
        };
        let file =
            FileDevice::open(Path::new(path), options).map_err(|error| ErrorKind::Storage.error(error))?;

        // Only a writable disk can be pinned.
        PoolDisk::of_device(path, Arc::new(file), Arc::default(), PoolKind::Local).map(Rc::new)
    }

    /// Opens a disk for reading, unless it is in use.
    pub fn open_offline(path: &str) -> PoolResult<Rc<PoolDisk>> {
        if remote::is_image(path) {
            return PoolDisk::open_unused_image(path);
        }
        let started = Instant::now();

        // A pool that is offline opens its disks briefly whenever it tries to start.
        let file = loop {
            match open_with_any_sectors(path, &FileOptions { read_only: true, ..FileOptions::default() }) {
                Err(FileError::InUse { .. }) if started.elapsed() < RETRY_TIMEOUT => {
                    std::thread::sleep(RELEASE_POLL_INTERVAL);
                }
                Err(error @ FileError::InUse { .. }) => {
                    return Err(ErrorKind::InUse
                        .error(format!("{error}; stop the pool first, or use `plinth pool scrub`")));
                }
                result => break result.map_err(|error| ErrorKind::Storage.error(error))?,
            }
        };

        PoolDisk::of_device(path, Arc::new(file), Arc::default(), PoolKind::Local).map(Rc::new)
    }

    /// Opens a Ceph image or one of its snapshots for reading, without its lock.
    pub fn inspect_image(name: &str) -> PoolResult<Rc<PoolDisk>> {
        let device = remote::open_for_pool(name).map_err(|e| ErrorKind::Storage.error(e))?;
        let disk = PoolDisk::of_device(name, Arc::clone(&device) as _, Arc::default(), PoolKind::Shared)?;

        Ok(Rc::new(PoolDisk { remote: Some(device), ..disk }))
    }

    fn open_unused_image(name: &str) -> PoolResult<Rc<PoolDisk>> {
        let disk = PoolDisk::inspect_image(name)?;
        let image =
            disk.remote.as_ref().and_then(|disk| disk.image()).filter(|_| !disk.device.features().read_only);
        let clients = image.map(|image| image.other_clients()).transpose();

        // A holder that does not watch the image is dead.
        match clients.map_err(|e| ErrorKind::Storage.error(format!("{name}: {e}")))? {
            Some(clients) if clients.holder.is_some() && !clients.watchers.is_empty() => {
                Err(ErrorKind::InUse
                    .error(format!("{name} is in use; stop the pool first, or use `plinth pool scrub`")))
            }
            _ => Ok(disk),
        }
    }

    fn open_file(path: &str, kind: PoolKind) -> PoolResult<Rc<PoolDisk>> {
        let is_shared = kind == PoolKind::Shared;
        let options = FileOptions { direct: is_shared, sole_writer: !is_shared, ..FileOptions::default() };
        let options = options.matching_disk_cache(Path::new(path));

        let file = open_with_any_sectors(path, &options).map_err(|error| match error {
            // A daemon that was killed keeps its files open for a moment.
            FileError::InUse { .. } => ErrorKind::Unavailable.error(error),
            _ => ErrorKind::Storage.error(error),
        })?;
        if let Some(error) = file.write_loss() {
            return Err(ErrorKind::Storage.error(format!(
                "{path} has lost unflushed writes ({error}); repair it, unmount the volumes on their hosts, and restart plinthd"
            )));
        }

        PoolDisk::new(path, Arc::new(file), kind)
    }

    /// Claims a replicated device that is primary only on this node.
    pub fn open_replica(host: &dyn PoolHost, name: &str) -> PoolResult<Rc<PoolDisk>> {
        let minor = replica_minor(name)?;
        let device = host.replicas().replicator().and_then(|replicator| replicator.claim_device(minor));
        let device = device
            .ok_or_else(|| ErrorKind::Unavailable.error(format!("{name} is down or in use on this node")))?;
        if device.common().is_some_and(|shared| shared.is_concurrent) {
            return Err(ErrorKind::Refused
                .error(format!("{name} must be a replicated device that allows only one primary")));
        }

        PoolDisk::new(name, device, PoolKind::Replicated)
    }

    pub fn new(name: &str, device: Arc<dyn BlockDevice>, kind: PoolKind) -> PoolResult<Rc<PoolDisk>> {
        PoolDisk::pinned(name, device, kind).map(Rc::new)
    }

    fn pinned(name: &str, device: Arc<dyn BlockDevice>, kind: PoolKind) -> PoolResult<PoolDisk> {
        let timer = Arc::default();
        let device = if kind == PoolKind::Replicated {
            device
        } else {
            Arc::new(TimedDisk(device, Arc::clone(&timer)))
        };

        PoolDisk::of_device(name, PinnedDisk::new(device)?, timer, kind)
    }

    fn of_device(
        name: &str,
        device: Arc<dyn BlockDevice>,
        timer: Arc<DiskMonitor>,
        kind: PoolKind,
    ) -> PoolResult<PoolDisk> {
        let is_replica = kind == PoolKind::Replicated;
        let bytes = device.geometry().size_bytes;
        let overhead = if is_replica { REPLICA_OVERHEAD_BYTES } else { 0 };
        if bytes + overhead < DISK_BYTES_MIN {
            return Err(ErrorKind::Refused.error(format!(
                "{name} has {bytes} bytes, but a pool needs at least {} MiB",
                DISK_BYTES_MIN >> 20
            )));
        }

        // A volume's sectors may be smaller than the disk's.
        let device = reactor::SmallSectorDevice::wrap(device, Arc::default());
        let blocking = BlockingDevice::open(Arc::clone(&device))
            .map_err(|e| ErrorKind::Unavailable.error(format!("cannot open {name}: {e}")))?;
        Ok(PoolDisk { device, blocking, timer, gate: None, remote: None, kind })
    }

    pub fn member(self: &Rc<Self>) -> MemberDisk {
        MemberDisk { device: Arc::clone(&self.device), io: Rc::clone(self) as _ }
    }

    fn open_layer(&self, device: Arc<dyn BlockDevice>) -> std::io::Result<PoolDisk> {
        let blocking = BlockingDevice::open(Arc::clone(&device))?;
        let timer = Arc::clone(&self.timer);
        Ok(PoolDisk { device, blocking, timer, gate: None, remote: None, kind: self.kind })
    }

    /// Opens a device that wraps this disk.
    pub fn with_layer(&self, device: Arc<dyn BlockDevice>) -> PoolResult<Rc<PoolDisk>> {
        self.open_layer(device)
            .map(Rc::new)
            .map_err(|e| ErrorKind::Unavailable.error(format!("cannot open the disk: {e}")))
    }

    /// Opens this disk behind a gate.
    pub fn with_gate(&self, gate: &Arc<Gate>) -> PoolResult<Rc<PoolDisk>> {
        let disk = self
            .open_layer(Arc::new(GatedDevice::new(Arc::clone(&self.device), Arc::clone(gate))))
            .map_err(|e| ErrorKind::Unavailable.error(format!("cannot open the disk: {e}")))?;

        Ok(Rc::new(PoolDisk { gate: Some(Arc::clone(gate)), ..disk }))
    }

    /// Reserves a Ceph image for this client, and cuts off the previous one. Other disks have no lock.
    pub fn take_lock(&self) -> PoolResult {
        let Some(image) = self.remote.as_ref().and_then(|disk| disk.image()) else { return Ok(()) };

        image
            .take_lock()
            .map_err(|e| ErrorKind::Unavailable.error(format!("cannot take over the image: {e}")))
    }

    /// The part of the disk that the pool may use. The end of a local disk stays free for a replica's metadata.
    pub fn usable_bytes(&self) -> u64 {
        let bytes = self.device.geometry().size_bytes;

        if self.kind == PoolKind::Replicated { bytes >> 20 << 20 } else { crate::claims::usable_bytes(bytes) }
    }

    /// The end of the disk, where DRBD, md and GPT keep their metadata.
    pub fn tail(&self) -> std::ops::Range<u64> {
        let end = self.device.geometry().size_bytes;
        end - EMPTY_CHECK_BYTES..end
    }

    /// Erases a replica's metadata behind the pool.
    pub fn erase_behind_pool(&self) -> PoolResult {
        let tail = self.tail();
        let (pool_end, _) = layout::describe(self)?;

        layout::erase(self, tail.start.max(pool_end)..tail.end)
    }

    pub fn raw(&self) -> PoolResult<RawDisk> {
        RawDisk::of(Arc::clone(&self.device))
            .map_err(|e| ErrorKind::Unavailable.error(format!("cannot open the disk: {e}")))
    }

    /// Whether a search finds no data. The disks of a replica were searched before they joined it, and may keep data that was discarded.
    pub fn is_blank(&self) -> PoolResult<bool> {
        let is_blank = match self.kind {
            PoolKind::Replicated => self
                .read(self.tail().start, EMPTY_CHECK_BYTES as usize)
                .map(|tail| base::bytes::is_zero(&tail)),
            _ => self.raw()?.find_data(SEARCH_TIMEOUT).map(|search| !matches!(search, DataSearch::Found(_))),
        };

        is_blank.map_err(|e| ErrorKind::Storage.error(format!("cannot read the disk: {e}")))
    }

    /// Fails if the disk holds something.
    pub fn check_empty(&self, path: &str) -> PoolResult {
        let reason = match layout::probe(self)? {
            DiskContents::Claimed(_) => return Ok(()),
            DiskContents::Empty if self.is_blank()? => return Ok(()),
            DiskContents::Pool { name, .. } => format!("holds pool {name}"),
            _ => "contains data".to_owned(),
        };

        Err(ErrorKind::Exists.error(format!("{path} {reason}; use --overwrite to destroy it")))
    }

    pub fn format(
        &self,
        host: &dyn PoolHost,
        name: &str,
        uuid: &str,
        options: FormatOptions<'_>,
    ) -> PoolResult {
        let key = options.encryption.map(|source| host.key_store().create(source)).transpose()?;
        let pool = NewPool {
            name,
            uuid,
            block_bytes: self.device.geometry().logical_block_bytes,
            is_clustered: self.kind.is_clustered(),
            has_label: options.format.unwrap_or(INITIAL_FORMAT) > 1,
            disk_count: 1 + u64::from(options.further_disks),
            key: key.as_ref(),
        };

        layout::format(self, pool, self.usable_bytes(), tool::time::now(), &mut SystemEntropy)
    }

    /// Starts to erase the disk of a clustered pool, but only if it holds the pool. After a reboot, its path may refer to another disk.
    pub fn erase(&self, pool: &str) -> PoolResult<bool> {
        match layout::probe(self)? {
            DiskContents::Pool { name, is_clustered: true, .. } if name == pool => {
                layout::erase(self, self.usable_bytes()..self.tail().end)?;
                crate::erasure::begin(&self.raw()?)?;
                Ok(true)
            }
            DiskContents::Empty | DiskContents::Claimed(_) => Ok(false),
            _ => Err(ErrorKind::Refused.error(format!("the disk does not hold pool {pool}"))),
        }
    }

    /// Formats an empty replica. Returns false if it already holds the pool.
    pub fn format_replica(
        &self,
        host: &dyn PoolHost,
        pool: &str,
        options: FormatOptions<'_>,
    ) -> PoolResult<bool> {
        match layout::probe(self)? {
            DiskContents::Pool { name, .. } if name == pool => Ok(false),
            DiskContents::Empty | DiskContents::Claimed(_) => {
                let uuid = layout::claim(self, &mut SystemEntropy)?;
                self.format(host, pool, &uuid, options)?;
                Ok(true)
            }
            _ => Err(ErrorKind::Exists.error(format!(
                "the replicated resource {pool} already holds other data; choose another name and disk"
            ))),
        }
    }
}

impl crate::claims::OwnedDisk for PoolDisk {
    fn pool_end(&self) -> u64 {
        self.usable_bytes()
    }
}

impl DiskIo for PoolDisk {
    fn read(&self, offset: u64, len: usize) -> Result<Buf, IoError> {
        self.blocking.read(offset, len)
    }

    fn read_all(&self, ranges: &[(u64, usize)]) -> Vec<Result<Buf, IoError>> {
        self.blocking.read_all(ranges)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), IoError> {
        self.blocking.write(offset, bytes, false)
    }

    fn write_all(&self, writes: &[(u64, &[u8])]) -> Result<(), IoError> {
        self.blocking.write_all(writes)
    }

    fn flush(&self) -> Result<(), IoError> {
        self.blocking.flush()
    }

    fn discard(&self, ranges: &[(u64, u64)]) -> Result<(), IoError> {
        self.blocking.discard_all(ranges)
    }

    fn zero(&self, offset: u64, len: u64) -> Result<(), IoError> {
        self.blocking.apply(Op::WriteZeroes { unmap: true }, offset, len).map(drop)
    }

    fn open(&self, device: Arc<dyn BlockDevice>) -> Result<Box<dyn DiskIo>, IoError> {
        Ok(Box::new(
            self.open_layer(device)
                .map_err(|e| IoError { errno: e.raw_os_error(), ..block::IoErrorKind::Other.into() })?,
        ))
    }

    fn pause(&self) {
        std::thread::sleep(POLL_INTERVAL);
    }
}
