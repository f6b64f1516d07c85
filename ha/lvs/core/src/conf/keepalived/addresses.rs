//! Parses lists of addresses and routes in the syntax of `ip`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::keywords::KeywordArgs;
use crate::conf::diagnostics::{Result, hint, quoted};
use crate::conf::source_text;
use crate::conf::value::ValueError;
use crate::conf::value::{self, ValueResult};
use crate::model::vrrp::{Address, KEEPALIVED_PROTOCOL, Route};

const SCOPES: [(&str, u8); 5] = [("global", 0), ("universe", 0), ("site", 200), ("link", 253), ("host", 254)];
const ADDRESS_KEYWORDS: [&str; 15] = [
    "dev",
    "label",
    "brd",
    "broadcast",
    "scope",
    "noprefixroute",
    "no_track",
    "preferred_lft",
    "nodad",
    "-nodad",
    "home",
    "mngtmpaddr",
    "autojoin",
    "peer",
    "use_vmac",
];
const ROUTE_KEYWORDS: [&str; 19] = [
    "to",
    "via",
    "gw",
    "gateway",
    "dev",
    "src",
    "metric",
    "priority",
    "preference",
    "table",
    "scope",
    "blackhole",
    "onlink",
    "unicast",
    "inet",
    "inet6",
    "no_track",
    "protocol",
    "proto",
];
/// The route protocols that have a name. Any other is given by its number.
const PROTOCOLS: [(&str, u8); 6] =
    [("kernel", 2), ("boot", 3), ("static", 4), ("ra", 9), ("dhcp", 16), ("keepalived", KEEPALIVED_PROTOCOL)];
const RT_TABLES_PATHS: [&str; 2] = ["/etc/iproute2/rt_tables", "/usr/share/iproute2/rt_tables"];
pub(super) const USE_SCRIPT_HINT: &str =
    "add it with `ip` in notify_master, and remove it in notify_backup, notify_fault and notify_stop";

pub(super) fn addresses(into: &mut Vec<Address>, args: &mut KeywordArgs<'_>) -> Result {
    let mut last = None::<Address>;
    args.list(|entry| {
        if entry.begins_line() {
            into.extend(last.take());
        }

        match (entry.one_of(&ADDRESS_KEYWORDS), &mut last) {
            (Some(word), Some(address)) => return address_option(word, address, entry),
            (Some(word), None) => return Err(entry.error(format!("expected an address before {word}"))),
            (None, _) => {}
        }

        let with_hint = |text: &str, error| {
            if text.contains(['.', ':']) {
                error
            } else {
                ValueError::WithHint { error: Box::new(error), hint: hint(text, ADDRESS_KEYWORDS) }
            }
        };

        let (ip, prefix) =
            entry.parse(|text| value::network(text).map_err(|error| with_hint(text, error)))?;
        into.extend(last.replace(Address { prefix, ..Address::new(ip) }));
        Ok(())
    })?;

    into.extend(last);
    Ok(())
}

fn address_option(word: &str, address: &mut Address, args: &mut KeywordArgs<'_>) -> Result {
    match word {
        "dev" => address.interface = Some(args.parse(value::interface)?),
        "label" => address.label = Some(args.parse(value::interface)?),
        "scope" => address.scope = args.parse(scope)?,
        "no_track" => address.tracks_interface = false,
        "noprefixroute" => address.no_prefix_route = true,
        "brd" | "broadcast" => {
            let IpAddr::V4(ip) = address.ip else { return Err(args.error("IPv6 has no broadcast address")) };
            let host_bits = u32::MAX.checked_shr(address.prefix.into()).unwrap_or(0);
            address.broadcast = Some(match args.one_of(&["+", "-"]) {
                Some("+") => Ipv4Addr::from_bits(ip.to_bits() | host_bits),
                Some(_) => Ipv4Addr::from_bits(ip.to_bits() & !host_bits),
                None => args.parse(|text| text.parse().map_err(|_| ValueError::Ipv4Address(text.into())))?,
            });
        }
        "peer" | "use_vmac" | "autojoin" => {
            return Err(args.error(format!("{word} is not supported: {USE_SCRIPT_HINT}")));
        }
        "preferred_lft" => {
            let seconds =
                args.one_of(&["forever"]).map_or_else(|| args.number(0..=u32::MAX), |_| Ok(u32::MAX))?;

            // Treat a finite lifetime as 0. The address would be deprecated anyway when that lifetime expired, and the master would
            // restart the countdown every time it renews the address.
            address.is_deprecated = seconds != u32::MAX;
            if address.is_deprecated && seconds > 0 {
                args.notice("a finite preferred_lft is treated as 0: the address is deprecated immediately");
            }
        }
        _ => {
            let location = args.last_value_location();
            args.parser.notices.warn_no_effect(
                &location,
                word,
                "a master always adds its addresses in the same way, and restores them if they are removed",
            );
        }
    }
    Ok(())
}

