//! What `plinth lvs` asks the node daemon.

use std::net::{IpAddr, SocketAddr};

pub use lvs_director::{Drain, ServerReport, ServiceReport, Standing};
use lvs_model::{
    CONNECTIONS, Choice, Connection, Counters, PathView, Protocol, Scheduling, ServiceKey, sync, vrrp,
};
use serde::{Deserialize, Serialize};

/// The operations, beside those of ipvsadm ([`lvs_model::api::op`]).
pub mod op {
    /// Gives a [`super::Status`]; lists of its services may come before, as its progress.
    pub const STATUS: &str = "lvs.status";
    /// A [`super::Where`] gives an [`super::Explanation`].
    pub const EXPLAIN: &str = "lvs.explain";
    /// Gives what was [`super::Loaded`].
    pub const RELOAD: &str = "lvs.reload";
    /// The same, after a path was added.
    pub const USE: &str = "lvs.use";
    /// The same, after one was taken away.
    pub const FORGET: &str = "lvs.forget";
    /// Takes a [`super::DrainWish`].
    pub const DRAIN: &str = "lvs.drain";
    /// Takes [`super::PathSettings`].
    pub const PATH: &str = "lvs.path";
}

/// Who forwards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Way {
    /// The fastest of the next three that works, for each interface.
    #[default]
    Auto,
    /// The program, in the interface's driver.
    Xdp,
    /// The program, at the ingress of traffic control.
    Tc,
    /// The daemon.
    Packet,
    /// The kernel's ip_vs.
    Kernel,
}

impl Way {
    /// As its option is called.
    pub fn word(self) -> &'static str {
        match self {
            Way::Auto => "auto",
            Way::Xdp => "xdp",
            Way::Tc => "tc",
            Way::Packet => "packet",
            Way::Kernel => "kernel",
        }
    }
}

/// `plinth lvs path`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathSettings {
    /// Who forwards.
    pub way: Way,
    /// Those that get the program; none: all that need it.
    pub interfaces: Vec<String>,
    /// Room for connections and templates.
    pub connections: u32,
    /// When new connections are scheduled.
    #[serde(default)]
    pub scheduling: Scheduling,
}

impl Default for PathSettings {
    fn default() -> PathSettings {
        PathSettings {
            way: Way::Auto,
            interfaces: Vec::new(),
            connections: CONNECTIONS,
            scheduling: Scheduling::default(),
        }
    }
}

/// `plinth lvs drain` and `undrain`
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct DrainWish {
    /// Which.
    pub server: Drain,
    /// It is to be out.
    pub is_drained: bool,
}

/// What the files say.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loaded {
    /// Their paths.
    pub files: Vec<String>,
    /// Virtual services.
    pub services: usize,
    /// Their real servers.
    pub servers: usize,
    /// Checks that differ from each other.
    pub checks: usize,
    /// VRRP instances.
    pub routers: usize,
    /// What their authors should know.
    pub notices: Vec<String>,
}

/// A director.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Status {
    /// What an admin has chosen.
    pub settings: PathSettings,
    /// How it forwards; none: it has no service.
    pub path: Option<PathStatus>,
    /// It may be given the virtual addresses.
    pub is_ready: bool,
    /// Its files.
    pub loaded: Loaded,
    /// Its services.
    pub services: Vec<ServiceReport>,
    /// What went through all of them.
    pub total: Counters,
    /// Real servers that an admin has taken out.
    pub drains: Vec<Drain>,
    /// Other directors; none: it tells nobody of its connections.
    pub sync: Option<sync::View>,
    /// Some virtual addresses that get no new connections here, because they are not local. That is normal on a backup.
    #[serde(default)]
    pub absent_addresses: Vec<IpAddr>,
    /// Services whose recent new connections were all stopped by the firewall or routing, where that may be intended. Otherwise it is a problem.
    #[serde(default)]
    pub blocked: Vec<String>,
    /// Its virtual routers.
    pub routers: Vec<vrrp::View>,
    /// What is not as it should be.
    pub problems: Vec<String>,
}

/// How a director forwards.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PathStatus {
    /// Not what was chosen where that was `auto`, and no program could be loaded.
    pub way: Way,
    /// Why not.
    pub why: Option<String>,
    /// Its interfaces and its table.
    #[serde(flatten)]
    pub view: PathView,
    /// What the daemon did with packets that came to it.
    pub daemon: Option<lvs_trap::View>,
}

/// Where does this client go?
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Where {
    /// Of this service.
    pub service: ServiceKey,
    /// Its packet's protocol.
    pub protocol: Protocol,
    /// Port 0: any.
    pub client: SocketAddr,
    /// What it sends to.
    pub destination: SocketAddr,
}

/// The answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Explanation {
    /// What becomes of its next packet.
    pub choice: Choice,
    /// Sentences.
    pub why: Vec<String>,
    /// Some of the connections that it has.
    pub connections: Vec<Connection>,
}
