//! Decides from the nodes' reports whether a node may go away, and whether the site is healthy. It performs no I/O.

use std::collections::BTreeSet;

use pool_api::operations::PoolKind;

use super::report::{HostReport, PoolReport};

/// What is known about all nodes.
#[derive(Clone, Debug, Default)]
pub struct SiteState {
    /// The nodes that have answered.
    pub nodes: Vec<HostReport>,
    /// Why the others have not.
    pub unreachable: Vec<String>,
    pub in_maintenance: BTreeSet<String>,
}

impl SiteState {
    pub fn node(&self, name: &str) -> Option<&HostReport> {
        self.nodes.iter().find(|node| node.name == name)
    }

    pub fn members(&self) -> impl Iterator<Item = &HostReport> {
        self.nodes.iter().filter(|node| node.membership.is_some())
    }

    /// Each pool with the node that reports it.
    pub fn pools(&self) -> impl Iterator<Item = (&str, &PoolReport)> {
        self.nodes.iter().flat_map(|node| node.pools.iter().map(|pool| (node.name.as_str(), pool)))
    }

    /// The pools that can fail over, and that a node serves.
    pub fn running_pools(&self) -> BTreeSet<String> {
        let running = self.pools().filter(|(_, pool)| pool.kind.is_clustered() && pool.is_served_here);
        running.map(|(_, pool)| pool.name.clone()).collect()
    }

    /// What would stop if `node` were switched off after its maintenance has begun.
    pub fn maintenance_blockers(&self, node: &HostReport) -> Vec<String> {
        let pools = node.pools.iter().filter_map(|pool| self.pool_blocker(&node.name, pool));
        self.quorum_blocker(node).into_iter().chain(pools).collect()
    }

    fn available_besides(&self, name: &str) -> impl Iterator<Item = &HostReport> {
        self.members().filter(move |other| other.name != name && !self.in_maintenance.contains(&other.name))
    }

    fn quorum_blocker(&self, node: &HostReport) -> Option<String> {
        let membership = node.membership.as_ref()?;
        if !membership.is_quorate {
            return Some("the cluster has no quorum; see `plinth cluster explain`".to_owned());
        }
        self.available_besides(&node.name).next()?;

        // A node in maintenance may restart at any time.
        let leaving = self
            .members()
            .filter(|other| other.name == node.name || self.in_maintenance.contains(&other.name));
        let lost: u32 = leaving.filter_map(|other| Some(other.membership.as_ref()?.own_votes)).sum();
        let remaining = membership.total_votes.saturating_sub(lost);

        (remaining < membership.needed_votes).then(|| {
            format!(
                "only {remaining} of the {} votes needed for quorum would remain; bring back the witness or the other nodes first",
                membership.needed_votes
            )
        })
    }

    fn pool_blocker(&self, node: &str, pool: &PoolReport) -> Option<String> {
        let name = &pool.name;

        match pool.kind {
            PoolKind::Local if !pool.hosts.is_empty() => Some(format!(
                "pool {name} is not replicated, and these hosts are logged in: {}; log them out, or see `plinth pool add-peer`",
                Vec::from_iter(pool.hosts.iter().map(String::as_str)).join(", ")
            )),
            // A primary whose disk has failed depends on its standby too.
            PoolKind::Replicated
                if pool.replica.is_some_and(|copy| copy.is_in_use && !copy.is_peer_up_to_date) =>
            {
                Some(format!(
                    "the other copy of pool {name} is not up to date; start its node or end its maintenance, and wait for the resync"
                ))
            }
            PoolKind::Shared | PoolKind::Replicated
                if pool.is_served_here && self.available_besides(node).next().is_none() =>
            {
                Some(format!("no other node can serve pool {name}; start one, or end its maintenance"))
            }
            _ => None,
        }
    }

