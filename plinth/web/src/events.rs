//! Derives events by comparing a subsystem's previous and current replies.

use gfs2_api::{MountState, MountStatus};
use ha_cluster::node::api::{FenceProof, NodeStanding, NodeStatus};
use ha_services::manager::api::{ManagerStatus, ServiceState};
use initiator_api::DiskView;
use lvs_api::ServiceReport;

use crate::api::{Event, HealthLevel};
use crate::facts::{ClusterFacts, ServedTarget};
use crate::storage_view::is_up;
use crate::timeline::{EventKind, event};

fn level(is_healthy: bool) -> HealthLevel {
    if is_healthy { HealthLevel::Ok } else { HealthLevel::Warn }
}

fn members(view: Option<&ClusterFacts>) -> Vec<&NodeStatus> {
    view.iter()
        .flat_map(|view| &view.cluster.nodes)
        .filter(|node| node.standing == NodeStanding::Member)
        .collect()
}

pub fn cluster(before: Option<&ClusterFacts>, now: Option<&ClusterFacts>) -> Vec<Event> {
    let Some(view) = now else {
        let me = before.map(|before| before.name_of(before.cluster.me));
        return me
            .map(|me| event(EventKind::View, HealthLevel::Warn, format!("{me} left the cluster")))
            .into_iter()
            .collect();
    };

    let previous = members(before);
    let current = members(now);

    // Compare the join epoch too, to detect a node that left and rejoined between two polls.
    let lacks = |nodes: &[&NodeStatus], node: &NodeStatus| {
        !nodes.iter().any(|other| (other.id, other.joined_at) == (node.id, node.joined_at))
    };
    let mut events = Vec::new();
    let mut emit = |kind, level, text| events.push(event(kind, level, text));

    for node in previous.iter().filter(|node| lacks(&current, node)) {
        emit(EventKind::View, HealthLevel::Warn, format!("{} left the cluster", node.name));
    }

    // If the previous poll saw no members, report only this node as having joined, because the other nodes were already members.
    for node in current
        .iter()
        .filter(|node| lacks(&previous, node) && (!previous.is_empty() || node.id == view.cluster.me))
    {
        emit(EventKind::View, HealthLevel::Ok, format!("{} joined the cluster", node.name));
    }

    let quorum = &view.cluster.quorum;
    if before.is_some_and(|before| before.cluster.quorum.quorate) != quorum.quorate {
        let names = current.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
        match quorum.quorate {
            true => emit(EventKind::View, HealthLevel::Ok, format!("quorum reached with {names}")),
            false => {
                emit(
                    EventKind::View,
                    HealthLevel::Bad,
                    format!("quorum lost for {names}: {}", quorum.reason),
                );
            }
        }
    }

    // A node that joins receives the old history, which must not be reported as new events.
    let Some(before) = before.filter(|before| before.cluster.quorum.quorate || before.cluster.has_state)
    else {
        return events;
    };

    if before.cluster.config_version != view.cluster.config_version {
        emit(
            EventKind::View,
            HealthLevel::Ok,
            format!("the cluster now uses version {} of cluster.conf", view.cluster.config_version),
        );
    }

    for record in view.fencing.history.iter().filter(|record| !before.fencing.history.contains(record)) {
        let node = view.name_of(record.node);
        let by = &record.by;
        let (level, text) = match (record.success, record.proof) {
            (true, FenceProof::Returned) => {
                (HealthLevel::Ok, format!("{node} does not need fencing: it rejoined without its old state"))
            }
            (true, FenceProof::Acknowledged) => {
                (HealthLevel::Warn, format!("{node} was manually confirmed to be off: {by}"))
            }
            (true, FenceProof::Devices) => {
                (HealthLevel::Warn, format!("{node} was fenced in {} ms: {by}", record.took_ms))
            }
            (false, _) => (
                HealthLevel::Bad,
                format!("{node} could not be fenced: {by}: {}", record.error.as_deref().unwrap_or("?")),
            ),
        };

        emit(EventKind::Fence, level, text);
    }

    events
}

