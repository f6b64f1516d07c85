//! Checks a set of hosts, and the connections between them.
use std::net::{IpAddr, SocketAddr};

use anyhow::Result;
use base::shell_command;
use ha_admin::ssh::SshError;
use ha_conf::ClusterConf;

use crate::cluster::hosts::{SetupHosts, SetupRequest};
use crate::cluster::networks::InterfaceAddress;
use crate::cluster::ports::{Endpoint, PortUse, ProbeFailure};
use crate::cluster::service::ISCSI_PORT;
use crate::cluster::steps::Host;
use crate::cluster::survey::{Finding, HostSurvey, Severity, SurveyRequest};

/// The cluster itself does not depend on clocks, but schedules, certificates and logs do.
const CLOCK_OFFSET_SECONDS_MAX: u64 = 5;

/// What a host does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Nothing in particular.
    Standalone,
    /// It serves targets on its own.
    Target,
    /// It is a node, with this membership port.
    Node(u16),
    /// It is the witness, on this port.
    Witness(u16),
}

/// A host to check.
#[derive(Clone, Debug)]
pub struct Member {
    /// The host.
    pub host: Host,
    /// What it does.
    pub role: Role,
    /// Its name on each of the cluster's networks.
    pub names: Vec<String>,
}

impl Member {
    /// Whether it is a node.
    pub fn is_node(&self) -> bool {
        matches!(self.role, Role::Node(_))
    }
}

/// The hosts to check, and their connections.
#[derive(Clone, Debug, Default)]
pub struct Topology {
    /// The nodes in the order of cluster.conf, and then the witness.
    pub members: Vec<Member>,
    /// Both ends of each replica.
    pub replicas: Vec<[SocketAddr; 2]>,
    /// The addresses that no other machine may have.
    pub floating: Vec<IpAddr>,
    /// Where NVMe hosts connect to the nodes. It is empty if there are no such hosts.
    pub nvme_portals: Vec<SocketAddr>,
    /// See [`SurveyRequest::is_complete`].
    pub is_complete: bool,
    /// The Ceph images that all members but the witness use.
    pub images: Vec<String>,
}

impl Topology {
    /// This host alone.
    pub fn local(role: Role) -> Topology {
        Topology {
            members: vec![Member { host: Host::local(), role, names: Vec::new() }],
            ..Topology::default()
        }
    }

    /// The nodes and the witness for which `host` returns a host.
    pub fn of_cluster(conf: &ClusterConf, host: &dyn Fn(&str) -> Option<Host>) -> Topology {
        let role = Role::Node(conf.cman.port.unwrap_or(ha_engine::cluster::DEFAULT_PORT));
        let nodes = conf.nodes.iter().filter_map(|node| {
            Some(Member { host: host(&node.name)?, role, names: node.hosts().cloned().collect() })
        });

        let witness = conf.quorumd.as_ref().and_then(|device| {
            let (name, port) = ha_conf::server(device.witness.as_ref()?)?;
            let alternatives =
                device.witness_alternatives.iter().filter_map(|address| Some(ha_conf::server(address)?.0));
            let names = std::iter::once(name).chain(alternatives).map(str::to_owned).collect();

            Some(Member {
                host: host(name)?,
                role: Role::Witness(port.unwrap_or(ha_engine::cluster::witness::PORT)),
                names,
            })
        });
        Topology { members: nodes.chain(witness).collect(), ..Topology::default() }
    }

    fn survey_request(&self, member: &Member) -> SetupRequest {
        let engines: &[&str] = match member.role {
            Role::Standalone => &[],
            Role::Node(_) if self.replicas.is_empty() => &["cluster"],
            Role::Node(_) => &["cluster", "target", "replicator"],
            Role::Target | Role::Witness(_) => &["target"],
        };

        SetupRequest::Survey(SurveyRequest {
            names: self
                .members
                .iter()
                .filter(|_| member.is_node())
                .flat_map(|other| other.names.clone())
                .collect(),
            floating: if member.host.is_local { self.floating.clone() } else { Vec::new() },
            engines: engines.iter().map(|&engine| engine.to_owned()).collect(),
            is_complete: self.is_complete,
            images: if matches!(member.role, Role::Witness(_)) { Vec::new() } else { self.images.clone() },
        })
    }

