//! Connects a host to a share's volume.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use base::Root;
use initiator_api::operations::{ListDisks, ListSessions, Rescan, RescanRequest};
use initiator_cli::connect::{self, Account, Chap, ConnectRequest, Portal, Target};
use pool_catalog::Secret;
use serde::{Deserialize, Serialize};
use tool::Terminal;

/// A volume, and how a host logs in to its pool.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Connection {
    pub target: String,
    pub portals: Vec<SocketAddr>,
    /// The host's name in the pool.
    pub user: String,
    pub secret: Option<Secret>,
    pub wwn: String,
    pub size_bytes: u64,
}

/// Returns the problems that leave the disk usable, such as a path that is down.
pub fn connect(t: &Terminal<'_>, connection: Connection) -> Result<Vec<String>> {
    let Connection { target, portals, user, secret, wwn, size_bytes } = connection;
    let portals = portals.iter().map(|portal| Portal { host: portal.ip().to_string(), port: portal.port() });

    // Only Plinth's initiator tells the pool the node's incarnation, by which the pool fences it.
    let request = ConnectRequest {
        initiator_names: Vec::new(),
        targets: vec![Target { name: target, portals: portals.collect() }],
        chap: secret.map_or(Chap::None, |Secret(secret)| Chap::Account(Account { user, secret })),
        needs_own_initiator: true,
    };
    let report = connect::connect(t, &request, &drop)?;

    let disk = report.disks.iter().find(|disk| disk.wwn == wwn && disk.paths > 0).with_context(|| {
        format!("the share's disk has not appeared; see `plinth multipath`. {}", report.problems.join("; "))
    })?;
    ensure!(
        disk.size_bytes >= size_bytes,
        "the share's disk has {} bytes here, and {size_bytes} in the pool; see `plinth multipath`",
        disk.size_bytes
    );
    Ok(report.problems)
}

pub fn count(root: &Root) -> Result<usize> {
    let sessions = tool::query::<ListSessions>(root)?;
    let in_kernel =
        sessions.iter().filter(|session| session.kernel_host.is_some()).flat_map(|session| &session.luns);

    Ok(tool::query::<ListDisks>(root)?.len() + in_kernel.count())
}

pub fn rescan(root: &Root, target: &str) -> Result<()> {
    for session in tool::query::<ListSessions>(root)? {
        if session.connect.target.as_deref() == Some(target) && session.is_logged_in() {
            tool::request::<Rescan>(root, &RescanRequest { sid: session.sid }, tool::LONG_REQUEST_TIMEOUT)?;
        }
    }
    Ok(())
}
