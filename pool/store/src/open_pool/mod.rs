//! An open pool, which hands each request to the part that is responsible for it.
//!
//! ```text
//!   Editor   Transfers   MetadataGrowth   TrashPurger   DiskReplacer   WrittenMarks   KnownDamage   Views
//!      └──────────┴────────────┴─── Storage: layout, journal, ThinDevices, SpaceCounts, Exports
//! ```

mod handover;
mod members;
mod removal;

use std::collections::BTreeMap;
use std::ops::Range;

use pool_catalog::api::typed::Reply;
use pool_catalog::api::{
    AccessEdit, DamagePage, DamageSearch, Edit, ImportView, MirrorView, MoveView, PoolDetails, Query,
};
use pool_catalog::directory::{FollowPlan, PoolCopy, Registration};
use pool_catalog::mirrors::TransferEdit;
use pool_catalog::moves::MoveStage;
use pool_catalog::stream::{TransferReply, TransferRequest, TransferSession};
use pool_catalog::{Catalog, Grant, PoolError, PoolResult, Transaction, Volume};
use pool_crypto::{Key, KeySlots};

pub use self::members::NewMember;
use crate::damage::{self, KnownDamage};
use crate::disk_set::DiskSet;
use crate::editor::Editor;
use crate::fill_level::FillLevel;
use crate::frontend::Frontend;
use crate::label::{BORROWED_METADATA, Service};
use crate::layout::NodeKey;
use crate::metadata_growth::MetadataGrowth;
use crate::queries::Views;
use crate::removal::DiskRemover;
use crate::replacement::DiskReplacer;
use crate::storage::Storage;
use crate::transfers::Transfers;
use crate::trash::TrashPurger;
use crate::written::WrittenMarks;

/// From this usage on, a mapped volume cannot leave the pool.
const MOVE_USED_PERCENT_MAX: u64 = 98;

/// A pool that this node serves. One thread owns it.
pub struct OpenPool {
    pub(crate) storage: Storage,
    pub(crate) growth: MetadataGrowth,
    purger: TrashPurger,
    replacer: DiskReplacer,
    remover: DiskRemover,
    transfers: Transfers,
    marks: WrittenMarks,
    damage: KnownDamage,
    /// Why the last run of each schedule failed.
    schedule_errors: BTreeMap<String, PoolError>,
    /// Those of the data and of the metadata.
    fill_levels: [FillLevel; 2],
}

impl OpenPool {
    /// Recovers the pool on its disks, and exports its volumes.
    pub fn open(disks: DiskSet, service: Service, frontend: &mut dyn Frontend) -> PoolResult<OpenPool> {
        let mut pool = OpenPool {
            storage: Storage::open(disks, service, frontend)?,
            growth: MetadataGrowth::default(),
            purger: TrashPurger::default(),
            replacer: DiskReplacer::default(),
            remover: DiskRemover::default(),
            transfers: Transfers::default(),
            marks: WrittenMarks::default(),
            damage: KnownDamage::default(),
            schedule_errors: BTreeMap::new(),
            fill_levels: Default::default(),
        };

        if pool.storage.thin().is_new {
            pool.storage.upgrade_if_empty(frontend)?;
        }

        // The target needs the reservations and fences before it serves any volume.
        pool.offer_handover(frontend)?;
        pool.storage.migrate_sector_sizes()?;
        pool.remover.resume(&mut pool.storage)?;
        pool.purger.update_expectation(&pool.storage);
        pool.storage.export_all(frontend)?;
        Ok(pool)
    }

    /// The committed catalog.
    pub fn catalog(&self) -> &Catalog {
        self.storage.catalog()
    }

    /// The start of the NAA designators of this pool's volumes.
    pub fn wwn_prefix(&self) -> &str {
        self.storage.exports().wwn_prefix()
    }

    /// A volume's NAA designator, in hexadecimal.
    pub fn wwn(&self, volume: &Volume) -> String {
        self.storage.exports().wwn(volume.id)
    }

    /// Whether a volume has had I/O within the last two ticks, so that background work should yield.
    pub fn has_clients(&self) -> bool {
        self.storage.thin().scheduler.has_clients()
    }

    /// Fails if the pool must be closed and opened again.
    pub fn check(&self) -> PoolResult {
        self.storage.check()
    }

    /// Fails all further I/O to the volumes, and waits for the requests in flight.
    pub fn fence(&self) {
        self.storage.fence();
    }

    /// Puts all completed writes and discards on stable storage.
    pub fn flush(&self) -> PoolResult {
        self.storage.flush()
    }

    /// Checks an edit, and returns what it would do.
    pub fn plan(&mut self, edit: &Edit, frontend: &mut dyn Frontend) -> PoolResult<Transaction> {
        Editor::new(&mut self.storage, frontend).plan(edit)
    }

