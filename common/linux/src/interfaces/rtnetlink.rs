//! Network interfaces and their addresses, through rtnetlink(7).

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use base::bytes::ne32;

use crate::netlink::{Attributes, Message, Protocol, Socket, flag};

/// The size of `struct ifinfomsg`.
const LINK_BYTES: usize = 16;
/// The size of `struct ifaddrmsg`.
const ADDRESS_BYTES: usize = 8;
const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_CARRIER_CHANGES: u16 = 35;
const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_LABEL: u16 = 3;
const IFA_BROADCAST: u16 = 4;
const IFA_CACHEINFO: u16 = 6;
const IFA_FLAGS: u16 = 8;
/// An infinite address lifetime.
pub const INFINITE_LIFETIME: u32 = u32::MAX;

/// An interface.
#[derive(Clone, Debug)]
pub struct Link {
    /// The kernel's interface index.
    pub index: u32,
    /// The interface name, such as `eth0`.
    pub name: String,
    /// The MAC address, if this is an Ethernet interface.
    pub mac: Option<[u8; 6]>,
    /// Whether this is the loopback interface.
    pub is_loopback: bool,
    /// Whether the interface is up and has a carrier.
    pub carries: bool,
    /// The number of times that the carrier was gained or lost.
    pub carrier_changes: u32,
    /// The maximum packet size.
    pub mtu: u32,
}

/// An address of an interface.
#[derive(Clone, Debug)]
pub struct Address {
    /// The [`Link::index`].
    pub link: u32,
    /// The IP address.
    pub ip: IpAddr,
    /// The prefix length of the subnet.
    pub prefix: u8,
    /// Whether the kernel adds a route to the subnet along with the address.
    pub adds_prefix_route: bool,
    /// The subnet's broadcast address.
    pub broadcast: Option<Ipv4Addr>,
    /// The address label, such as `eth0:1`.
    pub label: Option<String>,
}

/// Returns the length of `ip` in bits.
pub fn bits(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

/// Returns the bytes of `ip` in network order.
pub fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}

