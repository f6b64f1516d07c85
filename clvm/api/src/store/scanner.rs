//! Scans devices for PVs, and assembles their VGs.
//!
//! Devices are read on separate threads, each with a timeout. A device that does not respond is reported, and the scan returns
//! the results of the other devices.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::SharedSort;
use clvm_formats::metadata::assemble::{AssembledGroup, AssembledGroups};
use clvm_formats::metadata::label::{Label, LabelError};
use clvm_formats::metadata::scan::{DeviceScan, FoundPv};
use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{Uuid, VolumeGroup};
use runtime::task;

use crate::store::conf::ConfError;
use crate::store::devices_file::{DevicesFile, LabeledDevice};
use crate::store::signatures::{ArrayChecks, array_member};
use crate::store::{Device, DiskIdentity, LvmConf};

/// The timeout for scanning one device.
pub const DEVICE_SCAN_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of devices that are read concurrently.
const CONCURRENT_SCANS_MAX: usize = 32;

/// The result of a scan.
#[derive(Debug, Default)]
pub struct ScanResult {
    /// All scanned devices.
    pub devices: Vec<Arc<dyn Device>>,
    /// The PV on each device, by device index. Of several PVs with the same UUID, only the chosen one is included.
    pub pvs: Vec<Option<FoundPv>>,
    /// The VGs. Missing PVs have [`Flags::MISSING`], and all others have their current device names.
    pub assembled: AssembledGroups,
    /// The problems that the scan found.
    pub warnings: Vec<ScanWarning>,
    /// The devices that are ignored because another device has the same PV UUID.
    pub duplicates: Vec<DuplicatePv>,
    /// The names of devices that the devices file excludes. They are not in `devices`.
    pub unlisted: Vec<String>,
}

/// A second disk with the UUID of a PV: a clone, a snapshot of an array, or an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DuplicatePv {
    /// The label of the ignored device.
    pub label: Label,
    /// The name of that device.
    pub ignored: String,
    /// The name of the device that represents the PV in reports.
    pub chosen: String,
    /// Whether active volumes use the chosen device. If none does, the scan cannot determine which device is the original.
    pub is_in_use: bool,
}

impl DuplicatePv {
    /// Returns a message that names both devices and says how to remove one.
    pub fn advice(&self) -> String {
        let DuplicatePv { label, ignored, chosen, .. } = self;
        format!(
            "{chosen} and {ignored} both have PV {}. Disconnect the copy, reject it in devices/filter of lvm.conf, or erase it with `pvremove -ff COPY`.",
            label.uuid
        )
    }
}

/// The rules that decide which scanned devices count as PVs.
#[derive(Clone, Debug, Default)]
pub struct ScanRules {
    /// The kinds of array members that do not count as PVs.
    pub arrays: ArrayChecks,
    /// The devices file. Devices that it does not list do not count as PVs.
    pub devices_file: Option<DevicesFile>,
    /// The names of the devices that active volumes use, by PV UUID. Such a device is always chosen over a duplicate.
    pub in_use: BTreeMap<Uuid, String>,
}

impl ScanRules {
    /// The rules of lvm.conf. `devices_file` is the argument of `--devicesfile`.
    ///
    /// # Errors
    /// The devices file cannot be read.
    pub fn of(conf: &LvmConf, devices_file: Option<&str>) -> Result<ScanRules, ConfError> {
        let md_start = conf.is_on("devices/md_component_detection");
        let arrays = ArrayChecks {
            md_start,
            md_end: md_start && conf.text("devices/md_component_checks") != "start",
            firmware: conf.is_on("devices/fw_raid_component_detection"),
        };

        Ok(ScanRules {
            arrays,
            devices_file: DevicesFile::read(conf, devices_file)?,
            in_use: BTreeMap::new(),
        })
    }
}

