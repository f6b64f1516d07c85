//! Finds the users of a block device. It reads only /proc and /sys, because accessing the device itself could block.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use linux::users::Process;
use runtime::service;

const UDEV_PROCESS_NAMES: [&str; 3] = ["(udev-worker)", "systemd-udevd", "udevd"];

/// How a device is used. It displays as the end of a sentence: "is mounted at /mnt".
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceUsage {
    /// The device is mounted at this path.
    Mounted(String),
    /// Another block device is stacked on the device.
    HasHolder(PathBuf),
    /// Swap space.
    Swap,
    /// A process has the device open, possibly only briefly.
    Open {
        /// The process ID.
        pid: String,
        /// The process name.
        name: String,
    },
}

impl fmt::Display for DeviceUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DeviceUsage::Mounted(at) => write!(f, "is mounted at {at}"),
            DeviceUsage::HasHolder(by) => write!(f, "is held by {}", by.display()),
            DeviceUsage::Swap => f.write_str("is in use as swap space"),
            DeviceUsage::Open { pid, name } => write!(f, "is held open by process {pid} ({name})"),
        }
    }
}

/// Returns how `device` (such as `/dev/loop3`) or one of its partitions is used.
pub fn of(device: &Path) -> Option<DeviceUsage> {
    let partitions = PartitionPaths::of(device);
    find_mount(&partitions)
        .or_else(|| find_holder(&partitions))
        .or_else(|| find_swap(&partitions))
        .or_else(|| find_open_process(&partitions))
}

/// Returns the usage of many devices, reading the mount table and all processes' open files only once. Ignores udev, which opens a
/// device briefly after every change.
pub fn of_all(devices: &[PathBuf]) -> Vec<Option<DeviceUsage>> {
    if devices.is_empty() {
        return Vec::new();
    }

    let all: Vec<PartitionPaths> = devices.iter().map(|device| PartitionPaths::of(device)).collect();
    let mut by_number = HashMap::new();
    let mut by_path = HashMap::new();

    for (index, partitions) in all.iter().enumerate() {
        by_number.extend(partitions.0.keys().map(|number| (number.as_str(), index)));
        by_path.extend(partitions.0.values().map(|path| (path.as_path(), index)));
    }

    let mut usages: Vec<Option<DeviceUsage>> = vec![None; devices.len()];
    for mount in own_mounts() {
        let number = format!("{}:{}", mount.number.0, mount.number.1);
        if let Some(index) = by_number.get(number.as_str()).or_else(|| by_path.get(Path::new(&mount.source)))
        {
            let at = base::text::escape_unprintable(&mount.at.to_string_lossy()).to_string();
            usages[*index].get_or_insert(DeviceUsage::Mounted(at));
        }
    }

    for (usage, partitions) in usages.iter_mut().zip(&all).filter(|(usage, _)| usage.is_none()) {
        *usage = find_holder(partitions).or_else(|| find_swap(partitions));
    }

    if usages.iter().any(Option::is_none) {
        for process in Process::all() {
            let files = process.files().filter_map(|link| fs::read_link(link).ok());
            for index in files.filter_map(|path| by_path.get(path.as_path()).copied()) {
                if is_helper(process) || UDEV_PROCESS_NAMES.contains(&process.name().as_str()) {
                    break;
                }
                usages[index].get_or_insert_with(|| DeviceUsage::Open {
                    pid: process.0.to_string(),
                    name: process.name(),
                });
            }
        }
    }

    usages
}

/// This process's mounts, or none if the mount table cannot be read. Consecutive failures are logged once.
pub(crate) fn own_mounts() -> Vec<service::mounts::MountEntry> {
    static IS_FAILING: AtomicBool = AtomicBool::new(false);

    let table = service::mounts::all();
    let was_failing = IS_FAILING.swap(table.is_err(), Ordering::Relaxed);
    if !was_failing && let Err(e) = &table {
        tracing::warn!(error = %e, "cannot read the mount table");
    }

    table.unwrap_or_default()
}

/// Returns the mount points of `device` and its partitions.
pub fn mount_points(device: &Path) -> Vec<PathBuf> {
    mounts(&PartitionPaths::of(device)).collect()
}

/// Returns the paths of `device` and its partitions.
pub(crate) fn device_nodes(device: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    PartitionPaths::of(device).0.into_values()
}

/// The paths of a device and its partitions, by `major:minor`.
struct PartitionPaths(BTreeMap<String, PathBuf>);

impl PartitionPaths {
    fn of(device: &Path) -> PartitionPaths {
        let name = device.file_name().unwrap_or_default();
        let dir = Path::new("/sys/class/block").join(name);
        let is_partition =
            |e: &fs::DirEntry| e.file_name().as_encoded_bytes().starts_with(name.as_encoded_bytes());
        let below = fs::read_dir(&dir).into_iter().flatten().flatten().filter(is_partition).map(|e| e.path());

        let number = |dir: PathBuf| {
            let number = fs::read_to_string(dir.join("dev")).ok()?.trim().to_owned();
            Some((number, Path::new("/dev").join(dir.file_name()?)))
        };

        PartitionPaths(below.chain([dir]).filter(|d| d.join("dev").is_file()).filter_map(number).collect())
    }

    fn has(&self, path: &str) -> bool {
        self.0.values().any(|p| p.as_os_str() == path)
    }
}

fn mounts(partitions: &PartitionPaths) -> impl Iterator<Item = PathBuf> {
    own_mounts().into_iter().filter_map(|mount| {
        let (major, minor) = mount.number;
        let is_match = partitions.0.contains_key(&format!("{major}:{minor}"))
            || partitions.0.values().any(|part| *part == mount.source);
        is_match.then_some(mount.at)
    })
}

fn find_mount(partitions: &PartitionPaths) -> Option<DeviceUsage> {
    mounts(partitions)
        .next()
        .map(|at| DeviceUsage::Mounted(base::text::escape_unprintable(&at.to_string_lossy()).to_string()))
}

fn find_holder(partitions: &PartitionPaths) -> Option<DeviceUsage> {
    partitions.0.values().find_map(|part| {
        let dir = Path::new("/sys/class/block").join(part.file_name()?).join("holders");
        let holder = fs::read_dir(dir).ok()?.flatten().next()?.file_name();
        Some(DeviceUsage::HasHolder(Path::new("/dev").join(holder)))
    })
}

fn find_swap(partitions: &PartitionPaths) -> Option<DeviceUsage> {
    let table = fs::read_to_string("/proc/swaps").ok()?;
    let is_match = table.lines().filter_map(|l| l.split_whitespace().next()).any(|path| partitions.has(path));
    is_match.then_some(DeviceUsage::Swap)
}

fn find_open_process(partitions: &PartitionPaths) -> Option<DeviceUsage> {
    let is_partition = |to: PathBuf| to.to_str().is_some_and(|path| partitions.has(path));
    let user = Process::all().find(|process| {
        process.files().filter_map(|link| fs::read_link(link).ok()).any(is_partition) && !is_helper(*process)
    })?;

    Some(DeviceUsage::Open { pid: user.0.to_string(), name: user.name() })
}

/// Whether `process` is an attach helper, which opens a device only on behalf of the daemon.
fn is_helper(process: Process) -> bool {
    let arguments = fs::read(process.proc_directory().join("cmdline")).unwrap_or_default();
    arguments.split(|byte| *byte == 0).nth(1) == Some(crate::helper::COMMAND.as_bytes())
}
