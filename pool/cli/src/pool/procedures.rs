//! The subcommands of `plinth pool` that set up, repair or delete a pool.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use pool_api::operations::{LocalDisk, PoolKind};
use pool_api::procedures::{self as api, Failover, PoolProcedure};
use pool_catalog::api::{Edit, Outcome, typed};
use pool_catalog::{ErrorKind, PoolResult, names};
use pool_setup::cluster::runner::{Observer, RunOptions, Runner, ShownStep};
use pool_setup::cluster::service::ServiceAddress;
use pool_setup::{DiskReplacement, PoolSetup, Replication};
use tool::WaitOptions;

use super::PoolCommands;
use super::encryption::EncryptionOptions;
use crate::operands::pool_name;
use crate::session::joined;

/// If this variable is set, a new pool gets format 1. It lets the tests check that such pools are served and upgraded.
const TEST_FORMAT_1: &str = "PLINTH_TEST_FORMAT_1";

#[derive(Debug, Subcommand)]
pub enum Procedure {
    /// Create a pool on this host, or with --peer or --shared, a pool that fails over
    Create {
        #[command(flatten)]
        new: NewPool,
        /// Destroy existing data on the disks
        #[arg(long)]
        overwrite: bool,
        /// All nodes of this cluster reach the disk under this name: it is a shared LUN, or rbd:POOL/IMAGE
        #[arg(long, group = "failover", requires = "address", conflicts_with_all = ["witness", "quorum_disk", "peer_disk", "token"])]
        shared: bool,
        /// With --shared: serve the pool with this UUID, which the disk already holds
        #[arg(long, value_name = "UUID", requires = "shared", conflicts_with_all = ["overwrite", "peer", "encrypt"])]
        adopt: Option<String>,
        /// With --shared: take the disk from a cluster that has not released it, because that cluster is gone or the disk is a copy
        #[arg(long, requires = "shared")]
        force: bool,
        #[command(flatten)]
        encryption: EncryptionOptions,
        #[command(flatten)]
        replication: Box<Replication>,
    },
    /// Replicate a pool of this host to a second one. Its I/O pauses for a few seconds
    AddPeer {
        #[command(flatten)]
        pool: Pool,
        /// Destroy existing data on the peer's disk
        #[arg(long)]
        overwrite: bool,
        #[command(flatten)]
        replication: Box<Replication>,
    },
    /// Add disks to a pool that is in use. On one host, they add space but no redundancy
    AddDisk {
        #[command(flatten)]
        pool: Pool,
        /// The block device or file; can be repeated
        #[arg(long, value_name = "DEV", required = true)]
        disk: Vec<String>,
        /// The peer's disk, if its path differs from --disk; repeat it for each disk
        #[arg(long, value_name = "DEV")]
        peer_disk: Vec<String>,
        /// Destroy existing data on the disks
        #[arg(long)]
        overwrite: bool,
    },
    /// Use the space that was added to the pool's disks
    Grow(Pool),
    /// Move a pool to another node
    Move {
        #[command(flatten)]
        pool: Pool,
        /// The node
        node: String,
    },
    /// Replace one of a pool's disks while it is in use, and erase the old one once the data is copied
    ReplaceDisk {
        #[command(flatten)]
        pool: Pool,
        /// The new disk
        #[arg(long, value_name = "DEV")]
        disk: String,
        /// The number or path of the old disk, unless the pool has only one, or only one has failed
        #[arg(long, value_name = "DISK")]
        old: Option<String>,
        /// The node that has it; the default is this one
        #[arg(long)]
        node: Option<String>,
        /// Destroy existing data on the new disk
        #[arg(long)]
        overwrite: bool,
    },
    /// Move the data off a disk or a pair while the pool is in use, and erase it
    RemoveDisk {
        #[command(flatten)]
        pool: Pool,
        /// The disk; for a pair, this node's
        #[arg(long, value_name = "DEV")]
        disk: String,
        /// Keep the disk, whose removal is running or has failed
        #[arg(long)]
        cancel: bool,
    },
    /// Set up this node's peer again, after it was reinstalled with the same name and address
    ReplaceNode {
        #[command(flatten)]
        pool: Pool,
        /// The reinstalled node
        node: String,
        /// Its disk, if the path has changed; repeat it for each disk
        #[arg(long, value_name = "DEV")]
        disk: Vec<String>,
        /// Destroy existing data on its disk
        #[arg(long)]
        overwrite: bool,
    },
    /// With `true`, the disk may be one of a replicated pool.
    #[command(skip)]
    Import(NewPool, bool),
    /// Convert a pool to the latest format while it is in use. Earlier releases cannot open it afterwards
    Upgrade(Pool),
    /// Delete a pool that has no volumes
    Delete(Pool),
    /// Add or remove a floating address. Hosts reconnect, as after a move
    #[command(subcommand)]
    Address(AddressChange),
}

