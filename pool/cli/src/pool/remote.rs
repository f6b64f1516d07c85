//! Runs a procedure as a job of the REST API, for `--api`.

use anyhow::{Result, bail};
use pool_api::procedures::{self as api, Failover, Job, PoolProcedure, Severity, TaskFlags};
use pool_catalog::ErrorKind;
use pool_setup::Replication;
use pool_setup::cluster::runner::ShownStep;
use tool::Progress;

use super::PoolCommands;
use super::procedures::{AddressChange, NewPool, Procedure};

fn failover(options: Replication, shared: bool, disks: &[String]) -> Option<Failover> {
    let Replication { peer, address, witness, quorum_disk, peer_disk, prefer, token } = options;
    let peer_disks = if peer.is_some() && peer_disk.is_empty() { disks.to_vec() } else { peer_disk };

    (shared || peer.is_some()).then(|| Failover {
        addresses: address.iter().map(ToString::to_string).collect(),
        token_ms: peer.is_some().then_some(token),
        peer,
        peer_disks,
        shared,
        witness,
        quorum_disk,
        prefer,
    })
}

fn request(procedure: Procedure) -> Result<PoolProcedure> {
    Ok(match procedure {
        Procedure::Create { adopt: Some(_), .. }
        | Procedure::Create { force: true, .. }
        | Procedure::Import(..) => {
            bail!(pool_api::requires_storage_node())
        }
        Procedure::Create {
            new: NewPool { pool, disk, iqn },
            overwrite,
            shared,
            adopt: None,
            force: false,
            encryption,
            replication,
        } => {
            let failover = failover(*replication, shared, &disk);
            PoolProcedure::Create(api::NewPool {
                name: pool.name,
                disks: disk,
                overwrite,
                iqn,
                format: None,
                encryption: encryption.source(),
                failover,
            })
        }
        Procedure::AddPeer { overwrite, replication, .. } => {
            let failover = failover(*replication, false, &[])
                .ok_or_else(|| ErrorKind::Invalid.error("expected --peer"))?;
            PoolProcedure::AddPeer(api::NewPeer { failover, overwrite })
        }
        Procedure::AddDisk { disk, peer_disk, overwrite, .. } => {
            PoolProcedure::AddDisk(api::NewDisks { disks: disk, peer_disks: peer_disk, overwrite })
        }
        Procedure::Grow(_) => PoolProcedure::Grow,
        Procedure::Move { node, .. } => PoolProcedure::Move(api::PoolMove { node }),
        Procedure::ReplaceDisk { disk, old, node, overwrite, .. } => {
            let index = old.map(|old| old.parse()).transpose();
            let index =
                index.map_err(|_| ErrorKind::Invalid.error("with --api, --old must be the disk's number"))?;
            PoolProcedure::ReplaceDisk(api::ReplacementDisk { disk, node, index, overwrite })
        }
        Procedure::RemoveDisk { disk, .. } => PoolProcedure::RemoveDisk(api::OldDisk { disk }),
        Procedure::ReplaceNode { node, disk, overwrite, .. } => {
            PoolProcedure::ReplaceNode(api::ReplacementNode { node, disks: disk, overwrite })
        }
        Procedure::Upgrade(_) => PoolProcedure::Upgrade,
        Procedure::Delete(_) => PoolProcedure::Delete,
        Procedure::Address(AddressChange::Add { address, .. }) => {
            PoolProcedure::AddAddress(api::NewAddress { address: address.to_string() })
        }
        Procedure::Address(AddressChange::Remove { address, network, .. }) => {
            PoolProcedure::RemoveAddress(api::OldAddress { address: address.to_string(), network })
        }
    })
}

impl PoolCommands<'_, '_, '_> {
    /// Prints a finished job's warnings, and returns its error.
    fn report(&mut self, job: &Job) -> Result<()> {
        let is_ignored = job.error.is_none();
        for finding in &job.findings {
            if finding.severity == Severity::Warning || finding.severity == Severity::Error && is_ignored {
                self.session.warn(&format!("{}: {}; {}", finding.node, finding.problem, finding.fix));
            }
        }
        for warning in &job.warnings {
            self.session.warn(warning);
        }

        job.error.as_ref().map_or(Ok(()), |error| Err(error.kind.error(&error.message).into()))
    }

    pub(super) fn run_remotely(&mut self, procedure: Procedure) -> Result<()> {
        let (pool, _) = procedure.subject();
        let name = pool.name.clone();
        let run = pool.run;
        let client = self.session.client.clone();

        // This is no job, because that would have to wait for the removal's.
        if let Procedure::RemoveDisk { disk, cancel: true, .. } = &procedure {
            let removal = client.pool(&name)?.disk_removal;
            anyhow::ensure!(
                removal.is_some_and(|removal| removal.device == *disk),
                "{disk} is not being removed from pool {name}"
            );

            if !run.dry_run {
                client.send(
                    &name,
                    pool_catalog::api::typed::Disks(pool_catalog::api::DiskChange::CancelRemoval),
                )?;
            }
            return self.session.show(&client.pool(&name)?, super::describe);
        }

        let request = request(procedure)?;
        let flags = TaskFlags { confirm: false, dry_run: true, ignore_checks: run.ignore_checks };
        let plan = client.start_procedure(&name, &request, flags)?;

        if run.dry_run || plan.error.is_some() {
            self.report(&plan)?;
            let shown =
                |step: api::JobStep| ShownStep { host: step.node, command: format!("({})", step.text) };
            return self.show_dry_run(&Vec::from_iter(plan.steps.into_iter().map(shown)));
        }
        for question in &plan.questions {
            self.session.confirm(question)?;
        }

        let flags = TaskFlags { confirm: !plan.questions.is_empty(), dry_run: false, ..flags };
        let bar = Progress::steps("percent", self.session.json);
        bar.of(100);
        let job = client.follow_job(client.start_procedure(&name, &request, flags)?, |progress| {
            bar.at((progress.ratio.unwrap_or(0.0) * 100.0) as u64);
            bar.set_message(progress.text.clone());
        });
        bar.done();

        let job = job?;
        self.report(&job)?;
        let result = job.result.unwrap_or_default();
        match request {
            PoolProcedure::Delete => {
                self.session.deleted(&serde_json::from_value(result)?, &format!("pool {name}"))
            }
            PoolProcedure::Create(_) => self.show_new_pool(serde_json::from_value(result)?),
            _ => self.session.show(&serde_json::from_value(result)?, super::describe),
        }
    }
}
