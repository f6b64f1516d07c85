//! Routes and neighbour entries, through rtnetlink(7).

use std::io;
use std::net::IpAddr;

use base::bytes::ne32;

use crate::interfaces::rtnetlink::ip_of;
use crate::interfaces::{RtnetlinkSocket, bits, octets};
use crate::netlink::{Attributes, Message, flag};

/// The size of both `struct rtmsg` and `struct ndmsg`.
const HEADER_BYTES: usize = 12;
const RTA_DST: u16 = 1;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
const RTA_PREFSRC: u16 = 7;
const RTA_METRICS: u16 = 8;
const RTA_VIA: u16 = 18;
const RTAX_MTU: u16 = 2;
const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;
const NTF_USE: u8 = 1;
const NUD_CONFIRMED: u16 = libc::NUD_REACHABLE | libc::NUD_PERMANENT | libc::NUD_NOARP;
const NUD_VALID: u16 = NUD_CONFIRMED | libc::NUD_STALE | libc::NUD_DELAY | libc::NUD_PROBE;

/// The route to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The [`crate::interfaces::Link::index`].
    pub link: u32,
    /// The next hop, or `None` if the address is directly reachable.
    pub gateway: Option<IpAddr>,
    /// The source address that this host's own packets would use.
    pub source: Option<IpAddr>,
    /// The path MTU: the link's MTU, or less if the route or a router on the path has lowered it.
    pub mtu: u32,
    /// Whether the address belongs to this host.
    pub is_local: bool,
}

/// An entry in the kernel's neighbour table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Neighbour {
    /// The [`crate::interfaces::Link::index`].
    pub link: u32,
    /// The neighbour's IP address.
    pub ip: IpAddr,
    /// The MAC address, or `None` if the neighbour has not replied.
    pub mac: Option<[u8; 6]>,
    /// Whether the neighbour has replied recently, or the entry needs no confirmation.
    pub is_confirmed: bool,
}

impl Neighbour {
    fn from_message(message: &Message) -> Option<Neighbour> {
        let fields = message.attributes(HEADER_BYTES);
        let state = message.body.get(8..)?.first_chunk()?;
        let state = u16::from_ne_bytes(*state);
        let mac = fields.get(NDA_LLADDR).filter(|_| state & NUD_VALID != 0);

        Some(Neighbour {
            link: ne32(&message.body, 4)?,
            ip: ip_of(fields.get(NDA_DST)?)?,
            mac: mac.and_then(|mac| mac.try_into().ok()),
            is_confirmed: state & NUD_CONFIRMED != 0,
        })
    }
}

/// Builds a route or neighbour request for `ip`. Both kinds of header begin with the address family, and the address is the first
/// attribute.
fn address_request(mut header: [u8; HEADER_BYTES], kind: u16, ip: IpAddr) -> Vec<u8> {
    header[0] = if ip.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 } as u8;
    [&header, Attributes::new().bytes(kind, &octets(ip)).as_bytes()].concat()
}

fn neighbour_request(link: u32, ip: IpAddr, flags: u8) -> Vec<u8> {
    let mut header = [0; HEADER_BYTES];
    header[4..8].copy_from_slice(&link.to_ne_bytes());
    header[10] = flags;
    address_request(header, NDA_DST, ip)
}

impl RtnetlinkSocket {
    /// Returns the route that this host's own packet to `ip` would take. Fails if there is none, or if `ip` is not a unicast
    /// address.
    pub fn route(&self, ip: IpAddr) -> io::Result<Route> {
        let mut header = [0; HEADER_BYTES];
        header[1] = bits(ip);

        let replies = self.0.request(libc::RTM_GETROUTE, 0, &address_request(header, RTA_DST, ip))?;
        let unreachable_error = || io::Error::from_raw_os_error(libc::ENETUNREACH);
        let reply = replies.first().ok_or_else(unreachable_error)?;
        let is_local = match reply.body.get(7) {
            Some(&libc::RTN_LOCAL) => true,
            Some(&libc::RTN_UNICAST) => false,
            _ => return Err(unreachable_error()),
        };

        let fields = reply.attributes(HEADER_BYTES);
        let link = self.link(fields.u32(RTA_OIF).ok_or_else(unreachable_error)?)?;
        let mtu = fields.nested(RTA_METRICS).and_then(|metrics| metrics.u32(RTAX_MTU));
        Ok(Route {
            link: link.index,
            gateway: fields.get(RTA_GATEWAY).or_else(|| fields.get(RTA_VIA)?.get(2..)).and_then(ip_of),
            source: fields.get(RTA_PREFSRC).and_then(ip_of),
            mtu: mtu.filter(|mtu| *mtu > 0).map_or(link.mtu, |mtu| mtu.min(link.mtu)),
            is_local,
        })
    }

    /// Returns all neighbour entries.
    pub fn neighbours(&self) -> io::Result<Vec<Neighbour>> {
        Ok(self
            .0
            .dump(libc::RTM_GETNEIGH, &[0; HEADER_BYTES])?
            .iter()
            .filter_map(Neighbour::from_message)
            .collect())
    }

    /// Returns the entry for `ip` on `link`, if the kernel has one.
    pub fn neighbour(&self, link: u32, ip: IpAddr) -> io::Result<Option<Neighbour>> {
        match self.0.request(libc::RTM_GETNEIGH, 0, &neighbour_request(link, ip, 0)) {
            Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(None),
            replies => Ok(replies?.iter().find_map(Neighbour::from_message)),
        }
    }

    /// Makes the kernel resolve or reconfirm a neighbour, as if it had a packet to send there. Does not wait for the reply.
    pub fn solicit(&self, link: u32, ip: IpAddr) -> io::Result<()> {
        // Skip confirmed entries, because the request would turn an administrator's permanent entry into a dynamic one.
        if self.neighbour(link, ip)?.is_some_and(|known| known.is_confirmed) {
            return Ok(());
        }
        self.0.request(libc::RTM_NEWNEIGH, flag::CREATE, &neighbour_request(link, ip, NTF_USE)).map(drop)
    }
}
