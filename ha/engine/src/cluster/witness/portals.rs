//! Asks storage servers whether their fences apply to an iSCSI portal.
//!
//! The address alone proves nothing, because another target may run on the same host. Confirmed portals are recorded, so that a node
//! can still start to use a disk while one of its paths or servers is down.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Mutex;
use std::time::Duration;

use base::{Root, lock};
use ha_cluster::link::ClusterKey;
use ha_cluster::witness::{PortalOwner, WitnessReply, WitnessRequest};
use runtime::state;
use serde::{Deserialize, Serialize};

use super::client::{WitnessClient, WitnessClientError};
use super::paths::is_address_of;

const FILE: &str = "/var/lib/plinth/fenced-portals";
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Beyond this number, the oldest records are dropped.
const RECORDS_MAX: usize = 1024;

/// Serializes updates of the file.
static UPDATE_LOCK: Mutex<()> = Mutex::new(());

/// The target's end of an iSCSI path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetPortal {
    /// The target's name.
    pub target: String,
    /// The portal's address or host name.
    pub host: String,
    /// The portal's port.
    pub port: u16,
}

/// What shows that a portal belongs to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// The server's reply. An earlier one counts only if the server does not reply now.
    Current,
    /// Any confirmation so far. A target that is failing over is on no server for a moment.
    Recorded,
}

/// Each confirmed portal with its server, oldest first.
#[derive(Default, Serialize, Deserialize)]
struct ConfirmedPortals {
    portals: Vec<(String, TargetPortal)>,
}

impl state::Stored for ConfirmedPortals {
    const VERSION: u32 = 1;
}

impl ConfirmedPortals {
    fn load(root: &Root) -> ConfirmedPortals {
        let stored = state::read(&root.join(FILE));
        let stored = stored
            .inspect_err(|error| tracing::warn!(%error, "the servers must confirm their portals again"));

        stored.ok().flatten().unwrap_or_default()
    }

    fn contains(&self, server: &str, portal: &TargetPortal) -> bool {
        self.portals.iter().any(|(by, confirmed)| by == server && confirmed == portal)
    }

    fn record(root: &Root, server: &str, portal: &TargetPortal) {
        let _guard = lock(&UPDATE_LOCK);
        let mut confirmed = ConfirmedPortals::load(root);
        if confirmed.contains(server, portal) {
            return;
        }

        confirmed.portals.push((server.to_owned(), portal.clone()));
        confirmed.portals.drain(..confirmed.portals.len().saturating_sub(RECORDS_MAX));

        if let Err(error) = state::write(&root.join(FILE), &confirmed, 0o600) {
            tracing::error!(%error, "cannot record that a portal belongs to a fence server");
        }
    }
}

fn addresses(host: &str) -> impl Iterator<Item = IpAddr> {
    (host, 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip().to_canonical())
}

/// Whether connections to `host` arrive at the server's host.
fn leads_to(key: &ClusterKey, cluster: &str, server: &str, host: &str) -> bool {
    let Some((listed, _)) = ha_conf::server(server) else { return false };

    addresses(listed).any(|listed| addresses(host).any(|address| address == listed))
        || is_address_of(key, cluster, server, host)
}

/// Whether the portal is the server's, or `None` if the server cannot be asked.
fn ask(key: &ClusterKey, cluster: &str, server: &str, portal: &TargetPortal) -> Option<bool> {
    let address = SocketAddr::new(addresses(&portal.host).next()?, portal.port);
    let request = WitnessRequest::FindPortal { target: portal.target.clone(), address };
    let mut client = WitnessClient::open(server, cluster, key, QUERY_TIMEOUT).ok()?;

    match client.request(&request, QUERY_TIMEOUT) {
        Ok(WitnessReply::Portal(PortalOwner::Server)) => Some(true),
        Ok(WitnessReply::Portal(PortalOwner::Other)) => Some(false),
        // Release 0.4 closes the connection instead of replying, which also leaves only the address to go by.
        Ok(WitnessReply::Portal(PortalOwner::Remote)) | Err(WitnessClientError::ConnectionLost(..)) => {
            Some(leads_to(key, cluster, server, &portal.host))
        }
        Ok(_) | Err(_) => None,
    }
}

/// Whether one of the `fence_plinth` servers has confirmed that `portal` is its own.
pub fn is_fenced_portal(
    root: &Root,
    cluster: &str,
    servers: &[&str],
    portal: &TargetPortal,
    evidence: Evidence,
) -> bool {
    let confirmed = ConfirmedPortals::load(root);
    if evidence == Evidence::Recorded && servers.iter().any(|server| confirmed.contains(server, portal)) {
        return true;
    }

    let Ok(key) = crate::cluster::read_key(root) else { return false };
    let Some(server) = servers.iter().find(|server| {
        ask(&key, cluster, server, portal).unwrap_or_else(|| confirmed.contains(server, portal))
    }) else {
        return false;
    };

    ConfirmedPortals::record(root, server, portal);
    true
}
