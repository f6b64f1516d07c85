//! Converts one node's view of the cluster, its nodes, services and locks for the web UI.

use base::NodeId;
use ha_cluster::node::api::{FenceProof, MembershipState, NodeStanding, NodeStatus};
use ha_conf::rm::Score;
use ha_services::manager::api::{
    ExplainReply, FailureStatus, ManagerStatus, NodeState, ServiceState, ServiceStatus,
};

use crate::api::{
    Arbiter, Cluster, ExplainTopic, FailoverTimes, HealthLevel, LockClient, LockWait, Machine, Placement,
    Problem, Service, TopicKind,
};
use crate::facts::{ClusterFacts, HostRole, NodeFacts};

/// A lock wait that lasts longer than this is reported as a problem.
const LONG_WAIT_S: f64 = 5.0;
/// The state of a service that may be running on a node from which this node has no information.
pub const UNKNOWN: &str = "unknown";

fn member_votes(view: &ClusterFacts) -> Vec<u32> {
    view.cluster
        .nodes
        .iter()
        .filter(|node| node.standing == NodeStanding::Member)
        .map(|node| node.votes)
        .collect()
}

/// How many members can fail without losing quorum, assuming that those with the most votes fail first and the quorum device
/// votes for the survivors.
fn tolerated_failures(mut votes: Vec<u32>, spare_vote_count: u32) -> u32 {
    votes.sort_unstable_by(|one, other| other.cmp(one));
    votes.pop();

    let tolerated = votes.iter().scan(spare_vote_count, |spare_vote_count, failed_votes| {
        *spare_vote_count = spare_vote_count.checked_sub(*failed_votes)?;
        Some(())
    });

    tolerated.count() as u32
}

fn spare_votes(view: &ClusterFacts) -> Option<u32> {
    let quorum = &view.cluster.quorum;
    quorum.quorate.then(|| quorum.total.saturating_sub(quorum.quorum))
}

/// Describes the effect of losing a member with `votes`. `other_votes` is the sum of the other members' votes, excluding the
/// quorum device's.
fn failure_effect(
    votes: u32,
    spare_vote_count: u32,
    other_votes: u32,
    needed: u32,
    is_master: bool,
) -> &'static str {
    if votes > spare_vote_count || other_votes == 0 {
        "quorum is lost"
    } else if is_master && other_votes < needed {
        "the cluster blocks until the tie-breaker has a new master"
    } else {
        "the cluster keeps running"
    }
}

pub fn cluster(view: &ClusterFacts, me: &str) -> Cluster {
    let cluster = &view.cluster;
    let quorum = &view.cluster.quorum;
    let arbiter = cluster.disk.as_ref().map(|disk| Arbiter {
        device: disk.device.clone(),
        level: if disk.online { HealthLevel::Ok } else { HealthLevel::Warn },
        state: disk.state.clone(),
    });

    let all_are_members = cluster.nodes.iter().all(|node| node.standing == NodeStanding::Member);
    let level = match quorum.quorate && view.fencing.victims.is_empty() {
        false => HealthLevel::Bad,
        true if all_are_members => arbiter.as_ref().map_or(HealthLevel::Ok, |arbiter| arbiter.level),
        true => HealthLevel::Warn,
    };

    let fenced =
        view.fencing.history.iter().rfind(|record| record.success && record.proof == FenceProof::Devices);
    Cluster {
        name: cluster.name.clone(),
        level,
        quorate: quorum.quorate,
        votes: quorum.total,
        expected_votes: quorum.expected,
        quorum_votes: quorum.quorum,
        tolerated_failures: spare_votes(view)
            .map(|spare_vote_count| tolerated_failures(member_votes(view), spare_vote_count)),
        generation: cluster.generation,
        config_version: cluster.config_version,
        arbiter,
        budget: FailoverTimes {
            detect_ms: cluster.budget.detection_ms,
            agree_ms: cluster.budget.agreement_ms,
            delay_ms: cluster.budget.post_fail_delay_ms,
            fence_ms: fenced.map(|record| record.took_ms),
        },
        explain: ExplainTopic::new(TopicKind::Cluster, me, ""),
    }
}

