//! The rtnetlink(7) requests that virtual routers need beyond those in common/linux/src/interfaces.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use linux::interfaces::{Address, octets};
use linux::netlink::{self, Attributes, Protocol, Socket, flag};
use lvs_core::model::vrrp::{KEEPALIVED_PROTOCOL, Route, Rule};
use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, bind, recv, socket_with};

const FRA_DST: u16 = 1;
const FRA_SRC: u16 = 2;
const FRA_IIFNAME: u16 = 3;
const FRA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;
const FRA_TABLE: u16 = 15;
const FRA_FWMASK: u16 = 16;
const FRA_OIFNAME: u16 = 17;
const FRA_PROTOCOL: u16 = 21;
const FR_ACT_TO_TBL: u8 = 1;
/// The maximum number of rules that one removal deletes.
const MATCHING_RULES_MAX: usize = 256;
const RTNH_F_ONLINK: u32 = 4;
const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_LINK: u16 = 5;
const IFLA_LINKINFO: u16 = 18;
const IFLA_INFO_KIND: u16 = 1;
const IFLA_INFO_DATA: u16 = 2;
const IFLA_MACVLAN_MODE: u16 = 1;
/// VEPA mode is used because in private mode, the base interface would not receive another master's adverts. Those adverts have the
/// same MAC address as the macvlan.
const MACVLAN_MODE_VEPA: u32 = 2;
const EVENTS_MAX: usize = 4096;

fn family(ip: IpAddr) -> u8 {
    (if ip.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 }) as u8
}

/// Builds a `struct ifinfomsg`.
fn link_header(index: u32, flags: u32) -> Vec<u8> {
    [0, index, flags, flags].map(u32::to_ne_bytes).concat()
}

fn tolerate_errno(result: io::Result<Vec<netlink::Message>>, ignored: &[i32]) -> io::Result<()> {
    match result {
        Err(e) if e.raw_os_error().is_some_and(|code| ignored.contains(&code)) => Ok(()),
        result => result.map(drop),
    }
}

pub struct RtnetlinkClient(Socket);

impl RtnetlinkClient {
    pub fn open() -> io::Result<RtnetlinkClient> {
        Socket::open(Protocol::Route).map(RtnetlinkClient)
    }

    /// Whether the link has this address without a lifetime.
    pub fn is_permanent(&self, link: u32, ip: IpAddr) -> io::Result<bool> {
        Ok(self.0.dump(libc::RTM_GETADDR, &[family(ip), 0, 0, 0, 0, 0, 0, 0])?.iter().any(|message| {
            message.body.get(4..8) == Some(&link.to_ne_bytes())
                && message.attributes(8).get(libc::IFA_ADDRESS) == Some(&octets(ip))
                && u32::from(message.body[2]) & libc::IFA_F_PERMANENT != 0
        }))
    }

    /// Adds an IPv4 address with a scope. Renewals leave the scope unchanged.
    pub fn add_scoped(&self, address: &Address, scope: u8, lease_s: u32) -> io::Result<()> {
        let mut attributes = Attributes::new()
            .bytes(libc::IFA_LOCAL, &octets(address.ip))
            .u32(libc::IFA_FLAGS, if address.adds_prefix_route { 0 } else { libc::IFA_F_NOPREFIXROUTE })
            .bytes(libc::IFA_CACHEINFO, &[lease_s, lease_s, 0, 0].map(u32::to_ne_bytes).concat());

        if let Some(broadcast) = address.broadcast {
            attributes = attributes.bytes(libc::IFA_BROADCAST, &broadcast.octets());
        }

        if let Some(label) = &address.label {
            attributes = attributes.text(libc::IFA_LABEL, label);
        }

        let header = [family(address.ip), address.prefix, 0, scope];
        let body = [&header, &address.link.to_ne_bytes(), attributes.as_bytes()].concat();
        tolerate_errno(self.0.request(libc::RTM_NEWADDR, flag::CREATE, &body), &[libc::EEXIST])
    }

    /// Adds the route unless it exists.
    pub fn add_route(&self, route: &Route, link: Option<u32>) -> io::Result<()> {
        tolerate_errno(
            self.0.request(libc::RTM_NEWROUTE, flag::CREATE, &route_body(route, link)),
            &[libc::EEXIST],
        )
    }

    /// Removes the route if it exists.
    pub fn remove_route(&self, route: &Route, link: Option<u32>) -> io::Result<()> {
        tolerate_errno(
            self.0.request(libc::RTM_DELROUTE, 0, &route_body(route, link)),
            &[libc::ESRCH, libc::ENODEV],
        )
    }

    /// Adds the rule unless it exists.
    pub fn add_rule(&self, rule: &Rule) -> io::Result<()> {
        tolerate_errno(
            self.0.request(libc::RTM_NEWRULE, flag::CREATE | flag::EXCL, &rule_body(rule)),
            &[libc::EEXIST],
        )
    }

    /// Removes the rule if it exists. The kernel deletes the first rule that has at least the given selectors, so this may also remove
    /// more specific rules of virtual routers with the same priority and table. The caller restores those.
    pub fn remove_rule(&self, rule: &Rule) -> io::Result<()> {
        for _ in 0..MATCHING_RULES_MAX {
            match self.0.request(libc::RTM_DELRULE, 0, &rule_body(rule)) {
                Err(e) if e.raw_os_error() == Some(libc::ENOENT) => break,
                result => drop(result?),
            }
        }
        Ok(())
    }