/// The inverse of [`octets`].
pub fn ip_of(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

impl Link {
    fn from_message(message: &Message) -> Option<Link> {
        let fields = message.attributes(LINK_BYTES);
        let flags = ne32(&message.body, 8)? as i32;
        let is_ethernet = message.body[2..4] == libc::ARPHRD_ETHER.to_ne_bytes();
        Some(Link {
            index: ne32(&message.body, 4)?,
            name: fields.text(IFLA_IFNAME)?.to_owned(),
            mac: fields.get(IFLA_ADDRESS).filter(|_| is_ethernet).and_then(|mac| mac.try_into().ok()),
            is_loopback: flags & libc::IFF_LOOPBACK != 0,
            carries: flags & libc::IFF_LOWER_UP != 0 && flags & libc::IFF_DORMANT == 0,
            carrier_changes: fields.u32(IFLA_CARRIER_CHANGES).unwrap_or(0),
            mtu: fields.u32(IFLA_MTU).unwrap_or(0),
        })
    }
}

impl Address {
    fn from_message(message: &Message) -> Option<Address> {
        let fields = message.attributes(ADDRESS_BYTES);
        Some(Address {
            link: ne32(&message.body, 4)?,
            ip: ip_of(fields.get(IFA_LOCAL).or(fields.get(IFA_ADDRESS))?)?,
            prefix: message.body[1],
            adds_prefix_route: fields.u32(IFA_FLAGS).unwrap_or(0) & libc::IFA_F_NOPREFIXROUTE == 0,
            broadcast: fields
                .get(IFA_BROADCAST)
                .and_then(|ip| <[u8; 4]>::try_from(ip).ok())
                .map(Ipv4Addr::from),
            label: fields.text(IFA_LABEL).map(str::to_owned),
        })
    }

    /// Whether `other` is in this address's subnet.
    pub fn covers(&self, other: IpAddr) -> bool {
        let differing = match (self.ip, other) {
            (IpAddr::V4(a), IpAddr::V4(b)) => u128::from(a.to_bits() ^ b.to_bits()),
            (IpAddr::V6(a), IpAddr::V6(b)) => a.to_bits() ^ b.to_bits(),
            _ => return false,
        };
        differing.checked_shr(bits(other).saturating_sub(self.prefix).into()).unwrap_or(0) == 0
    }

    fn body(&self, attributes: Attributes) -> Vec<u8> {
        let family = if self.ip.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
        let scope = if self.ip.is_loopback() { libc::RT_SCOPE_HOST } else { libc::RT_SCOPE_UNIVERSE };
        let all = attributes.bytes(IFA_LOCAL, &octets(self.ip)).bytes(IFA_ADDRESS, &octets(self.ip));
        [&[family as u8, self.prefix, 0, scope], &self.link.to_ne_bytes(), all.as_bytes()].concat()
    }
}

/// An rtnetlink socket, in the network namespace of the thread that opened it.
pub struct RtnetlinkSocket(pub(crate) Socket);

impl RtnetlinkSocket {
    /// Opens the socket. Only changes need privileges.
    pub fn open() -> io::Result<RtnetlinkSocket> {
        Socket::open(Protocol::Route).map(RtnetlinkSocket)
    }

    /// All interfaces.
    pub fn links(&self) -> io::Result<Vec<Link>> {
        Ok(self.0.dump(libc::RTM_GETLINK, &[0; LINK_BYTES])?.iter().filter_map(Link::from_message).collect())
    }

    /// Returns the interface with this index.
    pub fn link(&self, index: u32) -> io::Result<Link> {
        let mut body = [0; LINK_BYTES];
        body[4..8].copy_from_slice(&index.to_ne_bytes());
        let found = self.0.request(libc::RTM_GETLINK, 0, &body)?.iter().find_map(Link::from_message);
        found.ok_or_else(|| io::Error::from_raw_os_error(libc::ENODEV))
    }

    /// Returns the addresses of all interfaces.
    pub fn addresses(&self) -> io::Result<Vec<Address>> {
        Ok(self
            .0
            .dump(libc::RTM_GETADDR, &[0; ADDRESS_BYTES])?
            .iter()
            .filter_map(Address::from_message)
            .collect())
    }

    /// Adds the address, or updates its lifetimes. Duplicate address detection is disabled, because it would take a second and
    /// could find the address on the node that has just failed.
    pub fn add_or_update_address(
        &self,
        address: &Address,
        valid_s: u32,
        preferred_lifetime_s: u32,
    ) -> io::Result<()> {
        let flags = if address.ip.is_ipv6() { libc::IFA_F_NODAD } else { 0 }
            | if address.adds_prefix_route { 0 } else { libc::IFA_F_NOPREFIXROUTE };
        let lifetimes = [preferred_lifetime_s.min(valid_s), valid_s, 0, 0].map(u32::to_ne_bytes).concat();
        let mut attributes = Attributes::new().u32(IFA_FLAGS, flags).bytes(IFA_CACHEINFO, &lifetimes);

        if let Some(broadcast) = address.broadcast {
            attributes = attributes.bytes(IFA_BROADCAST, &broadcast.octets());
        }

        if let Some(label) = &address.label {
            attributes = attributes.text(IFA_LABEL, label);
        }

        self.0.request(libc::RTM_NEWADDR, flag::CREATE | flag::REPLACE, &address.body(attributes)).map(drop)
    }

    /// Removes the address, if it exists.
    pub fn remove(&self, address: &Address) -> io::Result<()> {
        match self.0.request(libc::RTM_DELADDR, 0, &address.body(Attributes::new())) {
            Err(e) if matches!(e.raw_os_error(), Some(libc::EADDRNOTAVAIL | libc::ENODEV)) => Ok(()),
            result => result.map(drop),
        }
    }
}