/// A node's state name, its level, and the problem to report, if any.
fn node_health(
    facts: &NodeFacts,
    view: &ClusterFacts,
    node: &NodeStatus,
) -> (&'static str, HealthLevel, Option<(HealthLevel, String)>) {
    let name = &node.name;
    if let Some(victim) = view.fencing.victims.iter().find(|victim| victim.node == node.id) {
        let text = format!("{name} has failed and is not fenced yet: {}", victim.state);
        return ("unclean", HealthLevel::Bad, Some((HealthLevel::Bad, text)));
    }

    let last = view.fencing.history.iter().rfind(|record| record.node == node.id);
    let is_fenced = last.is_some_and(|record| {
        record.success
            && record.proof != FenceProof::Returned
            && facts.last_joined.get(&node.id).is_none_or(|last_joined| *last_joined <= record.unix)
    });

    let (state_name, level, text) = match node.standing {
        _ if node.id == view.cluster.me && view.cluster.state == MembershipState::Joining => {
            ("joining", HealthLevel::Warn, "is looking for the other nodes")
        }
        NodeStanding::Member => return ("member", HealthLevel::Ok, None),
        NodeStanding::Stale => {
            ("stale", HealthLevel::Warn, "has returned with stale state, and will rejoin after discarding it")
        }
        NodeStanding::Absent if is_fenced => ("fenced", HealthLevel::Bad, "was fenced and has not rejoined"),
        NodeStanding::Absent => ("away", HealthLevel::Bad, "is not in the cluster"),
    };

    (state_name, level, Some((HealthLevel::Warn, format!("{name} {text}"))))
}

/// The cluster's nodes and problems.
pub fn nodes(facts: &NodeFacts, view: &ClusterFacts, me: &str) -> (Vec<Machine>, Vec<Problem>) {
    let problem = |level, text, kind, name: &str| Problem {
        level,
        machines: Vec::new(),
        text,
        explain: Some(ExplainTopic::new(kind, me, name)),
    };

    let mut nodes = Vec::new();
    let mut problems = Vec::new();

    if !view.cluster.quorum.quorate {
        problems.push(problem(
            HealthLevel::Bad,
            format!("no quorum: {}", view.cluster.quorum.reason),
            TopicKind::Cluster,
            "",
        ));
    }

    for node in &view.cluster.nodes {
        let (state, level, report) = node_health(facts, view, node);
        problems.extend(report.map(|(level, text)| problem(level, text, TopicKind::Node, &node.name)));

        let other_votes = member_votes(view).iter().sum::<u32>().saturating_sub(node.votes);
        let is_master = view.cluster.disk.as_ref().is_some_and(|disk| disk.master == Some(node.id));
        let spare_vote_count = spare_votes(view).filter(|_| node.standing == NodeStanding::Member);
        nodes.push(Machine {
            name: node.name.clone(),
            role: HostRole::Node.name().into(),
            level,
            state: state.into(),
            drained: facts.drained.1.contains(&node.name),
            failure_effect: spare_vote_count.map(|spare_vote_count| {
                failure_effect(
                    node.votes,
                    spare_vote_count,
                    other_votes,
                    view.cluster.quorum.quorum,
                    is_master,
                )
                .into()
            }),
            id: Some(node.id.0),
            votes: Some(node.votes),
            addresses: node.paths.iter().map(|path| path.address.to_string()).collect(),
            round_trip_us: node
                .paths
                .iter()
                .filter(|path| path.is_up)
                .filter_map(|path| path.round_trip_us)
                .min(),
            fence_methods: node.methods.clone(),
            explain: ExplainTopic::new(TopicKind::Node, me, &node.name),
            ..Machine::default()
        });
    }

    if let Some(disk) = view.cluster.disk.as_ref().filter(|disk| !disk.online) {
        problems.push(problem(
            HealthLevel::Warn,
            format!("{} is not providing its votes: {}", disk.device, disk.state),
            TopicKind::Cluster,
            "",
        ));
    }

    (nodes, problems)
}

