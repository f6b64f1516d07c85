//! Merges the reports of all hosts into one overview.

use std::sync::Arc;

use gfs2_fs::api::MountState;

use crate::api::{ExplainTopic, HealthLevel, Machine, Mount, Overview, Problem, TopicKind};
use crate::facts::{HostRole, IdentifiedGroup};
use crate::now_ms;
use crate::report::{HostReport, topic};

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
    let mut all = Overview { at_ms: now_ms(), machine: host, ..Overview::default() };
    // Use the first node that has a view, so that a node that has left its cluster can still show it.
    let mut views = snapshots
        .iter()
        .filter(|snapshot| snapshot.role == HostRole::Node)
        .filter_map(|snapshot| snapshot.received_report()?.common.clone());
    if let Some(common) = views.next() {
        (all.cluster, all.machines, all.problems) = (Some(common.cluster), common.nodes, common.problems);
        (all.services, all.lock_waits) = (common.services, common.lock_waits);
    }
    snapshots.iter().for_each(|snapshot| add_host_overview(&mut all, snapshot));
    let pending = snapshots.iter().filter(|snapshot| {
        snapshot.report.is_none() || snapshot.received_report().is_some_and(|report| report.is_behind)
    });
    all.pending = pending.map(|snapshot| snapshot.name.clone()).collect();
    let mut groups = Vec::new();
    reports().for_each(|report| add_storage(&mut all, &mut groups, report.clone()));
    all.volume_groups = groups.into_iter().map(|group| group.group).collect();
    all.replicas.iter_mut().for_each(|replica| replica.sides.sort_by(|a, b| a.machine.cmp(&b.machine)));
    all.file_systems.iter_mut().for_each(|system| system.mounts.sort_by(|a, b| a.machine.cmp(&b.machine)));
    all.problems.extend(collect_problems(&all));
    for snapshot in snapshots {
        snapshot
            .received_report()
            .iter()
            .flat_map(|report| &report.degraded)
            .for_each(|line| add_host_problem(&mut all, &snapshot.name, line));
    }
    all.problems.sort_by_key(|problem| std::cmp::Reverse(problem.level));
    if let Some(more) = all.problems.len().checked_sub(PROBLEMS_MAX).filter(|more| *more > 0) {
        all.problems.truncate(PROBLEMS_MAX);
        all.problems.push(Problem {
            level: HealthLevel::Warn,
            text: format!("and {more} more"),
            ..Problem::default()
        });
    }
    all.level = all.problems.first().map_or(HealthLevel::Ok, |worst| worst.level);
    all
}

fn add_host_overview(all: &mut Overview, snapshot: &HostSnapshot) {
    let name = &snapshot.name;
    let known = all.machines.iter().position(|host| host.name == *name);
    let at = known.unwrap_or_else(|| {
        let is_node = snapshot.role == HostRole::Node;
        let (state, level) = match &snapshot.report {
            _ if is_node => ("away", HealthLevel::Bad),
            Some(Err(_)) => ("silent", HealthLevel::Warn),
            _ => ("up", HealthLevel::Ok),
        };
        let (role, explain) = (snapshot.role.name().into(), topic(TopicKind::Host, name, ""));
        if is_node {
            let text = format!("{name} is not in the cluster");
            all.problems.push(Problem { level, machines: Vec::new(), text, explain: Some(explain.clone()) });
        }
        all.machines.push(Machine {
            name: name.clone(),
            role,
            level,
            state: state.into(),
            explain,
            ..Machine::default()
        });
        all.machines.len() - 1
    });
    let host = &mut all.machines[at];
    match &snapshot.report {
        None => host.silent = Some("waiting for its first reply".into()),
        Some(Err(error)) => {
            host.silent = Some(format!("{error:#}"));
            // Do not report silence from a node that is already known to be down.
            if host.level < HealthLevel::Bad {
                host.level = HealthLevel::Warn;
                let text = format!("{name} is not reporting its status: {error:#}");
                all.problems.push(Problem { level: HealthLevel::Warn, text, ..Problem::default() });
            }
        }
        Some(Ok(report)) => {
            host.level =
                host.level.max(if report.degraded.is_empty() { HealthLevel::Ok } else { HealthLevel::Warn });
            (host.version, host.uptime_s) = (Some(report.version.clone()), report.uptime_s);
            host.page = report.page.clone().filter(|page| page.starts_with("https://"));
            host.engines.clone_from(&report.engines);
        }
    }
}

fn add_storage(all: &mut Overview, groups: &mut Vec<IdentifiedGroup>, report: HostReport) {
    for replica in report.replicas {
        let is_same_replica = |known: &&mut crate::api::Replica| {
            (&known.resource, known.volume) == (&replica.resource, replica.volume) && known.sides.len() < 2
        };
        match all.replicas.iter_mut().find(is_same_replica) {
            Some(known) => {
                (known.level, known.size_bytes) =
                    (known.level.max(replica.level), known.size_bytes.max(replica.size_bytes));
                known.sides.extend(replica.sides);
            }
            None => all.replicas.push(replica),
        }
    }
    for system in report.file_systems {
        // Do not merge by device path, which is meaningful only on its own host.
        match all
            .file_systems
            .iter_mut()
            .find(|known| known.name == system.name && !known.name.starts_with('/'))
        {
            Some(known) => {
                known.level = known.level.max(system.level);
                known.free_bytes = known.free_bytes.into_iter().chain(system.free_bytes).min();
                known.mounts.extend(system.mounts);
            }
            None => all.file_systems.push(system),
        }
    }
    for one in report.groups {
        let Some(IdentifiedGroup { group: known, .. }) =
            groups.iter_mut().find(|known| known.uuid == one.uuid)
        else {
            groups.push(one);
            continue;
        };
        known.level = known.level.max(one.group.level);
        known.missing_volumes = known.missing_volumes.max(one.group.missing_volumes);
        known.machines.extend(one.group.machines);
        known.machines.sort();
        for volume in one.group.volumes {
            let Some(same) = known.volumes.iter_mut().find(|same| same.name == volume.name) else { continue };
            same.active_on.extend(volume.active_on);
            same.active_on.sort();
            (same.full, same.copied) = (same.full.or(volume.full), same.copied.or(volume.copied));
        }
    }
    all.targets.extend(report.targets);
    all.disks.extend(report.disks);
    all.balancers.extend(report.balancers);
}

