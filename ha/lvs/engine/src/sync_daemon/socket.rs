//! A director's sync socket: either in a multicast group on one interface, or bound to its own unicast address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6, UdpSocket};

use linux::interfaces::RtnetlinkSocket;
use lvs_core::model::sync::SyncTransport;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

/// Enough for the data that several directors may have in flight.
const BUFFER_BYTES: usize = 4 << 20;

pub(crate) struct SyncSocket {
    pub udp: UdpSocket,
    /// The interface index, or 0 for unicast peers.
    pub link: u32,
}

fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, text)
}

/// Returns the interface's current index, or 0 for unicast peers.
pub(crate) fn link_of(transport: &SyncTransport) -> io::Result<u32> {
    let SyncTransport::Group { interface, .. } = transport else { return Ok(0) };
    let link = RtnetlinkSocket::open()?.links()?.into_iter().find(|link| link.name == *interface);
    let missing = || io::Error::new(io::ErrorKind::NotFound, format!("interface {interface} not found"));
    link.map(|link| link.index).ok_or_else(missing)
}

impl SyncSocket {
    pub fn open(transport: &SyncTransport) -> io::Result<SyncSocket> {
        let address = match transport {
            SyncTransport::Group { address, .. } if !address.ip().is_multicast() => {
                return Err(invalid(format!(
                    "{} is not a multicast group address, such as 224.0.0.81 or ff02::81",
                    address.ip()
                )));
            }
            SyncTransport::Group { address, .. } => *address,
            SyncTransport::Peers { local, peers } => {
                match peers.iter().find(|peer| peer.is_ipv4() != local.is_ipv4()) {
                    Some(peer) => {
                        return Err(invalid(format!(
                            "cannot reach {peer} from {local}: the address families differ"
                        )));
                    }
                    None => *local,
                }
            }
        };

        let link = link_of(transport)?;
        let udp = bind(transport, address, link)
            .map_err(|e| io::Error::new(e.kind(), format!("cannot bind to UDP {address}: {e}")))?;
        Ok(SyncSocket { udp, link })
    }

    pub fn send(&self, to: SocketAddr, bytes: &[u8]) -> io::Result<()> {
        self.udp.send_to(bytes, scoped(to, self.link)).map(drop)
    }
}

fn scoped(address: SocketAddr, link: u32) -> SocketAddr {
    match address {
        SocketAddr::V6(v6) if link != 0 => SocketAddrV6::new(*v6.ip(), v6.port(), 0, link).into(),
        _ => address,
    }
}

fn bind(transport: &SyncTransport, address: SocketAddr, link: u32) -> io::Result<UdpSocket> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let fd = rustix::net::socket_with(family, SocketType::DGRAM, flags, None)?;

    // Exceeding the system's buffer size limit requires privileges. Without them, use the limit: dropped datagrams are retransmitted.
    sockopt::set_socket_recv_buffer_size_force(&fd, BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(&fd, BUFFER_BYTES))?;
    sockopt::set_socket_send_buffer_size_force(&fd, BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_send_buffer_size(&fd, BUFFER_BYTES))?;

    match (transport, address.ip()) {
        // The local address may be configured after the daemon starts.
        (SyncTransport::Peers { .. }, IpAddr::V4(_)) => sockopt::set_ip_freebind(&fd, true)?,
        (SyncTransport::Peers { .. }, IpAddr::V6(_)) => sockopt::set_ipv6_freebind(&fd, true)?,
        (SyncTransport::Group { ttl, .. }, ip) => {
            sockopt::set_socket_reuseaddr(&fd, true)?;
            crate::sync_daemon::sys::bind_to_link(&fd, link)?;

            let any = Ipv4Addr::UNSPECIFIED;
            let ttl = u32::from(*ttl).max(1);

            match ip {
                IpAddr::V4(group) => {
                    sockopt::set_ip_add_membership_with_ifindex(&fd, &group, &any, link)?;
                    sockopt::set_ip_multicast_ttl(&fd, ttl)?;
                    sockopt::set_ip_multicast_loop(&fd, false)?;
                }
                IpAddr::V6(group) => {
                    sockopt::set_ipv6_add_membership(&fd, &group, link)?;
                    sockopt::set_ipv6_multicast_loop(&fd, false)?;
                    sockopt::set_ipv6_multicast_hops(&fd, ttl)?;
                }
            }
        }
    }

    rustix::net::bind(&fd, &scoped(address, link))?;
    Ok(fd.into())
}
