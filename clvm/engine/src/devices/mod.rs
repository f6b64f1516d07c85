//! Access to the devices that hold PVs: registry devices by name, and files and kernel devices by path.

mod required_pvs;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use base::lock;
use block::{BlockDevice, Registry};
use clvm_api::store::DiskIdentity;
use clvm_api::store::discovery::UnderlyingDevices;
use clvm_api::store::scanner::{DEVICE_SCAN_TIMEOUT, ScanResult, ScanRules, ScanWarning, scan_with_rules};
use clvm_formats::metadata::Uuid;
use reactor::{FileDevice, FileError, FileOptions};

use crate::api::{CandidateDevice, DEVICE_IO_BYTES_MAX, DeviceRange};
use crate::error::VolumeError;
use crate::hex_encoding;
use crate::host::{ReplicatedDevice, VolumeHost};
use crate::open_pv::{OpenPv, RegistryDevice, address};

/// The timeout for flushing a file after its last use.
const CLOSE_FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// A device that records everything that is read from it.
#[derive(Debug)]
struct RecordingDevice {
    device: RegistryDevice,
    reads: Mutex<Vec<(u64, Vec<u8>)>>,
}

impl clvm_api::store::Device for RecordingDevice {
    fn name(&self) -> &str {
        self.device.name()
    }

    fn size_bytes(&self) -> u64 {
        self.device.size_bytes()
    }

    fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.device.read(offset, bytes)?;
        lock(&self.reads).push((offset, bytes.to_vec()));
        Ok(())
    }

    fn write(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}

fn with_data(range: &DeviceRange, bytes: &[u8]) -> DeviceRange {
    DeviceRange { data: hex_encoding::encode(bytes), ..range.clone() }
}

/// Scans and opens the devices that may hold PVs.
pub(crate) struct PvDevices {
    registry: Arc<Registry>,
    host: Arc<dyn VolumeHost>,
    started: Instant,
    /// Set while volumes are reactivated at startup. All waits for busy files then share one deadline, counted from the daemon's
    /// start.
    pub is_starting: AtomicBool,
    /// The devices that have timed out, for each thread that is in [`PvDevices::skipping_hung`].
    hung: Mutex<HashMap<ThreadId, HashSet<String>>>,
    /// The files and kernel devices that are still open, so that they can be reused. A disk can stay open and locked after it has
    /// been removed from a volume, because an I/O thread holds the old table until its next loop iteration.
    opened: Mutex<BTreeMap<DiskIdentity, Weak<dyn BlockDevice>>>,
}

impl PvDevices {
    pub fn new(registry: Arc<Registry>, host: Arc<dyn VolumeHost>) -> PvDevices {
        PvDevices {
            registry,
            host,
            started: Instant::now(),
            is_starting: AtomicBool::new(false),
            hung: Mutex::default(),
            opened: Mutex::default(),
        }
    }

    pub fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    /// Returns the devices that are never PVs, because other devices are stacked on them.
    pub fn underlying_devices(&self) -> UnderlyingDevices {
        UnderlyingDevices::new(
            self.host.stacked().into_iter().flat_map(|stacked| stacked.backing_devices).collect(),
        )
    }

