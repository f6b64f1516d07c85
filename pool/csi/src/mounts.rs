//! The mount table, and bind mounts.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

use runtime::service::mounts::{MountEntry, parse_mountinfo};

use crate::CsiResult;
use crate::programs::{file_error, run};
use crate::sysfs::Disk;

const MOUNT_TABLE: &str = "/proc/self/mountinfo";
/// The index of the options of a mount itself, as opposed to those of its file system. See `proc_pid_mountinfo(5)`.
const MOUNT_OPTIONS_FIELD: usize = 5;

pub struct Mount {
    pub entry: MountEntry,
    /// How it was mounted. A file system that has turned read-only after an error does not change this.
    pub is_read_only: bool,
}

impl Mount {
    pub fn all() -> CsiResult<Vec<Mount>> {
        let table = fs::read(MOUNT_TABLE).map_err(file_error(MOUNT_TABLE))?;
        let parse = |line: &[u8]| {
            let options = line.split(|byte| *byte == b' ').nth(MOUNT_OPTIONS_FIELD)?;
            Some(Mount { entry: parse_mountinfo(line).pop()?, is_read_only: options.starts_with(b"ro") })
        };

        Ok(table.split(|byte| *byte == b'\n').filter_map(parse).collect())
    }

    /// Finds a mount without accessing it, because its disk may have failed.
    pub fn at(path: &str) -> CsiResult<Option<Mount>> {
        let path = Path::new(path);
        let directory = path.parent().and_then(|dir| dir.canonicalize().ok());
        let resolved = directory.zip(path.file_name()).map(|(dir, name)| dir.join(name));

        Ok(Mount::all()?.into_iter().rfind(|mount| Some(&mount.entry.at) == resolved.as_ref()))
    }

    /// Finds any mount of a disk's file system or device file.
    pub fn of_disk(disk: &Disk) -> CsiResult<Option<Mount>> {
        let is_match = |Mount { entry, .. }: &Mount| {
            Disk::with_number(entry.number).is_ok_and(|found| found == *disk)
                || entry.kind == "devtmpfs" && entry.root.ends_with(disk.name())
        };

        Ok(Mount::all()?.into_iter().find(is_match))
    }

    /// Whether this is a volume's file system, and not its device file.
    pub fn is_file_system(&self) -> bool {
        self.entry.root == Path::new("/")
    }

    pub fn disk(&self) -> CsiResult<Disk> {
        let MountEntry { number, at, root, .. } = &self.entry;

        // The kernel removes the NVMe disk of an unmapped volume at once, and may give its number to another volume's.
        let is_removed =
            root.to_str().is_some_and(|name| name.starts_with("/nvme") && name.ends_with("//deleted"));
        let disk = match self.is_file_system() {
            true => Disk::with_number(*number),
            false if is_removed => Err(ErrorKind::NotFound.into()),
            false => Disk::at(at),
        };

        disk.map_err(|error| file_error(&at.to_string_lossy())(format!("cannot find its disk: {error}")))
    }

    /// Finds a pod's mount of this staging mount. The staging mount itself can appear under several paths, which all end alike.
    pub fn published_copy(&self) -> CsiResult<Option<Mount>> {
        let staged = &self.entry;
        let is_copy = |Mount { entry, .. }: &Mount| {
            entry.number == staged.number
                && entry.root.starts_with(&staged.root)
                && !entry.at.ends_with(staged.at.file_name().unwrap_or_default())
        };

        Ok(Mount::all()?.into_iter().find(is_copy))
    }
}

pub fn bind(source: &str, path: &str) -> CsiResult<()> {
    let created = if Path::new(source).is_dir() {
        fs::create_dir_all(path)
    } else {
        File::options().create(true).append(true).open(path).map(drop)
    };

    created.map_err(file_error(path))?;
    run(&["mount", "-o", "bind", source, path])
}

fn intermediate_path(path: &str) -> String {
    format!("{}.read-only", path.trim_end_matches('/'))
}

/// Mounts propagate from the driver's container to the node, but remounts do not. So this binds a mount that is read-only already.
pub fn bind_read_only(source: &str, path: &str) -> CsiResult<()> {
    let intermediate = intermediate_path(path);
    remove_mount_point(&intermediate)?;

    let result = bind(source, &intermediate)
        .and_then(|()| run(&["mount", "-o", "remount,bind,ro", &intermediate]))
        .and_then(|()| bind(&intermediate, path));

    result.and(remove_mount_point(&intermediate))
}

/// Reverts a bind, even an interrupted one. It never deletes data.
pub fn unbind(path: &str) -> CsiResult<()> {
    remove_mount_point(&intermediate_path(path))?;
    remove_mount_point(path)
}

fn remove_mount_point(path: &str) -> CsiResult<()> {
    if Mount::at(path)?.is_some() {
        run(&["umount", path])?;
    }

    match fs::symlink_metadata(path) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        Ok(file) if file.is_file() && file.len() == 0 => fs::remove_file(path),
        _ => fs::remove_dir(path),
    }
    .map_err(file_error(path))
}