#[derive(Debug, Subcommand)]
pub enum AddressChange {
    /// Add an address. If it is on another network, membership, replication and the witness use that network too
    Add {
        #[command(flatten)]
        pool: Pool,
        /// An unused address, or one that the pool has
        #[arg(value_name = "IP[/PREFIX]")]
        address: ServiceAddress,
    },
    /// Remove an address
    Remove {
        #[command(flatten)]
        pool: Pool,
        /// The address
        address: ServiceAddress,
        /// Also stop using its network for membership, replication and the witness
        #[arg(long)]
        network: bool,
    },
}

#[derive(Debug, Args)]
pub struct Pool {
    /// The pool
    #[arg(value_parser = pool_name)]
    pub name: String,
    #[command(flatten)]
    pub run: RunOptions,
}

#[derive(Debug, Args)]
pub struct NewPool {
    #[command(flatten)]
    pub pool: Pool,
    /// The block device or file; repeat it for up to 32 disks. On one host, they add space but no redundancy
    #[arg(long, value_name = "DEV", required = true)]
    pub disk: Vec<String>,
    /// The name of the pool's iSCSI target, instead of a generated one
    #[arg(long, value_parser = target_name)]
    pub iqn: Option<String>,
}

pub fn target_name(name: &str) -> PoolResult<String> {
    names::check_target(name).map(|()| name.to_owned())
}

pub fn absolute(path: &str) -> Result<String> {
    Ok(std::path::absolute(path)
        .with_context(|| format!("invalid disk {path:?}"))?
        .to_string_lossy()
        .into_owned())
}

fn service_address(text: &str) -> PoolResult<ServiceAddress> {
    text.parse().map_err(|expected| ErrorKind::Invalid.error(format!("invalid address {text:?}: {expected}")))
}

fn replication(failover: Option<Failover>) -> PoolResult<Box<Replication>> {
    let Some(Failover { addresses, peer, peer_disks, shared: _, witness, quorum_disk, prefer, token_ms }) =
        failover
    else {
        return Ok(Box::default());
    };

    Ok(Box::new(Replication {
        peer,
        address: addresses.iter().map(|address| service_address(address)).collect::<PoolResult<_>>()?,
        witness,
        quorum_disk,
        peer_disk: peer_disks,
        prefer,
        token: token_ms.unwrap_or(Replication::DEFAULT_TOKEN_MS),
    }))
}

impl Procedure {
    /// The subcommand for a request to the helper.
    pub(super) fn of(pool: Pool, procedure: PoolProcedure) -> PoolResult<Procedure> {
        names::check_pool(&pool.name)?;

        Ok(match procedure {
            PoolProcedure::Create(api::NewPool {
                name: _,
                disks,
                overwrite,
                iqn,
                format: _,
                failover,
                encryption,
            }) => Procedure::Create {
                new: NewPool { pool, disk: disks, iqn },
                overwrite,
                shared: failover.as_ref().is_some_and(|failover| failover.shared),
                adopt: None,
                force: false,
                encryption: EncryptionOptions::of(encryption),
                replication: replication(failover)?,
            },
            PoolProcedure::AddPeer(api::NewPeer { failover, overwrite }) => {
                Procedure::AddPeer { pool, overwrite, replication: replication(Some(failover))? }
            }
            PoolProcedure::AddDisk(api::NewDisks { disks, peer_disks, overwrite }) => {
                Procedure::AddDisk { pool, disk: disks, peer_disk: peer_disks, overwrite }
            }
            PoolProcedure::Grow => Procedure::Grow(pool),
            PoolProcedure::Move(api::PoolMove { node }) => Procedure::Move { pool, node },
            PoolProcedure::ReplaceDisk(api::ReplacementDisk { disk, node, index, overwrite }) => {
                Procedure::ReplaceDisk {
                    pool,
                    disk,
                    old: index.map(|index| index.to_string()),
                    node,
                    overwrite,
                }
            }
            PoolProcedure::RemoveDisk(api::OldDisk { disk }) => {
                Procedure::RemoveDisk { pool, disk, cancel: false }
            }
            PoolProcedure::ReplaceNode(api::ReplacementNode { node, disks, overwrite }) => {
                Procedure::ReplaceNode { pool, node, disk: disks, overwrite }
            }
            PoolProcedure::Upgrade => Procedure::Upgrade(pool),
            PoolProcedure::AddAddress(api::NewAddress { address }) => {
                Procedure::Address(AddressChange::Add { pool, address: service_address(&address)? })
            }
            PoolProcedure::RemoveAddress(api::OldAddress { address, network }) => {
                Procedure::Address(AddressChange::Remove {
                    pool,
                    address: service_address(&address)?,
                    network,
                })
            }
            PoolProcedure::Delete => Procedure::Delete(pool),
        })
    }

