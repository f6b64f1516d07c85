//! Resets the TCP connections of an address through sock_diag(7). The kernel keeps connections open after their address is removed, so
//! their peers would otherwise hang.

use std::io;
use std::net::IpAddr;

use linux::interfaces::octets;
use linux::netlink::{self, Protocol, Socket};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
/// The position of `struct inet_diag_sockid` in `struct inet_diag_msg`.
const SOCKID_RANGE: std::ops::Range<usize> = 4..52;
/// The offset of the source address in `struct inet_diag_sockid`.
const SOURCE_OFFSET: usize = 4;
/// One bit for each TCP state except CLOSE and LISTEN, so that a server bound to the address keeps its socket.
const TCP_STATE_MASK: u32 = 0x1fff & !(1 << 7 | 1 << 10);

/// Builds a `struct inet_diag_req_v2`.
fn request(family: i32, id: &[u8]) -> Vec<u8> {
    [&[family as u8, libc::IPPROTO_TCP as u8, 0, 0], &TCP_STATE_MASK.to_ne_bytes(), id].concat()
}

/// Resets all connections of `ip`. Both ends see the reset, but the peer sees it only while the address is still configured.
pub fn reset(ip: IpAddr) -> io::Result<()> {
    let socket = Socket::open(Protocol::Sockets)?;
    let forms = match ip {
        IpAddr::V4(v4) => vec![(libc::AF_INET, ip), (libc::AF_INET6, v4.to_ipv6_mapped().into())],
        IpAddr::V6(_) => vec![(libc::AF_INET6, ip)],
    };

    for (family, form) in forms {
        let sockets = socket
            .dump(SOCK_DIAG_BY_FAMILY, &request(family, &[0; SOCKID_RANGE.end - SOCKID_RANGE.start]))?;
        let local_octets = octets(form);
        for id in sockets
            .iter()
            .filter_map(|entry| entry.body.get(SOCKID_RANGE))
            .filter(|id| id[SOURCE_OFFSET..].starts_with(&local_octets))
        {
            match socket.request(SOCK_DESTROY, 0, &request(family, id)) {
                // The connection has closed since the dump. Also, older kernels cannot destroy sockets in TIME-WAIT.
                Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ESTALE)) => {}
                Err(e) if e.raw_os_error() == Some(libc::EOPNOTSUPP) && is_socket_orphaned(&sockets, id) => {}
                result => drop(result?),
            }
        }
    }

    Ok(())
}

/// Whether the socket no longer has a file: its inode, the last field of `struct inet_diag_msg`, is 0.
fn is_socket_orphaned(sockets: &[netlink::Message], id: &[u8]) -> bool {
    sockets
        .iter()
        .any(|entry| entry.body.get(SOCKID_RANGE) == Some(id) && entry.body.get(68..72) == Some(&[0; 4]))
}
