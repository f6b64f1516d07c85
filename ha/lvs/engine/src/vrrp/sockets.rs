//! The sockets that send and receive adverts, and that receive neighbours' address claims.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU32;
use std::os::fd::OwnedFd;

use base::bytes::ne32;
use libc::{IPPROTO_ICMPV6, IPPROTO_IP, IPPROTO_IPV6};
use linux::interfaces::octets;
use lvs_core::vrrp::advert::{PROTOCOL, TTL};
use lvs_core::vrrp::{AddressClaim, VrrpPacket};
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType, socket_with, sockopt};

use crate::vrrp::sys::{self, ReceivedDatagram};

/// Maximum number of reads from one socket before timers run.
const READS_MAX: usize = 2048;
/// Large enough for an advert with 255 IPv6 addresses.
const PACKET_BYTES_MAX: usize = 8192;
/// The socket buffer size. It is large because adverts for a peer that does not answer ARP wait in the send buffer, and must not block
/// other adverts.
const BUFFER_BYTES: usize = 4 << 20;
/// Network control (RFC 4594 3.2).
const TRAFFIC_CLASS: i32 = 0xc0;
const ICMPV6_FILTER: i32 = 1;
const NEIGHBOUR_ADVERTISEMENT: usize = 136;

/// A received packet, with the index of its link. The interface name of a [`VrrpPacket`] is not filled in yet.
pub enum ReceivedPacket {
    Advert(u32, VrrpPacket),
    Claim(u32, AddressClaim),
}

/// The sockets for one address family.
struct FamilySockets {
    adverts: OwnedFd,
    claims: OwnedFd,
}

#[derive(Default)]
pub struct VrrpSockets {
    /// Keyed by whether the family is IPv6.
    families: BTreeMap<bool, FamilySockets>,
    /// One socket per joined link and multicast group, because a socket can join only a few groups. The advert sockets receive the
    /// traffic of all these groups.
    memberships: BTreeMap<(u32, IpAddr), OwnedFd>,
}

fn socket(family: AddressFamily, kind: SocketType, protocol: u32) -> io::Result<OwnedFd> {
    let protocol = NonZeroU32::new(protocol).map(Protocol::from_raw);
    Ok(socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, protocol)?)
}

impl FamilySockets {
    fn open(is_v6: bool) -> io::Result<FamilySockets> {
        let family = if is_v6 { AddressFamily::INET6 } else { AddressFamily::INET };
        let adverts = socket(family, SocketType::RAW, PROTOCOL.into())?;
        let ttl = i32::from(TTL);
        let v4 = [
            (libc::IP_PKTINFO, 1),
            (libc::IP_TTL, ttl),
            (libc::IP_MULTICAST_TTL, ttl),
            (libc::IP_MULTICAST_LOOP, 0),
            (libc::IP_TOS, TRAFFIC_CLASS),
        ];

        let v6 = [
            (libc::IPV6_RECVPKTINFO, 1),
            (libc::IPV6_RECVHOPLIMIT, 1),
            (libc::IPV6_UNICAST_HOPS, ttl),
            (libc::IPV6_MULTICAST_HOPS, ttl),
            (libc::IPV6_MULTICAST_LOOP, 0),
            (libc::IPV6_TCLASS, TRAFFIC_CLASS),
            // The source address may still be tentative, or may belong to a macvlan's base interface.
            (libc::IPV6_FREEBIND, 1),
        ];

        let (level, options) = if is_v6 { (IPPROTO_IPV6, &v6[..]) } else { (IPPROTO_IP, &v4[..]) };
        for (name, value) in options {
            sys::set_option(&adverts, level, *name, &value.to_ne_bytes())?;
        }

        // In a container, forcing the buffer size fails, so fall back to a size within the host's limit.
        sockopt::set_socket_send_buffer_size_force(&adverts, BUFFER_BYTES)
            .or_else(|_| sockopt::set_socket_send_buffer_size(&adverts, BUFFER_BYTES))?;
        sockopt::set_socket_recv_buffer_size_force(&adverts, BUFFER_BYTES)
            .or_else(|_| sockopt::set_socket_recv_buffer_size(&adverts, BUFFER_BYTES))?;

        if !is_v6 {
            let arp = (libc::ETH_P_ARP as u16).to_be().into();
            return Ok(FamilySockets {
                adverts,
                claims: socket(AddressFamily::PACKET, SocketType::DGRAM, arp)?,
            });
        }

        let claims = socket(family, SocketType::RAW, IPPROTO_ICMPV6 as u32)?;
        let mut blocked = [u32::MAX; 8];
        blocked[NEIGHBOUR_ADVERTISEMENT / 32] &= !(1 << (NEIGHBOUR_ADVERTISEMENT % 32));
        sys::set_option(&claims, IPPROTO_ICMPV6, ICMPV6_FILTER, &blocked.map(u32::to_ne_bytes).concat())?;

        for name in [libc::IPV6_RECVPKTINFO, libc::IPV6_RECVHOPLIMIT] {
            sys::set_option(&claims, IPPROTO_IPV6, name, &1i32.to_ne_bytes())?;
        }

        Ok(FamilySockets { adverts, claims })
    }
}

