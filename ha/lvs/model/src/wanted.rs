//! What files want.

use crate::check::Check;
use crate::{Server, Service, Timeouts, sync, vrrp};

/// A file, with what it includes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// Its services.
    pub services: Vec<WantedService>,
    /// Its virtual routers.
    pub vrrp: vrrp::Setup,
    /// Who hears of connections.
    pub sync: Option<sync::Settings>,
    /// 0: as it is.
    pub timeouts: Option<Timeouts>,
    /// It is read again when it has changed.
    pub reloads_itself: bool,
    /// What its author should know, each with its place.
    pub notices: Vec<String>,
}

/// A program with its arguments, which is told of a change.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct Script {
    /// The program, and its arguments.
    pub words: Vec<String>,
    /// As whom it runs; none: as the daemon.
    pub user: Option<String>,
    /// In which group; none: the user's.
    pub group: Option<String>,
    /// As root it does not run where others could change it.
    pub is_guarded: bool,
}

/// A service of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantedService {
    /// Itself.
    pub service: Service,
    /// `FILE:LINE`
    pub place: String,
    /// Its servers, in the file's order.
    pub servers: Vec<WantedServer>,
    /// Takes their place while there is no quorum.
    pub sorry: Option<Server>,
    /// That one is listed with weight 0 while it is not needed.
    pub lists_sorry: bool,
    /// What the weights of servers that are up must come to.
    pub quorum: u32,
    /// By how much more to gain it, and less to lose it.
    pub hysteresis: u32,
    /// Told when it is gained.
    pub quorum_up: Option<Script>,
    /// Told when it is lost.
    pub quorum_down: Option<Script>,
    /// `quorum_down` also runs if the service begins without a quorum, as ldirectord's `fallbackcommand` does.
    pub notifies_at_start: bool,
    /// When the service goes, scripts are told that all is down.
    pub omega: bool,
    /// For how long the weight of a server that has come back grows.
    pub slow_start_ms: u32,
    /// For how long a server that left the file keeps its connections.
    pub drain_ms: u32,
}

impl WantedService {
    /// One with no servers, and nothing else said.
    pub fn new(service: Service, place: String) -> WantedService {
        WantedService {
            service,
            place,
            servers: Vec::new(),
            sorry: None,
            lists_sorry: false,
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

/// A server of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantedServer {
    /// Itself, when it is up.
    pub server: Server,
    /// It is up where all of them are.
    pub checks: Vec<Check>,
    /// It counts as down before their first verdict.
    pub alpha: bool,
    /// While it is down, it is listed with weight 0.
    pub inhibit: bool,
    /// Told when it comes up.
    pub notify_up: Option<Script>,
    /// Told when it goes down.
    pub notify_down: Option<Script>,
}

impl WantedServer {
    /// One that is always up.
    pub fn new(server: Server) -> WantedServer {
        let checks = Vec::new();
        WantedServer { server, checks, alpha: false, inhibit: false, notify_up: None, notify_down: None }
    }
}
