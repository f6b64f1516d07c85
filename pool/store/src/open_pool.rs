//! An open pool, and the execution of edits.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use base::{Entropy, Mono};

use clvm_map::MappedVolume;
use clvm_thin::ReadOnlyCause;
use pool_catalog::api::{AccessEdit, Edit};
use pool_catalog::mirrors::{Receiver, TransferEdit};
use pool_catalog::{
    AuditEntry, Catalog, Change, ErrorKind, Extension, Handover, PlanContext, PoolError, PoolResult,
    Transaction, names,
};

use crate::disk::{DiskIo, drain, io_error};
use crate::disk_set::{DiskSet, disk_base};
use crate::exports::ExportedVolume;
use crate::journal::Journal;
use crate::label::Service;
use crate::layout::{self, Layout};
use crate::metadata_growth::MetadataGrowth;
use crate::replacement::Replacement;
use crate::space::SpaceCounts;
use crate::thin_devices::ThinDevices;
use crate::transfers::Reception;

/// From this metadata usage on, new volumes and snapshots are refused, so that the rest remains for writes.
const METADATA_PERCENT_MAX: u64 = 90;
/// From this data usage on, schedules take no snapshots.
const AUTOMATIC_SNAPSHOT_PERCENT_MAX: u64 = 95;
/// How many steps of a deletion run before it is acknowledged. The others run in the background.
const FOREGROUND_RECLAIM_STEPS: usize = 8;
/// The number of undiscarded ranges at which deletions pause.
const DISCARD_BACKLOG_MAX: usize = 64 << 10;

/// What a pool needs from the node that serves it.
pub trait Frontend {
    /// The time, in Unix seconds.
    fn now(&self) -> u64;
    /// A monotonic clock that any thread may read.
    fn clock(&self) -> fn() -> Mono;
    /// The source of IDs.
    fn entropy(&mut self) -> &mut dyn Entropy;
    /// Makes the target admit exactly the catalog's hosts, and show them exactly these volumes. Only the volumes in `changed` differ from
    /// the previous call.
    fn export(
        &mut self,
        catalog: &Catalog,
        volumes: &BTreeMap<String, Arc<ExportedVolume>>,
        changed: &[String],
    ) -> PoolResult;
    /// Adopts what the pool's previous node has stored. The WWNs of the pool's volumes start with `wwn_prefix`.
    fn take_over(&mut self, wwn_prefix: &str, handover: &Handover) -> PoolResult;
    /// The initiators that are logged in, in lowercase.
    fn sessions(&self) -> PoolResult<BTreeSet<String>>;
    /// The initiators that may have devices, in lowercase: those that are logged in, and those that are not known to have logged out.
    fn device_holders(&self) -> PoolResult<BTreeSet<String>>;
    /// The device holders that have closed their connections, and that lose their devices unless they return shortly.
    fn leaving_initiators(&self) -> PoolResult<BTreeSet<String>> {
        Ok(BTreeSet::new())
    }
    /// Whether the target has opened so recently that hosts may still be reconnecting.
    fn expects_reconnects(&self) -> bool;
    /// False if the disks below a replica have no volatile cache. New volumes then report no write cache.
    fn disks_have_cache(&self) -> bool {
        true
    }
    /// Whether each node that can take the pool over is known to read a volume's own sector sizes. This may wait for their replies.
    fn all_nodes_know_sector_sizes(&self) -> bool {
        true
    }
    /// The target's name and portals.
    fn target(&self) -> PoolResult<(String, Vec<String>)>;
}

