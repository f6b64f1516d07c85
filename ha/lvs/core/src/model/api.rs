//! The requests that commands send to the node daemon about its director.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::model::{Counters, Server, Service, ServiceKey, Timeouts, sync};

/// Maximum number of changes in one request.
pub const CHANGES_MAX: usize = 8192;

/// A change that an administrator makes to the table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TableChange {
    /// `-A`
    AddService(Service),
    /// `-E`. The service keeps its local addresses.
    EditService(Service),
    /// `-D`
    DeleteService(ServiceKey),
    /// `-C`
    Clear,
    /// `-a`
    AddServer(ServiceKey, Server),
    /// `-e`
    EditServer(ServiceKey, Server),
    /// `-d`
    DeleteServer(ServiceKey, SocketAddr),
    /// `--add-laddr`
    AddLocalAddress(ServiceKey, IpAddr),
    /// `--del-laddr`
    DeleteLocalAddress(ServiceKey, IpAddr),
    /// `-Z`
    Zero(Option<ServiceKey>),
    /// `--set`. A value of 0 leaves that timeout unchanged.
    SetTimeouts(Timeouts),
    /// `--start-daemon`
    StartDaemon(SyncDaemonRole, sync::SyncSettings),
    /// `--stop-daemon`
    StopDaemon(SyncDaemonRole),
}

impl TableChange {
    /// The service that the change affects, or `None` if it affects the whole table.
    pub fn service(&self) -> Option<ServiceKey> {
        match self {
            TableChange::AddService(service) | TableChange::EditService(service) => Some(service.key),
            TableChange::DeleteService(key)
            | TableChange::AddServer(key, _)
            | TableChange::EditServer(key, _)
            | TableChange::DeleteServer(key, _)
            | TableChange::AddLocalAddress(key, _)
            | TableChange::DeleteLocalAddress(key, _) => Some(*key),
            TableChange::Zero(key) => *key,
            TableChange::Clear
            | TableChange::SetTimeouts(_)
            | TableChange::StartDaemon(..)
            | TableChange::StopDaemon(_) => None,
        }
    }
}

/// The role of a sync daemon in ipvsadm. Plinth's own connection sync both sends and receives, regardless of the role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SyncDaemonRole {
    /// `master`
    Master,
    /// `backup`
    Backup,
}

/// Why a change was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum TableChangeError {
    /// The service, server, local address or daemon already exists.
    #[error("already exists")]
    Exists,
    /// There is no such service.
    #[error("no such service")]
    NoService,
    /// There is no such server, local address or daemon.
    #[error("no such entry")]
    NoEntry,
    /// The lower threshold is above the upper one.
    #[error("the lower threshold exceeds the upper threshold")]
    Thresholds,
    /// The change is invalid or exceeds a limit.
    #[error("{0}")]
    Invalid(String),
    /// The system failed to apply the change.
    #[error("{0}")]
    Failed(String),
}

/// The table, as ipvsadm lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableView {
    /// The services.
    pub services: Vec<ServiceView>,
    /// The connection timeouts.
    pub timeouts: Timeouts,
    /// The sync daemons.
    pub daemons: Vec<(SyncDaemonRole, sync::SyncSettings)>,
}

/// A service in a table listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceView {
    /// The service's settings.
    pub service: Service,
    /// The traffic counters.
    pub counters: Counters,
    /// The traffic per second.
    pub rates: Counters,
    /// The servers, in the order in which schedulers examine them.
    pub servers: Vec<ServerView>,
}

/// A server in a table listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerView {
    /// The server's settings, with its current weight.
    pub server: Server,
    /// Number of active connections.
    pub active: u32,
    /// Number of inactive connections.
    pub inactive: u32,
    /// Number of templates that refer to the server.
    pub templates: u32,
    /// The traffic counters.
    pub counters: Counters,
    /// The traffic per second.
    pub rates: Counters,
}