/// Parses an IPv4 packet. The kernel has validated the header and leaves it in place.
fn packet_v4(received: &ReceivedDatagram, bytes: &[u8]) -> Option<(u32, VrrpPacket)> {
    let header: &[u8; 20] = bytes.first_chunk()?;
    let ip = |at: usize| IpAddr::from([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    let bytes = bytes.get(usize::from(header[0] & 15) * 4..)?.to_vec();
    let packet =
        VrrpPacket { interface: String::new(), source: ip(12), destination: ip(16), ttl: header[8], bytes };

    Some((ne32(received.control(IPPROTO_IP, libc::IP_PKTINFO)?, 0)?, packet))
}

fn packet_v6(received: &ReceivedDatagram, bytes: &[u8]) -> Option<(u32, VrrpPacket)> {
    let info = received.control(IPPROTO_IPV6, libc::IPV6_PKTINFO)?;
    let packet = VrrpPacket {
        interface: String::new(),
        source: IpAddr::from(*received.from[8..].first_chunk::<16>()?),
        destination: IpAddr::from(*info.first_chunk::<16>()?),
        ttl: ne32(received.control(IPPROTO_IPV6, libc::IPV6_HOPLIMIT)?, 0)? as u8,
        bytes: bytes.to_vec(),
    };

    Some((ne32(info, 16)?, packet))
}

fn claim(is_v6: bool, received: &ReceivedDatagram, bytes: &[u8]) -> Option<ReceivedPacket> {
    if is_v6 {
        let (link, packet) = packet_v6(received, bytes).filter(|(_, packet)| packet.ttl == TTL)?;
        return Some(ReceivedPacket::Claim(link, AddressClaim::of_advertisement(&packet.bytes)?));
    }

    // Read the `struct sockaddr_ll`. PACKET_OTHERHOST also covers frames from other VLANs.
    let link = ne32(&received.from, 4).filter(|_| received.from[10] != libc::PACKET_OTHERHOST)?;
    Some(ReceivedPacket::Claim(link, AddressClaim::of_arp(bytes)?))
}

impl VrrpSockets {
    /// Opens the sockets for an address family, if they are not open yet.
    pub fn open(&mut self, is_v6: bool) -> io::Result<()> {
        if let std::collections::btree_map::Entry::Vacant(entry) = self.families.entry(is_v6) {
            entry.insert(FamilySockets::open(is_v6)?);
        }
        Ok(())
    }

    /// Joins a multicast group on a link, if it is not joined yet.
    pub fn join(&mut self, link: u32, group: IpAddr) -> io::Result<()> {
        if self.memberships.contains_key(&(link, group)) {
            return Ok(());
        }

        let family = if group.is_ipv6() { AddressFamily::INET6 } else { AddressFamily::INET };
        let member = socket(family, SocketType::DGRAM, 0)?;

        match group {
            IpAddr::V4(group) => {
                sockopt::set_ip_add_membership_with_ifindex(&member, &group, &Ipv4Addr::UNSPECIFIED, link)?;
            }
            IpAddr::V6(group) => sockopt::set_ipv6_add_membership(&member, &group, link)?,
        }

        self.memberships.insert((link, group), member);
        Ok(())
    }

    /// Leaves all groups that are not in `groups`.
    pub fn retain_groups(&mut self, groups: &BTreeSet<(u32, IpAddr)>) {
        self.memberships.retain(|key, _| groups.contains(key));
    }

    pub fn sockets(&self) -> impl Iterator<Item = &OwnedFd> {
        self.families.values().flat_map(|family| [&family.adverts, &family.claims])
    }

    /// Reads adverts before claims, because a router that has legitimately taken an address sends its advert first.
    pub fn receive(&self, mut on_packet: impl FnMut(ReceivedPacket)) {
        let mut buffer = [0; PACKET_BYTES_MAX];
        let mut drain = |socket, read: &dyn Fn(&ReceivedDatagram, &[u8]) -> Option<ReceivedPacket>| {
            for _ in 0..READS_MAX {
                let Ok(received) = sys::receive(socket, &mut buffer) else { return };
                read(&received, &buffer[..received.bytes]).into_iter().for_each(&mut on_packet);
            }
        };

        for (&is_v6, family) in &self.families {
            let packet = if is_v6 { packet_v6 } else { packet_v4 };
            drain(&family.adverts, &|from, bytes| {
                packet(from, bytes).map(|(link, advert)| ReceivedPacket::Advert(link, advert))
            });
            drain(&family.claims, &|from, bytes| claim(is_v6, from, bytes));
        }
    }

    pub fn send(&self, link: u32, packet: &VrrpPacket) -> io::Result<()> {
        let is_v6 = packet.destination.is_ipv6();
        let family = self.families.get(&is_v6).ok_or(io::ErrorKind::NotConnected)?;
        let source = octets(packet.source);
        let to = octets(packet.destination);
        let link = link.to_ne_bytes();

        // struct sockaddr_in6 and in6_pktinfo, or sockaddr_in and in_pktinfo
        let (mut to, level, kind, info) = if is_v6 {
            let to = [&(libc::AF_INET6 as u16).to_ne_bytes()[..], &[0; 6], &to, &link].concat();
            (to, IPPROTO_IPV6, libc::IPV6_PKTINFO, [&source[..], &link].concat())
        } else {
            let to = [&(libc::AF_INET as u16).to_ne_bytes()[..], &[0; 2], &to, &[0; 8]].concat();
            (to, IPPROTO_IP, libc::IP_PKTINFO, [&link[..], &source, &[0; 4]].concat())
        };

        sys::send(&family.adverts, &mut to, (level, kind, &info), &packet.bytes)
    }
}
