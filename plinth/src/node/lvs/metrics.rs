//! The director's metrics.

use std::fmt;

use lvs_engine::api::{DataPathKind, DirectorStatus, RealServerState, ServerReport, ServiceReport};
use lvs_model::{Counters, PathView, ServiceKey, sync};
use prometheus_client::encoding::DescriptorEncoder;

use crate::node::metrics::{Labels, counter, gauge};

type CounterGetter = fn(&Counters) -> u64;

/// The counters, with node_exporter's names.
const COUNTERS: [(&str, &str, CounterGetter); 5] = [
    ("connections", "Connections that were begun", |c| c.connections),
    ("incoming_packets", "Packets from clients", |c| c.in_packets),
    ("outgoing_packets", "Packets to clients", |c| c.out_packets),
    ("incoming_bytes", "Bytes from clients", |c| c.in_bytes),
    ("outgoing_bytes", "Bytes to clients", |c| c.out_bytes),
];

fn servers(status: &DirectorStatus) -> impl Iterator<Item = (&ServiceReport, &ServerReport)> {
    status.services.iter().flat_map(|service| service.servers.iter().map(move |server| (service, server)))
}

fn one<V>(value: V) -> [(Labels, V); 1] {
    [(Vec::new(), value)]
}

pub fn own(status: &DirectorStatus, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    routers(status, encoder)?;
    let of_service = |service: &ServiceReport| vec![("service", service.service.key.to_string())];
    let of_server = |service, server: &ServerReport| {
        [of_service(service), vec![("server", server.view.server.address.to_string())]].concat()
    };
    let each =
        |value: fn(&ServerReport) -> i64| servers(status).map(move |(a, b)| (of_server(a, b), value(b)));
    gauge(
        encoder,
        "ready",
        "Whether the director may be given the virtual addresses",
        one(i64::from(status.is_ready)),
    )?;
    let served = status.services.iter().map(|service| (of_service(service), i64::from(service.is_served())));
    gauge(encoder, "service_served", "Whether a new client finds a server", served)?;
    let quorum = status.services.iter().map(|service| (of_service(service), i64::from(service.has_quorum)));
    gauge(encoder, "service_quorum", "Whether enough real servers are up", quorum)?;
    let is_up = |s: &ServerReport| {
        i64::from(!matches!(s.standing, RealServerState::Down | RealServerState::Unchecked))
    };
    gauge(encoder, "server_up", "Whether its checks pass", each(is_up))?;
    gauge(encoder, "server_weight", "The weight that it has now", each(|s| s.view.server.weight.into()))?;
    gauge(encoder, "server_active_connections", "Its active connections", each(|s| s.view.active.into()))?;
    gauge(encoder, "server_inactive_connections", "Its other connections", each(|s| s.view.inactive.into()))?;
    for (name, help, count) in COUNTERS {
        let rows = servers(status).map(|(a, b)| (of_server(a, b), count(&b.view.counters)));
        counter(encoder, &format!("server_{name}"), help, rows)?;
    }
    let checked = || servers(status).filter(|(_, server)| !server.checks.is_empty());
    let failures = checked().map(|(a, b)| (of_server(a, b), b.checks.iter().map(|(_, h)| h.failures).sum()));
    counter(encoder, "check_failures", "Checks that failed", failures)?;
    let changes = checked().map(|(a, b)| (of_server(a, b), b.checks.iter().map(|(_, h)| h.changes).sum()));
    counter(encoder, "check_changes", "Checks that changed their verdict", changes)?;
    table(status, encoder)
}

