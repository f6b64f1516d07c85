//! Collects a file's services, and validates them in the same way for both file formats.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use lvs_model::desired::DesiredService;
use lvs_model::{
    ALL_SERVERS_MAX, Family, ForwardMethod, LOCAL_ADDRESSES_MAX, Persistence, Protocol, SERVERS_MAX,
    SERVICES_MAX, Scheduler, Server, ServiceKey,
};

use crate::diagnostics::{Notices, Result, SourceLocation};

/// Maximum number of checks for all servers, before identical checks are merged.
const ALL_CHECKS_MAX: usize = 4 * ALL_SERVERS_MAX;
/// The persistence timeout if a file needs one but specifies none.
pub(crate) const DEFAULT_PERSISTENCE_S: u32 = 360;

#[derive(Default)]
pub(crate) struct ServiceCollector {
    pub all: Vec<DesiredService>,
    places: BTreeMap<ServiceKey, String>,
    servers: usize,
    checks: usize,
}

impl ServiceCollector {
    pub fn add(
        &mut self,
        mut wanted: DesiredService,
        place: &SourceLocation,
        notices: &mut Notices,
    ) -> Result {
        let service = &mut wanted.service;
        let key = service.key;
        if let Some(first) = self.places.insert(key, place.short()) {
            return Err(place.error(format!("{key} is defined at {first} already")));
        }
        self.servers += wanted.servers.len();
        self.checks += wanted.servers.iter().map(|server| server.checks.len()).sum::<usize>();
        for (has, room, what) in [
            (self.places.len(), SERVICES_MAX, "services"),
            (
                wanted.servers.len() + usize::from(wanted.sorry.is_some()),
                SERVERS_MAX,
                "real servers of a service",
            ),
            (self.servers, ALL_SERVERS_MAX, "real servers"),
            (self.checks, ALL_CHECKS_MAX, "checks"),
            (service.local_addresses.len(), LOCAL_ADDRESSES_MAX, "local addresses of a service"),
        ] {
            if has > room {
                return Err(place.error(format!("there is room for {room} {what}")));
            }
        }
        if let Some(ip) = service.local_addresses.iter().find(|ip| Family::of(**ip) != key.family()) {
            return Err(place.error(format!("the local address {ip} is not of the family of {key}")));
        }
        if service.one_packet && matches!(key, ServiceKey::Port { protocol: Protocol::Tcp, .. }) {
            notices.warn_no_effect(place, "ops", "only UDP is scheduled packet by packet");
            service.one_packet = false;
        }
        report_inapplicable(&wanted, place, notices);
        self.all.push(wanted);
        Ok(())
    }
}

/// Reports settings that have no effect in combination with the rest of the service.
fn report_inapplicable(wanted: &DesiredService, place: &SourceLocation, notices: &mut Notices) {
    use Scheduler::{Mh, Nq, Sed, Sh, Wlc, Wrr};
    let service = &wanted.service;
    if let ServiceKey::Port { address, .. } = service.key
        && (address.ip().is_unspecified() || address.ip().is_multicast())
    {
        notices.say(
            place,
            format!("{} matches no packet: write the virtual address, or use a firewall mark", service.key),
        );
    }
    if (service.flags.fallback || service.flags.port) && !matches!(service.scheduler, Sh | Mh) {
        notices.warn_no_effect(place, "a scheduler flag", "fallback and port apply only to sh and mh");
    }
    if wanted.slow_start_ms > 0 && !matches!(service.scheduler, Wrr | Wlc | Sed | Nq) {
        notices.warn_no_effect(place, "slow_start", "it applies only to wrr, wlc, sed and nq");
    }
    let mut servers = wanted.servers.iter().map(|one| &one.server).chain(&wanted.sorry);
    if !service.local_addresses.is_empty() && !servers.any(|server| server.forward == ForwardMethod::FullNat)
    {
        notices.warn_no_effect(place, "local_address", "no real server of the service uses full NAT");
    }
}

pub(crate) fn persistence(
    key: ServiceKey,
    timeout_s: u32,
    mask: Option<IpAddr>,
    place: &SourceLocation,
) -> Result<Persistence> {
    match mask.unwrap_or(key.family().mask(128)) {
        mask if Family::of(mask) == key.family() => Ok(Persistence { timeout_s, mask }),
        _ => Err(place
            .error("the mask of persistence is like 255.255.255.0 in IPv4, and a length like 64 in IPv6")),
    }
}

/// Sets a server's port to the port at which packets for `key` arrive, and checks that the server is valid for that service.
pub(crate) fn fit(
    server: &mut Server,
    key: ServiceKey,
    place: &SourceLocation,
    notices: &mut Notices,
) -> Result {
    let address = server.address;
    if Family::of(address.ip()) != key.family() && !matches!(server.forward, ForwardMethod::Tunnel(_)) {
        return Err(
            place.error(format!("{} is not of the family of {key}: only a tunnel leads there", address.ip()))
        );
    }
    if address.ip().is_unspecified() || address.ip().is_multicast() {
        return Err(place.error(format!("{} is not the address of a server", address.ip())));
    }
    if server.lower > server.upper {
        return Err(place.error(format!(
            "the lower threshold {} is above the upper one, {}",
            server.lower, server.upper
        )));
    }
    if matches!(key, ServiceKey::Port { .. }) && (address.port() == 0 || !server.forward.translates()) {
        if ![0, key.port()].contains(&address.port()) {
            notices.say(
                place,
                format!("packets keep port {} on their way to {address}: only NAT changes it", key.port()),
            );
        }
        server.address = SocketAddr::new(address.ip(), key.port());
    }
    Ok(())
}

/// Rejects a server that the service already has.
pub(crate) fn is_new(wanted: &DesiredService, server: &Server, place: &SourceLocation) -> Result {
    if wanted.servers.len() >= SERVERS_MAX {
        return Err(place.error(format!("there is room for {SERVERS_MAX} real servers of a service")));
    }
    if wanted.servers.iter().any(|other| other.server.address == server.address) {
        return Err(
            place.error(format!("{} has the real server {} already", wanted.service.key, server.address))
        );
    }
    Ok(())
}