fn scope(text: &str) -> ValueResult<u8> {
    text.parse().or_else(|_| value::choice(text, &SCOPES))
}

/// Parses one route per line.
pub(super) fn routes(into: &mut Vec<Route>, args: &mut KeywordArgs<'_>) -> Result {
    args.list(|entry| route(entry).map(|route| into.push(route)))
}

fn route(args: &mut KeywordArgs<'_>) -> Result<Route> {
    let mut route = Route::new(Ipv4Addr::UNSPECIFIED.into(), 0);
    let mut target = None;
    let mut is_v6 = false;

    while args.has_more() {
        match args.one_of(&ROUTE_KEYWORDS) {
            Some("via" | "gw") => {
                args.one_of(&["inet", "inet6"]);
                route.via = Some(args.ip()?);
            }
            // Octavia writes this word in the host routes of a subnet.
            Some("gateway") => {
                args.notice("gateway means via; keepalived does not know this word, and skips the route");
                route.via = Some(args.ip()?);
            }
            Some("dev") => route.interface = Some(args.parse(value::interface)?),
            Some("src") => route.source = Some(args.ip()?),
            Some("metric" | "priority" | "preference") => route.metric = Some(args.number(0..=u32::MAX)?),
            Some("table") => route.table = table(args)?,
            Some("scope") => route.scope = Some(args.parse(scope)?),
            Some("blackhole") => route.is_blackhole = true,
            Some("onlink") => route.is_onlink = true,
            Some("inet6") => is_v6 = true,
            Some("protocol" | "proto") => route.protocol = protocol(args)?,
            Some("no_track") => route.tracks_interface = false,
            Some(_) => {}
            None if target.is_none() => target = Some(args.parse(destination)?),
            None => {
                let word = args.text()?;
                return Err(args.error(format!(
                    "{} is not supported in a route: {USE_SCRIPT_HINT}{}",
                    quoted(&word),
                    hint(&word, ROUTE_KEYWORDS)
                )));
            }
        }
    }

    if route.is_onlink && (route.via.is_none() || route.interface.is_none()) {
        return Err(args.error("onlink requires via and dev"));
    }

    let is_v6 = is_v6 || route.via.or(route.source).is_some_and(|ip| ip.is_ipv6());
    match target.ok_or_else(|| args.error("a route requires a destination or `default`"))? {
        Some(network) => (route.to, route.prefix) = network,
        None if is_v6 => route.to = Ipv6Addr::UNSPECIFIED.into(),
        None => {}
    }

    match route.via.into_iter().chain(route.source).find(|ip| ip.is_ipv6() != route.to.is_ipv6()) {
        Some(ip) => Err(args.error(format!("{ip} is not in the same address family as {}", route.to))),
        None => Ok(route),
    }
}

/// Parses a route's protocol. Protocol 0 is not accepted, because it matches every route when the route is removed.
fn protocol(args: &mut KeywordArgs<'_>) -> Result<u8> {
    let name = args.text()?;
    let known = value::number(&name, 1..=u8::MAX).or_else(|_| value::choice(&name, &PROTOCOLS));
    Ok(known.unwrap_or_else(|_| {
        args.notice(format!("protocol {} has no effect: use a number from 1 to 255", quoted(&name)));
        KEEPALIVED_PROTOCOL
    }))
}

/// Parses a route's destination. Returns `None` for a default route whose address family depends on the rest of the line.
fn destination(text: &str) -> ValueResult<Option<(IpAddr, u8)>> {
    match text {
        "default" | "any" | "all" => Ok(None),
        "default6" => Ok(Some((Ipv6Addr::UNSPECIFIED.into(), 0))),
        _ => value::network(text).map(Some),
    }
}

/// Parses a routing table's number or name.
pub(super) fn table(args: &mut KeywordArgs<'_>) -> Result<u32> {
    let name = args.text()?;
    let built_in = || value::choice(&name, &[("default", 253), ("main", 254), ("local", 255)]);
    if let Ok(number) = value::number(&name, 1..=u32::MAX).or_else(|_| built_in()) {
        return Ok(number);
    }

    let number_in = |list: String| {
        list.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [number, table_name, ..] if table_name == name => number.parse().ok(),
            _ => None,
        })
    };

    let number =
        RT_TABLES_PATHS.iter().find_map(|path| number_in(source_text::read(path, args.files).ok()??));
    number.ok_or_else(|| {
        args.error(format!(
            "{} has no table named {}; use the table's number",
            RT_TABLES_PATHS[0],
            quoted(&name)
        ))
    })
}
