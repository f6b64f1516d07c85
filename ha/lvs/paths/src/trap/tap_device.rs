//! The TAP device, and the routes that lead into it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io, thread};

use linux::interfaces::{RtnetlinkSocket, octets};
use linux::netlink::{Attributes, Message, Protocol, Socket, flag};
use lvs_core::model::Family;
use rustix::fs::{Mode, OFlags};

use crate::trap::bridges::Bridges;
use crate::trap::capture::CaptureSet;
use crate::trap::{divert, error_context, sys, tolerate_errno};

/// The device through which packets come to the daemon.
pub const NAME: &str = "plinth-lvs";
/// The largest MTU that a TAP device accepts.
const MTU: u32 = 65_521;
/// Maximum number of packets queued for the daemon.
const QUEUE_MAX: u32 = 4096;
/// The ID of the routing table for replies from servers on a loopback address. The routing rules that select the table use the same
/// number as their priority.
const LOOPBACK_ROUTE_TABLE: u32 = 19_542;
/// The locked MTU of the route in that table. The kernel does not learn the path MTU for a route that is selected by port, so the lock
/// keeps packets small and allows them to be fragmented.
const LOOPBACK_MTU: u32 = 1280;
/// Attaching is retried, because a child process that is being spawned briefly holds a copy of the previous daemon's descriptor.
const ATTACH_ATTEMPTS_MAX: u32 = 100;
const ATTACH_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The size of `struct rtmsg` and `struct fib_rule_hdr`.
const HEADER_BYTES: usize = 12;
const RTAX_LOCK: u16 = 1;
const RTAX_MTU: u16 = 2;
const FRA_SRC: u16 = 2;
const FRA_PRIORITY: u16 = 6;
const FRA_TABLE: u16 = 15;
const FRA_SPORT_RANGE: u16 = 23;
const FR_ACT_TO_TBL: u8 = 1;

/// The destination of probes sent into the device. No host has this address (RFC 7600), and the device does no address
/// resolution.
pub fn gateway(family: Family) -> IpAddr {
    match family {
        Family::Inet => Ipv4Addr::new(192, 0, 0, 8).into(),
        Family::Inet6 => Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0x4c, 0x5653).into(),
    }
}

/// Sets a sysctl for the TAP device only.
fn set_sysctl(family: &str, name: &str, value: &str) -> io::Result<()> {
    let path = format!("/proc/sys/net/{family}/conf/{NAME}/{name}");
    match fs::read_to_string(&path) {
        Ok(current) if current.trim() == value => Ok(()),
        _ => fs::write(&path, value).map_err(error_context(&path)),
    }
}

fn attach() -> io::Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let tun = rustix::fs::open("/dev/net/tun", flags, Mode::empty()).map_err(|e| {
        let hint = "run `modprobe tun` as root, and pass the device in if this is a container";
        io::Error::new(e.kind(), format!("cannot open /dev/net/tun, which a director needs: {e}; {hint}"))
    })?;

    for _ in 0..ATTACH_ATTEMPTS_MAX {
        match sys::attach_tap(&tun, NAME) {
            Err(e) if e.raw_os_error() == Some(libc::EBUSY) => thread::sleep(ATTACH_RETRY_DELAY),
            result => {
                return result
                    .map(|()| tun)
                    .map_err(error_context(&format!("cannot attach to TAP device {NAME}")));
            }
        }
    }

    let message =
        format!("another process is using the device {NAME}: a network namespace can have only one director");
    Err(io::Error::new(io::ErrorKind::ResourceBusy, message))
}

pub struct TapDevice {
    pub tap: Arc<OwnedFd>,
    pub index: u32,
    /// No other host knows this address, because the device is on no network.
    pub mac: [u8; 6],
    kernel: RtnetlinkSocket,
    socket: Socket,
}

impl TapDevice {
    /// Creates the device, or takes over an earlier daemon's device.
    pub fn open() -> io::Result<TapDevice> {
        let kernel = RtnetlinkSocket::open()?;
        let socket = Socket::open(Protocol::Route)?;
        let find = || io::Result::Ok(kernel.links()?.into_iter().find(|link| link.name == NAME));
        let is_new = find()?.is_none();
        let tap = Arc::new(attach()?);
        let link = find()?.ok_or_else(|| io::Error::other(format!("device {NAME} disappeared")))?;
        let device = TapDevice { tap, index: link.index, mac: link.mac.unwrap_or_default(), kernel, socket };

        // Set the MAC address explicitly, because udev replaces an address that was not set.
        device.bring_up(if is_new {
            Attributes::new().bytes(libc::IFLA_ADDRESS, &device.mac)
        } else {
            Attributes::new()
        })?;

        divert::install(&device.socket, device.index)
            .map_err(error_context("cannot install the tc filter on lo"))?;
        Ok(device)
    }

    fn change(&self, kind: u16, flags: u32, attributes: &Attributes) -> io::Result<()> {
        let header = [0, self.index, flags, flags].map(u32::to_ne_bytes).concat();
        self.socket.request(kind, 0, &[&header, attributes.as_bytes()].concat()).map(drop)
    }

    fn bring_up(&self, extra: Attributes) -> io::Result<()> {
        let attributes = extra.u32(libc::IFLA_MTU, MTU).u32(libc::IFLA_TXQLEN, QUEUE_MAX);
        self.change(libc::RTM_SETLINK, (libc::IFF_UP | libc::IFF_NOARP) as u32, &attributes)
            .map_err(error_context(NAME))
    }

