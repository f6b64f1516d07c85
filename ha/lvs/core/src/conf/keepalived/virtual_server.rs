//! Parses `virtual_server` blocks with their real servers, and the groups that they refer to.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use super::checker::{self, CheckTiming, CheckerBlock, CheckerContext, HasCheckTiming};
use super::global::{GlobalDefs, MAIL_NOTICE, SNMP_NOTICE};
use super::instance::BFD_HINT;
use super::keywords::KeywordAction::{Reject, Set, Skip};
use super::keywords::{KeywordArgs, KeywordTable, Keywords};
use super::tracked::TrackerDefinitions;
use crate::conf::diagnostics::{Notices, Result, SourceLocation, hint};
use crate::conf::services::{self, DEFAULT_PERSISTENCE_S, ServiceCollector};
use crate::conf::value::ValueError;
use crate::conf::value::{self, SECONDS_MAX};
use crate::model::desired::{DesiredServer, DesiredService, Script};
use crate::model::{
    Family, ForwardMethod, LOCAL_ADDRESSES_MAX, Protocol, SERVICES_MAX, Scheduler, SchedulerFlags, Server,
    Service, ServiceKey, Tunnel, TunnelChecksum, WEIGHT_MAX,
};

/// Maximum number of checks per real server.
const CHECKS_MAX: usize = 64;
const FAMILIES: [(&str, Family); 2] = [("inet", Family::Inet), ("inet6", Family::Inet6)];

/// The address or firewall mark of a virtual server, before its protocol is known.
#[derive(Clone, Copy)]
enum VirtualAddressOrMark {
    Address(SocketAddr),
    Mark(u32, Option<Family>),
}

#[derive(Default)]
pub(super) struct VirtualServerGroups {
    /// The `virtual_server_group` blocks, by name.
    entries: BTreeMap<String, Vec<VirtualAddressOrMark>>,
    /// The `local_address_group` blocks, by name.
    local: BTreeMap<String, Vec<IpAddr>>,
}

impl VirtualServerGroups {
    /// Parses a `virtual_server_group` block.
    pub fn read(&mut self, args: &mut KeywordArgs<'_>) -> Result {
        let name = args.text()?;
        let mut entries = Vec::new();
        args.list(|args| {
            if args.one_of(&["fwmark"]).is_some() {
                entries.push(VirtualAddressOrMark::Mark(
                    args.number(1..=u32::MAX)?,
                    args.maybe(|text| value::choice(text, &FAMILIES).ok()),
                ));
                return Ok(());
            }

            let range = args.parse(|text| value::range(text, SERVICES_MAX.saturating_sub(entries.len())))?;
            let port = args.maybe(|text| value::number(text, 0..=u16::MAX).ok()).unwrap_or(0);
            entries
                .extend(range.into_iter().map(|ip| VirtualAddressOrMark::Address(SocketAddr::new(ip, port))));
            Ok(())
        })?;

        if entries.is_empty() || self.entries.values().map(Vec::len).sum::<usize>() > 4 * SERVICES_MAX {
            return Err(args.error(format!(
                "the group is empty, or there are too many services (the limit is {SERVICES_MAX})"
            )));
        }

        self.entries
            .insert(name, entries)
            .map_or(Ok(()), |_| Err(args.error("a group with this name is already defined")))
    }

    /// Parses a `local_address_group` block, as in the keepalived variants that support full NAT.
    pub fn parse_local_address_group(&mut self, args: &mut KeywordArgs<'_>) -> Result {
        let name = args.text()?;
        let mut all = Vec::new();
        args.list(|entry| local_addresses(&mut all, entry))?;

        self.local
            .insert(name, all)
            .map_or(Ok(()), |_| Err(args.error("a group with this name is already defined")))
    }
}

