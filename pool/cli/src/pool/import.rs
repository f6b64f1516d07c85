//! `plinth pool import`.
use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail, ensure};
use pool_api::operations::{CopyState, FindPools, FoundPool, PoolDefinition, PoolKind};
use pool_api::procedures::PoolImport;
use pool_catalog::ErrorKind;
use pool_setup::Replication;
use pool_setup::cluster::runner::RunOptions;
use pool_setup::cluster::service::ServiceAddress;

use super::PoolCommands;
use super::procedures::{NewPool, Pool, Procedure, absolute, target_name};
use crate::operands::pool_name;
use crate::session::joined;

#[derive(Debug, clap::Args)]
pub struct ImportArguments {
    /// The pool
    #[arg(value_parser = pool_name)]
    name: Option<String>,
    /// A block device, a file or rbd:POOL/IMAGE; repeat it for each disk. By default, all unused disks are examined
    #[arg(long, value_name = "DEV")]
    disk: Vec<String>,
    /// The name of the pool's iSCSI target, instead of its previous or a generated one
    #[arg(long, value_parser = target_name, requires = "name")]
    iqn: Option<String>,
    /// Import one copy of a replicated pool, whose other node will never serve it again, or disks that a running host has lost
    #[arg(long, requires = "name")]
    force: bool,
    /// For a Ceph image: a floating address instead of the pool's previous ones; can be repeated
    #[arg(long, value_name = "IP[/PREFIX]", requires = "name")]
    address: Vec<ServiceAddress>,
    #[command(flatten)]
    run: RunOptions,
    /// The disks to search if `disk` is empty, instead of the kernel's.
    #[arg(skip)]
    candidates: Vec<String>,
}

impl ImportArguments {
    /// The arguments for a request to the helper.
    pub fn of(
        Pool { name, run }: Pool,
        PoolImport { disks, iqn, force }: PoolImport,
        candidates: Vec<String>,
    ) -> ImportArguments {
        ImportArguments { name: Some(name), disk: disks, iqn, force, address: Vec::new(), run, candidates }
    }
}

/// Whether an import only repeats the one that added `pool`.
fn is_repeated(pool: &PoolDefinition, disk: &str, iqn: Option<&str>) -> bool {
    let resolve = |path: &str| std::fs::canonicalize(path).ok();

    pool.kind == PoolKind::Local
        && resolve(disk)
            .is_some_and(|path| pool.devices().any(|device| resolve(device).as_ref() == Some(&path)))
        && iqn.is_none_or(|iqn| iqn == pool.target)
}

