//! The disk that a resource has mounted. The agent records it in a file until the disk is no longer in use, for two reasons. First,
//! the mount can disappear while the disk is still in use, after a killed stop action or a manual umount. Second, the device name
//! can later refer to another disk.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use gfs2_engine::api::DeviceNumber;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tool::Terminal;
use tool::ocf::{OcfError, generic};

use super::{device_number, is_on_disk};
use crate::agent::parameters::Parameters;
use crate::mounts::MountEntry;

/// The suffix is the version of the record format.
const RECORD_DIRECTORY: &str = "/run/plinth/agents/disks.1";

#[derive(Serialize, Deserialize)]
pub struct MountedDisk {
    /// The mount point. Together with `configured_device`, it identifies the resource.
    directory: PathBuf,
    #[serde(rename = "given")]
    configured_device: String,
    device: PathBuf,
    pub number: DeviceNumber,
    /// The kernel's `diskseq`, which distinguishes the disk from a later one with the same device number.
    sequence: String,
    /// While the device is open, its number cannot be reused.
    #[serde(skip)]
    _open: Option<OwnedFd>,
}

fn open(device: &Path, extra_flags: OFlags) -> rustix::io::Result<OwnedFd> {
    rustix::fs::open(device, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC | extra_flags, Mode::empty())
}

fn sequence((major, minor): DeviceNumber) -> String {
    let read = |name| fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/{name}")).ok();
    read("diskseq").or_else(|| read("../diskseq")).unwrap_or_default()
}

/// The resource's records, each with its file.
fn records(p: &Parameters, t: &Terminal<'_>) -> Vec<(PathBuf, MountedDisk)> {
    let files =
        fs::read_dir(t.root.join(RECORD_DIRECTORY)).into_iter().flatten().flatten().map(|entry| entry.path());
    let all = files.filter_map(|file| {
        Some((file.clone(), serde_json::from_slice::<MountedDisk>(&fs::read(file).ok()?).ok()?))
    });

    all.filter(|(_, disk)| disk.directory == p.directory && disk.configured_device == p.device).collect()
}

impl MountedDisk {
    /// Returns `None` if the mount is not on a block device that can be opened.
    pub fn of(entry: &MountEntry, p: &Parameters) -> Option<MountedDisk> {
        let number = device_number(&entry.source).filter(|number| is_on_disk(entry, *number))?;
        let directory = p.directory.clone();
        let configured_device = p.device.clone();
        let device = entry.source.clone();

        MountedDisk { directory, configured_device, device, number, sequence: sequence(number), _open: None }
            .opened()
    }

    /// The resource's recorded disk, if it is still in use.
    pub fn find_in_use(p: &Parameters, t: &Terminal<'_>) -> Option<MountedDisk> {
        records(p, t).into_iter().filter_map(|(_, disk)| disk.opened()).find(MountedDisk::is_in_use)
    }

    /// Whether the disk of `entry` is recorded. Does not open any device.
    pub fn is_recorded(entry: &MountEntry, p: &Parameters, t: &Terminal<'_>) -> bool {
        records(p, t)
            .iter()
            .any(|(_, disk)| is_on_disk(entry, disk.number) && disk.sequence == sequence(disk.number))
    }

    fn opened(self) -> Option<MountedDisk> {
        device_number(&self.device).filter(|number| *number == self.number)?;
        let open = open(&self.device, OFlags::empty()).ok();
        (open.is_some() && self.sequence == sequence(self.number))
            .then_some(MountedDisk { _open: open, ..self })
    }

    /// Records the disk. An error is only logged, because a full /run is no reason to fence the node.
    pub fn save_record(&self, t: &mut Terminal<'_>) {
        let record_dir = t.root.join(RECORD_DIRECTORY);
        let file = record_dir.join(format!("{}:{}", self.number.0, self.number.1));
        if let Err(e) =
            fs::create_dir_all(record_dir).and_then(|()| fs::write(&file, serde_json::to_vec(self)?))
        {
            t.print_stderr(&format!("{}: {e}\n", file.display()));
        }
    }

    pub fn remove_records(p: &Parameters, t: &Terminal<'_>) -> Result<(), OcfError> {
        let remove = |(file, _): (PathBuf, _)| {
            fs::remove_file(&file).map_err(|e| generic(format!("{}: {e}", file.display())))
        };
        records(p, t).into_iter().try_for_each(remove)
    }

    /// Whether the disk is in use. A file system holds its device exclusively until it has written its last block.
    pub fn is_in_use(&self) -> bool {
        matches!(open(&self.device, OFlags::EXCL), Err(Errno::BUSY))
    }
}