fn local_addresses(into: &mut Vec<IpAddr>, args: &mut KeywordArgs<'_>) -> Result {
    loop {
        for ip in args.parse(|text| value::range(text, LOCAL_ADDRESSES_MAX))? {
            if !into.contains(&ip) {
                into.push(ip);
            }
        }

        if into.len() > LOCAL_ADDRESSES_MAX {
            return Err(args.error(format!("too many local addresses (the limit is {LOCAL_ADDRESSES_MAX})")));
        }
        if !args.has_more() {
            return Ok(());
        }
    }
}

fn find_definition<'a, T>(
    all: &'a BTreeMap<String, T>,
    name: &str,
    keyword: &str,
    location: &SourceLocation,
) -> Result<&'a T> {
    all.get(name).ok_or_else(|| {
        location
            .error(format!("{keyword} {name} is not defined{}", hint(name, all.keys().map(String::as_str))))
    })
}

/// Settings that a virtual server provides for its real servers, and that each real server can override.
#[derive(Default)]
pub(super) struct InheritedSettings {
    timing: CheckTiming,
    forward: Option<ForwardMethod>,
    weight: Option<u32>,
    inhibit: Option<bool>,
}

trait HasInheritedSettings: Sized + 'static {
    fn settings_mut(&mut self) -> &mut InheritedSettings;

    const INHERITED: Keywords<Self> = &[
        ("lvs_method lb_kind", Set(|t, a| forward_method(a).map(|method| t.settings_mut().forward = method))),
        ("weight", Set(|t, a| a.number(0..=WEIGHT_MAX).map(|n| t.settings_mut().weight = Some(n)))),
        ("inhibit_on_failure", Set(|t, a| a.parse_bool().map(|on| t.settings_mut().inhibit = Some(on)))),
        ("smtp_alert", Skip(MAIL_NOTICE)),
        ("snmp_name", Skip(SNMP_NOTICE)),
    ];
}

#[derive(Default)]
pub(super) struct VirtualServerDraft {
    settings: InheritedSettings,
    scheduler: Option<Scheduler>,
    flags: SchedulerFlags,
    one_packet: bool,
    persistence_s: Option<u32>,
    mask: Option<IpAddr>,
    protocol: Option<Protocol>,
    family: Option<Family>,
    omega: bool,
    quorum: Option<u32>,
    hysteresis: u32,
    quorum_up: Option<Script>,
    quorum_down: Option<Script>,
    sorry: Option<(SocketAddr, SourceLocation)>,
    sorry_forward: Option<ForwardMethod>,
    lists_idle_sorry_server: bool,
    slow_start_ms: u32,
    drain_ms: Option<u32>,
    local: Vec<IpAddr>,
    local_group: Option<(String, SourceLocation)>,
    servers: Vec<(SocketAddr, SourceLocation, RealServerDraft)>,
}

#[derive(Default)]
pub(super) struct RealServerDraft {
    settings: InheritedSettings,
    upper: u32,
    lower: u32,
    notify_up: Option<Script>,
    notify_down: Option<Script>,
    checkers: Vec<CheckerBlock>,
}

impl HasInheritedSettings for VirtualServerDraft {
    fn settings_mut(&mut self) -> &mut InheritedSettings {
        &mut self.settings
    }
}

impl HasInheritedSettings for RealServerDraft {
    fn settings_mut(&mut self) -> &mut InheritedSettings {
        &mut self.settings
    }
}

impl AsMut<CheckTiming> for VirtualServerDraft {
    fn as_mut(&mut self) -> &mut CheckTiming {
        &mut self.settings.timing
    }
}

impl AsMut<CheckTiming> for RealServerDraft {
    fn as_mut(&mut self) -> &mut CheckTiming {
        &mut self.settings.timing
    }
}

impl HasCheckTiming for VirtualServerDraft {}
impl HasCheckTiming for RealServerDraft {}

pub(super) const TABLE: KeywordTable<VirtualServerDraft> = KeywordTable {
    name: "virtual_server",
    parts: &[
        KEYWORDS,
        VirtualServerDraft::INHERITED,
        VirtualServerDraft::TIMING_KEYWORDS,
        VirtualServerDraft::HOST,
    ],
};

