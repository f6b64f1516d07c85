//! Finds what may block a service that release 0.2 scheduled before the host's firewall and routing.

use std::io;
use std::net::IpAddr;

use base::shell_command;
use lvs_model::ServiceKey;

use crate::blocked_services::accept_command;
use crate::bypassed_chains::BaseChainKind;
use crate::nft::Nft;

/// Describes each possible obstacle with its repair. `vrrp_addresses` need not be local, because this host may be their backup.
pub fn obstacles(services: &[ServiceKey], vrrp_addresses: &[IpAddr]) -> io::Result<Vec<String>> {
    let chains = Nft::open()?.bypassed(BaseChainKind::Filter)?;
    let kernel = interfaces::RtnetlinkSocket::open()?;
    let is_local = |ip| vrrp_addresses.contains(&ip) || kernel.route(ip).is_ok_and(|route| route.is_local);
    let mut found = Vec::new();

    for &service in services {
        match service {
            ServiceKey::Port { address, .. } if is_local(address.ip()) => {}
            ServiceKey::Port { address, .. } => found.push(format!(
                "{service} would get no new connections, because its address is not local: unless this director is a standby, \
                 run `{}`", shell_command!("ip address add {} dev lo", address.ip()))),
            ServiceKey::Mark { mark, .. } => found.push(format!(
                "{service} would get only packets that routing delivers to this host: if their destination is not local, run \
                 `{}` (`ip -6` for IPv6)", shell_command!("ip route add local default dev lo table 100 && ip rule add fwmark {} lookup 100", mark))),
        }

        for chain in &chains {
            if let Some(command) = accept_command(service, chain) {
                found.push(format!(
                    "{service} would no longer bypass the firewall chain `{chain}`: unless that chain accepts the service, \
                     run `{command}` and save the rule"));
            }
        }
    }

    Ok(found)
}
