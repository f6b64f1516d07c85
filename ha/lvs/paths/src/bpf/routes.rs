//! The host's routes to clients, as a single prefix table.
//!
//! The program needs a copy of the routes for two reasons. First, the kernel's route lookup is available only to GPL programs. Second,
//! the program cannot simply reply to the previous hop of a client's packet, because that hop can be forged and need not be on the
//! return path. Any route that the copy cannot express is left to the kernel, and its packets reach the daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use linux::interfaces::{bits, ip_of};
use linux::netlink::{Message, ReceivedAttributes, Socket};
use lvs_core::model::Family;

/// Maximum number of routes per address family.
pub(crate) const ROUTES_MAX: usize = 16_384;

/// The size of both `struct rtmsg` and `struct fib_rule_hdr`.
const HEADER_BYTES: usize = 12;
/// The size of `struct rtnexthop`.
const HOP_BYTES: usize = 8;
/// Attributes common to routes and rules.
const DST: u16 = 1;
const SRC: u16 = 2;
const TABLE: u16 = 15;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
const RTA_PRIORITY: u16 = 6;
const RTA_METRICS: u16 = 8;
const RTA_MULTIPATH: u16 = 9;
const RTA_VIA: u16 = 18;
const RTA_ENCAP: u16 = 22;
const RTAX_MTU: u16 = 2;
const RTNH_F_DEAD: u32 = 1;
/// `RTNH_F_DEAD | RTNH_F_LINKDOWN`
const NEXT_HOP_DOWN_FLAGS: u8 = 1 | 16;
/// A rule with any of these attributes does not apply to forwarded packets: FRA_OIFNAME, FRA_L3MDEV, FRA_UID_RANGE.
const NON_FORWARD_RULE_ATTRS: [u16; 3] = [17, 19, 20];
const FRA_FWMARK: u16 = 10;
const FIB_RULE_INVERT: u32 = 2;
const FR_ACT_TO_TBL: u8 = 1;
const RT_TABLE_MAIN: u32 = 254;
const RT_TABLE_LOCAL: u32 = 255;
const RT_TABLE_DEFAULT: u32 = 253;

/// An address and a prefix length.
pub(crate) type Prefix = (IpAddr, u8);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RouteNextHop {
    pub link: u32,
    pub gateway: Option<IpAddr>,
    pub mtu: Option<u32>,
}

/// The routes of one address family. `None` marks a prefix that only the kernel can route.
#[derive(Debug, Default)]
pub(crate) struct ClientRoutes {
    pub all: BTreeMap<Prefix, Option<RouteNextHop>>,
    lengths: BTreeSet<u8>,
    /// Why all replies are left to the kernel to route.
    pub problem: Option<String>,
    /// There are too many routes to read them often.
    pub is_large: bool,
}

fn masked_prefix(ip: IpAddr, length: u8) -> Prefix {
    match (ip, Family::of(ip).mask(length)) {
        (IpAddr::V4(ip), IpAddr::V4(mask)) => ((ip & mask).into(), length),
        (IpAddr::V6(ip), IpAddr::V6(mask)) => ((ip & mask).into(), length),
        _ => (ip, length),
    }
}

fn covers(outer: Prefix, inner: Prefix) -> bool {
    outer.1 <= inner.1 && masked_prefix(inner.0, outer.1) == masked_prefix(outer.0, outer.1)
}

struct RouteOrRule<'a> {
    header: &'a [u8; HEADER_BYTES],
    fields: ReceivedAttributes<'a>,
    to: Prefix,
    from: Prefix,
    table: u32,
}

