//! `plinth pool import`.
use anyhow::{Result, bail};
use ha_setup::runner::RunOptions;
use pool_catalog::ErrorKind;
use pool_client::operations::{CopyState, FindPools, FoundPool, PoolDefinition, PoolKind};

use super::PoolCommands;
use super::procedures::{NewPool, Pool, Procedure, absolute, target_name};
use crate::operands::pool_name;
use crate::session::joined;

#[derive(Debug, clap::Args)]
pub struct ImportArguments {
    /// The pool
    #[arg(value_parser = pool_name)]
    name: Option<String>,
    /// The block device or file; by default, all unused disks are examined
    #[arg(long, value_name = "DEV")]
    disk: Option<String>,
    /// The name of the pool's iSCSI target, instead of its previous or a generated one
    #[arg(long, value_parser = target_name, requires = "name")]
    iqn: Option<String>,
    /// Import one disk of a replicated pool, whose other node will never serve it again
    #[arg(long, requires = "name")]
    force: bool,
    #[command(flatten)]
    run: RunOptions,
}

/// Whether an import only repeats the one that added `pool`.
fn is_repeated(pool: &PoolDefinition, disk: &str, iqn: Option<&str>) -> bool {
    let resolve = |path: &str| std::fs::canonicalize(path).ok();

    pool.kind == PoolKind::Local
        && resolve(disk).is_some_and(|path| resolve(&pool.device) == Some(path))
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

    fn find_pools(&self, disk: Option<&str>) -> Result<Vec<FoundPool>> {
        Ok(self.session.client.call::<FindPools>(&Vec::from_iter(disk.map(absolute).transpose()?))??)
    }

    fn find_disk(&self, name: &str) -> Result<String> {
        let mut found = self.find_pools(None)?;
        found.retain(|pool| pool.name == name);

        match &found[..] {
            [] => bail!(
                "no unused disk holds pool {name}; see `plinth pool import`, or name a file with --disk"
            ),
            [FoundPool { disk, copy: copy @ CopyState::Stale, .. }] => bail!(
                "the only unused disk with pool {name} is {disk}, and it is {copy}; attach a current disk, or name this one with --disk"
            ),
            [only] => Ok(only.disk.clone()),
            _ => bail!(
                "several disks hold pool {name}; compare them with `plinth pool import`, and choose one with --disk"
            ),
        }
    }

    pub(super) fn import(
        &mut self,
        ImportArguments { name, disk, iqn, force, run }: ImportArguments,
    ) -> Result<()> {
        let Some(name) = name else {
            return self.session.list(
                &self.find_pools(disk.as_deref())?,
                ["POOL", "DISK", "FORMAT", "GENERATION", "NODE", "STATE"],
                |pool| {
                    [
                        pool.name.clone(),
                        pool.disk.clone(),
                        pool.format.to_string(),
                        joined(pool.generation.map(|number| number.to_string())),
                        joined(&pool.node),
                        pool.copy.to_string(),
                    ]
                },
            );
        };

        if run.dry_run || disk.is_none() {
            self.check_name_is_free(&name, disk.as_deref(), iqn.as_deref())?;
        }

        let disk = disk.map_or_else(|| self.find_disk(&name), Ok)?;
        // The import reports why a disk cannot be examined.
        for found in force.then(|| self.find_pools(Some(&disk))).into_iter().flatten().flatten() {
            self.session.warn(&format!("{disk} is {}", found.copy));
        }
        self.run_procedure(Procedure::Import(NewPool { pool: Pool { name, run }, disk, iqn }, force))
    }
}
