//! What keeps connections and chooses their servers.
//!
//! All planes decide as ip_vs does with its defaults, but for these:
//!
//! - A template that leads to a server of weight 0 holds only while that server has active connections.
//! - A SYN for a connection whose server has weight 0 or is removed is scheduled again. So is a UDP packet whose server is removed.
//! - With flag-3, sh, mh and dh give no hash bucket to a server of weight 0.
//! - Where the table is full, a new connection is dropped and counted: none is ever evicted for it.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use base::Mono;
use serde::{Deserialize, Serialize};

use crate::{Connection, Direction, Forward, Server, Service, ServiceKey, TcpFlags, Timeouts, Tuple};

/// Why a plane did not do something, in words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Fault(pub String);

/// A plane that several threads use. Nobody holds it for long: tables are walked in pieces.
pub type Shared = Arc<Mutex<dyn Plane>>;

/// A table of services with its connections. Who changes it has checked the change, and keeps to the limits of this crate.
pub trait Plane: Send {
    /// Adds a service, or changes it.
    fn set_service(&mut self, service: &Service) -> Result<(), Fault>;
    /// Removes it, and its servers as by [`Self::remove_server`]; nothing where there is none.
    fn remove_service(&mut self, service: &ServiceKey) -> Result<(), Fault>;
    /// Adds a server before the others of its service, or changes it in its place.
    fn set_server(&mut self, service: &ServiceKey, server: &Server) -> Result<(), Fault>;
    /// Removes it. Its connections stay until they expire, and their packets are dropped; they go on if it is added again.
    fn remove_server(&mut self, service: &ServiceKey, server: SocketAddr) -> Result<(), Fault>;
    /// Counts from a connection's next packet on.
    fn set_timeouts(&mut self, timeouts: Timeouts) -> Result<(), Fault>;
    /// Forgets connections of a server. Of several calls in a row, all but the first may wait until the plane is next read or tended.
    fn end(&mut self, service: &ServiceKey, server: SocketAddr, which: Ending) -> Result<(), Fault>;

    /// The table as it is, also what an earlier daemon left in it; servers in the order in which schedulers look at them.
    fn figures(&mut self) -> Result<Vec<ServiceFigures>, Fault>;
    /// One service of [`Self::figures`].
    fn figures_of(&mut self, service: &ServiceKey) -> Result<Option<ServiceFigures>, Fault> {
        Ok(self.figures()?.into_iter().find(|figures| figures.service.key == *service))
    }
    /// Sets the counters of a service and its servers to 0, or of all.
    fn zero(&mut self, service: Option<&ServiceKey>) -> Result<(), Fault>;
    /// Adds a piece of all connections and templates to `found`, a few thousand at most, and says where the next piece is. A walk
    /// begins at 0 and meets at least once whatever was there all the time.
    fn walk(&mut self, from: u64, now: Mono, found: &mut Vec<Connection>) -> Result<Option<u64>, Fault>;
    /// What would become of a packet to a service. Nothing changes by it.
    fn predict(&mut self, service: &ServiceKey, tuple: &Tuple, now: Mono) -> Result<Choice, Fault>;
    /// How packets are forwarded.
    fn path(&mut self) -> PathView;

    /// Whether [`Self::changes`] are gathered.
    fn watch(&mut self, wanted: bool) -> Result<(), Fault>;
    /// What other directors should hear, since the last call: UDP connections and templates that are new, TCP connections that became
    /// established or changed their state after that, and all of these before half is over of the time that was last told, if packets
    /// have prolonged it. What [`Self::end`] ended has no time left. Never what is adopted.
    fn changes(&mut self, now: Mono) -> Result<Changes, Fault>;
    /// Takes what another director tells: it is added or replaced, and ended where no time is left. It does not replace what had a
    /// packet here later than there. One whose server is unknown is kept as if that had been removed. What comes with `is_adopted`
    /// is hearsay, and only added where there is nothing. Says how many found no room.
    fn adopt(&mut self, connections: &[Connection], now: Mono) -> Result<usize, Fault>;