impl RouteOrRule<'_> {
    fn of(message: &Message, family: Family) -> Option<RouteOrRule<'_>> {
        let header = message.body.first_chunk()?;
        let fields = message.attributes(HEADER_BYTES);
        let prefix = |kind, length| (fields.get(kind).and_then(ip_of).unwrap_or(family.mask(0)), length);
        let table = fields.u32(TABLE).unwrap_or(header[4].into());
        let item =
            RouteOrRule { header, fields, to: prefix(DST, header[1]), from: prefix(SRC, header[2]), table };

        (header[0] == af_number(family)).then_some(item)
    }

    fn flags(&self) -> u32 {
        self.header.last_chunk().copied().map_or(0, u32::from_ne_bytes)
    }

    /// Returns the next hop. For a multipath route, this is the first hop that is up, because any hop is valid.
    fn next_hop(&self) -> Option<RouteNextHop> {
        let mut link = self.fields.u32(RTA_OIF);
        let mut fields = self.fields;
        let mut hops = self.fields.get(RTA_MULTIPATH).unwrap_or_default();
        while let Some(&[a, b, flags, _, c, d, e, f]) = hops.first_chunk() {
            let bytes = usize::from(u16::from_ne_bytes([a, b]));
            let hop_fields = ReceivedAttributes::new(hops.get(HOP_BYTES..bytes)?);
            if flags & NEXT_HOP_DOWN_FLAGS == 0 {
                link = Some(u32::from_ne_bytes([c, d, e, f]));
                fields = hop_fields;
                break;
            }

            hops = hops.get(bytes.next_multiple_of(4)..)?;
        }

        let is_plain = self.header[7] == libc::RTN_UNICAST && self.header[2..4] == [0, 0];
        let next = RouteNextHop {
            link: link?,
            gateway: fields.get(RTA_GATEWAY).or_else(|| fields.get(RTA_VIA)?.get(2..)).and_then(ip_of),
            mtu: self.fields.nested(RTA_METRICS).and_then(|all| all.u32(RTAX_MTU)).filter(|mtu| *mtu > 0),
        };

        (is_plain && fields.get(RTA_ENCAP).is_none()).then_some(next)
    }

    /// Whether this rule may route a reply from one of `sources` differently than the default rules.
    fn affects_replies(&self, sources: &BTreeSet<IpAddr>) -> bool {
        let is_default_rule = self.header[7] == FR_ACT_TO_TBL
            && [RT_TABLE_LOCAL, RT_TABLE_MAIN, RT_TABLE_DEFAULT].contains(&self.table);
        let is_for_others = NON_FORWARD_RULE_ATTRS.iter().any(|kind| self.fields.get(*kind).is_some())
            || self.from.0.is_loopback()
            || !sources.iter().any(|ip| ip.is_unspecified() || covers(self.from, (*ip, bits(*ip))));

        !is_default_rule && (self.flags() & FIB_RULE_INVERT != 0 || !is_for_others)
    }
}

fn af_number(family: Family) -> u8 {
    (if family == Family::Inet { libc::AF_INET } else { libc::AF_INET6 }) as u8
}

impl ClientRoutes {
    /// Reads the routes for replies from `sources`. An unspecified address matches any source.
    pub fn read(socket: &Socket, family: Family, sources: &BTreeSet<IpAddr>) -> io::Result<ClientRoutes> {
        let mut header = [0; HEADER_BYTES];
        header[0] = af_number(family);

        let messages = socket.dump(libc::RTM_GETROUTE, &header)?;
        let mut routes: Vec<RouteOrRule> =
            messages.iter().filter_map(|message| RouteOrRule::of(message, family)).collect();

        // Skip cached per-destination routes learned from routers, because any ICMP message can change them.
        routes.retain(|route| route.flags() & libc::RTM_F_CLONED == 0);
        if routes.len() > ROUTES_MAX {
            let problem =
                format!("the host has {} routes, more than the limit of {ROUTES_MAX}", routes.len());
            return Ok(ClientRoutes { problem: Some(problem), is_large: true, ..ClientRoutes::default() });
        }

        routes.sort_by_key(|route| route.fields.u32(RTA_PRIORITY));
        let mut found = ClientRoutes::default();

        for route in
            routes.iter().filter(|route| route.table == RT_TABLE_MAIN && route.flags() & RTNH_F_DEAD == 0)
        {
            found.all.entry(route.to).or_insert_with(|| route.next_hop());
        }

        found.all.extend(
            routes.iter().filter(|route| route.table == RT_TABLE_LOCAL).map(|route| (route.to, None)),
        );

        let rules = match socket.dump(libc::RTM_GETRULE, &header) {
            Err(e) if matches!(e.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT)) => Vec::new(),
            rules => rules?,
        };
        for rule in rules
            .iter()
            .filter_map(|message| RouteOrRule::of(message, family))
            .filter(|r| r.affects_replies(sources))
        {
            if rule.header[7] == FR_ACT_TO_TBL {
                // Ignore local routes that a firewall mark selects, because they are meant for packets to a service, not for replies.
                let is_by_mark = rule.fields.get(FRA_FWMARK).is_some();
                for route in routes
                    .iter()
                    .filter(|route| route.table == rule.table)
                    .filter(|route| !is_by_mark || route.header[7] != libc::RTN_LOCAL)
                {
                    found.defer_to_kernel(route.to);
                }
            } else {
                found.defer_to_kernel(if rule.flags() & FIB_RULE_INVERT == 0 {
                    rule.to
                } else {
                    (family.mask(0), 0)
                });
            }
        }

        found.lengths = found.all.keys().map(|(_, length)| *length).collect();
        Ok(found)
    }

    /// Leaves all routing within `prefix` to the kernel.
    fn defer_to_kernel(&mut self, prefix: Prefix) {
        let within = self.all.range_mut(prefix..).take_while(|(inner, _)| covers(prefix, **inner));
        for (_, next) in within {
            *next = None;
        }

        self.all.insert(prefix, None);
        if prefix.1 == 0 {
            self.problem = Some("a policy routing rule may apply to them (see `ip rule`)".to_owned());
        }
    }

    /// Returns the next hop of the longest matching prefix.
    pub fn to(&self, ip: IpAddr) -> Option<RouteNextHop> {
        *self.lengths.iter().rev().find_map(|length| self.all.get(&masked_prefix(ip, *length)))?
    }
}
