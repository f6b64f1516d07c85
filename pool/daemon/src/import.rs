//! Finds pools on unused disks, and turns one copy of a replicated pool into a pool on this host.
use std::net::{SocketAddr, TcpStream};
use std::rc::Rc;
use std::time::Duration;

use pool_catalog::{ErrorKind, PoolResult, names};
use pool_client::operations::{CopyState, FoundPool, PoolDefinition};
use pool_store::DiskIo;
use pool_store::layout::{self, DiskContents};
use replicator_ondisk::{
    BLOCK_BYTES, LogStripes, MetadataLayout, MetadataLocation, Superblock, SuperblockFlags,
};
use scrub::DiskStore;

use crate::disks::PoolDisk;
use crate::host::PoolHost;
use crate::integrity::{PoolIntegrity, store_error};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of portals that a label records.
pub(crate) const PORTALS_MAX: usize = 4;

fn replica_superblock(disk: &PoolDisk) -> Option<Superblock> {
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

    let disk = PoolDisk::open_local(host, path)?;
    let DiskContents::Pool { name, uuid, is_clustered } = layout::probe(&*disk)? else { return Ok(None) };
    let (_, label) = layout::describe(&*disk)?;

    Ok(Some(FoundPool {
        name,
        uuid,
        disk: path.to_owned(),
        format: 1 + u32::from(label.is_some()),
        copy: copy_state(&disk, is_clustered),
        generation: label.as_ref().map(|label| label.generation),
        node: label.map(|label| base::text::escape_unprintable(&label.service.node).to_string()),
    }))
}

/// Without `paths`, this examines all disks, and leaves out those that are in use, too small or unreadable.
pub(crate) fn find(host: &dyn PoolHost, paths: &[String]) -> PoolResult<Vec<FoundPool>> {
    if paths.is_empty() {
        return Ok(disks::Disk::all().iter().filter_map(|disk| examine(host, &disk.path).ok()?).collect());
    }

    paths.iter().filter_map(|path| examine(host, path).transpose()).collect()
}

/// Takes the pool on `disk` out of its former cluster, if it had one. Returns the name that its target had.
pub(crate) fn prepare(
    host: &dyn PoolHost,
    disk: &Rc<PoolDisk>,
    pool: &PoolDefinition,
    accepts_copy: bool,
) -> PoolResult<Option<String>> {
    let PoolDefinition { name, device, .. } = pool;
    let (uuid, state) = match layout::probe(&**disk)? {
        DiskContents::Pool { name: found, uuid, is_clustered } if found == *name => {
            (uuid, copy_state(disk, is_clustered))
        }
        _ => return Ok(None),
    };
    let (_, label) = layout::describe(&**disk)?;
    let target = label
        .as_ref()
        .map(|label| label.service.target.clone())
        .filter(|target| names::check_target(target).is_ok());

    let refuse = |advice: String| {
        Err(ErrorKind::Refused
            .error(format!("{device} belongs to the clustered pool {name}, and is {state}; {advice}")))
    };
    let mut portals = label
        .iter()
        .flat_map(|label| &label.service.portals)
        .take(PORTALS_MAX)
        .filter_map(|portal| portal.parse::<SocketAddr>().ok());
    match state {
        CopyState::Only => return Ok(target),
        CopyState::Shared => {
            return refuse(format!("serve it with `plinth pool create --shared --adopt {uuid}`"));
        }
        CopyState::Incomplete => return refuse("import the other node's disk".to_owned()),
        _ if !accepts_copy => {
            return refuse("if the other node will never serve the pool again, add --force".to_owned());
        }
        _ => {}
    }
    if let Some(portal) = portals.find(|portal| TcpStream::connect_timeout(portal, CONNECT_TIMEOUT).is_ok()) {
        return refuse(format!(
            "the pool's address {portal} still answers, so stop the node that has it, or rejoin with `plinth pool replace-node` there"
        ));
    }

    if let Some((label, superblock)) = label.zip(replica_superblock(disk)) {
        let mut store = DiskStore::at(&disk.device, &label.checksums).map_err(store_error)?;
        if !store.has_stamp(superblock.checksum_stamp) {
            store.distrust().map_err(store_error)?;
        }
    }
    let (_integrity, checked) = PoolIntegrity::open(host, pool, Rc::clone(disk), None)?;
    layout::set_clustered(&*checked, false, tool::time::now()).map(|()| target)
}
