//! Merges the reports of all hosts into one overview.

use std::sync::Arc;

use base::{SharedSort, shell_command};
use gfs2_api::MountState;

use crate::api::{ExplainTopic, HealthLevel, Machine, Mount, Overview, Problem, TopicKind};
use crate::facts::{HostRole, IdentifiedGroup};
use crate::now_ms;
use crate::report::HostReport;

/// The maximum number of problems in an overview. One extra entry counts the rest.
const PROBLEMS_MAX: usize = 100;
/// A file system is reported as nearly full if less than `1 / FULL_DIVISOR` of it is free.
const FULL_DIVISOR: u64 = 50;

/// What is known about one host.
pub struct HostSnapshot {
    pub name: String,
    pub role: HostRole,
    /// `None` while the first request is still in flight.
    pub report: Option<Result<HostReport, Arc<anyhow::Error>>>,
}

impl HostSnapshot {
    pub fn received_report(&self) -> Option<&HostReport> {
        self.report.as_ref()?.as_ref().ok()
    }
}

/// Builds the overview. The first of `snapshots` must be this host.
pub fn of(snapshots: &[HostSnapshot]) -> Overview {
    let reports = || snapshots.iter().filter_map(HostSnapshot::received_report);
    let host = snapshots.first().map(|own| own.name.clone()).unwrap_or_default();
    let mut overview = Overview { at_ms: now_ms(), machine: host, ..Overview::default() };

    // Use the first node that has a view, so that a node that has left its cluster can still show that cluster.
    let mut views = snapshots
        .iter()
        .filter(|snapshot| snapshot.role == HostRole::Node)
        .filter_map(|snapshot| snapshot.received_report()?.common.clone());
    if let Some(common) = views.next() {
        overview.cluster = Some(common.cluster);
        overview.machines = common.nodes;
        overview.problems = common.problems;
        overview.services = common.services;
        overview.lock_waits = common.lock_waits;
    }

    for snapshot in snapshots.iter() {
        add_host_overview(&mut overview, snapshot);
    }

    let pending = snapshots.iter().filter(|snapshot| {
        snapshot.report.is_none() || snapshot.received_report().is_some_and(|report| report.is_behind)
    });
    overview.pending = pending.map(|snapshot| snapshot.name.clone()).collect();

    let mut groups = Vec::new();
    for report in reports() {
        add_storage(&mut overview, &mut groups, report.clone());
    }

    overview.volume_groups = groups.into_iter().map(|group| group.group).collect();
    for replica in overview.replicas.iter_mut() {
        replica.sides.shared_sort_by(|a, b| a.machine.cmp(&b.machine));
    }

    for file_system in overview.file_systems.iter_mut() {
        file_system.mounts.shared_sort_by(|a, b| a.machine.cmp(&b.machine));
    }

    overview.problems.extend(collect_problems(&overview));
    for snapshot in snapshots {
        for line in snapshot.received_report().iter().flat_map(|report| &report.degraded) {
            add_host_problem(&mut overview, &snapshot.name, line);
        }
    }

    overview.problems.shared_sort_by_key(|problem| std::cmp::Reverse(problem.level));
    if let Some(omitted) = overview.problems.len().checked_sub(PROBLEMS_MAX).filter(|omitted| *omitted > 0) {
        overview.problems.truncate(PROBLEMS_MAX);
        overview.problems.push(Problem {
            level: HealthLevel::Warn,
            text: format!("and {omitted} more"),
            ..Problem::default()
        });
    }

    overview.level = overview.problems.first().map_or(HealthLevel::Ok, |worst| worst.level);
    overview
}

/// Empties the lists that have an entry for each volume of a pool. The levels and the problems still cover them.
pub fn abridge(overview: &mut Overview) {
    for target in &mut overview.targets {
        target.units.clear();
    }

    for group in &mut overview.volume_groups {
        group.volumes.clear();
    }
}

