//! Finds and opens all disks of a pool, each with its checksums.

use std::rc::Rc;
use std::sync::Arc;

use base::shell_command;
use pool_api::operations::PoolKind;
use pool_catalog::{ErrorKind, PoolResult};
use pool_store::layout::{self, DiskContents};
use pool_store::{DiskSet, Label};
use scrub::{IntegrityAction, IntegrityStatus};

use crate::config::PoolConfig;
use crate::disk_names;
use crate::disks::{FormatOptions, PoolDisk};
use crate::host::PoolHost;
use crate::import::OpenDisk;
use crate::integrity::{DiskPlace, PoolIntegrity};
use crate::worker::{PoolWorker, released};

const _: () = assert!(IntegrityStatus::DISK_STRIDE == checksums::Placement::DISK_BYTES_MAX);

/// An open disk.
pub(crate) struct Member {
    /// Its current name.
    pub path: String,
    /// The disk with its checksums.
    pub disk: Rc<PoolDisk>,
    pub integrity: PoolIntegrity,
}

/// The configured name of a pool's disk. The further disks of a replicated pool are the volumes of its resource.
fn configured_path(host: &dyn PoolHost, config: &PoolConfig, index: usize) -> PoolResult<String> {
    let pool = &config.definition;
    if let Some(path) = pool.devices().nth(index) {
        return Ok(path.clone());
    }
    if pool.kind != PoolKind::Replicated {
        return Err(ErrorKind::Storage.error(format!(
            "this host does not know disk {index} of the pool; run `{}` and `{}`",
            shell_command!("plinth pool export {}", pool.name),
            shell_command!("plinth pool import {}", pool.name)
        )));
    }

    let others = crate::frontend::health::replica(host, pool, Some(&pool.device));

    others
        .and_then(|resource| resource.volumes.into_iter().nth(index - 1))
        .map(|volume| volume.device)
        .ok_or_else(|| {
            ErrorKind::Unavailable.error(format!(
                "its replica has no disk {index} on this node; compare /etc/drbd.d/{}.res on both nodes",
                pool.name
            ))
        })
}

/// Opens a disk without its checksums. Also returns its current name. With `uuid`, a renamed disk can be found by its label.
pub(crate) fn open_raw(
    host: &dyn PoolHost,
    config: &PoolConfig,
    index: usize,
    uuid: Option<&str>,
) -> PoolResult<(String, Rc<PoolDisk>)> {
    let pool = &config.definition;
    let path = configured_path(host, config, index)?;
    let path = if uuid.is_some_and(|uuid| disk_names::is_renumbered(pool, &path, uuid)) {
        path
    } else {
        disk_names::resolve(
            host.root(),
            &disk_names::user(pool, index),
            &path,
            uuid.map(|uuid| (uuid, index)),
        )?
    };

    let disk = match pool.kind {
        PoolKind::Local => PoolDisk::open_local(host, &path),
        PoolKind::Replicated => PoolDisk::open_replica(host, &path),
        PoolKind::Shared => {
            PoolDisk::open_shared(host, &path).and_then(|disk| config.check_lease(host).map(|()| disk))
        }
        PoolKind::Released => Err(released(&pool.name)),
    }?;

    Ok((path, disk))
}

/// Opens the pool's first disk. Also returns its position in the configuration, which may still start with a removed disk that is gone.
pub(crate) fn open_first(host: &dyn PoolHost, config: &PoolConfig) -> PoolResult<(usize, OpenDisk)> {
    let pool = &config.definition;
    let uuid = config.uuid.as_deref();

    if let Some((path, uuid)) = pool.devices().nth(1).zip(uuid)
        && disk_names::is_renumbered(pool, path, uuid)
    {
        let second = open_raw(host, config, 1, Some(uuid))?;
        if disk_names::is_member(&*second.1, uuid, 0) {
            return Ok((1, second));
        }
    }

    Ok((0, open_raw(host, config, 0, uuid)?))
}

impl Member {
    /// Puts the checksums on a disk. `label` is needed if the disk does not have it yet.
    pub fn protect(
        host: &Arc<dyn PoolHost>,
        worker: &Arc<PoolWorker>,
        index: usize,
        (path, disk): (String, Rc<PoolDisk>),
        label: Option<&Label>,
    ) -> PoolResult<Member> {
        let place = DiskPlace { pool: &worker.config().definition, index, path: &path, label };
        let (integrity, disk) = PoolIntegrity::open(host, &place, disk, Some(worker))?;

        Ok(Member { path, disk, integrity })
    }
}

/// Formats the first disk if it is only claimed. Returns whether the pool has yet to be marked as clustered.
fn prepare_first(host: &dyn PoolHost, config: &PoolConfig, path: &str, disk: &PoolDisk) -> PoolResult<bool> {
    let name = &config.definition.name;
    let kind = config.definition.kind;

    match layout::probe(disk)? {
        DiskContents::Claimed(uuid)
            if config.uuid.as_ref() == Some(&uuid) && disk_names::is_member(disk, &uuid, 0) =>
        {
            config.check_lease(host)?;
            let PoolConfig { format, further_disks, ref encryption, .. } = *config;
            let options = FormatOptions { format, further_disks, encryption: encryption.as_ref() };

            disk.format(host, name, &uuid, options).map(|()| false)
        }
        DiskContents::Pool { is_clustered: true, .. } if !kind.is_clustered() => {
            Err(ErrorKind::Storage.error(format!("{path} belongs to a cluster")))
        }
        DiskContents::Pool { name: found, uuid, is_clustered }
            if found == *name && config.uuid.as_ref().is_none_or(|own| *own == uuid) =>
        {
            Ok(kind.is_clustered() && !is_clustered)
        }
        _ => {
            Err(ErrorKind::Storage.error(format!("{path} does not hold this pool, or its label is corrupt")))
        }
    }
}

