//! The metrics of replicated devices.

use std::fmt;

use prometheus_client::encoding::DescriptorEncoder;
use replicator_engine::api::{ResourceStatus, VolumeStatus};
use replicator_formats::wire::{ConnectionState, DiskState, Role};

use crate::node::metrics::{Labels, counter, gauge};

type Row<T> = (Labels, T);

/// One row per device, with the value that `value` returns.
fn rows<'a, T>(
    resources: &'a [ResourceStatus],
    value: impl Fn(&VolumeStatus) -> Option<T> + 'a,
) -> impl Iterator<Item = Row<T>> + 'a {
    let volumes = resources.iter().flat_map(|r| r.volumes.iter().map(move |v| (r, v)));
    volumes.filter_map(move |(r, v)| Some((device_labels(r, v), value(v)?)))
}

fn device_labels(resource: &ResourceStatus, volume: &VolumeStatus) -> Labels {
    vec![("device", volume.device.clone()), ("resource", resource.name.clone())]
}

/// One row per device, with its current state as a label and the value 1.
fn state_rows<'a>(
    resources: &'a [ResourceStatus],
    label: impl Fn(&VolumeStatus) -> &'static str + 'a,
) -> impl Iterator<Item = Row<i64>> + 'a {
    let volumes = resources.iter().flat_map(|r| r.volumes.iter().map(move |v| (r, v)));
    volumes.map(move |(r, v)| {
        let mut labels = device_labels(r, v);
        labels.push(("state", label(v).to_owned()));
        (labels, 1)
    })
}

fn write_integrity(resources: &[ResourceStatus], encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let disks = || rows(resources, |v| v.integrity.as_ref()?.local.clone());
    if disks().next().is_none() {
        return Ok(());
    }

    counter(
        encoder,
        "replica_bad_blocks",
        "Blocks that were found corrupt or unreadable",
        disks().map(|(labels, disk)| (labels, disk.bad_blocks)),
    )?;

    counter(
        encoder,
        "replica_repaired_blocks",
        "Blocks that were rewritten from the peer",
        disks().map(|(labels, disk)| (labels, disk.repaired_blocks)),
    )?;

    gauge(
        encoder,
        "replica_damaged_bytes",
        "Corrupt data that has not been repaired",
        disks().map(|(labels, disk)| (labels, disk.damaged_bytes as i64)),
    )?;

    let times = disks().map(|(labels, disk)| (labels, disk.last_scrub.unwrap_or(0) as i64));
    gauge(encoder, "replica_last_scrub_timestamp_seconds", "When a scrub last finished, or 0", times)
}

/// Writes all replica metrics.
pub fn write(resources: &[ResourceStatus], encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    write_integrity(resources, encoder)?;
    let connected = |v: &VolumeStatus| Some(i64::from(v.state.connection >= ConnectionState::Connected));
    gauge(
        encoder,
        "replica_connected",
        "Whether the device is connected to its peer",
        rows(resources, connected),
    )?;

    let primary = |v: &VolumeStatus| Some(i64::from(v.state.role == Role::Primary));
    gauge(
        encoder,
        "replica_primary",
        "Whether the device is primary on this node",
        rows(resources, primary),
    )?;

    let up_to_date = |v: &VolumeStatus| Some(i64::from(v.state.disk == DiskState::UpToDate));
    gauge(
        encoder,
        "replica_up_to_date",
        "Whether this node's disk is up to date",
        rows(resources, up_to_date),
    )?;

    let suspended = |v: &VolumeStatus| Some(i64::from(v.is_io_suspended()));
    gauge(
        encoder,
        "replica_suspended",
        "Whether I/O to the device is suspended",
        rows(resources, suspended),
    )?;

    let label = |v: &VolumeStatus| v.state.connection.word();
    gauge(
        encoder,
        "replica_connection_state",
        "Connection state, as a label with the value 1",
        state_rows(resources, label),
    )?;

    let label = |v: &VolumeStatus| v.state.disk.word();
    gauge(
        encoder,
        "replica_disk_state",
        "State of this node's disk, as a label with the value 1",
        state_rows(resources, label),
    )?;

    let label = |v: &VolumeStatus| v.state.peer_disk.word();
    gauge(
        encoder,
        "replica_peer_disk_state",
        "State of the peer's disk, as a label with the value 1",
        state_rows(resources, label),
    )?;

    let out_of_sync = |v: &VolumeStatus| v.out_of_sync_bytes.map(|bytes| bytes as i64);
    gauge(
        encoder,
        "replica_out_of_sync_bytes",
        "Bytes that may be out of sync with the peer",
        rows(resources, out_of_sync),
    )?;

    let ratio = |v: &VolumeStatus| v.progress.map(|p| p.ratio());
    gauge(
        encoder,
        "replica_sync_ratio",
        "Progress of a resync or verify, from 0 to 1",
        rows(resources, ratio),
    )?;

    let speed = |v: &VolumeStatus| v.progress.map(|p| p.bytes_per_second);
    gauge(encoder, "replica_sync_bytes_per_second", "Speed of a resync or verify", rows(resources, speed))?;
    write_counters(resources, encoder)?;

    let pending = resources.iter().flat_map(|r| r.volumes.iter().map(move |v| (r, v))).flat_map(|(r, v)| {
        let p = v.pending;
        let queues =
            [("users", p.upper), ("disk", p.lower), ("peer", p.peer), ("for_peer", p.unacknowledged)];
        queues.map(|(queue, count)| {
            let mut labels = device_labels(r, v);
            labels.push(("of", queue.to_owned()));
            (labels, count as i64)
        })
    });

    gauge(
        encoder,
        "replica_pending_requests",
        "Requests in flight, by queue: from applications, to the disk, to the peer and from the peer",
        pending,
    )
}

fn write_counters(resources: &[ResourceStatus], encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    type Value = fn(&VolumeStatus) -> u64;

    let values: [(&str, &str, Value); 6] = [
        ("replica_sent_bytes", "Data sent to the peer", |v| v.done.sent_bytes),
        ("replica_received_bytes", "Data received from the peer", |v| v.done.received_bytes),
        ("replica_written_bytes", "Data written to this node's disk", |v| v.done.written_bytes),
        ("replica_read_bytes", "Data read from this node's disk", |v| v.done.read_bytes),
        ("replica_activity_log_writes", "Blocks written to the activity log", |v| v.done.log_writes),
        ("replica_bitmap_writes", "Blocks written to the bitmap", |v| v.done.bitmap_writes),
    ];

    values.into_iter().try_for_each(|(name, help, value)| {
        counter(encoder, name, help, rows(resources, move |v| Some(value(v))))
    })
}