    /// Surveys all members. Fails unless each is reachable.
    pub fn survey_all(&self, hosts: &SetupHosts) -> Result<Vec<HostSurvey>> {
        let survey = |member: &Member| hosts.call(&member.host, &self.survey_request(member));

        hosts.map(&self.members, survey).into_iter().collect()
    }
}

/// The result of a check.
#[derive(Debug, Default)]
pub struct Report {
    /// The problems.
    pub findings: Vec<Finding>,
    /// Whether the cluster cannot use one of its additional networks.
    pub has_blocked_alternative: bool,
}

/// A host that has replied.
struct Surveyed<'a> {
    member: &'a Member,
    survey: HostSurvey,
}

impl Surveyed<'_> {
    fn interface(&self, ip: IpAddr) -> Option<&InterfaceAddress> {
        self.survey.interfaces.iter().find(|own| own.ip == ip || own.ip.is_loopback() && own.covers(ip))
    }

    fn resolve(&self, name: &str) -> Option<IpAddr> {
        self.survey.resolved.get(name)?.first().copied()
    }

    fn has_channel(&self) -> bool {
        self.survey.engines.iter().any(|engine| engine == PortUse::Administration.engine())
    }

    /// The NVMe/TCP ports of `target` on the networks that this host shares with it.
    fn nvme_endpoints_of(&self, target: &Surveyed<'_>, topology: &Topology) -> Vec<Endpoint> {
        let serves = target.survey.engines.iter().any(|engine| engine == PortUse::Nvme.engine());
        let mut addresses = Vec::new();

        for &portal in &topology.nvme_portals {
            let ip = portal.ip();
            let is_neighbour =
                self.interface(ip).is_none() && self.survey.interfaces.iter().any(|own| own.covers(ip));

            if serves && is_neighbour && target.interface(ip).is_some() {
                addresses.push(portal);
                addresses.extend(
                    (portal.port() == nvme::PORT).then_some(SocketAddr::new(ip, nvme::DISCOVERY_PORT)),
                );
            }
        }

        addresses
            .into_iter()
            .map(|address| Endpoint { address, purpose: PortUse::Nvme, is_alternative: false })
            .collect()
    }

    /// The ports of `target` that this host connects to.
    fn endpoints_of(&self, target: &Surveyed<'_>, topology: &Topology) -> Vec<Endpoint> {
        if !self.member.is_node() || self.member.host == target.member.host {
            return Vec::new();
        }
        let ips: Vec<IpAddr> = target.member.names.iter().filter_map(|name| self.resolve(name)).collect();
        let mut endpoints = Vec::new();

        let mut ports = match target.member.role {
            Role::Node(port) if topology.is_complete => {
                vec![(port, PortUse::Membership), (ha_engine::locks::PORT, PortUse::Locks)]
            }
            Role::Node(port) => vec![(port, PortUse::Membership)],
            Role::Witness(port) => vec![(port, PortUse::Witness)],
            Role::Standalone | Role::Target => Vec::new(),
        };
        for [from, address] in topology.replicas.iter().flat_map(|&[a, b]| [[a, b], [b, a]]) {
            if self.interface(from.ip()).is_none() {
                continue;
            }
            if ips.contains(&address.ip()) {
                ports.push((address.port(), PortUse::Replication));
            } else if target.interface(address.ip()).is_some() {
                endpoints.push(Endpoint { address, purpose: PortUse::Replication, is_alternative: false });
            }
        }

        if let Some(&ip) = ips.first().filter(|_| self.has_channel() && target.has_channel()) {
            let address = SocketAddr::new(ip, ha_admin::channel::stream::DAEMON_PORT);
            endpoints.push(Endpoint { address, purpose: PortUse::Administration, is_alternative: false });
        }

        for (index, &ip) in ips.iter().enumerate() {
            let endpoint = |&(port, purpose): &(u16, PortUse)| Endpoint {
                address: SocketAddr::new(ip, port),
                purpose,
                is_alternative: index > 0,
            };
            let has_portal = target
                .interface(ip)
                .is_some_and(|own| topology.floating.iter().any(|&floating| own.covers(floating)));
            let serves =
                !topology.is_complete || target.survey.engines.iter().any(|engine| engine == "target");

            endpoints.extend(ports.iter().map(endpoint));
            endpoints.extend(
                (has_portal && serves && target.member.is_node())
                    .then(|| endpoint(&(ISCSI_PORT, PortUse::Iscsi))),
            );
        }

        endpoints.extend(self.nvme_endpoints_of(target, topology));
        endpoints
    }
}

