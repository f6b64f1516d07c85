//! Opens the disks of a pool that is not running, for reading.

use std::rc::Rc;
use std::sync::Arc;

use base::Root;
use checksums::Access;
use pool_api::operations::PoolDefinition;
use pool_catalog::PoolResult;
use pool_crypto::{DataKey, KeySlots};
use pool_store::{DiskIo, OfflinePool, layout};
use scrub::{CheckedDisk, DiskStore};

use crate::disk_names;
use crate::disks::PoolDisk;
use crate::import::replica_superblock;
use crate::integrity::store_error;

/// The current names of those disks of a local pool that are present.
pub fn present_disks(root: &Root, pool: &PoolDefinition) -> Vec<String> {
    let resolve = |(index, path): (usize, &String)| {
        disk_names::resolve(root, &disk_names::user(pool, index), path, None).ok()
    };

    pool.devices()
        .enumerate()
        .filter_map(resolve)
        .filter(|path| std::path::Path::new(path).exists())
        .collect()
}

/// The disk with verified reads, if it has current checksums.
fn with_checksums(disk: &PoolDisk) -> PoolResult<Option<Rc<PoolDisk>>> {
    let Some(label) = layout::read_label(disk)? else { return Ok(None) };
    let checked = CheckedDisk {
        device: Arc::clone(&disk.device),
        uncached: None,
        bytes: disk.usable_bytes().max(label.bytes),
    };
    let mut store = DiskStore::at(&disk.device, &label.checksums).map_err(store_error)?;

    match replica_superblock(disk).filter(|_| label.is_clustered) {
        Some(superblock) if !store.has_stamp(superblock.checksum_stamp) => return Ok(None),
        Some(_) => {}
        None => store.recover(&checked),
    }

    store.verifier(&checked).map(|device| disk.with_layer(device.with_access(Access::Normal))).transpose()
}

/// Also returns the disks that have no checksums of their own.
pub fn open_offline(
    paths: &[String],
    unlock: &dyn Fn(&KeySlots) -> PoolResult<DataKey>,
) -> PoolResult<(OfflinePool, Vec<String>)> {
    let mut disks: Vec<Rc<dyn DiskIo>> = Vec::new();
    let mut unverified = Vec::new();

    for path in paths {
        let disk = PoolDisk::open_offline(path)?;
        let checked = with_checksums(&disk)?;

        unverified.extend(checked.is_none().then(|| path.clone()));
        disks.push(checked.unwrap_or(disk));
    }

    Ok((OfflinePool::open(disks, unlock)?, unverified))
}