    /// Scans the named devices. Skips devices that do not exist or that underlie other devices, because a VG's metadata may hold
    /// device names from other hosts.
    pub fn scan<'n>(&self, names: impl Iterator<Item = &'n String>) -> ScanResult {
        self.scan_with_rules(names, &ScanRules::default())
    }

    /// Like [`PvDevices::scan`], but applies `rules`. Use this if the daemon, not a command, selected the devices.
    pub fn scan_with_rules<'n>(
        &self,
        names: impl Iterator<Item = &'n String>,
        rules: &ScanRules,
    ) -> ScanResult {
        let mut devices: Vec<Arc<dyn clvm_api::store::Device>> = Vec::new();
        let underlying = self.underlying_devices();
        let mut seen = HashSet::new();

        let thread = thread::current().id();
        let hung = lock(&self.hung).get(&thread).cloned().unwrap_or_default();
        let (skipped, names): (Vec<_>, Vec<_>) =
            names.filter(|name| !underlying.has(name)).partition(|name| hung.contains(*name));

        for name in names {
            match self.registry.get(name) {
                Some(device) if !seen.insert(address(&device)) => {}
                Some(device) => devices.push(Arc::new(RegistryDevice { name: name.clone(), device })),
                None => match clvm_api::store::open(Path::new(name)) {
                    Ok(device) => devices.push(device),
                    Err(e) => {
                        tracing::debug!(device = %name, error = %e, "cannot open the device for scanning");
                    }
                },
            }
        }

        let mut scan = scan_with_rules(devices, DEVICE_SCAN_TIMEOUT, rules);
        let timed_out = |name: &String| ScanWarning::TimedOut(name.clone(), DEVICE_SCAN_TIMEOUT.as_secs());
        scan.warnings.extend(skipped.into_iter().map(timed_out));

        if let Some(hung) = lock(&self.hung).get_mut(&thread) {
            hung.extend(scan.warnings.iter().filter_map(|warning| match warning {
                ScanWarning::TimedOut(name, _) => Some(name.clone()),
                _ => None,
            }));
        }
        scan
    }

    /// Scans `names` concurrently, and then runs `work`, whose scans skip the devices that have timed out. All hung devices thus cost one
    /// timeout, however often `work` scans them.
    pub fn skipping_hung<'n>(&self, names: impl Iterator<Item = &'n String>, work: impl FnOnce()) {
        let thread = thread::current().id();
        lock(&self.hung).insert(thread, HashSet::new());

        self.scan(names);
        work();
        lock(&self.hung).remove(&thread);
    }

    /// Whether `found` is the disk that `pv` has open. In the registry, the same name means the same disk, even if the device
    /// object has been replaced.
    pub fn is_same_disk(&self, pv: &OpenPv, found: &dyn clvm_api::store::Device) -> bool {
        if let Some(open) = pv.identity {
            // Since the file was opened, it may have been added to the registry with its path as the name.
            let now = found.identity().or_else(|| DiskIdentity::of(found.name()));
            return now.is_some_and(|now| now.is_path_to(open));
        }

        let is_alias = |device: Arc<dyn BlockDevice>| clvm_core::map::is_same(&device, &pv.device);
        found.name() == pv.name || self.registry.get(found.name()).is_some_and(is_alias)
    }

    /// Returns the cluster-wide name of a device that several nodes may share: an imported disk, a remote disk or a dual-primary
    /// replica.
    pub fn common_name(&self, name: &str) -> Option<String> {
        let common = self.registry.get(name)?.common().filter(|common| common.is_concurrent);
        let is_imported = name.starts_with("/dev/disk/by-id/");
        let by_name = || if is_imported { Some(name.to_owned()) } else { remote::common_name(name) };
        common.map(|common| common.name).or_else(by_name)
    }

    /// Opens a device for volumes.
    pub fn open(&self, name: &str) -> Result<OpenPv, VolumeError> {
        if let Some(device) = self.registry.get(name) {
            return Ok(OpenPv { name: name.to_owned(), device, identity: None });
        }

        let identity = DiskIdentity::of(name);
        let pv = |device| OpenPv { name: name.to_owned(), device, identity };
        if let Some(device) = identity.and_then(|identity| lock(&self.opened).get(&identity)?.upgrade()) {
            return Ok(pv(device));
        }

        self.host.check_unreplicated(name).map_err(|e| VolumeError::new(format!("PV {name}: {e}")))?;

        let since = if self.is_starting.load(Ordering::Relaxed) { self.started } else { Instant::now() };

        // Other nodes may write to a block device, and this node's page cache would hide that.
        let direct = matches!(identity, Some(DiskIdentity::Block(_)));
        let open = |block_bytes| {
            let options = FileOptions { direct, block_bytes, ..FileOptions::default() };
            // After a file was released or its daemon exited, the old io_uring may still hold it for a moment.
            FileDevice::open_at_startup(Path::new(name), &options, since)
        };

        let device = match open(512) {
            Err(FileError::BlockSize { device_block_bytes, .. }) => open(device_block_bytes),
            opened => opened,
        };

        let device = device.map_err(|e| match e {
            FileError::InUse { .. } => VolumeError::busy(format!("PV {e}")),
            _ => VolumeError::new(format!("PV {e}")),
        })?;

        let device: Arc<dyn BlockDevice> = Arc::new(device);
        let mut opened = lock(&self.opened);
        opened.retain(|_, device| device.strong_count() > 0);
        opened.extend(identity.map(|identity| (identity, Arc::downgrade(&device))));

        Ok(pv(device))
    }

    /// Flushes and releases PVs that are no longer used.
    pub fn flush_and_release(&self, pvs: impl Iterator<Item = OpenPv>) {
        for pv in pvs.filter(|pv| self.registry.get(&pv.name).is_none()) {
            pv.device.flush_and_release(CLOSE_FLUSH_TIMEOUT);
        }
    }

    /// Lists the registry devices that may be PVs. The engine's own volumes are excluded.
    pub fn list(&self, volumes: impl Iterator<Item = Arc<dyn BlockDevice>>) -> Vec<CandidateDevice> {
        let mut seen: HashSet<usize> = volumes.map(|volume| address(&volume)).collect();
        let stacked = self.host.stacked();
        let stacked_on = |name: &str| {
            stacked.iter().find(|replicated_device| {
                replicated_device.backing_devices.iter().any(|backing| backing == name)
            })
        };

        let backing_reason =
            |upper: &ReplicatedDevice| Some(format!("it is a backing device of {}", upper.name));
        let paths = stacked
            .iter()
            .flat_map(|upper| upper.backing_devices.iter().map(move |backing| (backing, upper)));
        let paths = paths.filter(|(name, _)| self.registry.get(name).is_none());

        let path = |(name, upper): (&String, _)| {
            let name = name.clone();
            let skip_reason = backing_reason(upper);
            CandidateDevice { name, size_bytes: 0, block_bytes: 512, skip_reason, is_underlying: true }
        };

        let mut candidates: Vec<CandidateDevice> = paths.map(path).collect();

        // The aliases of a replicated device in /dev/drbd sort before its canonical name.
        for name in self.registry.names().into_iter().filter(|name| !name.starts_with("/dev/drbd/by-")) {
            let Some(device) = self.registry.get(&name) else { continue };
            if !seen.insert(address(&device)) {
                continue;
            }

            let geometry = device.geometry();
            let features = device.features();
            let replicated = stacked.iter().find(|replicated_device| replicated_device.name == name);

            let skip_reason = match (features.read_only, device.write_loss()) {
                _ if stacked_on(&name).is_some() => stacked_on(&name).and_then(backing_reason),
                _ if replicated.is_some_and(|replicated_device| replicated_device.skip_reason.is_some()) => {
                    replicated.and_then(|replicated_device| replicated_device.skip_reason.clone())
                }
                _ if geometry.size_bytes == 0 => Some("it currently has no medium".to_owned()),
                (true, _) => Some(
                    "it is read-only on this node, for example because it is a secondary replica".to_owned(),
                ),
                (_, Some(error)) => Some(format!("it has lost data: {error}")),
                (false, None) => None,
            };

            let size_bytes = geometry.size_bytes;
            let block_bytes = geometry.logical_block_bytes;
            let is_underlying = stacked_on(&name).is_some();
            candidates.push(CandidateDevice { name, size_bytes, block_bytes, skip_reason, is_underlying });
        }

        candidates
    }

    /// Reads a byte range of a registry device.
    pub fn read(&self, range: &DeviceRange) -> Result<DeviceRange, VolumeError> {
        let device = self.device_for_range(range, range.bytes)?;
        let mut bytes = vec![0; range.bytes as usize];
        let read = clvm_api::store::Device::read(&device, range.offset, &mut bytes);
        read.map_err(|e| VolumeError::new(format!("{}: {e}", range.device)))?;

        Ok(with_data(range, &bytes))
    }

    /// Reads a byte range for a client that may see only PV metadata. A device that is not a PV reads as zeroes.
    pub fn read_metadata(&self, range: &DeviceRange) -> Result<DeviceRange, VolumeError> {
        let device =
            RecordingDevice { device: self.device_for_range(range, range.bytes)?, reads: Mutex::default() };
        let found = clvm_api::store::scanner::scan(&device);
        let found = found.map_err(|e| VolumeError::new(format!("{}: {e}", range.device)))?;
        let reads = device.reads.into_inner().unwrap_or_else(PoisonError::into_inner);

        // A client's scan requests the same ranges as the scan above, or parts of them.
        let seen = reads.iter().find_map(|(start, bytes)| {
            let from = usize::try_from(range.offset.checked_sub(*start)?).ok()?;
            bytes.get(from..from.checked_add(range.bytes as usize)?)
        });
        match (seen, found) {
            (Some(bytes), Ok(_)) => Ok(with_data(range, bytes)),
            (Some(bytes), Err(_)) => Ok(with_data(range, &vec![0; bytes.len()])),
            (None, _) => {
                let message = format!("{}: read-only clients can read only PV metadata", range.device);
                Err(VolumeError::new(message))
            }
        }
    }

    /// Writes a byte range of a registry device to stable storage.
    pub fn write(&self, range: &DeviceRange) -> Result<(), VolumeError> {
        let mut bytes = vec![0; range.data.len() / 2];
        let bytes = hex_encoding::decode(&range.data, &mut bytes).map(|()| bytes);
        let bytes = bytes.filter(|bytes| range.bytes == 0 || bytes.len() as u64 == range.bytes);
        let bytes = bytes.ok_or_else(|| {
            VolumeError::new(format!(
                "{}: invalid data: expected {} hex-encoded bytes",
                range.device, range.bytes
            ))
        })?;

        let device = self.device_for_range(range, bytes.len() as u64)?;
        let written = clvm_api::store::Device::write(&device, range.offset, &bytes);
        written.map_err(|e| VolumeError::new(format!("{}: {e}", range.device)))
    }

    fn device_for_range(&self, range: &DeviceRange, bytes: u64) -> Result<RegistryDevice, VolumeError> {
        let name = &range.device;
        let device = self.registry.get(name);
        let device =
            device.ok_or_else(|| VolumeError::new(format!("{name}: no such device on this node")))?;
        let size = device.geometry().size_bytes;
        if bytes > DEVICE_IO_BYTES_MAX || range.offset.checked_add(bytes).is_none_or(|end| end > size) {
            let message = format!(
                "{name}: a request for {bytes} bytes at offset {} is too large, or exceeds the device size of {size} bytes",
                range.offset
            );
            return Err(VolumeError::new(message));
        }

        Ok(RegistryDevice { name: name.clone(), device })
    }
}

/// Parses a request's map from PV UUIDs to device names.
pub(crate) fn parse_device_map(
    devices: &BTreeMap<String, String>,
) -> Result<BTreeMap<Uuid, String>, VolumeError> {
    let parsed = devices.iter().map(|(uuid, name)| {
        let uuid = uuid.parse().map_err(|e| VolumeError::new(format!("invalid PV UUID {uuid}: {e}")))?;
        Ok((uuid, name.clone()))
    });
    parsed.collect()
}
