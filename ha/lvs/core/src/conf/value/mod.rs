//! Parses the values common to both file formats. An error describes what was expected.

mod error;

use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

pub(crate) use error::ValueError;

use crate::conf::diagnostics::hint;
use crate::model::{Family, Scheduler, SchedulerFlags};

pub(crate) type ValueResult<T> = Result<T, ValueError>;

/// The longest duration that a file may specify: 31 days, as in ip_vs.
pub(crate) const SECONDS_MAX: u32 = 31 * 86_400;
pub(crate) const COUNT_MAX: u32 = 1_000_000;
/// The default initiator name of the iSCSI check.
pub(crate) const DEFAULT_INITIATOR_NAME: &str = "iqn.2026-01.invalid.plinth:lvs-check";

pub(crate) fn number<T: FromStr + PartialOrd + Display>(
    text: &str,
    range: RangeInclusive<T>,
) -> ValueResult<T> {
    let number = text.parse().ok().filter(|number| range.contains(number));
    number.ok_or_else(|| ValueError::Number {
        text: text.into(),
        min: range.start().to_string(),
        max: range.end().to_string(),
    })
}

/// Parses seconds with an optional fraction, and returns milliseconds.
pub(crate) fn seconds(text: &str, min_ms: u32) -> ValueResult<u32> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    match text.parse::<f64>().map(|seconds| (seconds * 1000.0).round()) {
        Ok(ms) if is_plain && ms >= min_ms.into() && ms <= f64::from(SECONDS_MAX) * 1000.0 => Ok(ms as u32),
        _ => Err(ValueError::Seconds { text: text.into(), min: f64::from(min_ms) / 1000.0 }),
    }
}

/// Parses one of `choices`, ignoring case.
pub(crate) fn choice<T: Copy>(text: &str, choices: &[(&str, T)]) -> ValueResult<T> {
    let names = || choices.iter().map(|(name, _)| *name);
    let found = choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(text)).map(|(_, value)| *value);
    found.ok_or_else(|| ValueError::Choice {
        text: text.into(),
        choices: names().map(Into::into).collect(),
        hint: hint(text, names()),
    })
}

pub(crate) fn parse_bool(text: &str) -> ValueResult<bool> {
    choice(
        text,
        &[("yes", true), ("no", false), ("on", true), ("off", false), ("true", true), ("false", false)],
    )
}

pub(crate) fn ip(text: &str) -> ValueResult<IpAddr> {
    text.parse().map_err(|_| ValueError::IpAddress(text.into()))
}

