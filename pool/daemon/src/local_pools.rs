//! The pools that only this node serves, and the file that lists them.
//!
//! A pool exists once the file lists it. Its disk is claimed before that, and formatted afterwards by its worker, so a restarted daemon
//! completes an interrupted creation.

use std::collections::BTreeMap;
use std::path::Path;

use base::lock;
use disks::DiskUser;
use pool_catalog::api::{AccessEdit, AccessRecords, Caller, Command, Credential, Edit, Query};
use pool_catalog::{ErrorKind, PoolResult, Role, names};
use pool_client::operations::{
    COMMAND_TIMEOUT, DiskAction, DiskRequest, LocalDisk, PoolDefinition, PoolKind, PoolRequest,
};
use pool_store::layout::{self, DiskContents, EMPTY_CHECK_BYTES};
use reactor::SystemEntropy;
use scrub::ChecksumFiles;
use serde::{Deserialize, Serialize};

use crate::config::PoolConfig;
use crate::disk_names;
use crate::disks::PoolDisk;
use crate::integrity;
use crate::manager::{PoolManager, check_distinct};

const FILE: &str = "/var/lib/plinth/pools";
const POOLS_MAX: usize = 64;

#[derive(Clone, Serialize, Deserialize)]
struct LocalPool {
    disk: String,
    uuid: String,
    target: String,
    is_released: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct LocalPools {
    pools: BTreeMap<String, LocalPool>,
}

impl state::Stored for LocalPools {
    const VERSION: u32 = 1;
}

fn config((name, LocalPool { disk, uuid, target, is_released }): (String, LocalPool)) -> PoolConfig {
    let kind = if is_released { PoolKind::Released } else { PoolKind::Local };
    PoolConfig {
        definition: PoolDefinition { name, device: disk, target, kind },
        uuid: Some(uuid),
        portals: Vec::new(),
        accepts_node_addresses: false,
        incarnation: None,
    }
}

pub(crate) fn own_request(pool: &str, command: Command) -> PoolRequest {
    let caller = Caller { name: "plinthd".to_owned(), credential: Credential::Role(Role::Admin) };
    PoolRequest { pool: pool.to_owned(), caller, command }
}

fn remove_checksums(files: &ChecksumFiles) -> PoolResult {
    files.remove_all().map_err(|e| ErrorKind::Storage.error(e))
}

fn is_same_file(a: &Path, b: &Path) -> bool {
    a == b || a.canonicalize().is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b))
}