    /// Why the site could not lose a host now. `expected_pools` must be running.
    pub fn redundancy_problems(&self, expected_pools: &BTreeSet<String>) -> Vec<String> {
        let mut problems = self.unreachable.clone();
        problems.extend(self.in_maintenance.iter().map(|name| format!("{name} is in maintenance")));

        for HostReport { name, membership, .. } in &self.nodes {
            let problem = match membership {
                None => "is not a member of the cluster",
                Some(member) if !member.is_quorate => "has no quorum",
                Some(member) if member.is_tiebreaker_offline => "cannot reach the witness or quorum disk",
                Some(member) if !member.is_settled => "is starting or stopping services",
                Some(_) => continue,
            };
            problems.push(format!("{name} {problem}"));
        }

        let running = self.running_pools();
        problems
            .extend(expected_pools.difference(&running).map(|pool| format!("pool {pool} is not running")));
        problems.extend(self.outdated_copies());
        problems
    }

    /// The running replicated pools that lack an up-to-date copy on one of their nodes.
    pub fn outdated_copies(&self) -> Vec<String> {
        let is_whole = |pool: &PoolReport| {
            pool.replica.is_some_and(|copy| copy.is_up_to_date && copy.is_peer_up_to_date)
        };
        let served =
            self.pools().filter(|(_, pool)| pool.kind == PoolKind::Replicated && pool.is_served_here);

        served
            .filter(|(_, pool)| !is_whole(pool))
            .map(|(_, pool)| format!("pool {} has a copy that is not up to date", pool.name))
            .collect()
    }

    /// The problems in the nodes' status, other than those that differ from an `accepted` one only in their numbers.
    pub fn new_problems(&self, accepted: &[String]) -> Vec<String> {
        let without_numbers = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
        let key = |problem: &str| {
            problem.split_once(": ").map(|(node, text)| (node.to_owned(), without_numbers(text)))
        };
        let accepted = BTreeSet::from_iter(accepted.iter().map(|problem| key(problem)));

        let all = self
            .nodes
            .iter()
            .flat_map(|node| node.problems.iter().map(|text| format!("{}: {text}", node.name)));
        all.filter(|problem| !accepted.contains(&key(problem))).collect()
    }
}

/// What else would stop with the witness.
pub fn witness_blockers(witness: &HostReport) -> Vec<String> {
    match witness.membership {
        Some(_) => vec!["it is a node of another cluster".to_owned()],
        None => SiteState::default().maintenance_blockers(witness),
    }
}

