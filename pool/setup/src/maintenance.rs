//! Replaces a pool's hardware, grows it, and moves it between nodes.
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use ha_admin::daemon::DEFAULT_WAIT_TIMEOUT;
use ha_manager::api::AdminRequest;
use ha_runner::operations::{Administer, GetStatus};
use ha_setup::facts::{DiskUsage, FactsRequest};
use ha_setup::replicated::{ReplicatedSpec, check_disk_path};
use ha_setup::service::{ServiceSpec, replica_clone};
use ha_setup::steps::{Plan, Step};
use pool_catalog::api::typed;
use pool_client::operations::{PoolDefinition, PoolKind};
use replicator_ctl::admin::ReplicaChange;
use replicator_wire::DiskState;

use crate::setup::PoolSetup;

const GROWTH_BYTES_MIN: u64 = 1 << 20;
/// After a resync, a node becomes eligible for the pool only at its next monitor operation.
const PROMOTION_SCORE_DELAY: Duration = Duration::from_secs(5);

impl PoolSetup {
    fn replicated_definition(&self) -> Result<PoolDefinition> {
        Some(self.definition()?)
            .filter(|pool| pool.kind == PoolKind::Replicated)
            .with_context(|| format!("pool {} is not replicated", self.name))
    }

    /// Sets up the peer again after it was reinstalled with the same name and address. `disk` is its disk, if the path has changed.
    pub fn replace_node(&mut self, node: &str, disk: Option<String>) -> Result<()> {
        let PoolDefinition { name, target, .. } = self.replicated_definition()?;
        let (_, [local, peer]) = self.replica()?;
        ensure!(
            peer.is_called(node),
            "this node's peer is {}, not {node}; run this command on the surviving node",
            peer.host.name
        );
        ensure!(
            self.facts(&local, None)?.replica == Some(DiskState::UpToDate),
            "this node's copy is not up to date; see `plinth replica explain {name}`"
        );

        self.complete(&ReplicatedSpec {
            service: ServiceSpec { name, iqn: Some(target), ..ServiceSpec::default() },
            peer: peer.host.name,
            disk: local.disk,
            replaces_peer_disk: disk.is_some(),
            peer_disk: disk.or(Some(peer.disk)),
            overwrite: self.overwrite,
            ..ReplicatedSpec::default()
        })
    }

