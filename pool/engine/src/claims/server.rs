//! Finds out whether another host or cluster serves the pool on a disk.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use base::shell_command;
use base::text::escape_unprintable;
use ha_engine::agents::AddressLocality;
use pool_catalog::{PoolResult, names};
use pool_store::DiskIo;
use pool_store::layout::{self, DiskContents};

use crate::claims::disk::OwnedDisk;
use crate::claims::owner::Owner;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of portals that a label records.
pub const PORTALS_MAX: usize = 4;

/// The first of a pool's recorded portals that accepts a connection.
pub fn answering_portal(portals: &[String]) -> Option<SocketAddr> {
    let mut portals = portals.iter().take(PORTALS_MAX).filter_map(|portal| portal.parse().ok());

    portals.find(|portal| TcpStream::connect_timeout(portal, CONNECT_TIMEOUT).is_ok())
}

/// The portal of another host that has not stopped the single-host pool on `disk`, and is still running.
pub fn serving_host(disk: &dyn DiskIo) -> Option<SocketAddr> {
    // A disk with an unusable label can be overwritten.
    let label = layout::read_label(disk).ok()?.filter(|label| !label.is_clustered);
    let mut portals = label.map(|label| label.service.portals).unwrap_or_default();

    // A reinstalled host has its former addresses.
    portals.retain(|portal| {
        let locality = portal.parse().map(|portal: SocketAddr| AddressLocality::of(portal.ip()));
        !matches!(locality, Ok(Ok(AddressLocality::Local)))
    });

    answering_portal(&portals)
}

/// Describes the pool on the disk at `path` and who serves it, if that rules out overwriting the disk.
pub fn describe_server(disk: &dyn OwnedDisk, path: &str) -> PoolResult<Option<String>> {
    // A disk with unreadable metadata can be overwritten.
    let Ok(DiskContents::Pool { name, uuid, is_clustered }) = layout::probe(disk) else { return Ok(None) };

    let server = if is_clustered {
        Owner::read(disk, &uuid)?.filter(|owner| owner.is_serving).map(|owner| owner.to_string())
    } else {
        serving_host(disk).map(|portal| format!("the host at {portal}"))
    };

    // Removing the pool's LVM signature would not be enough.
    let erase = shell_command!("dd if=/dev/zero of={} bs=1M count=1 conv=notrunc,fsync", path);
    Ok(server.map(|server| {
        format!(
            "pool {}, which {server} serves; if that server has lost the disk for good, destroy the pool with `{erase}`",
            escape_unprintable(&name)
        )
    }))
}

/// The target name in a disk's label, if it has a valid one.
pub fn stored_target(disk: &dyn DiskIo) -> PoolResult<Option<String>> {
    let target = layout::read_label(disk)?.map(|label| label.service.target);

    Ok(target.filter(|target| names::check_target(target).is_ok()))
}
