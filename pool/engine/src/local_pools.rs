//! The pools that only this node serves, and the file that lists them.
//!
//! A pool exists once the file lists it. Its disk is claimed before that, and formatted afterwards by its worker, so a restarted daemon
//! completes an interrupted creation.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use base::lock;
use linux::disks::{self, DiskUser};
use pool_api::operations::{
    COMMAND_TIMEOUT, DiskAction, DiskRequest, INITIAL_FORMAT, LocalDisk, PoolDefinition, PoolKind,
};
use pool_catalog::api::{Edit, KeySource, typed};
use pool_catalog::{ErrorKind, PoolResult, names};
use pool_store::layout::{self, DiskContents};
use reactor::SystemEntropy;
use runtime::state;
use scrub::ChecksumFiles;
use serde::{Deserialize, Serialize};

use crate::claims::target_names;
use crate::config::PoolConfig;
use crate::disk_names;
use crate::disks::{FormatOptions, PoolDisk, check_unreplicated};
use crate::manager::{PoolManager, check_distinct};
use crate::{erasure, import, integrity};

const FILE: &str = "/var/lib/plinth/pools";
const POOLS_MAX: usize = 64;
/// How long an export waits for a pool that is being opened.
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Serialize, Deserialize)]
struct LocalPool {
    disk: String,
    uuid: String,
    target: String,
    is_released: bool,
    #[serde(default)]
    format: Option<u32>,
    #[serde(default)]
    further_disks: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    encryption: Option<KeySource>,
    /// The last one may not be a member yet.
    #[serde(default)]
    more_disks: Vec<String>,
}

impl LocalPool {
    /// The recorded names of its disks, in order.
    fn recorded_disks(&self) -> impl Iterator<Item = &String> {
        [&self.disk].into_iter().chain(&self.more_disks)
    }

    /// The current names of its disks. A missing one keeps its recorded name.
    fn current_disks(&self, root: &base::Root, name: &str) -> Vec<String> {
        let resolve = |(index, path): (usize, &String)| {
            disk_names::resolve(root, &DiskUser::of_pool(name, index), path, Some((&self.uuid, index)))
                .unwrap_or_else(|_| path.clone())
        };

        self.recorded_disks().enumerate().map(resolve).collect()
    }
}

#[derive(Default, Serialize, Deserialize)]
struct LocalPools {
    pools: BTreeMap<String, LocalPool>,
}

impl state::Stored for LocalPools {
    const VERSION: u32 = 1;
}

fn config((name, pool): (String, LocalPool)) -> PoolConfig {
    let LocalPool { disk, uuid, target, is_released, format, further_disks, encryption, more_disks } = pool;
    let kind = if is_released { PoolKind::Released } else { PoolKind::Local };

    PoolConfig {
        definition: PoolDefinition { name, device: disk, more_devices: more_disks, target, kind },
        further_disks,
        encryption,
        uuid: Some(uuid),
        portals: Vec::new(),
        accepts_node_addresses: false,
        incarnation: None,
        format,
        is_imported: false,
    }
}

fn remove_checksums(files: &ChecksumFiles) -> PoolResult {
    files.remove_all().map_err(|e| ErrorKind::Storage.error(e))
}

pub(crate) fn is_same_file(a: &Path, b: &Path) -> bool {
    a == b || a.canonicalize().is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b))
}

