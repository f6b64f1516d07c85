//! `plinth pool import`.
use anyhow::{Result, bail};
use ha_setup::runner::RunOptions;
use pool_client::operations::{FindPools, FoundPool};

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

impl PoolCommands<'_, '_, '_> {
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

        let disk = disk.map_or_else(|| self.find_disk(&name), Ok)?;
        // The import reports why a disk cannot be examined.
        for found in force.then(|| self.find_pools(Some(&disk))).into_iter().flatten().flatten() {
            self.session.warn(&format!("{disk} is {}", found.copy));
        }
        self.run_procedure(Procedure::Import(NewPool { pool: Pool { name, run }, disk, iqn }, force))
    }
}
