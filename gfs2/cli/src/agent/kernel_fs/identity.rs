//! Decides whether a mount belongs to a resource whose `device` is not a block device of this host: an image file, a device of the
//! node daemon, or a path that does not exist.

use std::fs;
use std::path::Path;

use attach::api::ListDevices;
use tool::Terminal;
use tool::ocf::{OcfError, generic};

use super::disk::MountedDisk;
use super::{BTRFS, device_number, is_local};
use crate::agent::parameters::Parameters;
use crate::mounts::MountEntry;

/// Whether `device` names a disk or an image, but has no device number to compare.
fn lacks_device_number(p: &Parameters) -> bool {
    is_local(p) && fs::metadata(&p.device).ok().is_none_or(|file| file.is_file())
}

/// Whether the mount cannot be the resource's, because it is a file system without a disk, such as a tmpfs.
pub fn is_unrelated(entry: &MountEntry, p: &Parameters) -> bool {
    let may_have_disk = entry.number.0 != 0
        || entry.kind == BTRFS
        || entry.kind == p.kind
        || entry.kind.starts_with("fuse")
        || entry.source.starts_with("/dev");
    lacks_device_number(p) && !may_have_disk && entry.source != Path::new(&p.device)
}

/// Fails unless the mount is known to be the resource's. A mount of unknown origin must not count as running, because the service
/// would write to the wrong disk. It must not count as stopped either, because another node would then mount the device.
pub fn check_identity(entry: &MountEntry, p: &Parameters, t: &Terminal<'_>) -> Result<(), OcfError> {
    if !lacks_device_number(p)
        || entry.source == Path::new(&p.device)
        || entry.number.0 == 0 && entry.kind != BTRFS
        || MountedDisk::is_recorded(entry, p, t)
        || is_loop_of_image(entry, p)
        || is_attachment_of_device(entry, p, t)
    {
        return Ok(());
    }
    Err(generic(format!(
        "{} is mounted from {}, which is not known to be {}",
        p.directory.display(),
        entry.source.display(),
        p.device
    )))
}

fn is_loop_of_image(entry: &MountEntry, p: &Parameters) -> bool {
    let backing_file = device_number(&entry.source).and_then(|(major, minor)| {
        fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/loop/backing_file")).ok()
    });
    let image = fs::canonicalize(&p.device).ok();

    backing_file.zip(image).is_some_and(|(file, image)| Path::new(file.trim_end_matches('\n')) == image)
}

fn is_attachment_of_device(entry: &MountEntry, p: &Parameters, t: &Terminal<'_>) -> bool {
    // A btrfs mount has no record, and must stay healthy while the daemon restarts.
    let Ok(devices) = tool::query::<ListDevices>(&t.root) else { return entry.kind == BTRFS };
    devices.iter().filter(|device| device.attached.as_ref() == Some(&entry.source)).any(|device| {
        device.name == p.device
            || device.aliases.contains(&p.device)
            || device.links.iter().any(|link| link == Path::new(&p.device))
    })
}
