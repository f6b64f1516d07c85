//! Reads the kernel's connection list. Its lines name neither the service nor the forwarding method, so these are looked up in the
//! service table.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Lines};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use lvs_core::model::{
    Connection, Family, FlowState, ForwardMethod, Protocol, Server, ServiceKey, ServiceStats, Tuple,
};

/// Like ip_vs_conn, but also shows which connections came from another director.
const CONNECTION_LIST_PATH: &str = "/proc/thread-self/net/ip_vs_conn_sync";
/// Maximum number of lines per chunk.
const CHUNK_LINES_MAX: usize = 2048;

/// The servers of each service.
#[derive(Debug)]
pub struct ServersByService(BTreeMap<ServiceKey, Vec<Server>>);

impl ServersByService {
    /// Collects the servers in `table`.
    pub fn of(table: &[ServiceStats]) -> ServersByService {
        ServersByService(
            table.iter().map(|s| (s.service.key, s.servers.iter().map(|s| s.server).collect())).collect(),
        )
    }

    fn server(&self, service: &ServiceKey, destination: SocketAddr) -> Option<&Server> {
        let mut servers = self.0.get(service)?.iter().filter(|s| s.address.ip() == destination.ip());
        let exact = servers.clone().find(|s| s.address.port() == destination.port());
        exact.or_else(|| servers.find(|s| s.address.port() == 0 || destination.port() == 0))
    }

    fn service(&self, tuple: &Tuple, destination: SocketAddr) -> ServiceKey {
        let by_port = |port| ServiceKey::Port {
            protocol: tuple.protocol,
            address: (tuple.destination.ip(), port).into(),
        };

        let exact_key = by_port(tuple.destination.port());
        let family = Family::of(tuple.source.ip());
        let marks = self.0.range(ServiceKey::Mark { mark: 0, family }..).map(|(key, _)| *key);
        let mut candidates =
            [exact_key, by_port(0)].into_iter().chain(marks.filter(|key| key.family() == family));

        candidates.find(|key| self.server(key, destination).is_some()).unwrap_or(exact_key)
    }

    /// Parses a line of the list. Returns `None` for the header line and for SCTP.
    pub fn connection(&self, line: &str) -> Option<Connection> {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [protocol, from, from_port, to, to_port, server_ip, server_port, state, origin, seconds] =
            fields[..]
        else {
            return None;
        };

        let is_mark_template = protocol == "IP";
        let protocol = match protocol {
            "TCP" | "IP" => Protocol::Tcp,
            "UDP" => Protocol::Udp,
            _ => return None,
        };

        let tuple = Tuple { protocol, source: address(from, from_port)?, destination: address(to, to_port)? };
        let destination = address(server_ip, server_port)?;
        let service = match tuple.destination.ip() {
            IpAddr::V4(ip) if is_mark_template => {
                ServiceKey::Mark { mark: ip.to_bits(), family: Family::Inet }
            }
            IpAddr::V6(ip) if is_mark_template => {
                ServiceKey::Mark { mark: (ip.to_bits() >> 96) as u32, family: Family::Inet6 }
            }
            _ => self.service(&tuple, destination),
        };

        let state = if state == "ASSURED" {
            FlowState::None
        } else {
            FlowState::ALL.iter().find(|s| s.1 == state)?.0
        };

        // Assume NAT for a removed server, because that keeps the port as listed.
        let (server, forward) = self
            .server(&service, destination)
            .map_or((destination, ForwardMethod::Nat), |s| (s.address, s.forward));
        Some(Connection {
            service,
            tuple,
            server,
            forward,
            local: None,
            state,
            expires_ms: seconds.parse::<u32>().ok()?.saturating_mul(1000),
            is_template: tuple.source.port() == 0,
            is_adopted: origin == "SYNC",
        })
    }
}

fn address(ip: &str, port: &str) -> Option<SocketAddr> {
    let ip = if ip.contains(':') {
        ip.parse().ok()?
    } else {
        Ipv4Addr::from_bits(u32::from_str_radix(ip, 16).ok()?).into()
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

/// An iteration over the kernel's connection list.
#[derive(Debug)]
pub(crate) struct ConnectionListWalk {
    lines: Lines<BufReader<File>>,
    servers: ServersByService,
}

impl ConnectionListWalk {
    pub(crate) fn open(table: &[ServiceStats]) -> io::Result<ConnectionListWalk> {
        Ok(ConnectionListWalk {
            lines: BufReader::new(File::open(CONNECTION_LIST_PATH)?).lines(),
            servers: ServersByService::of(table),
        })
    }

    /// Appends one chunk to `found`. Returns whether there may be more.
    pub(crate) fn read_chunk(&mut self, found: &mut Vec<Connection>) -> io::Result<bool> {
        for _ in 0..CHUNK_LINES_MAX {
            let Some(line) = self.lines.next() else { return Ok(false) };
            found.extend(self.servers.connection(&line?));
        }
        Ok(true)
    }

    /// Returns the first connection that matches `predicate`.
    pub(crate) fn find(mut self, predicate: impl Fn(&Connection) -> bool) -> io::Result<Option<Connection>> {
        for line in self.lines.by_ref() {
            if let Some(found) = self.servers.connection(&line?).filter(&predicate) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }
}
