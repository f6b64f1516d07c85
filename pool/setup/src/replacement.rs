//! Replaces a pool's disks and nodes.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base::shell_command;
use pool_api::operations::{DiskAction, NewDisk, PoolDefinition, PoolKind};
use pool_catalog::api::typed;
use replicator_cli::admin::ReplicaChange;
use replicator_formats::wire::DiskState;

use crate::cluster::facts::{DiskUsage, FactsRequest};
use crate::cluster::replicated::{ReplicatedSpec, check_disk_path};
use crate::cluster::service::{ServiceSpec, replica_clone};
use crate::cluster::steps::{Plan, Step};
use crate::disks::is_same_file;
use crate::replicated::ReplicaNode;
use crate::setup::PoolSetup;

/// How long an attach that the cluster has started may take.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// Which disk replaces which.
#[derive(Clone, Copy, Debug)]
pub struct DiskReplacement<'a> {
    /// The node that has both, unless that is this one.
    pub node: Option<&'a str>,
    /// The old disk's number or path. It is needed if the pool has several disks, unless exactly one has failed.
    pub old: Option<&'a str>,
    /// The new disk.
    pub path: &'a str,
}

impl PoolSetup {
    fn replicated_definition(&self) -> Result<PoolDefinition> {
        Some(self.definition()?)
            .filter(|pool| pool.kind == PoolKind::Replicated)
            .with_context(|| format!("pool {} is not replicated", self.name))
    }

    /// Sorts a reinstalled peer's disks so that each is paired with the local disk that it is a copy of.
    fn match_disks(
        &self,
        local: &ReplicaNode,
        peer: &ReplicaNode,
        mut paths: Vec<String>,
    ) -> Result<Vec<String>> {
        let pv_uuid =
            |node: &ReplicaNode, request| self.runner.hosts.facts(&node.host, request).ok()?.disk.pv_uuid;
        let mut found =
            Vec::from_iter(paths.iter().map(|path| {
                pv_uuid(peer, FactsRequest { disk: Some(path.clone()), ..FactsRequest::default() })
            }));

        for (volume, disk) in local.disks.iter().enumerate() {
            let own = self.facts(local, volume, Some(disk))?.disk.pv_uuid;
            if let Some(index) = found.iter().position(|uuid| uuid.is_some() && *uuid == own) {
                paths.swap(volume, index);
                found.swap(volume, index);
            }
        }

        Ok(paths)
    }

    /// Sets up the peer again after it was reinstalled with the same name and address. `disks` are its disks, if their paths have changed.
    pub fn replace_node(&mut self, node: &str, disks: Vec<String>) -> Result<()> {
        let PoolDefinition { name, target, .. } = self.replicated_definition()?;
        let (_, [local, peer]) = self.replica()?;
        ensure!(
            peer.is_called(node),
            "this node's peer is {}, not {node}; run this command on the surviving node",
            peer.host.name
        );
        let count = local.disks.len();
        ensure!(
            disks.is_empty() || disks.len() == count,
            "expected as many disks of {node} as the pool has, which is {count}, but got {}",
            disks.len()
        );
        for volume in 0..count {
            ensure!(
                self.facts(&local, volume, None)?.replica == Some(DiskState::UpToDate),
                "this node's copy is not up to date; see `{}`",
                shell_command!("plinth replica explain {}", name)
            );
        }

        let resources = tool::query::<replicator_api::op::View>(&self.root())?;
        ensure!(
            !disks.is_empty() || !resources.iter().any(|other| other.name == name && other.has_split_brain()),
            "the pool has a split brain with {node}; see `{}` to discard that node's data, or give it new disks with --disk",
            shell_command!("plinth replica explain {}", name)
        );

        let has_new_paths = !disks.is_empty();
        let mut paths = if has_new_paths { disks } else { peer.disks.clone() };
        if count > 1 {
            paths = self.match_disks(&local, &peer, paths)?;
        }

        // If the peer had a newer configuration, that was lost with its system disk.
        if !self.is_dry_run() {
            tool::request::<ha_api::state::AcceptLoss>(&self.root(), &(), tool::SHORT_REQUEST_TIMEOUT)?;
        }

        let replaces_peer_disk = has_new_paths || paths != peer.disks;
        let mut pairs = Vec::from_iter(local.disks.into_iter().zip(paths).map(<[String; 2]>::from));
        let [disk, peer_disk] = pairs.remove(0);
        self.complete(&ReplicatedSpec {
            service: ServiceSpec { name, iqn: Some(target), ..ServiceSpec::default() },
            peer: peer.host.name,
            disk,
            peer_disk: Some(peer_disk),
            more_disks: pairs,
            replaces_peer_disk,
            overwrite: self.overwrite,
            ..ReplicatedSpec::default()
        })
    }

