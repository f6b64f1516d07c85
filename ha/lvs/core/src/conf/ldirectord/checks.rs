//! Builds the health checks for the servers of a section.

use std::net::{IpAddr, SocketAddr};

use super::resolver::{CachingResolver, bracketed, split};
use super::settings::{CheckType, DeferredValue, LdirectordSettings};
use crate::conf::diagnostics::{Notices, Result, SourceLocation};
use crate::conf::host_access::ScriptProblem;
use crate::conf::perl_regex;
use crate::conf::value::ValueError;
use crate::conf::value::{self, DEFAULT_INITIATOR_NAME};
use crate::model::check::{BodyMatch, Check, Dialogue, Dns, Http, Login, Probe, Secret, SqlQuery, Tls};
use crate::model::desired::Script;
use crate::model::{Family, Protocol, ServiceKey};

/// The values of `service=`, each with the port that selects it if the section does not name a service.
const SERVICES: [(&str, u16); 22] = [
    ("ftp", 21),
    ("smtp", 25),
    ("dns", 53),
    ("http", 80),
    ("pop", 110),
    ("nntp", 119),
    ("imap", 143),
    ("ldap", 389),
    ("https", 443),
    ("submission", 587),
    ("ldaps", 636),
    ("imaps", 993),
    ("pops", 995),
    ("oracle", 1521),
    ("radius", 1812),
    ("http_proxy", 3128),
    ("mysql", 3306),
    ("sip", 5060),
    ("pgsql", 5432),
    ("none", 0),
    ("simpletcp", 0),
    ("iscsi", 0),
];
const ISCSI_PORT: u16 = 3260;
/// The maximum interval between checks for maintenance files.
const MAINTENANCE_POLL_MS: u32 = 1000;

pub(super) struct CheckBuilder<'a> {
    global: &'a LdirectordSettings,
    section: &'a LdirectordSettings,
    key: ServiceKey,
    location: &'a SourceLocation,
    /// The entry of [`SERVICES`] that determines how the servers are checked.
    service: (&'static str, u16),
    hostname: String,
}

/// A server's request and expected response, each with its location in the file.
struct RequestAndResponse<'a> {
    request: (&'a str, &'a SourceLocation),
    receive: (&'a str, &'a SourceLocation),
    /// Whether the request and response come from the server's `real=` line instead of from the section.
    is_server_specific: bool,
}

fn text(value: &Option<DeferredValue>) -> &str {
    value.as_ref().map_or("", |value| &value.text)
}

