//! The interface of a plane, which stores connections and chooses their servers.
//!
//! All planes make the same decisions as ip_vs with its defaults, with these exceptions:
//!
//! - A template that refers to a server of weight 0 is valid only while that server has active connections.
//! - A SYN is rescheduled if its connection's server has weight 0 or was removed. A UDP packet is rescheduled if its server was
//!   removed.
//! - With flag-3, sh, mh and dh give no hash bucket to a server of weight 0.
//! - If the table is full, a new connection is dropped and counted. No existing connection is ever evicted for it.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use base::Mono;
use serde::{Deserialize, Serialize};

use crate::model::{
    Connection, Direction, ForwardMethod, Server, Service, ServiceKey, TcpFlags, Timeouts, Tuple,
};

/// The error message of a failed plane operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PlaneError(pub String);

/// A plane shared between threads. The lock is never held for long, because tables are walked in chunks.
pub type SharedPlane = Arc<Mutex<dyn Plane>>;

/// A table of services and their connections. The caller must validate each change and observe `crate::model`'s limits.
pub trait Plane: Send {
    /// Adds or changes a service.
    fn set_service(&mut self, service: &Service) -> Result<(), PlaneError>;
    /// Removes a service, and its servers as [`Self::remove_server`] does. Does nothing if the service does not exist.
    fn remove_service(&mut self, service: &ServiceKey) -> Result<(), PlaneError>;
    /// Adds a server at the front of its service's list, or changes it in place.
    fn set_server(&mut self, service: &ServiceKey, server: &Server) -> Result<(), PlaneError>;
    /// Removes a server. Its connections stay until they expire, and their packets are dropped. They resume if the server is
    /// added again.
    fn remove_server(&mut self, service: &ServiceKey, server: SocketAddr) -> Result<(), PlaneError>;
    /// Sets the timeouts. They apply from each connection's next packet.
    fn set_timeouts(&mut self, timeouts: Timeouts) -> Result<(), PlaneError>;
    /// Deletes the connections of a server that are in `scope`. If this is called several times in a row, the plane may defer all
    /// calls but the first until it is next read or [`Self::maintain`] is called.
    fn expire_connections(
        &mut self,
        service: &ServiceKey,
        server: SocketAddr,
        scope: ExpireScope,
    ) -> Result<(), PlaneError>;

    /// Returns the current table, including what an earlier daemon left in it. Servers are in the order in which schedulers
    /// examine them.
    fn stats(&mut self) -> Result<Vec<ServiceStats>, PlaneError>;
    /// Like [`Self::stats`], for one service.
    fn stats_for_service(&mut self, service: &ServiceKey) -> Result<Option<ServiceStats>, PlaneError> {
        Ok(self.stats()?.into_iter().find(|stats| stats.service.key == *service))
    }
    /// Zeroes the counters of one service and its servers, or of all services.
    fn zero(&mut self, service: Option<&ServiceKey>) -> Result<(), PlaneError>;
    /// Appends one chunk of at most a few thousand connections and templates to `found`, and returns the next chunk's cursor. A
    /// walk starts at 0, and visits every entry that exists throughout the walk at least once.
    fn walk(&mut self, from: u64, now: Mono, found: &mut Vec<Connection>) -> Result<Option<u64>, PlaneError>;
    /// Predicts what would happen to a packet for a service, without changing any state.
    fn predict(
        &mut self,
        service: &ServiceKey,
        tuple: &Tuple,
        now: Mono,
    ) -> Result<PredictedServer, PlaneError>;
    /// The status of the data path.
    fn path(&mut self) -> PathView;

    /// Starts or stops collecting [`Self::changes`].
    fn track_changes(&mut self, enabled: bool) -> Result<(), PlaneError>;
    /// Returns the changes since the last call that other directors should receive:
    ///
    /// - new UDP connections and templates;
    /// - TCP connections that became established, or changed state after that;
    /// - any of these whose lifetime was extended by packets. Such an entry is returned before half of its last announced lifetime has
    ///   passed.
    ///
    /// A connection ended by [`Self::expire_connections`] is returned with no time left. Adopted connections are never included.
    fn changes(&mut self, now: Mono) -> Result<ConnectionChanges, PlaneError>;
    /// Applies connections received from another director. Each is added or replaced, or ended if it has no time left. Returns
    /// how many did not fit.
    ///
    /// An entry is not replaced if this director saw a packet for it more recently than the other director did. A connection with an
    /// unknown server is kept as if that server had been removed. If a connection arrives with `is_adopted` set, the sender had itself
    /// adopted it. Such a connection is added only if there is no entry for it.
    fn adopt(&mut self, connections: &[Connection], now: Mono) -> Result<usize, PlaneError>;

    /// Expires connections, and tracks the host's interfaces and routes. Does a bounded amount of work, and is called four times
    /// per second.
    fn maintain(&mut self, now: Mono) -> Result<(), PlaneError>;
    /// The interface for packets that reach the daemon, or `None` if the kernel handles all packets.
    fn flows(&mut self) -> Option<&mut dyn Flows>;
    /// Removes the plane's state from the kernel. If a plane is dropped without this call, it keeps running in the kernel, and the
    /// next daemon takes it over.
    fn close(&mut self) -> Result<(), PlaneError>;
}

