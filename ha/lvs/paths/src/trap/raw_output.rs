//! The output path. It uses raw sockets, so the kernel routes each packet to the address given in the send call, regardless of the
//! packet's IP header.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use linux::interfaces::RtnetlinkSocket;
use lvs_core::model::Family;
use lvs_core::packet::build::Header;
use lvs_core::packet::{RouteInfo, RouteLookup};
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, bind, connect, ipproto, sendto, socket_with, sockopt,
};

use crate::trap::stamp::SENT;
use crate::trap::sys::OutgoingPacket;
use crate::trap::tap_device::gateway;
use crate::trap::{error_context, sys};

/// The send buffer is large, because packets that wait for a dead neighbour count against it and must not crowd out other packets.
const SEND_BUFFER_BYTES: usize = 32 << 20;
/// Maximum number of cached routes.
const CACHED_ROUTES_MAX: usize = 8192;
const DISCARD_PORT: u16 = 9;
/// A protocol number reserved for experiments (RFC 3692).
const PROBE_PROTOCOL: u8 = 253;

fn open_raw_socket(family: Family) -> io::Result<OwnedFd> {
    let domain = if family == Family::Inet { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(
        domain,
        SocketType::RAW,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        Some(ipproto::RAW),
    )?;

    sys::set_option(&socket, libc::SOL_SOCKET, libc::SO_PRIORITY, SENT)?;
    if family == Family::Inet {
        sys::set_option(&socket, libc::IPPROTO_IP, libc::IP_NODEFRAG, 1)?;
    } else {
        sys::set_option(&socket, libc::IPPROTO_IPV6, libc::IPV6_FREEBIND, 1)?;
    }

    // Root in a container cannot force the size, and gets at most what the host allows an ordinary user.
    sockopt::set_socket_send_buffer_size_force(&socket, SEND_BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_send_buffer_size(&socket, SEND_BUFFER_BYTES))?;
    Ok(socket)
}

/// Whether the firewall's output chain drops packets that are sent to the device `link`.
pub fn is_blocked(family: Family, link: u32) -> io::Result<bool> {
    let socket = open_raw_socket(family)?;
    let to = gateway(family);
    sys::set_option(&socket, libc::SOL_SOCKET, libc::SO_BINDTOIFINDEX, link)?;

    let probe = Header::new(to, to, PROBE_PROTOCOL).packet(&[]);
    Ok(sendto(&socket, &probe, SendFlags::empty(), &SocketAddr::new(to, 0)) == Err(Errno::PERM))
}

pub struct RawSockets {
    v4: OwnedFd,
    /// `None` on a host without IPv6.
    v6: Option<OwnedFd>,
}

impl RawSockets {
    pub fn open() -> io::Result<RawSockets> {
        let v6 = match open_raw_socket(Family::Inet6) {
            Err(e) if e.raw_os_error() == Some(libc::EAFNOSUPPORT) => None,
            socket => Some(socket.map_err(error_context("cannot open a raw IPv6 socket"))?),
        };
        Ok(RawSockets {
            v4: open_raw_socket(Family::Inet).map_err(error_context("cannot open a raw IPv4 socket"))?,
            v6,
        })
    }

    /// Sends each packet along the route to its address, and calls `on_error` for each packet that the kernel rejects.
    pub fn send(&self, packets: &[OutgoingPacket<'_>], on_error: &mut dyn FnMut(io::Error)) {
        for run in packets.chunk_by(|a, b| a.to.is_ipv4() == b.to.is_ipv4()) {
            match if run[0].to.is_ipv4() { Some(&self.v4) } else { self.v6.as_ref() } {
                Some(socket) => sys::send_all(socket, run, on_error),
                None => {
                    for _ in run.iter() {
                        on_error(Errno::AFNOSUPPORT.into());
                    }
                }
            }
        }
    }
}

/// Returns the MTU of the route from `from` to `to`. Netlink cannot look up a route from an address that the host does not have,
/// so this uses a socket that sends nothing.
fn mtu_between(from: IpAddr, to: IpAddr, mark: u32) -> io::Result<u32> {
    let (domain, level, name) = match from {
        IpAddr::V4(_) => (AddressFamily::INET, libc::IPPROTO_IP, libc::IP_TRANSPARENT),
        IpAddr::V6(_) => (AddressFamily::INET6, libc::IPPROTO_IPV6, libc::IPV6_TRANSPARENT),
    };

    let socket = socket_with(domain, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    sys::set_option(&socket, level, name, 1)?;
    sys::set_option(&socket, libc::SOL_SOCKET, libc::SO_MARK, mark)?;
    bind(&socket, &SocketAddr::new(from, 0))?;
    connect(&socket, &SocketAddr::new(to, DISCARD_PORT))?;

    Ok(if from.is_ipv4() { sockopt::ip_mtu(&socket) } else { sockopt::ipv6_mtu(&socket) }?)
}

pub struct RouteCache {
    kernel: RtnetlinkSocket,
    /// The key is the destination. For replies, it also includes the source and the mark.
    routes: HashMap<(Option<(IpAddr, u32)>, IpAddr), RouteInfo>,
    mark: u32,
}

impl RouteCache {
    pub fn open() -> io::Result<RouteCache> {
        Ok(RouteCache { kernel: RtnetlinkSocket::open()?, routes: HashMap::new(), mark: 0 })
    }

    pub fn clear(&mut self) {
        self.routes.clear();
    }

    fn cached_route(
        &mut self,
        key: (Option<(IpAddr, u32)>, IpAddr),
        look_up: impl FnOnce(&RtnetlinkSocket) -> Option<RouteInfo>,
    ) -> Option<RouteInfo> {
        if let Some(route) = self.routes.get(&key) {
            return Some(*route);
        }

        let route = look_up(&self.kernel)?;
        if self.routes.len() >= CACHED_ROUTES_MAX {
            self.clear();
        }

        self.routes.insert(key, route);
        Some(route)
    }
}

impl RouteLookup for RouteCache {
    fn to(&mut self, ip: IpAddr) -> Option<RouteInfo> {
        self.cached_route((None, ip), |kernel| {
            let route = kernel.route(ip).ok()?;
            Some(RouteInfo { source: route.source?, mtu: route.mtu as usize, is_local: route.is_local })
        })
    }

    fn route_to_client(&mut self, source: IpAddr, ip: IpAddr) -> Option<RouteInfo> {
        // A client on this host is reached like any other client.
        let mark = self.mark;
        let look_up = |_: &RtnetlinkSocket| {
            Some(RouteInfo { source, mtu: mtu_between(source, ip, mark).ok()? as usize, is_local: false })
        };

        self.cached_route((Some((source, mark)), ip), look_up)
    }

    fn set_mark(&mut self, mark: u32) {
        self.mark = mark;
    }
}