/// A pool that this node serves. One thread owns it.
pub struct OpenPool {
    pub(crate) io: Rc<DiskSet>,
    pub(crate) service: Service,
    pub(crate) space: SpaceCounts,
    pub(crate) growth: MetadataGrowth,
    /// The transaction after which the catalog had no space to mark the written volumes.
    pub(crate) marks_refused_at: Option<u64>,
    pub(crate) replacement: Option<Replacement>,
    pub(crate) layout: Layout,
    pub(crate) journal: Journal,
    pub(crate) catalog: Catalog,
    pub(crate) thin: ThinDevices,
    pub(crate) exported: BTreeMap<String, Arc<ExportedVolume>>,
    pub(crate) wwn_prefix: String,
    /// Why the last run of each schedule failed.
    pub(crate) schedule_errors: BTreeMap<String, PoolError>,
    pub(crate) receptions: BTreeMap<Receiver, Reception>,
    is_lvm_list_stale: bool,
    /// The parts of the disk that are known to be corrupt.
    pub(crate) damaged: Vec<std::ops::Range<u64>>,
    failure: Option<PoolError>,
}

impl OpenPool {
    /// Recovers the pool on its disks, and exports its volumes.
    pub fn open(disks: DiskSet, service: Service, frontend: &mut dyn Frontend) -> PoolResult<OpenPool> {
        let io = Rc::new(disks);
        let mut layout = Layout::find(&*io, io.count())?
            .ok_or_else(|| ErrorKind::Storage.error("the disk holds no pool"))?;
        let (journal, catalog) = Journal::open(&*io, layout.journal_offset()?)?;

        // Formatting records an empty list only in a pool that has labels.
        let was_created_with_labels = catalog.reserved_devices.as_ref().is_some_and(Vec::is_empty);
        if layout.labels.is_none() && was_created_with_labels {
            return Err(ErrorKind::Storage.error("both copies of the pool's label are corrupt"));
        }

        // The layout must be durable before the thin pool depends on it.
        if let Some(labels) = &mut layout.labels {
            labels.settle(&*io)?;
            labels.update(|label| label.service = service.clone());
            labels.outdate_copies(&*io)?;
        }

        for index in 1..io.count() {
            layout::release_claim(&*io, disk_base(index))?;
        }

        let mut pool = OpenPool {
            thin: ThinDevices::open(Rc::clone(&io), &mut layout, &catalog, frontend)?,
            wwn_prefix: format!("60000000{:08x}", crc32c::crc32c(layout.uuid().as_bytes())),
            io,
            service,
            space: SpaceCounts::default(),
            growth: MetadataGrowth::default(),
            marks_refused_at: None,
            replacement: None,
            layout,
            journal,
            catalog,
            exported: BTreeMap::new(),
            schedule_errors: BTreeMap::new(),
            receptions: BTreeMap::new(),
            is_lvm_list_stale: true,
            damaged: Vec::new(),
            failure: None,
        };

        pool.report_replay();
        pool.restore_reservations()?;
        pool.offer_handover(frontend)?;
        pool.store_missing_sector_sizes()?;
        pool.export(&pool.volume_names(), frontend)?;
        Ok(pool)
    }

    /// The committed catalog.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Whether a volume has had I/O within the last two ticks, so that background work should yield.
    pub fn has_clients(&self) -> bool {
        self.thin.scheduler.has_clients()
    }

    fn volume_names(&self) -> Vec<String> {
        self.catalog.units().map(|(name, _)| name.clone()).collect()
    }

    pub(crate) fn has_format_2(&self) -> bool {
        self.layout.labels.is_some()
    }

    /// Fails if the pool must be closed and opened again.
    pub fn check(&self) -> PoolResult {
        let read_only = self.thin.status().read_only;
        if self.io.is_fenced() {
            return Err(io_error(block::IoErrorKind::Fenced.into()));
        }

        match (&self.failure, read_only) {
            (Some(error), _) => Err(error.clone()),
            (None, Some(ReadOnlyCause::Io(error))) => Err(io_error(error)),
            (None, _) => Ok(()),
        }
    }