/// The order in which the nodes restart. `local` is last, because its restart ends the command.
pub fn upgrade_order(nodes: &[String], witness: Option<&str>, local: &str) -> Vec<String> {
    let others = nodes.iter().map(String::as_str).filter(|node| *node != local);
    witness.into_iter().chain(others).chain([local]).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::super::report::{Membership, ReplicaReport};
    use super::*;

    /// Two nodes and a witness. `a` serves the replicated pool.
    fn healthy() -> SiteState {
        let node = |name: &str| HostReport {
            name: name.to_owned(),
            membership: Some(Membership {
                is_quorate: true,
                total_votes: 3,
                needed_votes: 2,
                own_votes: 1,
                is_tiebreaker_offline: false,
                is_settled: true,
            }),
            pools: vec![PoolReport {
                name: "tank".to_owned(),
                kind: PoolKind::Replicated,
                is_served_here: name == "a",
                hosts: BTreeSet::new(),
                replica: Some(ReplicaReport {
                    is_in_use: true,
                    is_up_to_date: true,
                    is_peer_up_to_date: true,
                }),
            }],
            ..HostReport::default()
        };

        SiteState { nodes: vec![node("a"), node("b")], ..SiteState::default() }
    }

    fn blockers(state: &SiteState) -> [String; 2] {
        [0, 1].map(|index| state.maintenance_blockers(&state.nodes[index]).join("\n"))
    }

    fn outdate(state: &mut SiteState, index: usize) {
        state.nodes[index].pools[0].replica.as_mut().unwrap().is_up_to_date = false;
        state.nodes[1 - index].pools[0].replica.as_mut().unwrap().is_peer_up_to_date = false;
    }

    #[test]
    fn either_node_of_a_healthy_site_may_go() {
        let state = healthy();
        assert_eq!(blockers(&state), ["", ""]);
        assert!(state.redundancy_problems(&state.running_pools()).is_empty());
    }

    #[test]
    fn node_with_the_only_current_copy_must_stay_whichever_serves() {
        for outdated in [0, 1] {
            let mut state = healthy();
            outdate(&mut state, outdated);

            assert_eq!(blockers(&state)[outdated], "");
            assert!(blockers(&state)[1 - outdated].contains("not up to date"));
            assert_eq!(state.redundancy_problems(&BTreeSet::new()).len(), 1);
        }
    }

    #[test]
    fn votes_of_an_offline_witness_and_of_nodes_in_maintenance_do_not_count() {
        let mut state = healthy();
        state.nodes[1].membership.as_mut().unwrap().total_votes = 2;
        assert!(blockers(&state)[1].contains("only 1 of the 2 votes"));

        let mut state = healthy();
        state.nodes.push(HostReport { name: "c".to_owned(), pools: Vec::new(), ..state.nodes[1].clone() });
        assert_eq!(blockers(&state)[1], "");

        state.in_maintenance.insert("c".to_owned());
        assert!(blockers(&state)[1].contains("only 1 of the 2 votes"));
    }

    #[test]
    fn shared_pool_needs_another_available_node() {
        let mut state = healthy();
        state.nodes[0].pools[0].kind = PoolKind::Shared;
        assert_eq!(blockers(&state)[0], "");

        state.in_maintenance.insert("b".to_owned());
        assert!(blockers(&state)[0].contains("no other node can serve pool tank"));
    }

    #[test]
    fn unreplicated_pool_blocks_only_while_hosts_are_logged_in() {
        let mut state = healthy();
        state.nodes[0].pools[0].kind = PoolKind::Local;
        assert_eq!(blockers(&state)[0], "");

        state.nodes[0].pools[0].hosts.insert("web1".to_owned());
        assert!(blockers(&state)[0].contains("logged in: web1"));
    }

    #[test]
    fn stopped_pool_and_absent_node_are_not_healthy() {
        let mut state = healthy();
        let expected = state.running_pools();
        state.nodes[0].pools.clear();
        state.nodes[0].membership = None;

        let problems = state.redundancy_problems(&expected);
        assert_eq!(problems, ["a is not a member of the cluster", "pool tank is not running"]);
    }

    #[test]
    fn accepted_problem_stays_accepted_when_its_numbers_change_but_only_on_its_node() {
        let mut state = healthy();
        state.nodes[0].name = "san1".to_owned();
        state.nodes[1].name = "san2".to_owned();
        state.nodes[0].problems.push("pool tank is 81% full".to_owned());
        let accepted = state.new_problems(&[]);

        for node in &mut state.nodes {
            node.problems = vec!["pool tank is 82% full".to_owned()];
        }
        assert_eq!(state.new_problems(&accepted), ["san2: pool tank is 82% full"]);
    }

    #[test]
    fn witness_with_other_work_is_not_restarted() {
        let mut witness = healthy().nodes.remove(0);
        assert_eq!(witness_blockers(&witness), ["it is a node of another cluster"]);

        witness.membership = None;
        witness.pools[0].kind = PoolKind::Local;
        assert!(witness_blockers(&witness).is_empty());

        witness.pools[0].hosts.insert("web1".to_owned());
        assert_eq!(witness_blockers(&witness).len(), 1);
    }

    #[test]
    fn local_node_is_upgraded_last() {
        let nodes = ["a", "b", "c"].map(str::to_owned);
        assert_eq!(upgrade_order(&nodes, Some("w"), "b"), ["w", "a", "c", "b"]);
    }
}
