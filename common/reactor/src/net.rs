//! Creates and configures sockets. The ring does the sending and receiving.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};

const BACKLOG: i32 = 1024;

/// Creates a listening TCP socket on `address`. An IPv6 socket accepts only IPv6, so that both address families can use one port.
/// With `shared`, several sockets (one per thread) may listen on the address, and the kernel distributes connections among them.
pub fn listen(address: SocketAddr, shared: bool) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let fd = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&fd, true)?;

    if shared {
        sockopt::set_socket_reuseport(&fd, true)?;
    }

    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&fd, true)?;
    }

    net::bind(&fd, &address)?;
    net::listen(&fd, BACKLOG)?;
    Ok(fd)
}

/// Creates a TCP socket that a ring can connect to `address`. It is optionally bound to the address `local` and to the interface
/// `device` (SO_BINDTODEVICE).
pub fn client_socket(
    address: SocketAddr,
    local: Option<SocketAddr>,
    device: Option<&str>,
) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let fd = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;

    if let Some(device) = device {
        let option = (libc::SOL_SOCKET, libc::SO_BINDTODEVICE);

        // SAFETY: the pointer and length describe a valid string slice, which the kernel only reads.
        let result = unsafe {
            let len = device.len() as libc::socklen_t;
            libc::setsockopt(fd.as_raw_fd(), option.0, option.1, device.as_ptr().cast(), len)
        };
        if result != 0 {
            let e = io::Error::last_os_error();
            return Err(io::Error::new(e.kind(), format!("cannot bind to network interface {device}: {e}")));
        }
    }

    if let Some(local) = local {
        net::bind(&fd, &local).map_err(io::Error::from).map_err(|e| {
            io::Error::new(e.kind(), format!("cannot bind to local address {}: {e}", local.ip()))
        })?;
    }

    tune(&fd)?;

    // Without this, the kernel would keep sending a dead process's data, which could overwrite later writes by others.
    sockopt::set_socket_linger(&fd, Some(Duration::ZERO))?;
    Ok(fd)
}

/// Configures a storage connection: TCP_NODELAY, and keepalive to detect a vanished peer.
pub fn tune(socket: impl AsFd) -> io::Result<()> {
    sockopt::set_tcp_nodelay(&socket, true)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, Duration::from_secs(30))?;
    sockopt::set_tcp_keepintvl(&socket, Duration::from_secs(10))?;
    sockopt::set_tcp_keepcnt(&socket, 3)?;
    Ok(())
}

/// Returns the remote address.
pub fn peer(socket: impl AsFd) -> io::Result<SocketAddr> {
    to_ip(net::getpeername(socket)?)
}

/// Returns the local address.
pub fn local(socket: impl AsFd) -> io::Result<SocketAddr> {
    to_ip(Some(net::getsockname(socket)?))
}

/// Shuts down both directions, which completes the operations in flight.
pub fn shutdown(socket: impl AsFd) {
    // ENOTCONN means that the peer is already gone, so nothing is left to do.
    let _ = net::shutdown(socket, net::Shutdown::Both);
}

/// Aborts a connection so that undelivered data never reaches the peer. The stream may be cut off at any point. It ends gracefully if
/// the peer has acknowledged all data, and with a reset otherwise. Without the abort, the kernel would keep sending for minutes, and a
/// stale write could overwrite a newer write that was sent over another path.
pub fn abort_connection(socket: impl AsFd) {
    if unacknowledged(socket.as_fd()) == 0 {
        // The peer may still read what it has received. If this fails, the connection ends with a reset.
        let _ = sockopt::set_socket_linger(&socket, None);
        shutdown(socket);
        return;
    }
    if net::connect_unspec(&socket).is_err() {
        shutdown(socket);
    }
}

/// Returns the number of bytes in the socket's send queue that the peer has not acknowledged.
fn unacknowledged(socket: BorrowedFd<'_>) -> i32 {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the kernel writes one int through a valid pointer.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    if result == 0 { bytes } else { 0 }
}

/// Returns the time since the peer's last segment arrived, whether or not it has been read. `None` unless the connection is established.
pub fn silence(socket: impl AsFd) -> Option<Duration> {
    const ESTABLISHED: u8 = 1;

    // SAFETY: `tcp_info` consists of integers.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let fd = socket.as_fd().as_raw_fd();
    let mut len = size_of::<libc::tcp_info>() as libc::socklen_t;

    // SAFETY: the kernel writes at most `len` bytes through a valid pointer.
    let result = unsafe {
        libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut len)
    };
    let ms = info.tcpi_last_data_recv.min(info.tcpi_last_ack_recv);

    (result == 0 && info.tcpi_state == ESTABLISHED).then_some(Duration::from_millis(ms.into()))
}

/// Makes the kernel drop the connection if sent data stays unacknowledged for `limit` (TCP_USER_TIMEOUT).
pub fn set_unacked_timeout(socket: impl AsFd, limit: Duration) -> io::Result<()> {
    let ms = u32::try_from(limit.as_millis()).unwrap_or(u32::MAX);
    Ok(sockopt::set_tcp_user_timeout(socket, ms)?)
}

fn to_ip(address: Option<net::SocketAddrAny>) -> io::Result<SocketAddr> {
    let unknown = || io::Error::new(io::ErrorKind::AddrNotAvailable, "the socket has no IP address");
    SocketAddr::try_from(address.ok_or_else(unknown)?).map_err(|_| unknown())
}
