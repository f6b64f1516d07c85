//! The cluster, its nodes, services and locks, as the page shows what one node sees of them.

use base::NodeId;
use ha_conf::rm::Score;
use ha_manager::api::{Explained, FailureStatus, NodeState, ServiceState, Status};
use ha_node::api::{NodeStatus, Proof, Standing, Way};

use crate::api::{
    Arbiter, Budget, Cluster, Level, LockWait, Machine, Party, Place, Problem, Service, TopicKind,
};
use crate::facts::{Facts, View};
use crate::report::topic;

/// A wait for a lock that is no ordinary one any more.
const LONG_WAIT_S: f64 = 5.0;

fn member_votes(view: &View) -> Vec<u32> {
    view.cluster
        .nodes
        .iter()
        .filter(|node| node.standing == Standing::Member)
        .map(|node| node.votes)
        .collect()
}

/// How many of the members may go, those with the most votes first; the device votes for those who are left.
fn may_lose(mut votes: Vec<u32>, spare: u32) -> u32 {
    votes.sort_unstable_by(|one, other| other.cmp(one));
    votes.pop();
    let left = votes.iter().scan(spare, |spare, lost| {
        *spare = spare.checked_sub(*lost)?;
        Some(())
    });
    left.count() as u32
}

fn spare_votes(view: &View) -> Option<u32> {
    let quorum = &view.cluster.quorum;
    quorum.quorate.then(|| quorum.total.saturating_sub(quorum.quorum))
}

pub fn cluster(view: &View, me: &str) -> Cluster {
    let (cluster, quorum) = (&view.cluster, &view.cluster.quorum);
    let arbiter = cluster.disk.as_ref().map(|disk| Arbiter {
        device: disk.device.clone(),
        level: if disk.online { Level::Ok } else { Level::Warn },
        state: disk.state.clone(),
    });
    let is_whole = cluster.nodes.iter().all(|node| node.standing == Standing::Member);
    let level = match quorum.quorate && view.fencing.victims.is_empty() {
        false => Level::Bad,
        true if is_whole => arbiter.as_ref().map_or(Level::Ok, |arbiter| arbiter.level),
        true => Level::Warn,
    };
    let fenced = view.fencing.history.iter().rfind(|record| record.success && record.proof == Proof::Devices);
    Cluster {
        name: cluster.name.clone(),
        level,
        quorate: quorum.quorate,
        votes: quorum.total,
        expected_votes: quorum.expected,
        quorum_votes: quorum.quorum,
        may_lose: spare_votes(view).map(|spare| may_lose(member_votes(view), spare)),
        generation: cluster.generation,
        config_version: cluster.config_version,
        arbiter,
        budget: Budget {
            detect_ms: cluster.budget.detection_ms,
            agree_ms: cluster.budget.agreement_ms,
            delay_ms: cluster.budget.post_fail_delay_ms,
            fence_ms: fenced.map(|record| record.took_ms),
        },
        explain: topic(TopicKind::Cluster, me, ""),
    }
}

/// Its word, its level, and what is to be said of it.
fn standing(facts: &Facts, view: &View, node: &NodeStatus) -> (&'static str, Level, Option<(Level, String)>) {
    let name = &node.name;
    if let Some(victim) = view.fencing.victims.iter().find(|victim| victim.node == node.id) {
        let text = format!("{name} is lost and not fenced yet: {}", victim.state);
        return ("unclean", Level::Bad, Some((Level::Bad, text)));
    }
    let last = view.fencing.history.iter().rfind(|record| record.node == node.id);
    let is_fenced = last.is_some_and(|record| {
        record.success
            && record.proof != Proof::Returned
            && facts.came.get(&node.id).is_none_or(|came| *came <= record.unix)
    });
    let (word, level, text) = match node.standing {
        _ if node.id == view.cluster.me && view.cluster.way == Way::Joining => {
            ("joining", Level::Warn, "looks for the other nodes")
        }
        Standing::Member => return ("member", Level::Ok, None),
        Standing::Stale => {
            ("stale", Level::Warn, "is back with old state, and takes part once it has given that up")
        }
        Standing::Away if is_fenced => ("fenced", Level::Bad, "was fenced, and is not back"),
        Standing::Away => ("away", Level::Bad, "is not in the cluster"),
    };
    (word, level, Some((Level::Warn, format!("{name} {text}"))))
}

/// The nodes, and what is wrong with the cluster.
pub fn nodes(facts: &Facts, view: &View, me: &str) -> (Vec<Machine>, Vec<Problem>) {
    let problem = |level, text, kind, name: &str| Problem {
        level,
        machines: Vec::new(),
        text,
        explain: Some(topic(kind, me, name)),
    };
    let (mut nodes, mut problems) = (Vec::new(), Vec::new());
    if !view.cluster.quorum.quorate {
        problems.push(problem(
            Level::Bad,
            format!("there is no quorum: {}", view.cluster.quorum.why),
            TopicKind::Cluster,
            "",
        ));
    }
    for node in &view.cluster.nodes {
        let (state, level, said) = standing(facts, view, node);
        problems.extend(said.map(|(level, text)| problem(level, text, TopicKind::Node, &node.name)));
        let goes_on = |spare| node.votes <= spare && member_votes(view).len() > 1;
        let if_lost = spare_votes(view).filter(|_| node.standing == Standing::Member).map(goes_on);
        nodes.push(Machine {
            name: node.name.clone(),
            role: "node".into(),
            level,
            state: state.into(),
            drained: facts.drained.1.contains(&node.name),
            if_lost: if_lost
                .map(|goes_on| if goes_on { "the cluster goes on" } else { "quorum is lost" }.into()),
            id: Some(node.id.0),
            votes: Some(node.votes),
            addresses: node.paths.iter().map(|path| path.address.to_string()).collect(),
            round_trip_us: node
                .paths
                .iter()
                .filter(|path| path.works)
                .filter_map(|path| path.round_trip_us)
                .min(),
            fence_methods: node.methods.clone(),
            explain: topic(TopicKind::Node, me, &node.name),
            ..Machine::default()
        });
    }
    if let Some(disk) = view.cluster.disk.as_ref().filter(|disk| !disk.online) {
        problems.push(problem(
            Level::Warn,
            format!("{} does not vote: {}", disk.device, disk.state),
            TopicKind::Cluster,
            "",
        ));
    }
    (nodes, problems)
}

