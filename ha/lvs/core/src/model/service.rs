//! Virtual services and real servers.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};

/// A transport protocol that can be balanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

impl Protocol {
    /// The protocol number, as in an IP header.
    pub const fn number(self) -> u8 {
        match self {
            Protocol::Tcp => 6,
            Protocol::Udp => 17,
        }
    }

    /// Returns the protocol with this number.
    pub fn of(number: u8) -> Option<Protocol> {
        [Protocol::Tcp, Protocol::Udp].into_iter().find(|p| p.number() == number)
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(if *self == Protocol::Tcp { "TCP" } else { "UDP" })
    }
}

/// An address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Family {
    /// IPv4.
    Inet,
    /// IPv6.
    Inet6,
}

impl Family {
    /// The address family of `ip`.
    pub fn of(ip: IpAddr) -> Family {
        if ip.is_ipv4() { Family::Inet } else { Family::Inet6 }
    }

    /// The netmask for a prefix length. If `bits` exceeds the address length, the mask is all ones.
    pub fn mask(self, bits: u8) -> IpAddr {
        let ones = !u128::MAX.checked_shr(bits.into()).unwrap_or(0);
        match self {
            Family::Inet => Ipv4Addr::from_bits((ones >> 96) as u32).into(),
            Family::Inet6 => Ipv6Addr::from_bits(ones).into(),
        }
    }
}

/// Identifies a service by the packets that it matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServiceKey {
    /// Packets to an address. Port 0 matches all ports that have no service of their own, and requires persistence.
    Port {
        /// The packets' protocol.
        protocol: Protocol,
        /// The packets' destination.
        address: SocketAddr,
    },
    /// TCP and UDP packets with a firewall mark. Takes precedence over a service that matches by address.
    Mark {
        /// The mark, which is never 0.
        mark: u32,
        /// The packets' address family.
        family: Family,
    },
}

impl ServiceKey {
    /// The address family of the service's clients.
    pub fn family(&self) -> Family {
        match self {
            ServiceKey::Port { address, .. } => Family::of(address.ip()),
            ServiceKey::Mark { family, .. } => *family,
        }
    }

    /// The service's port, or 0 if it matches all ports.
    pub fn port(&self) -> u16 {
        match self {
            ServiceKey::Port { address, .. } => address.port(),
            ServiceKey::Mark { .. } => 0,
        }
    }
}

impl fmt::Display for ServiceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ServiceKey::Port { protocol, address } => write!(f, "{protocol} {address}"),
            ServiceKey::Mark { mark, family: Family::Inet } => write!(f, "FWM {mark}"),
            ServiceKey::Mark { mark, family: Family::Inet6 } => write!(f, "FWM {mark} IPv6"),
        }
    }
}

/// The algorithm that chooses a real server for a new connection. Each behaves like the ip_vs scheduler of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scheduler {
    /// Round robin.
    Rr,
    /// Weighted round robin.
    Wrr,
    /// Least connections.
    Lc,
    /// Weighted least connections.
    Wlc,
    /// Locality-based least connections.
    Lblc,
    /// Locality-based least connections with replication.
    Lblcr,
    /// Destination hashing.
    Dh,
    /// Source hashing.
    Sh,
    /// Shortest expected delay.
    Sed,
    /// Never queue.
    Nq,
    /// Weighted failover.
    Fo,
    /// Weighted overflow.
    Ovf,
    /// Maglev hashing.
    Mh,
}

impl Scheduler {
    /// All schedulers with their names, in declaration order.
    pub const ALL: [(Scheduler, &str); 13] = [
        (Scheduler::Rr, "rr"),
        (Scheduler::Wrr, "wrr"),
        (Scheduler::Lc, "lc"),
        (Scheduler::Wlc, "wlc"),
        (Scheduler::Lblc, "lblc"),
        (Scheduler::Lblcr, "lblcr"),
        (Scheduler::Dh, "dh"),
        (Scheduler::Sh, "sh"),
        (Scheduler::Sed, "sed"),
        (Scheduler::Nq, "nq"),
        (Scheduler::Fo, "fo"),
        (Scheduler::Ovf, "ovf"),
        (Scheduler::Mh, "mh"),
    ];

