//! The subsystem that checks the SMART and NVMe health of the disks below pools and replicas, in the background.

mod hardware;
mod smart;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::{lock, shell_command};
use linux::disks::Bindings;
use prometheus_client::encoding::DescriptorEncoder;
use replicator_engine::daemon::ReplicaHost as _;
use runtime::task::Worker;

use self::hardware::PhysicalDisk;
use self::smart::Reading;
use super::context::NodeContext;
use super::metrics::gauge;
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;

/// The interval at which new disks are noticed.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// A pool that is reopened briefly has no disks, which must not clear their problems.
const RETENTION_PERIOD: Duration = Duration::from_secs(20);

/// The subsystem that checks the disks' health.
pub struct DiskHealth;

#[derive(Default)]
struct Monitor {
    worker: Mutex<Option<Worker>>,
    disks: Mutex<BTreeMap<PhysicalDisk, DiskRecord>>,
}

#[derive(Default)]
struct DiskRecord {
    /// Such as `pool tank`.
    users: BTreeSet<String>,
    last_used: Option<Instant>,
    last_check: Option<Instant>,
    latest: Option<Reading>,
    /// What is reported.
    verdict: Option<Reading>,
}

impl DiskRecord {
    fn record(&mut self, reading: Reading) {
        let verdict = match (&reading, self.verdict.take()) {
            // A disk that sleeps has not changed, and one that no longer answers has not recovered.
            (Reading::Asleep, Some(old)) => old,
            (Reading::Unknown(_), Some(old @ (Reading::Failing(_) | Reading::Suspect(_)))) => old,
            // A burst of writes can heat a disk, and some report a pending sector for a moment.
            (Reading::Suspect(_), old) if self.latest.as_ref() != Some(&reading) => {
                old.unwrap_or_else(|| Reading::Unknown("a warning has yet to be confirmed".to_owned()))
            }
            _ => reading.clone(),
        };

        self.verdict = Some(verdict);
        self.latest = Some(reading);
    }

    fn summary(&self) -> String {
        match &self.verdict {
            Some(Reading::Healthy) => "healthy".to_owned(),
            Some(Reading::Failing(_)) => "failing".to_owned(),
            Some(Reading::Suspect(_)) => "needs attention".to_owned(),
            Some(Reading::Asleep) => "unknown (it is asleep)".to_owned(),
            Some(Reading::Unknown(reason)) => format!("unknown ({reason})"),
            None => "unknown (not checked yet)".to_owned(),
        }
    }

    fn name(&self, disk: &PhysicalDisk) -> String {
        format!("{} of {}", disk.path, Vec::from_iter(self.users.iter().cloned()).join(" and "))
    }

    fn problem(&self, disk: &PhysicalDisk) -> Option<String> {
        let finding = match self.verdict.as_ref()? {
            Reading::Failing(cause) => {
                format!("is failing: {cause}; replace it, for a pool with `plinth pool replace-disk`")
            }
            Reading::Suspect(text) => (*text).to_owned(),
            Reading::Healthy | Reading::Asleep | Reading::Unknown(_) => return None,
        };

        Some(format!(
            "disk {} {finding}, and see `{}`",
            self.name(disk),
            shell_command!("smartctl -x {}", disk.path)
        ))
    }
}

/// The physical disks of this node's pools and replicas, with their users.
fn disks_in_use(context: &NodeContext) -> BTreeMap<PhysicalDisk, BTreeSet<String>> {
    let mut devices = Vec::new();
    for (pool, _) in super::pools::manager(context).iter().flat_map(|manager| manager.running()) {
        devices.extend(pool.devices().map(|path| (format!("pool {}", pool.name), path.clone())));
    }

    for resource in context.replicas().view().unwrap_or_default() {
        let paths = resource.volumes.iter().filter_map(|volume| volume.disk.clone());
        devices.extend(paths.map(|path| (format!("replica {}", resource.name), path)));
    }

    // The kernel may have renamed a disk since it was configured. The disks' users report an unreadable file.
    let bindings = Bindings::load(&context.root).unwrap_or_default();
    let mut disks = BTreeMap::<_, BTreeSet<String>>::new();
    for (user, path) in devices {
        let binding = bindings.disks.iter().find(|binding| binding.is_exclusive && binding.path == path);

        for disk in hardware::disks_below(binding.map_or(&path, |binding| &binding.last_name)) {
            disks.entry(disk).or_default().insert(user.clone());
        }
    }

    disks
}