    /// Performs an edit, and records `caller` in the audit log. Returns whether anything has changed.
    pub fn edit(
        &mut self,
        edit: &Edit,
        caller: Option<&str>,
        frontend: &mut dyn Frontend,
    ) -> PoolResult<bool> {
        // Making space could purge the item.
        if !matches!(edit, Edit::Undelete(..)) {
            self.purger.make_space(&mut self.storage, frontend.now());
        }

        self.without_waiting_writes(frontend.now(), |storage, _, _| {
            // A node may have been down when the pool was created.
            if matches!(edit, Edit::CreateVolume(_) | Edit::StartImport(..) | Edit::Move(..)) {
                storage.upgrade_if_empty(frontend)?;
            }

            Editor::new(storage, frontend).perform(edit, caller)
        })
    }

    /// Runs work that may wait for a volume's requests. Meanwhile, a write that finds no space fails instead of waiting for this thread.
    fn without_waiting_writes<T>(
        &mut self,
        now: u64,
        work: impl FnOnce(&mut Storage, &mut Transfers, &KnownDamage) -> T,
    ) -> T {
        let OpenPool { storage, growth, purger, transfers, damage, .. } = self;

        storage.thin().pool.set_expects_free_space(false);
        let result = growth.pause_during(storage, now, |storage| work(storage, transfers, damage));
        purger.update_expectation(storage);

        result
    }

    /// The pool's copy of the hosts and tokens.
    pub fn access_copy(&self) -> PoolCopy {
        PoolCopy::of(self.catalog(), &self.storage.layout().uuid(), self.storage.has_format_2())
    }

    /// Updates that copy. Returns the [conflicts](FollowPlan::conflicts).
    pub fn follow_directory(
        &mut self,
        registration: &Registration,
        frontend: &mut dyn Frontend,
    ) -> PoolResult<Vec<String>> {
        let FollowPlan { changes, conflicts } =
            self.catalog().follow(registration, self.storage.sequence().saturating_add(1));
        if !changes.is_empty() {
            self.edit(&Edit::Access(AccessEdit::Follow(changes)), None, frontend)?;
        }

        Ok(conflicts)
    }

    /// Performs a step of a transfer.
    pub fn transfer(
        &mut self,
        session: &mut TransferSession,
        request: TransferRequest,
        frontend: &mut dyn Frontend,
    ) -> PoolResult<TransferReply> {
        self.purger.make_space(&mut self.storage, frontend.now());

        self.without_waiting_writes(frontend.now(), |storage, transfers, damage| {
            transfers.step(storage, damage, frontend).perform(session, request)
        })
    }

    /// Runs the schedules that are due, and commits discards so that their space is returned. Call it a few times per second.
    pub fn tick(&mut self, frontend: &mut dyn Frontend) -> PoolResult {
        self.storage.thin().scheduler.tick();
        self.storage.end_holds(Some(frontend.now()), frontend)?;

        // A failure is reported last, so that it does not hold up the work that frees space.
        let growth = self.growth.grow(&mut self.storage, frontend.now());

        let due = self.catalog().schedules.iter().filter(|(_, schedule)| schedule.is_due(frontend.now()));
        let due: Vec<String> = due.map(|(name, _)| name.clone()).collect();

        self.schedule_errors.clear();
        for name in due {
            if let Err(error) = self.edit(&Edit::RunSchedule(name.clone()), None, frontend) {
                self.schedule_errors.insert(name, error);
            }
        }

        if let Some(restore) = self.transfers.find_abandoned(self.storage.catalog(), frontend.now()) {
            self.edit(&Edit::Transfer(TransferEdit::Abort(restore)), None, frontend)?;
        }

        self.end_moves_if_full(frontend)?;

        self.check()?;
        if !self.storage.thin().pool.skip_periodic_commit() {
            self.storage.thin().commit()?;
        }

        self.storage.thin_mut().recount_lost_writes()?;
        self.marks.update(&mut self.storage).and(growth.map(drop))
    }

    /// After the snapshots of a move, even overwrites need space, and no host's write may fail for that.
    fn end_moves_if_full(&mut self, frontend: &mut dyn Frontend) -> PoolResult {
        let catalog = self.catalog();
        let is_written = |name: &String| {
            self.storage.exports().device(name).is_some() && !catalog.reservations.contains(name)
        };
        let sending = catalog
            .moves
            .iter()
            .find(|(name, record)| record.stage == MoveStage::Sending && is_written(name));
        let Some((name, _)) = sending.filter(|_| catalog.trash.is_empty() && !self.storage.is_freeing())
        else {
            return Ok(());
        };

        let (used, total) = self.storage.thin().status().data;
        if (used + self.storage.thin().reserved_chunks()) * 100 >= total * MOVE_USED_PERCENT_MAX {
            let error = format!(
                "its pool is {MOVE_USED_PERCENT_MAX}% full, and the hosts' writes need space during a move; free some, or unmap the volume first"
            );
            self.edit(&Edit::Transfer(TransferEdit::FailMove(name.clone(), error)), None, frontend)?;
        }

        Ok(())
    }

    /// Frees some space of deleted volumes and snapshots. Returns whether more remains.
    pub fn reclaim(&mut self) -> PoolResult<bool> {
        self.storage.reclaim()
    }