    /// Makes `path` the pool's disk on `node`, and starts the resync. `scrub` runs first if the old disk is up to date.
    pub fn replace_disk(
        &mut self,
        node: Option<&str>,
        path: &str,
        scrub: Option<&dyn Fn() -> Result<()>>,
    ) -> Result<()> {
        let name = self.replicated_definition()?.name;
        check_disk_path(path)?;
        let (mut file, [local, peer]) = self.replica()?;
        let (old, source) = match node {
            Some(node) if peer.is_called(node) => (&peer, &local),
            Some(node) if !local.is_called(node) => {
                bail!("invalid --node: expected {} or {}", local.host.name, peer.host.name)
            }
            _ => (&local, &peer),
        };

        let request = FactsRequest {
            name: name.clone(),
            disk: Some(path.to_owned()),
            is_replacement: true,
            ..FactsRequest::default()
        };
        let mut own = self.runner.hosts.facts(&old.host, request.clone())?;
        let usage = own.disk_usage(&name, old.ip, path)?;
        match &usage {
            DiskUsage::Other(user) => bail!("another resource in drbd.conf uses {path}: {user}"),
            DiskUsage::Own if own.replica.is_some() => {
                self.warn(format!("the pool already uses {path}, so nothing was changed"));
                return Ok(());
            }
            // Release 0.3 has assumed that the disk is the attached one.
            _ if own.disk.usage.is_none() => {
                own.disk =
                    self.runner.hosts.facts(&old.host, FactsRequest { name: String::new(), ..request })?.disk;
            }
            _ => {}
        }

        let other = self.facts(source, None)?;
        let new = &own.disk;
        // An interrupted run leaves metadata, but no data.
        let is_resumed =
            usage == DiskUsage::Own && new.has_metadata && !new.is_consistent && !new.start_is_used;
        ensure!(
            own.engines.is_some(),
            "plinthd is not running on {}; start it, or see `plinth pool replace-node`",
            old.host.name
        );
        ensure!(
            other.replica == Some(DiskState::UpToDate),
            "the copy on {} is not up to date, so the data would be lost; see `plinth replica explain {name}`",
            source.host.name
        );
        ensure!(
            new.capacity() >= other.replica_bytes,
            "{path} is too small for the pool's {} bytes",
            other.replica_bytes
        );
        ensure!(
            !new.has_data || self.overwrite || is_resumed,
            "{}: {path} contains data; use --overwrite to discard it",
            old.host.name
        );
        file.set_disk(old.side, new.renamed_to.as_deref().unwrap_or(path))?;

        if let Some(scrub) = scrub.filter(|_| own.replica == Some(DiskState::UpToDate)) {
            // A scrub can take hours, so the checks are repeated.
            self.runner.perform("scrub the pool", scrub)?;
            return self.replace_disk(node, path, None);
        }

        let mut plan = Plan::default();
        if new.has_data {
            plan.add(&old.host, new.wipe_step(path));
        }
        if own.replica.is_some() {
            plan.add(&old.host, file.replica.step(ReplicaChange::Detach));
            self.runner.apply(&std::mem::take(&mut plan))?;

            let retired = own.attached_disk.as_ref().unwrap_or(&old.disk);
            self.runner.apply_or_warn(
                &old.host,
                &Step::RetireDisk(retired.clone()),
                &format!("remove or erase {retired}, because it could not be marked as outdated"),
            );
        }

        plan.add(&peer.host, file.write_step());
        plan.add(&local.host, file.write_step());
        plan.add(&old.host, file.replica.step(ReplicaChange::CreateMetadata));
        if own.replica.is_some() || own.is_diskless {
            plan.add(&old.host, file.replica.step(ReplicaChange::Attach));
        }
        plan.add(&old.host, Step::CleanUp(replica_clone(&name)));
        self.runner.apply(&plan)
    }

    /// The pool writes each new block before it reads it, so the new space needs no sync.
    fn grow_replica(&mut self) -> Result<()> {
        let (file, nodes) = self.replica()?;
        let name = &file.replica.name;

        let mut capacity = u64::MAX;
        for node in &nodes {
            let facts = self.facts(node, Some(&node.disk))?;
            ensure!(
                facts.replica == Some(DiskState::UpToDate),
                "the copy on {} is not up to date; see `plinth replica explain {name}`",
                node.host.name
            );
            capacity = capacity.min(facts.disk.capacity());
        }

        let is_complete = |bytes| bytes + GROWTH_BYTES_MIN > capacity;
        if !is_complete(self.facts(&nodes[0], None)?.replica_bytes) {
            self.apply_here(file.replica.step(ReplicaChange::Grow))?;
        }

        for node in &nodes {
            ensure!(
                self.wait_for_replica(node, |facts| is_complete(facts.replica_bytes))?,
                "the replica has not grown; see `plinth replica explain {name}`"
            );
        }
        Ok(())
    }

    /// Uses the space that was added to the pool's disks.
    pub fn grow(&mut self) -> Result<()> {
        if self.definition()?.kind == PoolKind::Replicated {
            self.grow_replica()?;
        }

        let outcome = self.runner.perform("extend the pool over any new space", || {
            Ok(self.client.send(&self.name, typed::Grow)?)
        })?;
        if outcome.is_some_and(|outcome| !outcome.changed) {
            self.warn("the pool already uses all of its space; enlarge each of its disks first");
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
                bail!("{reason}; see `plinth pool show {name}` and `plinth service explain {name}`");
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
