//! Finds pools on unused disks, and turns one copy of a replicated pool into a pool on this host.
use std::rc::Rc;
use std::sync::Arc;

use base::shell_command;
use linux::disks;
use pool_api::operations::{CopyState, FoundPool, PoolDefinition};
use pool_catalog::{ErrorKind, PoolResult};
use pool_store::layout::{self, DiskContents};
use pool_store::{DiskIo, DiskSet};
use replicator_formats::ondisk::{
    BLOCK_BYTES, LogStripes, MetadataLayout, MetadataLocation, Superblock, SuperblockFlags,
};
use scrub::DiskStore;

use crate::claims::{answering_portal, serving_host};
use crate::disks::PoolDisk;
use crate::host::PoolHost;
use crate::integrity::{DiskPlace, PoolIntegrity, store_error};

pub(crate) fn replica_superblock(disk: &PoolDisk) -> Option<Superblock> {
    let bytes = disk.device.geometry().size_bytes;
    let offset =
        MetadataLayout::new(MetadataLocation::Internal, bytes, LogStripes::default()).ok()?.superblock;

    Some(
        Superblock::decode(&disk.read(offset, BLOCK_BYTES as usize).ok()?, MetadataLocation::Internal, bytes)
            .ok()?
            .0,
    )
}

fn copy_state(disk: &PoolDisk, is_clustered: bool) -> CopyState {
    let superblock = replica_superblock(disk);
    // An abandoned `add-peer` leaves the pool unmarked on both disks. The source is inconsistent only until it gets its first generation.
    let has_generation =
        superblock.as_ref().is_some_and(|found| found.current > Superblock::default().current | 1);

    match superblock.map(|superblock| superblock.flags) {
        Some(flags) if has_generation && !flags.has(SuperblockFlags::CONSISTENT) => CopyState::Incomplete,
        _ if !is_clustered => CopyState::Only,
        None => CopyState::Shared,
        Some(flags) if !flags.has(SuperblockFlags::CONSISTENT) => CopyState::Incomplete,
        Some(flags) if !flags.has(SuperblockFlags::WAS_UP_TO_DATE) => CopyState::Stale,
        Some(flags) if flags.has(SuperblockFlags::PEER_OUTDATED) => CopyState::Newest,
        Some(_) => CopyState::MaybeStale,
    }
}

fn examine(host: &dyn PoolHost, path: &str) -> PoolResult<Option<FoundPool>> {
    // Closing a disk that was open for writing makes udev scan it, so only those with a pool are opened that way.
    if path.starts_with("/dev/")
        && (host.provides_device(path)
            || !matches!(layout::probe(&*PoolDisk::inspect(path)?)?, DiskContents::Pool { .. }))
    {
        return Ok(None);
    }

    let disk = if remote::is_image(path) {
        PoolDisk::inspect_image(path)?
    } else {
        PoolDisk::open_local(host, path)?
    };
    let DiskContents::Pool { name, uuid, is_clustered } = layout::probe(&*disk)? else { return Ok(None) };
    let (_, label) = layout::describe(&*disk)?;

    Ok(Some(FoundPool {
        name,
        uuid,
        disk: path.to_owned(),
        format: label.as_ref().map_or(1, |label| label.format()),
        index: label.as_ref().map_or(0, |label| label.index),
        disk_count: label.as_ref().map_or(1, |label| label.members.len()),
        encrypted: label.as_ref().is_some_and(|label| label.encryption.is_some()),
        copy: copy_state(&disk, is_clustered),
        generation: label.as_ref().map(|label| label.generation),
        portals: label.as_ref().map(|label| label.service.portals.clone()).unwrap_or_default(),
        node: label.map(|label| base::text::escape_unprintable(&label.service.node).to_string()),
    }))
}

/// Without `paths`, this examines all disks, and leaves out those that are in use, too small or unreadable.
pub(crate) fn find(host: &dyn PoolHost, paths: &[String]) -> PoolResult<Vec<FoundPool>> {
    let mut found: Vec<FoundPool> = if paths.is_empty() {
        disks::scan(host.root()).iter().filter_map(|disk| examine(host, &disk.path).ok()?).collect()
    } else {
        paths.iter().filter_map(|path| examine(host, path).transpose()).collect::<PoolResult<_>>()?
    };

    let all = found.clone();
    for pool in found.iter_mut().filter(|pool| pool.copy == CopyState::Only) {
        if all.iter().any(|other| {
            other.uuid == pool.uuid && other.index == pool.index && other.generation > pool.generation
        }) {
            pool.copy = CopyState::Stale;
        }
    }

    Ok(found)
}

/// A disk with its path.
pub(crate) type OpenDisk = (String, Rc<PoolDisk>);