/// A problem in [`ScanResult::warnings`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScanWarning {
    /// The device did not respond in time.
    #[error("Device {0} did not answer within {1} s and was skipped.")]
    TimedOut(String, u64),
    /// The device's first sectors cannot be read.
    #[error("Device {0} cannot be read: {1}.")]
    Unreadable(String, String),
    /// No thread was available to read the device. A later scan may succeed.
    #[error("Device {0} cannot be read: cannot start a scan thread.")]
    NotScanned(String),
    /// The device has an invalid PV label.
    #[error("Device {0}: {1}.")]
    Label(String, LabelError),
    /// Two devices claim to be the same PV: the ignored device, the UUID, and the chosen device.
    #[error("Not using device {0} for PV {1}: {2} has the same UUID.")]
    Duplicate(String, Uuid, String),
}

/// The read error of a device for which no scan thread could start.
#[derive(Debug, thiserror::Error)]
#[error("cannot start a scan thread")]
struct NoScanThread;

type DeviceScanResult = Result<Result<FoundPv, LabelError>, std::io::Error>;

/// The devices that have not been read yet, with their indices.
type ScanQueue = Mutex<VecDeque<(usize, Arc<dyn Device>)>>;

enum ScanEvent {
    Started(usize),
    Read(usize, Box<DeviceScanResult>),
}

/// Scans devices that have already been selected.
pub fn scan_selected(devices: Vec<Arc<dyn Device>>, timeout: Duration) -> ScanResult {
    scan_with_rules(devices, timeout, &ScanRules::default())
}

/// Scans devices, and applies `rules`. Several names of one device count once.
pub fn scan_with_rules(
    mut devices: Vec<Arc<dyn Device>>,
    timeout: Duration,
    rules: &ScanRules,
) -> ScanResult {
    let mut scanned = ScanResult::default();
    let mut seen = HashSet::new();
    devices.retain(|device| device.identity().is_none_or(|identity| seen.insert(identity)));

    if let Some(file) = &rules.devices_file {
        let unlisted = devices.extract_if(.., |device| !file.needs_read_to_match(&**device));
        scanned.unlisted.extend(unlisted.map(|device| device.name().to_owned()));
    }

    let results = read_all(&devices, timeout, |queue, events| start_reader(queue, events, rules.arrays));
    let pv =
        |result: &Option<DeviceScanResult>| Some(result.as_ref()?.as_ref().ok()?.as_ref().ok()?.label.uuid);

    let listed = rules.devices_file.as_ref().map(|file| {
        file.lists(
            &devices.iter().zip(&results).map(|(device, result)| (&**device, pv(result))).collect::<Vec<_>>(),
        )
    });

    for (at, (device, result)) in devices.into_iter().zip(results).enumerate() {
        // Do not count an unreadable device as unlisted, because the devices file may list it by its PV UUID, which is unknown.
        if matches!(result, Some(Ok(_))) && listed.as_ref().is_some_and(|listed| !listed[at]) {
            scanned.unlisted.push(device.name().to_owned());
        } else {
            scanned.add_device(device, result, timeout);
        }
    }

    scanned.deduplicate_pvs(&rules.in_use);
    scanned.assembled = AssembledGroups::of(&scanned.pvs);
    scanned.assign_pv_devices();
    scanned
}