    fn ambiguous_disk(&self) -> String {
        format!(
            "pool {} has several disks; name the one to replace with --old, and see `{}`",
            self.name,
            shell_command!("plinth pool show {}", self.name)
        )
    }

    /// Copies a disk of a single-host pool to a new one, and waits for that. `progress` gets the processed and the total bytes.
    pub fn replace_local_disk(
        &mut self,
        DiskReplacement { node, old, path }: DiskReplacement<'_>,
        progress: &dyn Fn(u64, u64),
    ) -> Result<()> {
        ensure!(node.is_none(), "--node needs a replicated pool");
        let details = self.client.send(&self.name, typed::Pool)?;
        let members = &details.disks;
        let find = |path: &str| members.iter().position(|member| is_same_file(&member.device, path));
        let named =
            old.and_then(|old| old.parse().ok().filter(|index| *index < members.len()).or_else(|| find(old)));

        if let Some(index) = find(path) {
            ensure!(named.is_none_or(|named| named == index), "{path} is already disk {index} of the pool");
            if !self.finish_erasure()? {
                self.warn(format!("the pool already uses {path}, so nothing was changed"));
            }
            return Ok(());
        }

        let index = match old {
            Some(old) => named.with_context(|| format!("the pool has no disk {old}"))?,
            None if members.len() == 1 => 0,
            None => bail!(self.ambiguous_disk()),
        };
        if self.is_dry_run() {
            let new = self.disk_facts(&crate::cluster::steps::Host::local(), path)?.disk;
            pool_catalog::api::PoolDetails::check_new_disk(path, new.bytes, members[index].size_bytes)?;
        }

        let request = self.disk_request(DiskAction::Replace(
            index,
            NewDisk { path: path.to_owned(), overwrite: self.overwrite },
        ));
        let description = format!("copy {} to {path}, and erase it", members[index].device);
        self.release_and_erase(vec![members[index].device.clone()], |setup| {
            setup
                .runner
                .perform(&description, || {
                    while !setup.client.manage_disk(&request)?.changed {
                        if let Some(disk) = setup.client.send(&setup.name, typed::Pool)?.disks.get(index) {
                            progress(disk.copied_bytes.unwrap_or(0), disk.size_bytes);
                        }
                        std::thread::sleep(tool::POLL_INTERVAL);
                    }
                    Ok(())
                })
                .map(drop)
        })
    }

    /// The volume whose disk on `node` is to be replaced.
    fn choose_volume(
        &self,
        node: &ReplicaNode,
        DiskReplacement { old, path, .. }: DiskReplacement<'_>,
    ) -> Result<usize> {
        let count = node.disks.len();
        if let Some(old) = old {
            let found = match old.parse() {
                Ok(volume) => Some(volume).filter(|volume| *volume < count),
                // A failed disk may have lost its name.
                Err(_) => self
                    .find_volume(node, old)
                    .unwrap_or_else(|_| node.disks.iter().position(|disk| disk == old)),
            };
            return found.with_context(|| format!("the pool has no disk {old} on {}", node.host.name));
        }
        if count == 1 {
            return Ok(0);
        }

        let mut failed = Vec::new();
        for volume in 0..count {
            failed.extend(self.facts(node, volume, None)?.replica.is_none().then_some(volume));
        }

        match failed[..] {
            [volume] => Ok(volume),
            _ => self.find_volume(node, path)?.with_context(|| self.ambiguous_disk()),
        }
    }

