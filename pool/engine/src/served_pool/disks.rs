//! Changes the disks and the format of an open pool.

use std::time::{Duration, Instant};

use pool_api::operations::PoolKind;
use pool_catalog::api::DiskChange;
use pool_catalog::{ErrorKind, PoolResult};
use pool_store::layout;
use reactor::SystemEntropy;
use replicator_formats::wire::DiskState;

use super::{Replacement, ServedPool};
use crate::disk_names;
use crate::disks::PoolDisk;
use crate::members::{Member, open_raw};

/// A clone or a detached disk that is older than this does not fit the pool's other disks.
const GENERATION_INTERVAL: Duration = Duration::from_secs(60);
/// The interval while a replicated pool is written to. The resync after an outage repeats the writes of two such intervals.
const BUSY_GENERATION_INTERVAL: Duration = Duration::from_secs(2);

impl ServedPool {
    pub(super) fn change_disks(&mut self, change: &DiskChange, caller: &str) -> PoolResult<bool> {
        match (change, self.worker.config().definition.kind) {
            (_, PoolKind::Shared) => Err(ErrorKind::Refused
                .error("a shared pool has one disk; enlarge it, and run `plinth pool grow`")),
            (DiskChange::CheckRemoval(device), _) => self.check_removal(device),
            (DiskChange::Remove(device), _) => self.begin_removal(device, caller),
            (DiskChange::CancelRemoval, _) => self.end_removal(false, caller),
            (DiskChange::ForgetRemoved, _) => self.end_removal(true, caller),
            (DiskChange::Add(index), _) => self.add_disk(*index),
            (DiskChange::Copy(index, path), PoolKind::Local) => self.copy_disk(*index, path),
            (DiskChange::Switch(index), PoolKind::Local) => self.switch_disk(*index),
            _ => Err(ErrorKind::Refused.error("the replicator replaces the disks of this pool")),
        }
    }

    fn add_disk(&mut self, index: usize) -> PoolResult<bool> {
        let count = self.members.0.len();
        if index < count {
            return Ok(false);
        }
        if index > count {
            return Err(ErrorKind::Invalid.error(format!("invalid disk number {index}: expected {count}")));
        }

        let host = &self.target.host;
        let config = self.worker.config();
        let (path, disk) = open_raw(&**host, &config, index, None)?;
        disk.check_empty(&path)?;

        let formatted = self.pool.format_member(&disk.member(), disk.usable_bytes(), &mut SystemEntropy)?;
        disk_names::bind(host.root(), &config.definition, index, &path);
        let member = Member::protect(host, &self.worker, index, (path, disk), Some(formatted.label()))?;

        // If this fails, the pool may still use the disk until it is closed.
        let disk = member.disk.member();
        self.members.0.push(member);
        self.needs_reopening = true;
        self.pool.add_member(disk, formatted)?;
        self.needs_reopening = false;

        self.members.follow(&*self.target.host, self.pool.labels());
        Ok(true)
    }

    fn copy_disk(&mut self, index: usize, path: &str) -> PoolResult<bool> {
        match self.replacement.take() {
            Some(Replacement { progress: Err(error), new, .. }) if new.path == path => return Err(error),
            Some(current) if current.index == index && current.new.path == path => {
                let is_complete = self.pool.complete_replacement()?;
                self.replacement = Some(Replacement { is_complete, ..current });
                return Ok(is_complete);
            }
            // A complete copy may be recorded at any moment.
            Some(current) if current.is_complete => {
                let path = &self.replacement.insert(current).new.path;
                return Err(ErrorKind::InUse
                    .error(format!("a disk has been copied to {path}; repeat that command to finish it")));
            }
            Some(_abandoned) => self.pool.cancel_replacement()?,
            None => {}
        }

        let disk = PoolDisk::open_local(&*self.target.host, path)?;
        disk.check_empty(path)?;
        crate::disks::check_unreplicated(&*self.target.host, path)?;
        let label = self.pool.check_replacement(index, &disk.member(), disk.usable_bytes())?;
        layout::claim_as_replacement(&*disk, &label.checksums)?;

        let new =
            Member::protect(&self.target.host, &self.worker, index, (path.to_owned(), disk), Some(label))?;
        self.pool.begin_replacement(index, new.disk.member())?;
        self.replacement = Some(Replacement { index, new, progress: Ok(false), is_complete: false });
        Ok(false)
    }