impl Report {
    fn add(&mut self, member: &Member, finding: Finding) {
        let finding = Finding { host: member.host.name.clone(), ..finding };

        if !self.findings.contains(&finding) {
            self.findings.push(finding);
        }
    }

    /// Returns a host's reply, or reports why there is none.
    pub(crate) fn reply<R>(&mut self, member: &Member, reply: Result<R>) -> Option<R> {
        let finding = match reply {
            Ok(reply) => return Some(reply),
            Err(error) => match error.downcast_ref() {
                Some(SshError::NotInstalled { .. }) => Severity::Warning.finding(
                    "release",
                    "it was not checked, because it does not have this release",
                    "install this release of Plinth",
                ),
                Some(SshError::Unreachable { host, reason }) => Severity::Error.finding(
                    "ssh",
                    format!("root cannot log in: {reason}"),
                    format!(
                        "check that the host is up, and run `{}`, or else `{}`",
                        shell_command!("plinth cluster invite {}", host),
                        shell_command!("ssh-copy-id root@{}", host)
                    ),
                ),
                Some(SshError::ChannelFailed { host, reason }) => Severity::Error.finding(
                    "unreachable",
                    format!("it is unreachable: {reason}"),
                    format!(
                        "check that it runs plinthd, and that its firewall allows {}; if it is new or was reinstalled, run `{}`",
                        if matches!(member.role, Role::Witness(_)) { "plinth-witness" } else { "plinth-node" },
                        shell_command!("plinth cluster invite {}", host)
                    ),
                ),
                _ => Severity::Error.finding(
                    "host",
                    format!("cannot check it: {error:#}"),
                    "run `plinth doctor --local` there as root",
                ),
            },
        };

        self.add(member, finding);
        None
    }