fn level(state: ServiceState) -> HealthLevel {
    match state {
        ServiceState::Started | ServiceState::Disabled => HealthLevel::Ok,
        ServiceState::Starting | ServiceState::Stopping | ServiceState::Recovering => HealthLevel::Warn,
        ServiceState::Stopped | ServiceState::Recoverable | ServiceState::Failed => HealthLevel::Bad,
    }
}

/// A service's state name and level. Without a coordinator, a node knows only about the services that it runs itself.
pub fn state(status: &ManagerStatus, service: &ServiceStatus) -> (&'static str, HealthLevel) {
    match service.state {
        ServiceState::Stopped if status.coordinator.is_none() => (UNKNOWN, HealthLevel::Warn),
        state => (state.as_str(), level(state)),
    }
}

pub fn state_message(name: &str, state_name: &str) -> String {
    match state_name {
        UNKNOWN => format!("this node cannot tell whether {name} is running on another node"),
        state_name => format!("{name} is {state_name}"),
    }
}

pub fn failure(failure: &FailureStatus) -> String {
    let FailureStatus { resource, node, operation, reason, .. } = failure;
    let reason = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    format!("{} of {resource} failed on {node}{reason}", format!("{operation:?}").to_lowercase())
}

fn placements(
    status: &ManagerStatus,
    ExplainReply { explanation, failover_plans, .. }: &ExplainReply,
) -> Vec<Placement> {
    let is_online =
        |name: &str| status.nodes.iter().any(|node| node.name == name && node.state == NodeState::Online);
    let mut placements = Vec::new();

    for candidate in &explanation.nodes {
        let name = &candidate.node;
        let takes_over = failover_plans
            .iter()
            .any(|(_, after)| after.planned.iter().any(|placement| placement.node == *name));

        // A service that is colocated with a promoted replica has a negative score on the secondary. It can still move there, together
        // with the primary role.
        let follows = takes_over && !candidate.chosen && candidate.score < Score::ZERO;
        let allowed = is_online(name) && (candidate.score >= Score::ZERO || follows);
        let terms =
            candidate.terms.iter().filter(|term| term.counted && (allowed || term.score < Score::ZERO));
        let reasons = terms.map(|term| term.reason.as_str()).collect::<Vec<_>>().join("; ");

        let reason = if allowed && follows {
            "can move there together with the resources that it depends on".to_owned()
        } else if reasons.is_empty() {
            candidate.verdict.clone()
        } else {
            format!("{}: {reasons}", candidate.verdict)
        };

        placements.push(Placement {
            node: name.clone(),
            allowed,
            next: allowed && takes_over && !candidate.chosen,
            why: reason,
        });
    }

    placements
}

pub fn services(facts: &NodeFacts, me: &str) -> Vec<Service> {
    let Some(status) = &facts.services else { return Vec::new() };
    let to_service = |service: &ServiceStatus| {
        let (state_name, level) = state(status, service);
        let explained = facts.placements.get(&service.name);
        let is_of_service =
            |failed: &&FailureStatus| facts.service_by_resource.get(&failed.resource) == Some(&service.name);
        let budget = explained.and_then(|explained| explained.budget);

        Service {
            name: service.name.clone(),
            level,
            state: state_name.into(),
            owners: service.owners.clone(),
            frozen: service.frozen,
            changed_ms: (service.changed_unix > 0).then(|| service.changed_unix.saturating_mul(1000)),
            placements: explained.map(|explained| placements(status, explained)).unwrap_or_default(),
            failover_ms: budget
                .map(|b| b.detect_ms + b.agree_ms + b.delay_ms + b.fence_ms.unwrap_or(0) + b.start_ms),
            failures: status.failures.iter().filter(is_of_service).map(failure).collect(),
            explain: ExplainTopic::new(TopicKind::Service, me, &service.name),
        }
    };

    status.services.iter().map(to_service).collect()
}