impl<'a> CheckBuilder<'a> {
    pub fn new(
        global: &'a LdirectordSettings,
        section: &'a LdirectordSettings,
        key: ServiceKey,
        location: &'a SourceLocation,
        hostname: String,
    ) -> Result<CheckBuilder<'a>> {
        let service = match &section.service {
            Some(name) => value::choice(&name.text, &SERVICES.map(|service| (service.0, service)))
                .map_err(|error| name.location.error(format!("service: {error}")))?,
            None => SERVICES.into_iter().find(|(_, port)| *port == key.port()).unwrap_or(("none", 0)),
        };
        Ok(CheckBuilder { global, section, key, location, service, hostname })
    }

    fn is_udp(&self) -> bool {
        matches!(self.key, ServiceKey::Port { protocol: Protocol::Udp, .. })
    }

    /// Builds the checks for a server. `server` is the address from its `real=` line. `pair` is the request and response from that
    /// line, if it has them.
    pub fn build(
        &self,
        server: SocketAddr,
        pair: Option<(&(String, String), &SourceLocation)>,
        resolver: &mut CachingResolver<'_>,
        notices: &mut Notices,
    ) -> Result<Vec<Check>> {
        let global = self.global;
        let section = self.section;
        let ports = [
            section.check_port.unwrap_or(0),
            server.port(),
            self.service.1,
            self.key.port(),
            ISCSI_PORT * u16::from(self.service.0 == "iscsi"),
        ];

        let address = SocketAddr::new(server.ip(), ports.into_iter().find(|port| *port != 0).unwrap_or(0));
        let interval_ms = section.interval_ms.or(global.interval_ms).unwrap_or(10_000);
        let timeout_ms = section
            .check_timeout_ms
            .or(section.negotiate_timeout_ms)
            .or(global.check_timeout_ms)
            .or(global.negotiate_timeout_ms)
            .unwrap_or(5000);

        let fall = section.fall.or(global.fall).unwrap_or(1);
        let rise = section.rise.or(global.rise).unwrap_or(1);
        let mut check = Check {
            interval_ms,
            retry_ms: interval_ms,
            timeout_ms,
            fall,
            rise,
            ..Check::new(address, Probe::Tcp)
        };

        let mut checks = Vec::from_iter(
            global
                .maintenance
                .as_ref()
                .map(|directory| maintenance_check(&directory.text, server, interval_ms, resolver)),
        );

        let kind = section.check_type.unwrap_or(CheckType::Negotiate);
        check.probe = match kind {
            CheckType::On | CheckType::Off => return Ok(checks),
            CheckType::Connect if !self.is_udp() => Probe::Tcp,
            CheckType::Connect | CheckType::Ping => {
                let tries = section.pings.or(global.pings).unwrap_or(1);
                check.timeout_ms = timeout_ms.saturating_mul(tries);
                Probe::Ping(tries)
            }
            CheckType::External | CheckType::Perl => self.external_probe(kind, server, resolver, notices),
            CheckType::Negotiate if self.service.0 == "none" => {
                let text = format!(
                    "the servers of {} are not checked; set checktype=connect, or specify a service",
                    self.key
                );

                notices.record(self.location, text);
                return Ok(checks);
            }
            CheckType::Combined(_) if self.service.0 == "none" => Probe::Tcp,
            CheckType::Negotiate | CheckType::Combined(_) => {
                let timeouts = section
                    .negotiate_timeout_ms
                    .or(section.check_timeout_ms)
                    .or(global.negotiate_timeout_ms)
                    .or(global.check_timeout_ms);

                check.timeout_ms = timeouts.unwrap_or(30_000);
                match (
                    self.negotiate_probe(&self.request_and_response(pair), &mut check.address, resolver)?,
                    kind,
                ) {
                    (probe, CheckType::Combined(between @ 1..)) if !self.is_udp() => {
                        Probe::Interleaved(Box::new(probe), between)
                    }
                    (probe, _) => probe,
                }
            }
        };

        match check.probe {
            Probe::Ping(_) | Probe::Script { .. } => check.address.set_port(0),
            _ if check.address.port() == 0 => {
                return Err(self
                    .location
                    .error(format!("{} has no port to check; set checkport", server.ip())));
            }
            _ => {}
        }

        checks.push(check);
        Ok(checks)
    }

    fn request_and_response<'p>(
        &'p self,
        server_pair: Option<(&'p (String, String), &'p SourceLocation)>,
    ) -> RequestAndResponse<'p> {
        let text_and_location = |value: &'p Option<DeferredValue>| {
            value.as_ref().map_or(("", self.location), |value| (&*value.text, &value.location))
        };
        match server_pair {
            Some(((request, receive), location)) => RequestAndResponse {
                request: (request, location),
                receive: (receive, location),
                is_server_specific: true,
            },
            None => RequestAndResponse {
                request: text_and_location(&self.section.request),
                receive: text_and_location(&self.section.receive),
                is_server_specific: false,
            },
        }
    }

    fn external_probe(
        &self,
        kind: CheckType,
        server: SocketAddr,
        resolver: &mut CachingResolver<'_>,
        notices: &mut Notices,
    ) -> Probe {
        let (program, location) = self
            .section
            .command
            .as_ref()
            .map_or(("/bin/true", self.location), |value| (&value.text, &value.location));

        let args = [
            program.into(),
            service_name(self.key),
            self.key.port().to_string(),
            bracketed(server.ip()),
            server.port().to_string(),
        ];

        let perl = (kind == CheckType::Perl).then(|| "perl".to_owned());
        let script = Script { args: perl.into_iter().chain(args).collect(), ..Script::default() };
        let program = &script.args[0];

        match resolver.files.script_problem(&script) {
            Some(ScriptProblem::Missing) => notices.record(
                location,
                format!("{program} is missing or not executable, and will fail until that is fixed"),
            ),
            Some(ScriptProblem::Insecure(error) | ScriptProblem::Refused(error)) => {
                notices.record(location, format!("{program} runs as root, and {error}"));
            }
            None => {}
        }

        Probe::Script { script, sets_weight: false }
    }

    fn login(&self, user: &str, password: &str) -> Login {
        let or = |value, default: &str| {
            Some(text(value)).filter(|text| !text.is_empty()).unwrap_or(default).to_owned()
        };
        Login {
            user: or(&self.section.login, user),
            password: Secret { text: or(&self.section.password, password) },
        }
    }

    fn negotiate_probe(
        &self,
        pair: &RequestAndResponse<'_>,
        address: &mut SocketAddr,
        resolver: &mut CachingResolver<'_>,
    ) -> Result<Probe> {
        let service = self.service.0;
        let request = pair.request.0.strip_prefix('/').unwrap_or(pair.request.0);
        let expect =
            || perl_regex::translate(pair.receive.0, "").map_err(|error| pair.receive.1.error(error));
        let login = self.login("", "");
        let default_address = format!("ldirectord@{}", self.hostname);

        let location = self.section.service.as_ref().map_or(self.location, |value| &value.location);
        let dialogue = match service {
            "http" | "https" | "http_proxy" => return self.http_probe(pair, expect()?, address, resolver),
            "dns" => {
                return dns_probe(request, expect()?, !self.is_udp() && self.key.port() != 0)
                    .map_err(|error| pair.request.1.error(error));
            }
            "sip" => {
                return Ok(Probe::Sip {
                    user: self.login(&default_address, "").user,
                    over_tcp: !self.is_udp(),
                });
            }
            "radius"
                if login.user.is_empty() || login.user.len() > 253 || login.password.text.len() > 128 =>
            {
                return Err(location.error(
                    "a RADIUS check requires a login of at most 253 bytes and a passwd of at most 128 bytes",
                ));
            }
            "radius" => {
                return Ok(Probe::Radius {
                    login,
                    secret: Secret { text: text(&self.section.secret).into() },
                });
            }
            "smtp" | "submission" => Dialogue::Smtp(self.hostname.clone()),
            "pop" | "pops" => Dialogue::Pop(login),
            "imap" | "imaps" => Dialogue::Imap(login),
            "nntp" => Dialogue::Nntp,
            "ldap" | "ldaps" => Dialogue::Ldap { login, base: request.into(), expect: expect()? },
            "ftp" if request.is_empty() && !pair.receive.0.is_empty() => {
                return Err(pair.receive.1.error("receive requires a request that names the file"));
            }
            "ftp" => Dialogue::Ftp {
                login: self.login("anonymous", &default_address),
                path: (!request.is_empty()).then(|| format!("/{request}")),
                expect: expect()?,
            },
            "simpletcp" if self.is_udp() => {
                return Err(location.error("simpletcp over UDP is not supported: use checktype=external"));
            }
            "simpletcp" => Dialogue::SendExpect {
                send: Secret { text: request.replace("\\n", "\n") },
                expect: expect()?,
            },
            "mysql" | "pgsql" if login.user.is_empty() || request.is_empty() => {
                return Err(location.error(format!(
                    "a {service} check requires a login and a request; checktype=connect requires neither"
                )));
            }
            "mysql" | "pgsql" => {
                let query =
                    SqlQuery { login, database: text(&self.section.database).into(), text: request.into() };
                if service == "mysql" { Dialogue::Mysql(query) } else { Dialogue::Pgsql(query) }
            }
            "iscsi" => {
                let target = (!request.is_empty())
                    .then(|| value::iscsi_name(request))
                    .transpose()
                    .map_err(|error| pair.request.1.error(error))?;
                Dialogue::Iscsi {
                    initiator: value::iscsi_name(&self.login(DEFAULT_INITIATOR_NAME, "").user)
                        .map_err(|error| location.error(error))?,
                    target,
                }
            }
            _ => {
                return Err(location.error(format!(
                    "checking {service} is not supported: use checktype=connect, \
                     or checktype=external with its client program"
                )));
            }
        };

        Ok(Probe::Dialogue(dialogue, matches!(service, "pops" | "imaps" | "ldaps").then(Tls::default)))
    }

    fn http_probe(
        &self,
        pair: &RequestAndResponse<'_>,
        pattern: String,
        address: &mut SocketAddr,
        resolver: &mut CachingResolver<'_>,
    ) -> Result<Probe> {
        let service = self.service.0;
        let (request, location) = pair.request;
        let request = request.trim_start_matches('/');
        let url = request.strip_prefix(if service == "https" { "https://" } else { "http://" });
        let url = url.map(|rest| rest.split_once('/').unwrap_or((rest, "")));
        let mut host = self.section.host.as_ref().map(|value| value.text.clone());

        let path = match (service, url) {
            ("http_proxy", Some((authority, _))) => {
                host = authority.rsplit('@').next().map(String::from);
                request.into()
            }
            ("http_proxy", None) => {
                return Err(location.error("the request for a proxy must be a URL that starts with http://"));
            }
            (_, Some((authority, path))) if pair.is_server_specific => {
                let (name, port) = split(authority);
                let port = port.map_or(Ok(self.service.1), |port| resolver.port(port));
                let resolved = resolver
                    .host(name, Family::of(address.ip()))
                    .and_then(|ip| Ok(SocketAddr::new(ip, port?)));

                *address = resolved.map_err(|error| location.error(error))?;
                host.get_or_insert(authority.into());
                format!("/{path}")
            }
            _ => format!("/{request}"),
        };

        if self.section.is_head && !pattern.is_empty() {
            return Err(pair
                .receive
                .1
                .error("receive cannot match with httpmethod=HEAD; remove one of them"));
        }

        Ok(Probe::Http(Box::new(Http {
            path: value::request_target(&path),
            tls: (service == "https")
                .then(|| Tls { name: host.as_deref().and_then(value::server_name), ..Tls::default() }),
            host: host.or(Some(bracketed(address.ip()))),
            is_head: self.section.is_head,
            is_1_1: true,
            follows_redirects: true,
            text: (!pattern.is_empty()).then(|| BodyMatch { pattern, ..BodyMatch::default() }),
            ..Http::default()
        })))
    }
}