/// When a new connection is assigned to a real server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scheduling {
    /// After its first packet has passed PREROUTING, routing and INPUT, as with ip_vs.
    #[default]
    AfterFirewall,
    /// As early as possible: in the XDP or tc program, where no firewall rule sees the packet.
    BeforeFirewall,
}

/// The plane's operations for packets that the daemon forwards itself.
pub trait Flows {
    /// Finds the packet's connection in either direction, or creates one. Counts the packet and advances the connection's state.
    fn packet(&mut self, packet: &PacketInfo, now: Mono) -> PacketVerdict;
    /// Finds the connection of a packet with `tuple`, for an ICMP error about that packet. Changes no state.
    fn find(&mut self, tuple: &Tuple, now: Mono) -> Option<FlowMatch>;
}

/// The properties of a packet that a plane needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PacketInfo {
    /// The protocol and endpoints.
    pub tuple: Tuple,
    /// The TCP flags.
    pub flags: TcpFlags,
    /// The firewall mark, or 0 for none.
    pub mark: u32,
    /// The length, including the IP header.
    pub bytes: u32,
}

/// What to do with a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketVerdict {
    /// Pass the packet to the host. It matches no service, or it is a TCP packet that belongs to no connection and does not open one.
    Pass,
    /// Drop the packet, because its server was removed or the table is full.
    Drop,
    /// No server accepts the packet. The client is told that the port is unreachable.
    Reject,
    /// Forward the packet.
    Forward(FlowMatch),
}

/// A packet's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowMatch {
    /// Which side sent the packet.
    pub direction: Direction,
    /// The connection's forwarding information.
    pub forwarding: ForwardingInfo,
    /// Whether the handshake was still incomplete before this packet. With full NAT, such a packet carries the client's address if
    /// there is space for it.
    pub is_in_handshake: bool,
}

/// The information needed to forward a connection's packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardingInfo {
    /// [`Connection::tuple`]
    pub tuple: Tuple,
    /// [`Connection::destination`]
    pub destination: SocketAddr,
    /// [`Connection::forward`]
    pub forward: ForwardMethod,
    /// [`Connection::local`]
    pub local: Option<SocketAddr>,
}

impl From<&Connection> for ForwardingInfo {
    fn from(c: &Connection) -> ForwardingInfo {
        ForwardingInfo { tuple: c.tuple, destination: c.destination(), forward: c.forward, local: c.local }
    }
}

/// Which of a server's connections to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpireScope {
    /// UDP connections and templates. Their clients move to another server with the next packet.
    Unbound,
    /// All connections and templates.
    All,
}

/// The result of [`Plane::changes`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectionChanges {
    /// The changed connections, in their current state.
    pub connections: Vec<Connection>,
    /// Some changes were lost because there were too many. Only a full walk recovers them.
    pub overflowed: bool,
}

/// The result of [`Plane::predict`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PredictedServer {
    /// The packet belongs to an existing connection.
    Connection(Connection),
    /// The client has a valid template.
    Template(Connection),
    /// The scheduler would choose this server next.
    Scheduled(SocketAddr),
    /// No server would accept the packet.
    #[serde(rename = "nobody")]
    NoServer,
    /// The plane cannot tell, because ip_vs does not expose its schedulers' state.
    Unknown,
}

/// Traffic counters, either totals or rates per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// New connections.
    pub connections: u64,
    /// Packets from clients.
    pub in_packets: u64,
    /// Packets to clients.
    pub out_packets: u64,
    /// Bytes from clients.
    pub in_bytes: u64,
    /// Bytes to clients.
    pub out_bytes: u64,
}

impl Counters {
    /// Combines each counter with its counterpart in `other`.
    #[must_use]
    pub fn zip(self, other: Counters, with: impl Fn(u64, u64) -> u64) -> Counters {
        Counters {
            connections: with(self.connections, other.connections),
            in_packets: with(self.in_packets, other.in_packets),
            out_packets: with(self.out_packets, other.out_packets),
            in_bytes: with(self.in_bytes, other.in_bytes),
            out_bytes: with(self.out_bytes, other.out_bytes),
        }
    }
}

/// A service in a plane, with its statistics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceStats {
    /// The service's settings.
    pub service: Service,
    /// The traffic counters, including those of removed servers.
    pub counters: Counters,
    /// The service's servers.
    pub servers: Vec<ServerStats>,
}

/// A server in a plane, with its statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerStats {
    /// The server's settings.
    pub server: Server,
    /// Number of active connections, including adopted connections.
    pub active: u32,
    /// Number of inactive connections.
    pub inactive: u32,
    /// Number of templates that refer to the server.
    pub templates: u32,
    /// The server has reached its upper threshold, and has not yet fallen below the lower threshold.
    pub is_overloaded: bool,
    /// The traffic counters.
    pub counters: Counters,
}

/// The result of [`Plane::path`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathView {
    /// For each served interface: its name, its hook (`xdp`, `tc` or `packet`), and why it does not use a faster hook.
    pub interfaces: Vec<(String, String, Option<String>)>,
    /// Number of connections and templates.
    pub entries: u64,
    /// The capacity for connections and templates.
    #[serde(rename = "room")]
    pub capacity: u64,
    /// Number of new connections dropped because the table was full.
    pub dropped_full: u64,
    /// The memory that the table uses.
    pub memory_bytes: u64,
    /// Current problems.
    pub problems: Vec<String>,
}
