//! Finds the disks of pools by their identities.
use base::Root;
use disks::DiskUser;
use pool_catalog::{ErrorKind, PoolResult};
use pool_client::operations::{PoolDefinition, PoolKind};
use pool_store::layout::{self, DiskContents};

use crate::disks::PoolDisk;

/// The current name of the disk that `user` knows as `path`. `uuid` is that of the pool on it.
pub(crate) fn resolve(root: &Root, user: &DiskUser, path: &str, uuid: Option<&str>) -> PoolResult<String> {
    let has_label = |path: &str| {
        let contents = PoolDisk::inspect(path).and_then(|disk| layout::probe(&*disk));
        matches!(contents, Ok(DiskContents::Pool { uuid: found, .. } | DiskContents::Claimed(found)) if Some(found.as_str()) == uuid)
    };

    disks::resolve(root, user, path, uuid.map(|_| &has_label as _))
        .map_err(|error| ErrorKind::Storage.error(error))
}

pub(crate) fn user(pool: &PoolDefinition) -> DiskUser {
    match pool.kind {
        PoolKind::Shared => DiskUser::Cluster(pool.device.clone()),
        _ => DiskUser::Pool(pool.name.clone()),
    }
}

/// Records that the pool was found on the disk `current`. A replica records its own disk.
pub(crate) fn bind(root: &Root, pool: &PoolDefinition, current: &str) {
    if pool.kind != PoolKind::Replicated
        && let Err(error) =
            disks::bind(root, &user(pool), &pool.device, current, pool.kind == PoolKind::Local)
    {
        tracing::warn!(pool = %pool.name, %error, "cannot record the disk's identity");
    }
}