    /// The name that ipvsadm uses.
    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    /// Returns the scheduler with this name.
    pub fn from_name(name: &str) -> Option<Scheduler> {
        Self::ALL.iter().find(|(_, scheduler_name)| *scheduler_name == name).map(|(scheduler, _)| *scheduler)
    }
}

/// ipvsadm's `--sched-flags`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchedulerFlags {
    /// flag-1: sh and mh try another server if the first choice accepts no connections.
    pub fallback: bool,
    /// flag-2: sh and mh also hash the port.
    pub port: bool,
    /// flag-3: sh, mh and dh build their hash table without the servers of weight 0. ip_vs stores this flag and ignores it.
    pub third: bool,
}

/// Persistence settings, which send a returning client to the same server as before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Persistence {
    /// How long a client stays bound to its server.
    pub timeout_s: u32,
    /// Clients whose addresses are equal under this mask count as one client. The mask is in the service's address family.
    pub mask: IpAddr,
}

/// A virtual service, without its servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The packets that the service matches.
    pub key: ServiceKey,
    /// The scheduling algorithm.
    pub scheduler: Scheduler,
    /// The scheduler's flags.
    pub flags: SchedulerFlags,
    /// The persistence settings, if the service is persistent.
    pub persistence: Option<Persistence>,
    /// Schedule each UDP packet separately.
    pub one_packet: bool,
    /// The source addresses for full NAT. If empty, the director's own address towards the server is used.
    pub local_addresses: Vec<IpAddr>,
}

impl Service {
    /// Creates a service with only a scheduler set.
    pub fn new(key: ServiceKey, scheduler: Scheduler) -> Service {
        let flags = SchedulerFlags::default();
        Service { key, scheduler, flags, persistence: None, one_packet: false, local_addresses: Vec::new() }
    }
}

/// The method by which packets are forwarded to a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ForwardMethod {
    /// NAT: the destination is rewritten, and replies return through the director.
    Nat,
    /// Direct routing: packets are sent unchanged to the server's link-layer address.
    Route,
    /// Packets are encapsulated in another packet.
    Tunnel(Tunnel),
    /// Full NAT: the source is also rewritten. TCP carries the client's address in option 254.
    FullNat,
}

impl ForwardMethod {
    /// Whether this is a NAT method, in which the server's port applies and replies pass through the director.
    pub fn translates(self) -> bool {
        matches!(self, ForwardMethod::Nat | ForwardMethod::FullNat)
    }

    /// The name as ipvsadm lists it.
    pub fn as_str(self) -> &'static str {
        match self {
            ForwardMethod::Nat => "Masq",
            ForwardMethod::Route => "Route",
            ForwardMethod::Tunnel(_) => "Tunnel",
            ForwardMethod::FullNat => "FullNat",
        }
    }
}

/// The encapsulation of a tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Tunnel {
    /// Only an outer IP header.
    Ipip,
    /// Generic UDP encapsulation.
    Gue {
        /// The server's UDP port.
        port: u16,
        /// The checksum mode.
        checksum: TunnelChecksum,
    },
    /// Generic routing encapsulation (RFC 2784).
    Gre {
        /// Whether the GRE header has a checksum.
        checksum: bool,
    },
}

/// The checksum of [`Tunnel::Gue`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TunnelChecksum {
    /// `--tun-nocsum`
    None,
    /// `--tun-csum`
    Outer,
    /// `--tun-remcsum`
    Remote,
}

/// A real server of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// The address that identifies the server within its service. Port 0 means the port that the client requested. The address family
    /// may differ from the service's only if the forwarding method is a tunnel.
    pub address: SocketAddr,
    /// The forwarding method.
    pub forward: ForwardMethod,
    /// The weight. With 0, the server gets no new connections.
    pub weight: u32,
    /// The connection count at which the server stops getting new connections, or 0 for no limit.
    pub upper: u32,
    /// The connection count below which an overloaded server gets new connections again, or 0 for three quarters of `upper`.
    pub lower: u32,
}

impl Server {
    /// Creates a server without thresholds.
    pub fn new(address: SocketAddr, forward: ForwardMethod, weight: u32) -> Server {
        Server { address, forward, weight, upper: 0, lower: 0 }
    }
}
