//! Where GFS2s are mounted.

use std::path::{Path, PathBuf};

pub use service::mounts::{Place, all};

/// What the kernel calls our mounts.
pub const TYPE: &str = gfs2_fs::api::MOUNT_TYPE;

/// Where a GFS2 of that device is mounted, by us or by the kernel.
pub fn of_device(name: &str) -> Option<PathBuf> {
    let real = std::fs::canonicalize(name).ok();
    let is_it = |source: &PathBuf| {
        source.is_absolute() && (source == Path::new(name) || Some(source) == real.as_ref())
    };
    all()
        .ok()?
        .into_iter()
        .find(|place| place.kind.ends_with("gfs2") && is_it(&place.source))
        .map(|place| place.at)
}
