//! Announces to a link's neighbours that an address is on this host.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

use crate::interfaces::rtnetlink::Link;
use crate::interfaces::sys::send_frame;

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_NODES_MAC: [u8; 6] = [0x33, 0x33, 0, 0, 0, 1];
const ICMPV6: u8 = 58;

/// Sends ARP and neighbour discovery packets. The socket is used only for sending. It stays open between packets, because the kernel
/// takes tens of milliseconds to close it.
#[derive(Default)]
pub struct Announcer(Option<OwnedFd>);

impl Announcer {
    fn socket(&mut self) -> io::Result<&OwnedFd> {
        Ok(match &mut self.0 {
            Some(socket) => socket,
            none => none.insert(socket_with(
                AddressFamily::PACKET,
                SocketType::DGRAM,
                SocketFlags::CLOEXEC,
                None,
            )?),
        })
    }

    /// Requests the link-layer address of `neighbour`, with `ip` as the sender. Even a router that ignores unsolicited announcements
    /// learns the sender's address when the request is for the router's own address (RFC 826, RFC 4861 7.2.3).
    pub fn solicit(&mut self, link: &Link, ip: IpAddr, neighbour: IpAddr) -> io::Result<()> {
        let Some(mac) = link.mac else { return Ok(()) };
        let (to, protocol, packet) = match (ip, neighbour) {
            (IpAddr::V4(ip), IpAddr::V4(neighbour)) => ([0xff; 6], libc::ETH_P_ARP, arp(mac, ip, neighbour)),
            (IpAddr::V6(ip), IpAddr::V6(neighbour)) => {
                let [.., a, b, c] = neighbour.octets();

                // The solicited-node multicast address, RFC 4291 2.7.1.
                let group = Ipv6Addr::from([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c]);
                let message = [&[135, 0, 0, 0, 0, 0, 0, 0][..], &neighbour.octets(), &[1, 1], &mac].concat();
                ([0x33, 0x33, 0xff, a, b, c], libc::ETH_P_IPV6, icmp(ip, group, message))
            }
            // An IPv4 route may lead to an IPv6 gateway, which has no ARP cache.
            _ => return Ok(()),
        };

        send_frame(self.socket()?, link.index, to, protocol as u16, &packet)
    }

    /// Sends one announcement that `ip` is on `link`.
    pub fn send(&mut self, link: &Link, ip: IpAddr) -> io::Result<()> {
        let Some(mac) = link.mac else { return Ok(()) };
        let socket = self.socket()?;

        match ip {
            IpAddr::V4(ip) => {
                send_frame(socket, link.index, [0xff; 6], libc::ETH_P_ARP as u16, &arp(mac, ip, ip))
            }
            IpAddr::V6(ip) => send_frame(
                socket,
                link.index,
                ALL_NODES_MAC,
                libc::ETH_P_IPV6 as u16,
                &advertisement(mac, ip),
            ),
        }
    }
}

/// An ARP request. It is an announcement if `target` is the sender (RFC 5227 2.3).
fn arp(mac: [u8; 6], ip: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    [&[0, 1, 8, 0, 6, 4, 0, 1][..], &mac, &ip.octets(), &[0; 6], &target.octets()].concat()
}

/// An unsolicited neighbour advertisement, with the Override flag and the target's link-layer address (RFC 4861 4.4, 7.2.6).
fn advertisement(mac: [u8; 6], ip: Ipv6Addr) -> Vec<u8> {
    icmp(ip, ALL_NODES, [&[136, 0, 0, 0, 0x20, 0, 0, 0][..], &ip.octets(), &[2, 1], &mac].concat())
}

/// The IPv6 packet of a neighbour discovery message, with its checksum.
fn icmp(from: Ipv6Addr, to: Ipv6Addr, mut message: Vec<u8>) -> Vec<u8> {
    let addresses = [from.octets(), to.octets()].concat();
    let payload_len = message.len() as u8;
    let checksum_input = [&addresses[..], &[0, payload_len, 0, ICMPV6], &message].concat();
    let sum: u32 = checksum_input.chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1])).sum();
    let folded = (sum >> 16) + (sum & 0xffff);

    message[2..4].copy_from_slice(&(!((folded + (folded >> 16)) as u16)).to_be_bytes());
    [&[0x60, 0, 0, 0, 0, payload_len, ICMPV6, 255][..], &addresses, &message].concat()
}
