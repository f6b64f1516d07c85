//! Turns an edit into a transaction.

use std::collections::BTreeSet;

use base::Entropy;

use crate::api::Edit;
use crate::{Catalog, Change, ErrorKind, Extension, PoolResult, SectorSizes, Volume, names};

/// A thin device that must exist before a transaction is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewDevice {
    /// Its ID.
    pub id: u32,
    /// The device whose contents it starts with.
    pub origin: Option<u32>,
}

/// The effects of one edit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transaction {
    /// The volumes whose I/O must be paused.
    pub suspended: BTreeSet<String>,
    /// A suspended volume whose contents are discarded, so no host may be logged in to it.
    pub discarded: Option<String>,
    /// Mappings that must be removed, and gone from the target, before the rest is done.
    pub unmappings: Vec<Change>,
    /// The devices to create.
    pub devices: Vec<NewDevice>,
    /// The changes to commit atomically.
    pub changes: Vec<Change>,
}

/// The inputs of a plan other than the catalog.
pub struct PlanContext<'a> {
    /// The time, in Unix seconds.
    pub now: u64,
    /// The number of this transaction.
    pub sequence: u64,
    /// The initiators that may have devices. Only the edits that give such a device other contents need them.
    pub device_holders: &'a BTreeSet<String>,
    /// Whether the pool has format 2.
    pub has_format_2: bool,
    /// Whether new volumes report a write cache by default.
    pub disks_have_cache: bool,
    /// The logical sector size of the volumes that have no record of theirs.
    pub pool_sector_bytes: u32,
    /// The sector sizes of a new volume without a source.
    pub new_sectors: SectorSizes,
    /// The source of volume IDs.
    pub entropy: &'a mut dyn Entropy,
    /// Returns another unused thin device ID on each call.
    pub unused_device: &'a mut dyn FnMut() -> u32,
}

pub(crate) struct Planner<'a> {
    pub catalog: &'a Catalog,
    pub context: PlanContext<'a>,
    pub transaction: Transaction,
}

/// Plans an edit.
pub fn plan<'a>(catalog: &'a Catalog, edit: &Edit, context: PlanContext<'a>) -> PoolResult<Transaction> {
    let mut planner = Planner { catalog, context, transaction: Transaction::default() };
    match edit {
        Edit::CreateVolume(new) => planner.create_volume(new)?,
        Edit::UpdateVolume(name, update) => planner.update_volume(name, update)?,
        Edit::Map(name, hosts, options) => {
            planner.map(name, catalog.volume(name)?.clone(), hosts, options)?;
        }
        Edit::Unmap(name, hosts) => planner.unmap(name, catalog.volume(name)?.clone(), hosts)?,
        Edit::RenameVolume(name, rename) => planner.rename_volume(name, rename)?,
        Edit::MapSnapshot(name, hosts, options) => planner.map_snapshot(name, hosts, options.lun)?,
        Edit::UnmapSnapshot(name, hosts) => planner.unmap_snapshot(name, hosts)?,
        Edit::ReleaseLuns(release) => planner.release_luns(release)?,
        Edit::DeleteVolume { name, snapshots } => planner.delete_volume(name, *snapshots)?,
        Edit::DeleteVolumeWithWwn { name, snapshots, wwn } => {
            if catalog.volumes.get(name).is_some_and(|volume| volume.has_wwn(wwn)) {
                planner.delete_volume(name, *snapshots)?;
            }
        }
        Edit::CreateSnapshot(new) => planner.create_snapshot(new)?,
        Edit::DeleteSnapshot(name) => planner.delete_snapshot(&name.volume, &name.name),
        Edit::Rollback(name) => planner.roll_back(name, false)?,
        Edit::RollbackWithSize(name) => planner.roll_back(name, true)?,
        Edit::SnapshotAndRollback { to, restores_size, keep_as } => {
            names::check("snapshot", keep_as)?;
            planner.take_snapshots(&[to.volume.clone()].into(), keep_as, None)?;
            planner.roll_back(to, *restores_size)?;
        }
        Edit::SetSchedule(name, settings) => planner.set_schedule(name, settings)?,
        Edit::DeleteSchedule(name) => planner.delete_schedule(name),
        Edit::RunSchedule(name) => planner.run_schedule(name)?,
        Edit::Access(edit) => planner.edit_access(edit)?,
        Edit::Retire(is_retired) => planner.retire(*is_retired)?,
        Edit::Mirror(name, edit) => planner.edit_mirror(name, edit)?,
        Edit::Transfer(edit) => planner.edit_transfer(edit)?,
    }

    if !matches!(edit, Edit::Mirror(..) | Edit::Transfer(_)) {
        planner.protect_mirrors()?;
    }
    planner.protect_mapped_snapshots()?;
    planner.update_backup_records();
    planner.check_format()?;

    Ok(planner.transaction)
}

