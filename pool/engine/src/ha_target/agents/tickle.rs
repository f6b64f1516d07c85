//! Resets the TCP connections that were established to a service address while another host had that address.
//!
//! An initiator that is waiting for a reply sends nothing, so it would not notice the dead connection until its next ping. An
//! out-of-window segment (a "tickle") makes it send an ACK with its sequence numbers (RFC 9293 3.10.7.4). This host does not know
//! the connection, and so replies with a valid reset. A live connection is not affected.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use runtime::task::{StopSignal, Worker};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SendFlags, SocketFlags, SocketType, ipproto};

/// A connection's target and initiator addresses.
pub type ConnectionAddresses = (SocketAddr, SocketAddr);

/// When to tickle each connection, in milliseconds after this node acquires its local address. Repeats are needed because the
/// peer may initially still send to the old host.
const TICKLE_SCHEDULE_MS: [u64; 7] = [0, 10, 40, 150, 500, 1500, 5000];
/// How long to wait for this node to acquire an address.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(600);
/// The bounds of the poll interval, which is a tenth of the elapsed time.
const POLL_INTERVAL_BOUNDS: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(200));
const HEADER_BYTES: usize = 20;
const PROTOCOL_TCP: u8 = 6;
/// The TCP flags FIN and ACK. A bare ACK is not enough, because Linux answers those only twice a second, and the first answer may go
/// to the old host.
const FLAGS: u8 = 0x11;

struct StaleConnection {
    addresses: ConnectionAddresses,
    /// When this node acquired the connection's local address.
    since: Option<Instant>,
    /// The number of tickles sent so far.
    tickles: usize,
}

/// Tickles `connections` on a separate thread, until the worker is dropped. Returns `None` if there are no connections.
pub fn start(connections: Vec<ConnectionAddresses>) -> io::Result<Option<Worker>> {
    if connections.is_empty() {
        return Ok(None);
    }

    let body = move |stop: &StopSignal| {
        if let Err(e) = run(connections, stop) {
            tracing::warn!(error = %e, "cannot use a raw socket to reset stale connections; initiators will detect the failover late");
        }
    };

    Worker::start("tickle", body).map(Some)
}

fn run(mut connections: Vec<ConnectionAddresses>, stop: &StopSignal) -> io::Result<()> {
    connections.sort_unstable();
    let mut all: Vec<StaleConnection> = connections
        .into_iter()
        .map(|addresses| StaleConnection { addresses, since: None, tickles: 0 })
        .collect();

    let began = Instant::now();
    while !all.is_empty() && !stop.is_stopped() && began.elapsed() < ADDRESS_TIMEOUT {
        for same_address in all.chunk_by_mut(|a, b| a.addresses.0.ip() == b.addresses.0.ip()) {
            let Some(first) = same_address.first() else { continue };
            let due = TICKLE_SCHEDULE_MS.get(first.tickles).map(|&ms| Duration::from_millis(ms));
            if first.since.zip(due).is_some_and(|(since, due)| since.elapsed() < due) {
                continue;
            }

            let Some(socket) = bind_raw_socket(first.addresses.0)? else { continue };
            for stale in same_address {
                let mut to = stale.addresses.1;
                to.set_port(0);

                // Ignore errors, because a peer that is unreachable now is tickled again later.
                let _ = net::sendto(&socket, &segment(stale.addresses), SendFlags::DONTWAIT, &to);
                stale.since.get_or_insert_with(Instant::now);
                stale.tickles += 1;
            }
        }

        all.retain(|stale| stale.tickles < TICKLE_SCHEDULE_MS.len());
        if stop.wait((began.elapsed() / 10).clamp(POLL_INTERVAL_BOUNDS.0, POLL_INTERVAL_BOUNDS.1)) {
            break;
        }
    }

    Ok(())
}

/// Opens a raw socket bound to `local`. Returns `None` if this host does not have the address.
fn bind_raw_socket(mut local: SocketAddr) -> io::Result<Option<OwnedFd>> {
    let family = if local.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = net::socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, Some(ipproto::TCP))?;
    local.set_port(0);

    match net::bind(&socket, &local) {
        Ok(()) => Ok(Some(socket)),
        Err(Errno::ADDRNOTAVAIL | Errno::NODEV) => Ok(None),
        Err(e) => Err(e.into()),
    }
}

/// Builds a TCP header with both sequence numbers set to 0 (RFC 9293 3.1).
fn segment((local, peer): ConnectionAddresses) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[0..2].copy_from_slice(&local.port().to_be_bytes());
    header[2..4].copy_from_slice(&peer.port().to_be_bytes());
    header[12..16].copy_from_slice(&[(HEADER_BYTES as u8 / 4) << 4, FLAGS, 4, 0]);

    let octets = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };

    // This sum is valid for both the IPv4 and the IPv6 pseudo-header.
    let rest = [0, PROTOCOL_TCP, 0, HEADER_BYTES as u8];
    let summed = [&octets(local.ip())[..], &octets(peer.ip()), &rest, &header].concat();
    let mut sum: u32 = summed.chunks_exact(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1])).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }

    header[16..18].copy_from_slice(&(!(sum as u16)).to_be_bytes());
    header
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tickle_segment_has_correct_ports_and_checksum() {
        let of = |local: &str, peer: &str| segment((local.parse().unwrap(), peer.parse().unwrap()));

        // The one's complement sum of 0a00 0005 0a00 0009 0006 0014 0cbc 9c40 5011 0400 is 1136.
        let four = of("10.0.0.5:3260", "10.0.0.9:40000");
        assert_eq!(
            four,
            [0x0c, 0xbc, 0x9c, 0x40, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, 0x11, 4, 0, 0xee, 0xc9, 0, 0]
        );
        assert_eq!(of("[a00::5]:3260", "[a00::9]:40000"), four);
    }
}