    /// Creates a macvlan, which is initially down.
    pub fn add_macvlan(&self, name: &str, parent: u32, mac: [u8; 6]) -> io::Result<()> {
        let data = Attributes::new().u32(IFLA_MACVLAN_MODE, MACVLAN_MODE_VEPA);
        let info = Attributes::new().text(IFLA_INFO_KIND, "macvlan").nested(IFLA_INFO_DATA, &data);
        let attributes =
            Attributes::new().text(IFLA_IFNAME, name).u32(IFLA_LINK, parent).bytes(IFLA_ADDRESS, &mac);
        let body = [&link_header(0, 0), attributes.nested(IFLA_LINKINFO, &info).as_bytes()].concat();

        self.0.request(libc::RTM_NEWLINK, flag::CREATE | flag::EXCL, &body).map(drop)
    }

    pub fn set_up(&self, name: &str) -> io::Result<()> {
        let name = Attributes::new().text(IFLA_IFNAME, name);
        self.0
            .request(libc::RTM_NEWLINK, 0, &[&link_header(0, libc::IFF_UP as u32), name.as_bytes()].concat())
            .map(drop)
    }

    pub fn remove_link(&self, index: u32) -> io::Result<()> {
        tolerate_errno(self.0.request(libc::RTM_DELLINK, 0, &link_header(index, 0)), &[libc::ENODEV])
    }
}

/// Builds a `struct rtmsg` and its attributes.
fn route_body(route: &Route, link: Option<u32>) -> Vec<u8> {
    let is_direct = route.via.is_none() && !route.is_blackhole;
    let scope = route.scope.unwrap_or(if is_direct { libc::RT_SCOPE_LINK } else { libc::RT_SCOPE_UNIVERSE });
    let kind = if route.is_blackhole { libc::RTN_BLACKHOLE } else { libc::RTN_UNICAST };
    let mut attributes =
        Attributes::new().bytes(libc::RTA_DST, &octets(route.to)).u32(libc::RTA_TABLE, route.table);

    for (kind, ip) in [(libc::RTA_GATEWAY, route.via), (libc::RTA_PREFSRC, route.source)] {
        attributes = ip.into_iter().fold(attributes, |attributes, ip| attributes.bytes(kind, &octets(ip)));
    }

    for (kind, number) in [(libc::RTA_OIF, link), (libc::RTA_PRIORITY, route.metric)] {
        attributes = number.into_iter().fold(attributes, |attributes, number| attributes.u32(kind, number));
    }

    let header = [family(route.to), route.prefix, 0, 0, 0, route.protocol, scope, kind];
    let flags = if route.is_onlink { RTNH_F_ONLINK } else { 0 };
    [&header[..], &flags.to_ne_bytes(), attributes.as_bytes()].concat()
}

/// Builds a `struct fib_rule_hdr` and its attributes.
fn rule_body(rule: &Rule) -> Vec<u8> {
    let mut attributes = Attributes::new()
        .u32(FRA_TABLE, rule.table)
        .u32(FRA_PRIORITY, rule.priority)
        .bytes(FRA_PROTOCOL, &[KEEPALIVED_PROTOCOL]);

    for (kind, network) in [(FRA_SRC, rule.from), (FRA_DST, rule.to)] {
        attributes =
            network.into_iter().fold(attributes, |attributes, (ip, _)| attributes.bytes(kind, &octets(ip)));
    }

    for (kind, name) in [(FRA_IIFNAME, &rule.input_interface), (FRA_OIFNAME, &rule.output_interface)] {
        attributes = name.iter().fold(attributes, |attributes, name| attributes.text(kind, name));
    }

    if let Some((mark, mask)) = rule.mark {
        attributes = attributes.u32(FRA_FWMARK, mark).u32(FRA_FWMASK, mask);
    }

    let family = (if rule.is_v6 { libc::AF_INET6 } else { libc::AF_INET }) as u8;
    let [to_prefix, from_prefix] =
        [rule.to, rule.from].map(|network| network.map_or(0, |(_, prefix)| prefix));
    let header = [family, to_prefix, from_prefix, 0, 0, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0];

    [&header[..], attributes.as_bytes()].concat()
}

/// Becomes readable when a link or an address changes.
pub struct LinkEvents(pub OwnedFd);

impl LinkEvents {
    pub fn open() -> io::Result<LinkEvents> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
        let groups = libc::RTMGRP_LINK | libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR;
        bind(&socket, &SocketAddrNetlink::new(0, groups as u32))?;

        Ok(LinkEvents(socket))
    }

    /// Drains the events, and returns whether there were any. Their contents are ignored because the caller rereads all state, so
    /// lost events do no harm.
    pub fn drain(&self) -> bool {
        let read_event = |_: &usize| {
            matches!(recv(&self.0, &mut [0u8; 16], RecvFlags::empty()), Ok(_) | Err(Errno::NOBUFS))
        };
        (0..EVENTS_MAX).take_while(read_event).count() > 0
    }
}