fn add_host_overview(overview: &mut Overview, snapshot: &HostSnapshot) {
    let name = &snapshot.name;
    let known = overview.machines.iter().position(|host| host.name == *name);
    let index = known.unwrap_or_else(|| {
        let is_node = snapshot.role == HostRole::Node;
        let (state, level) = match &snapshot.report {
            _ if is_node => ("away", HealthLevel::Bad),
            Some(Err(_)) => ("silent", HealthLevel::Warn),
            _ => ("up", HealthLevel::Ok),
        };

        let role = snapshot.role.name().into();
        let explain = ExplainTopic::new(TopicKind::Host, name, "");

        if is_node {
            let text = format!("{name} is not in the cluster");
            overview.problems.push(Problem {
                level,
                machines: Vec::new(),
                text,
                explain: Some(explain.clone()),
            });
        }

        overview.machines.push(Machine {
            name: name.clone(),
            role,
            level,
            state: state.into(),
            explain,
            ..Machine::default()
        });

        overview.machines.len() - 1
    });

    let host = &mut overview.machines[index];
    match &snapshot.report {
        None => host.silent = Some("waiting for its first reply".into()),
        Some(Err(error)) => {
            host.silent = Some(format!("{error:#}"));
            // If the node is already known to be down, do not also report that it does not reply.
            if host.level < HealthLevel::Bad {
                host.level = HealthLevel::Warn;
                let text = format!("{name} is not reporting its status: {error:#}");
                overview.problems.push(Problem { level: HealthLevel::Warn, text, ..Problem::default() });
            }
        }
        Some(Ok(report)) => {
            host.level =
                host.level.max(if report.degraded.is_empty() { HealthLevel::Ok } else { HealthLevel::Warn });
            host.version = Some(report.version.clone());
            host.uptime_s = report.uptime_s;
            host.page = report.page.clone().filter(|page| page.starts_with("https://"));
            host.engines.clone_from(&report.engines);
        }
    }
}

fn add_storage(overview: &mut Overview, groups: &mut Vec<IdentifiedGroup>, report: HostReport) {
    for replica in report.replicas {
        let is_same_replica = |known: &&mut crate::api::Replica| {
            (&known.resource, known.volume) == (&replica.resource, replica.volume) && known.sides.len() < 2
        };
        match overview.replicas.iter_mut().find(is_same_replica) {
            Some(known) => {
                (known.level, known.size_bytes) =
                    (known.level.max(replica.level), known.size_bytes.max(replica.size_bytes));
                known.sides.extend(replica.sides);
            }
            None => overview.replicas.push(replica),
        }
    }

    for file_system in report.file_systems {
        // Do not merge by device path, which is meaningful only on its own host.
        match overview
            .file_systems
            .iter_mut()
            .find(|known| known.name == file_system.name && !known.name.starts_with('/'))
        {
            Some(known) => {
                known.level = known.level.max(file_system.level);
                known.free_bytes = known.free_bytes.into_iter().chain(file_system.free_bytes).min();
                known.mounts.extend(file_system.mounts);
            }
            None => overview.file_systems.push(file_system),
        }
    }

    for reported in report.groups {
        let Some(IdentifiedGroup { group: known, .. }) =
            groups.iter_mut().find(|known| known.uuid == reported.uuid)
        else {
            groups.push(reported);
            continue;
        };

        known.level = known.level.max(reported.group.level);
        known.missing_volumes = known.missing_volumes.max(reported.group.missing_volumes);
        known.machines.extend(reported.group.machines);
        known.machines.shared_sort();

        for volume in reported.group.volumes {
            let Some(known_volume) =
                known.volumes.iter_mut().find(|known_volume| known_volume.name == volume.name)
            else {
                continue;
            };

            known_volume.active_on.extend(volume.active_on);
            known_volume.active_on.shared_sort();
            (known_volume.full, known_volume.copied) =
                (known_volume.full.or(volume.full), known_volume.copied.or(volume.copied));
        }
    }

    overview.targets.extend(report.targets);
    overview.disks.extend(report.disks);
    overview.balancers.extend(report.balancers);
}