/// The problems with storage, locks, services and load balancers. Lesser degradations are in each host's own status lines.
fn collect_problems(all: &Overview) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut add_problem = |level, host: Option<&String>, explain: &ExplainTopic, text| {
        problems.push(Problem {
            level,
            machines: host.into_iter().cloned().collect(),
            text,
            explain: Some(explain.clone()),
        });
    };
    for disk in all.disks.iter().filter(|disk| disk.level == HealthLevel::Bad) {
        add_problem(
            HealthLevel::Bad,
            Some(&disk.machine),
            &disk.explain,
            format!("no usable path to {}", disk.device),
        );
    }
    for target in all.targets.iter().filter(|target| target.level == HealthLevel::Bad) {
        add_problem(
            HealthLevel::Bad,
            Some(&target.machine),
            &target.explain,
            format!("a LUN of {} is offline (no medium)", target.name),
        );
    }
    for side in
        all.replicas.iter().flat_map(|replica| &replica.sides).filter(|side| side.level == HealthLevel::Bad)
    {
        let condition = if side.suspended { "has suspended I/O" } else { "has no access to up-to-date data" };
        add_problem(
            HealthLevel::Bad,
            Some(&side.machine),
            &side.explain,
            format!("{} {condition}", side.device),
        );
    }
    for group in all.volume_groups.iter().filter(|group| group.level == HealthLevel::Bad) {
        add_problem(
            HealthLevel::Bad,
            None,
            &group.explain,
            format!("volume group {} is missing a physical volume", group.name),
        );
    }
    let mounts = all.file_systems.iter().flat_map(|system| &system.mounts);
    for mount in mounts.filter(|mount| mount.level > HealthLevel::Ok) {
        add_problem(mount.level, Some(&mount.machine), &mount.explain, describe_unhealthy_mount(mount));
    }
    for system in &all.file_systems {
        let free = system.free_bytes.filter(|free| *free < system.size_bytes / FULL_DIVISOR);
        if let (Some(free), Some(mount)) = (free, system.mounts.first()) {
            let (path, free) = (&mount.path, tool::size::text(free));
            let text = format!(
                "{path} is nearly full, with {free} free: delete files, or extend its device and run `gfs2_grow {path}`"
            );
            add_problem(HealthLevel::Warn, Some(&mount.machine), &mount.explain, text);
        }
    }
    for wait in all.lock_waits.iter().filter(|wait| wait.level > HealthLevel::Ok) {
        add_problem(
            wait.level,
            None,
            &wait.explain,
            format!("lock {} in {} has waiters", wait.resource, wait.lockspace),
        );
    }
    for service in all.services.iter().filter(|service| service.level > HealthLevel::Ok) {
        add_problem(
            service.level,
            None,
            &service.explain,
            crate::cluster_view::state_message(&service.name, &service.state),
        );
    }
    for balancer in all.balancers.iter().filter(|balancer| balancer.level > HealthLevel::Ok) {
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
fn add_host_problem(all: &mut Overview, host: &str, line: &str) {
    match all.problems.iter_mut().find(|known| known.text == line) {
        Some(known) => known.machines.push(host.to_owned()),
        None => all.problems.push(Problem {
            level: HealthLevel::Warn,
            machines: vec![host.to_owned()],
            text: line.to_owned(),
            explain: Some(topic(TopicKind::Host, host, "")),
        }),
    }
}

/// For the fuzzer: parses `input` as another host's report and as its request.
#[cfg(feature = "fuzzing")]
pub fn fuzz(input: &[u8]) {
    drop(serde_json::from_slice::<crate::peer_channel::PeerRequest>(input));
    let Ok(reply) = serde_json::from_slice::<crate::peer_channel::ReportReply>(input) else { return };
    let mut history = crate::history::History::default();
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
    let all = of(&[snapshot("a"), snapshot("b")]);
    assert!(
        all.problems.len() <= PROBLEMS_MAX + 1
            && all.problems.iter().all(|one| one.level <= all.level.max(HealthLevel::Warn))
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::FileSystem;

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
    fn full_file_system_is_a_warning() {
        let level = |free_bytes| {
            let mounts = vec![Mount { state: "mounted".into(), level: HealthLevel::Ok, ..Mount::default() }];
            let system = FileSystem {
                size_bytes: 1000,
                free_bytes,
                mounts,
                level: HealthLevel::Ok,
                ..FileSystem::default()
            };
            overview(HostReport { file_systems: vec![system], ..HostReport::default() }).level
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
        let system = FileSystem { mounts: vec![mount], ..FileSystem::default() };
        let shown = overview(HostReport { file_systems: vec![system], ..HostReport::default() });
        assert_eq!(shown.problems[0].text, "/a is mounted but unhealthy: corruption detected: inode 7");
    }
}
