//! The director's metrics.

use std::fmt;

use lvs_core::model::{Counters, PathView, ServiceKey, sync};
use lvs_engine::api::{DataPathKind, DirectorStatus, RealServerState, ServerReport, ServiceReport};
use prometheus_client::encoding::DescriptorEncoder;

use crate::node::metrics::{Labels, counter, gauge};

type CounterGetter = fn(&Counters) -> u64;

/// The counters, with node_exporter's names.
const COUNTERS: [(&str, &str, CounterGetter); 5] = [
    ("connections", "Connections opened", |c| c.connections),
    ("incoming_packets", "Packets from clients", |c| c.in_packets),
    ("outgoing_packets", "Packets to clients", |c| c.out_packets),
    ("incoming_bytes", "Bytes from clients", |c| c.in_bytes),
    ("outgoing_bytes", "Bytes to clients", |c| c.out_bytes),
];

fn servers(status: &DirectorStatus) -> impl Iterator<Item = (&ServiceReport, &ServerReport)> {
    status.services.iter().flat_map(|service| service.servers.iter().map(move |server| (service, server)))
}

fn unlabeled<V>(value: V) -> [(Labels, V); 1] {
    [(Vec::new(), value)]
}

pub fn encode_director_metrics(status: &DirectorStatus, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    encode_router_metrics(status, encoder)?;
    let service_labels = |service: &ServiceReport| vec![("service", service.service.key.to_string())];
    let server_labels = |service, server: &ServerReport| {
        [service_labels(service), vec![("server", server.view.server.address.to_string())]].concat()
    };
    let per_server = |value: fn(&ServerReport) -> i64| {
        servers(status).map(move |(service, server)| (server_labels(service, server), value(server)))
    };

    gauge(
        encoder,
        "ready",
        "Whether the director is ready to take over the virtual addresses",
        unlabeled(i64::from(status.is_ready)),
    )?;

    let served =
        status.services.iter().map(|service| (service_labels(service), i64::from(service.is_served())));
    gauge(
        encoder,
        "service_served",
        "Whether the virtual service has a server available for new clients",
        served,
    )?;

    let quorum =
        status.services.iter().map(|service| (service_labels(service), i64::from(service.has_quorum)));
    gauge(encoder, "service_quorum", "Whether enough real servers are up", quorum)?;

    let is_up =
        |s: &ServerReport| i64::from(!matches!(s.state, RealServerState::Down | RealServerState::Unchecked));
    gauge(encoder, "server_up", "Whether the real server passes its health checks", per_server(is_up))?;

    gauge(
        encoder,
        "server_weight",
        "Current weight of the real server",
        per_server(|s| s.view.server.weight.into()),
    )?;

    gauge(
        encoder,
        "server_active_connections",
        "Active connections of the real server",
        per_server(|s| s.view.active.into()),
    )?;

    gauge(
        encoder,
        "server_inactive_connections",
        "Inactive connections of the real server",
        per_server(|s| s.view.inactive.into()),
    )?;

    for (name, help, count) in COUNTERS {
        let rows = servers(status)
            .map(|(service, server)| (server_labels(service, server), count(&server.view.counters)));
        counter(encoder, &format!("server_{name}"), help, rows)?;
    }

    let checked = || servers(status).filter(|(_, server)| !server.checks.is_empty());
    let failures = checked().map(|(service, server)| {
        (server_labels(service, server), server.checks.iter().map(|(_, check)| check.failures).sum::<u64>())
    });

    counter(encoder, "check_failures", "Failed health checks", failures)?;
    let changes = checked().map(|(service, server)| {
        (server_labels(service, server), server.checks.iter().map(|(_, check)| check.changes).sum::<u64>())
    });

    counter(encoder, "check_changes", "Health check state changes", changes)?;
    encode_table_and_sync_metrics(status, encoder)
}

