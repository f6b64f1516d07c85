//! Rejects settings that are invalid for every data plane.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::model::api::TableChangeError;
use crate::model::desired::DesiredService;
use crate::model::{
    Family, ForwardMethod, LOCAL_ADDRESSES_MAX, SERVERS_MAX, Server, Service, ServiceKey, WEIGHT_MAX,
};

fn require(condition: bool, message: impl FnOnce() -> String) -> Result<(), TableChangeError> {
    if condition { Ok(()) } else { Err(TableChangeError::Invalid(message())) }
}

fn is_unicast_address(ip: IpAddr) -> bool {
    !ip.is_multicast() && !matches!(ip, IpAddr::V4(ip) if ip.is_broadcast())
}

pub fn service(service: &Service) -> Result<(), TableChangeError> {
    let family = service.key.family();
    match service.key {
        ServiceKey::Mark { mark, .. } => {
            require(mark != 0, || "firewall mark 0 is reserved for unmarked packets".into())?;
        }
        ServiceKey::Port { address, .. } => {
            require(address.port() != 0 || service.persistence.is_some(), || {
                "port 0 (all ports) requires persistence".into()
            })?;
        }
    }

    if let Some(persistence) = service.persistence {
        require(Family::of(persistence.mask) == family, || {
            "the netmask is not in the service's address family".into()
        })?;
    }

    require(service.local_addresses.len() <= LOCAL_ADDRESSES_MAX, || {
        format!("a service can have at most {LOCAL_ADDRESSES_MAX} local addresses")
    })?;

    service.local_addresses.iter().try_for_each(|&ip| {
        require(Family::of(ip) == family && is_unicast_address(ip) && !ip.is_unspecified(), || {
            format!(
                "invalid local address {ip}: expected an address of this host in the service's address family"
            )
        })
    })
}

pub fn server(key: &ServiceKey, server: &Server) -> Result<(), TableChangeError> {
    let ip = server.address.ip();
    require(is_unicast_address(ip) && !ip.is_unspecified(), || format!("{ip} is not a unicast address"))?;
    require(!matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()), || {
        format!("{ip} is link-local and does not identify an interface; use a routable address")
    })?;
    require(server.weight <= WEIGHT_MAX, || format!("a weight cannot exceed {WEIGHT_MAX}"))?;
    require(Family::of(ip) == key.family() || matches!(server.forward, ForwardMethod::Tunnel(_)), || {
        format!("{ip} is not in the service's address family, so only a tunnel can reach it")
    })?;

    if server.lower > server.upper { Err(TableChangeError::Thresholds) } else { Ok(()) }
}

pub fn servers(count: usize) -> Result<(), TableChangeError> {
    require(count <= SERVERS_MAX, || format!("a service can have at most {SERVERS_MAX} real servers"))
}

pub fn desired_service(desired: &DesiredService) -> Result<(), TableChangeError> {
    service(&desired.service)?;
    servers(desired.servers.len() + usize::from(desired.sorry.is_some()))?;

    let mut seen = BTreeSet::new();
    for real_server in desired.servers.iter().map(|real| &real.server) {
        require(seen.insert(real_server.address), || {
            format!("real server {} is listed twice", real_server.address)
        })?;
    }

    let all = desired.servers.iter().map(|real| &real.server).chain(&desired.sorry);
    all.into_iter().try_for_each(|real_server| {
        server(&desired.service.key, real_server)
            .map_err(|error| TableChangeError::Invalid(format!("{}: {error}", real_server.address)))
    })
}
