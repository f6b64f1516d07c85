//! Records the disks of replicas that no configuration file describes, such as those that `drbdsetup attach` has set up.
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;

use base::Root;
use linux::disks;
use replicator_formats::conf::MetaDisk;
use replicator_formats::ondisk::MetadataLocation;
use runtime::state::{self, StateError};
use serde::{Deserialize, Serialize};

use crate::guard::stacking::Stack;

const FILE: &str = "/var/lib/plinth/replica-disks";
const LOCK_FILE: &str = "/run/plinth/replica-disks.lock";

/// Where a volume's data and metadata are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumePaths {
    pub minor: u32,
    pub disk: String,
    pub meta_disk: MetaDisk,
}

impl VolumePaths {
    pub fn metadata(&self) -> (&str, MetadataLocation) {
        match &self.meta_disk {
            MetaDisk::Internal => (&self.disk, MetadataLocation::Internal),
            MetaDisk::Dedicated(path) => (path, MetadataLocation::Flexible),
            MetaDisk::Indexed(path, index) => (path, MetadataLocation::Indexed(*index)),
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Records {
    volumes: Vec<VolumePaths>,
}

impl state::Stored for Records {
    const VERSION: u32 = 1;
}

pub(crate) fn load(root: &Root) -> Result<Vec<VolumePaths>, StateError> {
    Ok(state::read::<Records>(&root.join(FILE))?.unwrap_or_default().volumes)
}

/// Removes the obsolete records, and adds `new`.
fn update(
    root: &Root,
    is_obsolete: impl Fn(&VolumePaths) -> bool,
    new: Option<VolumePaths>,
) -> io::Result<()> {
    if new.is_none() && !load(root)?.iter().any(&is_obsolete) {
        return Ok(());
    }

    let lock_path = root.join(LOCK_FILE);
    lock_path.parent().map_or(Ok(()), state::make_dir)?;
    let lock = File::options().append(true).create(true).mode(0o600).open(lock_path)?;
    lock.lock()?;

    let volumes = load(root)?.into_iter().filter(|old| !is_obsolete(old)).chain(new).collect();
    Ok(state::write(&root.join(FILE), &Records { volumes }, 0o644)?)
}

fn is_same_disk(a: &str, b: &str) -> bool {
    a == b || Stack::at(a).is_same(&Stack::at(b))
}

/// Guards a volume's disks until [`forget_metadata`] or [`forget_disk`].
pub fn record_disks(root: &Root, minor: u32, disk: &str, meta_disk: &MetaDisk) -> io::Result<()> {
    let meta_disk = match meta_disk {
        MetaDisk::Internal => MetaDisk::Internal,
        MetaDisk::Dedicated(path) => MetaDisk::Dedicated(disks::stable_path(path)),
        MetaDisk::Indexed(path, index) => MetaDisk::Indexed(disks::stable_path(path), *index),
    };
    let new = VolumePaths { minor, disk: disks::stable_path(disk), meta_disk };

    update(root, |old| is_same_disk(&old.disk, disk), Some(new))
}

/// Drops the record of a disk that a configuration file now describes.
pub fn forget_disk(root: &Root, disk: &str) -> io::Result<()> {
    update(root, |old| is_same_disk(&old.disk, disk), None)
}

/// Drops the record of the volume whose metadata was at this location.
pub fn forget_metadata(root: &Root, path: &str, location: MetadataLocation) -> io::Result<()> {
    update(root, |old| old.metadata().1 == location && is_same_disk(old.metadata().0, path), None)
}