fn encode_table_and_sync_metrics(
    status: &DirectorStatus,
    encoder: &mut DescriptorEncoder<'_>,
) -> fmt::Result {
    let view =
        |value: fn(&PathView) -> u64| status.path.iter().map(move |path| (Labels::new(), value(&path.view)));
    gauge(
        encoder,
        "entries",
        "Connections and templates in the connection table",
        view(|v| v.entries).map(signed),
    )?;

    gauge(
        encoder,
        "capacity",
        "Capacity of the connection table, in connections and templates",
        view(|v| v.capacity).filter(|(_, capacity)| *capacity > 0).map(signed),
    )?;

    counter(
        encoder,
        "dropped_full",
        "New connections dropped because the connection table was full",
        view(|v| v.dropped_full),
    )?;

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
    gauge(
        encoder,
        "sync_problems",
        "Problems that prevent connection synchronization with other directors",
        problems,
    )?;

    gauge(
        encoder,
        "sync_peer_entries",
        "Connections and templates last reported by a peer director",
        peers().map(|(labels, peer)| (labels, peer.entries as i64)),
    )?;

    let ages = peers().map(|(labels, peer)| (labels, peer.age_ms as f64 / 1000.0));
    gauge(encoder, "sync_peer_age_seconds", "Time since the last message from a peer director", ages)?;
    counter(encoder, "sync_sent", "Connections sent to peer directors", sync(|s| s.sent))?;
    counter(encoder, "sync_received", "Connections received from peer directors", sync(|s| s.received))?;

    counter(encoder, "sync_refused", "Synchronization datagrams rejected", sync(|s| s.refused))
}

fn signed((labels, value): (Labels, u64)) -> (Labels, i64) {
    (labels, value as i64)
}

fn encode_router_metrics(status: &DirectorStatus, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let labeled_routers =
        || status.routers.iter().map(|router| (vec![("router", router.name.clone())], router));
    let is_master = labeled_routers().map(|(labels, router)| {
        (labels, i64::from(router.state == lvs_core::model::vrrp::VrrpState::Master))
    });

    gauge(
        encoder,
        "vrrp_master",
        "Whether the VRRP router is the master and holds the virtual addresses",
        is_master,
    )?;

    let is_faulty = labeled_routers()
        .map(|(labels, router)| (labels, i64::from(router.state == lvs_core::model::vrrp::VrrpState::Fault)));
    gauge(
        encoder,
        "vrrp_fault",
        "Whether the VRRP router is in the fault state and could not take over the virtual addresses",
        is_faulty,
    )?;

    gauge(
        encoder,
        "vrrp_priority",
        "Effective priority of the VRRP router",
        labeled_routers().map(|(labels, router)| (labels, i64::from(router.effective_priority))),
    )
}

/// Writes the metrics under node_exporter's names. Does nothing if the data path is the kernel's ip_vs. In that case node_exporter
/// already exports these metrics, so a sum over both sources would count them twice.
pub fn write_ipvs_metrics(status: &DirectorStatus, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    if status.path.as_ref().is_none_or(|path| path.kind == DataPathKind::Kernel) {
        return Ok(());
    }

    for (name, help, count) in COUNTERS {
        counter(encoder, name, help, unlabeled(count(&status.total)))?;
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

    let existing = || servers(status).filter(|(_, server)| server.state != RealServerState::Deleted);
    let per_server = |value: fn(&ServerReport) -> u32| {
        existing().map(move |(service, server)| (labels(service, server), i64::from(value(server))))
    };

    gauge(
        encoder,
        "backend_connections_active",
        "Active connections of the real server",
        per_server(|s| s.view.active),
    )?;

    gauge(
        encoder,
        "backend_connections_inactive",
        "Inactive connections of the real server",
        per_server(|s| s.view.inactive),
    )?;

    gauge(
        encoder,
        "backend_weight",
        "Current weight of the real server",
        per_server(|s| s.view.server.weight),
    )
}
