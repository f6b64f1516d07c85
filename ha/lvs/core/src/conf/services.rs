//! Collects a file's services, and validates them in the same way for both file formats.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use crate::conf::diagnostics::{Notices, Result, SourceLocation};
use crate::model::desired::DesiredService;
use crate::model::{
    ALL_SERVERS_MAX, Family, ForwardMethod, LOCAL_ADDRESSES_MAX, Persistence, Protocol, SERVERS_MAX,
    SERVICES_MAX, Scheduler, Server, ServiceKey,
};

/// Maximum number of checks for all servers, before identical checks are merged.
const ALL_CHECKS_MAX: usize = 4 * ALL_SERVERS_MAX;
/// The persistence timeout if a file needs one but specifies none.
pub(crate) const DEFAULT_PERSISTENCE_S: u32 = 360;

#[derive(Default)]
pub(crate) struct ServiceCollector {
    pub all: Vec<DesiredService>,
    locations: BTreeMap<ServiceKey, String>,
    servers: usize,
    checks: usize,
}

impl ServiceCollector {
    pub fn add(
        &mut self,
        mut desired: DesiredService,
        location: &SourceLocation,
        notices: &mut Notices,
    ) -> Result {
        let service = &mut desired.service;
        let key = service.key;
        if let Some(first) = self.locations.insert(key, location.short()) {
            return Err(location.error(format!("{key} is already defined at {first}")));
        }

        self.servers += desired.servers.len();
        self.checks += desired.servers.iter().map(|server| server.checks.len()).sum::<usize>();

        for (count, limit, items) in [
            (self.locations.len(), SERVICES_MAX, "services"),
            (
                desired.servers.len() + usize::from(desired.sorry.is_some()),
                SERVERS_MAX,
                "real servers in one service",
            ),
            (self.servers, ALL_SERVERS_MAX, "real servers"),
            (self.checks, ALL_CHECKS_MAX, "checks"),
            (service.local_addresses.len(), LOCAL_ADDRESSES_MAX, "local addresses in one service"),
        ] {
            if count > limit {
                return Err(location.error(format!("too many {items} (the limit is {limit})")));
            }
        }

        if let Some(ip) = service.local_addresses.iter().find(|ip| Family::of(**ip) != key.family()) {
            return Err(
                location.error(format!("local address {ip} is not in the same address family as {key}"))
            );
        }

        if service.one_packet && matches!(key, ServiceKey::Port { protocol: Protocol::Tcp, .. }) {
            notices.warn_no_effect(location, "ops", "one-packet scheduling applies only to UDP");
            service.one_packet = false;
        }

        report_inapplicable(&desired, location, notices);
        self.all.push(desired);
        Ok(())
    }
}

/// Reports settings that have no effect in combination with the rest of the service.
fn report_inapplicable(desired: &DesiredService, location: &SourceLocation, notices: &mut Notices) {
    use Scheduler::{Mh, Nq, Sed, Sh, Wlc, Wrr};

    let service = &desired.service;
    if let ServiceKey::Port { address, .. } = service.key
        && (address.ip().is_unspecified() || address.ip().is_multicast())
    {
        notices.record(
            location,
            format!(
                "{} matches no packets; specify the virtual address, or use a firewall mark",
                service.key
            ),
        );
    }

    if (service.flags.fallback || service.flags.port) && !matches!(service.scheduler, Sh | Mh) {
        notices.warn_no_effect(location, "a scheduler flag", "fallback and port apply only to sh and mh");
    }

    if desired.slow_start_ms > 0 && !matches!(service.scheduler, Wrr | Wlc | Sed | Nq) {
        notices.warn_no_effect(location, "slow_start", "it applies only to wrr, wlc, sed and nq");
    }

    let mut servers = desired.servers.iter().map(|real| &real.server).chain(&desired.sorry);
    if !service.local_addresses.is_empty() && !servers.any(|server| server.forward == ForwardMethod::FullNat)
    {
        notices.warn_no_effect(location, "local_address", "no real server of the service uses full NAT");
    }
}

pub(crate) fn persistence(
    key: ServiceKey,
    timeout_s: u32,
    mask: Option<IpAddr>,
    location: &SourceLocation,
) -> Result<Persistence> {
    match mask.unwrap_or(key.family().mask(128)) {
        mask if Family::of(mask) == key.family() => Ok(Persistence { timeout_s, mask }),
        _ => Err(location
            .error("the persistence mask must be a netmask such as 255.255.255.0 for IPv4, or a prefix length such as 64 for IPv6")),
    }
}

/// Sets a server's port to the port on which it will receive the packets of service `key`. Also checks that the server is valid for
/// that service.
pub(crate) fn adapt_server_to_service(
    server: &mut Server,
    key: ServiceKey,
    location: &SourceLocation,
    notices: &mut Notices,
) -> Result {
    let address = server.address;
    if Family::of(address.ip()) != key.family() && !matches!(server.forward, ForwardMethod::Tunnel(_)) {
        return Err(location.error(format!(
            "{} is not in the same address family as {key}, so only a tunnel can reach it",
            address.ip()
        )));
    }

    if address.ip().is_unspecified() || address.ip().is_multicast() {
        return Err(location.error(format!("{} is not a valid real server address", address.ip())));
    }

    if server.lower > server.upper {
        return Err(location
            .error(format!("lower threshold {} exceeds upper threshold {}", server.lower, server.upper)));
    }

    if matches!(key, ServiceKey::Port { .. }) && (address.port() == 0 || !server.forward.translates()) {
        if ![0, key.port()].contains(&address.port()) {
            notices.record(
                location,
                format!("packets forwarded to {address} keep port {}: only NAT changes the port", key.port()),
            );
        }
        server.address = SocketAddr::new(address.ip(), key.port());
    }

    Ok(())
}

/// Fails if the service already has this server, or has reached the limit on servers.
pub(crate) fn check_can_add_server(
    desired: &DesiredService,
    server: &Server,
    location: &SourceLocation,
) -> Result {
    if desired.servers.len() >= SERVERS_MAX {
        return Err(
            location.error(format!("too many real servers in one service (the limit is {SERVERS_MAX})"))
        );
    }

    if desired.servers.iter().any(|other| other.server.address == server.address) {
        return Err(
            location.error(format!("{} already has real server {}", desired.service.key, server.address))
        );
    }

    Ok(())
}
