//! The output formats of `-L`.

use std::cmp::Ordering;
use std::net::{IpAddr, SocketAddr};

use base::SharedSort;
use lvs_core::model::api::{ServerView, ServiceView, SyncDaemonRole};
use lvs_core::model::{
    Connection, Counters, Family, ForwardMethod, Persistence, Scheduler, Service, ServiceKey, Tunnel,
    TunnelChecksum, sync,
};

use super::protocol;
use super::resolver::NameResolver;

/// The first line of a listing, which scripts skip or search for. It has the version and hash table size that ip_vs prints by
/// default.
pub(super) const BANNER: &str = "IP Virtual Server version 1.2.1 (size=4096)\n";

/// The columns that a listing shows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Columns {
    /// Forwarding methods, weights and connections.
    #[default]
    Standard,
    /// `--stats`
    Stats,
    /// `--rate`
    Rates,
    /// `--thresholds`
    Thresholds,
    /// `--persistent-conn`
    Templates,
    /// `--tun-info`
    Tunnels,
}

/// The output options of a listing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ListingOptions {
    /// The columns to show.
    pub columns: Columns,
    /// `-n`
    pub is_numeric: bool,
    /// `--exact`
    pub is_exact: bool,
    /// `--nosort`
    pub is_unsorted: bool,
    /// `--json`
    pub is_json: bool,
}

/// Sorts services and their servers in ipvsadm's order.
pub(super) fn sort(services: &mut Vec<ServiceView>) {
    let sort_key = |address: SocketAddr| {
        let bits = match address.ip() {
            IpAddr::V4(ip) => u128::from(ip.to_bits()) << 96,
            IpAddr::V6(ip) => ip.to_bits(),
        };
        [96, 64, 32, 0].map(|shift| (bits >> shift) as u32).into_iter().chain([address.port().into()])
    };

    sort_wrapping(services, |view| match view.service.key {
        ServiceKey::Port { protocol, address } => [0, address.is_ipv6().into(), protocol.number().into()]
            .into_iter()
            .chain(sort_key(address))
            .collect(),
        ServiceKey::Mark { mark, family } => vec![mark, (family == Family::Inet6).into()],
    });

    for view in services {
        sort_wrapping(&mut view.servers, |view| sort_key(view.server.address).collect());
    }
}

/// Sorts as ipvsadm does, by the sign of a 32-bit difference, so that 192.168.0.1 comes before 10.0.0.1. This is an insertion sort,
/// because the comparison is not the total order that the sorts in `std` require.
fn sort_wrapping<T>(items: &mut Vec<T>, key: impl Fn(&T) -> Vec<u32>) {
    let mut keyed: Vec<(Vec<u32>, T)> = items.drain(..).map(|item| (key(&item), item)).collect();
    keyed.shared_sort_by(|a, b| a.0.cmp(&b.0));

    let mut sorted: Vec<(Vec<u32>, T)> = Vec::with_capacity(keyed.len());
    for item in keyed {
        let stays_before = |other: &(Vec<u32>, T)| {
            let mut signs = other.0.iter().zip(&item.0).map(|(a, b)| (a.wrapping_sub(*b) as i32).cmp(&0));
            signs.find(|sign| sign.is_ne()) != Some(Ordering::Greater)
        };

        let at = sorted.iter().rposition(stays_before).map_or(0, |before| before + 1);
        sorted.insert(at, item);
    }

    items.extend(sorted.into_iter().map(|(_, item)| item));
}

/// The two header lines of a service listing.
pub(super) fn title(columns: Columns) -> String {
    let service = "Prot LocalAddress:Port";
    let server = "  -> RemoteAddress:Port";
    let headings = match columns {
        Columns::Standard | Columns::Tunnels => {
            let tunnel = if columns == Columns::Tunnels { "TunnelInfo    " } else { "" };
            return format!(
                "{service} Scheduler Flags\n{server:<33} Forward {tunnel}Weight ActiveConn InActConn\n"
            );
        }
        Columns::Stats => "   Conns   InPkts  OutPkts  InBytes OutBytes",
        Columns::Rates => "     CPS    InPPS   OutPPS    InBPS   OutBPS",
        Columns::Thresholds => "Uthreshold Lthreshold ActiveConn InActConn ",
        Columns::Templates => "Weight    PersistConn ActiveConn InActConn ",
    };

    format!("{service:<33} {headings}\n{server}\n")
}