pub fn services(before: &ManagerStatus, now: &ManagerStatus) -> Vec<Event> {
    let mut events = Vec::new();
    let failures = now.failures.iter().filter(|failure| !before.failures.contains(failure));
    events.extend(
        failures.map(|failure| {
            event(EventKind::Service, HealthLevel::Bad, crate::cluster_view::failure(failure))
        }),
    );

    for service in &now.services {
        let (state_name, level) = crate::cluster_view::state(now, service);
        let old = before.services.iter().find(|old| old.name == service.name);
        if old.is_some_and(|old| {
            (crate::cluster_view::state(before, old).0, &old.owners, old.changed_unix)
                == (state_name, &service.owners, service.changed_unix)
        }) {
            continue;
        }

        let on = if service.owners.is_empty() {
            String::new()
        } else {
            format!(" on {}", service.owners.join(", "))
        };

        // Skip these transient states, because the state that follows is more informative.
        if ![ServiceState::Starting, ServiceState::Stopping].contains(&service.state) {
            let text = crate::cluster_view::state_message(&service.name, state_name) + &on;
            events.push(event(EventKind::Service, level, text));
        }
    }

    events
}

/// Builds an event from a line of `drbdsetup events2`.
pub fn replica(line: &replicator_api::EventLine) -> Option<Event> {
    const HEALTHY_STATES: [&str; 6] = ["Connected", "Established", "UpToDate", "Primary", "Secondary", "no"];

    let (object, fields) = line.text.strip_prefix("change ")?.split_once(' ')?;
    let pairs = || fields.split(' ').filter_map(|field| field.split_once(':'));
    let label = |key: &str| match key {
        "role" if object == "connection" => Some("peer role"),
        "role" => Some("role"),
        "connection" => Some("connection"),
        "replication" => Some("replication"),
        "disk" => Some("disk"),
        "peer-disk" => Some("peer disk"),
        "suspended" => Some("suspended"),
        _ => None,
    };

    // Skip connection attempts, because a node without a peer retries continuously.
    let is_attempt = |value: &str| ["Connecting", "Unconnected"].contains(&value);
    let changes: Vec<(&str, &str)> = pairs()
        .filter_map(|(key, value)| Some((label(key)?, value)))
        .filter(|(_, value)| !is_attempt(value))
        .collect();

    let descriptions: Vec<String> = changes.iter().map(|(label, value)| format!("{label} {value}")).collect();
    let volume =
        pairs().find(|&(key, value)| key == "volume" && value != "0").map(|(_, number)| format!("/{number}"));
    let text = format!("{}{}: {}", line.resource, volume.unwrap_or_default(), descriptions.join(", "));
    let level = level(changes.iter().all(|(_, value)| HEALTHY_STATES.contains(value)));

    (!descriptions.is_empty())
        .then(|| Event { at_ms: line.at_us / 1000, ..event(EventKind::Replica, level, text) })
}

pub fn mounts(before: &[MountStatus], now: &[MountStatus]) -> Vec<Event> {
    let find = |mounts: &'_ [MountStatus], mount: &MountStatus| {
        mounts.iter().position(|other| other.options.path == mount.options.path)
    };
    let mut events = Vec::new();
    let mut emit = |mount: &MountStatus, level, description: String| {
        events.push(event(EventKind::FileSystem, level, format!("{} {description}", mount.options.path)));
    };

    for old in before.iter().filter(|old| find(now, old).is_none()) {
        emit(old, HealthLevel::Ok, "is unmounted".into());
    }

    for mount in now {
        let old = find(before, mount).map(|at| &before[at]);
        if old.is_none_or(|old| old.state != mount.state) {
            match &mount.withdraw_reason {
                Some(reason) => emit(mount, HealthLevel::Bad, format!("is {}: {reason}", mount.state)),
                None => emit(
                    mount,
                    level(mount.mount_state() != Some(MountState::Frozen)),
                    format!("is {}", mount.state),
                ),
            }
        }

        if old.is_some_and(|old| old.counts.replays < mount.counts.replays) {
            emit(mount, HealthLevel::Ok, "replayed the journal of a failed node".into());
        }
    }

    events
}