/// Plans a change of hosts or tokens, which needs neither devices nor random numbers.
pub(crate) fn plan_without_devices(
    catalog: &Catalog,
    now: u64,
    sequence: u64,
    has_format_2: bool,
    edit: impl FnOnce(&mut Planner<'_>) -> PoolResult,
) -> PoolResult<Vec<Change>> {
    let context = PlanContext {
        now,
        sequence,
        device_holders: &BTreeSet::new(),
        has_format_2,
        disks_have_cache: false,
        pool_sector_bytes: SectorSizes::DEFAULT.logical_bytes,
        new_sectors: SectorSizes::DEFAULT,
        entropy: &mut base::random::SeededRandom::new(0),
        unused_device: &mut || 0,
    };

    let mut planner = Planner { catalog, context, transaction: Transaction::default() };
    edit(&mut planner)?;
    planner.check_format()?;

    debug_assert!(planner.transaction.devices.is_empty());
    Ok(planner.transaction.changes)
}

impl Planner<'_> {
    pub fn change(&mut self, change: Change) {
        if let Change::Snapshot(key, None) = &change
            && self.catalog.received_ids.contains_key(key)
        {
            self.transaction.changes.push(Change::ReceivedId(key.clone(), None));
        }
        self.transaction.changes.push(change);
    }

    /// Makes `new` the only extensions that match `is_replaced`.
    pub fn replace_extensions(&mut self, is_replaced: impl Fn(&Extension) -> bool, new: &[Extension]) {
        let stored = &self.catalog.extensions;

        for old in stored.iter().filter(|old| is_replaced(old) && !new.contains(old)) {
            self.change(Change::Extension(old.clone(), false));
        }
        for added in new.iter().filter(|added| !stored.contains(added)) {
            self.change(Change::Extension(added.clone(), true));
        }
    }

    pub fn new_device(&mut self, origin: Option<u32>) -> u32 {
        let id = (self.context.unused_device)();
        self.transaction.devices.push(NewDevice { id, origin });
        id
    }

    pub fn suspend(&mut self, volume: &str) {
        self.transaction.suspended.insert(volume.to_owned());
    }

    pub fn discard_contents(&mut self, volume: &str) {
        self.suspend(volume);
        self.transaction.discarded = Some(volume.to_owned());
    }

    /// Stores the record of a volume, or of a snapshot's mappings, if it has changed.
    pub fn put_volume(&mut self, name: &str, volume: Volume) {
        let is_snapshot = name.contains('@');
        let record = Some(volume).filter(|volume| !is_snapshot || !volume.mappings.is_empty());

        if self.catalog.unit(name) != record.as_ref() {
            let change = if is_snapshot { Change::SnapshotExport } else { Change::Volume };
            self.change(change(name.to_owned(), record));
        }
    }

    /// Refuses the records that format 1 does not have.
    fn check_format(&self) -> PoolResult {
        if self.context.has_format_2 {
            return Ok(());
        }

        let feature = match self.transaction.changes.iter().find(|change| change.journal_version() > 3) {
            None => return Ok(()),
            Some(Change::SnapshotExport(..)) => "mapped snapshots",
            Some(Change::TokenScope(..)) => "tokens with a prefix, an expiry or superuser rights",
            Some(_) => "labels, a LUN for each mapping, and volumes without a write cache",
        };

        Err(ErrorKind::Refused.error(format!("{feature} need format 2; run `plinth pool upgrade` first")))
    }

    fn retire(&mut self, is_retired: bool) -> PoolResult {
        if is_retired && let Some(volume) = self.catalog.volumes.keys().next() {
            return Err(ErrorKind::InUse.error(format!(
                "the pool still has volumes, such as {volume}; delete them with `plinth volume delete` first"
            )));
        }

        let mut holders = self.context.device_holders.iter();
        if let Some(initiator) = holders.find(|name| is_retired && self.catalog.bindings.contains_key(*name))
        {
            let release = base::shell_command!("plinth host release-luns {}", initiator);
            return Err(ErrorKind::InUse.error(format!(
                "{initiator} may still have devices, which could overwrite the volumes of a later pool with this target name; log it \
                 out, or remove its devices and run `{release}`"
            )));
        }

        if is_retired != self.catalog.is_retired {
            self.change(Change::Retired(is_retired));
        }
        Ok(())
    }
}