impl Monitor {
    /// Updates the list of disks, and returns those whose check is due.
    fn update(&self, in_use: BTreeMap<PhysicalDisk, BTreeSet<String>>) -> Vec<PhysicalDisk> {
        let mut disks = lock(&self.disks);
        let mut due = Vec::new();

        for (disk, users) in in_use {
            let record = disks.entry(disk.clone()).or_default();
            record.users = users;
            record.last_used = Some(Instant::now());

            if record.last_check.is_none_or(|last| last.elapsed() >= CHECK_INTERVAL) {
                record.last_check = Some(Instant::now());
                due.push(disk);
            }
        }

        disks.retain(|_, record| record.last_used.is_some_and(|last| last.elapsed() < RETENTION_PERIOD));
        due
    }

    fn check(&self, disk: &PhysicalDisk) {
        let reading = smart::read(&disk.path, disk.is_sata);
        let mut disks = lock(&self.disks);
        let Some(record) = disks.get_mut(disk) else { return };

        let known = record.problem(disk);
        record.record(reading);
        if let Some(problem) = record.problem(disk).filter(|problem| Some(problem) != known.as_ref()) {
            tracing::warn!("{problem}");
        }
    }
}

impl Subsystem for DiskHealth {
    fn name(&self) -> &'static str {
        "disk health"
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        let monitor = context.state::<Monitor>();
        let mut worker = lock(&monitor.worker);
        if worker.is_some() {
            return Ok(());
        }

        let context = Arc::downgrade(context);
        let poll = move || {
            // A slow check must not keep the node's state alive.
            let found = context.upgrade().map(|context| (context.state::<Monitor>(), disks_in_use(&context)));
            let Some((monitor, in_use)) = found else { return ControlFlow::Break(()) };

            for disk in monitor.update(in_use) {
                monitor.check(&disk);
            }
            ControlFlow::Continue(())
        };

        *worker = Some(Worker::every("disk-health", POLL_INTERVAL, poll)?);
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        lock(&context.state::<Monitor>().worker).is_some()
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        for (disk, record) in lock(&context.state::<Monitor>().disks).iter() {
            let line = format!("{}: {}", record.name(disk), record.summary());
            status.sections.entry("Disk health".to_owned()).or_default().push(line);
            problems.failures.extend(record.problem(disk));
        }
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let monitor = context.state::<Monitor>();
        let disks = lock(&monitor.disks);
        let known = disks.iter().filter_map(|(disk, record)| {
            let is_healthy = record.verdict == Some(Reading::Healthy);
            (is_healthy || record.problem(disk).is_some())
                .then(|| (vec![("device", disk.path.clone())], i64::from(is_healthy)))
        });

        gauge(&mut encoder, "disk_healthy", "Whether the disk's SMART or NVMe health is good", known)
    }

    fn stop(&self, context: &NodeContext, _limit: Duration) {
        drop(lock(&context.state::<Monitor>().worker).take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_follows_only_conclusive_readings() {
        let hot = Reading::Suspect("is hot");
        let mut record = DiskRecord::default();

        for (reading, summary) in [
            (Reading::Healthy, "healthy"),
            (Reading::Asleep, "healthy"),
            (hot.clone(), "healthy"),
            (Reading::Healthy, "healthy"),
            (hot.clone(), "healthy"),
            (hot, "needs attention"),
            (Reading::Failing(String::new()), "failing"),
            (Reading::Unknown("timed out".to_owned()), "failing"),
            (Reading::Healthy, "healthy"),
            (Reading::Unknown("timed out".to_owned()), "unknown (timed out)"),
        ] {
            record.record(reading);
            assert_eq!(record.summary(), summary);
        }
    }
}