const KEYWORDS: Keywords<VirtualServerDraft> = &[
    ("real_server", Set(real_server)),
    (
        "lvs_sched lb_algo",
        Set(|v, a| a.parse(value::scheduler).map(|scheduler| v.scheduler = Some(scheduler))),
    ),
    (
        "flag-1 flag-2 flag-3 sh-port sh-fallback mh-port mh-fallback",
        Set(|v, a| value::scheduler_flag(&a.keyword.raw, &mut v.flags).map_err(|reason| a.error(reason))),
    ),
    ("ops", Set(|v, a| a.parse_bool().map(|on| v.one_packet = on))),
    (
        "protocol",
        Set(|v, a| {
            a.choice(&[("TCP", Protocol::Tcp), ("UDP", Protocol::Udp)])
                .map(|protocol| v.protocol = Some(protocol))
        }),
    ),
    ("ip_family", Set(|v, a| a.choice(&FAMILIES).map(|family| v.family = Some(family)))),
    (
        "persistence_timeout",
        Set(|v, a| {
            v.persistence_s =
                Some(if a.has_more() { a.number(0..=SECONDS_MAX)? } else { DEFAULT_PERSISTENCE_S });
            Ok(())
        }),
    ),
    ("persistence_granularity", Set(|v, a| a.parse(value::mask).map(|mask| v.mask = Some(mask)))),
    ("omega", Set(|v, a| a.parse_bool().map(|on| v.omega = on))),
    ("quorum", Set(|v, a| a.number(0..=u32::MAX).map(|n| v.quorum = Some(n.max(1))))),
    ("hysteresis", Set(|v, a| a.number(0..=u32::MAX).map(|n| v.hysteresis = n))),
    ("quorum_up", Set(|v, a| a.script().map(|script| v.quorum_up = script))),
    ("quorum_down", Set(|v, a| a.script().map(|script| v.quorum_down = script))),
    ("sorry_server", Set(sorry_server)),
    ("sorry_server_inhibit", Set(|v, a| a.parse_bool().map(|on| v.lists_idle_sorry_server = on))),
    ("sorry_server_lvs_method", Set(|v, a| forward_method(a).map(|method| v.sorry_forward = method))),
    ("slow_start", Set(|v, a| a.seconds(0).map(|ms| v.slow_start_ms = ms))),
    ("drain_timeout", Set(|v, a| a.seconds(0).map(|ms| v.drain_ms = Some(ms)))),
    ("local_address", Set(|v, a| local_addresses(&mut v.local, a))),
    (
        "laddr_group_name",
        Set(|v, a| a.text().map(|name| v.local_group = Some((name, a.last_value_location())))),
    ),
    (
        "persistence_engine",
        Reject("persistence is by client address; for persistence by SIP Call-ID, put a SIP proxy in front"),
    ),
    (
        "ha_suspend",
        Skip("a backup also runs the checks, so that it knows the state of the servers when it takes over"),
    ),
    ("nat_mask hashed", Skip("keepalived 2 also ignores it")),
];

pub(super) const REAL_SERVER: KeywordTable<RealServerDraft> = KeywordTable {
    name: "real_server",
    parts: &[
        &[
            (
                "TCP_CHECK HTTP_GET SSL_GET SMTP_CHECK DNS_CHECK UDP_CHECK PING_CHECK MISC_CHECK FILE_CHECK ISCSI_CHECK",
                Set(|r, a| checker::read(&mut r.checkers, a)),
            ),
            ("uthreshold", Set(|r, a| a.number(0..=WEIGHT_MAX).map(|n| r.upper = n))),
            ("lthreshold", Set(|r, a| a.number(0..=WEIGHT_MAX).map(|n| r.lower = n))),
            ("notify_up", Set(|r, a| a.script().map(|script| r.notify_up = script))),
            ("notify_down", Set(|r, a| a.script().map(|script| r.notify_down = script))),
            ("BFD_CHECK", Reject(BFD_HINT)),
        ],
        RealServerDraft::INHERITED,
        RealServerDraft::TIMING_KEYWORDS,
        RealServerDraft::HOST,
    ],
};