/// Claims a disk for a new pool, and returns the pool's UUID.
fn claim_disk(disk: &PoolDisk, path: &str, overwrites: bool) -> PoolResult<String> {
    let refuse = |reason: &str| Err(ErrorKind::Refused.error(format!("{path} {reason}")));

    match layout::probe(disk) {
        _ if overwrites => {}
        Ok(DiskContents::Pool { name, is_clustered: true, .. }) => {
            return refuse(&format!(
                "belongs to the clustered pool {name}, and cannot be used alone; see `plinth pool import`"
            ));
        }
        Ok(DiskContents::Pool { name, .. }) => {
            return refuse(&format!(
                "holds pool {name}; use `plinth pool import` to serve it, or --overwrite to destroy it"
            ));
        }
        Ok(DiskContents::Claimed(_)) => {}
        Ok(DiskContents::Empty) if disk.is_blank()? => {}
        Ok(_) => return refuse("contains data; use --overwrite to destroy it"),
        Err(error) => return Err(error),
    }

    let uuid = layout::claim(disk, &mut SystemEntropy)?;
    layout::erase(disk, disk.tail())?;
    Ok(uuid)
}

impl PoolManager {
    fn read_local(&self) -> PoolResult<LocalPools> {
        Ok(state::read(&self.host()?.root().join(FILE))
            .map_err(|e| ErrorKind::Storage.error(e))?
            .unwrap_or_default())
    }

    fn write_local(&self, pools: &LocalPools) -> PoolResult {
        state::write(&self.host()?.root().join(FILE), pools, 0o644)
            .map_err(|e| ErrorKind::Storage.error(e))?;

        self.router.announce(self);
        self.announce_targets(pools)
    }

    /// Makes the target defer logins to pools that are not open yet. Initiators abandon their disks after "not found".
    fn announce_targets(&self, local: &LocalPools) -> PoolResult {
        self.host()?
            .service_targets()
            .set_local_pool_names(local.pools.values().map(|pool| pool.target.as_str()));
        Ok(())
    }

    pub(crate) fn local_configs(&self) -> PoolResult<Vec<PoolConfig>> {
        Ok(self.read_local()?.pools.into_iter().map(config).collect())
    }

    /// Changes the paths of a pool's disks, in the file and for its worker.
    pub(crate) fn record_disks(&self, name: &str, change: impl FnOnce(&mut Vec<String>)) -> PoolResult {
        let mut local = self.read_local()?;
        let pool = local.pools.get_mut(name).ok_or_else(|| pool_api::unknown_pool(name))?;
        let mut paths = Vec::from_iter(pool.recorded_disks().cloned());
        change(&mut paths);

        let count = paths.len();
        pool.disk = paths.remove(0);
        pool.more_disks = paths;
        let definition = config((name.to_owned(), pool.clone())).definition;
        self.write_local(&local)?;

        if let Some(worker) = self.worker(name) {
            worker.set_definition(definition);
        }

        let is_surplus = |binding: &disks::Binding| matches!(&binding.user, DiskUser::PoolDisk(pool, index) if pool == name && *index >= count);
        disks::forget(self.host()?.root(), &is_surplus).map(drop).map_err(|e| ErrorKind::Storage.error(e))
    }

    /// Starts the local pools that are not running. Does not wait for their disks.
    pub fn start_local_pools(&self) -> PoolResult {
        let _guard = lock(&self.local_changes);
        let local = self.read_local()?;
        self.announce_targets(&local)?;

        for (name, pool) in local.pools {
            if !pool.is_released {
                self.start_worker(config((name, pool)))?;
            }
        }

        Ok(())
    }