/// Formats a service and its servers.
pub(super) fn service(view: &ServiceView, listing_options: ListingOptions, names: &NameResolver) -> String {
    let service = &view.service;
    let name = match service.key {
        ServiceKey::Port { protocol, address } => {
            format!("{protocol:<4} {}", format_truncated_address(address, service, names))
        }
        ServiceKey::Mark { mark, family: Family::Inet } => format!("FWM  {mark}"),
        ServiceKey::Mark { mark, family: Family::Inet6 } => format!("FWM  {mark} IPv6"),
    };

    let mut text = match listing_options.columns {
        Columns::Stats => format!("{name:<33}{}\n", format_counters(view.counters, listing_options)),
        Columns::Rates => format!("{name:<33}{}\n", format_counters(view.rates, listing_options)),
        _ => format!("{name} {}\n", settings(service)),
    };

    for server in &view.servers {
        text += &format!(
            "  -> {:<28}{}\n",
            format_truncated_address(server.server.address, service, names),
            server_columns(server, listing_options)
        );
    }

    text
}

/// Formats an address. An IPv4 name is truncated to fit its column.
fn format_truncated_address(address: SocketAddr, service: &Service, names: &NameResolver) -> String {
    let shown = names.format_address(address, Some(protocol(&service.key)));
    if address.is_ipv4() { format!("{shown:.28}") } else { shown }
}

fn settings(service: &Service) -> String {
    let mut text = service.scheduler.name().to_owned();
    text.extend(flags(service).map(|flags| format!(" ({flags})")));

    if let Some(persistence) = service.persistence {
        text += &format!(" persistent {}", persistence.timeout_s);
        text.extend(mask(persistence).map(|mask| format!(" mask {mask}")));
    }

    if service.one_packet { text + " ops" } else { text }
}

/// Formats the service's scheduler flags, if it has any.
pub(super) fn flags(service: &Service) -> Option<String> {
    let names = match service.scheduler {
        Scheduler::Sh => ["sh-fallback", "sh-port", "flag-3"],
        Scheduler::Mh => ["mh-fallback", "mh-port", "flag-3"],
        _ => ["flag-1", "flag-2", "flag-3"],
    };

    let set = [service.flags.fallback, service.flags.port, service.flags.third];
    let names: Vec<&str> = names.into_iter().zip(set).filter_map(|(name, set)| set.then_some(name)).collect();
    (!names.is_empty()).then(|| names.join(","))
}

/// Formats the mask as an argument for `-M`. Returns `None` if the mask is all ones.
pub(super) fn mask(persistence: Persistence) -> Option<String> {
    match persistence.mask {
        IpAddr::V4(mask) => (!mask.is_broadcast()).then(|| mask.to_string()),
        IpAddr::V6(mask) => {
            Some(mask.to_bits().leading_ones()).filter(|bits| *bits < 128).map(|b| b.to_string())
        }
    }
}

fn server_columns(view: &ServerView, listing_options: ListingOptions) -> String {
    let ServerView { server, active, inactive, templates, counters, rates } = view;
    let method = server.forward.as_str();
    let weight = server.weight;
    let connections = format!("{active:<10} {inactive:<10}");

    match listing_options.columns {
        Columns::Standard => format!(" {method:<7} {weight:<6} {connections}"),
        Columns::Tunnels => format!(" {method:<7} {:<13} {weight:<6} {connections}", tunnel(server.forward)),
        Columns::Thresholds => format!(" {:<10} {:<10} {connections}", server.upper, server.lower),
        Columns::Templates => format!(" {weight:<9} {templates:<11} {connections}"),
        Columns::Stats => format_counters(*counters, listing_options),
        Columns::Rates => {
            let counts = [rates.connections, rates.in_packets, rates.out_packets].map(|n| format!(" {n:>8}"));
            counts.concat()
                + &[rates.in_bytes, rates.out_bytes].map(|n| format_with_unit(n, listing_options)).concat()
        }
    }
}