    /// Gives a replicated pool a new disk, and erases the old one after the resync. `scrub` runs first if the old disk is up to date.
    pub fn replace_disk(
        &mut self,
        replacement: DiskReplacement<'_>,
        scrub: Option<&dyn Fn() -> Result<()>>,
    ) -> Result<()> {
        let DiskReplacement { node, path, .. } = replacement;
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

        let volume = self.choose_volume(old, replacement)?;
        let replica = file.volume(volume);

        let request = FactsRequest { is_replacement: true, ..self.facts_request(volume, Some(path)) };
        let own = self.runner.hosts.facts(&old.host, request)?;
        match &own.disk.usage {
            Some(DiskUsage::Other(user)) => bail!("another resource uses {path}: {user}"),
            Some(DiskUsage::OtherVolume(other)) => bail!("{path} is already disk {other} of the pool"),
            Some(DiskUsage::Own) if own.replica.is_some() => {
                if !self.erase_retired_disks()? {
                    self.warn(format!("the pool already uses {path}, so nothing was changed"));
                }
                return Ok(());
            }
            _ => {}
        }

        let other = self.facts(source, volume, None)?;
        let new = &own.disk;
        // An interrupted run leaves metadata, but no data.
        let is_resumed =
            new.usage == Some(DiskUsage::Own) && new.has_metadata && !new.is_consistent && !new.start_is_used;
        ensure!(
            own.engines.is_some(),
            "plinthd is not running on {}; start it, or see `plinth pool replace-node`",
            old.host.name
        );
        ensure!(
            other.replica == Some(DiskState::UpToDate),
            "the copy on {} is not up to date, so the data would be lost; see `{}`",
            source.host.name,
            shell_command!("plinth replica explain {}", name)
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
        file.set_disk(old.side, volume, new.renamed_to.as_deref().unwrap_or(path))?;

        if let Some(scrub) = scrub
            && own.replica == Some(DiskState::UpToDate)
        {
            // A scrub can take hours, so the checks are repeated.
            self.runner.perform("scrub the pool", scrub)?;
            return self.replace_disk(replacement, None);
        }

        if own.replica == Some(DiskState::UpToDate) {
            self.warn_of_failover(old, source)?;
        }
        if let Some(retired) = &new.replaces {
            self.record_retired_disk(old, volume, retired)?;
        }

        let mut plan = Plan::default();
        if new.has_data {
            plan.add(&old.host, new.wipe_step(path));
        }
        if own.replica.is_some() {
            plan.add(&old.host, replica.step(ReplicaChange::Detach));
            self.runner.apply(&std::mem::take(&mut plan))?;

            let retired = own.attached_disk.as_ref().unwrap_or(&old.disks[volume]);
            self.runner.apply_or_warn(
                &old.host,
                &Step::RetireDisk(retired.clone()),
                &format!("remove or erase {retired}, because it could not be marked as outdated"),
            );
        }

        plan.add(&peer.host, file.write_step());
        plan.add(&local.host, file.write_step());
        plan.add(&old.host, replica.step(ReplicaChange::CreateMetadata));
        self.runner.apply(&std::mem::take(&mut plan))?;

        if own.replica.is_some() || own.is_diskless {
            self.attach_replacement(old, volume, path, replica.step(ReplicaChange::Attach))?;
        }
        plan.add(&old.host, Step::CleanUp(replica_clone(&name)));
        self.runner.apply(&plan)?;

        self.erase_retired_disks().map(drop)
    }

    /// The cluster moves a pool away from a node that lacks an up-to-date disk.
    fn warn_of_failover(&mut self, old: &ReplicaNode, other: &ReplicaNode) -> Result<()> {
        if self.client.pool(&self.name)?.node.is_some_and(|serving| old.is_called(&serving)) {
            self.warn(format!(
                "replacing a disk of the serving node {} can move the pool to {}, which pauses I/O until the hosts have reconnected",
                old.host.name, other.host.name
            ));
        }

        Ok(())
    }

    /// The cluster may attach the new disk first, when it restarts the replica or retries a missing disk. `attach` fails then.
    fn attach_replacement(
        &mut self,
        node: &ReplicaNode,
        volume: usize,
        path: &str,
        attach: Step,
    ) -> Result<()> {
        let mut plan = Plan::default();
        plan.add(&node.host, attach);
        let Err(error) = self.runner.apply(&plan) else { return Ok(()) };

        let is_attached = || match self.facts(node, volume, Some(path)) {
            Ok(facts) if facts.disk.usage == Some(DiskUsage::Own) && facts.replica.is_some() => Ok(()),
            _ => Err(()),
        };
        tool::retry(Some(ATTACH_TIMEOUT), is_attached).map_err(|()| error)
    }
}