fn table(status: &DirectorStatus, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let view =
        |value: fn(&PathView) -> u64| status.path.iter().map(move |path| (Labels::new(), value(&path.view)));
    gauge(encoder, "entries", "Connections and templates", view(|v| v.entries).map(signed))?;
    gauge(
        encoder,
        "room",
        "Room for connections and templates",
        view(|v| v.room).filter(|(_, room)| *room > 0).map(signed),
    )?;
    counter(encoder, "dropped_full", "New connections that found no room", view(|v| v.dropped_full))?;
    let sync =
        |value: fn(&sync::SyncView) -> u64| status.sync.iter().map(move |sync| (Labels::new(), value(sync)));
    let peers = || {
        status
            .sync
            .iter()
            .flat_map(|sync| &sync.peers)
            .map(|peer| (vec![("peer", peer.address.ip().to_string())], peer))
    };
    let problems = sync(|s| s.problems.len() as u64).map(signed);
    gauge(encoder, "sync_problems", "What keeps other directors from its connections", problems)?;
    gauge(
        encoder,
        "sync_peer_entries",
        "What another director has",
        peers().map(|(l, p)| (l, p.entries as i64)),
    )?;
    let ages = peers().map(|(labels, peer)| (labels, peer.age_ms as f64 / 1000.0));
    gauge(encoder, "sync_peer_age_seconds", "Since another director was heard", ages)?;
    counter(encoder, "sync_sent", "Connections that were told", sync(|s| s.sent))?;
    counter(encoder, "sync_received", "Connections that were heard of", sync(|s| s.received))?;
    counter(encoder, "sync_refused", "Datagrams that were refused", sync(|s| s.refused))
}

fn signed((labels, value): (Labels, u64)) -> (Labels, i64) {
    (labels, value as i64)
}

fn routers(status: &DirectorStatus, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let all = || status.routers.iter().map(|router| (vec![("router", router.name.clone())], router));
    let is_master =
        all().map(|(labels, r)| (labels, i64::from(r.state == lvs_model::vrrp::VrrpState::Master)));
    gauge(encoder, "vrrp_master", "Whether this router has the addresses", is_master)?;
    let is_faulty =
        all().map(|(labels, r)| (labels, i64::from(r.state == lvs_model::vrrp::VrrpState::Fault)));
    gauge(encoder, "vrrp_fault", "Whether it could not take them", is_faulty)?;
    gauge(
        encoder,
        "vrrp_priority",
        "Its priority now",
        all().map(|(l, r)| (l, i64::from(r.effective_priority))),
    )
}

/// Writes the metrics under node_exporter's names. Does nothing for the kernel's ip_vs, because node_exporter already exports
/// that and sums would count it twice.
pub fn write_ipvs_metrics(status: &DirectorStatus, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    if status.path.as_ref().is_none_or(|path| path.way == DataPathKind::Kernel) {
        return Ok(());
    }
    for (name, help, count) in COUNTERS {
        counter(encoder, name, help, one(count(&status.total)))?;
    }
    let labels = |service: &ServiceReport, server: &ServerReport| {
        let (address, mark, protocol) = match service.service.key {
            ServiceKey::Port { protocol, address } => {
                (address.ip().to_string(), String::new(), protocol.to_string())
            }
            ServiceKey::Mark { mark, .. } => (String::new(), format!("{mark:08X}"), "FWM".into()),
        };
        vec![
            ("local_address", address),
            ("local_mark", mark),
            ("local_port", service.service.key.port().to_string()),
            ("proto", protocol),
            ("remote_address", server.view.server.address.ip().to_string()),
            ("remote_port", server.view.server.address.port().to_string()),
        ]
    };
    let there = || servers(status).filter(|(_, server)| server.standing != RealServerState::Deleted);
    let each =
        |value: fn(&ServerReport) -> u32| there().map(move |(a, b)| (labels(a, b), i64::from(value(b))));
    gauge(
        encoder,
        "backend_connections_active",
        "Active connections of a real server",
        each(|s| s.view.active),
    )?;
    gauge(encoder, "backend_connections_inactive", "Its other connections", each(|s| s.view.inactive))?;
    gauge(encoder, "backend_weight", "Its weight", each(|s| s.view.server.weight))
}
