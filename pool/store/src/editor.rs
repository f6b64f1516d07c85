//! Plans an edit, checks it against the pool's space and its hosts' sessions, and commits it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use clvm_core::map::MappedVolume;
use pool_catalog::api::{AccessEdit, Edit, GroupEdit};
use pool_catalog::mirrors::TransferEdit;
use pool_catalog::moves::MoveEdit;
use pool_catalog::stream::TransferScope;
use pool_catalog::{AuditEntry, Change, ErrorKind, PlanContext, PoolResult, Transaction, names};

use crate::disk::drain;
use crate::frontend::Frontend;
use crate::storage::Storage;
use crate::written;

/// From this metadata usage on, new volumes and snapshots are refused, so that the rest remains for writes.
const METADATA_PERCENT_MAX: u64 = 90;
/// From this data usage on, schedules take no snapshots.
const AUTOMATIC_SNAPSHOT_PERCENT_MAX: u64 = 95;
/// How many steps of a deletion run before it is acknowledged. The others run in the background.
const FOREGROUND_RECLAIM_STEPS: usize = 8;

/// Lives for one edit.
pub(crate) struct Editor<'a> {
    storage: &'a mut Storage,
    frontend: &'a mut dyn Frontend,
}

impl<'a> Editor<'a> {
    pub fn new(storage: &'a mut Storage, frontend: &'a mut dyn Frontend) -> Editor<'a> {
        Editor { storage, frontend }
    }

    /// Checks an edit, and returns what it would do.
    pub fn plan(&mut self, edit: &Edit) -> PoolResult<Transaction> {
        self.storage.check()?;

        let now = self.frontend.now();
        let sequence = self.storage.sequence().saturating_add(1);
        let fears_old_devices = match edit {
            Edit::Transfer(TransferEdit::Commit(scope, _)) => {
                !matches!(scope, TransferScope::Import(_) | TransferScope::Move(..))
            }
            Edit::Retire(true) => {
                !names::is_generated_target(self.storage.layout().name(), &self.storage.service().target)
            }
            _ => edit.is_rollback(),
        };
        let device_holders =
            if fears_old_devices { self.frontend.device_holders()? } else { BTreeSet::new() };

        let has_format_2 = self.storage.has_format_2();
        let has_format_3 = self.storage.has_format_3();
        let has_spare_space = self.storage.has_spare_space();
        let disks_have_cache = self.storage.disks().has_cache() && self.frontend.disks_have_cache();
        let pool_sector_bytes = self.storage.layout().block_bytes()?;
        let new_sectors = self.storage.new_sector_sizes(edit, self.frontend)?;

        let (catalog, thin) = self.storage.catalog_and_thin();
        let context = PlanContext {
            device_holders: &device_holders,
            now,
            sequence,
            has_format_2,
            has_format_3,
            has_spare_space,
            disks_have_cache,
            pool_sector_bytes,
            new_sectors,
            entropy: self.frontend.entropy(),
            unused_device: &mut || thin.unused_id(),
        };
        let transaction = pool_catalog::plan(catalog, edit, context)?;

        self.check_metadata_space(&transaction)?;
        self.check_snapshot_space(edit, &transaction)?;
        self.check_unused(&transaction)?;
        self.check_no_host_is_leaving(edit, &transaction)?;
        self.check_movable(edit, &transaction)?;

        let reservations = self.storage.plan_reservations(&transaction)?;
        if !self.may_purge_for(edit) {
            self.check_catalog_space(edit, &transaction)?;
            reservations.check(self.storage.thin(), 0)?;
        } else if reservations.check(self.storage.thin(), 0).is_err() {
            reservations.check(self.storage.thin(), self.storage.trash_chunks(now)?).map_err(|error| {
                error
                    .kind
                    .error(format!("{error}. `plinth trash empty` may free more than the pool has counted"))
            })?;
        }

        Ok(transaction)
    }

    /// An undeletion could purge its own item.
    fn may_purge_for(&self, edit: &Edit) -> bool {
        !self.storage.catalog().trash.is_empty() && !matches!(edit, Edit::Undelete(..))
    }

    /// Plans an edit, and purges the trash until its records and reservations fit.
    fn plan_and_make_space(&mut self, edit: &Edit) -> PoolResult<Transaction> {
        loop {
            let transaction = self.plan(edit)?;
            if !self.may_purge_for(edit) {
                return Ok(transaction);
            }

            let has_space =
                self.storage.plan_reservations(&transaction)?.check(self.storage.thin(), 0).is_ok();
            if has_space && self.check_catalog_space(edit, &transaction).is_ok() {
                return Ok(transaction);
            }

            // What an earlier purge frees may be enough.
            let now = self.frontend.now();
            if has_space || !self.storage.is_freeing() {
                self.storage.purge_oldest(now)?;
            }
            if !has_space && !self.storage.free_in_foreground(now)? {
                return Err(
                    ErrorKind::Unavailable.error("the pool is purging its trash to make space; try again")
                );
            }
        }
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
            | Edit::SnapshotAndRollback { .. }
            | Edit::SetSchedule(..)
            | Edit::RunSchedule(_)
            | Edit::LockSnapshot(..)
            | Edit::StartImport(..)
            | Edit::Move(_, _, MoveEdit::Start(..) | MoveEdit::Accept(_))
            | Edit::Group(_, GroupEdit::Create(_) | GroupEdit::Update(_) | GroupEdit::Snapshot(_))
            | Edit::Access(AccessEdit::CreateHost(..)) => self.storage.check_headroom(&transaction.changes),
            // A deletion adds an item to the trash, which displaces older ones. With an empty trash, it always succeeds.
            Edit::DeleteVolume { .. } | Edit::DeleteVolumeWithWwn { .. } | Edit::DeleteSnapshot(_)
                if self.may_purge_for(edit) =>
            {
                self.storage.check_headroom(&transaction.changes)
            }
            _ => Ok(()),
        }
    }

    /// Refuses a transaction that creates more devices than it frees if the metadata is nearly full.
    fn check_metadata_space(&self, transaction: &Transaction) -> PoolResult {
        let expired = transaction.changes.iter().filter(|change| matches!(change, Change::Snapshot(_, None)));
        let freed_devices = expired.count() + transaction.discarded.len();
        let adds_devices = transaction.devices.len() > freed_devices;

        let (used, total) = self.storage.thin().status().metadata;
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
            && transaction.suspended.iter().any(|name| !self.storage.catalog().reservations.contains(name));

        let (used, total) = self.storage.thin().status().data;
        let used = used + self.storage.thin().reserved_chunks();
        if snapshots_unreserved_volume && used * 100 >= total * AUTOMATIC_SNAPSHOT_PERCENT_MAX {
            return Err(ErrorKind::NoSpace.error(format!("the pool is {}% full, so a snapshot could make overwrites fail; free space, or run `plinth pool grow`", used * 100 / total)));
        }

        Ok(())
    }

    /// A volume whose contents the transaction discards, and one of its hosts that has an initiator among `initiators`.
    fn find_user<'t>(
        &self,
        transaction: &'t Transaction,
        initiators: impl FnOnce() -> PoolResult<BTreeSet<String>>,
    ) -> PoolResult<Option<(&'t String, String)>> {
        if self.exported_discard(transaction).is_none() {
            return Ok(None);
        }

        let catalog = self.storage.catalog();
        let initiators = initiators()?;
        let user = |name: &'t String| {
            Some((name, catalog.connected_hosts(catalog.volumes.get(name)?, &initiators).pop_first()?))
        };
        Ok(transaction.discarded.iter().find_map(user))
    }

    fn exported_discard<'t>(&self, transaction: &'t Transaction) -> Option<&'t String> {
        transaction.discarded.iter().find(|name| self.storage.exports().device(name).is_some())
    }

    fn check_unused(&self, transaction: &Transaction) -> PoolResult {
        if let Some((name, host)) = self.find_user(transaction, || self.frontend.sessions())? {
            return Err(ErrorKind::InUse.error(format!(
                "host {host} is logged in to volume {name}; unmount it there, and then log out or run `plinth volume unmap`"
            )));
        }

        match self.exported_discard(transaction).filter(|_| self.frontend.expects_reconnects()) {
            Some(name) => Err(ErrorKind::Unavailable
                .error(format!("the pool has just started, and the hosts of {name} may be reconnecting"))),
            None => Ok(()),
        }
    }

    /// SCSI reservations do not move with a volume, and a host that is away could miss the other pool's path.
    fn check_movable(&self, edit: &Edit, transaction: &Transaction) -> PoolResult {
        let Edit::Move(name, _, step @ (MoveEdit::Start(..) | MoveEdit::Seal | MoveEdit::Release)) = edit
        else {
            return Ok(());
        };
        if transaction.changes.is_empty() {
            return Ok(());
        }

        if self.frontend.lun_use(name)?.is_reserved {
            return Err(ErrorKind::InUse.error(format!(
                "volume {name} has SCSI reservations or registrations, which would be lost; stop the hosts' cluster, and clear them first"
            )));
        }
        if *step == MoveEdit::Seal
            && self.storage.exports().device(name).is_some()
            && self.frontend.expects_reconnects()
        {
            return Err(ErrorKind::Unavailable
                .error(format!("the pool has just started, and the hosts of {name} may be reconnecting")));
        }

        Ok(())
    }

    fn check_unchanged(&self, transaction: &Transaction) -> PoolResult {
        match transaction.unchanged {
            Some((device, snapshot)) if !self.storage.thin().is_unchanged(device, snapshot)? => {
                Err(ErrorKind::Unavailable.error("hosts have written to the volume since its last snapshot"))
            }
            _ => Ok(()),
        }
    }

    /// Delays a rollback until it is known whether a host has left, so that the host keeps its mapping. A transfer cannot wait.
    fn check_no_host_is_leaving(&self, edit: &Edit, transaction: &Transaction) -> PoolResult {
        if edit.is_rollback()
            && let Some((_, host)) = self.find_user(transaction, || self.frontend.leaving_initiators())?
        {
            return Err(ErrorKind::Unavailable.error(format!(
                "host {host} has just closed its connection without logging out, and may be reconnecting; try again in half a minute"
            )));
        }

        Ok(())
    }

    /// Refuses to replace a volume's contents if one of its remaining hosts has logged in and lost its session since the plan.
    fn check_no_device_holders(&self, transaction: &Transaction) -> PoolResult {
        let is_replaced = !transaction.devices.is_empty();

        if is_replaced
            && let Some((name, host)) = self.find_user(transaction, || self.frontend.device_holders())?
        {
            return Err(ErrorKind::InUse.error(format!("host {host} has just logged in to volume {name}")));
        }

        Ok(())
    }

    /// Performs an edit. The metadata must not be expected to grow meanwhile, because this waits for the volumes' requests.
    pub fn perform(&mut self, edit: &Edit, caller: Option<&str>) -> PoolResult<bool> {
        let mut transaction = self.plan_and_make_space(edit)?;
        if transaction.changes.is_empty() {
            return Ok(false);
        }

        // A write that reached the volume while it is suspended would continue into the new contents.
        if !transaction.unmappings.is_empty() {
            self.storage.commit(&transaction.unmappings)?;
            self.storage
                .export_changes(&transaction.unmappings, self.frontend)
                .map_err(|error| self.storage.fail(error))?;
        }
        written::add_marks(self.storage, &mut transaction.changes)?;

        let sequence = self.storage.sequence().saturating_add(1);
        let time = self.frontend.now();
        if let Some(caller) = caller {
            let entry = AuditEntry { sequence, time, caller: caller.to_owned(), action: edit.to_string() };
            transaction.changes.push(Change::Audit(entry));
        }

        let undo = self.commit_suspended(&transaction)?;
        if let Err(error) = self.storage.export_changes(&transaction.changes, self.frontend) {
            // A LUN that the target refuses would keep the whole pool from starting after the next failover.
            let must_revert = error.kind == ErrorKind::Refused
                && matches!(edit, Edit::CreateVolume(_) | Edit::Map(..) | Edit::MapSnapshot(..));
            if !must_revert {
                return Err(self.storage.fail(error));
            }

            self.storage.commit(&undo).map_err(|error| self.storage.fail(error))?;
            self.storage.export_changes(&undo, self.frontend).map_err(|error| self.storage.fail(error))?;
            let reservations = self.storage.plan_reservations(&Transaction::default())?;
            self.storage.apply_reservations(&reservations);
            return Err(error);
        }

        let has_freed = undo
            .iter()
            .flat_map(Change::devices)
            .any(|device| self.storage.thin().garbage().contains(&device));
        if has_freed {
            self.reclaim_in_foreground(time);
        }

        Ok(true)
    }

    /// Starts to free the space of deleted devices. An error is only logged, because the deletion is already committed.
    fn reclaim_in_foreground(&mut self, now: u64) {
        for _ in 0..FOREGROUND_RECLAIM_STEPS {
            if let Err(error) = self.storage.work_in_background(now) {
                tracing::warn!(pool = %self.storage.layout().name(), %error, "cannot free the space of a deleted device yet");
                return;
            }
        }
    }

    /// Creates a transaction's devices and commits its changes while its volumes are suspended.
    fn commit_suspended(&mut self, transaction: &Transaction) -> PoolResult<Vec<Change>> {
        let exports = self.storage.exports();
        let suspended =
            transaction.suspended.iter().filter_map(|name| Some((name, Arc::clone(exports.device(name)?))));
        let suspended = BTreeMap::from_iter(suspended);
        if !suspended.is_empty() {
            drain(self.storage.disks(), suspended.values(), MappedVolume::suspend);
            // A snapshot must not change in a power failure, so its data has to be durable first.
            self.storage.flush().map_err(|error| self.storage.fail(error))?;
        }

        // A host may have logged in since the plan. One that logs in from now on cannot read the old contents.
        let result = self
            .check_unused(transaction)
            .and_then(|()| self.check_no_device_holders(transaction))
            .and_then(|()| self.check_unchanged(transaction))
            .and_then(|()| self.create_and_commit(transaction));
        self.storage.check().map_err(|error| self.storage.fail(error))?;

        // The volumes resume even if the transaction was refused.
        for (name, device) in suspended {
            if self.storage.catalog().volumes.contains_key(name) {
                let table = self.storage.thin().table(self.storage.catalog(), name, self.frontend);
                device.exchange(table.map_err(|error| self.storage.fail(error))?);
            }

            let is_held = result.is_ok() && transaction.held.as_ref() == Some(name);
            self.storage.finish_suspension(name, is_held.then(|| self.frontend.now()));
        }

        result
    }

    /// The devices are durable before the commit, because a pool does not open if its catalog refers to a missing device.
    fn create_and_commit(&mut self, transaction: &Transaction) -> PoolResult<Vec<Change>> {
        let reservations = self.storage.plan_reservations(transaction)?;
        reservations.check(self.storage.thin(), 0)?;

        self.storage.thin_mut().create(&transaction.devices)?;
        let undo = self.storage.commit(&transaction.changes)?;
        self.storage.apply_reservations(&reservations);

        Ok(undo)
    }
}
