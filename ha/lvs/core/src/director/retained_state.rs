//! The state that a director passes to the next daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::model::api::SyncDaemonRole;
use crate::model::{Server, Service, ServiceKey, Timeouts, sync};

/// The director's retained state. Like the table of ip_vs, it lasts until the host shuts down.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedState {
    #[serde(rename = "hand")]
    pub(crate) manual_changes: Vec<(ServiceKey, ManualChanges)>,
    pub(crate) timeouts: Option<Timeouts>,
    pub(crate) daemons: BTreeMap<SyncDaemonRole, sync::SyncSettings>,
    /// The checksum of each file, by path. The manual changes apply to these versions of the files.
    #[serde(rename = "prints")]
    pub(crate) checksums: BTreeMap<String, u32>,
    /// The services in the plane that this director created.
    pub(crate) owned: BTreeSet<ServiceKey>,
    /// Whether each server from a file was up. The verdict stands until the server's checks change it.
    pub(crate) verdicts: Vec<(ServiceKey, SocketAddr, bool)>,
}

/// The part of [`RetainedState`] that a change to one service can alter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRecord {
    pub(crate) key: ServiceKey,
    #[serde(rename = "hand")]
    pub(crate) manual_changes: Option<ManualChanges>,
    pub(crate) is_owned: bool,
}

impl RetainedState {
    /// Applies the records that were made after this state was saved. `records` must be in order, oldest first.
    pub fn apply(&mut self, records: impl Iterator<Item = ServiceRecord>) {
        let mut by_service: BTreeMap<ServiceKey, ManualChanges> =
            std::mem::take(&mut self.manual_changes).into_iter().collect();

        for ServiceRecord { key, manual_changes: manual, is_owned } in records {
            by_service.remove(&key);
            by_service.extend(manual.map(|manual| (key, manual)));
            self.owned.remove(&key);
            self.owned.extend(is_owned.then_some(key));
        }

        self.manual_changes = by_service.into_iter().collect();
    }
}

/// The manual changes that ipvsadm made to a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ManualChanges {
    /// The file that defines the changed service, or `None` if ipvsadm created the service.
    #[serde(rename = "over")]
    pub overridden_file: Option<String>,
    /// Whether ipvsadm deleted the service that the file defines. If ipvsadm has added the service again, it inherits nothing from the
    /// file.
    pub is_deleted: bool,
    /// The service's settings, or `None` if they match its file.
    pub service: Option<Service>,
    /// The added, changed and deleted servers, oldest first. `None` marks a deleted server.
    pub servers: Vec<(SocketAddr, Option<Server>)>,
}

/// A real server that an administrator has drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainedServer {
    /// The server's address.
    pub ip: IpAddr,
    /// The server's port, or `None` for all ports.
    pub port: Option<u16>,
}

impl DrainedServer {
    /// Whether this drain applies to `server`.
    pub fn covers(&self, server: SocketAddr) -> bool {
        self.ip == server.ip() && self.port.is_none_or(|port| port == server.port())
    }
}

impl fmt::Display for DrainedServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) => SocketAddr::new(self.ip, port).fmt(f),
            None => self.ip.fmt(f),
        }
    }
}
