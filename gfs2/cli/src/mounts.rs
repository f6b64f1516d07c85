//! Finds GFS2 mounts in the mount table.

use std::path::{Path, PathBuf};

pub use runtime::service::mounts::{MountEntry, all};

/// The file system type of Plinth's mounts in the kernel's mount table.
pub const TYPE: &str = gfs2_engine::api::MOUNT_TYPE;

/// The mount point of the GFS2 file system on a device, whether Plinth or the kernel's GFS2 mounted it.
pub fn of_device(name: &str) -> Option<PathBuf> {
    let real = std::fs::canonicalize(name).ok();
    let is_match = |source: &PathBuf| {
        source.is_absolute() && (source == Path::new(name) || Some(source) == real.as_ref())
    };

    all()
        .ok()?
        .into_iter()
        .find(|entry| entry.kind.ends_with("gfs2") && is_match(&entry.source))
        .map(|entry| entry.at)
}
