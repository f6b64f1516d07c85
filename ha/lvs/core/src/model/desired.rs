//! The desired state that configuration files describe.

use crate::model::check::Check;
pub use crate::model::script::Script;
use crate::model::{Server, Service, Timeouts, sync, vrrp};

/// The contents of a file and its includes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredConfig {
    /// The services.
    pub services: Vec<DesiredService>,
    /// The virtual routers.
    pub vrrp: vrrp::VrrpConfig,
    /// The connection sync settings.
    pub sync: Option<sync::SyncSettings>,
    /// The connection timeouts. A value of 0 leaves that timeout unchanged.
    pub timeouts: Option<Timeouts>,
    /// Whether the file is reloaded automatically when it changes.
    pub auto_reloads: bool,
    /// `net_namespace`: the name of the network namespace that the file is meant for.
    pub namespace: Option<String>,
    /// Notices for the file's author, each with its location.
    pub notices: Vec<String>,
}

/// The options of the `keepalived` command that affect how its file is read.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct KeepalivedOptions {
    /// `--config-id`: the name that `@` conditions are compared with, instead of the host name.
    pub config_id: Option<String>,
    /// The only part of the file to apply, or `None` for the whole file.
    pub only: Option<KeepalivedPart>,
}

/// A part of keepalived.conf that can run without the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeepalivedPart {
    /// `--vrrp`: the virtual routers.
    Vrrp,
    /// `--check`: the virtual servers and their health checks.
    VirtualServers,
}

/// A service defined in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredService {
    /// The service's settings.
    pub service: Service,
    /// `FILE:LINE`
    pub location: String,
    /// The servers, in the file's order.
    pub servers: Vec<DesiredServer>,
    /// The sorry server, which replaces the other servers while there is no quorum.
    pub sorry: Option<Server>,
    /// List the sorry server with weight 0 while it is not needed.
    pub lists_idle_sorry_server: bool,
    /// The minimum total weight of the servers that are up.
    pub quorum: u32,
    /// How far the total weight must rise above `quorum` to gain the quorum, or fall below `quorum` to lose it.
    pub hysteresis: u32,
    /// Runs when the quorum is gained.
    pub quorum_up: Option<Script>,
    /// Runs when the quorum is lost.
    pub quorum_down: Option<Script>,
    /// `quorum_down` also runs if the service begins without a quorum, as ldirectord's `fallbackcommand` does.
    pub notifies_at_start: bool,
    /// When the service is removed, run the scripts as if everything had gone down.
    pub omega: bool,
    /// How long the weight of a recovered server takes to ramp up.
    pub slow_start_ms: u32,
    /// How long a server that was removed from the file keeps its connections.
    pub drain_ms: u32,
}

impl DesiredService {
    /// Creates a service with no servers and default settings.
    pub fn new(service: Service, location: String) -> DesiredService {
        DesiredService {
            service,
            location,
            servers: Vec::new(),
            sorry: None,
            lists_idle_sorry_server: false,
            quorum: 1,
            hysteresis: 0,
            quorum_up: None,
            quorum_down: None,
            notifies_at_start: false,
            omega: false,
            slow_start_ms: 0,
            drain_ms: 900_000,
        }
    }
}

/// A server defined in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredServer {
    /// The server's settings while it is up.
    pub server: Server,
    /// The health checks. The server is up if all of its checks are up.
    pub checks: Vec<Check>,
    /// The server counts as down until the checks' first verdict.
    pub alpha: bool,
    /// List the server with weight 0 while it is down.
    pub inhibit: bool,
    /// Runs when the server comes up.
    pub notify_up: Option<Script>,
    /// Runs when the server goes down.
    pub notify_down: Option<Script>,
}

impl DesiredServer {
    /// Creates a server without checks, which is always up.
    pub fn new(server: Server) -> DesiredServer {
        let checks = Vec::new();
        DesiredServer { server, checks, alpha: false, inhibit: false, notify_up: None, notify_down: None }
    }
}
