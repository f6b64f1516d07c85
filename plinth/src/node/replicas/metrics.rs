//! The metrics of replicated devices.

use std::fmt;

use prometheus_client::encoding::DescriptorEncoder;
use replicator_engine::api::{ResourceStatus, VolumeStatus};
use replicator_wire::{ConnectionState, DiskState, Role};

use crate::node::metrics::{Labels, counter, gauge};

type Row<T> = (Labels, T);

/// One row per device, with the value that `value` returns.
fn rows<'a, T>(
    all: &'a [ResourceStatus],
    value: impl Fn(&VolumeStatus) -> Option<T> + 'a,
) -> impl Iterator<Item = Row<T>> + 'a {
    let volumes = all.iter().flat_map(|r| r.volumes.iter().map(move |v| (r, v)));
    volumes.filter_map(move |(r, v)| Some((device(r, v), value(v)?)))
}

fn device(resource: &ResourceStatus, volume: &VolumeStatus) -> Labels {
    vec![("device", volume.device.clone()), ("resource", resource.name.clone())]
}

/// One row per device, with its current state as a label and the value 1.
fn state<'a>(
    all: &'a [ResourceStatus],
    label: impl Fn(&VolumeStatus) -> &'static str + 'a,
) -> impl Iterator<Item = Row<i64>> + 'a {
    let volumes = all.iter().flat_map(|r| r.volumes.iter().map(move |v| (r, v)));
    volumes.map(move |(r, v)| {
        let mut labels = device(r, v);
        labels.push(("state", label(v).to_owned()));
        (labels, 1)
    })
}

/// Writes all replica metrics.
pub fn write(all: &[ResourceStatus], to: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let connected = |v: &VolumeStatus| Some(i64::from(v.state.connection >= ConnectionState::Connected));
    gauge(to, "replica_connected", "Whether the device's peer is there", rows(all, connected))?;
    let primary = |v: &VolumeStatus| Some(i64::from(v.state.role == Role::Primary));
    gauge(to, "replica_primary", "Whether the device is written to on this node", rows(all, primary))?;
    let whole = |v: &VolumeStatus| Some(i64::from(v.state.disk == DiskState::UpToDate));
    gauge(to, "replica_up_to_date", "Whether this node's disk has all of the data", rows(all, whole))?;
    let suspended = |v: &VolumeStatus| Some(i64::from(v.waits()));
    gauge(to, "replica_suspended", "Whether requests to the device wait", rows(all, suspended))?;
    let label = |v: &VolumeStatus| v.state.connection.word();
    gauge(to, "replica_connection_state", "1 for the state that the connection is in", state(all, label))?;
    let label = |v: &VolumeStatus| v.state.disk.word();
    gauge(to, "replica_disk_state", "1 for the state that this node's disk is in", state(all, label))?;
    let label = |v: &VolumeStatus| v.state.peer_disk.word();
    gauge(to, "replica_peer_disk_state", "1 for the state that the peer's disk is in", state(all, label))?;
    let behind = |v: &VolumeStatus| v.out_of_sync_bytes.map(|bytes| bytes as i64);
    gauge(to, "replica_out_of_sync_bytes", "Bytes that may differ from the peer's", rows(all, behind))?;
    let ratio = |v: &VolumeStatus| v.progress.map(|p| p.ratio());
    gauge(to, "replica_sync_ratio", "How far a resync or verify is, from 0 to 1", rows(all, ratio))?;
    let speed = |v: &VolumeStatus| v.progress.map(|p| p.bytes_per_second);
    gauge(to, "replica_sync_bytes_per_second", "How fast it is", rows(all, speed))?;
    counters(all, to)?;
    let pending = all.iter().flat_map(|r| r.volumes.iter().map(move |v| (r, v))).flat_map(|(r, v)| {
        let p = v.pending;
        let all = [("users", p.upper), ("disk", p.lower), ("peer", p.peer), ("for_peer", p.unacknowledged)];
        all.map(|(of, count)| {
            let mut labels = device(r, v);
            labels.push(("of", of.to_owned()));
            (labels, count as i64)
        })
    });
    gauge(to, "replica_pending_requests", "Requests under way, by whom they wait for", pending)
}

fn counters(all: &[ResourceStatus], to: &mut DescriptorEncoder<'_>) -> fmt::Result {
    type Value = fn(&VolumeStatus) -> u64;
    let values: [(&str, &str, Value); 6] = [
        ("replica_sent_bytes", "Data sent to the peer", |v| v.done.sent_bytes),
        ("replica_received_bytes", "Data that came from the peer", |v| v.done.received_bytes),
        ("replica_written_bytes", "Data written to this node's disk", |v| v.done.written_bytes),
        ("replica_read_bytes", "Data read from this node's disk", |v| v.done.read_bytes),
        ("replica_activity_log_writes", "Blocks written to the activity log", |v| v.done.log_writes),
        ("replica_bitmap_writes", "Blocks written to the bitmap", |v| v.done.bitmap_writes),
    ];
    values
        .into_iter()
        .try_for_each(|(name, help, value)| counter(to, name, help, rows(all, move |v| Some(value(v)))))
}
