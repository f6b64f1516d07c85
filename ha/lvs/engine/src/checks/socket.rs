//! Creates a check's sockets, with the configured source address and options.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use lvs_core::model::check::Check;
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType, bind, socket_with, sockopt};
use tokio::io::Interest;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

use crate::checks::failure::{ProbeResult, director_side_failure};
use crate::checks::sys;

const DATAGRAM_BYTES_MAX: usize = 65_535;

/// Opens a socket with the options of `check`, using `port` as the director's source port.
pub(crate) fn open(
    check: &Check,
    kind: SocketType,
    protocol: Option<Protocol>,
    port: u16,
) -> ProbeResult<OwnedFd> {
    let (family, any): (_, IpAddr) = match check.address {
        SocketAddr::V4(_) => (AddressFamily::INET, Ipv4Addr::UNSPECIFIED.into()),
        SocketAddr::V6(_) => (AddressFamily::INET6, Ipv6Addr::UNSPECIFIED.into()),
    };

    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(family, kind, flags, protocol)
        .map_err(|e| director_side_failure("cannot create a socket", e))?;

    if let Some(name) = &check.via.interface {
        sys::set_option(socket.as_fd(), (libc::SOL_SOCKET, libc::SO_BINDTODEVICE), name.as_bytes())
            .map_err(|e| director_side_failure("bind_if", e))?;
    }

    if check.via.mark != 0 {
        let mark = check.via.mark.to_ne_bytes();
        sys::set_option(socket.as_fd(), (libc::SOL_SOCKET, libc::SO_MARK), &mark)
            .map_err(|e| director_side_failure("fwmark", e))?;
    }

    if port != 0 {
        // Without these options, the previous run's TIME_WAIT would block the port.
        sockopt::set_socket_reuseaddr(&socket, true).map_err(|e| director_side_failure("bind_port", e))?;
        sockopt::set_socket_linger(&socket, Some(Duration::ZERO))
            .map_err(|e| director_side_failure("bind_port", e))?;
    }

    if check.source.is_some() || port != 0 {
        let from = SocketAddr::new(check.source.unwrap_or(any), port);
        bind(&socket, &from).map_err(|e| director_side_failure(&format!("cannot bind to {from}"), e))?;
    }
    Ok(socket)
}

/// Connects to `port` on the server.
pub(crate) async fn tcp(check: &Check, port: u16) -> ProbeResult<TcpStream> {
    let socket = open(check, SocketType::STREAM, None, check.via.port)?;
    let mut address = check.address;
    address.set_port(port);

    let stream = TcpSocket::from_std_stream(socket.into()).connect(address).await?;

    // If the server is on the director and its port is closed, the socket can end up connected to itself.
    if stream.local_addr()? == address {
        return Err(io::Error::from_raw_os_error(libc::ECONNREFUSED).into());
    }

    stream.set_nodelay(true)?;
    Ok(stream)
}

/// A connected datagram socket, which receives only the server's datagrams and errors about the server.
pub(crate) struct DatagramSocket(UdpSocket);

impl DatagramSocket {
    pub(crate) async fn udp(check: &Check) -> ProbeResult<DatagramSocket> {
        DatagramSocket::connect(open(check, SocketType::DGRAM, None, check.via.port)?, check.address).await
    }

    pub(crate) async fn connect(socket: OwnedFd, to: SocketAddr) -> ProbeResult<DatagramSocket> {
        // Without this option, only a closed port is reported, not an unreachable host.
        let recverr_option = if to.is_ipv4() {
            (libc::IPPROTO_IP, libc::IP_RECVERR)
        } else {
            (libc::IPPROTO_IPV6, libc::IPV6_RECVERR)
        };

        sys::set_option(socket.as_fd(), recverr_option, &1i32.to_ne_bytes())
            .map_err(|e| director_side_failure("cannot set up the socket", e))?;

        let socket = UdpSocket::from_std(socket.into())
            .map_err(|e| director_side_failure("cannot set up the socket", e))?;
        socket.connect(to).await?;

        Ok(DatagramSocket(socket))
    }

    pub(crate) fn local_address(&self) -> ProbeResult<SocketAddr> {
        Ok(self.0.local_addr()?)
    }

    pub(crate) async fn send(&self, bytes: &[u8]) -> ProbeResult {
        self.0.send(bytes).await?;
        Ok(())
    }

    pub(crate) async fn receive(&self) -> ProbeResult<Vec<u8>> {
        // Yield, so that a flood can neither delay other checks nor outlast the timeout.
        tokio::task::yield_now().await;
        let mut bytes = vec![0; DATAGRAM_BYTES_MAX];
        let read = || Ok(rustix::io::read(&self.0, &mut bytes[..])?);
        let length = self.0.async_io(Interest::READABLE | Interest::ERROR, read).await?;

        bytes.truncate(length);
        Ok(bytes)
    }
}