    /// Fails all further I/O to the volumes, and waits for the requests in flight.
    pub fn fence(&self) {
        self.thin.pool.set_expects_metadata_growth(false);
        drain(&*self.io, self.exported.values().map(|volume| &volume.device), MappedVolume::fence);
    }

    /// Stops the pool, because its memory, its disk and its target may disagree.
    pub(crate) fn fail(&mut self, error: PoolError) -> PoolError {
        self.fence();
        self.failure.insert(error).clone()
    }

    /// Puts all completed writes and discards on stable storage.
    pub fn flush(&self) -> PoolResult {
        self.thin.commit()?;
        self.io.flush().map_err(io_error)
    }

    /// Checks an edit, and returns what it would do.
    pub fn plan(&mut self, edit: &Edit, frontend: &mut dyn Frontend) -> PoolResult<Transaction> {
        self.check()?;

        let now = frontend.now();
        let sequence = self.journal.sequence().saturating_add(1);
        let fears_old_devices = match edit {
            Edit::Rollback(_) | Edit::RollbackWithSize(_) | Edit::Transfer(TransferEdit::Commit(..)) => true,
            Edit::Retire(true) => !names::is_generated_target(self.layout.name(), &self.service.target),
            _ => false,
        };
        let device_holders = if fears_old_devices { frontend.device_holders()? } else { BTreeSet::new() };

        let context = PlanContext {
            device_holders: &device_holders,
            now,
            sequence,
            has_format_2: self.has_format_2(),
            disks_have_cache: self.io.has_cache() && frontend.disks_have_cache(),
            pool_sector_bytes: self.layout.block_bytes()?,
            new_sectors: self.new_sector_sizes(edit, frontend)?,
            entropy: frontend.entropy(),
            unused_device: &mut || self.thin.unused_id(),
        };
        let transaction = pool_catalog::plan(&self.catalog, edit, context)?;

        self.check_catalog_space(edit, &transaction)?;
        self.check_metadata_space(&transaction)?;
        self.check_snapshot_space(edit, &transaction)?;
        self.check_unused(&transaction, frontend)?;
        self.check_no_host_is_leaving(edit, frontend)?;
        self.plan_reservations(&transaction)?;

        Ok(transaction)
    }

    /// Keeps the end of the catalog for the edits that free space, revoke access or recover data, and for the pool's own records.
    fn check_catalog_space(&mut self, edit: &Edit, transaction: &Transaction) -> PoolResult {
        match edit {
            Edit::CreateVolume(_)
            | Edit::UpdateVolume(..)
            | Edit::RenameVolume(..)
            | Edit::Map(..)
            | Edit::MapSnapshot(..)
            | Edit::CreateSnapshot(_)
            | Edit::SetSchedule(..)
            | Edit::RunSchedule(_)
            | Edit::Access(AccessEdit::CreateHost(..)) => {
                self.journal.check_headroom(&transaction.changes, &mut self.catalog)
            }
            _ => Ok(()),
        }
    }

    /// Refuses a transaction that creates more devices than it frees if the metadata is nearly full.
    fn check_metadata_space(&self, transaction: &Transaction) -> PoolResult {
        let expired = transaction.changes.iter().filter(|change| matches!(change, Change::Snapshot(_, None)));
        let freed_devices = expired.count() + usize::from(transaction.discarded.is_some());
        let adds_devices = transaction.devices.len() > freed_devices;

        let (used, total) = self.thin.status().metadata;
        if adds_devices && used * 100 >= total * METADATA_PERCENT_MAX {
            return Err(ErrorKind::NoSpace.error(format!(
                "the pool's metadata is {}% full; delete snapshots, or run `plinth pool grow`",
                used.min(total) * 100 / total
            )));
        }

        Ok(())
    }