    /// Returns whether the device is still the one that was opened, and brings it up again if it was down.
    pub fn ensure_up(&self) -> io::Result<bool> {
        let link = match self.kernel.link(self.index) {
            Err(e) if e.raw_os_error() == Some(libc::ENODEV) => return Ok(false),
            link => link?,
        };

        divert::install(&self.socket, self.index)
            .map_err(error_context("cannot install the tc filter on lo"))?;

        if !link.carries || link.mtu != MTU {
            self.bring_up(Attributes::new())?;
        }

        Ok(link.mac == Some(self.mac))
    }

    /// The bridges in the device's network namespace.
    pub fn bridges(&self) -> io::Result<Bridges> {
        Bridges::find(&self.socket)
    }

    /// Sets up the routes and routing rules that `capture` needs.
    pub fn route(&self, capture: &CaptureSet) -> io::Result<()> {
        if capture.families.contains(&Family::Inet6) {
            set_sysctl("ipv6", "disable_ipv6", "0")?;
            self.add_route(libc::AF_INET6, &octets(gateway(Family::Inet6)), libc::RT_TABLE_MAIN.into())?;
        }

        // The kernel routes packets from 127.0.0.1 to a client only through a device that has `route_localnet` set.
        let endpoints = capture
            .servers
            .iter()
            .map(|(_, endpoint)| endpoint)
            .filter(|endpoint| endpoint.is_ipv4() && endpoint.ip().is_loopback());

        let sources: BTreeSet<_> =
            endpoints.map(|endpoint| (octets(endpoint.ip()), endpoint.port() % u16::MAX)).collect();
        if !sources.is_empty() {
            set_sysctl("ipv4", "route_localnet", "1")?;
            self.add_route(libc::AF_INET, &[], LOOPBACK_ROUTE_TABLE)?;
        }

        self.set_rules(&sources)
            .map_err(error_context("cannot set the routing rules for real servers on loopback addresses"))
    }

    fn add_route(&self, family: i32, to: &[u8], table: u32) -> io::Result<()> {
        let bits = to.len() as u8 * 8;
        let scope = libc::RT_SCOPE_LINK;
        let header = [family as u8, bits, 0, 0, 0, libc::RTPROT_STATIC, scope, libc::RTN_UNICAST, 0, 0, 0, 0];
        let attributes = Attributes::new().u32(libc::RTA_OIF, self.index).u32(libc::RTA_TABLE, table);
        let metrics = Attributes::new().u32(RTAX_LOCK, 1 << RTAX_MTU).u32(RTAX_MTU, LOOPBACK_MTU);

        let attributes = if to.is_empty() {
            attributes.nested(libc::RTA_METRICS, &metrics)
        } else {
            attributes.bytes(libc::RTA_DST, to)
        };

        let added = self.socket.request(
            libc::RTM_NEWROUTE,
            flag::CREATE | flag::EXCL,
            &[&header, attributes.as_bytes()].concat(),
        );

        tolerate_errno(libc::EEXIST, added)
            .map_err(error_context(&format!("cannot add a route through {NAME}")))
    }

    fn set_rules(&self, sources: &BTreeSet<(Vec<u8>, u16)>) -> io::Result<()> {
        let mut header = [0; HEADER_BYTES];
        header[0] = libc::AF_INET as u8;

        let source_of = |rule: &Message| {
            let fields = rule.attributes(HEADER_BYTES);
            (fields.get(FRA_SRC).unwrap_or_default().to_vec(), fields.u16(FRA_SPORT_RANGE).unwrap_or(0))
        };

        let mut rules = self.socket.dump(libc::RTM_GETRULE, &header)?;
        rules.retain(|rule| {
            [FRA_TABLE, FRA_PRIORITY].map(|kind| rule.attributes(HEADER_BYTES).u32(kind))
                == [Some(LOOPBACK_ROUTE_TABLE); 2]
        });

        // A delete request without a port removes any rule for that address, so all wanted rules are added again after a
        // deletion.
        let stale: Vec<_> = rules.iter().filter(|rule| !sources.contains(&source_of(rule))).collect();
        for rule in &stale {
            tolerate_errno(libc::ENOENT, self.socket.request(libc::RTM_DELRULE, 0, &rule.body))?;
        }

        (header[2], header[7]) = (32, FR_ACT_TO_TBL);
        for source in
            sources.iter().filter(|s| !stale.is_empty() || !rules.iter().any(|rule| source_of(rule) == **s))
        {
            let (ip, port) = source;
            let attributes = Attributes::new()
                .bytes(FRA_SRC, ip)
                .u32(FRA_TABLE, LOOPBACK_ROUTE_TABLE)
                .u32(FRA_PRIORITY, LOOPBACK_ROUTE_TABLE);

            let attributes = if *port == 0 {
                attributes
            } else {
                attributes.bytes(FRA_SPORT_RANGE, &port.to_ne_bytes().repeat(2))
            };

            let request = [&header, attributes.as_bytes()].concat();
            tolerate_errno(
                libc::EEXIST,
                self.socket.request(libc::RTM_NEWRULE, flag::CREATE | flag::EXCL, &request),
            )?;
        }

        Ok(())
    }

    /// Removes the device, and the rules and filter that lead to it.
    pub fn remove(&self) -> io::Result<()> {
        self.set_rules(&BTreeSet::new())?;
        divert::remove(&self.socket).map_err(error_context("cannot remove the tc filter from lo"))?;
        tolerate_errno(libc::ENODEV, self.change(libc::RTM_DELLINK, 0, &Attributes::new()))
            .map_err(error_context(NAME))
    }
}
