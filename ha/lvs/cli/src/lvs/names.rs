//! Parses the names that an administrator uses for services, servers and clients.

use std::net::SocketAddr;

use anyhow::anyhow;
use lvs_core::model::{Connection, Family, Protocol, ServiceKey};
use lvs_engine::api::{DirectorStatus, DrainedServer, ExplainClientRequest};
use tool::ExitError;

/// Parses an address with an optional port.
pub fn endpoint(text: &str) -> anyhow::Result<DrainedServer> {
    let with_port = text.parse().map(|at: SocketAddr| DrainedServer { ip: at.ip(), port: Some(at.port()) });
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let found = with_port.or_else(|_| bare.parse().map(|ip| DrainedServer { ip, port: None }));
    found.map_err(|_| anyhow!("expected an address such as 10.0.0.1, 10.0.0.1:80 or [fd00::1]:80"))
}

/// Finds the service in `status` that `name` refers to. A firewall mark may exist in both address families.
pub fn service(name: &str, status: &DirectorStatus, family: Option<Family>) -> Result<ServiceKey, ExitError> {
    let lowercase = name.to_lowercase();
    let after_prefix =
        |kind: &str| lowercase.strip_prefix(kind).map(|rest| rest.trim_start_matches([':', ' ']));
    let (protocol, rest) = match (after_prefix("tcp"), after_prefix("udp"), after_prefix("fwm")) {
        (Some(rest), ..) => (Some(Protocol::Tcp), rest),
        (_, Some(rest), _) => (Some(Protocol::Udp), rest),
        (.., rest) => (None, rest.unwrap_or(&lowercase)),
    };

    let is_match = |key: &ServiceKey| match *key {
        ServiceKey::Port { protocol: key_protocol, address } => {
            protocol.is_none_or(|p| p == key_protocol) && rest.parse() == Ok(address)
        }
        ServiceKey::Mark { mark, family: key_family } => {
            protocol.is_none() && rest.parse() == Ok(mark) && family.is_none_or(|family| family == key_family)
        }
    };

    let matching: Vec<ServiceKey> =
        status.services.iter().map(|report| report.service.key).filter(is_match).collect();
    match matching.as_slice() {
        [] => Err(format!(
            "no service or virtual router '{}' on this host; run `plinth lvs status` to list them",
            base::text::escape_unprintable(name)
        )
        .into()),
        [ServiceKey::Port { .. }, _] => {
            Err(format!("{rest} is both a TCP and a UDP service: specify tcp:{rest} or udp:{rest}").into())
        }
        [first, ..] => Ok(*first),
    }
}

pub fn explain_request(
    name: &str,
    client: DrainedServer,
    to: Option<SocketAddr>,
    status: &DirectorStatus,
) -> Result<ExplainClientRequest, ExitError> {
    let service = service(name, status, Some(Family::of(client.ip)))?;
    let template = Connection::template_tuple(&service, client.ip, client.ip);
    let client = SocketAddr::new(client.ip, client.port.unwrap_or(0));
    let destination = to.unwrap_or(template.destination);

    Ok(ExplainClientRequest { service, protocol: template.protocol, client, destination })
}
