//! Rejects settings that no plane could implement.

use std::collections::BTreeSet;
use std::net::IpAddr;

use lvs_model::api::TableChangeError;
use lvs_model::desired::DesiredService;
use lvs_model::{
    Family, ForwardMethod, LOCAL_ADDRESSES_MAX, SERVERS_MAX, Server, Service, ServiceKey, WEIGHT_MAX,
};

fn require(is_so: bool, words: impl FnOnce() -> String) -> Result<(), TableChangeError> {
    if is_so { Ok(()) } else { Err(TableChangeError::Invalid(words())) }
}

fn is_unicast_address(ip: IpAddr) -> bool {
    !ip.is_multicast() && !matches!(ip, IpAddr::V4(ip) if ip.is_broadcast())
}

pub fn service(service: &Service) -> Result<(), TableChangeError> {
    let family = service.key.family();
    match service.key {
        ServiceKey::Mark { mark, .. } => require(mark != 0, || "mark 0 is that of unmarked packets".into())?,
        ServiceKey::Port { address, .. } => {
            require(address.port() != 0 || service.persistence.is_some(), || {
                "port 0 stands for all ports, and needs persistence".into()
            })?;
        }
    }
    if let Some(persistence) = service.persistence {
        require(Family::of(persistence.mask) == family, || "its netmask is of another family".into())?;
    }
    require(service.local_addresses.len() <= LOCAL_ADDRESSES_MAX, || {
        format!("a service has {LOCAL_ADDRESSES_MAX} local addresses at most")
    })?;
    service.local_addresses.iter().try_for_each(|&ip| {
        require(Family::of(ip) == family && is_unicast_address(ip) && !ip.is_unspecified(), || {
            format!("{ip} cannot be the source of its packets; an address of this machine, of the service's family, is right")
        })
    })
}

pub fn server(key: &ServiceKey, server: &Server) -> Result<(), TableChangeError> {
    let ip = server.address.ip();
    require(is_unicast_address(ip) && !ip.is_unspecified(), || format!("{ip} is no address of one machine"))?;
    require(!matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()), || {
        format!("{ip} is link-local, and names no link; a routed address is right")
    })?;
    require(server.weight <= WEIGHT_MAX, || format!("a weight is {WEIGHT_MAX} at most"))?;
    require(Family::of(ip) == key.family() || matches!(server.forward, ForwardMethod::Tunnel(_)), || {
        format!("{ip} is of another family than its service: only a tunnel leads there")
    })?;
    if server.lower > server.upper { Err(TableChangeError::Thresholds) } else { Ok(()) }
}

pub fn servers(count: usize) -> Result<(), TableChangeError> {
    require(count <= SERVERS_MAX, || format!("a service has {SERVERS_MAX} real servers at most"))
}

pub fn wanted(wanted: &DesiredService) -> Result<(), TableChangeError> {
    service(&wanted.service)?;
    servers(wanted.servers.len() + usize::from(wanted.sorry.is_some()))?;
    let mut seen = BTreeSet::new();
    for one in wanted.servers.iter().map(|wanted| &wanted.server) {
        require(seen.insert(one.address), || format!("the real server {} stands twice", one.address))?;
    }
    let all = wanted.servers.iter().map(|wanted| &wanted.server).chain(&wanted.sorry);
    all.into_iter().try_for_each(|one| {
        server(&wanted.service.key, one)
            .map_err(|why| TableChangeError::Invalid(format!("{}: {why}", one.address)))
    })
}