/// The problems with storage, locks, services and load balancers. Less severe problems come from each host's own status.
fn collect_problems(overview: &Overview) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut add_problem = |level, host: Option<&String>, explain: &ExplainTopic, text| {
        problems.push(Problem {
            level,
            machines: host.into_iter().cloned().collect(),
            text,
            explain: Some(explain.clone()),
        });
    };

    for disk in overview.disks.iter().filter(|disk| disk.level == HealthLevel::Bad) {
        add_problem(
            HealthLevel::Bad,
            Some(&disk.machine),
            &disk.explain,
            format!("no usable path to {}", disk.device),
        );
    }

    for target in overview.targets.iter().filter(|target| target.level == HealthLevel::Bad) {
        add_problem(
            HealthLevel::Bad,
            Some(&target.machine),
            &target.explain,
            format!("a LUN of {} is offline (no medium)", target.name),
        );
    }

    let sides = overview.replicas.iter().flat_map(|replica| &replica.sides);
    for side in sides.filter(|side| side.level == HealthLevel::Bad) {
        let condition = if side.suspended { "has suspended I/O" } else { "has no access to up-to-date data" };
        add_problem(
            HealthLevel::Bad,
            Some(&side.machine),
            &side.explain,
            format!("{} {condition}", side.device),
        );
    }

    for group in overview.volume_groups.iter().filter(|group| group.level == HealthLevel::Bad) {
        add_problem(
            HealthLevel::Bad,
            None,
            &group.explain,
            format!("volume group {} is missing a physical volume", group.name),
        );
    }

    let mounts = overview.file_systems.iter().flat_map(|file_system| &file_system.mounts);
    for mount in mounts.filter(|mount| mount.level > HealthLevel::Ok) {
        add_problem(mount.level, Some(&mount.machine), &mount.explain, describe_unhealthy_mount(mount));
    }

    for file_system in &overview.file_systems {
        let free = file_system.free_bytes.filter(|free| *free < file_system.size_bytes / FULL_DIVISOR);
        if let (Some(free), Some(mount)) = (free, file_system.mounts.first()) {
            let path = &mount.path;
            let free = tool::size::text(free);
            let text = format!(
                "{path} is nearly full, with {free} free: delete files, or extend its device and run `{}`",
                shell_command!("gfs2_grow {}", path)
            );

            add_problem(HealthLevel::Warn, Some(&mount.machine), &mount.explain, text);
        }
    }

    for wait in overview.lock_waits.iter().filter(|wait| wait.level > HealthLevel::Ok) {
        add_problem(
            wait.level,
            None,
            &wait.explain,
            format!("lock {} in {} has waiters", wait.resource, wait.lockspace),
        );
    }

    for service in overview.services.iter().filter(|service| service.level > HealthLevel::Ok) {
        add_problem(
            service.level,
            None,
            &service.explain,
            crate::cluster_view::state_message(&service.name, &service.state),
        );
    }

    for balancer in overview.balancers.iter().filter(|balancer| balancer.level > HealthLevel::Ok) {
        let condition = if balancer.level == HealthLevel::Bad {
            "has no available real server"
        } else {
            "has a real server that is down"
        };
        add_problem(
            balancer.level,
            Some(&balancer.machine),
            &balancer.explain,
            format!("{} {condition}", balancer.name),
        );
    }

    problems
}

fn describe_unhealthy_mount(mount: &Mount) -> String {
    match &mount.why {
        Some(reason) if mount.state == MountState::Mounted.name() => {
            format!("{} is mounted but unhealthy: {reason}", mount.path)
        }
        _ => format!("{} is {}", mount.path, mount.state),
    }
}

/// Adds a host's problem, merging identical lines from several hosts.
fn add_host_problem(overview: &mut Overview, host: &str, line: &str) {
    match overview.problems.iter_mut().find(|known| known.text == line) {
        Some(known) if known.machines.iter().any(|name| name == host) => {}
        Some(known) => known.machines.push(host.to_owned()),
        None => overview.problems.push(Problem {
            level: HealthLevel::Warn,
            machines: vec![host.to_owned()],
            text: line.to_owned(),
            explain: Some(ExplainTopic::new(TopicKind::Host, host, "")),
        }),
    }
}

