//! Adds disks to a pool that is in use.
//!
//! A replicated pool gets a further volume. Its metadata is created before drbd.conf lists it, and says that it is up to date, so the pool
//! can start and fail over wherever the procedure is interrupted.

use anyhow::{Context as _, Result, bail, ensure};
use base::random::SeededRandom;
use base::{Entropy, shell_command};
use pool_api::operations::{DISKS_MAX, DiskAction, NewDisk, PoolKind};
use pool_catalog::ErrorKind;
use pool_catalog::api::{DiskChange, PoolDetails, typed};
use replicator_cli::admin::ReplicaChange;
use replicator_formats::wire::DiskState;

use crate::cluster::facts::{DiskUsage, FactsRequest, HostFacts};
use crate::cluster::pairing::{PairedDisk, waste_warning};
use crate::cluster::replicated::check_disk_path;
use crate::cluster::resource_file::{self, ResourceFile};
use crate::cluster::steps::{Host, Plan, Step};
use crate::replicated::{ReplicaNode, check_size};
use crate::setup::PoolSetup;

pub(crate) fn is_same_file(a: &str, b: &str) -> bool {
    a == b || std::fs::canonicalize(a).is_ok_and(|a| std::fs::canonicalize(b).is_ok_and(|b| a == b))
}

/// Pairs each of this host's disks with one of the peer's, which by default has the same path.
pub(crate) fn pair_disks(paths: &[String], peer_paths: &[String]) -> Result<Vec<[String; 2]>> {
    let invalid = |message: String| ErrorKind::Invalid.error(message);
    let peer_paths = if peer_paths.is_empty() { paths } else { peer_paths };
    ensure!(paths.len() <= DISKS_MAX, invalid(format!("too many disks: the limit is {DISKS_MAX}")));
    ensure!(
        peer_paths.len() == paths.len(),
        invalid(format!(
            "expected one disk of the peer for each of {}, but got {}",
            paths.join(", "),
            peer_paths.len()
        ))
    );

    for index in 0..paths.len() {
        let is_repeated = paths[..index].iter().any(|other| is_same_file(other, &paths[index]));
        ensure!(!is_repeated, invalid(format!("the disk {} is given twice", paths[index])));
        ensure!(
            !peer_paths[..index].contains(&peer_paths[index]),
            invalid(format!("the disk {} is given twice", peer_paths[index]))
        );
    }

    Ok(paths.iter().zip(peer_paths).map(|(path, peer_path)| [path.clone(), peer_path.clone()]).collect())
}

/// The data generation of a new volume. A repeated attempt gets the same one.
fn blank_generation(pool_uuid: &str, volume: usize) -> u64 {
    let seed = pool_uuid
        .bytes()
        .fold(volume as u64, |seed, byte| SeededRandom::new(seed ^ u64::from(byte)).next_u64());

    (seed | 1 << 62) & !1
}

impl PoolSetup {
    pub(crate) fn warn_of_no_redundancy(&mut self) {
        self.warn(format!(
            "several disks on one host add no redundancy: if any of them fails, pool {} is lost; for a second copy, see `{}`", self.name, shell_command!("plinth pool add-peer {}", self.name)));
    }

    fn check_new_disk(
        &self,
        host: &Host,
        path: &str,
        facts: &HostFacts,
        generation: Option<u64>,
    ) -> Result<()> {
        let disk = &facts.disk;
        if let Some(DiskUsage::Other(user)) = &disk.usage {
            bail!("{}: {path} is already used by {user}", host.name);
        }
        if let Some(DiskUsage::OtherVolume(volume)) = &disk.usage {
            bail!("{}: {path} is already disk {volume} of pool {}", host.name, self.name);
        }

        let is_resumed = !disk.start_is_used
            && generation.is_some_and(|generation| disk.generations.contains(&generation));
        ensure!(
            !disk.has_data || self.overwrite || is_resumed,
            "{}: {path} contains data; use --overwrite to discard it",
            host.name
        );
        check_size(disk.bytes).with_context(|| format!("{}: {path}", host.name))
    }

    /// The facts of a disk that no replica uses.
    pub(crate) fn disk_facts(&self, host: &Host, path: &str) -> Result<HostFacts> {
        self.runner.hosts.facts(host, FactsRequest { disk: Some(path.to_owned()), ..FactsRequest::default() })
    }