    pub(crate) fn manage_disk(&self, request: &DiskRequest) -> PoolResult<bool> {
        let DiskRequest { pool, action, format, further_disks, index, encryption } = request;
        if let Some(format) = format.filter(|format| !(1..=INITIAL_FORMAT).contains(format)) {
            return Err(
                ErrorKind::Invalid.error(format!("invalid format {format}: expected 1 to {INITIAL_FORMAT}"))
            );
        }

        names::check_pool(pool)?;
        let _guard = lock(&self.local_changes);
        match action {
            DiskAction::Create(disk)
            | DiskAction::Overwrite(disk)
            | DiskAction::Import(disk)
            | DiskAction::ImportCopy(disk) => self.add_local(request, disk),
            DiskAction::Add(disk) => self.add_local_disk(pool, disk),
            DiskAction::Replace(index, disk) => self.replace_local_disk(pool, *index, disk),
            DiskAction::ReleaseRemoved => self.release_local_disk(pool),
            DiskAction::Forget => {
                self.check_undamaged(pool)?;
                self.hand_over(pool)?;
                self.record_export(pool)?;
                Ok(self.remove_local(pool)?.is_some())
            }
            DiskAction::Delete => self.delete_local(pool),
            DiskAction::SetChecksums(enabled, every) => self.set_checksums(pool, *enabled, *every),
            DiskAction::Release => self.release_local(pool),
            DiskAction::EraseReplica(_) | DiskAction::EraseShared(_)
                if self.definitions()?.iter().any(|other| other.name == *pool) =>
            {
                Err(ErrorKind::InUse.error(format!("pool {pool} still exists")))
            }
            DiskAction::EraseReplica(disk) => {
                let disk = &disk_names::resolve(
                    self.host()?.root(),
                    &DiskUser::Replica(pool.clone(), *index),
                    disk,
                    None,
                )?;

                let disk = PoolDisk::open_former_replica(&*self.host()?, disk)?;
                let was_erased = self.host()?.key_store().erase_pool(&*disk, || disk.erase(pool))?;
                let directory = self.host()?.root().join(scrub::DIRECTORY);
                remove_checksums(&ChecksumFiles::of_replica(&directory, pool, *index))?;
                Ok(was_erased)
            }
            DiskAction::EraseShared(disk) => self.erase_shared(pool, disk),
            DiskAction::EraseRetired(disk) => {
                check_unreplicated(&*self.host()?, disk)?;
                PoolDisk::open_former_replica(&*self.host()?, disk)?.erase(pool)
            }
            DiskAction::FormatReplica(device) => {
                let host = self.host()?;
                let options = FormatOptions {
                    format: *format,
                    further_disks: *further_disks,
                    encryption: encryption.as_ref(),
                };

                PoolDisk::open_replica(&*host, device)?.format_replica(&*host, pool, options)
            }
        }
    }