    /// Refuses a scheduled snapshot if the pool is nearly full, because after a snapshot even overwrites need new space.
    fn check_snapshot_space(&self, edit: &Edit, transaction: &Transaction) -> PoolResult {
        let snapshots_unreserved_volume = matches!(edit, Edit::RunSchedule(_))
            && transaction.suspended.iter().any(|name| !self.catalog.reservations.contains(name));

        let (used, total) = self.thin.status().data;
        let used = used + self.reserved_chunks();
        if snapshots_unreserved_volume && used * 100 >= total * AUTOMATIC_SNAPSHOT_PERCENT_MAX {
            return Err(ErrorKind::NoSpace.error(format!("the pool is {}% full, so a snapshot could make overwrites fail; free space, or run `plinth pool grow`", used * 100 / total)));
        }

        Ok(())
    }

    fn check_unused(&self, transaction: &Transaction, frontend: &dyn Frontend) -> PoolResult {
        let Some(name) = transaction.discarded.as_ref().filter(|name| self.exported.contains_key(*name))
        else {
            return Ok(());
        };

        match self.catalog.connected_hosts(self.catalog.volume(name)?, &frontend.sessions()?).first() {
            Some(host) => Err(ErrorKind::InUse.error(format!(
                "host {host} is logged in to volume {name}; unmount it there, and then log out or run `plinth volume unmap`"
            ))),
            None if frontend.expects_reconnects() => {
                Err(ErrorKind::Unavailable.error(format!("the pool has just started, and the hosts of {name} may be reconnecting")))
            }
            None => Ok(()),
        }
    }

    /// Delays a rollback until it is known whether a host has left, so that the host keeps its mapping. A transfer cannot wait.
    fn check_no_host_is_leaving(&self, edit: &Edit, frontend: &dyn Frontend) -> PoolResult {
        let (Edit::Rollback(snapshot) | Edit::RollbackWithSize(snapshot)) = edit else { return Ok(()) };
        let volume = self.catalog.volume(&snapshot.volume)?;

        match self.catalog.connected_hosts(volume, &frontend.leaving_initiators()?).first() {
            Some(host) => Err(ErrorKind::Unavailable.error(format!(
                "host {host} has just closed its connection without logging out, and may be reconnecting; try again in half a minute"
            ))),
            None => Ok(()),
        }
    }

    /// Refuses to replace a volume's contents if one of its remaining hosts has logged in and lost its session since the plan.
    fn check_no_device_holders(&self, transaction: &Transaction, frontend: &dyn Frontend) -> PoolResult {
        let is_replaced = !transaction.devices.is_empty();
        let Some(name) = transaction.discarded.as_ref().filter(|_| is_replaced) else { return Ok(()) };

        match self.catalog.connected_hosts(self.catalog.volume(name)?, &frontend.device_holders()?).first() {
            Some(host) => {
                Err(ErrorKind::InUse.error(format!("host {host} has just logged in to volume {name}")))
            }
            None => Ok(()),
        }
    }

    /// Performs an edit, and records `caller` in the audit log. Returns whether anything has changed.
    pub fn edit(
        &mut self,
        edit: &Edit,
        caller: Option<&str>,
        frontend: &mut dyn Frontend,
    ) -> PoolResult<bool> {
        self.without_metadata_growth(frontend.now(), |pool| pool.perform_edit(edit, caller, frontend))
    }