    fn survey<'a>(&mut self, hosts: &SetupHosts, topology: &'a Topology) -> Vec<Surveyed<'a>> {
        let started = tool::time::now();
        let replies = hosts.map(&topology.members, |member| {
            hosts.call::<HostSurvey>(&member.host, &topology.survey_request(member))
        });
        let finished = tool::time::now();

        let mut surveyed = Vec::new();
        for (member, reply) in topology.members.iter().zip(replies) {
            let Some(mut survey) = self.reply(member, reply) else { continue };

            let offset =
                started.saturating_sub(survey.unix_time).max(survey.unix_time.saturating_sub(finished));
            if offset > CLOCK_OFFSET_SECONDS_MAX {
                let problem = format!("its clock differs from this host's by {offset} s");
                self.add(
                    member,
                    Severity::Warning.finding("clock", problem, "run `timedatectl set-ntp true` on both"),
                );
            }

            for finding in std::mem::take(&mut survey.findings) {
                self.add(member, finding);
            }
            surveyed.push(Surveyed { member, survey });
        }
        surveyed
    }

    /// Checks the names of `target`, as the node `from` resolves them.
    fn check_names(&mut self, from: &Surveyed<'_>, target: &Surveyed<'_>) {
        const FIX: &str = "correct /etc/hosts or DNS";
        let owner = &target.member.host.name;

        for name in &target.member.names {
            let Some(ip) = from.resolve(name) else {
                self.add(
                    from.member,
                    Severity::Error.finding("names", format!("it cannot resolve {name}"), FIX),
                );
                continue;
            };

            let route = from.survey.interfaces.iter().find(|own| own.covers(ip));
            let finding = match (target.interface(ip), route) {
                // A witness may be behind NAT.
                (None, _) if target.member.is_node() => Severity::Warning.finding(
                    "names",
                    format!("{name} resolves to {ip}, which {owner} does not have"),
                    format!("bring that interface up, or {FIX}"),
                ),
                _ if ip.is_loopback() && target.member.names.len() > 1 => Severity::Warning.finding(
                    "names",
                    format!(
                        "{name} resolves to {ip}, so the node cannot start while its first network is down"
                    ),
                    FIX,
                ),
                (Some(remote), Some(own)) if own.mtu > remote.mtu => {
                    let problem = format!(
                        "{} has the MTU {}, but {} on {owner} has {}",
                        own.interface, own.mtu, remote.interface, remote.mtu
                    );
                    Severity::Warning.finding(
                        "mtu",
                        problem,
                        "set the same MTU on both hosts and on the switch",
                    )
                }
                _ => continue,
            };
            self.add(from.member, finding);
        }
    }

    fn check_floating(&mut self, from: &Surveyed<'_>, all: &[Surveyed<'_>], topology: &Topology) {
        for ip in &topology.floating {
            if from.survey.interfaces.iter().any(|own| own.reserves(*ip)) {
                let problem = format!("{ip} is a network or broadcast address");
                self.add(
                    from.member,
                    Severity::Error.finding("addresses", problem, "choose an unused address"),
                );
            }
        }

        // A node that has not replied may be the one that has the address.
        if topology.is_complete && all.len() < topology.members.len() {
            return;
        }

        for (ip, mac) in &from.survey.neighbours {
            let mut interfaces = all.iter().flat_map(|host| &host.survey.interfaces);
            if !interfaces.any(|own| own.mac == Some(*mac)) {
                let problem = format!(
                    "another machine ({}) already has the address {ip}",
                    mac.map(|byte| format!("{byte:02x}")).join(":")
                );
                self.add(
                    from.member,
                    Severity::Error.finding("addresses", problem, "choose an unused address"),
                );
            }
        }
    }

    fn add_probe_failure(
        &mut self,
        from: &Member,
        target: &Member,
        endpoint: Endpoint,
        failure: &ProbeFailure,
    ) {
        // A firewall may admit only clients to the iSCSI and NVMe ports, pools need no locks, and ssh can stand in for the channel.
        let is_essential = !matches!(
            endpoint.purpose,
            PortUse::Iscsi | PortUse::Nvme | PortUse::Locks | PortUse::Administration
        );
        let severity =
            if is_essential && !endpoint.is_alternative { Severity::Error } else { Severity::Warning };
        self.has_blocked_alternative |= is_essential && endpoint.is_alternative;

        let from = &from.host.name;
        let profile = if target.is_node() { endpoint.purpose } else { PortUse::Witness }.firewall_profile();
        let finding = match failure {
            ProbeFailure::Unreachable(reason) => severity.finding(
                "ports",
                format!("{from} cannot reach {endpoint}: {reason}"),
                format!(
                    "check the link, and open the firewall with `{}` or `{}`",
                    shell_command!("ufw allow {}", profile),
                    shell_command!(
                        "firewall-cmd --permanent --add-service={} && firewall-cmd --reload",
                        profile
                    )
                ),
            ),
            ProbeFailure::LargePacketsLost(mtu) => Severity::Warning.finding(
                "mtu",
                format!("packets of {mtu} bytes from {from} do not reach {}", endpoint.address.ip()),
                "set the same MTU on both hosts and on the switch",
            ),
        };
        self.add(target, finding);
    }

    fn check_ports(&mut self, hosts: &SetupHosts, all: &[Surveyed<'_>], topology: &Topology) {
        let listen = |target: &Surveyed<'_>| {
            let mut endpoints = Vec::new();
            for endpoint in all.iter().flat_map(|from| from.endpoints_of(target, topology)) {
                // Behind NAT, the witness does not have the address that the nodes use.
                let address = match target.interface(endpoint.address.ip()) {
                    None if !target.member.is_node() => SocketAddr::from(([0; 4], endpoint.address.port())),
                    _ => endpoint.address,
                };
                if endpoints.iter().all(|known: &Endpoint| known.address != address) {
                    endpoints.push(Endpoint { address, ..endpoint });
                }
            }

            hosts.call::<Vec<Endpoint>>(&target.member.host, &SetupRequest::Listen(endpoints))
        };

        // The daemon ignores probes on its membership port. `plinth status` reports those paths.
        let mut silent = Vec::new();
        for (target, reply) in all.iter().zip(hosts.map(all, listen)) {
            for endpoint in self.reply(target.member, reply).unwrap_or_default() {
                if !target.survey.engines.iter().any(|engine| engine == endpoint.purpose.engine()) {
                    self.add(
                        target.member,
                        Severity::Error.finding(
                            "ports",
                            format!("another program uses {endpoint}"),
                            "find it with `ss -lntup`, and stop it",
                        ),
                    );
                }
                silent.extend((endpoint.purpose == PortUse::Membership).then_some(endpoint));
            }
        }

        let probe = |from: &Surveyed<'_>| {
            let endpoints = all
                .iter()
                .flat_map(|target| from.endpoints_of(target, topology))
                .filter(|endpoint| !silent.contains(endpoint));
            hosts.call::<Vec<(Endpoint, ProbeFailure)>>(
                &from.member.host,
                &SetupRequest::Probe(endpoints.collect()),
            )
        };
        for (from, reply) in all.iter().zip(hosts.map(all, probe)) {
            for (endpoint, failure) in self.reply(from.member, reply).unwrap_or_default() {
                let target = all
                    .iter()
                    .find(|target| from.endpoints_of(target, topology).contains(&endpoint))
                    .unwrap_or(from);
                self.add_probe_failure(from.member, target.member, endpoint, &failure);
            }
        }

        let close = |target: &Surveyed<'_>| {
            hosts.call::<Vec<Endpoint>>(&target.member.host, &SetupRequest::Listen(Vec::new()))
        };
        for (target, reply) in all.iter().zip(hosts.map(all, close)) {
            self.reply(target.member, reply);
        }
    }
}

/// Runs all checks. It changes no configuration.
pub fn check(hosts: &SetupHosts, topology: &Topology) -> Report {
    let mut report = Report::default();
    let all = report.survey(hosts, topology);

    for from in &all {
        report.check_floating(from, &all, topology);
        for target in all.iter().filter(|_| from.member.is_node()) {
            report.check_names(from, target);
        }
    }

    if all.len() > 1 {
        report.check_ports(hosts, &all, topology);
    }
    report
}

/// Both ends of each replica in this host's drbd.conf.
pub fn configured_replicas(root: &base::Root) -> Result<Vec<[SocketAddr; 2]>> {
    let Some(conf) = replicator_engine::local::configuration(root)? else { return Ok(Vec::new()) };

    let address = |host: &replicator_formats::conf::HostSection| {
        Some(SocketAddr::new(host.address.ip.parse().ok()?, host.address.port))
    };
    let ends =
        conf.resources.iter().map(|resource| Vec::from_iter(resource.hosts.iter().filter_map(address)));
    Ok(ends.filter_map(|ends| ends.try_into().ok()).collect())
}