/// Makes sure that `disk` holds the pool `name` or is claimed for it, and returns the pool's UUID.
fn prepare_disk(disk: &PoolDisk, path: &str, name: &str, action: &DiskAction) -> PoolResult<String> {
    let refuse = |reason: &str| Err(ErrorKind::Refused.error(format!("{path} {reason}")));
    if !matches!(action, DiskAction::Overwrite(_)) {
        match (layout::probe(disk)?, matches!(action, DiskAction::Import(_))) {
            (DiskContents::Pool { name, is_clustered: true, .. }, _) => {
                return refuse(&format!("belongs to the clustered pool {name}, and cannot be used alone"));
            }
            (DiskContents::Pool { name: found, uuid, .. }, true) if found == name => {
                // Replica metadata from an abandoned `add-peer` would not know of the writes from now on.
                return layout::erase(disk, disk.tail()).map(|()| uuid);
            }
            (DiskContents::Pool { name, .. }, true) => {
                return refuse(&format!("holds pool {name}; import it under that name"));
            }
            (DiskContents::Pool { name, .. }, false) => {
                return refuse(&format!(
                    "holds pool {name}; use `plinth pool import` to serve it, or --overwrite to destroy it"
                ));
            }
            (_, true) => return refuse("holds no pool"),
            (DiskContents::Claimed(_), _) => {}
            (DiskContents::Empty, _) if disk.is_tail_empty()? => {}
            _ => return refuse("contains data; use --overwrite to destroy it"),
        }
    }
    let uuid = layout::claim(disk, &mut SystemEntropy)?;
    layout::erase(disk, disk.tail()).map(|()| uuid)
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

    /// Starts the local pools that are not running. Does not wait for their disks.
    pub fn start_local_pools(&self) -> PoolResult {
        let (_guard, local) = (lock(&self.local_changes), self.read_local()?);
        self.announce_targets(&local)?;
        local
            .pools
            .into_iter()
            .filter(|(_, pool)| !pool.is_released)
            .try_for_each(|pool| self.start_worker(config(pool)).map(drop))
    }

    pub(crate) fn manage_disk(&self, DiskRequest { pool, action }: &DiskRequest) -> PoolResult<bool> {
        names::check_pool(pool)?;
        let _guard = lock(&self.local_changes);
        match action {
            DiskAction::Create(disk) | DiskAction::Overwrite(disk) | DiskAction::Import(disk) => {
                self.add_local(pool, disk, action)
            }
            DiskAction::Forget => {
                self.check_undamaged(pool).and_then(|()| Ok(self.remove_local(pool)?.is_some()))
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
                    &DiskUser::Replica(pool.clone(), 0),
                    disk,
                    None,
                )?;
                let was_erased = PoolDisk::open_former_replica(&*self.host()?, disk)?.erase(pool)?;
                remove_checksums(&ChecksumFiles::of_replica(
                    &self.host()?.root().join(scrub::DIRECTORY),
                    pool,
                    0,
                ))
                .map(|()| was_erased)
            }
            DiskAction::EraseShared(disk) => PoolDisk::open_shared(&*self.host()?, disk)?.erase(pool),
            DiskAction::FormatReplica(device) => {
                PoolDisk::open_replica(&*self.host()?, device)?.format_replica(pool)
            }
        }
    }

    fn add_local(
        &self,
        name: &str,
        LocalDisk { path, target }: &LocalDisk,
        action: &DiskAction,
    ) -> PoolResult<bool> {
        let mut local = self.read_local()?;
        let matches = |old: &&LocalPool| {
            !old.is_released
                && is_same_file(old.disk.as_ref(), path.as_ref())
                && target.as_ref().is_none_or(|new| *new == old.target)
        };
        if let Some(old) = local.pools.get(name).filter(matches) {
            return self
                .start_worker(config((name.to_owned(), old.clone())))?
                .wait_until_online(COMMAND_TIMEOUT)
                .map(|_| false);
        }
        target.iter().try_for_each(|target| names::check_target(target))?;
        let mut pool = LocalPool {
            disk: disks::stable_path(path),
            uuid: String::new(),
            is_released: false,
            target: target.clone().unwrap_or_default(),
        };
        let new = config((name.to_owned(), pool.clone())).definition;
        self.definitions()?.iter().try_for_each(|old| check_distinct(old, &new))?;
        if local.pools.len() >= POOLS_MAX {
            return Err(
                ErrorKind::Limit.error(format!("too many pools on this host: the limit is {POOLS_MAX}"))
            );
        }
        // Nothing is overwritten unless the target can run.
        self.host()?.start_target_engine().map_err(|e| ErrorKind::Refused.error(format!("{e:#}")))?;
        let mut targets = self
            .host()?
            .target_engine()
            .and_then(|engine| engine.summary())
            .into_iter()
            .flat_map(|summary| summary.targets);
        if targets.any(|other| base::text::same_name(&other.name, &pool.target)) {
            return Err(ErrorKind::Exists.error(format!("this host already has the target {}", pool.target)));
        }
        pool.uuid = PoolDisk::open_local(&*self.host()?, path).and_then(|disk| {
            self.check_not_clustered(&disk).and_then(|()| prepare_disk(&disk, path, name, action))
        })?;
        if target.is_none() {
            let id: String = pool.uuid.chars().filter(char::is_ascii_alphanumeric).take(8).collect();
            pool.target = format!("iqn.2026-01.dev.plinth:{name}.{}", id.to_lowercase());
        }
        let config = config((name.to_owned(), pool.clone()));
        local.pools.insert(name.to_owned(), pool);
        let prepared = if matches!(action, DiskAction::Import(_)) {
            self.revoke_tokens(&config)
        } else {
            // An exported pool of this name may have left its settings.
            remove_checksums(&integrity::files(&*self.host()?, name))
        };
        if let Err(error) = prepared.and_then(|()| self.write_local(&local)) {
            return self.stop_worker(name, COMMAND_TIMEOUT).and(Err(error));
        }
        self.start_worker(config)?.wait_until_online(COMMAND_TIMEOUT).map(|_| true)
    }

    /// Opens a pool that the file does not list yet, and deletes its tokens, because it may have missed revocations.
    fn revoke_tokens(&self, config: &PoolConfig) -> PoolResult {
        self.start_worker(config.clone())?.wait_until_online(COMMAND_TIMEOUT)?;
        let send = |command| self.send(own_request(&config.definition.name, command));
        let records: AccessRecords = serde_json::from_value(send(Command::Query(Query::Access))?)
            .map_err(|e| ErrorKind::Storage.error(e))?;
        records
            .tokens
            .into_keys()
            .try_for_each(|token| send(Command::Edit(Edit::Access(AccessEdit::DeleteToken(token)))).map(drop))
    }

    fn remove_local(&self, name: &str) -> PoolResult<Option<LocalPool>> {
        let mut local = self.read_local()?;
        let Some(mut pool) = local.pools.remove(name) else { return Ok(None) };

        // A pool whose disk is missing can be removed too.
        let user = DiskUser::Pool(name.to_owned());
        let root = self.host()?.root().clone();
        pool.disk = disk_names::resolve(&root, &user, &pool.disk, Some(&pool.uuid)).unwrap_or(pool.disk);
        disks::forget(&root, &|binding| binding.user == user).map_err(|e| ErrorKind::Storage.error(e))?;

        if pool.is_released {
            remove_checksums(&integrity::files(&*self.host()?, name))?;
            // Any worker of this name belongs to the cluster.
            return self.write_local(&local).map(|()| Some(pool));
        }
        self.stop_worker(name, COMMAND_TIMEOUT)?;
        if let Err(error) = self.write_local(&local) {
            return self.start_worker(config((name.to_owned(), pool))).and(Err(error));
        }
        Ok(Some(pool))
    }

    fn release_local(&self, name: &str) -> PoolResult<bool> {
        let mut local = self.read_local()?;
        let pool = local.pools.get_mut(name).ok_or_else(|| pool_client::unknown_pool(name))?;
        let served = config((name.to_owned(), pool.clone()));
        // After a reboot, the path may refer to another disk.
        let open_disk = || {
            let (path, disk) =
                (&served.definition.device, PoolDisk::open_local(&*self.host()?, &served.definition.device)?);
            match layout::probe(&*disk)? {
                DiskContents::Pool { uuid, .. } if served.uuid.as_ref() == Some(&uuid) => Ok(disk),
                _ => Err(ErrorKind::Refused.error(format!(
                    "{path} no longer holds pool {name}; use `plinth pool export` and `import`"
                ))),
            }
        };
        if std::mem::replace(&mut pool.is_released, true) {
            return open_disk().map(|_| false);
        }
        self.check_undamaged(name)?;
        // The cluster stores reservations elsewhere.
        self.send(own_request(name, Command::CheckUnreserved))?;
        self.stop_worker(name, COMMAND_TIMEOUT)?;
        let erased = open_disk().and_then(|disk| layout::erase(&*disk, disk.tail()));
        erased
            .and_then(|()| self.write_local(&local))
            .map(|()| true)
            .or_else(|error| self.start_worker(served).and(Err(error)))
    }

    /// Removes the record of a released pool that the cluster has taken over.
    pub(crate) fn forget_released(&self, name: &str) -> PoolResult {
        if self.read_local()?.pools.get(name).is_some_and(|pool| pool.is_released) {
            self.manage_disk(&DiskRequest { pool: name.to_owned(), action: DiskAction::Forget })?;
        }
        Ok(())
    }

    fn delete_local(&self, name: &str) -> PoolResult<bool> {
        if !self.read_local()?.pools.contains_key(name) {
            return Ok(false);
        }
        self.send(own_request(name, Command::Edit(Edit::Retire(true))))?;
        let Some(pool) = self.remove_local(name)? else { return Ok(false) };
        remove_checksums(&integrity::files(&*self.host()?, name))?;
        let disk = PoolDisk::open_local(&*self.host()?, &pool.disk)?;
        if matches!(layout::probe(&*disk)?, DiskContents::Pool { uuid, .. } if uuid == pool.uuid) {
            layout::erase(&*disk, 0..EMPTY_CHECK_BYTES)?;
        }
        Ok(true)
    }
}