/// The service's address or firewall mark, as passed to scripts.
pub(super) fn service_name(key: ServiceKey) -> String {
    match key {
        ServiceKey::Port { address, .. } => bracketed(address.ip()),
        ServiceKey::Mark { mark, .. } => mark.to_string(),
    }
}

fn dns_probe(request: &str, expect: String, over_tcp: bool) -> value::ValueResult<Probe> {
    let (name, kind) = match request.parse() {
        Ok(IpAddr::V4(ip)) => (
            ip.octets().iter().rev().map(|octet| format!("{octet}.")).collect::<String>() + "in-addr.arpa",
            12,
        ),
        Ok(IpAddr::V6(ip)) => (
            format!("{:032x}", ip.to_bits()).chars().rev().flat_map(|digit| [digit, '.']).collect::<String>()
                + "ip6.arpa",
            12,
        ),
        Err(_) if request.is_empty() => {
            return Err(ValueError::MissingDnsRequest);
        }
        Err(_) => (value::domain(request)?, 1),
    };
    Ok(Probe::Dns(Dns { name, kind, expect: Some(expect), over_tcp }))
}

fn maintenance_check(
    directory: &str,
    server: SocketAddr,
    interval_ms: u32,
    resolver: &mut CachingResolver<'_>,
) -> Check {
    // Validate the name, because it comes from a name server and must not form a path outside the directory.
    let name = resolver.name_of(server.ip()).as_deref().and_then(value::server_name);
    let short = name.as_ref().and_then(|name| name.split_once('.')).map(|(short, _)| short.to_owned());
    let directory = directory.trim_end_matches('/');
    let names = [Some(bracketed(server.ip())), name, short].into_iter().flatten();
    let paths = names
        .flat_map(|name| [format!("{directory}/{name}:{}", server.port()), format!("{directory}/{name}")])
        .collect();

    Check {
        interval_ms: interval_ms.min(MAINTENANCE_POLL_MS),
        fall: 1,
        ..Check::new(server, Probe::Maintenance(paths))
    }
}
