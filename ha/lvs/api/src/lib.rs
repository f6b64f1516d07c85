//! The requests that `ipvsadm` and `plinth lvs` send to the node daemon.

mod namespace;

use std::net::{IpAddr, SocketAddr};

pub use lvs_core::director::{DrainedServer, RealServerState, ServerReport, ServiceReport};
use lvs_core::model::desired::KeepalivedOptions;
use lvs_core::model::{
    CONNECTIONS_DEFAULT, Connection, Counters, PathView, PredictedServer, Protocol, Scheduling, ServiceKey,
    sync, vrrp,
};
use lvs_core::packet::ForwarderCounters;
use serde::{Deserialize, Serialize};

pub use crate::namespace::{NamespaceError, NamespaceId, namespace_path};

/// The load balancer's operations on the control socket.
pub mod op {
    use lvs_core::model::ServiceKey;
    use lvs_core::model::api::{TableChange, TableChangeError, TableView};
    use runtime::control::Done;

    use super::{
        ClientExplanation, DirectorStatus, DrainRequest, ExplainClientRequest, KeepalivedStart,
        KeepalivedStartReply, LoadedFilesSummary, PathSettings,
    };

    runtime::control::operations! {
        /// Applies ipvsadm's changes, and returns an optional error for each change. A rejected change does not stop the others.
        Change = "lvs.change": Vec<TableChange> => Vec<Option<TableChangeError>>;
        /// Returns the table, or one of its services. The services may arrive before the reply, in chunks sent as progress messages.
        Table = "lvs.table": Option<ServiceKey> => TableView;
        /// Streams lists of [`lvs_core::model::Connection`] as progress messages.
        Connections = "lvs.connections": () => Done;
        /// Returns the status. The services may arrive before the reply, in chunks sent as progress messages.
        Status = "lvs.status": () => DirectorStatus;
        /// Explains which server a client is sent to.
        Explain = "lvs.explain": ExplainClientRequest => ClientExplanation;
        /// Reloads the files.
        Reload = "lvs.reload": () => LoadedFilesSummary;
        /// Adds the file with this path, then reloads.
        AddFile = "lvs.use": String => LoadedFilesSummary;
        /// Removes the file with this path, then reloads.
        RemoveFile = "lvs.forget": String => LoadedFilesSummary;
        /// Adds a file for as long as the calling `keepalived` process runs, then reloads.
        StartKeepalived = "lvs.keepalived.start": KeepalivedStart => KeepalivedStartReply;
        /// Removes the calling process's file. The reply is sent after the file's addresses have been released.
        StopKeepalived = "lvs.keepalived.stop": () => Done;
        /// Drains or undrains a real server.
        Drain = "lvs.drain": DrainRequest => Done;
        /// Switches the data path.
        SetPath = "lvs.path": PathSettings => Done;
    }
}

/// The data path that forwards packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DataPathKind {
    /// For each interface, the fastest of `Xdp`, `Tc` and `Packet` that works.
    #[default]
    Auto,
    /// The BPF program, in the interface's driver.
    Xdp,
    /// The BPF program, at the traffic control ingress hook.
    Tc,
    /// The daemon.
    Packet,
    /// The kernel's ip_vs.
    Kernel,
}

impl DataPathKind {
    /// The name of the corresponding command-line option.
    pub fn as_str(self) -> &'static str {
        match self {
            DataPathKind::Auto => "auto",
            DataPathKind::Xdp => "xdp",
            DataPathKind::Tc => "tc",
            DataPathKind::Packet => "packet",
            DataPathKind::Kernel => "kernel",
        }
    }
}

/// The settings of `plinth lvs path`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathSettings {
    /// The data path.
    #[serde(rename = "way")]
    pub kind: DataPathKind,
    /// The interfaces to attach the BPF program to. If empty, it is attached to all interfaces that need it.
    pub interfaces: Vec<String>,
    /// The table's capacity for connections and templates.
    pub connections: u32,
    /// When new connections are scheduled.
    #[serde(default)]
    pub scheduling: Scheduling,
}

impl Default for PathSettings {
    fn default() -> PathSettings {
        PathSettings {
            kind: DataPathKind::Auto,
            interfaces: Vec::new(),
            connections: CONNECTIONS_DEFAULT,
            scheduling: Scheduling::default(),
        }
    }
}

/// The request of `plinth lvs drain` and `undrain`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct DrainRequest {
    /// The real server.
    pub server: DrainedServer,
    /// True to drain the server, false to undrain it.
    pub is_drained: bool,
}