    fn add_local(
        &self,
        request: &DiskRequest,
        LocalDisk { path, target, more_paths }: &LocalDisk,
    ) -> PoolResult<bool> {
        let DiskRequest { pool: name, action, .. } = request;
        let is_import = matches!(action, DiskAction::Import(_) | DiskAction::ImportCopy(_));
        let host = self.host()?;
        let mut local = self.read_local()?;

        // A repeated request only waits for the pool.
        let is_same_pool = |old: &&LocalPool| {
            !old.is_released
                && old.recorded_disks().any(|disk| is_same_file(disk.as_ref(), path.as_ref()))
                && target.as_ref().is_none_or(|new| *new == old.target)
        };
        if let Some(old) = local.pools.get(name).filter(is_same_pool) {
            self.start_worker(config((name.to_owned(), old.clone())))?.wait_until_online(COMMAND_TIMEOUT)?;
            return Ok(false);
        }

        if let Some(target) = target {
            names::check_target(target)?;
        }
        let mut pool = LocalPool {
            disk: disks::stable_path(path),
            uuid: String::new(),
            is_released: false,
            format: request.format,
            further_disks: request.further_disks,
            encryption: request.encryption.clone(),
            more_disks: more_paths.iter().map(|path| disks::stable_path(path)).collect(),
            target: target.clone().unwrap_or_default(),
        };

        let new = config((name.to_owned(), pool.clone())).definition;
        if local.pools.len() >= POOLS_MAX {
            return Err(
                ErrorKind::Limit.error(format!("too many pools on this host: the limit is {POOLS_MAX}"))
            );
        }
        self.check_can_add(&new)?;

        if is_import {
            let found = import::open_disks(&*host, name, &[std::slice::from_ref(path), more_paths].concat())?;
            self.check_not_clustered(&found[0].1, path)?;
            host.key_store().check_unlocks(&*found[0].1)?;

            if target.is_none()
                && let Some(stored) = crate::claims::stored_target(&*found[0].1)?
            {
                self.check_can_add(&PoolDefinition { target: stored.clone(), ..new.clone() })?;
                pool.target = stored;
            }

            let is_copy = matches!(action, DiskAction::ImportCopy(_));
            pool.uuid = import::prepare(&host, &found, &new, is_copy)?;
            pool.more_disks = found.iter().map(|(path, _)| disks::stable_path(path)).collect();
            pool.disk = pool.more_disks.remove(0);
        } else {
            let disk = PoolDisk::open_local(&*host, path)?;
            self.check_not_served(&disk, path)?;
            check_unreplicated(&*host, path)?;
            if let Some(target) = target {
                self.check_new_target(&disk, path, target)?;
            }
            if let Some(source) = &pool.encryption {
                host.key_store().check(source)?;
            }
            pool.uuid = claim_disk(&disk, path, matches!(action, DiskAction::Overwrite(_)))?;
        }

        if pool.target.is_empty() {
            let id: String =
                pool.uuid.chars().filter(char::is_ascii_alphanumeric).take(names::TARGET_ID_CHARS).collect();
            pool.target = format!("iqn.2026-01.dev.plinth:{name}.{}", id.to_lowercase());
        }

        let config = PoolConfig { is_imported: is_import, ..config((name.to_owned(), pool.clone())) };
        local.pools.insert(name.to_owned(), pool);
        let prepared = if is_import {
            // Its first opening deletes its tokens, so that must happen before the file lists it.
            self.start_worker(config.clone())
                .and_then(|worker| worker.wait_until_online(COMMAND_TIMEOUT))
                .map(drop)
        } else {
            // An exported pool of this name may have left its settings.
            remove_checksums(&integrity::files(&*self.host()?, name))
        };
        if let Err(error) = prepared.and_then(|()| self.write_local(&local)) {
            // An import has already started the worker, to revoke the tokens.
            self.stop_worker(name, COMMAND_TIMEOUT)?;
            return Err(error);
        }

        self.start_worker(config)?.wait_until_online(COMMAND_TIMEOUT)?;
        Ok(true)
    }

    /// Nothing is overwritten unless this succeeds.
    fn check_can_add(&self, new: &PoolDefinition) -> PoolResult {
        for old in self.definitions()? {
            check_distinct(&old, new)?;
        }

        let target = &new.target;
        self.host()?.start_target_engine().map_err(|e| ErrorKind::Refused.error(format!("{e:#}")))?;

        let host = self.host()?;
        let mut targets = host
            .target_engine()
            .and_then(|engine| engine.summary())
            .into_iter()
            .flat_map(|summary| summary.targets);
        if targets.any(|other| base::text::same_name(&other.name, target)) {
            return Err(ErrorKind::Exists.error(format!("this host already has the target {target}")));
        }

        Ok(())
    }

    /// Stops a local pool with its reservations and fences on its disk. A pool whose disk has died must remain removable.
    fn hand_over(&self, name: &str) -> PoolResult {
        let worker = self.worker(name).filter(|worker| worker.config().definition.kind == PoolKind::Local);

        match worker {
            Some(worker) if worker.wait_until_online(OPENING_TIMEOUT).is_ok() => worker.hand_over(),
            _ => Ok(()),
        }
    }

    fn record_export(&self, name: &str) -> PoolResult {
        let local = self.read_local()?;
        let Some(pool) = local.pools.get(name).filter(|pool| !pool.is_released) else { return Ok(()) };

        target_names::record(self.host()?.root(), &pool.target).map_err(|e| ErrorKind::Storage.error(e))
    }

