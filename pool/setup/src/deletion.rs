//! Deletes pools.
use anyhow::{Result, ensure};
use base::shell_command;
use ha_engine::services::operations::WaitUntilSettled;
use ha_services::manager::api::WaitRequest;
use pool_api::operations::{DiskAction, DiskRequest, PoolDefinition, PoolKind};
use pool_catalog::api::{Edit, Outcome, typed};
use pool_engine::claims::target_names;

use crate::cluster::erasure::Erasure;
use crate::cluster::resource_file;
use crate::cluster::service::{open_draft, replica_clone, update_step};
use crate::cluster::steps::{Host, Plan, Step};
use crate::setup::PoolSetup;

impl PoolSetup {
    /// Deletes a pool that has no volumes, and erases its disks.
    pub fn delete(&mut self) -> Result<Outcome> {
        let path = resource_file::path(&self.name);
        let has_file = self.root().join(&path).exists();

        match self.client.definition(&self.name)? {
            Some(pool @ PoolDefinition { kind: PoolKind::Shared, .. }) => return self.delete_shared(pool),
            Some(PoolDefinition { kind: PoolKind::Replicated, target, .. }) => {
                self.delete_replicated(Some(&target))?;
            }
            None if self.is_being_deleted() && has_file => self.delete_replicated(None)?,
            None if self.is_being_deleted() => self.apply_here(Step::RemoveFile(self.deletion_marker()))?,
            pool => {
                ensure!(
                    pool.is_some() || !has_file,
                    "the cluster has no pool {}, but {path} exists and its disks may hold data; if they belonged to a pool, repeat its \
                     `plinth pool create` command, and then delete it",
                    self.name
                );
                return match pool {
                    Some(pool) => self.delete_local(&pool),
                    None if self.finish_erasure()? => Ok(Outcome { changed: true }),
                    None => {
                        Ok(self.client.refuse_foreign(&self.name).map(|()| Outcome { changed: false })?)
                    }
                };
            }
        }
        Ok(Outcome { changed: true })
    }

    fn delete_local(&mut self, pool: &PoolDefinition) -> Result<Outcome> {
        // An open pool knows the current names of its disks.
        let paths = match self.client.send(&self.name, typed::Pool) {
            Ok(details) if !details.disks.is_empty() => {
                details.disks.into_iter().map(|disk| disk.device).collect()
            }
            _ => pool.devices().cloned().collect(),
        };

        self.release_and_erase(paths, |setup| {
            setup.manage_disk("stop the pool, and erase its disk", DiskAction::Delete)
        })
    }

    /// Ensures that the pool is empty and stays empty.
    fn retire(&mut self) -> Result<()> {
        self.runner
            .perform("make the pool refuse new volumes", || {
                Ok(self.client.edit(&self.name, Edit::Retire(true))?)
            })
            .map(drop)
    }

    /// `target` is unknown once the cluster has removed the pool.
    fn delete_replicated(&mut self, target: Option<&str>) -> Result<()> {
        let name = self.name.clone();
        let path = resource_file::path(&name);
        let (file, [local, peer]) = self.replica()?;
        // Change nothing if the peer is unreachable.
        self.facts(&peer, 0, None)?;

        let mut draft = open_draft(&ha_admin::files::read_conf(&self.root())?.unwrap_or_default())?;
        if draft.resource(&name).is_some() {
            draft.delete(&name)?;
            draft.delete(&replica_clone(&name))?;

            self.retire()?;
            self.apply_here(Step::WriteFile {
                path: self.deletion_marker(),
                text: "1\n".into(),
                mode: 0o644,
            })?;
            self.apply_here(update_step(&mut draft)?)?;
        } else {
            ensure!(self.is_being_deleted(), "cluster.conf has no service {name}");
        }

        let mut plan = Plan::default();
        for node in [peer, local] {
            if let Some(target) = target {
                plan.add(&node.host, Step::RemoveFile(target_names::path(target)));
            }

            let is_down =
                self.wait_for_replica(&node, 0, |facts| facts.replica.is_none() && !facts.is_diskless)?;
            ensure!(
                is_down,
                "the replica is still up on {}; run `{}` there, and try again",
                node.host.name,
                shell_command!("drbdadm down {}", name)
            );
            if !self.facts(&node, 0, None)?.files.contains_key(&path) {
                continue;
            }

            for (index, disk) in file.numbers().zip(&node.disks) {
                let erase = Step::PoolDisk(DiskRequest {
                    index,
                    ..self.disk_request(DiskAction::EraseReplica(disk.clone()))
                });
                let rest =
                    Step::Erase(Erasure::OfPool { path: disk.clone(), replica: Some((name.clone(), index)) });

                for step in [erase, rest] {
                    self.runner.apply_or_warn(
                        &node.host,
                        &step,
                        &format!("{disk} on {} was not erased", node.host.name),
                    );
                }
            }
            plan.add(&node.host, Step::ForgetDisks(name.clone()));
            plan.add(&node.host, Step::RemoveFile(path.clone()));
        }

        plan.add(&Host::local(), Step::RemoveFile(self.deletion_marker()));
        self.runner.apply(&plan)
    }

    fn delete_shared(&mut self, PoolDefinition { device, target, .. }: PoolDefinition) -> Result<Outcome> {
        self.retire()?;
        let mut draft = self.open_configuration()?;
        draft.delete(&self.name)?;
        self.apply_here(update_step(&mut draft)?)?;

        if !self.is_dry_run() {
            let wait = WaitRequest {
                config_version: draft.version(),
                limit_ms: tool::LONG_REQUEST_TIMEOUT.as_millis() as u64,
            };

            let status =
                tool::request::<WaitUntilSettled>(&self.root(), &wait, 2 * tool::LONG_REQUEST_TIMEOUT)?;
            let is_running =
                status.instances.iter().any(|instance| instance.resource == format!("{}-pool", self.name));

            ensure!(
                status.settled && !is_running,
                "the pool has not stopped, so its disk was not erased; see `pcs status`"
            );
        }

        self.apply_here(Step::RemoveFile(target_names::path(&target)))?;
        self.release_and_erase(vec![device.clone()], |setup| {
            setup.manage_disk(&format!("erase {device}"), DiskAction::EraseShared(device))
        })
    }
}
