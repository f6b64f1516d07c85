//! `-S`: prints the command lines that recreate a table.

use lvs_core::model::{Family, ForwardMethod, Server, Service, ServiceKey, Tunnel, TunnelChecksum};

use super::resolver::NameResolver;
use super::{listing, protocol};

/// Returns the command lines for a service and its servers.
pub fn rules(service: &Service, servers: &[Server], names: &NameResolver) -> String {
    let protocol = protocol(&service.key);
    let key = match service.key {
        ServiceKey::Port { address, .. } => {
            let letter = if protocol == lvs_core::model::Protocol::Tcp { 't' } else { 'u' };
            format!("-{letter} {}", names.format_for_save(address, protocol))
        }
        ServiceKey::Mark { mark, family: Family::Inet } => format!("-f {mark}"),
        ServiceKey::Mark { mark, family: Family::Inet6 } => format!("-f {mark} -6"),
    };

    let mut text = format!("-A {key} -s {}", service.scheduler.name());
    if let Some(persistence) = service.persistence {
        text += &format!(" -p {}", persistence.timeout_s);
        text.extend(listing::mask(persistence).map(|mask| format!(" -M {mask}")));
    }

    text.extend(service.one_packet.then_some(" -o"));
    text.extend(listing::flags(service).map(|flags| format!(" -b {flags}")));
    text.push('\n');
    text.extend(service.local_addresses.iter().map(|ip| format!("-P {key} -z {ip}\n")));

    for server in servers {
        text += &format!(
            "-a {key} -r {} {}",
            names.format_for_save(server.address, protocol),
            format_forwarding_options(server)
        );

        let thresholds = [('x', server.upper), ('y', server.lower)].into_iter().filter(|(_, n)| *n > 0);
        text.extend(thresholds.map(|(letter, n)| format!(" -{letter} {n}")));
        text.push('\n');
    }

    text
}

fn format_forwarding_options(server: &Server) -> String {
    let weight = server.weight;
    let tunnel = match server.forward {
        ForwardMethod::Nat => return format!("-m -w {weight}"),
        ForwardMethod::Route => return format!("-g -w {weight}"),
        ForwardMethod::FullNat => return format!("--fullnat -w {weight}"),
        ForwardMethod::Tunnel(Tunnel::Ipip) => "ipip".to_owned(),
        ForwardMethod::Tunnel(Tunnel::Gre { checksum }) => {
            format!("gre --tun-{}", if checksum { "csum" } else { "nocsum" })
        }
        ForwardMethod::Tunnel(Tunnel::Gue { port, checksum }) => {
            let checksum = match checksum {
                TunnelChecksum::None => "nocsum",
                TunnelChecksum::Outer => "csum",
                TunnelChecksum::Remote => "remcsum",
            };
            format!("gue --tun-port {port} --tun-{checksum}")
        }
    };

    format!("-i -w {weight} --tun-type {tunnel}")
}