fn tunnel(forward: ForwardMethod) -> String {
    match forward {
        ForwardMethod::Tunnel(Tunnel::Ipip) => "ipip".into(),
        ForwardMethod::Tunnel(Tunnel::Gre { checksum }) => if checksum { "gre:+c" } else { "gre:-c" }.into(),
        ForwardMethod::Tunnel(Tunnel::Gue { port, checksum: TunnelChecksum::None }) => {
            format!("gue:{port}:-c")
        }
        ForwardMethod::Tunnel(Tunnel::Gue { port, checksum: TunnelChecksum::Outer }) => {
            format!("gue:{port}:+c")
        }
        ForwardMethod::Tunnel(Tunnel::Gue { port, checksum: TunnelChecksum::Remote }) => {
            format!("gue:{port}:r+c")
        }
        _ => "n/a".into(),
    }
}

fn format_counters(c: Counters, listing_options: ListingOptions) -> String {
    [c.connections, c.in_packets, c.out_packets, c.in_bytes, c.out_bytes]
        .map(|n| format_with_unit(n, listing_options))
        .concat()
}

/// Formats a counter, with a K, M, G or T suffix if it has more than 8 digits and `--exact` is not given.
fn format_with_unit(n: u64, listing_options: ListingOptions) -> String {
    let (digits, unit) = match n.checked_ilog10().filter(|_| !listing_options.is_exact) {
        None | Some(0..8) => return format!(" {n:>8}"),
        Some(8) => (3, 'K'),
        Some(9 | 10) => (6, 'M'),
        Some(11..14) => (9, 'G'),
        Some(_) => (12, 'T'),
    };
    format!("{:>8}{unit}", n / 10_u64.pow(digits))
}

/// The two header lines of a connection listing.
pub(super) fn connections_title(columns: Columns) -> String {
    let engine = if columns == Columns::Templates { "        pe name          pe_data" } else { "" };
    format!(
        "IPVS connection entries\npro expire state       source             virtual            destination{engine}\n"
    )
}

/// Formats a connection or a template.
pub(super) fn connection(c: &Connection, names: &NameResolver) -> String {
    let is_any_protocol = c.is_template && matches!(c.service, ServiceKey::Mark { .. });
    let protocol = Some(c.tuple.protocol).filter(|_| !is_any_protocol);
    let [source, service, server] =
        [c.tuple.source, c.tuple.destination, c.destination()].map(|a| names.format_address(a, protocol));
    let protocol = protocol.map_or("IP".into(), |p| p.to_string());
    let seconds = c.expires_ms / 1000;
    let expires = format!("{:02}:{:02}", seconds / 60, seconds % 60);

    format!("{protocol:<3} {expires:<6} {:<11} {source:<18} {service:<18} {server}\n", c.state.name())
}

/// Formats a sync daemon.
pub(super) fn daemon(role: SyncDaemonRole, settings: &sync::SyncSettings) -> String {
    let role = if role == SyncDaemonRole::Master { "master" } else { "backup" };
    let id = settings.id;

    match &settings.transport {
        sync::SyncTransport::Group { interface, address, ttl } => {
            let default_bytes = if address.is_ipv4() { 1472 } else { 1452 };
            let bytes = if settings.bytes_max == 0 { default_bytes } else { settings.bytes_max };
            let group = address.ip();
            let port = address.port();

            format!(
                "{role} sync daemon (mcast={interface}, syncid={id}, maxlen={bytes}, group={group}, port={port}, ttl={ttl})\n"
            )
        }
        sync::SyncTransport::Peers { local, peers } => {
            let peers: Vec<String> = peers.iter().map(SocketAddr::to_string).collect();
            format!("{role} sync daemon (own={local}, syncid={id}, peers={})\n", peers.join(" "))
        }
    }
}