    /// Lets connections expire, and follows the machine's interfaces and routes: a bounded piece of work, four times a second.
    fn tend(&mut self, now: Mono) -> Result<(), Fault>;
    /// For packets that come to the daemon; none where the kernel does all.
    fn flows(&mut self) -> Option<&mut dyn Flows>;
    /// Takes away what it has put into the kernel. A plane that is only dropped goes on there, for the next daemon.
    fn close(&mut self) -> Result<(), Fault>;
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

/// What a plane does for a packet that the daemon forwards itself.
pub trait Flows {
    /// Finds its connection, in either direction, or makes one; counts it, and steps the state.
    fn packet(&mut self, seen: &Seen, now: Mono) -> Verdict;
    /// The connection that a packet with `tuple` belongs to, for an ICMP error about it. Nothing changes by it.
    fn find(&mut self, tuple: &Tuple, now: Mono) -> Option<Found>;
}

/// A packet, as far as a plane cares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    /// Its ends.
    pub tuple: Tuple,
    /// Its flags.
    pub flags: TcpFlags,
    /// The firewall's mark; 0: none.
    pub mark: u32,
    /// With its IP header.
    pub bytes: u32,
}

/// What becomes of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It is the machine's: no service has it, or it is TCP without a connection and begins none.
    Pass,
    /// Its server is removed, or the table is full.
    Drop,
    /// No server takes it: the client is told that the port is unreachable.
    Refuse,
    /// It goes on.
    Forward(Found),
}

/// A packet's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    /// Who has sent the packet.
    pub direction: Direction,
    /// The connection's.
    pub course: Course,
    /// The handshake was not over before this packet: under full NAT it tells the client's address, where it has room.
    pub is_opening: bool,
}

/// The way of a connection's packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Course {
    /// [`Connection::tuple`]
    pub tuple: Tuple,
    /// [`Connection::destination`]
    pub destination: SocketAddr,
    /// [`Connection::forward`]
    pub forward: Forward,
    /// [`Connection::local`]
    pub local: Option<SocketAddr>,
}

impl From<&Connection> for Course {
    fn from(c: &Connection) -> Course {
        Course { tuple: c.tuple, destination: c.destination(), forward: c.forward, local: c.local }
    }
}

/// Which connections of a server end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// Those of UDP, and templates: their clients come to another server with the next packet.
    Unbound,
    /// All.
    All,
}

/// See [`Plane::changes`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// As they are now.
    pub connections: Vec<Connection>,
    /// There were more than are kept: only a walk tells all.
    pub overflowed: bool,
}

/// See [`Plane::predict`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Choice {
    /// It has a connection.
    Connection(Connection),
    /// Its client has a template that holds.
    Template(Connection),
    /// The scheduler would take this server next.
    Scheduled(SocketAddr),
    /// No server would take it.
    Nobody,
    /// The plane cannot know: ip_vs does not tell where its schedulers stand.
    Unknown,
}

/// What went through, or so much a second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// New connections.
    pub connections: u64,
    /// From clients.
    pub in_packets: u64,
    /// To clients.
    pub out_packets: u64,
    /// From clients.
    pub in_bytes: u64,
    /// To clients.
    pub out_bytes: u64,
}

impl Counters {
    /// Each of them with that of `other`.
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

/// A service of a plane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceFigures {
    /// As it was set.
    pub service: Service,
    /// Also of servers that were removed.
    pub counters: Counters,
    /// Its servers.
    pub servers: Vec<ServerFigures>,
}

/// A server of a plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerFigures {
    /// As it was set.
    pub server: Server,
    /// Its connections that count as active, adopted ones too.
    pub active: u32,
    /// The others.
    pub inactive: u32,
    /// Templates that lead to it.
    pub templates: u32,
    /// It has passed its upper threshold, and not yet the lower one.
    pub is_overloaded: bool,
    /// What went through.
    pub counters: Counters,
}

/// See [`Plane::path`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathView {
    /// Interfaces that have a program: the name, `xdp` or `tc` or `packet`, and why it is not a faster one.
    pub interfaces: Vec<(String, String, Option<String>)>,
    /// Connections and templates.
    pub entries: u64,
    /// Room for them.
    pub room: u64,
    /// New connections that found none.
    pub dropped_full: u64,
    /// What the table takes.
    pub memory_bytes: u64,
    /// What is not as it should be.
    pub problems: Vec<String>,
}
