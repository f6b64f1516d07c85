//! The web UI's actions on a pool's disks and nodes. None can overwrite data.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use anyhow::{Result, ensure};
use pool_client::procedures::{
    Failover, HELPER_ARGUMENTS, HelperRequest, NewPeer, NewPool, PoolMove, PoolProcedure, ReplacementDisk,
};
use serde::{Deserialize, Serialize};

use crate::api::Plan;
use crate::status_cache::StatusCache;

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
    fn procedure(&self) -> Result<PoolProcedure> {
        let optional = |name: &str| self.options.get(name).cloned();
        let required = |name: &str| optional(name).with_context(|| format!("the option {name:?} is missing"));
        let failover = |peer: Option<String>| {
            anyhow::Ok(Failover {
                shared: peer.is_none(),
                peer,
                peer_disks: Vec::from_iter(optional("peer-disk")),
                witness: optional("witness"),
                addresses: vec![required("address")?],
                ..Failover::default()
            })
        };
        let replicated = || failover(Some(required("peer")?));
        let create = |failover| {
            let disks = vec![required("disk")?];
            anyhow::Ok(PoolProcedure::Create(NewPool {
                name: self.pool.clone(),
                disks,
                failover,
                ..NewPool::default()
            }))
        };

        Ok(match self.operation {
            PoolOperation::Create if self.options.len() == 1 => create(None)?,
            PoolOperation::Create => create(Some(replicated()?))?,
            PoolOperation::CreateShared => create(Some(failover(None)?))?,
            PoolOperation::AddPeer => {
                PoolProcedure::AddPeer(NewPeer { failover: replicated()?, overwrite: false })
            }
            PoolOperation::Grow => PoolProcedure::Grow,
            PoolOperation::Move => PoolProcedure::Move(PoolMove { node: required("node")? }),
            PoolOperation::ReplaceDisk => PoolProcedure::ReplaceDisk(ReplacementDisk {
                disk: required("disk")?,
                node: optional("node"),
                ..ReplacementDisk::default()
            }),
            PoolOperation::Delete => PoolProcedure::Delete,
        })
    }

    pub(crate) fn execute(&self, cache: &StatusCache, timeout: Duration) -> Result<String> {
        let request =
            serde_json::to_string(&HelperRequest::V1(self.pool.clone(), Box::new(self.procedure()?)))?;
        let (succeeded, output) = cache.run_with_input(&HELPER_ARGUMENTS, &request, timeout)?;

        ensure!(succeeded, "{output}");
        Ok(output)
    }

    /// The equivalent command, for the plan.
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
        self.procedure()?;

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