impl PoolCommands<'_, '_, '_> {
    /// The daemon checks this too, but a dry run and the search for a disk do not get that far.
    fn check_name_is_free(&mut self, name: &str, disk: Option<&str>, iqn: Option<&str>) -> Result<()> {
        // An import starts the daemon if it is not running.
        let Ok(Some(pool)) = self.session.client.definition(name) else { return Ok(()) };
        let message =
            format!("pool {name} already exists, on {} and with the target {}", pool.device, pool.target);

        if !disk.is_some_and(|disk| is_repeated(&pool, disk, iqn)) {
            bail!(ErrorKind::Exists.error(message));
        }
        self.session.warn(&message);
        Ok(())
    }

    pub(super) fn find_pools(&self, disks: &[String]) -> Result<Vec<FoundPool>> {
        let paths = disks
            .iter()
            .map(|disk| if remote::is_image(disk) { Ok(disk.clone()) } else { absolute(disk) })
            .collect::<Result<_>>()?;

        Ok(self.session.client.call::<FindPools>(&paths)??)
    }

    /// The unused disks of a pool, without the stale ones that another disk has replaced. Without `candidates`, it searches the kernel's disks.
    pub(super) fn find_members(&self, name: &str, candidates: &[String]) -> Result<Vec<FoundPool>> {
        let mut found = self.find_pools(candidates)?;
        found.retain(|pool| pool.name == name);

        let current = Vec::from_iter(
            found
                .iter()
                .filter(|pool| pool.copy != CopyState::Stale)
                .map(|pool| (pool.uuid.clone(), pool.index)),
        );
        found.retain(|pool| {
            pool.copy != CopyState::Stale || !current.contains(&(pool.uuid.clone(), pool.index))
        });
        Ok(found)
    }

    fn find_disks(&self, name: &str, candidates: &[String]) -> Result<Vec<String>> {
        let found = self.find_members(name, candidates)?;

        let Some(first) = found.first() else {
            bail!("no unused disk holds pool {name}; see `plinth pool import`, or name a file with --disk");
        };
        let has_rival = |pool: &FoundPool| {
            pool.uuid != first.uuid || found.iter().filter(|other| other.index == pool.index).count() > 1
        };
        if found.iter().any(has_rival) {
            bail!(
                "several disks hold the same part of pool {name}; compare them with `plinth pool import`, and choose with --disk"
            );
        }
        if let Some(FoundPool { disk, copy, .. }) = found.iter().find(|pool| pool.copy == CopyState::Stale) {
            bail!(
                "the only unused disk with its part of pool {name} is {disk}, and it is {copy}; attach a current disk, or name this one with --disk"
            );
        }

        Ok(found.into_iter().map(|pool| pool.disk).collect())
    }

    /// Makes this host's cluster adopt the shared pool on a Ceph image.
    fn import_image(&mut self, new: NewPool, mut address: Vec<ServiceAddress>, force: bool) -> Result<()> {
        let name = &new.pool.name;
        let found = self.find_pools(&new.disk)?.into_iter().find(|found| found.name == *name);
        let FoundPool { uuid, portals, .. } =
            found.with_context(|| format!("{} holds no pool {name}", joined(&new.disk)))?;

        if address.is_empty() {
            let previous = portals.iter().filter_map(|portal| portal.parse::<SocketAddr>().ok());
            address.extend(previous.map(|portal| ServiceAddress::from(portal.ip())));
        }
        ensure!(!address.is_empty(), "the image does not record the pool's address; add --address");

        self.run_procedure(Procedure::Create {
            new,
            overwrite: false,
            shared: true,
            adopt: Some(uuid),
            force,
            encryption: Default::default(),
            replication: Box::new(Replication { address, ..Replication::default() }),
        })
    }

    pub(super) fn import(
        &mut self,
        ImportArguments { name, disk, iqn, force, address, run, candidates }: ImportArguments,
    ) -> Result<()> {
        let Some(name) = name else {
            let row = |pool: &FoundPool| {
                [
                    pool.name.clone(),
                    pool.disk.clone(),
                    format!("{} of {}", pool.index, pool.disk_count),
                    pool.format.to_string(),
                    joined(pool.generation.map(|number| number.to_string())),
                    joined(&pool.node),
                    pool.copy.to_string(),
                ]
            };
            return self.session.list(
                &self.find_pools(&disk)?,
                ["POOL", "DISK", "NUMBER", "FORMAT", "GENERATION", "NODE", "STATE"],
                row,
            );
        };

        if disk.iter().any(|disk| remote::is_image(disk)) {
            return self.import_image(NewPool { pool: Pool { name, run }, disk, iqn }, address, force);
        }
        ensure!(
            address.is_empty(),
            "--address needs a Ceph image; other disks are served at this host's addresses"
        );

        if run.dry_run || disk.is_empty() {
            self.check_name_is_free(&name, disk.first().map(String::as_str), iqn.as_deref())?;
        }
        let disk = if disk.is_empty() { self.find_disks(&name, &candidates)? } else { disk };

        // The import reports why a disk cannot be examined.
        for found in force.then(|| self.find_pools(&disk)).into_iter().flatten().flatten() {
            self.session.warn(&format!("{} is {}", found.disk, found.copy));
        }

        self.run_procedure(Procedure::Import(NewPool { pool: Pool { name, run }, disk, iqn }, force))
    }
}
