//! What a host reports about itself.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base::Root;
use ha_admin::node::{NodeFacts, NodeRequest};
use ha_admin::protocol::HostRequest;
use ha_services::manager::api::ManagerStatus;
use serde::{Deserialize, Serialize};

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const FUSE_DEVICE: &str = "/dev/fuse";

/// What to examine besides the host's cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Inspection {
    /// The names of the other hosts.
    pub names: Vec<String>,
    /// The pool's portals.
    pub portals: Vec<SocketAddr>,
    /// The request fails unless the host can mount this.
    pub mount: Option<MountCheck>,
}

/// A mount that is planned.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MountCheck {
    pub device: String,
    pub directory: String,
}

/// The reply to an [`Inspection`]. It does not implement `Debug`, because it contains keys.
#[derive(Clone, Serialize, Deserialize)]
pub struct ClientFacts {
    pub node: NodeFacts,
    /// The key with which its cluster's nodes command each other.
    pub admin_key: Option<Vec<u8>>,
    /// The state of its cluster's services, if it has joined.
    pub services: Option<ManagerStatus>,
    /// Its initiator name, if a mount is planned.
    pub initiator: Option<String>,
    pub reachable_portals: Vec<SocketAddr>,
}

pub fn gather(root: &Root, Inspection { names, mut portals, mount }: Inspection) -> Result<ClientFacts> {
    let node: NodeFacts =
        serde_json::from_value(NodeRequest::Inspect { names_to_resolve: names }.perform(root)?)?;
    let services =
        node.cluster.as_ref().map(|_| tool::query::<ha_api::services::GetStatus>(root)).transpose()?;

    let mut initiator = None;
    if let Some(mount) = mount {
        ensure!(
            Path::new(FUSE_DEVICE).exists(),
            "{FUSE_DEVICE} is missing, and GFS2 needs it; run `modprobe fuse`"
        );
        check_mount_point(&mount)?;
        initiator = Some(initiator_cli::connect::check_own_initiator(root)?);
    }

    portals.retain(|portal| TcpStream::connect_timeout(portal, PROBE_TIMEOUT).is_ok());
    let admin_key = ha_admin::files::read_admin_key(root)?;

    Ok(ClientFacts { node, admin_key, services, initiator, reachable_portals: portals })
}

/// Refuses a mount that would hide something. It reads the mount table first, because a mount may hang.
fn check_mount_point(MountCheck { device, directory }: &MountCheck) -> Result<()> {
    let path = Path::new(directory);
    let mounts = runtime::service::mounts::all().context("cannot read the mount table")?;
    if mounts.iter().any(|mount| mount.source == Path::new(device)) {
        return Ok(());
    }

    for mount in mounts {
        let at = mount.at.display();
        ensure!(
            !mount.at.starts_with(path),
            "{at} is already a mount point; unmount it, or choose another directory"
        );
        ensure!(
            !(path.starts_with(&mount.at) && mount.kind.ends_with("gfs2")),
            "{directory} is inside the shared file system at {at}; choose another directory"
        );
    }

    match std::fs::read_dir(path).map(|mut entries| entries.next()) {
        Ok(None) => Ok(()),
        Ok(Some(_)) => {
            bail!("{directory} is not empty, and the share would hide its files; move them away first")
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => bail!("cannot use {directory} as a mount point: {error}"),
    }
}
