//! The service metrics. Every node reports them for all services.

use std::fmt;

use ha_services::manager::api::{ManagerStatus, ServiceState, ServiceStatus};
use prometheus_client::encoding::DescriptorEncoder;

use crate::node::metrics::gauge;

pub fn encode(status: &ManagerStatus, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    type Getter = fn(&ServiceStatus) -> i64;

    let gauges: [(&str, &str, Getter); 4] = [
        ("up", "Whether the service is started", |entry| (entry.state == ServiceState::Started).into()),
        ("disabled", "Whether the service is disabled", |entry| {
            (entry.state == ServiceState::Disabled).into()
        }),
        ("frozen", "Whether the service is frozen, which suspends its monitoring and failover", |entry| {
            entry.frozen.into()
        }),
        ("changed_timestamp_seconds", "Time when the service was last started or stopped", |entry| {
            entry.changed_unix as i64
        }),
    ];

    let name = |entry: &ServiceStatus| ("service", entry.name.clone());
    for (metric, help, getter) in gauges {
        gauge(encoder, metric, help, status.services.iter().map(|entry| (vec![name(entry)], getter(entry))))?;
    }

    let owners = status
        .services
        .iter()
        .flat_map(|entry| entry.owners.iter().map(move |node| vec![name(entry), ("node", node.clone())]));

    gauge(
        encoder,
        "owner",
        "Nodes on which any of the service's resources run",
        owners.map(|labels| (labels, 1)),
    )?;

    let failures = status.failures.iter().map(|entry| {
        (vec![("resource", entry.resource.clone()), ("node", entry.node.clone())], entry.count as i64)
    });
    gauge(encoder, "failures", "Failures of a resource that have not been cleared or expired", failures)?;

    gauge(
        encoder,
        "settled",
        "Whether the service manager is idle, with no actions in flight or pending",
        [(Vec::new(), i64::from(status.settled))],
    )
}