/// The length of the address in bits.
pub(crate) fn bits(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

fn as_number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

/// Parses an address with an optional prefix length.
pub(crate) fn network(text: &str) -> ValueResult<(IpAddr, u8)> {
    let Some((address, length)) = text.split_once('/') else { return ip(text).map(|ip| (ip, bits(ip))) };
    let address = ip(address)?;

    match length.parse::<Ipv4Addr>().map(Ipv4Addr::to_bits) {
        Ok(mask) if address.is_ipv4() && mask.leading_ones() == mask.count_ones() => {
            Ok((address, mask.count_ones() as u8))
        }
        _ => Ok((address, number(length, 0..=bits(address))?)),
    }
}

/// Returns all addresses from `first` to `last`.
pub(crate) fn addresses_in_range(first: IpAddr, last: IpAddr, max: usize) -> ValueResult<Vec<IpAddr>> {
    let from = as_number(first);
    let to = as_number(last);
    if first.is_ipv4() != last.is_ipv4() || to < from {
        return Err(ValueError::InvalidRange { first, last });
    }
    if to - from >= max as u128 {
        return Err(ValueError::RangeTooLarge { first, last, max });
    }

    let address = |n| {
        if first.is_ipv4() { Ipv4Addr::from_bits(n as u32).into() } else { Ipv6Addr::from_bits(n).into() }
    };
    Ok((from..=to).map(address).collect())
}

/// Parses `10.0.0.1`, `10.0.0.1-9`, `10.0.0.250-10.0.1.9` or `10.0.0.8/29`, and the same forms in IPv6.
pub(crate) fn range(text: &str, max: usize) -> ValueResult<Vec<IpAddr>> {
    if let Some((first, last)) = text.split_once('-') {
        let head = first.trim_end_matches(|c: char| c.is_ascii_hexdigit());
        return addresses_in_range(ip(first)?, ip(last).or_else(|_| ip(&format!("{head}{last}")))?, max);
    }

    let (first, length) = network(text)?;
    let host_bits = u128::MAX.checked_shr(u32::from(128 - (bits(first) - length))).unwrap_or(0);

    match first {
        _ if as_number(first) & host_bits != 0 => {
            Err(ValueError::HostBitsSet { address: first, prefix: length })
        }
        IpAddr::V4(ip) => {
            addresses_in_range(first, Ipv4Addr::from_bits(ip.to_bits() | host_bits as u32).into(), max)
        }
        IpAddr::V6(ip) => {
            addresses_in_range(first, Ipv6Addr::from_bits(ip.to_bits() | host_bits).into(), max)
        }
    }
}

/// Parses a persistence mask: dotted for IPv4, a prefix length for IPv6.
pub(crate) fn mask(text: &str) -> ValueResult<IpAddr> {
    let length = || number(text, 1..=128).map(|bits| Family::Inet6.mask(bits));
    let mask = text.parse::<Ipv4Addr>().map(IpAddr::from).or_else(|_| length());
    mask.map_err(|_| ValueError::Netmask(text.into()))
}

pub(crate) fn scheduler(text: &str) -> ValueResult<Scheduler> {
    choice(text, &Scheduler::ALL.map(|(scheduler, name)| (name, scheduler)))
}

/// Sets one of ipvsadm's `--sched-flags`.
pub(crate) fn scheduler_flag(text: &str, flags: &mut SchedulerFlags) -> ValueResult<()> {
    let names = [
        ("flag-1", 1),
        ("sh-fallback", 1),
        ("mh-fallback", 1),
        ("flag-2", 2),
        ("sh-port", 2),
        ("mh-port", 2),
        ("flag-3", 3),
    ];

    match choice(text, &names)? {
        1 => flags.fallback = true,
        2 => flags.port = true,
        _ => flags.third = true,
    }
    Ok(())
}

pub(crate) fn interface(text: &str) -> ValueResult<String> {
    let is_name = (1..=15).contains(&text.len()) && !text.contains(|c: char| c == '/' || c.is_whitespace());
    if is_name { Ok(text.into()) } else { Err(ValueError::InterfaceName(text.into())) }
}

/// Parses a name that is valid in a DNS query.
pub(crate) fn domain(text: &str) -> ValueResult<String> {
    let labels = text.strip_suffix('.').unwrap_or(text);
    let is_name = labels.is_empty()
        || (labels.len() <= 253 && labels.split('.').all(|label| (1..=63).contains(&label.len())));
    if is_name { Ok(text.into()) } else { Err(ValueError::DomainName(text.into())) }
}

/// Returns the SNI name for a virtual host. SNI allows neither an address nor a port.
pub(crate) fn server_name(host: &str) -> Option<String> {
    let name = host.split(':').next()?.trim_end_matches('.');
    let is_label = |label: &str| {
        label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
            && label.trim_matches('-') == label
    };

    let is_number = name.rsplit('.').next()?.bytes().all(|byte| byte.is_ascii_digit());
    domain(name).ok().filter(|name| !is_number && name.split('.').all(is_label))
}

/// Percent-encodes a path or URL for a request line.
pub(crate) fn request_target(text: &str) -> String {
    let byte =
        |byte: u8| if byte.is_ascii_graphic() { char::from(byte).into() } else { format!("%{byte:02X}") };
    text.bytes().map(byte).collect()
}

pub(crate) fn iscsi_name(text: &str) -> ValueResult<String> {
    let is_name = (1..=223).contains(&text.len()) && !text.contains(char::is_whitespace);
    if is_name { Ok(text.into()) } else { Err(ValueError::IscsiName(text.into())) }
}

/// Parses an address. Like keepalived, it ignores a prefix length.
pub(crate) fn host(text: &str) -> ValueResult<IpAddr> {
    if text.contains('/') { network(text).map(|(ip, _)| ip) } else { ip(text) }
}