/// Opens the disks of the pool `name`, and sorts them by their numbers.
pub(crate) fn open_disks(host: &dyn PoolHost, name: &str, paths: &[String]) -> PoolResult<Vec<OpenDisk>> {
    let mut found = Vec::new();
    let mut labels = Vec::new();

    for (position, path) in paths.iter().enumerate() {
        let refuse = |reason: &str| Err(ErrorKind::Refused.error(format!("{path} {reason}")));
        if paths[..position].contains(path) {
            return refuse("is given twice");
        }

        let disk = PoolDisk::open_local(host, path)?;
        let label = layout::read_label(&*disk)?;

        match (layout::probe(&*disk)?, &label) {
            (DiskContents::Pool { name: other, .. }, _) if other != name => {
                return refuse(&format!("holds pool {other}; import it under that name"));
            }
            (DiskContents::Pool { .. }, _) => {}
            (DiskContents::Claimed(_), Some(label)) if label.index > 0 => {}
            _ => return refuse("holds no pool"),
        }
        found.push((label.as_ref().map_or(0, |label| label.index), (path.clone(), disk)));
        labels.push(label);
    }

    // A label may be from before the last removal of a disk.
    if let Some(order) = layout::member_order(&labels) {
        for (position, (index, (path, _))) in found.iter_mut().enumerate() {
            *index = order.iter().position(|member| *member == Some(position)).ok_or_else(|| {
                ErrorKind::Refused.error(format!(
                    "{path} is not a current disk of the pool; name only the others with --disk"
                ))
            })?;
        }
    }
    found.sort_by_key(|(index, _)| *index);

    let disks = Vec::from_iter(found.into_iter().map(|(_, disk)| disk));
    layout::check_members(&DiskSet::new(disks.iter().map(|(_, disk)| disk.member()).collect())?).map_err(
        |error| {
            ErrorKind::Refused.error(format!("{error}; see `plinth pool import` for a list of the disks"))
        },
    )?;

    Ok(disks)
}

/// Refuses disks that may be served elsewhere, or that cannot be used.
fn check_copies(
    name: &str,
    disks: &[OpenDisk],
    uuid: &str,
    is_clustered: bool,
    accepts_copy: bool,
) -> PoolResult {
    let states = Vec::from_iter(disks.iter().map(|(_, disk)| copy_state(disk, is_clustered)));

    for ((path, _), state) in disks.iter().zip(&states) {
        let advice = match state {
            CopyState::Only => continue,
            CopyState::Shared => {
                format!("serve it with `{}`", shell_command!("plinth pool create --shared --adopt {}", uuid))
            }
            CopyState::Incomplete => "import the other node's disk".to_owned(),
            CopyState::Stale if states.iter().any(|other| other != state) => {
                "import the other node's disk".to_owned()
            }
            _ if accepts_copy => continue,
            _ => "if the other node will never serve the pool again, add --force".to_owned(),
        };
        return Err(ErrorKind::Refused
            .error(format!("{path} belongs to the clustered pool {name}, and is {state}; {advice}")));
    }

    Ok(())
}

/// Takes a pool out of its former cluster, if it had one. Returns its UUID.
pub(crate) fn prepare(
    host: &Arc<dyn PoolHost>,
    disks: &[OpenDisk],
    pool: &PoolDefinition,
    accepts_copy: bool,
) -> PoolResult<String> {
    let (_, first) = &disks[0];
    let DiskContents::Pool { uuid, is_clustered, .. } = layout::probe(&**first)? else {
        return Err(ErrorKind::Refused.error(format!("{} holds no pool", pool.device)));
    };
    let service = layout::read_label(&**first)?.map(|label| label.service).unwrap_or_default();
    check_copies(&pool.name, disks, &uuid, is_clustered, accepts_copy)?;

    if !accepts_copy && let Some(portal) = serving_host(&**first) {
        return Err(ErrorKind::InUse.error(format!(
            "the host at {portal} still serves pool {}; run `{}` there, or if it no longer has these disks, add --force",
            pool.name,
            base::shell_command!("plinth pool export {}", pool.name)
        )));
    }

    if is_clustered {
        if let Some(portal) = answering_portal(&service.portals) {
            return Err(ErrorKind::Refused.error(format!(
                "the address {portal} of pool {} still answers, so stop the node that has it, or rejoin with `plinth pool replace-node` there",
                pool.name
            )));
        }

        leave_cluster(host, disks, pool)?;
    }

    // A replica's metadata would not know of the writes from now on.
    for (_, disk) in disks {
        disk.erase_behind_pool()?;
    }

    Ok(uuid)
}

fn leave_cluster(host: &Arc<dyn PoolHost>, disks: &[OpenDisk], pool: &PoolDefinition) -> PoolResult {
    let mut protected = Vec::new();

    for (index, (path, disk)) in disks.iter().enumerate() {
        if let Some((label, superblock)) = layout::read_label(&**disk)?.zip(replica_superblock(disk)) {
            let mut store = DiskStore::at(&disk.device, &label.checksums).map_err(store_error)?;
            if !store.has_stamp(superblock.checksum_stamp) {
                store.distrust().map_err(store_error)?;
            }
        }
        protected.push(PoolIntegrity::open(
            host,
            &DiskPlace { pool, index, path, label: None },
            Rc::clone(disk),
            None,
        )?);
    }

    layout::set_clustered(
        &DiskSet::new(protected.iter().map(|(_, disk)| disk.member()).collect())?,
        false,
        tool::time::now(),
    )
}