/// Returns the result for each device, or `None` if it did not respond in time. `start` starts a reader thread, and returns
/// whether it succeeded.
fn read_all(
    devices: &[Arc<dyn Device>],
    timeout: Duration,
    start: impl Fn(&Arc<ScanQueue>, &Sender<ScanEvent>) -> bool,
) -> Vec<Option<DeviceScanResult>> {
    let mut results: Vec<Option<DeviceScanResult>> = devices.iter().map(|_| None).collect();
    let queue: Arc<ScanQueue> = Arc::new(Mutex::new(devices.iter().cloned().enumerate().collect()));
    let (sender, receiver) = channel();

    // The number of threads that have started and are not stuck.
    let mut readers = (0..devices.len().min(CONCURRENT_SCANS_MAX)).filter(|_| start(&queue, &sender)).count();
    let mut in_flight: HashMap<usize, Instant> = HashMap::new();
    let mut remaining = devices.len();

    loop {
        if readers == 0 {
            // Reading the queued devices on this thread could block forever.
            for (at, _) in base::lock(&queue).drain(..) {
                remaining -= 1;
                results[at] = Some(Err(std::io::Error::other(NoScanThread)));
            }
        }

        if remaining == 0 {
            break;
        }

        let wait_time =
            in_flight.values().min().map_or(timeout, |started| timeout.saturating_sub(started.elapsed()));
        match receiver.recv_timeout(wait_time) {
            Ok(ScanEvent::Started(at)) => drop(in_flight.insert(at, Instant::now())),
            Ok(ScanEvent::Read(at, result)) => {
                // Ignore a late result from a device that has timed out.
                if in_flight.remove(&at).is_some() {
                    remaining -= 1;
                    results[at] = Some(*result);
                }
            }
            Err(RecvTimeoutError::Timeout) => {
                let timed_out: Vec<usize> = in_flight
                    .iter()
                    .filter(|(_, started)| started.elapsed() >= timeout)
                    .map(|(at, _)| *at)
                    .collect();
                for at in timed_out {
                    in_flight.remove(&at);
                    remaining -= 1;

                    // Replace the thread, which is stuck on the device.
                    if !start(&queue, &sender) {
                        readers = readers.saturating_sub(1);
                    }
                }
            }
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }

    results
}

/// Starts a thread that scans queued devices. Returns false if that fails.
fn start_reader(queue: &Arc<ScanQueue>, events: &Sender<ScanEvent>, arrays: ArrayChecks) -> bool {
    let queue = queue.clone();
    let events = events.clone();
    task::detach("lvm-scan", move || scan_queued(&queue, &events, arrays))
        .inspect_err(|e| tracing::error!(error = %e, "cannot start a device scan thread"))
        .is_ok()
}

fn scan_queued(queue: &ScanQueue, events: &Sender<ScanEvent>, arrays: ArrayChecks) {
    loop {
        let next = base::lock(queue).pop_front();
        let Some((at, device)) = next else { return };
        let sent = events.send(ScanEvent::Started(at)).and_then(|()| {
            events.send(ScanEvent::Read(at, Box::new(scan_unless_raid_member(&*device, arrays))))
        });
        if sent.is_err() {
            return;
        }
    }
}

/// Scans one device, but ignores the label on a member of a RAID array, because writing to one member would make the members
/// differ.
fn scan_unless_raid_member(device: &dyn Device, arrays: ArrayChecks) -> DeviceScanResult {
    let found = scan(device)?;
    // Ignore read errors, so that a PV stays usable if its last sectors are bad, or if the user may read only metadata.
    let is_member = |pv: &FoundPv| array_member(device, &pv.label, arrays).is_ok_and(|name| name.is_some());
    Ok(if found.as_ref().is_ok_and(is_member) { Err(LabelError::NotFound) } else { found })
}

/// Scans one device.
///
/// # Errors
/// The first sectors cannot be read. Other read errors are recorded with the affected areas.
pub fn scan(device: &dyn Device) -> DeviceScanResult {
    let mut scan = DeviceScan::default();
    while let Some(Range { start, end }) = scan.next_range() {
        // A device may be smaller than its label says, or too small for a label.
        let is_in_range = end <= device.size_bytes();
        let mut bytes = vec![0; if is_in_range { (end - start) as usize } else { 0 }];
        match device.read(start, &mut bytes) {
            Err(e) if start == 0 => return Err(e),
            read => scan.read((is_in_range && read.is_ok()).then_some(&bytes)),
        }
    }

    Ok(scan.finish())
}

impl ScanResult {
    fn add_device(&mut self, device: Arc<dyn Device>, result: Option<DeviceScanResult>, timeout: Duration) {
        let name = || device.name().to_owned();
        let mut found = None;

        match result {
            Some(Ok(Ok(pv))) => found = Some(pv),
            Some(Ok(Err(LabelError::NotFound))) => {}
            Some(Ok(Err(error))) => self.warnings.push(ScanWarning::Label(name(), error)),
            Some(Err(error)) if error.get_ref().is_some_and(|cause| cause.is::<NoScanThread>()) => {
                self.warnings.push(ScanWarning::NotScanned(name()));
            }
            Some(Err(error)) => self.warnings.push(ScanWarning::Unreadable(name(), error.to_string())),
            None => self.warnings.push(ScanWarning::TimedOut(name(), timeout.as_secs())),
        }

        self.pvs.push(found);
        self.devices.push(device);
    }

    /// Leaves one device for each PV in `pvs`, and records the other devices as duplicates.
    fn deduplicate_pvs(&mut self, in_use: &BTreeMap<Uuid, String>) {
        let mut by_pv: BTreeMap<Uuid, Vec<usize>> = BTreeMap::new();
        for (at, found) in self.pvs.iter().enumerate() {
            for pv in found.iter() {
                by_pv.entry(pv.label.uuid).or_default().push(at);
            }
        }

        for (uuid, mut indices) in by_pv.into_iter().filter(|(_, all)| all.len() > 1) {
            let used = in_use.get(&uuid).and_then(|name| self.device(name));
            indices
                .shared_sort_by_key(|at| (Some(*at) != used, std::cmp::Reverse(self.devices[*at].layer())));

            let first = indices.remove(0);
            for at in indices {
                let is_same_disk = self.is_same_disk(first, at);
                let Some(FoundPv { label, .. }) = self.pvs[at].take().filter(|_| !is_same_disk) else {
                    continue;
                };

                let [chosen, ignored] = [first, at].map(|at| self.devices[at].name().to_owned());
                self.warnings.push(ScanWarning::Duplicate(ignored.clone(), uuid, chosen.clone()));
                self.duplicates.push(DuplicatePv { label, ignored, chosen, is_in_use: used == Some(first) });
            }
        }
    }

    /// Whether two devices with the same PV are paths to the same disk. That is the case if they have the same WWID, or if the node
    /// daemon has imported `first` from a target whose backing store is `other`.
    fn is_same_disk(&self, first: usize, other: usize) -> bool {
        let is_identical = self.pvs[first] == self.pvs[other];
        let first = &self.devices[first];
        let other = &self.devices[other];
        let is_path = || first.identity().zip(other.identity()).is_some_and(|(a, b)| a.is_path_to(b));

        is_identical && (is_path() || first.layer() > other.layer() && other.is_claimed())
    }

    /// Returns the duplicates of a VG's PVs.
    pub fn duplicates_of<'l>(&'l self, group: &'l VolumeGroup) -> impl Iterator<Item = &'l DuplicatePv> {
        self.duplicates.iter().filter(|duplicate| group.pvs.iter().any(|pv| pv.uuid == duplicate.label.uuid))
    }

    /// The label of a device, even if it is an ignored duplicate.
    pub fn label(&self, at: usize) -> Option<&Label> {
        let duplicate =
            || self.duplicates.iter().find(|duplicate| duplicate.ignored == self.devices[at].name());
        self.pvs[at].as_ref().map(|found| &found.label).or_else(|| Some(&duplicate()?.label))
    }

    /// Returns each device with the UUID in its label.
    pub fn labeled_devices(&self) -> Vec<LabeledDevice<'_>> {
        let labeled = |at: usize| (&*self.devices[at], self.label(at).map(|label| label.uuid));
        (0..self.devices.len()).map(labeled).collect()
    }

    fn assign_pv_devices(&mut self) {
        let index_entry = |(at, pv): (usize, &Option<FoundPv>)| Some((pv.as_ref()?.label.uuid, at));
        let device_indices: HashMap<Uuid, usize> =
            self.pvs.iter().enumerate().filter_map(index_entry).collect();

        for pv in self.assembled.groups.iter_mut().flat_map(|found| &mut found.group.pvs) {
            match device_indices.get(&pv.uuid) {
                Some(at) => self.devices[*at].name().clone_into(&mut pv.device),
                None => pv.flags.set(&Flags::MISSING, true),
            }
        }
    }

    /// Returns the VGs with this name. There can be several if disks from two hosts were brought together.
    pub fn groups_named<'l>(&'l self, name: &'l str) -> impl Iterator<Item = &'l AssembledGroup> {
        self.assembled.groups.iter().filter(move |found| found.group.name == name)
    }

    /// Returns the VG with this UUID.
    pub fn group(&self, uuid: Uuid) -> Option<&AssembledGroup> {
        self.assembled.groups.iter().find(|found| found.group.uuid == uuid)
    }

    /// The index of a device, by any of its names.
    pub fn device(&self, name: &str) -> Option<usize> {
        self.devices.iter().position(|device| device.name() == name).or_else(|| {
            let identity = DiskIdentity::of(name)?;
            self.devices.iter().position(|device| device.identity() == Some(identity))
        })
    }

    /// Returns the index of the device that holds a PV.
    pub fn device_index(&self, pv: Uuid) -> Option<usize> {
        self.pvs.iter().position(|found| found.as_ref().is_some_and(|found| found.label.uuid == pv))
    }

    /// Returns the VG that a PV belongs to.
    pub fn owner(&self, pv: Uuid) -> Option<&VolumeGroup> {
        let groups = self.assembled.groups.iter().map(|found| &found.group);
        groups.into_iter().find(|group| group.pvs.iter().any(|other| other.uuid == pv))
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::store::tests::{Disks, MIB};

    struct HungDevice;

    impl Device for HungDevice {
        fn name(&self) -> &str {
            "/dev/hangs"
        }
        fn size_bytes(&self) -> u64 {
            MIB
        }
        fn read(&self, _: u64, _: &mut [u8]) -> io::Result<()> {
            loop {
                std::thread::park();
            }
        }
        fn write(&self, _: u64, _: &[u8]) -> io::Result<()> {
            Ok(())
        }
        fn flush(&self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn hung_devices_do_not_block_scan() {
        let disks = Disks::new(&[16, 16]);
        disks.group("vgx");

        let mut devices = disks.devices();

        // Add more hung devices than are read concurrently.
        for _ in 0..CONCURRENT_SCANS_MAX + 3 {
            devices.insert(0, Arc::new(HungDevice));
        }

        let scanned = scan_selected(devices, Duration::from_millis(300));
        assert_eq!(scanned.warnings.len(), CONCURRENT_SCANS_MAX + 3);
        assert_eq!(
            scanned.warnings[0].to_string(),
            "Device /dev/hangs did not answer within 0 s and was skipped."
        );
        assert_eq!(scanned.groups_named("vgx").count(), 1);
    }

    #[test]
    fn queued_devices_are_reported_if_no_scan_thread_is_left() {
        let timeout = Duration::from_millis(50);
        let devices: Vec<Arc<dyn Device>> = vec![Arc::new(HungDevice), Arc::new(HungDevice)];
        let may_start = std::cell::Cell::new(true);
        let results = read_all(&devices, timeout, |queue, events| {
            may_start.take() && start_reader(queue, events, ArrayChecks::default())
        });

        let mut scanned = ScanResult::default();
        for (device, result) in devices.into_iter().zip(results) {
            scanned.add_device(device, result, timeout);
        }

        assert!(matches!(&scanned.warnings[..], [ScanWarning::TimedOut(..), ScanWarning::NotScanned(_)]));
    }

    #[test]
    fn duplicate_pv_counts_once_and_absent_pv_is_marked_missing() {
        let disks = Disks::new(&[16, 16]);
        disks.group("vgx");

        let copy = disks.test_dir.path("copy");
        std::fs::copy(disks.devices()[0].name(), &copy).unwrap();

        let mut devices = disks.devices();
        devices.truncate(1);
        devices.push(crate::store::open(&copy).unwrap());

        let scanned = scan_selected(devices, DEVICE_SCAN_TIMEOUT);
        assert!(
            matches!(&scanned.warnings[..], [ScanWarning::Duplicate(name, ..)] if name.ends_with("/copy"))
        );

        let group = &scanned.groups_named("vgx").next().unwrap().group;
        assert_eq!(group.pvs[0].device, scanned.devices[0].name());
        assert!(!group.pvs[0].flags.has(&Flags::MISSING) && group.pvs[1].flags.has(&Flags::MISSING));
        assert_eq!(scanned.owner(group.pvs[1].uuid).unwrap().name, "vgx");
    }
}
