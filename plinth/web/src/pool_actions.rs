//! The web UI's actions on a pool's disks and nodes. Each runs `plinth pool`, and none can overwrite data.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use crate::api::Plan;

/// A subcommand of `plinth pool`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum PoolOperation {
    Create,
    CreateShared,
    AddPeer,
    Grow,
    Move,
    ReplaceDisk,
    Delete,
}

/// An operation on a pool, with the command's options by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolAction {
    operation: PoolOperation,
    pool: String,
    #[serde(default)]
    options: BTreeMap<String, String>,
}

impl PoolOperation {
    /// The title, the subcommand, the permitted options, and the effect.
    fn describe(self) -> (&'static str, &'static str, &'static [&'static str], &'static str) {
        match self {
            PoolOperation::Create => (
                "Create",
                "create",
                &["disk", "peer", "peer-disk", "witness", "address"],
                "format the disk if it is empty, and serve the pool",
            ),
            PoolOperation::CreateShared => (
                "Create",
                "create --shared",
                &["disk", "address"],
                "format the shared disk if it is empty, and add a cluster service",
            ),
            PoolOperation::AddPeer => (
                "Replicate",
                "add-peer",
                &["peer", "peer-disk", "witness", "address"],
                "pause I/O for a few seconds, and copy the data in the background",
            ),
            PoolOperation::Grow => ("Grow", "grow", &[], "use the space that was added to the pool's disks"),
            PoolOperation::Move => (
                "Move",
                "move",
                &["node"],
                "serve the pool from the other node; I/O pauses until its hosts have reconnected",
            ),
            PoolOperation::ReplaceDisk => (
                "Replace a disk of",
                "replace-disk",
                &["disk", "node"],
                "detach the node's disk, and copy the other node's data to the new one",
            ),
            PoolOperation::Delete => (
                "Delete",
                "delete --yes",
                &[],
                "if the pool has no volumes, erase it with its hosts and tokens",
            ),
        }
    }
}

impl PoolAction {
    pub(crate) fn command(&self) -> Vec<String> {
        let words = ["plinth", "pool"]
            .into_iter()
            .chain(self.operation.describe().1.split(' '))
            .chain([self.pool.as_str()]);
        let option = |(name, value): (&String, &String)| {
            if self.operation == PoolOperation::Move { value.clone() } else { format!("--{name}={value}") }
        };
        words.map(str::to_owned).chain(self.options.iter().map(option)).collect()
    }

    pub(crate) fn plan(&self, host: &str) -> Result<Plan> {
        let (verb, _, known, effect) = self.operation.describe();
        pool_catalog::names::check_pool(&self.pool)?;
        for (name, value) in &self.options {
            ensure!(known.contains(&name.as_str()), "unknown option {name:?}: expected one of {known:?}");
            ensure!(!value.starts_with('-'), "invalid {name} {value:?}");
        }
        let setup = self.options.get("peer").map(|peer| {
            format!("set up a cluster and a replica with {peer}, through root's ssh from {host}")
        });
        Ok(Plan {
            title: format!("{verb} pool {}", self.pool),
            steps: setup.into_iter().chain([effect.to_owned()]).collect(),
            ..Plan::default()
        })
    }
}