fn address(args: &mut KeywordArgs<'_>) -> Result<SocketAddr> {
    let without_port = |text: &str| match text.parse::<SocketAddr>() {
        Ok(address_and_port) => Err(ValueError::AttachedPort(address_and_port)),
        Err(_) => value::host(text),
    };
    Ok(SocketAddr::new(args.parse(without_port)?, args.port()?))
}

fn sorry_server(into: &mut VirtualServerDraft, args: &mut KeywordArgs<'_>) -> Result {
    if let Some((first, _)) = into.sorry.replace((address(args)?, args.location())) {
        args.notice(format!(
            "sorry_server {first} has no effect: a service has only one sorry server, and the last one is used"
        ));
    }
    Ok(())
}

fn real_server(into: &mut VirtualServerDraft, args: &mut KeywordArgs<'_>) -> Result {
    let address = address(args)?;
    let mut real = RealServerDraft::default();

    if args.has_block() {
        args.block(&REAL_SERVER, &mut real)?;
    }

    into.servers.push((address, args.location(), real));
    Ok(())
}

fn forward_method(args: &mut KeywordArgs<'_>) -> Result<Option<ForwardMethod>> {
    if args.skip_if_miscased(&["NAT", "DR", "TUN"]) {
        return Ok(None);
    }

    let tunnel = ForwardMethod::Tunnel(Tunnel::Ipip);
    let methods = [
        ("NAT", ForwardMethod::Nat),
        ("DR", ForwardMethod::Route),
        ("TUN", tunnel),
        ("FNAT", ForwardMethod::FullNat),
        ("FULLNAT", ForwardMethod::FullNat),
    ];

    match args.choice(&methods)? {
        ForwardMethod::Tunnel(_) => {}
        method => return Ok(Some(method)),
    }

    let mut kind = "ipip";
    let mut port = None;
    let mut checksum = TunnelChecksum::None;

    while let Some(word) = args.one_of(&["type", "port", "nocsum", "csum", "remcsum"]) {
        match word {
            "type" => kind = args.choice(&["ipip", "gue", "gre"].map(|kind| (kind, kind)))?,
            "port" => port = Some(args.number(1..=u16::MAX)?),
            "csum" => checksum = TunnelChecksum::Outer,
            "remcsum" => checksum = TunnelChecksum::Remote,
            _ => checksum = TunnelChecksum::None,
        }
    }

    Ok(Some(ForwardMethod::Tunnel(match (kind, port, checksum) {
        ("ipip", None, TunnelChecksum::None) => Tunnel::Ipip,
        ("gue", Some(port), checksum) => Tunnel::Gue { port, checksum },
        ("gre", None, TunnelChecksum::None | TunnelChecksum::Outer) => {
            Tunnel::Gre { checksum: checksum == TunnelChecksum::Outer }
        }
        _ => {
            return Err(args.error(
                "invalid tunnel: expected `type ipip`, `type gre [csum]` or `type gue port N [csum|remcsum]`",
            ));
        }
    })))
}

/// The settings that a virtual server takes from the rest of the file.
pub(super) struct VirtualServerContext<'a> {
    pub global: &'a GlobalDefs,
    pub groups: &'a VirtualServerGroups,
    pub definitions: &'a TrackerDefinitions,
}