    /// Returns whether more remains to be copied.
    pub(super) fn continue_replacement(&mut self) -> bool {
        let Some(replacement) = &mut self.replacement else { return false };
        let is_copying = replacement.progress == Ok(false);
        if !is_copying {
            return false;
        }

        replacement.progress = self.pool.continue_replacement();
        replacement.progress == Ok(false)
    }

    pub(super) fn replacement_problem(&self) -> Option<String> {
        let Replacement { index, new, progress, .. } = self.replacement.as_ref()?;
        let command = base::shell_command!(
            "plinth pool replace-disk {} --old {} --disk {}",
            self.name,
            self.members.0[*index].path,
            new.path
        );

        Some(match progress {
            Ok(_) => format!("disk {index} is being replaced; if that was interrupted, repeat `{command}`"),
            Err(error) => format!("disk {index} could not be replaced: {error}"),
        })
    }

    fn switch_disk(&mut self, index: usize) -> PoolResult<bool> {
        let complete =
            self.replacement.take_if(|replacement| replacement.index == index && replacement.is_complete);
        let Some(Replacement { new, .. }) = complete else {
            // The pool was opened again, perhaps with the old disk.
            self.needs_reopening = true;
            return Ok(false);
        };

        let old = std::mem::replace(&mut self.members.0[index], new);
        self.pool.finish_replacement()?;
        disk_names::bind(
            self.target.host.root(),
            &self.worker.config().definition,
            index,
            &self.members.0[index].path,
        );
        self.members.follow(&*self.target.host, self.pool.labels());

        let Member { path, disk, integrity } = old;
        let erased = disk.raw().and_then(|disk| crate::erasure::begin(&disk));
        drop(integrity);

        erased.map_err(|error| {
            ErrorKind::Storage.error(format!(
                "the pool uses the new disk, but {path} could not be erased, so remove it: {error}"
            ))
        })?;
        Ok(true)
    }

    pub(super) fn grow(&mut self) -> PoolResult<bool> {
        let mut has_grown = false;

        for (index, Member { path, disk, integrity }) in self.members.0.iter().enumerate() {
            disk.device
                .refresh()
                .map_err(|e| ErrorKind::Storage.error(format!("cannot read the size of {path}: {e}")))?;
            integrity.extend(disk.usable_bytes())?;
            has_grown |= self.pool.grow(index, disk.usable_bytes(), &mut self.target)?;
        }

        Ok(has_grown)
    }

    /// Whether both copies of each replicated disk are up to date.
    pub(super) fn is_in_sync(&self) -> bool {
        self.target.disk_states().iter().all(|pair| *pair == [DiskState::UpToDate; 2])
    }

    pub(super) fn upgrade(&mut self, is_dry_run: bool) -> PoolResult<bool> {
        if !self.pool.labels().is_empty() {
            return self.pool.upgrade(is_dry_run, &mut self.target);
        }

        // The client repeats the request, so it waits for a short resync.
        if !self.is_in_sync() {
            return Err(ErrorKind::Unavailable.error("a copy is not up to date; see `plinth pool show`"));
        }

        self.members.first().integrity.check_upgrade(&*self.target.host)?;

        // An upgrade that fails may still have reached format 2.
        let changed = self.pool.upgrade(is_dry_run, &mut self.target);
        if !self.pool.labels().is_empty() {
            self.members.follow(&*self.target.host, self.pool.labels());
            // A shared pool gets its checksums when it is opened.
            self.needs_reopening = self.worker.config().definition.kind == PoolKind::Shared;
        }

        changed
    }

    /// Lets an import, or the peer, recognize a disk that has missed writes.
    pub(super) fn advance_generation(&mut self) -> PoolResult {
        let states = self.target.disk_states();
        let has_several_disks = self.pool.labels().len() + states.len() > 1;
        if !has_several_disks {
            return Ok(());
        }

        let is_busy = self.members.0.iter().any(|member| member.integrity.has_recent_writes());
        let interval = if is_busy { BUSY_GENERATION_INTERVAL } else { GENERATION_INTERVAL };
        if self.last_generation.elapsed() >= interval || states != self.disk_states {
            self.pool.outdate_copies()?;
            self.last_generation = Instant::now();
            self.disk_states = states;
            return Ok(());
        }

        // The states have not changed since the labels were written.
        for (index, pair) in states.iter().enumerate() {
            if *pair == [DiskState::UpToDate; 2] {
                self.pool.mark_paired(index);
            }
        }

        Ok(())
    }
}
