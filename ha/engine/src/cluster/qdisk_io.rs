//! Finds, reads and writes the quorum disk on a dedicated thread, so that a hung disk blocks nothing else.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::time::Duration;

use base::{Root, shell_command};
use block::Registry;
use ha_conf::Quorumd;
use ha_conf::qdisk::{BlockError, Header, Layout};
use linux::disks;
use runtime::health::{self, FailureScope, Probe, ProbeSubject};
use runtime::task;

use super::enable_realtime;
use super::qdisk_device::{
    AttachedAs, DiskExtent, HeaderError, QuorumDevice, QuorumDeviceError, block_devices,
};
use super::quorum_device::QuorumDeviceContext;
use super::shared_disks;

/// The number of requests between header checks, which detect a disk that was wiped or reused.
const HEADER_CHECK_INTERVAL: u32 = 16;
/// The timeout for probing a device. A hung device is not probed again until its pending probe has finished.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A request to the I/O thread.
pub(super) enum QdiskIoRequest {
    Find,
    Read { offset: u64, bytes: usize },
    Write { offset: u64, data: Vec<u8> },
}

pub(super) enum QdiskIoResult {
    Found { name: String, layout: Layout, disk_created_s: u64 },
    Missing(QdiskIoError),
    Read(Result<Vec<u8>, QdiskIoError>),
    Written(Result<(), QdiskIoError>),
}

/// Why the quorum disk was not found, or a request to it failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum QdiskIoError {
    #[error(transparent)]
    Identity(#[from] disks::ResolveError),
    #[error(transparent)]
    Device(#[from] QuorumDeviceError),
    #[error("the quorum disk has not been found yet")]
    NotFoundYet,
    #[error("no device named {0} exists any more")]
    Unregistered(String),
    #[error("{0} now holds a different quorum disk")]
    Replaced(DiskLocation),
    #[error("cannot read the quorum disk header of {0}: {1}")]
    Header(DiskLocation, HeaderError),
    #[error("no device has the label {0:?}")]
    UnknownLabel(String),
    #[error("cluster.conf specifies neither a device nor a label")]
    NotConfigured,
    #[error("cannot read {0}: {1}; check the path to it with `iscsiadm -m session -P 1` or `dmesg`")]
    Unreadable(DiskLocation, QuorumDeviceError),
    #[error("{0} is not a quorum disk: {1}; format it with `{command}`", command = shell_command!("mkqdisk -c {} -l LABEL", .0))]
    NotFormatted(DiskLocation, BlockError),
    #[error(
        "{location} was formatted for a different sector size than the {sector} bytes that it has on this node"
    )]
    SectorSize { location: DiskLocation, sector: u32 },
    #[error("{location} is too small: it has {size} bytes, and a quorum disk needs {needed}")]
    TooSmall { location: DiskLocation, size: u64, needed: u64 },
}

/// The location of a disk: a registry name or a path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DiskLocation {
    Registered(String),
    Path(PathBuf),
}

impl std::fmt::Display for DiskLocation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            DiskLocation::Registered(name) => f.write_str(name),
            DiskLocation::Path(path) => path.display().fmt(f),
        }
    }
}

/// The state of the I/O thread.
pub(super) struct QdiskIoWorker {
    root: Root,
    registry: Arc<Registry>,
    attached_as: AttachedAs,
    device: Option<String>,
    label: Option<String>,
    /// The devices whose probe has not finished yet.
    pending_probes: BTreeMap<DiskLocation, Receiver<Option<Header>>>,
    located: Option<(DiskLocation, Header)>,
    disk: Option<QuorumDevice>,
    /// Requests since the header was last checked.
    requests_since_check: u32,
}

