//! The metrics of the pools' growth, and of the traffic of their volumes and hosts.

use std::fmt;

use pool_catalog::api::{PoolDetails, Timing};
use prometheus_client::encoding::DescriptorEncoder;

use super::metrics::{Labels, counter, gauge};

/// The reads or the writes of a volume or a host.
struct Traffic {
    labels: Labels,
    timing: Timing,
    bytes: u64,
}

fn with(labels: &Labels, name: &'static str, value: &str) -> Labels {
    labels.iter().cloned().chain([(name, value.to_owned())]).collect()
}

fn by_direction(labels: &Labels, [reads, writes]: [Timing; 2], bytes: u64, read_bytes: u64) -> [Traffic; 2] {
    [("read", reads, read_bytes), ("write", writes, bytes.saturating_sub(read_bytes))].map(
        |(direction, timing, bytes)| Traffic { labels: with(labels, "direction", direction), timing, bytes },
    )
}

fn write_traffic(encoder: &mut DescriptorEncoder<'_>, subject: &str, rows: &[Traffic]) -> fmt::Result {
    let commands = rows.iter().map(|row| (row.labels.clone(), row.timing.count));
    counter(encoder, &format!("{subject}_commands"), "Completed commands", commands)?;

    let bytes = rows.iter().map(|row| (row.labels.clone(), row.bytes));
    counter(encoder, &format!("{subject}_bytes"), "Transferred bytes", bytes)?;

    let seconds = rows.iter().map(|row| (row.labels.clone(), row.timing.nanoseconds as f64 / 1e9));
    counter(
        encoder,
        &format!("{subject}_command_seconds"),
        "Sum of the times from command to status",
        seconds,
    )
}

pub fn write(pools: &[(Labels, &PoolDetails)], encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let growth =
        pools.iter().filter_map(|(labels, pool)| Some((labels.clone(), pool.usage.growth_bytes_per_day?)));
    let growth = growth.map(|(labels, per_day)| (labels, per_day as f64 / 86_400.0));
    gauge(encoder, "growth_bytes_per_second", "Sustained growth of used and reserved space", growth)?;

    let left =
        pools.iter().filter_map(|(labels, pool)| Some((labels.clone(), pool.usage.full_in_seconds? as f64)));
    gauge(encoder, "full_in_seconds", "Time until the pool is full at its present rate", left)?;

    let mut volumes = Vec::new();
    let mut hosts = Vec::new();
    let mut paths = Vec::new();
    for (labels, activity) in
        pools.iter().filter_map(|(labels, pool)| Some((labels, pool.activity.as_ref()?)))
    {
        for (name, volume) in &activity.volumes {
            let labels = with(labels, "volume", name);
            volumes.extend(by_direction(
                &labels,
                [volume.reads, volume.writes],
                volume.bytes,
                volume.read_bytes,
            ));
        }

        for (name, host) in &activity.hosts {
            let labels = with(labels, "host", name);
            hosts.extend(by_direction(&labels, [host.reads, host.writes], host.bytes, host.read_bytes));
            paths.push((labels, i64::from(host.paths)));
        }
    }

    write_traffic(encoder, "volume", &volumes)?;
    write_traffic(encoder, "host", &hosts)?;
    gauge(encoder, "host_paths", "Number of the host's paths to the pool", paths)
}