pub(super) fn read(
    args: &mut KeywordArgs<'_>,
    context: &VirtualServerContext<'_>,
    services: &mut ServiceCollector,
) -> Result {
    let location = args.location();
    let mut draft = VirtualServerDraft::default();
    let entries = match args.one_of(&["fwmark", "group"]) {
        Some("fwmark") => vec![VirtualAddressOrMark::Mark(args.number(1..=u32::MAX)?, None)],
        Some(_) => find_definition(
            &context.groups.entries,
            &args.text()?,
            "virtual_server_group",
            &args.last_value_location(),
        )?
        .clone(),
        None => vec![VirtualAddressOrMark::Address(address(args)?)],
    };

    args.block(&TABLE, &mut draft)?;
    let hostname = args.files.hostname();
    let notices = &mut args.parser.notices;

    if draft.servers.is_empty() {
        notices.record(
            &location,
            format!("ignoring the virtual_server on line {} because it has no real_server", location.line),
        );
        return Ok(());
    }

    if let Some((name, location)) = &draft.local_group {
        draft.local.extend(find_definition(&context.groups.local, name, "local_address_group", location)?);
    }

    if context.global.has_nftables_ipvs
        && entries.len() > 1
        && draft.persistence_s.is_some_and(|seconds| seconds > 0)
    {
        return Err(location.error(
            "persistence across a group (nftables_ipvs) is not supported: mark the group's packets with nftables, and use \
             `virtual_server fwmark`",
        ));
    }

    for entry in entries {
        let key = draft.key(entry, &location, notices);
        let mut desired = draft.service(key, &location, notices)?;

        for (address, location, real) in &draft.servers {
            let server = draft.server(key, (*address, location, real), (context, &hostname), notices)?;
            services::check_can_add_server(&desired, &server.server, location)?;
            desired.servers.push(server);
        }

        clamp_quorum(&mut desired, &location, notices);
        services.add(desired, &location, notices)?;
    }

    Ok(())
}

fn clamp_quorum(desired: &mut DesiredService, location: &SourceLocation, notices: &mut Notices) {
    let total_weight =
        desired.servers.iter().fold(0u32, |sum, real| sum.saturating_add(real.server.weight)).max(1);
    if desired.quorum > total_weight {
        notices.record(
            location,
            format!("quorum {} exceeds the sum of all weights; using {total_weight}", desired.quorum),
        );
        desired.quorum = total_weight;
    }

    if desired.hysteresis >= desired.quorum {
        notices.record(
            location,
            format!(
                "hysteresis {} is not below the quorum; using {}",
                desired.hysteresis,
                desired.quorum - 1
            ),
        );
        desired.hysteresis = desired.quorum - 1;
    }
}

impl VirtualServerDraft {
    fn key(
        &self,
        entry: VirtualAddressOrMark,
        location: &SourceLocation,
        notices: &mut Notices,
    ) -> ServiceKey {
        match entry {
            VirtualAddressOrMark::Address(address) => {
                if self.protocol.is_none() {
                    notices.record(
                        location,
                        format!(
                            "the virtual_server on line {} has no protocol, \
                             so it defaults to UDP, as in keepalived",
                            location.line
                        ),
                    );
                }

                if self.family.is_some_and(|family| family != Family::of(address.ip())) {
                    notices.warn_no_effect(
                        location,
                        "ip_family",
                        "the virtual address determines the address family",
                    );
                }

                ServiceKey::Port { protocol: self.protocol.unwrap_or(Protocol::Udp), address }
            }
            VirtualAddressOrMark::Mark(mark, family) => {
                let are_v6 = self.servers.iter().all(|(address, ..)| address.is_ipv6());
                let server_family = if are_v6 { Family::Inet6 } else { Family::Inet };
                ServiceKey::Mark {
                    mark,
                    family: family.or(self.family).or(self.mask.map(Family::of)).unwrap_or(server_family),
                }
            }
        }
    }

