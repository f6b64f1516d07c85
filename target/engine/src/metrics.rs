//! Metrics of the target.
//!
//! The `unit_...` metrics are per LUN, across all initiators. Their counters only increase, and dashboards and alerts are built
//! on them. The other metrics are per session and LUN, and disappear with the session.

use std::fmt;

use base::Histogram;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use target_config::backend::{Backend as _, IoStats, LunInfo, NexusStats};

use crate::engine::Admission;
use crate::engine::EngineBackend;

/// The collector for the `plinth_target` registry. It never waits for a configuration change.
pub(crate) struct UnitCollector(pub EngineBackend);

impl fmt::Debug for UnitCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Units")
    }
}

type Labels = Vec<(&'static str, String)>;

/// A set of counters and their labels.
struct MetricsRow {
    labels: Labels,
    stats: NexusStats,
}

impl MetricsRow {
    fn labels(&self, direction: &str) -> Labels {
        let mut labels = self.labels.clone();
        if !direction.is_empty() {
            labels.push(("direction", direction.to_owned()));
        }
        labels
    }

    fn by_direction(&self) -> [(&'static str, &IoStats); 2] {
        [("read", &self.stats.read), ("write", &self.stats.write)]
    }
}

/// A point-in-time sample of the target's metrics.
#[derive(Default)]
struct MetricsSample {
    /// One row per LUN.
    units: Vec<MetricsRow>,
    /// One row per session and LUN.
    sessions: Vec<MetricsRow>,
    state: Vec<(Labels, LunInfo)>,
    /// The number of sessions of each target.
    counts: Vec<(Labels, usize)>,
}

impl UnitCollector {
    fn sample(&self) -> MetricsSample {
        let backend = &self.0;
        let mut sample = MetricsSample::default();
        let mut stats = backend.all_stats();
        let counts = backend.session_counts();

        for target in &backend.snapshot().targets {
            let name = ("target", target.name.clone());
            sample.counts.push((vec![name.clone()], counts.get(&target.name).copied().unwrap_or(0)));

            // LUN 0 is the controller, unless a cluster service has put a disk there.
            for &(lun, handle) in
                target.luns.iter().filter(|(lun, unit)| *lun != 0 || backend.lun_info(*unit).size > 0)
            {
                let labels = vec![name.clone(), ("lun", lun.to_string())];
                let mut totals = NexusStats::default();

                for stats in stats.remove(&handle).unwrap_or_default() {
                    totals.add(&stats);
                    if stats.sid != 0 {
                        let session_labels =
                            [("initiator", stats.initiator.clone()), ("session", stats.sid.to_string())];
                        let labels = labels.iter().cloned().chain(session_labels).collect();
                        sample.sessions.push(MetricsRow { labels, stats });
                    }
                }

                sample.state.push((labels.clone(), backend.lun_info(handle)));
                sample.units.push(MetricsRow { labels, stats: totals });
            }
        }

        sample
    }
}

impl Collector for UnitCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        encode_fence_metrics(&mut encoder, &self.0.admission())?;
        let sample = self.sample();
        gauge(&mut encoder, "sessions", "Number of initiator sessions", &sample.counts, |n| *n as i64)?;

        gauge(
            &mut encoder,
            "unit_online",
            "State of the LUN: 1 if it is online and has a medium",
            &sample.state,
            |i| i.online.into(),
        )?;

        gauge(&mut encoder, "unit_size_bytes", "Size of the LUN", &sample.state, |i| i.size as i64)?;
        encode_traffic(&mut encoder, "unit_", "per LUN", &sample.units)?;
        encode_traffic(&mut encoder, "", "per session", &sample.sessions)
    }
}

fn encode_fence_metrics(
    encoder: &mut DescriptorEncoder<'_>,
    admission: &Admission,
) -> Result<(), fmt::Error> {
    let incarnations: usize = admission.closed().iter().map(|c| c.last.len()).sum();
    let help = "Fenced incarnations of cluster nodes, counting only the latest ones";
    encoder
        .encode_descriptor("fenced_incarnations", help, None, MetricType::Gauge)?
        .encode_gauge(&(incarnations as i64))?;

    encoder
        .encode_descriptor("fenced_logins", "Logins refused because of a fence", None, MetricType::Counter)?
        .encode_counter::<NoLabelSet, u64, f64>(&admission.refused(), None)
}

fn gauge<T>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    rows: &[(Labels, T)],
    value: impl Fn(&T) -> i64,
) -> Result<(), fmt::Error> {
    let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    rows.iter().try_for_each(|(labels, row)| metric.encode_family(labels)?.encode_gauge(&value(row)))
}

/// Encodes commands, bytes, errors and latencies as metric families whose names begin with `prefix`.
fn encode_traffic(
    encoder: &mut DescriptorEncoder<'_>,
    prefix: &str,
    scope: &str,
    rows: &[MetricsRow],
) -> Result<(), fmt::Error> {
    let name = |rest: &str| format!("{prefix}{rest}");
    counter(encoder, &name("commands"), &format!("Completed commands {scope}"), rows, |s| s.done)?;
    counter(encoder, &name("bytes"), &format!("Bytes transferred {scope}"), rows, |s| s.done_bytes)?;

    let errors = name("errors");
    let help = format!("Commands that failed at the backing store, {scope}");
    let mut metric = encoder.encode_descriptor(&errors, &help, None, MetricType::Counter)?;

    for row in rows {
        metric
            .encode_family(&row.labels(""))?
            .encode_counter::<NoLabelSet, u64, f64>(&row.stats.errors, None)?;
    }

    let latency = name("latency_seconds");
    let help = format!("Latency from command to status, {scope}");
    let mut metric = encoder.encode_descriptor(&latency, &help, None, MetricType::Histogram)?;

    for row in rows {
        for (direction, stats) in row.by_direction() {
            let (sum, count, buckets) = histogram(&stats.latency);
            metric
                .encode_family(&row.labels(direction))?
                .encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
        }
    }

    Ok(())
}

/// Sum in seconds, count, and buckets by their upper bounds.
fn histogram(latency: &Histogram) -> (f64, u64, Vec<(f64, u64)>) {
    let bound = |us: u64| if us == u64::MAX { f64::MAX } else { us as f64 / 1e6 };
    let buckets = latency.buckets().map(|(us, n)| (bound(us), n)).collect();
    (latency.sum_ns() as f64 / 1e9, latency.count(), buckets)
}

fn counter(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    rows: &[MetricsRow],
    value: impl Fn(&IoStats) -> u64,
) -> Result<(), fmt::Error> {
    let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    for row in rows {
        for (direction, stats) in row.by_direction() {
            metric
                .encode_family(&row.labels(direction))?
                .encode_counter::<NoLabelSet, u64, f64>(&value(stats), None)?;
        }
    }

    Ok(())
}