pub fn targets(before: &[ServedTarget], now: &[ServedTarget]) -> Vec<Event> {
    let sessions = |targets: &[ServedTarget]| -> std::collections::BTreeSet<(String, String, u64)> {
        let pairs = targets
            .iter()
            .flat_map(|served| served.target.sessions.iter().map(move |session| (served, session)));
        pairs
            .map(|(served, session)| (session.initiator.clone(), served.target.name.clone(), session.id))
            .collect()
    };

    let previous = sessions(before);
    let current = sessions(now);
    let closed = previous
        .difference(&current)
        .map(|(initiator, target, _)| (HealthLevel::Warn, format!("{initiator} disconnected from {target}")));
    let opened = current
        .difference(&previous)
        .map(|(initiator, target, _)| (HealthLevel::Ok, format!("{initiator} logged in to {target}")));

    closed.chain(opened).map(|(level, text)| event(EventKind::Session, level, text)).collect()
}

pub fn disks(before: &[DiskView], now: &[DiskView]) -> Vec<Event> {
    let paths = |all: &[DiskView]| -> std::collections::BTreeMap<String, bool> {
        let paths = all.iter().flat_map(|disk| &disk.paths);
        paths
            .map(|path| {
                (format!("LUN {} at {} (session {})", path.lun, path.portal, path.sid), path.is_usable())
            })
            .collect()
    };

    let previous = paths(before);
    let changed = paths(now).into_iter().filter(|(path, is_usable)| previous.get(path) != Some(is_usable));
    let to_event = |(path, is_usable): (String, bool)| {
        event(
            EventKind::Session,
            level(is_usable),
            format!("path to {path} {}", if is_usable { "is up" } else { "is down" }),
        )
    };

    changed.map(to_event).collect()
}

pub fn balancers(before: &[ServiceReport], now: &[ServiceReport]) -> Vec<Event> {
    let servers = |reports: &[ServiceReport]| -> std::collections::BTreeMap<String, bool> {
        let servers = reports
            .iter()
            .flat_map(|report| report.servers.iter().map(move |server| (report.service.key, server)));
        servers
            .map(|(key, server)| (format!("{} of {key}", server.view.server.address), is_up(server)))
            .collect()
    };

    let previous = servers(before);
    let changed = servers(now)
        .into_iter()
        .filter(|(server, is_up)| previous.get(server).is_some_and(|was| was != is_up));

    let to_event = |(server, is_up): (String, bool)| {
        event(
            EventKind::Balancer,
            level(is_up),
            format!("real server {server} is {}", if is_up { "up" } else { "down" }),
        )
    };

    changed.map(to_event).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicator_event_lines_become_timeline_events() {
        let parse = |text: &str| {
            let line = replicator_api::EventLine {
                at_us: 7000,
                resource: "r0".into(),
                text: text.into(),
                statistics: String::new(),
            };
            replica(&line).map(|event| (event.level, event.text))
        };

        let peer = "name:r0 peer-node-id:0 conn-name:peer";
        assert_eq!(
            parse(&format!("change connection {peer} connection:Connected role:Secondary")),
            Some((HealthLevel::Ok, "r0: connection Connected, peer role Secondary".into()))
        );
        assert_eq!(
            parse(&format!("change peer-device {peer} volume:1 replication:SyncSource")),
            Some((HealthLevel::Warn, "r0/1: replication SyncSource".into()))
        );
        assert_eq!(parse(&format!("change connection {peer} connection:Connecting")), None);
        assert_eq!(parse("exists device name:r0 volume:0 minor:0 disk:UpToDate"), None);
    }
}