/// Opens the pool's disks in order, each with its position in the configuration. That may still list a disk that was removed.
fn find_members(
    host: &dyn PoolHost,
    config: &PoolConfig,
    (slot, first): (usize, OpenDisk),
) -> PoolResult<Vec<(usize, OpenDisk)>> {
    let label = layout::read_label(&*first.1)?;
    let count = label.as_ref().map_or(1, |label| label.members.len());
    let mut labels = Vec::from_iter(std::iter::repeat_n(None, slot).chain([label]));
    let mut disks = Vec::from_iter(std::iter::repeat_n(None, slot).chain([Some(first)]));
    let mut failure = None;

    loop {
        let order = layout::member_order(&labels);
        let has_removals = order.is_some();
        let order =
            order.unwrap_or_else(|| (0..count).map(|slot| disks.get(slot)?.as_ref().map(|_| slot)).collect());

        if let Some(slots) = order.iter().copied().collect::<Option<Vec<usize>>>() {
            return Ok(slots.into_iter().filter_map(|slot| Some((slot, disks[slot].take()?))).collect());
        }
        if disks.len() >= order.len() + usize::from(has_removals) {
            return Err(failure.unwrap_or_else(|| {
                ErrorKind::Storage.error(
                    "a disk of the pool is missing: another disk is in its place; see `plinth pool import`",
                )
            }));
        }

        let opened = open_raw(host, config, disks.len(), config.uuid.as_deref());
        let disk = opened.map_err(|error| _ = failure.get_or_insert(error)).ok();
        labels.push(disk.as_ref().and_then(|(_, disk)| layout::read_label(&**disk).ok()?));
        disks.push(disk);
    }
}

/// A pool's disks, in order.
pub(crate) struct Members(pub Vec<Member>);

impl Members {
    pub fn open(
        host: &Arc<dyn PoolHost>,
        worker: &Arc<PoolWorker>,
        (slot, first): (usize, OpenDisk),
    ) -> PoolResult<Members> {
        let config = worker.config();
        let joins_cluster = prepare_first(&**host, &config, &first.0, &first.1)?;

        let found = find_members(&**host, &config, (slot, first))?;
        let count = found.len();
        host.key_store().check_unlocks(&*found[0].1.1)?;

        // Opening the checksums writes to a disk.
        if count > 1 {
            let paths = Vec::from_iter(found.iter().map(|(_, (path, _))| path.as_str())).join(", ");
            layout::check_members(&DiskSet::new(found.iter().map(|(_, (_, disk))| disk.member()).collect())?)
                .map_err(|error| error.kind.error(format!("{error}; from 0 on, the disks are {paths}")))?;
        }

        let mut members = Members(Vec::new());
        for (index, (slot, raw)) in found.into_iter().enumerate() {
            disk_names::bind(host.root(), &config.definition, slot, &raw.0);
            members.0.push(Member::protect(host, worker, index, raw, None)?);
        }

        if joins_cluster {
            layout::set_clustered(&members.disk_set()?, true, tool::time::now())?;
        }
        Ok(members)
    }

    pub fn disk_set(&self) -> PoolResult<DiskSet> {
        DiskSet::new(self.0.iter().map(|member| member.disk.member()).collect())
    }

    /// Names the disks that have recently failed a request.
    pub fn io_problems(&self) -> impl Iterator<Item = String> {
        self.0.iter().enumerate().filter_map(|(index, Member { path, disk, .. })| {
            let error = block::IoError::from(disk.timer.recent_error()?);
            Some(format!(
                "disk {index} ({path}) has failed a request in the last minute: {error}; see `dmesg`"
            ))
        })
    }

    pub fn first(&self) -> &Member {
        &self.0[0]
    }

    /// Starts scrubs, and makes the checksums follow the labels, which must be durable.
    pub fn follow(&mut self, host: &dyn PoolHost, labels: &[Label]) {
        for (index, member) in self.0.iter_mut().enumerate() {
            member.integrity.follow(host, labels.get(index));
        }
    }

    fn combine(statuses: impl IntoIterator<Item = IntegrityStatus>) -> Option<IntegrityStatus> {
        let mut statuses = statuses.into_iter();
        let mut all = statuses.next()?;

        for (index, status) in (1..).zip(statuses) {
            all.add_disk(status, index);
        }
        Some(all)
    }

    /// The status of the checksums, unless the pool is replicated. This never waits.
    pub fn local_status(&self) -> Option<IntegrityStatus> {
        Members::combine(self.0.iter().filter_map(|member| member.integrity.local_status()))
    }

    /// Performs an action on each disk. A scrub or an acceptance leaves out the disks that it does not apply to, unless those are all.
    pub fn perform(&mut self, host: &dyn PoolHost, action: IntegrityAction) -> PoolResult<IntegrityStatus> {
        let results = Vec::from_iter(self.0.iter_mut().map(|member| member.integrity.perform(host, action)));
        let is_partial = matches!(action, IntegrityAction::Scrub | IntegrityAction::Accept)
            && results.iter().any(Result::is_ok);

        let mut statuses = Vec::new();
        for (member, result) in self.0.iter_mut().zip(results) {
            statuses.push(match result {
                Err(_) if is_partial => member.integrity.perform(host, IntegrityAction::Status)?,
                result => result?,
            });
        }

        Ok(Members::combine(statuses).unwrap_or_default())
    }
}