    /// Builds the service without its real servers.
    fn service(
        &self,
        key: ServiceKey,
        location: &SourceLocation,
        notices: &mut Notices,
    ) -> Result<DesiredService> {
        let mut timeout_s =
            self.persistence_s.or(self.mask.map(|_| DEFAULT_PERSISTENCE_S)).filter(|seconds| *seconds > 0);
        if timeout_s.is_none() && matches!(key, ServiceKey::Port { address, .. } if address.port() == 0) {
            notices.record(
                location,
                format!(
                    "a service for all ports is always persistent, for {DEFAULT_PERSISTENCE_S} s \
                     unless persistence_timeout is set"
                ),
            );
            timeout_s = Some(DEFAULT_PERSISTENCE_S);
        }

        if timeout_s.is_none() && self.mask.is_some() {
            notices.warn_no_effect(location, "persistence_granularity", "the service is not persistent");
        }

        let service = Service {
            flags: self.flags,
            persistence: timeout_s
                .map(|seconds| services::persistence(key, seconds, self.mask, location))
                .transpose()?,
            one_packet: self.one_packet,
            local_addresses: self.local.clone(),
            ..Service::new(key, self.scheduler.unwrap_or(Scheduler::Wlc))
        };

        let mut desired = DesiredService::new(service, location.short());
        if let Some((address, location)) = &self.sorry {
            let forward = self.sorry_forward.or(self.settings.forward).unwrap_or(ForwardMethod::Nat);
            desired.sorry =
                Some(adapt_server_to_service(Server::new(*address, forward, 1), key, location, notices)?);
        }

        desired.lists_idle_sorry_server = self.lists_idle_sorry_server;
        desired.omega = self.omega;
        desired.quorum = self.quorum.unwrap_or(1);
        desired.hysteresis = self.hysteresis;
        desired.quorum_up = self.quorum_up.clone();
        desired.quorum_down = self.quorum_down.clone();
        (desired.slow_start_ms, desired.drain_ms) =
            (self.slow_start_ms, self.drain_ms.unwrap_or(desired.drain_ms));
        Ok(desired)
    }

    fn server(
        &self,
        key: ServiceKey,
        (address, location, real): (SocketAddr, &SourceLocation, &RealServerDraft),
        (context, hostname): (&VirtualServerContext<'_>, &str),
        notices: &mut Notices,
    ) -> Result<DesiredServer> {
        let forward = real.settings.forward.or(self.settings.forward).unwrap_or(ForwardMethod::Nat);
        let weight = real.settings.weight.or(self.settings.weight).unwrap_or(1);
        let server = adapt_server_to_service(
            Server { address, forward, weight, upper: real.upper, lower: real.lower },
            key,
            location,
            notices,
        )?;

        // Checks use the configured port, even if packets go to a different port.
        let check_address = if address.port() == 0 { server.address } else { address };
        let timing = real.settings.timing.or(&self.settings.timing);
        let tls = &context.global.tls();

        let checker_context = CheckerContext {
            server: check_address,
            weight,
            timing,
            tls,
            hostname,
            definitions: context.definitions,
        };

        let mut desired = DesiredServer::new(server);
        for checker in &real.checkers {
            desired.checks.extend(checker.checks(&checker_context)?);
            desired.alpha |= checker.draft.timing.alpha.or(checker_context.timing.alpha).unwrap_or(false);

            if desired.checks.len() > CHECKS_MAX {
                return Err(location
                    .error(format!("too many checks for one real server (the limit is {CHECKS_MAX})")));
            }
        }

        desired.inhibit = real.settings.inhibit.or(self.settings.inhibit).unwrap_or(false);
        desired.notify_up = real.notify_up.clone();
        desired.notify_down = real.notify_down.clone();
        Ok(desired)
    }
}

fn adapt_server_to_service(
    mut server: Server,
    key: ServiceKey,
    location: &SourceLocation,
    notices: &mut Notices,
) -> Result<Server> {
    services::adapt_server_to_service(&mut server, key, location, notices)?;
    if matches!(key, ServiceKey::Mark { .. }) && !server.forward.translates() {
        server.address.set_port(0);
    }
    Ok(server)
}
