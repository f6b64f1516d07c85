//! The state that a commit must keep in agreement: the labels, the catalog, the thin devices and the exports.
//!
//! The other parts of an open pool read this state freely. Only [`Storage::commit`] changes the catalog, and only [`Storage::fail`]
//! stops the pool.

mod allocation;
mod keys;
pub(crate) mod partial_chunks;
mod redundancy;
mod sectors;

use std::rc::Rc;

use base::invariant::{Checked, ensure};
use clvm_core::map::MappedVolume;
use clvm_core::thin::ReadOnlyCause;
use pool_catalog::{AuditEntry, Catalog, Change, ErrorKind, Extension, PoolError, PoolResult, Transaction};

use crate::disk::{DiskIo, drain, io_error};
use crate::disk_set::{DiskSet, MemberDisk, disk_base};
use crate::encryption::Cipher;
use crate::exports::Exports;
use crate::frontend::Frontend;
use crate::journal::Journal;
use crate::label::{Label, Service};
use crate::labels::Labels;
use crate::layout::{self, Layout};
use crate::space::{CountBudget, ReservationPlan, SpaceCounts};
use crate::thin_devices::ThinDevices;

/// One of the ways in which [`Labels`] writes its next generation.
type LabelWrite = fn(&mut Labels, &dyn DiskIo) -> PoolResult;

pub(crate) struct Storage {
    io: Rc<DiskSet>,
    service: Service,
    layout: Layout,
    journal: Journal,
    catalog: Catalog,
    thin: ThinDevices,
    space: SpaceCounts,
    exports: Exports,
    is_lvm_list_stale: bool,
    failure: Option<PoolError>,
}

impl Storage {
    /// Recovers the pool on its disks. Nothing is exported yet.
    pub fn open(disks: DiskSet, service: Service, frontend: &mut dyn Frontend) -> PoolResult<Storage> {
        let io = Rc::new(disks);
        let mut layout = Layout::find(&*io, io.count())?
            .ok_or_else(|| ErrorKind::Storage.error("the disk holds no pool"))?;

        // Nothing has been written yet, so a missing key changes nothing.
        let slots = layout.labels.as_ref().and_then(|labels| labels.first().encryption.as_ref());
        let cipher = Cipher::new(slots.map(|slots| frontend.unlock(slots)).transpose()?);
        let (journal, catalog) = Journal::open(&*io, layout.journal_offset()?, cipher.clone())?;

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

        let thin = ThinDevices::open(Rc::clone(&io), cipher, &mut layout, &catalog, frontend)?;
        thin.report_replay(layout.name(), &catalog);

        let mut space = SpaceCounts::default();
        space.restore_reservations(&thin, &catalog)?;

        let mut storage = Storage {
            exports: Exports::new(&layout.uuid()),
            io,
            service,
            layout,
            journal,
            catalog,
            thin,
            space,
            is_lvm_list_stale: true,
            failure: None,
        };

        storage.check_partial_chunks()?;
        Ok(storage)
    }

    pub fn disks(&self) -> &DiskSet {
        &self.io
    }

    pub fn service(&self) -> &Service {
        &self.service
    }

    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub fn exports(&self) -> &Exports {
        &self.exports
    }

    pub fn thin(&self) -> &ThinDevices {
        &self.thin
    }

    pub fn thin_mut(&mut self) -> &mut ThinDevices {
        &mut self.thin
    }

    /// For planning, which takes device IDs while it reads the catalog.
    pub fn catalog_and_thin(&mut self) -> (&Catalog, &mut ThinDevices) {
        (&self.catalog, &mut self.thin)
    }

    /// The number of the last transaction.
    pub fn sequence(&self) -> u64 {
        self.journal.sequence()
    }

    pub fn labels(&self) -> &[Label] {
        self.layout.labels.as_ref().map_or(&[], Labels::all)
    }

    /// Whether it has that format or a later one.
    pub fn has_format_2(&self) -> bool {
        self.layout.labels.is_some()
    }

    pub fn has_format_3(&self) -> bool {
        self.thin.pool.has_partial_blocks()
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
        // Otherwise, a write that waits for more space would never complete.
        self.thin.pool.set_expects_metadata_growth(false);
        self.thin.pool.set_expects_free_space(false);
        drain(&*self.io, self.exports.devices().map(|(_, device)| device), MappedVolume::fence);
    }

    /// Stops the pool, because its memory, its disk and its target may disagree.
    pub fn fail(&mut self, error: PoolError) -> PoolError {
        self.fence();
        self.failure.insert(error).clone()
    }

    /// Stops the pool if an invariant is broken. Opening it again rebuilds its memory from the disk.
    pub fn enforce(&mut self, checked: Checked) -> PoolResult {
        checked.map_err(|violation| self.fail(violation.into()))
    }

    /// Puts all completed writes and discards on stable storage.
    pub fn flush(&self) -> PoolResult {
        self.thin.commit()?;
        self.io.flush().map_err(io_error)
    }

