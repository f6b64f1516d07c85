//! What commands ask the node daemon about its director.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::{Counters, Server, Service, ServiceKey, Timeouts, sync};

/// The operations.
pub mod op {
    /// A list of [`super::Change`] gives a list of `Option<`[`super::Refusal`]`>`, one for each: a refusal stops none of the others.
    pub const CHANGE: &str = "lvs.change";
    /// Gives a [`super::TableView`], limited to one service if the request has a [`crate::ServiceKey`]; lists of its services may come before, as its progress.
    pub const TABLE: &str = "lvs.table";
    /// Tells lists of [`crate::Connection`] as its progress.
    pub const CONNECTIONS: &str = "lvs.connections";
}

/// Changes in one question.
pub const CHANGES_MAX: usize = 8192;

/// What an admin does to the table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// `-A`
    AddService(Service),
    /// `-E`; its local addresses stay.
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
    /// `--set`; 0: as it is.
    SetTimeouts(Timeouts),
    /// `--start-daemon`
    StartDaemon(Role, sync::Settings),
    /// `--stop-daemon`
    StopDaemon(Role),
}

impl Change {
    /// The one service that it concerns; none if it concerns the whole table.
    pub fn service(&self) -> Option<ServiceKey> {
        match self {
            Change::AddService(service) | Change::EditService(service) => Some(service.key),
            Change::DeleteService(key)
            | Change::AddServer(key, _)
            | Change::EditServer(key, _)
            | Change::DeleteServer(key, _)
            | Change::AddLocalAddress(key, _)
            | Change::DeleteLocalAddress(key, _) => Some(*key),
            Change::Zero(key) => *key,
            Change::Clear | Change::SetTimeouts(_) | Change::StartDaemon(..) | Change::StopDaemon(_) => None,
        }
    }
}

/// What ipvsadm calls a sync daemon. Either of them both tells and hears.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// `master`
    Master,
    /// `backup`
    Backup,
}

/// Why a change was not made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    /// It is there already: a service, a server, a local address, a daemon.
    #[error("it is there already")]
    Exists,
    /// There is no such service.
    #[error("there is no such service")]
    NoService,
    /// There is no such server, local address or daemon.
    #[error("there is no such entry")]
    NoEntry,
    /// The lower threshold is above the upper one.
    #[error("the lower threshold is above the upper one")]
    Thresholds,
    /// It makes no sense, or passes a limit.
    #[error("{0}")]
    Invalid(String),
    /// The machine did not do it.
    #[error("{0}")]
    Failed(String),
}

/// The table, as ipvsadm lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableView {
    /// Its services.
    pub services: Vec<ServiceView>,
    /// Its timeouts.
    pub timeouts: Timeouts,
    /// Its sync daemons.
    pub daemons: Vec<(Role, sync::Settings)>,
}

/// A service of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceView {
    /// Itself.
    pub service: Service,
    /// What went through.
    pub counters: Counters,
    /// The same a second.
    pub rates: Counters,
    /// Its servers, in the order in which schedulers look at them.
    pub servers: Vec<ServerView>,
}

/// A server of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerView {
    /// Itself, with the weight that it has now.
    pub server: Server,
    /// Its active connections.
    pub active: u32,
    /// The others.
    pub inactive: u32,
    /// Templates that lead to it.
    pub templates: u32,
    /// What went through.
    pub counters: Counters,
    /// The same a second.
    pub rates: Counters,
}
