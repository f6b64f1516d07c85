//! The service metrics. Every node reports them for all services.

use std::fmt;

use ha_manager::api::{ManagerStatus, ServiceState, ServiceStatus};
use prometheus_client::encoding::DescriptorEncoder;

use crate::node::metrics::gauge;

pub fn encode(status: &ManagerStatus, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    type Of = fn(&ServiceStatus) -> i64;
    let gauges: [(&str, &str, Of); 4] = [
        ("up", "Whether the service is started", |one| (one.state == ServiceState::Started).into()),
        ("disabled", "Whether it is not to run", |one| (one.state == ServiceState::Disabled).into()),
        ("frozen", "Whether it is neither watched nor taken over", |one| one.frozen.into()),
        ("changed_timestamp_seconds", "When it was last started or stopped", |one| one.changed_unix as i64),
    ];
    let name = |one: &ServiceStatus| ("service", one.name.clone());
    for (metric, help, of) in gauges {
        gauge(encoder, metric, help, status.services.iter().map(|one| (vec![name(one)], of(one))))?;
    }
    let owners = status
        .services
        .iter()
        .flat_map(|one| one.owners.iter().map(move |node| vec![name(one), ("node", node.clone())]));
    gauge(encoder, "owner", "Where something of it runs", owners.map(|labels| (labels, 1)))?;
    let failures = status
        .failures
        .iter()
        .map(|one| (vec![("resource", one.resource.clone()), ("node", one.node.clone())], one.count as i64));
    gauge(encoder, "failures", "Failures of a resource that are not forgotten yet", failures)?;
    gauge(
        encoder,
        "settled",
        "Whether nothing is under way or left to do",
        [(Vec::new(), i64::from(status.settled))],
    )
}