    fn perform_edit(
        &mut self,
        edit: &Edit,
        caller: Option<&str>,
        frontend: &mut dyn Frontend,
    ) -> PoolResult<bool> {
        let mut transaction = self.plan(edit, frontend)?;
        if transaction.changes.is_empty() {
            return Ok(false);
        }

        // A write that reached the volume while it is suspended would continue into the new contents.
        if !transaction.unmappings.is_empty() {
            self.commit(&transaction.unmappings)?;
            self.export_changes(&transaction.unmappings, frontend).map_err(|error| self.fail(error))?;
        }
        self.add_written_marks(&mut transaction.changes)?;

        let sequence = self.journal.sequence().saturating_add(1);
        let time = frontend.now();
        if let Some(caller) = caller {
            let entry = AuditEntry { sequence, time, caller: caller.to_owned(), action: edit.to_string() };
            transaction.changes.push(Change::Audit(entry));
        }

        let undo = self.commit_suspended(&transaction, frontend)?;
        if let Err(error) = self.export_changes(&transaction.changes, frontend) {
            // A LUN that the target refuses would keep the whole pool from starting after the next failover.
            let must_revert = error.kind == ErrorKind::Refused
                && matches!(edit, Edit::CreateVolume(_) | Edit::Map(..) | Edit::MapSnapshot(..));
            if !must_revert {
                return Err(self.fail(error));
            }

            self.commit(&undo).map_err(|error| self.fail(error))?;
            self.export_changes(&undo, frontend).map_err(|error| self.fail(error))?;
            self.apply_reservations(&self.plan_reservations(&Transaction::default())?);
            return Err(error);
        }

        let has_freed =
            undo.iter().flat_map(Change::devices).any(|device| self.thin.garbage.contains(device));
        if has_freed {
            self.reclaim_in_foreground(time);
        }

        Ok(true)
    }

    /// Starts to free the space of deleted devices. An error is only logged, because the deletion is already committed.
    fn reclaim_in_foreground(&mut self, now: u64) {
        for _ in 0..FOREGROUND_RECLAIM_STEPS {
            if let Err(error) = self.work_in_background(now) {
                tracing::warn!(pool = %self.layout.name(), %error, "cannot free the space of a deleted device yet");
                return;
            }
        }
    }

    /// Creates a transaction's devices and commits its changes while its volumes are suspended.
    fn commit_suspended(
        &mut self,
        transaction: &Transaction,
        frontend: &dyn Frontend,
    ) -> PoolResult<Vec<Change>> {
        let device = |name| Some((name, Arc::clone(&self.exported.get::<String>(name)?.device)));
        let suspended: BTreeMap<&String, _> = transaction.suspended.iter().filter_map(device).collect();
        if !suspended.is_empty() {
            drain(&*self.io, suspended.values(), MappedVolume::suspend);
            // A snapshot must not change in a power failure, so its data has to be durable first.
            self.flush().map_err(|error| self.fail(error))?;
        }

        // A host may have logged in since the plan. One that logs in from now on cannot read the old contents.
        let result = self
            .check_unused(transaction, frontend)
            .and_then(|()| self.check_no_device_holders(transaction, frontend))
            .and_then(|()| self.create_and_commit(transaction));
        self.check().map_err(|error| self.fail(error))?;

        // The volumes resume even if the transaction was refused.
        for (name, device) in suspended {
            if let Some(volume) = self.catalog.volumes.get(name) {
                device.exchange(self.thin.table(volume).map_err(|error| self.fail(error))?);
            }
            device.resume();
        }

        result
    }

    /// The devices are durable before the commit, because a pool does not open if its catalog refers to a missing device.
    fn create_and_commit(&mut self, transaction: &Transaction) -> PoolResult<Vec<Change>> {
        let reservations = self.plan_reservations(transaction)?;
        self.thin.create(&transaction.devices)?;
        let undo = self.commit(&transaction.changes)?;
        self.apply_reservations(&reservations);

        Ok(undo)
    }

    /// Commits changes, and returns the changes that revert them.
    pub(crate) fn commit(&mut self, changes: &[Change]) -> PoolResult<Vec<Change>> {
        // The catalog changes first, because the journal may write all of it as a checkpoint.
        let mut undo = Vec::with_capacity(changes.len());
        for change in changes {
            undo.push(self.catalog.apply(change.clone()));
        }
        undo.reverse();

        match self.journal.commit(&*self.io, changes, &self.catalog) {
            Ok(()) => {}
            Err(error) if error.kind == ErrorKind::Limit => {
                // The journal has written nothing, so only the catalog in memory must be reverted.
                for change in undo {
                    drop(self.catalog.apply(change));
                }
                self.catalog.audit.retain(|entry| entry.sequence <= self.journal.sequence());
                return Err(error);
            }
            Err(error) => return Err(self.fail(error)),
        }

        // The devices of the old records become garbage, unless a new record refers to them.
        self.thin.garbage.extend(undo.iter().flat_map(Change::devices));
        for device in changes.iter().flat_map(Change::devices) {
            _ = self.thin.garbage.remove(device);
        }

        self.forget_counts();
        self.is_lvm_list_stale |= changes.iter().any(|change| matches!(change, Change::Volume(..)));
        Ok(undo)
    }

