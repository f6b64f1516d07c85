//! Ends TCP connections that an address had on another machine.
//!
//! An initiator that waits for an answer sends nothing, and so does not hear that its connection is gone until its next ping. A
//! segment outside of its window has it say where it stands (RFC 9293 3.10.7.4); this machine knows no such connection, and answers
//! that with a reset that fits. A connection that is alive takes no harm.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Weak;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SendFlags, SocketFlags, SocketType, ipproto};

use super::sessions::Ends;

/// When each connection is tickled, milliseconds after its address has come: at first its peer may still send to the old machine.
const TIMES_MS: [u64; 7] = [0, 10, 40, 150, 500, 1500, 5000];
/// How long an address is waited for.
const ADDRESS_WAIT: Duration = Duration::from_secs(600);
/// How often it is looked for: a tenth of the time that has passed, within these.
const LOOK: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(200));
const HEADER_BYTES: usize = 20;
const PROTOCOL_TCP: u8 = 6;
/// FIN and ACK. Linux answers a bare ACK only twice a second, and the first answer may go the old way.
const FLAGS: u8 = 0x11;

struct Old {
    ends: Ends,
    /// When its address came, and how often it was tickled since.
    since: Option<Instant>,
    tickles: usize,
}

/// Tickles these on a thread of its own, for as long as somebody has `wanted`.
pub fn start(connections: Vec<Ends>, wanted: Weak<()>) -> io::Result<()> {
    if connections.is_empty() {
        return Ok(());
    }
    let body = move || {
        if let Err(e) = run(connections, &wanted) {
            tracing::warn!(
                "old connections are not reset, and initiators notice a move late: raw socket: {e}"
            );
        }
    };
    std::thread::Builder::new().name("tickle".into()).spawn(body).map(drop)
}

fn run(mut connections: Vec<Ends>, wanted: &Weak<()>) -> io::Result<()> {
    connections.sort_unstable();
    let mut all: Vec<Old> =
        connections.into_iter().map(|ends| Old { ends, since: None, tickles: 0 }).collect();
    let began = Instant::now();
    while !all.is_empty() && wanted.strong_count() > 0 && began.elapsed() < ADDRESS_WAIT {
        for of_address in all.chunk_by_mut(|a, b| a.ends.0.ip() == b.ends.0.ip()) {
            let Some(first) = of_address.first() else { continue };
            let due = TIMES_MS.get(first.tickles).map(|&ms| Duration::from_millis(ms));
            if first.since.zip(due).is_some_and(|(since, due)| since.elapsed() < due) {
                continue;
            }
            let Some(socket) = from(first.ends.0)? else { continue };
            for old in of_address {
                let mut to = old.ends.1;
                to.set_port(0);
                // One that cannot be reached now is tickled again.
                let _ = net::sendto(&socket, &segment(old.ends), SendFlags::DONTWAIT, &to);
                old.since.get_or_insert_with(Instant::now);
                old.tickles += 1;
            }
        }
        all.retain(|old| old.tickles < TIMES_MS.len());
        std::thread::sleep((began.elapsed() / 10).clamp(LOOK.0, LOOK.1));
    }
    Ok(())
}

/// A socket for segments from that address; none: this machine does not have it.
fn from(mut local: SocketAddr) -> io::Result<Option<OwnedFd>> {
    let family = if local.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = net::socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, Some(ipproto::TCP))?;
    local.set_port(0);
    match net::bind(&socket, &local) {
        Ok(()) => Ok(Some(socket)),
        Err(Errno::ADDRNOTAVAIL | Errno::NODEV) => Ok(None),
        Err(e) => Err(e.into()),
    }
}

/// With both sequence numbers 0 (RFC 9293 3.1).
fn segment((local, peer): Ends) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[0..2].copy_from_slice(&local.port().to_be_bytes());
    header[2..4].copy_from_slice(&peer.port().to_be_bytes());
    header[12..16].copy_from_slice(&[(HEADER_BYTES as u8 / 4) << 4, FLAGS, 4, 0]);
    let octets = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    // The pseudo-headers of both families have the same sum.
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
    fn a_segment_has_its_ports_and_its_checksum() {
        let of = |local: &str, peer: &str| segment((local.parse().unwrap(), peer.parse().unwrap()));
        // 0a00 0005 0a00 0009 0006 0014 0cbc 9c40 5011 0400 are 1136 in one's complement.
        let four = of("10.0.0.5:3260", "10.0.0.9:40000");
        assert_eq!(
            four,
            [0x0c, 0xbc, 0x9c, 0x40, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, 0x11, 4, 0, 0xee, 0xc9, 0, 0]
        );
        assert_eq!(of("[a00::5]:3260", "[a00::9]:40000"), four);
    }
}