    /// Commits changes, and returns the changes that revert them.
    pub fn commit(&mut self, changes: &[Change]) -> PoolResult<Vec<Change>> {
        // A pool does not open if its catalog refers to a missing device.
        self.enforce(ensure(self.thin.has_devices_of(changes), "each device of a record exists"))?;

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

        self.thin.update_garbage(&undo, changes);
        self.space.forget_counts(&self.thin);
        self.is_lvm_list_stale |=
            changes.iter().any(|change| matches!(change, Change::Volume(..) | Change::Import(..)));
        Ok(undo)
    }

    /// Commits changes that no edit has planned, with an entry in the audit log.
    pub fn commit_audited(
        &mut self,
        mut changes: Vec<Change>,
        action: &str,
        caller: &str,
        time: u64,
    ) -> PoolResult {
        let sequence = self.sequence().saturating_add(1);
        let entry = AuditEntry { sequence, time, caller: caller.to_owned(), action: action.to_owned() };
        changes.push(Change::Audit(entry));

        self.commit(&changes).map(drop)
    }

    /// Makes the target match the whole catalog.
    pub fn export_all(&mut self, frontend: &mut dyn Frontend) -> PoolResult {
        self.export(&Vec::from_iter(self.catalog.units().map(|(name, _)| name.clone())), frontend)
    }

    fn export(&mut self, names: &[String], frontend: &mut dyn Frontend) -> PoolResult {
        self.exports.update(names, &self.catalog, &self.thin, self.pool_sector_sizes()?, frontend)
    }

    /// Makes the target follow committed changes.
    pub fn export_changes(&mut self, changes: &[Change], frontend: &mut dyn Frontend) -> PoolResult {
        if changes.iter().any(|change| {
            matches!(change, Change::Host(..) | Change::Extension(Extension::OldSecret { .. }, _))
        }) {
            return self.export_all(frontend);
        }

        let exported_name = |change: &Change| match change {
            Change::Volume(name, Some(volume)) if !volume.mappings.is_empty() => Some(name.clone()),
            Change::Volume(name, _) if self.exports.device(name).is_some() => Some(name.clone()),
            Change::Move(name, _) if self.exports.device(name).is_some() => Some(name.clone()),
            Change::SnapshotExport(name, _) => Some(name.clone()),
            _ => None,
        };
        let names: Vec<String> = changes.iter().filter_map(exported_name).collect();
        if names.is_empty() { Ok(()) } else { self.export(&names, frontend) }
    }

    /// Ends the suspension of a volume by an edit, or with a time, leaves it paused from then on.
    pub fn finish_suspension(&mut self, name: &str, held_since: Option<u64>) {
        match held_since {
            Some(now) => self.exports.hold(name, now),
            None => self.exports.resume(name),
        }
    }

    /// Resumes the volumes that a move has paused for too long, or without a time, all of them.
    pub fn end_holds(&mut self, now: Option<u64>, frontend: &mut dyn Frontend) -> PoolResult {
        self.check()?;

        for name in self.exports.due_holds(now) {
            self.exports.resume(&name);
            self.export(&[name], frontend)?;
        }
        Ok(())
    }

    /// Frees some space of deleted volumes and snapshots. Returns whether more remains.
    pub fn reclaim(&mut self) -> PoolResult<bool> {
        self.check()?;

        if let Some(id) = self.thin.next_deletion() {
            let is_unused = self.catalog.devices().all(|device| device != id);
            self.enforce(ensure(is_unused, "no record refers to a device that is deleted"))?;

            self.thin.delete_step(id)?;
            if self.thin.garbage().is_empty() {
                self.space.recount_reservations(&self.catalog);
            }
        }

        // A deletion frees many bases, so merging waits for all of it. A merge that fails must not hold up the discards.
        let has_more = if self.thin.garbage().is_empty() { self.thin.merge_step() } else { Ok(true) };
        let is_discarding = self.thin.discard_freed();

        Ok(has_more? || is_discarding)
    }

    /// Frees or counts some space. Returns whether more work remains.
    pub fn work_in_background(&mut self, now: u64) -> PoolResult<bool> {
        let is_reclaiming = self.reclaim()?;

        // A count would be outdated by the next deletion step.
        let is_counting =
            self.thin.garbage().is_empty() && self.space.count_step(&self.thin, &self.catalog, now)?;
        Ok(is_reclaiming || is_counting)
    }

    /// Updates the list of volumes in the LVM metadata. Returns whether volumes may have changed since the last call.
    pub fn update_lvm_metadata(&mut self, frontend: &mut dyn Frontend) -> PoolResult<bool> {
        self.check()?;
        if self.is_lvm_list_stale || self.layout.needs_rewrite {
            self.list_volumes(false, frontend)?;
        }

        Ok(std::mem::take(&mut self.is_lvm_list_stale))
    }

