//! Virtual services and real servers.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};

/// What is balanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

impl Protocol {
    /// As in an IP header.
    pub const fn number(self) -> u8 {
        match self {
            Protocol::Tcp => 6,
            Protocol::Udp => 17,
        }
    }

    /// The one with that number.
    pub fn of(number: u8) -> Option<Protocol> {
        [Protocol::Tcp, Protocol::Udp].into_iter().find(|p| p.number() == number)
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(if *self == Protocol::Tcp { "TCP" } else { "UDP" })
    }
}

/// Of addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Family {
    /// IPv4.
    Inet,
    /// IPv6.
    Inet6,
}

impl Family {
    /// That of `ip`.
    pub fn of(ip: IpAddr) -> Family {
        if ip.is_ipv4() { Family::Inet } else { Family::Inet6 }
    }

    /// The mask of its first `bits`; of all, where it has fewer.
    pub fn mask(self, bits: u8) -> IpAddr {
        let ones = !u128::MAX.checked_shr(bits.into()).unwrap_or(0);
        match self {
            Family::Inet => Ipv4Addr::from_bits((ones >> 96) as u32).into(),
            Family::Inet6 => Ipv6Addr::from_bits(ones).into(),
        }
    }
}

/// Which packets a service is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServiceKey {
    /// Those to an address. Port 0 stands for all ports that have no service of their own, and needs persistence.
    Port {
        /// Their protocol.
        protocol: Protocol,
        /// Where they go.
        address: SocketAddr,
    },
    /// Those that the firewall has marked, TCP and UDP. It goes before a service by address.
    Mark {
        /// The mark; never 0.
        mark: u32,
        /// Their family.
        family: Family,
    },
}

impl ServiceKey {
    /// That of its clients.
    pub fn family(&self) -> Family {
        match self {
            ServiceKey::Port { address, .. } => Family::of(address.ip()),
            ServiceKey::Mark { family, .. } => *family,
        }
    }

    /// Its port; 0 where it has all.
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

/// How a real server is chosen for a new connection: as by ip_vs's scheduler of that name.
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
    /// The same with replication.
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
    /// All of them with their names, in the order above.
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

    /// As ipvsadm calls it.
    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    /// The one that is called so.
    pub fn named(name: &str) -> Option<Scheduler> {
        Self::ALL.iter().find(|(_, own)| *own == name).map(|(scheduler, _)| *scheduler)
    }
}

/// ipvsadm's `--sched-flags`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchedulerFlags {
    /// flag-1: sh and mh try another server where the first one takes nothing.
    pub fallback: bool,
    /// flag-2: they hash the port, too.
    pub port: bool,
    /// flag-3: sh, mh and dh build their hash table without the servers of weight 0. ip_vs stores this flag and ignores it.
    pub third: bool,
}

/// A client comes back to the server that it had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Persistence {
    /// For how long.
    pub timeout_s: u32,
    /// Clients that are equal under it count as one; of the service's family.
    pub mask: IpAddr,
}

/// A virtual service, without its servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Its packets.
    pub key: ServiceKey,
    /// Its scheduler.
    pub scheduler: Scheduler,
    /// The scheduler's flags.
    pub flags: SchedulerFlags,
    /// Its persistence.
    pub persistence: Option<Persistence>,
    /// Each UDP packet is scheduled anew.
    pub one_packet: bool,
    /// The sources of full NAT; none: the director's own address towards the server.
    pub local_addresses: Vec<IpAddr>,
}

impl Service {
    /// One with nothing but a scheduler.
    pub fn new(key: ServiceKey, scheduler: Scheduler) -> Service {
        let flags = SchedulerFlags::default();
        Service { key, scheduler, flags, persistence: None, one_packet: false, local_addresses: Vec::new() }
    }
}

/// How packets get to a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Forward {
    /// Their destination is changed, and replies come back through the director.
    Nat,
    /// Direct routing: as they are, to the server's link-layer address.
    Route,
    /// Inside of another packet.
    Tunnel(Tunnel),
    /// Their source is changed, too; TCP tells the client's address in option 254.
    FullNat,
}

impl Forward {
    /// Whether the server's port counts, and replies pass the director.
    pub fn translates(self) -> bool {
        matches!(self, Forward::Nat | Forward::FullNat)
    }

    /// As ipvsadm lists it.
    pub fn word(self) -> &'static str {
        match self {
            Forward::Nat => "Masq",
            Forward::Route => "Route",
            Forward::Tunnel(_) => "Tunnel",
            Forward::FullNat => "FullNat",
        }
    }
}

/// What is put around a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Tunnel {
    /// An IP header alone.
    Ipip,
    /// Generic UDP encapsulation.
    Gue {
        /// The server's UDP port.
        port: u16,
        /// What is summed.
        checksum: TunnelChecksum,
    },
    /// RFC 2784.
    Gre {
        /// Whether it has a checksum.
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
    /// What it is known by in its service. Port 0: the port that the client asked for. Only a tunnel leads to another family.
    pub address: SocketAddr,
    /// The way there.
    pub forward: Forward,
    /// 0: no new connections.
    pub weight: u32,
    /// With so many connections it takes no new ones; 0: no limit.
    pub upper: u32,
    /// Below so many it takes them again; 0: three quarters of `upper`.
    pub lower: u32,
}

impl Server {
    /// One without thresholds.
    pub fn new(address: SocketAddr, forward: Forward, weight: u32) -> Server {
        Server { address, forward, weight, upper: 0, lower: 0 }
    }
}