    /// The pool, and whether data may be overwritten.
    pub(super) fn subject(&self) -> (&Pool, bool) {
        match self {
            Procedure::Create { new: NewPool { pool, .. }, overwrite, .. }
            | Procedure::AddPeer { pool, overwrite, .. }
            | Procedure::AddDisk { pool, overwrite, .. }
            | Procedure::ReplaceDisk { pool, overwrite, .. }
            | Procedure::ReplaceNode { pool, overwrite, .. } => (pool, *overwrite),
            Procedure::Grow(pool)
            | Procedure::Delete(pool)
            | Procedure::Upgrade(pool)
            | Procedure::Import(NewPool { pool, .. }, _)
            | Procedure::Move { pool, .. }
            | Procedure::RemoveDisk { pool, .. }
            | Procedure::Address(AddressChange::Add { pool, .. } | AddressChange::Remove { pool, .. }) => {
                (pool, false)
            }
        }
    }
}

impl PoolCommands<'_, '_, '_> {
    pub(super) fn setup(&self, Pool { name, run }: &Pool) -> PoolSetup {
        let observer = self.session.recorder.clone().map(|recorder| recorder as Arc<dyn Observer>);

        PoolSetup {
            name: name.clone(),
            format: None,
            further_disks: 0,
            encryption: None,
            overwrite: false,
            client: self.session.client.clone(),
            runner: Runner { observer, ..Runner::new(self.hosts(), *run) },
        }
    }

    pub(super) fn run_procedure(&mut self, procedure: Procedure) -> Result<()> {
        let (pool, overwrite) = procedure.subject();
        let is_new = matches!(procedure, Procedure::Create { adopt: None, .. });
        let format = self.session.t.variable(TEST_FORMAT_1).filter(|_| is_new).map(|_| 1);
        let encryption = match &procedure {
            Procedure::Create { encryption, .. } => encryption.source(),
            _ => None,
        };
        encryption.as_ref().map_or(Ok(()), pool_catalog::api::KeySource::check)?;
        let mut setup = PoolSetup { format, overwrite, encryption, ..self.setup(pool) };

        for question in &self.questions(&setup, &procedure)? {
            if !pool.run.dry_run {
                self.session.confirm(question)?;
            } else if let Some(recorder) = &self.session.recorder {
                recorder.question(question);
            }
        }

        let is_import = matches!(procedure, Procedure::Import(..));
        let result = self.call(&mut setup, procedure);

        let PoolSetup { name, runner, .. } = setup;
        for warning in &runner.warnings {
            self.session.warn(warning);
        }

        match result? {
            _ if runner.options.dry_run => self.show_dry_run(&runner.steps),
            Some(deletion) => self.session.deleted(&deletion, &format!("pool {name}")),
            None => {
                if is_import {
                    self.session.warn_of_host_conflicts(None);
                }

                // Wait for a pool that is moving.
                self.session.client.send(&name, typed::Pool)?;
                if is_new {
                    return self.show_new_pool(self.session.client.pool(&name)?);
                }
                self.show(&name, WaitOptions::default())
            }
        }
    }

    pub(super) fn show_dry_run(&mut self, steps: &[ShownStep]) -> Result<()> {
        let lines = steps.iter().map(ToString::to_string).chain(["Nothing was changed.".to_owned()]);

        self.session
            .show(&serde_json::json!({ "done": false, "steps": steps }), |_| Vec::from_iter(lines).join("\n"))
    }

    /// What the operator must confirm.
    fn questions(&self, setup: &PoolSetup, procedure: &Procedure) -> Result<Vec<String>> {
        let PoolSetup { name, client, .. } = setup;

        Ok(match procedure {
            Procedure::Import(NewPool { disk, .. }, _) => vec![format!(
                "Two hosts that serve the same disk destroy its data. Is {} unused on all other hosts?",
                joined(disk)
            )],
            Procedure::Address(AddressChange::Remove { address, network, .. }) => {
                let scope = if *network { ", and take its network out of the cluster" } else { "" };
                vec![format!("Hosts that use only {} will lose their volumes. Remove it{scope}?", address.ip)]
            }
            Procedure::RemoveDisk { disk, cancel: false, .. } if setup.check_removal(&absolute(disk)?)? => {
                vec![format!("Move the data off {disk}, take it out of pool {name}, and erase it?")]
            }
            Procedure::Delete(_) if client.definition(name)?.is_some() => {
                client.send(name, typed::Check(Edit::Retire(true)))?;
                vec![format!("Delete pool {name}, with the hosts and tokens that are limited to it?")]
            }
            _ => Vec::new(),
        })
    }

    fn replace_disk(&self, setup: &mut PoolSetup, replacement: DiskReplacement<'_>) -> Result<()> {
        let name = setup.name.clone();
        if self.definition(&name)?.kind != PoolKind::Local {
            let skip = "the old disk may have the only good copy of a block; to skip the scrub, run `drbdadm detach` on its node";
            return setup.replace_disk(replacement, Some(&|| self.check_by_scrub(&name).context(skip)));
        }

        let progress = self.session.progress("copy the data to the new disk");
        let result = setup.replace_local_disk(replacement, &|done, total| progress.set(done, total));

        progress.done();
        result
    }

    /// Returns the outcome of a deletion.
    fn call(&self, setup: &mut PoolSetup, procedure: Procedure) -> Result<Option<Outcome>> {
        let all_absolute =
            |paths: &[String]| paths.iter().map(|path| absolute(path)).collect::<Result<Vec<_>>>();
        let local_disk = |new: NewPool| {
            all_absolute(&new.disk).map(|mut paths| LocalDisk {
                path: paths.remove(0),
                more_paths: paths,
                target: new.iqn,
            })
        };

        match procedure {
            Procedure::Create { mut new, shared: true, adopt, force, replication, .. } => {
                anyhow::ensure!(new.disk.len() == 1, "a shared pool has one disk; combine them in the array");
                setup.create_shared(
                    LocalDisk { path: new.disk.remove(0), more_paths: Vec::new(), target: new.iqn },
                    adopt,
                    force,
                    &replication,
                )?;
            }
            Procedure::AddDisk { disk, peer_disk, .. } => {
                setup.add_disks(&all_absolute(&disk)?, &peer_disk)?;
            }
            Procedure::Create { new, replication, .. } => setup.create(local_disk(new)?, *replication)?,
            Procedure::Import(new, accepts_copy) => setup.import(local_disk(new)?, accepts_copy)?,
            Procedure::Upgrade(Pool { name, run }) => {
                setup.upgrade()?;
                if !run.dry_run {
                    self.wait_for_checksums_on_disks(&name)?;
                }
            }
            Procedure::AddPeer { pool, replication, .. } => {
                setup.add_peer(*replication, &|| self.check_by_scrub(&pool.name))?;
            }
            Procedure::Grow(_) => setup.grow()?,
            Procedure::Move { node, .. } => setup.relocate(&node)?,
            Procedure::ReplaceDisk { disk, old, node, .. } => {
                self.replace_disk(
                    setup,
                    DiskReplacement { node: node.as_deref(), old: old.as_deref(), path: &absolute(&disk)? },
                )?;
            }
            Procedure::RemoveDisk { disk, cancel: true, .. } => setup.cancel_removal(&absolute(&disk)?)?,
            Procedure::RemoveDisk { disk, .. } => {
                let progress = self.session.progress("move the data to the other disks");
                let result = setup.remove_disk(&absolute(&disk)?, &|done, total| progress.set(done, total));

                progress.done();
                result?;
            }
            Procedure::ReplaceNode { pool: Pool { name, .. }, node, disk, overwrite } => {
                if overwrite {
                    self.check_no_known_damage(&name)?;
                }
                setup.replace_node(&node, disk)?;
            }
            Procedure::Address(AddressChange::Add { address, .. }) => setup.add_address(address)?,
            Procedure::Address(AddressChange::Remove { address, network, .. }) => {
                setup.remove_address(address.ip, network)?;
            }
            Procedure::Delete(_) => return setup.delete().map(Some),
        }
        Ok(None)
    }
}
