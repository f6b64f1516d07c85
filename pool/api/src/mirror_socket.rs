//! The TCP connection of a mirror.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use pool_catalog::mirrors::OutgoingSettings;
use pool_catalog::stream::{TransferReply, TransferRequest};
use pool_catalog::{ErrorKind, PoolResult, Secret};
use reactor::SystemEntropy;
use rustix::net::sockopt;

use crate::mirror::{Link, Requester};
use crate::transfer_socket::is_readable;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A link that acknowledges nothing for this long is dead.
const LINK_TIMEOUT: Duration = Duration::from_secs(20);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// The other site is reachable, but does not reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(600);
/// How much unused time the rate limit allows a transfer to catch up on.
const BURST_TIME: Duration = Duration::from_millis(100);

/// A socket that counts and limits its traffic in both directions.
#[derive(Debug)]
pub struct MirrorSocket {
    /// The socket.
    pub socket: TcpStream,
    /// The traffic so far.
    pub bytes: std::rc::Rc<std::cell::Cell<u64>>,
    bytes_per_second: u64,
    /// When the traffic so far is within the limit.
    paid_until: Instant,
    handshake_deadline: Option<Instant>,
}

impl MirrorSocket {
    /// Wraps a new connection. A limit of 0 means none.
    pub fn new(socket: TcpStream, bytes_per_second: u64) -> io::Result<MirrorSocket> {
        socket.set_nodelay(true)?;
        socket.set_write_timeout(Some(REPLY_TIMEOUT))?;
        sockopt::set_socket_keepalive(&socket, true)?;
        sockopt::set_tcp_keepidle(&socket, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_user_timeout(&socket, LINK_TIMEOUT.as_millis() as u32)?;

        let now = Instant::now();
        Ok(MirrorSocket {
            socket,
            bytes: Default::default(),
            bytes_per_second,
            paid_until: now,
            handshake_deadline: Some(now + HANDSHAKE_TIMEOUT),
        })
    }

    /// Lifts the deadline for a peer that has not proven that it has the key.
    pub fn set_authenticated(&mut self) -> io::Result<()> {
        self.handshake_deadline = None;
        self.socket.set_read_timeout(Some(REPLY_TIMEOUT))
    }

    fn count(&mut self, bytes: usize) {
        self.bytes.update(|total| total + bytes as u64);
        if let Some(nanoseconds) = (bytes as u64 * 1_000_000_000).checked_div(self.bytes_per_second) {
            self.paid_until =
                self.paid_until.max(Instant::now() - BURST_TIME) + Duration::from_nanos(nanoseconds);
            std::thread::sleep(self.paid_until.saturating_duration_since(Instant::now()));
        }
    }
}

impl Read for MirrorSocket {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        if let Some(deadline) = self.handshake_deadline {
            self.socket.set_read_timeout(Some(
                deadline.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut)?,
            ))?;
        }
        self.socket.read(to).inspect(|bytes| self.count(*bytes))
    }
}

impl Write for MirrorSocket {
    fn write(&mut self, from: &[u8]) -> io::Result<usize> {
        self.socket.write(from).inspect(|bytes| self.count(*bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Requester for Link<MirrorSocket> {
    fn has_request(&self) -> bool {
        is_readable(&self.stream.socket)
    }

    fn read_request(&mut self) -> PoolResult<TransferRequest> {
        self.read_message()
    }

    /// An error ends the connection.
    fn write_reply(&mut self, reply: PoolResult<TransferReply>) -> PoolResult {
        self.write_message(&reply)?;

        // Closing with unread requests would reset the connection, and could discard the reply.
        reply.map(drop).inspect_err(|_| drop(io::copy(&mut self.stream, &mut io::sink())))
    }
}

/// Connects to a mirror's other site. Each address of its name is tried.
pub fn connect(
    OutgoingSettings { url, bytes_per_second, .. }: &OutgoingSettings,
    key: &Secret,
) -> PoolResult<Link<MirrorSocket>> {
    let unreachable = |error: io::Error| {
        ErrorKind::Unavailable.error(format!("cannot connect to {}: {error}", url.address))
    };

    let attempt = |address| {
        let socket = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)
            .and_then(|socket| MirrorSocket::new(socket, *bytes_per_second));
        let mut link = Link::connect(socket.map_err(unreachable)?, &url.pool, key, &mut SystemEntropy)?;
        link.stream.set_authenticated().map(|()| link).map_err(unreachable)
    };

    let mut result = Err(unreachable(io::ErrorKind::NotFound.into()));
    for address in url.address.to_socket_addrs().map_err(unreachable)? {
        result = result.or_else(|_| attempt(address));
    }
    result
}
