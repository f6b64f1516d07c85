//! Grows and upgrades a pool, and moves it between nodes.
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base::shell_command;
use ha_admin::daemon::DEFAULT_WAIT_TIMEOUT;
use ha_engine::services::operations::{Administer, GetStatus};
use ha_services::manager::api::AdminRequest;
use pool_api::operations::{PoolDefinition, PoolKind};
use pool_catalog::api::typed;
use replicator_cli::admin::ReplicaChange;
use replicator_formats::wire::DiskState;

use crate::cluster::service::replica_clone;
use crate::setup::PoolSetup;

const GROWTH_BYTES_MIN: u64 = 1 << 20;
/// After a resync, a node becomes eligible for the pool only at its next monitor operation.
const PROMOTION_SCORE_DELAY: Duration = Duration::from_secs(5);

impl PoolSetup {
    /// The pool writes each new block before it reads it, so the new space needs no sync.
    fn grow_volume(&mut self, volume: usize) -> Result<()> {
        let (file, nodes) = self.replica()?;
        let name = &file.replica.name;

        let mut capacities = Vec::new();
        for node in &nodes {
            let facts = self.facts(node, volume, Some(&node.disks[volume]))?;
            ensure!(
                facts.replica == Some(DiskState::UpToDate),
                "the copy on {} is not up to date; see `{}`",
                node.host.name,
                shell_command!("plinth replica explain {}", name)
            );

            capacities.push((facts.disk.capacity(), node));
        }

        capacities.sort_by_key(|(capacity, _)| *capacity);
        let [(capacity, smaller), (larger_capacity, larger)] = capacities[..] else {
            unreachable!("a replica has two nodes")
        };
        if capacity + GROWTH_BYTES_MIN <= larger_capacity {
            self.warn(format!(
                "{} on {} is smaller than the disk on {}; enlarge it too",
                smaller.disks[volume], smaller.host.name, larger.host.name
            ));
        }

        let is_complete = |bytes| bytes + GROWTH_BYTES_MIN > capacity;
        if !is_complete(self.facts(&nodes[0], volume, None)?.replica_bytes) {
            self.apply_here(file.volume(volume).step(ReplicaChange::Grow))?;
        }

        for node in &nodes {
            ensure!(
                self.wait_for_replica(node, volume, |facts| is_complete(facts.replica_bytes))?,
                "the replica has not grown; see `{}`",
                shell_command!("plinth replica explain {}", name)
            );
        }
        Ok(())
    }

    /// Uses the space that was added to the pool's disks.
    pub fn grow(&mut self) -> Result<()> {
        if self.definition()?.kind == PoolKind::Replicated {
            for volume in 0..self.replica()?.0.volume_count() {
                self.grow_volume(volume)?;
            }
        }

        let outcome = self.runner.perform("extend the pool over any new space", || {
            Ok(self.client.send(&self.name, typed::Grow)?)
        })?;
        if outcome.is_some_and(|outcome| !outcome.changed) {
            self.warn("the pool already uses all of its space; enlarge each of its disks first");
        }
        Ok(())
    }

    /// Converts the pool to the latest format. Its nodes then move their checksums in the background.
    pub fn upgrade(&mut self) -> Result<()> {
        if self.client.send(&self.name, typed::Upgrade(true))?.changed {
            self.runner.perform("convert the disks to the latest format", || {
                Ok(self.client.send(&self.name, typed::Upgrade(false))?)
            })?;
        }
        Ok(())
    }

    /// Waits until the pool runs, and returns whether it runs on `node`.
    fn is_running_on(&mut self, node: &str) -> Result<bool> {
        self.wait_for_service()?;

        let status = tool::query::<GetStatus>(&self.root())?;
        Ok(status.services.iter().any(|service| service.name == self.name && service.owners == [node]))
    }

    /// Moves the pool to `node`.
    pub fn relocate(&mut self, node: &str) -> Result<()> {
        let PoolDefinition { name, kind, .. } = self.definition()?;
        ensure!(kind.is_clustered(), "pool {name} is not replicated; see `plinth pool add-peer`");
        let node = self
            .open_configuration()?
            .node(node)
            .with_context(|| format!("invalid node {node:?}: the cluster has no such node"))?;

        let root = self.root();
        let service = if kind == PoolKind::Shared { name.clone() } else { replica_clone(&name) };
        let request = AdminRequest::Move { service, node: Some(node.clone()) };
        let mut deadline = None;
        let mut refusal = None;

        while !self.is_running_on(&node)? {
            if Instant::now() >= *deadline.get_or_insert(Instant::now() + PROMOTION_SCORE_DELAY) {
                let reason = refusal.unwrap_or_else(|| anyhow!("the pool did not move to {node}"));
                bail!(
                    "{reason}; see `{}` and `{}`",
                    shell_command!("plinth pool show {}", name),
                    shell_command!("plinth service explain {}", name)
                );
            }

            match self.runner.perform(&format!("move the pool to {node}"), || {
                Ok(tool::request::<Administer>(&root, &request, DEFAULT_WAIT_TIMEOUT)?)
            }) {
                Ok(None) => break,
                result => refusal = result.err(),
            }
            std::thread::sleep(tool::POLL_INTERVAL);
        }
        Ok(())
    }
}