    /// Checks the disks that a new pool will get after its first ones, before anything is changed.
    pub(crate) fn check_further_disks(
        &mut self,
        pairs: &[[String; 2]],
        peer: Option<&str>,
        chosen_target: Option<&str>,
    ) -> Result<()> {
        let hosts = Vec::from_iter([Host::local()].into_iter().chain(peer.map(Host::remote)));

        for pair in &pairs[1..] {
            let mut disks = Vec::new();
            for (host, path) in hosts.iter().zip(pair) {
                if peer.is_some() {
                    check_disk_path(path)?;
                }
                let facts = self.disk_facts(host, path)?;
                self.check_new_disk(host, path, &facts, None)?;
                if let Some(chosen) = chosen_target {
                    facts.disk.earlier_target.check(chosen, path).with_context(|| host.name.clone())?;
                }

                disks.push(PairedDisk { node: &host.name, path, bytes: facts.disk.bytes });
            }

            // A real run warns when it adds the pair.
            if self.is_dry_run() {
                self.runner.warnings.extend(disks.try_into().ok().and_then(waste_warning));
            }
        }

        Ok(())
    }

    /// Adds disks, unless the pool has them.
    pub fn add_disks(&mut self, paths: &[String], peer_paths: &[String]) -> Result<()> {
        let kind = self.definition()?.kind;
        ensure!(kind == PoolKind::Replicated || peer_paths.is_empty(), "--peer-disk needs a replicated pool");

        for pair in pair_disks(paths, peer_paths)? {
            self.add_disk(&pair, None)?;
        }
        if kind == PoolKind::Local {
            self.warn_of_no_redundancy();
        }

        Ok(())
    }

    /// `index` is the number that the disk must get.
    pub(crate) fn add_disk(&mut self, pair: &[String; 2], index: Option<usize>) -> Result<()> {
        let name = self.name.clone();
        let kind = self.definition()?.kind;
        ensure!(
            kind != PoolKind::Shared,
            "a shared pool has one disk; enlarge it, and run `{}`",
            shell_command!("plinth pool grow {}", name)
        );

        let details = self.client.send(&name, typed::Pool)?;
        let count = details.disks.len();
        details.check_no_removal()?;
        ensure!(
            details.format > Some(1),
            "pool {name} has format 1; run `{}` first",
            shell_command!("plinth pool upgrade {}", name)
        );

        let member = match kind {
            PoolKind::Replicated => {
                self.find_volume(&self.replica()?.1[0], &pair[0])?.filter(|volume| *volume < count)
            }
            _ => details.disks.iter().position(|disk| is_same_file(&disk.device, &pair[0])),
        };
        if member.is_some() {
            self.runner.warnings.extend(index.is_none().then(|| format!("the pool already has {}", pair[0])));
            return Ok(());
        }
        ensure!(
            index.is_none_or(|index| index == count),
            "pool {name} already exists with other disks; see `plinth pool add-disk`"
        );
        ensure!(count < DISKS_MAX, "too many disks in the pool: the limit is {DISKS_MAX}");

        if kind == PoolKind::Replicated {
            return self.add_pair(pair, &details);
        }
        if self.is_dry_run() {
            let facts = self.disk_facts(&Host::local(), &pair[0])?;
            self.check_new_disk(&Host::local(), &pair[0], &facts, None)?;
        }

        let disk = NewDisk { path: pair[0].clone(), overwrite: self.overwrite };
        self.manage_disk(&format!("format {}, and add it to the pool", pair[0]), DiskAction::Add(disk))
            .map(drop)
    }

    /// The volume whose disk currently has this name on a node.
    pub(crate) fn find_volume(&self, node: &ReplicaNode, path: &str) -> Result<Option<usize>> {
        let request =
            FactsRequest { is_replacement: true, ..self.facts_request(usize::from(u16::MAX), Some(path)) };

        Ok(match self.runner.hosts.facts(&node.host, request)?.disk.usage {
            Some(DiskUsage::OtherVolume(volume)) => Some(volume.into()),
            _ => None,
        })
    }