/// Starts the thread, which exits when all senders have been dropped.
pub(super) fn start(
    context: &QuorumDeviceContext,
    settings: &Quorumd,
    on_done: impl Fn(QdiskIoResult) + Send + 'static,
) -> std::io::Result<SyncSender<QdiskIoRequest>> {
    let (sender, requests) = sync_channel::<QdiskIoRequest>(1);
    let root = context.root.clone();
    let registry = Arc::clone(&context.registry);
    let attached_as = Arc::clone(&context.attached_as);

    // After this timeout the node loses the disk's votes, but it may continue without them.
    let subject = ProbeSubject {
        name: "the quorum disk".into(),
        scope: FailureScope::Report,
        stall_timeout: Duration::from_secs(
            u64::from(settings.interval.max(1)) * u64::from(settings.tko.max(1)),
        ),
        remedy: "check the path to it with `iscsiadm -m session -P 1` or `dmesg`".into(),
    };

    let mut probe = Probe::new(subject.clone());
    let device = settings.device.clone();
    let label = settings.label.clone();

    let body = move || {
        enable_realtime();
        let pending_probes = BTreeMap::new();
        let mut worker = QdiskIoWorker {
            root,
            registry,
            attached_as,
            device,
            label,
            pending_probes,
            located: None,
            disk: None,
            requests_since_check: 0,
        };

        while let Ok(request) = requests.recv() {
            // The stall timeout does not apply to a search, because a search waits for each of the host's devices in turn.
            let _in_flight = (!matches!(request, QdiskIoRequest::Find)).then(|| probe.track_request());
            let result = worker.handle(request);

            // Replace the probe, because a search by label may find a different device each time.
            if let QdiskIoResult::Found { name, .. } = &result {
                probe = Probe::new(subject.clone()).about(health::StorageId::Device(name.clone()));
            }

            on_done(result);
        }
    };

    task::detach("qdisk-io", body)?;
    Ok(sender)
}

impl QdiskIoWorker {
    fn handle(&mut self, request: QdiskIoRequest) -> QdiskIoResult {
        match request {
            QdiskIoRequest::Find => self.find().unwrap_or_else(QdiskIoResult::Missing),
            QdiskIoRequest::Read { offset, bytes } => {
                QdiskIoResult::Read(self.with_disk(|disk| disk.read(offset, bytes)))
            }
            QdiskIoRequest::Write { offset, data } => {
                QdiskIoResult::Written(self.with_disk(|disk| disk.write(offset, &data)))
            }
        }
    }

    /// Runs `f` on the disk. After an error the device is reopened, because it may have been replaced, and because a file that has
    /// lost writes keeps failing until it is reopened.
    fn with_disk<T>(
        &mut self,
        f: impl FnOnce(&QuorumDevice) -> Result<T, QuorumDeviceError>,
    ) -> Result<T, QdiskIoError> {
        let disk = match self.disk.take() {
            Some(disk) if self.requests_since_check < HEADER_CHECK_INTERVAL => disk,
            Some(disk) => self.verify_header(disk)?,
            None => self.reopen()?,
        };

        self.requests_since_check += 1;
        let result = f(&disk)?;
        self.disk = Some(disk);
        Ok(result)
    }

    fn reopen(&mut self) -> Result<QuorumDevice, QdiskIoError> {
        let (location, _) = self.located.as_ref().ok_or(QdiskIoError::NotFoundYet)?;
        self.verify_header(self.open(location)?)
    }

    /// Returns `disk` if it still has the header with which it was found.
    fn verify_header(&mut self, disk: QuorumDevice) -> Result<QuorumDevice, QdiskIoError> {
        let (location, header) = self.located.as_ref().ok_or(QdiskIoError::NotFoundYet)?;
        self.requests_since_check = 0;

        match disk.header() {
            Ok(current) if current == *header => Ok(disk),
            Ok(_) => Err(QdiskIoError::Replaced(location.clone())),
            Err(e) => Err(QdiskIoError::Header(location.clone(), e)),
        }
    }

    fn open(&self, location: &DiskLocation) -> Result<QuorumDevice, QdiskIoError> {
        open(&self.registry, &self.attached_as, location, true)
    }