pub fn lock_waits(facts: &NodeFacts, view: &ClusterFacts, me: &str) -> Vec<LockWait> {
    let to_client = |party: &ha_api::locks::LockParty, mode: Option<String>| LockClient {
        machine: view.name_of(NodeId(party.node)),
        pid: party.pid,
        command: party.command.clone(),
        mode: mode.unwrap_or_default(),
        seconds: party.seconds,
        lost: party.is_awaiting_fence,
    };

    let contended = facts
        .locks
        .iter()
        .flat_map(|space| space.contended.iter().map(move |entry| (&space.lockspace, entry)));

    let to_lock_wait =
        |(lockspace, (resource, contention)): (&String, &(String, ha_api::locks::ResourceContention))| {
            LockWait {
                lockspace: lockspace.clone(),
                resource: resource.clone(),
                level: match contention.waiters.iter().any(|waiter| waiter.seconds > LONG_WAIT_S) {
                    _ if contention.holders.iter().any(|holder| holder.is_awaiting_fence) => HealthLevel::Bad,
                    true => HealthLevel::Warn,
                    false => HealthLevel::Ok,
                },
                holders: contention
                    .holders
                    .iter()
                    .map(|party| to_client(party, party.mode.map(|mode| format!("{mode:?}").to_uppercase())))
                    .collect(),
                waiters: contention
                    .waiters
                    .iter()
                    .map(|party| {
                        to_client(party, party.requested.map(|mode| format!("{mode:?}").to_uppercase()))
                    })
                    .collect(),
                explain: ExplainTopic::new(TopicKind::Locks, me, lockspace),
            }
        };

    contended.map(to_lock_wait).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tolerated_failures_assume_worst_case_and_leave_one_node() {
        assert_eq!(tolerated_failures(vec![1; 4], 1), 1, "quorum is three of four votes");
        assert_eq!(tolerated_failures(vec![1; 4], 3), 3, "with a quorum disk of three votes");
        assert_eq!(tolerated_failures(vec![1, 3, 1], 2), 0, "one node has a majority of the votes");
        assert_eq!(tolerated_failures(vec![1], 5), 0);
    }

    #[test]
    fn cluster_that_needs_the_quorum_disk_waits_if_its_master_dies() {
        assert_eq!(
            failure_effect(1, 1, 2, 3, true),
            "the cluster blocks until the tie-breaker has a new master"
        );
        assert_eq!(failure_effect(1, 1, 2, 3, false), "the cluster keeps running");
        assert_eq!(
            failure_effect(1, 2, 3, 3, true),
            "the cluster keeps running",
            "four nodes do not need the quorum disk"
        );
        assert_eq!(failure_effect(1, 0, 1, 2, false), "quorum is lost");
    }

    #[test]
    fn isolated_node_shows_services_as_unknown_not_stopped() {
        let service = ServiceStatus {
            name: "db".into(),
            state: ServiceState::Stopped,
            owners: Vec::new(),
            last_owner: None,
            frozen: false,
            restarts: 0,
            changed_unix: 0,
        };

        let status = |coordinator: Option<&str>| ManagerStatus {
            config_version: 1,
            configured_unix: 0,
            quorate: coordinator.is_some(),
            coordinator: coordinator.map(str::to_owned),
            settled: false,
            locked: false,
            nodes: Vec::new(),
            services: vec![service.clone()],
            instances: Vec::new(),
            failures: Vec::new(),
            notices: Vec::new(),
            ..ManagerStatus::default()
        };

        let isolated = status(None);
        let quorate = status(Some("web1"));
        assert_eq!(state(&isolated, &service), (UNKNOWN, HealthLevel::Warn));
        assert_eq!(state(&quorate, &service), ("stopped", HealthLevel::Bad));
        assert_eq!(crate::events::services(&isolated, &quorate)[0].text, "db is stopped");
        assert!(
            crate::events::services(&quorate, &isolated)[0]
                .text
                .starts_with("this node cannot tell whether db is running")
        );
    }
}