    fn export_changes(&mut self, changes: &[Change], frontend: &mut dyn Frontend) -> PoolResult {
        if changes.iter().any(|change| {
            matches!(change, Change::Host(..) | Change::Extension(Extension::OldSecret { .. }, _))
        }) {
            return self.export(&self.volume_names(), frontend);
        }

        let exported_name = |change: &Change| match change {
            Change::Volume(name, Some(volume)) if !volume.mappings.is_empty() => Some(name.clone()),
            Change::Volume(name, _) if self.exported.contains_key(name) => Some(name.clone()),
            Change::SnapshotExport(name, _) => Some(name.clone()),
            _ => None,
        };
        let names: Vec<String> = changes.iter().filter_map(exported_name).collect();
        if names.is_empty() { Ok(()) } else { self.export(&names, frontend) }
    }

    /// Frees some space of deleted volumes and snapshots. Returns whether more remains.
    pub fn reclaim(&mut self) -> PoolResult<bool> {
        self.check()?;

        // Discards are much slower than deletions, and the space is free without them.
        if !self.thin.garbage.is_empty() && self.thin.pool.pending_discards() < DISCARD_BACKLOG_MAX {
            self.thin.reclaim()?;
            if self.thin.garbage.is_empty() {
                self.recount_reservations();
            }
        }

        Ok(self.thin.discard_freed() || !self.thin.garbage.is_empty())
    }

    /// Frees or counts some space. Returns whether more work remains.
    pub fn work_in_background(&mut self, now: u64) -> PoolResult<bool> {
        let is_reclaiming = self.reclaim()?;

        // A count would be outdated by the next deletion step.
        let is_counting = self.thin.garbage.is_empty() && self.count_step(now)?;
        Ok(is_reclaiming || is_counting)
    }

    /// Runs the schedules that are due, and commits discards so that their space is returned. Call it a few times per second.
    pub fn tick(&mut self, frontend: &mut dyn Frontend) -> PoolResult {
        self.thin.scheduler.tick();

        // A failure is reported last, so that it does not hold up the work that frees space.
        let growth = self.grow_metadata(frontend.now());

        let due = self.catalog.schedules.iter().filter(|(_, schedule)| schedule.is_due(frontend.now()));
        let due: Vec<String> = due.map(|(name, _)| name.clone()).collect();

        self.schedule_errors.clear();
        for name in due {
            if let Err(error) = self.edit(&Edit::RunSchedule(name.clone()), None, frontend) {
                self.schedule_errors.insert(name, error);
            }
        }

        self.expire_streams(frontend)?;
        self.check()?;
        self.thin.commit()?;
        self.recount_lost_writes()?;
        self.mark_written_volumes().and(growth.map(drop))
    }

    /// Updates the list of volumes in the LVM metadata. Returns whether volumes may have changed since the last call.
    pub fn update_lvm_metadata(&mut self, frontend: &mut dyn Frontend) -> PoolResult<bool> {
        self.check()?;
        if self.is_lvm_list_stale || self.layout.needs_rewrite {
            self.layout.list_volumes(&*self.io, &self.catalog, frontend.now(), frontend.entropy())?;
        }

        Ok(std::mem::take(&mut self.is_lvm_list_stale))
    }
}