    /// Checks a node's new disk, and returns the node's facts.
    fn examine_new_disk(
        &self,
        node: &ReplicaNode,
        volume: usize,
        path: &str,
        generation: u64,
    ) -> Result<HostFacts> {
        check_disk_path(path)?;

        let facts = self.runner.hosts.facts(
            &node.host,
            FactsRequest { is_replacement: true, ..self.facts_request(volume, Some(path)) },
        )?;
        let is_own = facts.disk.usage == Some(DiskUsage::Own);
        if !is_own && let Some(attached) = &facts.attached_disk {
            bail!(
                "{attached} on {} has not been added completely; repeat that command first",
                node.host.name
            );
        }
        if facts.replica.is_none() {
            self.check_new_disk(&node.host, path, &facts, Some(generation))?;
        }

        Ok(facts)
    }

    /// Fails if a pair is degraded. An interrupted attempt can be the cause of that, because the nodes cannot connect while only one has the volume.
    fn check_pairs(&self, nodes: &[ReplicaNode; 2], count: usize) -> Result<()> {
        for node in nodes {
            if self.facts(node, count, None)?.replica.is_some() {
                return Ok(());
            }
        }

        for (node, volume) in nodes.iter().flat_map(|node| (0..count).map(move |volume| (node, volume))) {
            let is_current = self.facts(node, volume, None)?.replica == Some(DiskState::UpToDate);
            ensure!(
                is_current,
                "disk {volume} is not up to date on {}; see `{}`",
                node.host.name,
                shell_command!("plinth pool show {}", self.name)
            );
        }

        Ok(())
    }

    fn list_volume(
        file: &mut ResourceFile,
        volume: usize,
        nodes: &[ReplicaNode; 2],
        facts: &[HostFacts; 2],
        pair: &[String; 2],
    ) -> Result<()> {
        let mut disks = [""; 2];
        let mut existing = Vec::new();
        for ((node, facts), path) in nodes.iter().zip(facts).zip(pair) {
            disks[node.side] = facts.disk.renamed_to.as_ref().unwrap_or(path);
            existing.extend(
                resource_file::parse("drbd.conf", &facts.resources)?
                    .into_iter()
                    .filter(|other| other.name != file.replica.name),
            );
        }

        if file.volume_count() == volume {
            return file.add_volume(disks, &existing);
        }
        for (node, _) in nodes.iter().zip(facts).filter(|(_, facts)| facts.replica.is_none()) {
            file.set_disk(node.side, volume, disks[node.side])?;
        }

        Ok(())
    }

    fn add_pair(&mut self, pair: &[String; 2], details: &PoolDetails) -> Result<()> {
        let (mut file, nodes) = self.replica()?;
        let volume = details.disks.len();
        let generation = blank_generation(&details.uuid, volume);
        ensure!(
            file.volume_count() >= volume,
            "{} lacks some of the pool's disks; copy it from the other node",
            resource_file::path(&self.name)
        );

        self.check_pairs(&nodes, volume)?;
        let facts = [
            self.examine_new_disk(&nodes[0], volume, &pair[0], generation)?,
            self.examine_new_disk(&nodes[1], volume, &pair[1], generation)?,
        ];
        let disk_bytes = facts[0].disk.bytes.min(facts[1].disk.bytes);
        PoolSetup::list_volume(&mut file, volume, &nodes, &facts, pair)?;

        let disk = |side: usize| PairedDisk {
            node: &nodes[side].host.name,
            path: &pair[side],
            bytes: facts[side].disk.bytes,
        };
        self.runner.warnings.extend(waste_warning([disk(0), disk(1)]));

        let mut plan = Plan::default();
        for ((node, facts), path) in
            nodes.iter().zip(&facts).zip(pair).filter(|((_, facts), _)| facts.replica.is_none())
        {
            let identity = facts.disk.identity.clone();
            plan.add(
                &node.host,
                Step::CreateBlankVolume { path: path.clone(), identity, generation, disk_bytes },
            );
        }
        for node in nodes.iter().rev() {
            plan.add(&node.host, file.write_step());
        }
        for node in nodes.iter().rev() {
            plan.add(&node.host, file.replica.step(ReplicaChange::Adjust));
        }
        plan.add(&nodes[0].host, Step::WaitForPeer(file.replica.clone()));
        self.runner.apply(&plan)?;

        let description = format!("format {}, and add it to the pool", file.volume(volume).device());
        self.runner
            .perform(&description, || {
                Ok(self.client.send(&self.name, typed::Disks(DiskChange::Add(volume)))?)
            })
            .map(drop)
    }
}
