//! Finds the disks of pools by their identities.

use base::Root;
use linux::disks::{self, DiskUser};
use pool_api::operations::{PoolDefinition, PoolKind};
use pool_catalog::{ErrorKind, PoolResult};
use pool_store::DiskIo;
use pool_store::layout::{self, DiskContents};

use crate::disks::PoolDisk;

/// Whether a disk has this number in the pool with this UUID.
pub(crate) fn is_member(disk: &dyn DiskIo, uuid: &str, index: usize) -> bool {
    let is_own = matches!(layout::probe(disk), Ok(DiskContents::Pool { uuid: found, .. } | DiskContents::Claimed(found)) if found == uuid);

    is_own && layout::read_label(disk).is_ok_and(|label| label.map_or(0, |label| label.index) == index)
}

/// Whether the disk at `path` belongs to a single-host pool whose configuration still lists a removed disk. Its number there is outdated.
pub(crate) fn is_renumbered(pool: &PoolDefinition, path: &str, uuid: &str) -> bool {
    let count = pool.devices().count();
    let label = || layout::read_label(&*PoolDisk::inspect(path).ok()?).ok()?;

    count > 1
        && label()
            .is_some_and(|label| label.uuid == uuid && label.removals > 0 && label.members.len() < count)
}

/// The current name of the disk that `user` knows as `path`. `member` has the UUID of the pool on it, and its number there.
pub(crate) fn resolve(
    root: &Root,
    user: &DiskUser,
    path: &str,
    member: Option<(&str, usize)>,
) -> PoolResult<String> {
    let has_label = |path: &str| {
        member
            .zip(PoolDisk::inspect(path).ok())
            .is_some_and(|((uuid, index), disk)| is_member(&*disk, uuid, index))
    };

    disks::resolve(root, user, path, member.map(|_| &has_label as _))
        .map_err(|error| ErrorKind::Storage.error(error))
}

pub(crate) fn user(pool: &PoolDefinition, index: usize) -> DiskUser {
    match pool.kind {
        PoolKind::Shared => DiskUser::Cluster(pool.device.clone()),
        _ => DiskUser::of_pool(&pool.name, index),
    }
}

/// Records that a disk of the pool was found under the name `current`. A replica records its own disk.
pub(crate) fn bind(root: &Root, pool: &PoolDefinition, index: usize, current: &str) {
    if pool.kind != PoolKind::Replicated
        && let Some(path) = pool.devices().nth(index)
        && let Err(error) = disks::bind(root, &user(pool, index), path, current, pool.kind == PoolKind::Local)
    {
        tracing::warn!(pool = %pool.name, %error, "cannot record the disk's identity");
    }
}
