//! `drbdsetup events2`: the current state, and the differences between two states.

use replicator_core::peer::state_rules::is_suspended;

use super::{connection, replication, resync_suspended, suspended};
use crate::api::{ConnectionStatus, EventLine, ResourceStatus, VolumeStatus};

/// The subject of an event: its kind, identifying keys, properties and counters.
struct EventSubject {
    kind: &'static str,
    name: String,
    properties: Vec<(&'static str, String)>,
    statistics: String,
}

impl EventSubject {
    fn format_line(&self, verb: &str, properties: &[&(&'static str, String)]) -> String {
        let properties: String = properties.iter().map(|(key, value)| format!(" {key}:{value}")).collect();
        format!("{verb} {} {}{properties}", self.kind, self.name)
    }
}

/// A resource's objects, in the order in which they are reported.
fn objects(r: &ResourceStatus) -> Vec<EventSubject> {
    let suspended_volume = r.volumes.iter().find(|v| is_suspended(&v.state));
    let reasons = suspended_volume.map_or_else(|| "no".to_owned(), |v| suspended(&v.state));
    let mut all = vec![EventSubject {
        kind: "resource",
        name: format!("name:{}", r.name),
        properties: vec![("role", r.role().to_string()), ("suspended", reasons)],
        statistics: resource_statistics(r),
    }];

    let peer = format!("name:{} peer-node-id:0 conn-name:peer", r.name);
    if let Some(link) = &r.connection {
        all.push(EventSubject {
            kind: "connection",
            name: peer.clone(),
            properties: vec![
                ("connection", connection(link.state).to_owned()),
                ("role", r.peer_role().to_string()),
            ],
            statistics: connection_statistics(link),
        });
    }

    all.extend(r.volumes.iter().map(|v| EventSubject {
        kind: "device",
        name: format!("name:{} volume:{} minor:{}", r.name, v.number, v.minor),
        properties: vec![("disk", v.state.disk.to_string())],
        statistics: device_statistics(v),
    }));

    if r.connection.is_some() {
        all.extend(r.volumes.iter().map(|v| EventSubject {
            kind: "peer-device",
            name: format!("{peer} volume:{}", v.number),
            properties: vec![
                ("replication", replication(v.state.connection).to_owned()),
                ("peer-disk", v.state.peer_disk.to_string()),
                ("resync-suspended", resync_suspended(&v.state)),
            ],
            statistics: peer_device_statistics(v),
        }));
    }

    all
}

fn event(resource: &str, at_us: u64, text: String, statistics: String) -> EventLine {
    EventLine { at_us, resource: resource.to_owned(), text, statistics }
}

/// The `exists` events for a resource's current state.
pub fn exists(resource: &ResourceStatus, at_us: u64) -> Vec<EventLine> {
    resource_events(resource, at_us, "exists")
}

fn resource_events(resource: &ResourceStatus, at_us: u64, verb: &str) -> Vec<EventLine> {
    let all = objects(resource).into_iter();
    let line = |o: EventSubject| {
        let properties: Vec<_> = o.properties.iter().collect();
        event(&resource.name, at_us, o.format_line(verb, &properties), o.statistics.clone())
    };

    all.map(line).collect()
}

/// The events for a resource that was created, destroyed or changed.
pub fn changes(old: Option<&ResourceStatus>, new: Option<&ResourceStatus>, at_us: u64) -> Vec<EventLine> {
    let Some(name) = old.or(new).map(|r| r.name.as_str()) else { return Vec::new() };
    let old = old.map(objects).unwrap_or_default();
    let new = new.map(objects).unwrap_or_default();
    let is_in = |all: &[EventSubject], o: &EventSubject| {
        all.iter().any(|other| (other.kind, &other.name) == (o.kind, &o.name))
    };

    let mut events = Vec::new();

    // Destroy dependent objects first.
    for kind in ["peer-device", "connection", "device", "resource"] {
        let gone = old.iter().filter(|o| o.kind == kind && !is_in(&new, o));
        events.extend(gone.map(|o| event(name, at_us, o.format_line("destroy", &[]), String::new())));
    }

    for o in &new {
        let was = old.iter().find(|other| (other.kind, &other.name) == (o.kind, &o.name));
        let properties: Vec<_> =
            o.properties.iter().filter(|f| was.is_none_or(|was| !was.properties.contains(f))).collect();
        if !properties.is_empty() {
            let verb = if was.is_some() { "change" } else { "create" };
            events.push(event(name, at_us, o.format_line(verb, &properties), o.statistics.clone()));
        }
    }

    events
}

fn helper_line(verb: &str, resource: &str, v: (u16, u32), name: &str) -> String {
    let (volume, minor) = v;
    format!(
        "{verb} helper name:{resource} peer-node-id:0 conn-name:peer volume:{volume} minor:{minor} helper:{name}"
    )
}

/// The event for calling a handler on a volume, which is given by its number and minor.
pub(crate) fn handler_call_event(resource: &str, volume: (u16, u32), name: &str, at_us: u64) -> EventLine {
    event(resource, at_us, helper_line("call", resource, volume, name), String::new())
}

/// The event for a handler's exit. A handler that could not run counts as failed.
pub(crate) fn response(
    resource: &str,
    volume: (u16, u32),
    name: &str,
    code: Option<i32>,
    at_us: u64,
) -> EventLine {
    let text = format!("{} status:{}", helper_line("response", resource, volume, name), code.unwrap_or(1));
    event(resource, at_us, text, String::new())
}

// Counters, each with a leading space.

pub(super) fn resource_statistics(r: &ResourceStatus) -> String {
    format!(" write-ordering:{}", r.volumes.first().map_or("none", |v| v.write_ordering.as_str()))
}

pub(super) fn connection_statistics(connection: &ConnectionStatus) -> String {
    format!(" congested:{}", if connection.congested { "yes" } else { "no" })
}

pub(super) fn device_statistics(v: &VolumeStatus) -> String {
    let done = &v.done;
    let pending = &v.pending;
    format!(
        " size:{} read:{} written:{} al-writes:{} bm-writes:{} upper-pending:{} lower-pending:{} al-suspended:no blocked:{}",
        v.size_bytes / 1024,
        done.read_bytes / 1024,
        done.written_bytes / 1024,
        done.log_writes,
        done.bitmap_writes,
        pending.upper,
        pending.lower,
        if is_suspended(&v.state) { "upper" } else { "no" },
    )
}

pub(super) fn peer_device_statistics(v: &VolumeStatus) -> String {
    format!(
        " received:{} sent:{} out-of-sync:{} pending:{} unacked:{}",
        v.done.received_bytes / 1024,
        v.done.sent_bytes / 1024,
        v.out_of_sync_bytes.unwrap_or_default() / 1024,
        v.pending.peer,
        v.pending.unacknowledged,
    )
}