/// The request of a `keepalived` process that is starting.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeepalivedStart {
    /// The absolute path of its file.
    pub file: String,
    /// How to read the file.
    pub options: KeepalivedOptions,
    /// The network namespace in which the file must take effect.
    pub namespace: NamespaceId,
}

/// The reply to a [`KeepalivedStart`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeepalivedStartReply {
    /// The daemon has applied the file.
    Loaded,
    /// The daemon runs in another network namespace, and has changed nothing.
    OtherNamespace,
}

/// A summary of the loaded files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadedFilesSummary {
    /// The files' paths.
    pub files: Vec<String>,
    /// Number of virtual services.
    pub services: usize,
    /// Number of real servers.
    pub servers: usize,
    /// Number of distinct checks.
    pub checks: usize,
    /// Number of VRRP instances.
    pub routers: usize,
    /// Notices for the files' authors.
    pub notices: Vec<String>,
}

/// The status of a director.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DirectorStatus {
    /// The settings that the administrator has chosen.
    pub settings: PathSettings,
    /// The active data path, or `None` if the director has no service.
    pub path: Option<PathStatus>,
    /// Whether the director is ready to take the virtual addresses.
    pub is_ready: bool,
    /// The loaded files.
    pub loaded: LoadedFilesSummary,
    /// The status of each service.
    pub services: Vec<ServiceReport>,
    /// The total traffic of all services.
    pub total: Counters,
    /// The real servers that an administrator has drained.
    pub drains: Vec<DrainedServer>,
    /// The state of connection sync with other directors, or `None` if sync is off.
    pub sync: Option<sync::SyncView>,
    /// Virtual addresses that get no new connections on this host, because they are not local. That is normal on a backup. The list
    /// may be incomplete.
    #[serde(default)]
    pub absent_addresses: Vec<IpAddr>,
    /// A service is blocked if the firewall or routing stopped all of its recent new connections. This list has one message for each
    /// service that may be blocked on purpose. All other blocked services are listed in `problems`.
    #[serde(default)]
    pub blocked: Vec<String>,
    /// The status of each virtual router.
    pub routers: Vec<vrrp::VrrpInstanceView>,
    /// Conditions that an administrator should know about, but that may be intended.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Current problems.
    pub problems: Vec<String>,
}

/// The status of a director's data path.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PathStatus {
    /// The data path in use. It differs from the configured path if `auto` is configured and no BPF program could be loaded.
    #[serde(rename = "way")]
    pub kind: DataPathKind,
    /// Why no BPF program could be loaded.
    #[serde(rename = "why")]
    pub fallback_reason: Option<String>,
    /// The state of the interfaces and the table.
    #[serde(flatten)]
    pub view: PathView,
    /// Statistics for the packets that reached the daemon.
    pub daemon: Option<TrapView>,
}

/// Statistics for the packets that reached the daemon since it opened its device. A fragmented datagram counts as one packet in
/// every counter except `received`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrapView {
    /// Number of packets received.
    pub received: u64,
    /// What the forwarder did with the packets.
    #[serde(flatten)]
    pub counts: ForwarderCounters,
    /// Number of packets that the kernel refused to send.
    pub unsent: u64,
    /// How often the rules or the device had disappeared and were recreated.
    pub repairs: u64,
    /// The administrator's input chains that can drop, but that the packets of services bypass, such as `inet filter input`.
    #[serde(rename = "passed_chains")]
    pub bypassed_chains: Vec<String>,
    /// The administrator's source NAT chains, such as `ip nat POSTROUTING`.
    pub source_nat_chains: Vec<String>,
    /// Number of NAT servers that get full NAT, because those chains would masquerade their packets.
    pub masqueraded_servers: usize,
    /// Current problems.
    pub problems: Vec<String>,
}

/// A request to explain which server a client is sent to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExplainClientRequest {
    /// The service that the client connects to.
    pub service: ServiceKey,
    /// The protocol of the client's packet.
    pub protocol: Protocol,
    /// The client's address. Port 0 means any port.
    pub client: SocketAddr,
    /// The address that the client sends to.
    pub destination: SocketAddr,
}

/// The reply to an [`ExplainClientRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClientExplanation {
    /// What will happen to the client's next packet.
    pub choice: PredictedServer,
    /// The explanation, as sentences.
    #[serde(rename = "why")]
    pub reasons: Vec<String>,
    /// Some of the client's current connections.
    pub connections: Vec<Connection>,
}
