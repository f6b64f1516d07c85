//! Recognizes the lines of the nodes' status that only repeat a pool's own problems.

use pool_api::operations::split_remote;
use pool_catalog::api::PoolView;
use replicator_formats::wire::ConnectionState;

use crate::api::{HealthLevel, Overview, Problem};

/// What the alerts of a pool already say.
pub struct Reported<'a> {
    pub pool: &'a PoolView,
    pub lacks_copy: bool,
    /// Whether they describe the checksums of all disks.
    pub covers_checksums: bool,
}

impl Reported<'_> {
    /// Whether `line` in the status of `node` adds nothing.
    fn covers(&self, overview: &Overview, node: &str, line: &str) -> bool {
        let pool = self.pool;
        let is_clustered = pool.replicated || pool.shared;
        let (name, owner) =
            split_remote(&pool.name).unwrap_or((&pool.name, pool.node.as_ref().unwrap_or(&overview.machine)));

        // Two nodes can each have an unreplicated pool of one name.
        if pool.problems.is_empty() || !is_clustered && node != owner {
            return false;
        }

        // A node's status is a few seconds older than the pool's reply, so their numbers can differ.
        if line.starts_with(&format!("pool {name}: ")) || pool.problems.iter().any(|known| known == line) {
            return true;
        }

        // Only its own node knows why a replica stands alone or has stopped.
        let replicas = overview.replicas.iter().filter(|replica| replica.resource == name);
        let mut sides = replicas.flat_map(|replica| &replica.sides).filter(|side| side.machine == node);
        let is_symptom = sides.all(|side| {
            side.level < HealthLevel::Bad && side.connection != ConnectionState::StandAlone.to_string()
        });

        match line.strip_prefix(name).filter(|_| pool.replicated) {
            Some(rest) if rest.starts_with(": ") => self.covers_checksums,
            Some(rest) if rest.starts_with(" is ") => self.lacks_copy && is_symptom,
            _ => false,
        }
    }
}

/// The overview's problems that the pools have not reported.
pub fn remaining(overview: &Overview, pools: &[Reported<'_>]) -> Vec<Problem> {
    let reduce = |problem: &Problem| {
        let mut rest = problem.clone();
        rest.machines.retain(|node| !pools.iter().any(|pool| pool.covers(overview, node, &problem.text)));

        (problem.machines.is_empty() || !rest.machines.is_empty()).then_some(rest)
    };

    overview.problems.iter().filter_map(reduce).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::{Replica, ReplicaSide};

    fn pool(name: &str, replicated: bool) -> PoolView {
        let view = json!({
            "name": name, "state": "degraded", "replicated": replicated, "shared": false, "device": "", "target": "",
            "problems": ["its data space is 82% full"], "portals": [],
        });
        serde_json::from_value(view).unwrap()
    }

    fn left(pool: &PoolView, connection: &str, lines: &[(&str, &str)]) -> Vec<String> {
        let problem = |(node, text): &(&str, &str)| Problem {
            machines: vec![(*node).to_owned()],
            text: (*text).to_owned(),
            ..Problem::default()
        };
        let side =
            ReplicaSide { machine: "b".into(), connection: connection.into(), ..ReplicaSide::default() };
        let overview = Overview {
            machine: "a".into(),
            problems: lines.iter().map(problem).collect(),
            replicas: vec![Replica { resource: "tank".into(), sides: vec![side], ..Replica::default() }],
            ..Overview::default()
        };

        let reported = Reported { pool, lacks_copy: true, covers_checksums: true };
        remaining(&overview, &[reported]).into_iter().map(|problem| problem.text).collect()
    }

    #[test]
    fn replicated_pool_covers_the_symptoms_on_both_nodes() {
        let lines = [
            ("a", "pool tank: its data space is 81% full"),
            ("a", "tank: 4 KiB on the peer are corrupt"),
            ("b", "tank: 4 KiB on this node are corrupt"),
            ("b", "tank is not connected"),
            ("b", "tank2 is not connected"),
        ];

        assert_eq!(left(&pool("tank", true), "WFConnection", &lines), [lines[4].1]);
        assert_eq!(left(&pool("tank", true), "StandAlone", &lines), [lines[3].1, lines[4].1]);
    }

    #[test]
    fn unreplicated_pool_covers_only_its_own_node() {
        let lines =
            [("a", "pool tank: its data space is 90% full"), ("b", "pool tank: its data space is 82% full")];

        assert_eq!(left(&pool("tank", false), "", &lines), [lines[1].1]);
        assert_eq!(left(&pool("tank@b", false), "", &lines), [lines[0].1]);
    }
}
