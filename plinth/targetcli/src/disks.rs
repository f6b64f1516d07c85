//! Examines and creates the files and devices behind storage objects.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use attach::api::{DeviceView, ListDevices};
use base::Root;
use linux::disks::{Bindings, Disk, DiskUser};
use linux::users::OpenFiles;
use runtime::control::CallError;
use runtime::state;
use rustix::fs::FallocateFlags;

use crate::error::{Error, Result};
use crate::state::PRIVATE_MODE;

pub const DEFAULT_BLOCK_BYTES: u32 = 512;

/// A file or device.
pub struct DiskInfo {
    pub is_device: bool,
    pub size_bytes: u64,
    pub block_bytes: u32,
}

/// The daemon's own device with this name, such as a logical volume or a replica. It need not have a file in /dev.
fn daemon_device(root: &Root, path: &str) -> Result<Option<DeviceView>> {
    let devices = match tool::query::<ListDevices>(root) {
        Ok(devices) => devices,
        Err(CallError::NoDaemon { .. }) => return Ok(None),
        Err(error) => return Err(Error::Devices(error)),
    };

    let is_match = |device: &DeviceView| {
        device.name == path
            || device.aliases.iter().any(|alias| alias == path)
            || device.attached.as_deref().is_some_and(|attached| is_same(attached, Path::new(path)))
    };
    Ok(devices.into_iter().find(is_match))
}

/// Describes the disk at `path`. Returns `None` if there is nothing.
pub fn examine(root: &Root, path: &str) -> Result<Option<DiskInfo>> {
    if let Some(DeviceView { size_bytes, block_bytes, .. }) = daemon_device(root, path)? {
        return Ok(Some(DiskInfo { is_device: true, size_bytes, block_bytes }));
    }

    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::io("examine", path, error)),
    };

    if metadata.file_type().is_block_device() {
        return block_device(path).map(Some).map_err(|error| Error::io("open", path, error));
    }
    if !metadata.is_file() {
        return Err(Error::NotFile(path.to_owned()));
    }

    Ok(Some(DiskInfo { is_device: false, size_bytes: metadata.len(), block_bytes: DEFAULT_BLOCK_BYTES }))
}

fn block_device(path: &str) -> io::Result<DiskInfo> {
    let mut file = File::open(path)?;
    let size_bytes = io::Seek::seek(&mut file, io::SeekFrom::End(0))?;

    Ok(DiskInfo { is_device: true, size_bytes, block_bytes: rustix::fs::ioctl_blksszget(&file)? })
}

/// Whether two paths lead to the same file or device.
pub fn is_same(one: &Path, other: &Path) -> bool {
    let identity = |path: &Path| {
        let metadata = fs::metadata(path).ok()?;
        let is_device = metadata.file_type().is_block_device();

        Some(if is_device { (metadata.rdev(), None) } else { (metadata.dev(), Some(metadata.ino())) })
    };

    one == other || identity(one).is_some_and(|found| identity(other) == Some(found))
}

/// Refuses a disk that is in use, or that belongs to a replica, a pool or the cluster, even while that is stopped.
pub fn check_unused(root: &Root, path: &str) -> Result {
    replicator_api::guard::check_writable(root, path)
        .map_err(|source| Error::ReplicaDisk { path: path.to_owned(), source })?;

    match user(root, path)? {
        Some(user) => Err(Error::DiskInUse { path: path.to_owned(), user }),
        None => Ok(()),
    }
}

fn user(root: &Root, path: &str) -> Result<Option<String>> {
    let bindings = Bindings::load(root)?;
    let disk = Disk::at(path);
    let mut users = disk.iter().flat_map(|disk| bindings.on(disk)).map(|binding| &binding.user);

    // The record of a LUN's disk outlives the LUN.
    if let Some(user) = users.find(|user| !matches!(user, DiskUser::Lun(..) | DiskUser::FormerLun(_))) {
        return Ok(Some(user.to_string()));
    }
    if target_cli::is_used_by_system(path) {
        return Ok(Some("the system: it is mounted, swap, or part of another device".into()));
    }

    Ok(match daemon_device(root, path)? {
        Some(device) => device.users.into_iter().next(),
        None => OpenFiles::scan(&[std::process::id()]).of(path),
    })
}

/// A backing file that is removed again unless its command succeeds.
pub struct NewFile(Option<PathBuf>);

impl NewFile {
    pub fn create(path: &Path, bytes: u64, is_sparse: bool) -> Result<NewFile> {
        let failed = |error| Error::io("create", path, error);
        let file =
            File::options().write(true).create_new(true).mode(PRIVATE_MODE).open(path).map_err(failed)?;
        let created = NewFile(Some(path.to_owned()));

        let size = || -> io::Result<()> {
            file.set_len(bytes)?;
            if !is_sparse {
                rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
            }

            file.sync_all()?;
            path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
        };

        size().map(|()| created).map_err(failed)
    }

    pub fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if let Some(path) = &self.0
            && let Err(error) = state::remove_if_exists(path)
        {
            tool::output::print_stderr(format_args!("cannot remove {}: {error}\n", path.display()));
        }
    }
}