/// For the fuzzer: parses `input` as another host's report and as its request.
#[cfg(feature = "fuzzing")]
pub fn fuzz(input: &[u8]) {
    drop(serde_json::from_slice::<crate::peer_channel::PeerRequest>(input));
    let Ok(reply) = serde_json::from_slice::<crate::peer_channel::ReportReply>(input) else { return };
    let mut history = crate::history::LiveSamples::default();
    history.extend(reply.traces);
    assert!(
        history.series("a").iter().all(|s| s.points.iter().all(|point| point.len() == s.columns.len() + 1))
    );

    let events = reply.events.unwrap_or_default();
    assert!(crate::timeline::merge(vec![("a".into(), events.clone())]).len() <= events.len());

    let snapshot = |name: &str| HostSnapshot {
        name: name.into(),
        role: HostRole::Node,
        report: Some(Ok(reply.report.clone())),
    };

    let overview = of(&[snapshot("a"), snapshot("b")]);
    assert!(
        overview.problems.len() <= PROBLEMS_MAX + 1
            && overview.problems.iter().all(|problem| problem.level <= overview.level.max(HealthLevel::Warn))
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{FileSystem, Target, Unit, Volume, VolumeGroup};

    fn overview(report: HostReport) -> Overview {
        of(&[HostSnapshot { name: "a".into(), role: HostRole::Standalone, report: Some(Ok(report)) }])
    }

    #[test]
    fn every_problem_of_plinth_status_is_shown() {
        let degraded = vec!["the GFS2 at /a is dead".to_owned(), "/dev/loop3 has not answered".to_owned()];
        let shown = overview(HostReport { degraded: degraded.clone(), ..HostReport::default() });
        assert_eq!(shown.problems.iter().map(|problem| problem.text.clone()).collect::<Vec<_>>(), degraded);
        assert_eq!(shown.level, HealthLevel::Warn);
    }

    #[test]
    fn abridged_overview_has_no_volumes_but_keeps_their_problems() {
        let target = Target { level: HealthLevel::Bad, units: vec![Unit::default()], ..Target::default() };
        let group = VolumeGroup { volumes: vec![Volume::default()], ..VolumeGroup::default() };
        let groups = vec![IdentifiedGroup { uuid: "uuid".into(), group }];

        let mut shown = overview(HostReport { targets: vec![target], groups, ..HostReport::default() });
        abridge(&mut shown);

        assert!(shown.targets[0].units.is_empty() && shown.volume_groups[0].volumes.is_empty());
        assert!(shown.problems.iter().any(|problem| problem.text.contains("is offline")));
    }

    #[test]
    fn full_file_system_is_a_warning() {
        let level = |free_bytes| {
            let mounts = vec![Mount { state: "mounted".into(), level: HealthLevel::Ok, ..Mount::default() }];
            let file_system = FileSystem {
                size_bytes: 1000,
                free_bytes,
                mounts,
                level: HealthLevel::Ok,
                ..FileSystem::default()
            };

            overview(HostReport { file_systems: vec![file_system], ..HostReport::default() }).level
        };
        assert_eq!(
            [None, Some(500), Some(0)].map(level),
            [HealthLevel::Ok, HealthLevel::Ok, HealthLevel::Warn]
        );
    }

    #[test]
    fn unhealthy_mount_is_reported_with_its_reason() {
        let mount = Mount {
            path: "/a".into(),
            state: "mounted".into(),
            level: HealthLevel::Bad,
            why: Some("corruption detected: inode 7".into()),
            ..Mount::default()
        };

        let file_system = FileSystem { mounts: vec![mount], ..FileSystem::default() };
        let shown = overview(HostReport { file_systems: vec![file_system], ..HostReport::default() });
        assert_eq!(shown.problems[0].text, "/a is mounted but unhealthy: corruption detected: inode 7");
    }
}
