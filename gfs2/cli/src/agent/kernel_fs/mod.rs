//! Handles the file systems that the kernel serves: every type except GFS2. mount(8) handles their options and helpers.

mod disk;
mod identity;
pub mod mount_copies;
mod stop;

use std::fs;
use std::io::Read;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use attach::api::{Attach, AttachRequest, ListAttachments};
use gfs2_engine::api::DeviceNumber;
use tool::Terminal;
use tool::ocf::{OcfCode, OcfError, generic};

use self::disk::MountedDisk;
use self::identity::{check_identity, is_unrelated};
pub use self::stop::stop;
use super::helpers::{
    FSCK_UNCORRECTED, check_no_hidden_mounts, check_write_and_read, mount_table, run_program,
};
use super::parameters::{Parameters, config_error};
use crate::mounts::MountEntry;

/// Types that several nodes may mount concurrently from a shared disk.
const CLUSTER_FS_TYPES: &[&str] = &["ocfs2", "cvfs"];
const BTRFS: &str = "btrfs";
/// Types without a journal, which `run_fsck=auto` checks.
const UNJOURNALED_FS_TYPES: &[&str] = &["ext2", "vfat", "minix"];

fn device_number(device: &Path) -> Option<DeviceNumber> {
    let number = fs::metadata(device).ok().filter(|file| file.file_type().is_block_device())?.rdev();
    Some((rustix::fs::major(number), rustix::fs::minor(number)))
}

/// Whether the file system is on a disk or in a file of this host.
fn is_local(p: &Parameters) -> bool {
    p.device.starts_with('/') && !p.device.starts_with("//") && !p.is_bind()
}

/// Whether a mount is on `disk`. A btrfs mount reports a device number that differs from its disk's.
fn is_on_disk(entry: &MountEntry, disk: DeviceNumber) -> bool {
    entry.number == disk || (entry.kind == BTRFS && device_number(&entry.source) == Some(disk))
}

/// Returns the mount at the resource's directory. Ignores a mount only if it cannot be the resource's.
fn find_mount(p: &Parameters, t: &Terminal<'_>) -> Result<Option<MountEntry>, OcfError> {
    let wanted = is_local(p).then(|| device_number(Path::new(&p.device))).flatten();
    let is_network_fs =
        !is_local(p) && !p.is_bind() && (p.device.contains(':') || p.device.starts_with("//"));

    let is_match = |entry: &MountEntry| match wanted {
        Some(disk) => {
            entry.number == disk
                || device_number(&entry.source) == wanted
                || MountedDisk::is_recorded(entry, p, t)
        }
        // Only file systems without a disk get major number 0.
        None if is_network_fs => entry.number.0 == 0 && entry.kind != BTRFS,
        None => !is_unrelated(entry, p),
    };

    Ok(mount_table()?.into_iter().rfind(|entry| entry.at == p.directory && is_match(entry)))
}

/// Whether the resource owns the whole file system, rather than one additional mount of it. Each btrfs subvolume may be a
/// separate resource.
fn owns_whole_fs(mount: &MountEntry, all: &[MountEntry], p: &Parameters) -> bool {
    let mut others = all.iter().take_while(|entry| *entry != mount || mount.kind == BTRFS);
    is_local(p) && others.all(|entry| entry == mount || entry.number != mount.number)
}

/// Records the disk of a mount. Skips btrfs, because another resource may later mount the same disk.
fn record_disk(entry: &MountEntry, p: &Parameters, t: &mut Terminal<'_>) -> Result<(), OcfError> {
    if entry.kind != BTRFS
        && owns_whole_fs(entry, &mount_table()?, p)
        && !MountedDisk::is_recorded(entry, p, t)
        && let Some(disk) = MountedDisk::of(entry, p)
    {
        disk.save_record(t);
    }
    Ok(())
}

pub fn validate(p: &Parameters) -> Result<(), OcfError> {
    if p.device.is_empty() {
        return Err(config_error("the device parameter is required".into()));
    }

    if p.is_shared && is_local(p) && !p.is_read_only_mount() && !CLUSTER_FS_TYPES.contains(&p.kind.as_str()) {
        return Err(config_error(format!(
            "running as a clone would corrupt {}: its file system does not support writes from several nodes",
            p.device
        )));
    }

    Ok(())
}

/// The source argument for mount(8). A device of the node daemon, such as a logical volume, is attached first.
fn mount_source(p: &Parameters, t: &Terminal<'_>) -> Result<PathBuf, OcfError> {
    if !is_local(p) || Path::new(&p.device).exists() {
        return Ok(PathBuf::from(&p.device));
    }

    let not_found =
        |reason: String| OcfError(OcfCode::Installed, format!("device {} not found: {reason}", p.device));
    let request = AttachRequest { name: p.device.clone(), ..AttachRequest::default() };
    let attached = tool::request::<Attach>(&t.root, &request, tool::LONG_REQUEST_TIMEOUT)
        .map_err(|e| not_found(e.to_string()))?;

    Ok(attached.path)
}