    fn find(&mut self) -> Result<QdiskIoResult, QdiskIoError> {
        self.disk = None;
        let location = match (&self.device, &self.label) {
            (Some(device), None) => self.location(&shared_disks::resolve(&self.root, device)?),
            (_, Some(label)) => {
                let label = label.clone();
                self.find_by_label(&label).ok_or(QdiskIoError::UnknownLabel(label))?
            }
            (None, None) => return Err(QdiskIoError::NotConfigured),
        };

        let disk = self.open(&location)?;
        let header = disk.header().map_err(|e| match e {
            HeaderError::Unreadable(error) => QdiskIoError::Unreadable(location.clone(), error),
            HeaderError::Invalid(error) => QdiskIoError::NotFormatted(location.clone(), error),
        })?;
        if !header.matches_layout(disk.layout) {
            return Err(QdiskIoError::SectorSize { location, sector: disk.sector });
        }

        let size = disk.size();
        if size < disk.layout.bytes() {
            return Err(QdiskIoError::TooSmall { location, size, needed: disk.layout.bytes() });
        }

        let found = QdiskIoResult::Found {
            name: location.to_string(),
            layout: disk.layout,
            disk_created_s: header.created_s,
        };

        if let (Some(device), None) = (&self.device, &self.label) {
            shared_disks::bind(&self.root, device, &location.to_string());
        }

        self.located = Some((location, header));
        self.disk = Some(disk);
        Ok(found)
    }

    /// Interprets `device` as a registry name, or else as a path.
    fn location(&self, device: &str) -> DiskLocation {
        match self.registry.get(device) {
            Some(_) => DiskLocation::Registered(device.to_owned()),
            None => DiskLocation::Path(device.into()),
        }
    }

    /// Searches all devices for the label, as `mkqdisk -L` does.
    fn find_by_label(&mut self, label: &str) -> Option<DiskLocation> {
        let names = self.registry.names();
        let paths = block_devices(&self.root).into_iter();
        let paths = paths.filter(|p| !names.iter().any(|name| *name == p.display().to_string()));
        let candidates: Vec<DiskLocation> = names
            .iter()
            .cloned()
            .map(DiskLocation::Registered)
            .chain(paths.map(DiskLocation::Path))
            .collect();

        candidates
            .into_iter()
            .find(|location| self.probe(location).is_some_and(|header| header.label == label))
    }

    /// Reads a device's header on a separate thread, because the device may hang.
    fn probe(&mut self, location: &DiskLocation) -> Option<Header> {
        let pending = match self.pending_probes.remove(location) {
            Some(pending) => pending,
            None => {
                let (header_tx, header_rx) = sync_channel(1);
                let registry = Arc::clone(&self.registry);
                let location = location.clone();
                let attached_as = Arc::clone(&self.attached_as);

                let read_header = move || {
                    let disk = open(&registry, &attached_as, &location, false).ok();
                    let header = disk.and_then(|d| d.header().ok().filter(|h| h.matches_layout(d.layout)));
                    // The caller may have timed out.
                    let _ = header_tx.send(header);
                };

                task::detach("qdisk-probe", read_header).ok()?;
                match header_rx.recv_timeout(PROBE_TIMEOUT) {
                    Ok(header) => return header,
                    Err(_) => header_rx,
                }
            }
        };
        match pending.try_recv() {
            Ok(header) => header,
            Err(TryRecvError::Disconnected) => None,
            Err(TryRecvError::Empty) => {
                self.pending_probes.insert(location.clone(), pending);
                None
            }
        }
    }
}

/// Opens the disk. If this daemon has attached the device, or the device is a partition of such an attachment, I/O bypasses the
/// kernel. This is necessary because attachments stop before the quorum disk does, and a request to a stopped attachment would keep
/// the daemon from exiting.
fn open(
    registry: &Registry,
    attached_as: &AttachedAs,
    location: &DiskLocation,
    write: bool,
) -> Result<QuorumDevice, QdiskIoError> {
    let registered = |name: &str| {
        let device = registry.get(name).ok_or_else(|| QdiskIoError::Unregistered(name.into()))?;
        QuorumDevice::registered(name, device).map_err(QdiskIoError::Device)
    };
    match location {
        DiskLocation::Registered(name) => registered(name),
        DiskLocation::Path(path) => {
            match DiskExtent::of(path).and_then(|extent| Some((attached_as(extent.disk)?, extent))) {
                Some((name, extent)) => Ok(registered(&name)?.restricted_to(extent)),
                None => Ok(QuorumDevice::open(path, write, false)?),
            }
        }
    }
}