    fn remove_local(&self, name: &str) -> PoolResult<Option<LocalPool>> {
        let mut local = self.read_local()?;
        let Some(mut pool) = local.pools.remove(name) else { return Ok(None) };

        // A pool whose disk is missing can be removed too.
        let root = self.host()?.root().clone();
        pool.more_disks = pool.current_disks(&root, name);
        pool.disk = pool.more_disks.remove(0);

        // If the pool is released, any worker of this name belongs to the cluster.
        if !pool.is_released {
            self.stop_worker(name, COMMAND_TIMEOUT)?;
        }
        disks::forget(&root, &|binding| binding.user.pool() == Some(name))
            .map_err(|e| ErrorKind::Storage.error(e))?;

        if pool.is_released {
            remove_checksums(&integrity::files(&*self.host()?, name))?;
            self.write_local(&local)?;
            return Ok(Some(pool));
        }

        if let Err(error) = self.write_local(&local) {
            self.start_worker(config((name.to_owned(), pool)))?;
            return Err(error);
        }

        Ok(Some(pool))
    }

    fn release_local(&self, name: &str) -> PoolResult<bool> {
        let mut local = self.read_local()?;
        let pool = local.pools.get_mut(name).ok_or_else(|| pool_api::unknown_pool(name))?;
        let served = config((name.to_owned(), pool.clone()));
        let host = self.host()?;
        let paths = pool.current_disks(host.root(), name);
        let uuid = pool.uuid.clone();

        // After a reboot, a path may refer to another disk.
        let open_disk = |(index, path): (usize, &String)| -> PoolResult<_> {
            let disk = PoolDisk::open_local(&*host, path)?;
            if !disk_names::is_member(&*disk, &uuid, index) {
                return Err(ErrorKind::Refused.error(format!(
                    "{path} no longer holds pool {name}; use `plinth pool export` and `import`"
                )));
            }

            Ok(disk)
        };
        let open_disks = || paths.iter().enumerate().map(open_disk).collect::<PoolResult<Vec<_>>>();

        if pool.is_released {
            open_disks()?;
            return Ok(false);
        }
        pool.is_released = true;

        self.check_undamaged(name)?;
        // The cluster stores reservations elsewhere.
        self.send(name, typed::CheckUnreserved)?;
        self.stop_worker(name, COMMAND_TIMEOUT)?;

        // The disks are opened exclusively, so the worker must have released them.
        let erased =
            open_disks().and_then(|disks| disks.iter().try_for_each(|disk| disk.erase_behind_pool()));
        if let Err(error) = erased.and_then(|()| self.write_local(&local)) {
            self.start_worker(served)?;
            return Err(error);
        }

        Ok(true)
    }

    /// Removes the record of a released pool that the cluster has taken over.
    pub(crate) fn forget_released(&self, name: &str) -> PoolResult {
        if self.read_local()?.pools.get(name).is_some_and(|pool| pool.is_released) {
            self.manage_disk(&DiskRequest::new(name, DiskAction::Forget))?;
        }
        Ok(())
    }

    fn delete_local(&self, name: &str) -> PoolResult<bool> {
        if !self.read_local()?.pools.contains_key(name) {
            return Ok(false);
        }

        // Retiring comes first, because it fails if the pool has volumes, and prevents new ones.
        self.send(name, typed::Edit(Edit::Retire(true)))?;
        let Some(pool) = self.remove_local(name)? else { return Ok(false) };
        remove_checksums(&integrity::files(&*self.host()?, name))?;
        target_names::release(self.host()?.root(), &pool.target).map_err(|e| ErrorKind::Storage.error(e))?;

        for path in pool.recorded_disks() {
            let disk = PoolDisk::open_local(&*self.host()?, path)?;
            let holds_pool =
                matches!(layout::probe(&*disk)?, DiskContents::Pool { uuid, .. } if uuid == pool.uuid);
            if holds_pool {
                self.host()?
                    .key_store()
                    .erase_pool(&*disk, || erasure::begin(&disk.raw()?).map(|()| true))?;
            }
        }

        Ok(true)
    }
}