pub fn level(state: ServiceState) -> Level {
    match state {
        ServiceState::Started | ServiceState::Disabled => Level::Ok,
        ServiceState::Starting | ServiceState::Stopping | ServiceState::Recovering => Level::Warn,
        ServiceState::Stopped | ServiceState::Recoverable | ServiceState::Failed => Level::Bad,
    }
}

pub fn failure(failure: &FailureStatus) -> String {
    let FailureStatus { resource, node, operation, reason, .. } = failure;
    let reason = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    format!("{} of {resource} has failed on {node}{reason}", format!("{operation:?}").to_lowercase())
}

fn places(status: &Status, Explained { explanation, deaths, .. }: &Explained) -> Vec<Place> {
    let is_online =
        |name: &str| status.nodes.iter().any(|node| node.name == name && node.state == NodeState::Online);
    let mut places = Vec::new();
    for candidate in &explanation.nodes {
        let name = &candidate.node;
        let allowed = is_online(name) && candidate.score >= Score::ZERO;
        let takes_over = deaths.iter().any(|(_, after)| after.planned.iter().any(|spot| spot.node == *name));
        let terms =
            candidate.terms.iter().filter(|term| term.counted && (allowed || term.score < Score::ZERO));
        let reasons = terms.map(|term| term.why.as_str()).collect::<Vec<_>>().join("; ");
        let why = if reasons.is_empty() {
            candidate.verdict.clone()
        } else {
            format!("{}: {reasons}", candidate.verdict)
        };
        places.push(Place {
            node: name.clone(),
            allowed,
            next: allowed && takes_over && !candidate.chosen,
            why,
        });
    }
    places
}

pub fn services(facts: &Facts, me: &str) -> Vec<Service> {
    let Some(status) = &facts.services else { return Vec::new() };
    let one = |service: &ha_manager::api::ServiceStatus| {
        let explained = facts.places.get(&service.name);
        let is_own = |failed: &&FailureStatus| facts.owners.get(&failed.resource) == Some(&service.name);
        let budget = explained.and_then(|explained| explained.budget);
        Service {
            name: service.name.clone(),
            level: level(service.state),
            state: service.state.word().into(),
            owners: service.owners.clone(),
            frozen: service.frozen,
            changed_ms: (service.changed_unix > 0).then(|| service.changed_unix.saturating_mul(1000)),
            places: explained.map(|explained| places(status, explained)).unwrap_or_default(),
            failover_ms: budget
                .map(|b| b.detect_ms + b.agree_ms + b.delay_ms + b.fence_ms.unwrap_or(0) + b.start_ms),
            failures: status.failures.iter().filter(is_own).map(failure).collect(),
            explain: topic(TopicKind::Service, me, &service.name),
        }
    };
    status.services.iter().map(one).collect()
}

pub fn lock_waits(facts: &Facts, view: &View, me: &str) -> Vec<LockWait> {
    let party = |party: &ha_locks::api::Party, mode: Option<String>| Party {
        machine: view.name_of(NodeId(party.node)),
        pid: party.pid,
        command: party.command.clone(),
        mode: mode.unwrap_or_default(),
        seconds: party.seconds,
        lost: party.is_lost,
    };
    let all =
        facts.locks.iter().flat_map(|space| space.contended.iter().map(move |one| (&space.lockspace, one)));
    let one = |(lockspace, (resource, why)): (&String, &(String, ha_locks::api::Why))| LockWait {
        lockspace: lockspace.clone(),
        resource: resource.clone(),
        level: match why.waiters.iter().any(|waiter| waiter.seconds > LONG_WAIT_S) {
            _ if why.holders.iter().any(|holder| holder.is_lost) => Level::Bad,
            true => Level::Warn,
            false => Level::Ok,
        },
        holders: why
            .holders
            .iter()
            .map(|one| party(one, one.mode.map(|mode| format!("{mode:?}").to_uppercase())))
            .collect(),
        waiters: why
            .waiters
            .iter()
            .map(|one| party(one, one.wanted.map(|mode| format!("{mode:?}").to_uppercase())))
            .collect(),
        explain: topic(TopicKind::Locks, me, lockspace),
    };
    all.map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_losses_count_and_one_node_has_to_be_left() {
        assert_eq!(may_lose(vec![1; 4], 1), 1, "three of four");
        assert_eq!(may_lose(vec![1; 4], 3), 3, "with a disk of three votes");
        assert_eq!(may_lose(vec![1, 3, 1], 2), 0, "one node is the majority");
        assert_eq!(may_lose(vec![1], 5), 0);
    }
}