    /// Purges the trash if that is due, and frees or counts some space. Returns whether more work remains.
    pub fn work_in_background(&mut self, now: u64) -> PoolResult<bool> {
        self.purger.work(&mut self.storage, now)
    }

    /// Updates the list of volumes in the LVM metadata. Returns whether volumes may have changed since the last call.
    pub fn update_lvm_metadata(&mut self, frontend: &mut dyn Frontend) -> PoolResult<bool> {
        self.storage.update_lvm_metadata(frontend)
    }

    /// Shows to other programs that the LVM metadata lists the current volumes. Call it before an orderly stop.
    pub fn finish_lvm_metadata(&mut self, frontend: &mut dyn Frontend) -> PoolResult {
        self.storage.list_volumes(true, frontend)
    }

    /// Converts the pool to the latest format, and returns whether it had an older one.
    pub fn upgrade(&mut self, is_dry_run: bool, frontend: &mut dyn Frontend) -> PoolResult<bool> {
        self.storage.upgrade(is_dry_run, frontend)
    }

    /// The wrapped keys. Fails unless the pool is encrypted.
    pub fn key_slots(&self) -> PoolResult<&KeySlots> {
        self.storage.keys().map(|(_, slots)| slots)
    }

    /// Replaces the key with which the nodes unlock the pool. They must have the new one already.
    pub fn rewrap(&mut self, key: &NodeKey, caller: &str, now: u64) -> PoolResult {
        self.storage.rewrap(key, caller, now)
    }

    /// Replaces the recovery key, and with it the key of new backups.
    pub fn set_recovery_key(&mut self, key: &Key, caller: &str, now: u64) -> PoolResult {
        self.storage.set_recovery_key(key, caller, now)
    }

    /// Whether the metadata has borrowed data space already.
    pub fn has_grown_metadata(&self) -> bool {
        self.labels().iter().any(|label| label.features.contains(BORROWED_METADATA))
    }

    /// Lets [`OpenPool::tick`] enlarge the metadata. Release 0.4 cannot open the pool afterwards.
    pub fn allow_metadata_growth(&mut self) {
        self.growth.allow();
    }

    /// Stops [`OpenPool::tick`] from enlarging the metadata.
    pub fn suspend_metadata_growth(&mut self) {
        self.growth.suspend(self.storage.thin());
    }

    /// Writes wait for the next tick if that can make space for them, so call this before waiting for a volume's requests.
    pub fn stop_waiting_for_space(&mut self) {
        self.suspend_metadata_growth();
        self.storage.thin().pool.set_expects_free_space(false);
    }

    /// Resumes the volumes that a move has paused. Call this before waiting for a host's requests.
    pub fn end_holds(&mut self, frontend: &mut dyn Frontend) -> PoolResult {
        self.storage.end_holds(None, frontend)
    }

    /// Records the damaged addresses, and repairs the pool's own blocks among them.
    pub fn handle_damage(&mut self, damaged: &[Range<u64>], frontend: &mut dyn Frontend) -> PoolResult {
        self.check()?;

        self.damage.replace(damaged);
        self.storage.repair(damaged, frontend)
    }

    /// Continues a search for the volumes and snapshots that have damage.
    pub fn locate_damage(&self, search: &DamageSearch) -> PoolResult<DamagePage> {
        damage::locate(&self.storage, search)
    }

    /// Makes the volumes readable without their lost writes. Returns whether there were any.
    pub fn accept_lost_writes(&mut self) -> PoolResult<bool> {
        self.check()?;

        let name = self.storage.layout().name().to_owned();
        self.storage.thin_mut().accept_lost_writes(&name)
    }

    /// Lists at most `ranges_max` ranges of a disk that are in use from an offset on, and where that description ends.
    pub fn allocation(
        &self,
        index: usize,
        from: u64,
        ranges_max: usize,
    ) -> PoolResult<(Vec<Range<u64>>, u64)> {
        self.storage.allocation(index, from, ranges_max, &Vec::from_iter(self.remover.written()))
    }

    fn views(&self) -> Views<'_> {
        let OpenPool { storage, purger, replacer, remover, transfers, schedule_errors, fill_levels, .. } =
            self;

        Views { storage, purger, replacer, remover, transfers, schedule_errors, fill_levels }
    }

    /// The pool's usage and problems. Does no I/O.
    pub fn details(&self) -> PoolDetails {
        self.views().details()
    }

    /// The mirrors, without what only their connections know.
    pub fn mirror_views(&self, now: u64) -> Vec<MirrorView> {
        self.views().mirror_views(now)
    }

    /// The imports, without what only their processes know.
    pub fn import_views(&self) -> Vec<ImportView> {
        self.views().import_views()
    }

    /// The moves, without what only their processes know.
    pub fn move_views(&self) -> Vec<MoveView> {
        self.views().move_views()
    }

    /// Answers an authorized query. Lists have only what the caller may see.
    pub fn query(&self, query: &Query, grant: &Grant, frontend: &dyn Frontend) -> PoolResult<Reply> {
        self.views().query(query, grant, frontend)
    }
}
