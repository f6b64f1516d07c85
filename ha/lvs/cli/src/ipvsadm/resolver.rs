//! Converts addresses and ports to and from their names.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};

use lvs_core::model::{Family, Protocol};

/// Maximum number of host names cached during a listing.
const HOSTS_MAX: usize = 65_536;

#[derive(Debug)]
struct EtcServicesEntry {
    number: u16,
    protocol: Protocol,
    names: Vec<String>,
}

/// A resolver for host and port names.
#[derive(Debug, Default)]
pub struct NameResolver {
    uses_system_resolver: bool,
    ports: OnceCell<Vec<EtcServicesEntry>>,
    hosts: RefCell<BTreeMap<IpAddr, Option<String>>>,
}

impl NameResolver {
    /// A resolver that knows no names, so that everything is numeric.
    pub fn numeric() -> NameResolver {
        NameResolver::default()
    }

    /// A resolver that uses the system's resolver and /etc/services.
    pub fn from_host_settings() -> NameResolver {
        NameResolver { uses_system_resolver: true, ..NameResolver::default() }
    }

    fn ports(&self) -> &[EtcServicesEntry] {
        let port = |line: &str| {
            let mut words = line.split('#').next()?.split_whitespace();
            let name = words.next()?;
            let (number, protocol) = words.next()?.split_once('/')?;
            let protocol =
                [("tcp", Protocol::Tcp), ("udp", Protocol::Udp)].iter().find(|p| p.0 == protocol)?.1;
            let names = std::iter::once(name).chain(words).map(str::to_owned).collect();

            Some(EtcServicesEntry { number: number.parse().ok()?, protocol, names })
        };
        self.ports.get_or_init(|| {
            let text =
                self.uses_system_resolver.then(|| std::fs::read_to_string("/etc/services").ok()).flatten();
            text.unwrap_or_default().lines().filter_map(port).collect()
        })
    }

    fn port(&self, text: &str, protocol: Protocol) -> Option<u16> {
        let is_match = |port: &&EtcServicesEntry| {
            port.protocol == protocol && port.names.iter().any(|name| name == text)
        };
        number(text, 0, u16::MAX).or_else(|| Some(self.ports().iter().find(is_match)?.number))
    }

    /// Parses or resolves `text` as an address of `family`.
    pub(super) fn address(&self, text: &str, family: Family) -> Option<IpAddr> {
        let literal = match family {
            Family::Inet => parse_inet_aton(text).map(IpAddr::V4),
            Family::Inet6 => text.parse().ok().map(IpAddr::V6),
        };
        if literal.is_some() || !self.uses_system_resolver || text.contains(':') {
            return literal;
        }

        (text, 0).to_socket_addrs().ok()?.map(|found| found.ip()).find(|ip| Family::of(*ip) == family)
    }

    /// Parses `HOST`, `HOST:PORT`, `[HOST]:PORT` or a bare IPv6 address.
    pub(super) fn endpoint(&self, text: &str, protocol: Protocol) -> Option<(IpAddr, Option<u16>)> {
        if text.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        if let Ok(ip) = text.parse::<Ipv6Addr>() {
            return Some((ip.into(), None));
        }

        let (family, (host, port)) = match text.strip_prefix('[') {
            Some(rest) => (Family::Inet6, rest.split_once("]:")?),
            None => match text.rsplit_once(':') {
                Some(host_and_port) => (Family::Inet, host_and_port),
                None => return Some((self.address(text, Family::Inet)?, None)),
            },
        };

        Some((self.address(host, family)?, Some(self.port(port, protocol)?)))
    }

    fn host(&self, ip: IpAddr) -> Option<String> {
        if !self.uses_system_resolver {
            return None;
        }

        let mut hosts = self.hosts.borrow_mut();
        if hosts.len() >= HOSTS_MAX {
            hosts.clear();
        }

        let is_plain = |name: &String| name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
        hosts.entry(ip).or_insert_with(|| crate::sys::host_name(ip).filter(is_plain)).clone()
    }

    /// Formats an address for a listing. Without a protocol, the port is numeric.
    pub(super) fn format_address(&self, address: SocketAddr, protocol: Option<Protocol>) -> String {
        let host = self.host(address.ip()).unwrap_or_else(|| address.ip().to_string());
        let named = self.ports().iter().find(|p| Some(p.protocol) == protocol && p.number == address.port());
        let port = named.and_then(|p| p.names.first().cloned()).unwrap_or_else(|| address.port().to_string());
        if address.is_ipv4() { format!("{host}:{port}") } else { format!("[{host}]:{port}") }
    }

    /// Formats an address for saving. Uses names only if they resolve back to the same address.
    pub(super) fn format_for_save(&self, address: SocketAddr, protocol: Protocol) -> String {
        let shown = self.format_address(address, Some(protocol));
        let round_trips = self.endpoint(&shown, protocol) == Some((address.ip(), Some(address.port())));
        if round_trips { shown } else { NameResolver::numeric().format_address(address, None) }
    }
}

/// Parses a decimal number from `min` to `max`.
pub(super) fn number<T: TryFrom<i64> + PartialOrd + Copy>(text: &str, min: T, max: T) -> Option<T> {
    let value = T::try_from(text.trim_start().parse::<i64>().ok()?).ok()?;
    (min..=max).contains(&value).then_some(value)
}

/// Parses an address like inet_aton(3): up to four numbers in C syntax, of which the last fills the remaining bytes.
fn parse_inet_aton(text: &str) -> Option<Ipv4Addr> {
    let part = |part: &str| {
        let (digits, radix) = match part.strip_prefix("0x").or_else(|| part.strip_prefix("0X")) {
            Some(hex) => (hex, 16),
            None => (part, if part.starts_with('0') { 8 } else { 10 }),
        };
        u32::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))
    };

    let parts: Vec<u32> = text.split('.').map(part).collect::<Option<_>>()?;
    let (last, bytes) = parts.split_last().filter(|(_, bytes)| bytes.len() < 4)?;
    let fits = bytes.iter().all(|byte| *byte < 256) && *last <= u32::MAX >> (8 * bytes.len());
    let placed = bytes.iter().zip([24, 16, 8]).map(|(byte, shift)| byte << shift);

    fits.then(|| Ipv4Addr::from_bits(placed.sum::<u32>() | last))
}