    /// With `is_final`, the LVM metadata also records that it is current, even if the list has not changed.
    pub fn list_volumes(&mut self, is_final: bool, frontend: &mut dyn Frontend) -> PoolResult {
        self.check()?;

        let catalog = (&self.catalog, self.journal.sequence());
        self.layout.list_volumes(&*self.io, catalog, is_final, frontend.now(), frontend.entropy())
    }

    /// See [`Journal::check_headroom`].
    pub fn check_headroom(&mut self, changes: &[Change]) -> PoolResult {
        self.journal.check_headroom(changes, &mut self.catalog)
    }

    /// See [`SpaceCounts::exclusive_bytes`].
    pub fn exclusive_bytes(&self, device: u32, budget: &mut CountBudget) -> PoolResult<Option<u64>> {
        self.space.exclusive_bytes(&self.thin, device, budget)
    }

    /// See [`SpaceCounts::plan_reservations`].
    pub fn plan_reservations(&self, transaction: &Transaction) -> PoolResult<ReservationPlan> {
        self.space.plan_reservations(&self.thin, &self.catalog, &self.layout, transaction)
    }

    /// See [`SpaceCounts::apply_reservations`].
    pub fn apply_reservations(&mut self, plan: &ReservationPlan) {
        self.space.apply_reservations(&self.thin, &self.catalog, plan);
    }

    /// After a failure, the disks' generations are unknown, so the pool must be opened again.
    pub fn write_labels(&mut self, write: LabelWrite) -> PoolResult {
        let result = self.layout.labels.as_mut().map_or(Ok(()), |labels| write(labels, &*self.io));

        result.map_err(|error| self.fail(error))
    }

    pub fn clear_portals(&mut self) {
        self.service.portals.clear();
        if let Some(labels) = &mut self.layout.labels {
            labels.update(|label| label.service.portals.clear());
        }
    }

    pub fn mark_paired(&mut self, index: usize) {
        if let Some(labels) = &mut self.layout.labels {
            labels.mark_paired(index);
        }
    }

    /// Commits a larger layout. The thin pool must grow only afterwards, because a reopened pool follows the labels.
    pub fn commit_layout(&mut self, layout: Layout, write: LabelWrite) -> PoolResult {
        self.layout = layout;
        self.write_labels(write)
    }

    /// See [`Layout::grow_unlabeled`].
    pub fn grow_unlabeled(&mut self, bytes: u64, frontend: &mut dyn Frontend) -> PoolResult<bool> {
        let result = self.layout.grow_unlabeled(&*self.io, bytes, frontend.now(), frontend.entropy());

        result.map_err(|error| self.fail(error))
    }

    /// The blocks of the first disk that the journal uses.
    pub fn journal_ranges(&self) -> impl Iterator<Item = std::ops::Range<u64>> {
        self.journal.used_ranges()
    }

    /// Counts again which chunks the volumes with a reservation can overwrite.
    pub fn recount_reservations(&mut self) {
        self.space.recount_reservations(&self.catalog);
    }

    fn suspend_exports(&self) {
        drain(&*self.io, self.exports.devices().map(|(_, device)| device), MappedVolume::suspend);
    }

    /// A pool that has failed keeps its volumes fenced.
    fn resume_exports(&self) {
        for (_, device) in self.exports.devices().filter(|_| self.failure.is_none()) {
            device.resume();
        }
    }

    /// Runs `work` while no volume has a request in flight.
    pub fn paused<T>(&self, work: impl FnOnce() -> T) -> T {
        self.suspend_exports();
        let result = work();

        self.resume_exports();
        result
    }

    /// Switches to labels without a disk, once `prepare` has copied what they need. The volumes are paused meanwhile.
    pub fn remove_disk(
        &mut self,
        index: usize,
        labels: Labels,
        now: u64,
        prepare: impl FnOnce(&Storage) -> PoolResult,
    ) -> PoolResult {
        let layout = Layout::of_labels(labels)?;
        let areas = layout.areas()?;

        self.suspend_exports();
        let result = prepare(self).and_then(|()| {
            let switched = self.io.remove(index).and_then(|()| {
                self.commit_layout(layout, Labels::write_first)?;
                self.write_labels(Labels::settle)?;
                self.thin.pool.finish_evacuation();
                self.thin.grow(areas)?;
                self.thin.claim_borrowed_chunks(&self.thin.areas)
            });
            switched.map_err(|error| self.fail(error))
        });
        self.resume_exports();

        result?;
        self.recount_reservations();
        self.commit_audited(Vec::new(), &format!("stop using disk {index}"), "plinthd", now)
    }

    /// Makes the volumes use another device for one of the disks.
    pub fn use_disk(&mut self, index: usize, disk: MemberDisk) -> PoolResult {
        self.io.put(index, disk).map_err(|error| self.fail(error))?;
        self.thin.reload_tables().map_err(|error| self.fail(error))
    }
}
