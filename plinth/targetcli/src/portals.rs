//! The commands for a portal group's addresses.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use import::saveconfig::{Map, text};
use target_config::service_targets::covers;

use crate::draft::Draft;
use crate::error::{Error, Result};
use crate::syntax::Arguments;
use crate::tree::{DEFAULT_PORT, Location, portal_name};

const ALL_ADDRESSES: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

fn parse_ip(text: &str) -> Result<IpAddr> {
    text.trim_matches(['[', ']']).parse().map_err(|_| Error::invalid("ip_address", "an IPv4 or IPv6 address"))
}

fn parse_port(text: &str) -> Result<u16> {
    text.parse()
        .ok()
        .filter(|port| *port != 0)
        .ok_or_else(|| Error::invalid("ip_port", "a number from 1 to 65535"))
}

pub fn address(portal: &Map) -> Result<SocketAddr> {
    let ip = parse_ip(&text(portal, "ip_address").unwrap_or_default())?;
    let port = text(portal, "port").map_or(Ok(DEFAULT_PORT), |port| parse_port(&port))?;

    Ok(SocketAddr::new(ip, port))
}

/// Whether `address` stands for every address on which the daemon listens.
pub fn is_default(address: SocketAddr) -> bool {
    address.ip().is_unspecified() && address.port() == DEFAULT_PORT
}

fn portal(ip: &str, port: u16) -> Map {
    let ip = ip.trim_matches(['[', ']']);
    let ip = if ip.contains(':') { format!("[{ip}]") } else { ip.to_owned() };

    [("ip_address".into(), ip.into()), ("port".into(), port.into())].into()
}

pub fn default_portal() -> Map {
    portal(&ALL_ADDRESSES.to_string(), DEFAULT_PORT)
}

pub fn create(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    let typed = arguments.optional("ip_address").map_or_else(|| ALL_ADDRESSES.to_string(), str::to_owned);
    let port = arguments.optional("ip_port").map_or(Ok(DEFAULT_PORT), parse_port)?;
    let new = SocketAddr::new(parse_ip(&typed)?, port);

    let portals = &mut draft.group(at)?.portals;
    for other in portals.iter() {
        let old = address(other)?;
        if old == new {
            return Err(Error::Exists("NetworkPortal"));
        }

        // Otherwise, the target would seem to be restricted to the new address.
        if covers(old, new) || covers(new, old) {
            return Err(Error::PortalOverlaps(portal_name(other)));
        }
    }

    let created = portal(&typed, port);
    let name = portal_name(&created);
    portals.push(created);

    if port == DEFAULT_PORT {
        draft.say(format!("Using default IP port {port}"));
    }
    if new.ip() == ALL_ADDRESSES {
        draft.say("Binding to INADDR_ANY (0.0.0.0)");
    }

    draft.say(format!("Created network portal {typed}:{port}."));
    draft.enter_created(at, &name);
    Ok(())
}

pub fn delete(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    let typed = arguments.required("ip_address")?;
    let port = parse_port(arguments.required("ip_port")?)?;
    let deleted = SocketAddr::new(parse_ip(typed)?, port);

    // The default portal is 0.0.0.0 in older releases of targetcli and [::0] in newer ones, and guides delete either.
    let is_deleted = |old: SocketAddr| old == deleted || is_default(old) && is_default(deleted);
    let portals = &mut draft.group(at)?.portals;
    let count = portals.len();
    portals.retain(|portal| !address(portal).is_ok_and(is_deleted));
    if portals.len() == count {
        return Err(Error::NotFound("NetworkPortal", deleted.to_string()));
    }

    draft.say(format!("Deleted network portal {typed}:{port}"));
    Ok(())
}