pub fn start(p: &Parameters, t: &mut Terminal<'_>) -> Result<OcfCode, OcfError> {
    validate(p)?;
    if let Some(mounted) = find_mount(p, t)? {
        check_identity(&mounted, p, t)?;
        check_attachment(&mounted, p, t)?;
        return record_disk(&mounted, p, t).map(|()| OcfCode::Success);
    }

    check_no_hidden_mounts(&p.directory)?;
    let source = mount_source(p, t)?;
    let number = is_local(p).then(|| device_number(&source)).flatten();
    if let Some(other) = mount_table()?.iter().find(|entry| Some(entry.number) == number) {
        return Err(generic(format!("{} is already mounted at {}", p.device, other.at.display())));
    }

    let kind = Some(p.kind.as_str()).filter(|kind| !["", "auto"].contains(kind)).map(|kind| ["-t", kind]);
    let runs_fsck =
        p.run_fsck == "force" || (p.run_fsck != "no" && UNJOURNALED_FS_TYPES.contains(&p.kind.as_str()));
    if runs_fsck && is_local(p) && MountedDisk::find_in_use(p, t).is_none() {
        t.print_stderr(&run_program(
            "fsck",
            Command::new("fsck").args(kind.iter().flatten()).arg("-p").arg(&source),
            FSCK_UNCORRECTED,
        )?);
    }

    if !p.directory.exists() {
        fs::create_dir_all(&p.directory)
            .map_err(|e| OcfError(OcfCode::Installed, format!("{}: {e}", p.directory.display())))?;
    }

    let mut mount = Command::new("mount");
    mount
        .args(kind.iter().flatten())
        .args((!p.options.is_empty()).then_some(["-o", &p.options]).iter().flatten());

    t.print_stderr(&run_program(
        "mount",
        mount.arg("--source").arg(&source).arg("--target").arg(&p.directory),
        1,
    )?);

    // With `nofail` or `bg`, mount(8) can succeed without mounting anything.
    let mounted = find_mount(p, t)?;
    let mounted = mounted.ok_or_else(|| {
        generic(format!("mount succeeded, but nothing is mounted at {}", p.directory.display()))
    })?;

    MountedDisk::remove_records(p, t)?;
    record_disk(&mounted, p, t).map(|()| OcfCode::Success)
}

pub fn monitor(p: &Parameters, t: &mut Terminal<'_>) -> Result<OcfCode, OcfError> {
    let Some(entry) = find_mount(p, t)? else {
        return match MountedDisk::find_in_use(p, t) {
            Some(_) => Err(generic(format!(
                "{} is no longer mounted at {}, but is still in use",
                p.device,
                p.directory.display()
            ))),
            None => MountedDisk::remove_records(p, t).map(|()| OcfCode::NotRunning),
        };
    };

    check_identity(&entry, p, t)?;
    record_disk(&entry, p, t)?;
    check_attachment(&entry, p, t)?;

    match p.depth()? {
        10 if device_number(&entry.source).is_some() => {
            read_first_block(&entry.source).map_err(|e| generic(format!("{}: {e}", p.device)))?;
        }
        20 => check_write_and_read(&p.status_file)?,
        _ => {}
    }

    Ok(OcfCode::Success)
}

/// Fails if the mount is on a block device that the daemon has detached by force, as it does after a crash or an eviction. The mount
/// stays in the kernel's table, but all I/O fails until the file system is mounted again.
fn check_attachment(entry: &MountEntry, p: &Parameters, t: &Terminal<'_>) -> Result<(), OcfError> {
    let source = entry.source.to_string_lossy();
    if !["/dev/loop", "/dev/nbd", "/dev/ublkb"].iter().any(|kind| source.starts_with(kind)) {
        return Ok(());
    }

    // While no daemon is running, I/O to its devices blocks until one starts. The read below would block too, so skip the check.
    let Ok(attached) = tool::query::<ListAttachments>(&t.root) else { return Ok(()) };
    let is_device_or_partition =
        |path: &str| source.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('p'));
    if attached.iter().filter_map(|attachment| attachment.path.to_str()).any(is_device_or_partition) {
        return Ok(());
    }

    // The daemon does not list the device. If another program owns this loop or NBD device, the read succeeds. After a forced
    // detach it fails, and the device node may be missing too.
    read_first_block(&entry.source).map_err(|e| {
        let directory = p.directory.display();
        generic(format!(
            "{directory} is mounted from {source}, which is no longer connected to {}: {e}",
            p.device
        ))
    })
}

/// Reads the first block from the disk itself, bypassing the page cache.
fn read_first_block(device: &Path) -> std::io::Result<()> {
    use rustix::fs::{Mode, OFlags};
    const BLOCK: usize = 4096;

    let file = rustix::fs::open(device, OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty())?;
    let mut buffer = vec![0; 2 * BLOCK];
    let at = buffer.as_ptr().align_offset(BLOCK);
    fs::File::from(file).read_exact(&mut buffer[at..at + BLOCK])
}
