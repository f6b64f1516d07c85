//! Turns an edit into a transaction.

use std::collections::BTreeSet;

use base::Entropy;

use crate::api::{Edit, GroupEdit};
use crate::trash::Disposal;
use crate::{Catalog, Change, ErrorKind, Extension, PoolResult, SectorSizes, Volume};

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
    /// The suspended volumes whose contents are discarded, so no host may be logged in to them.
    pub discarded: BTreeSet<String>,
    /// The suspended volume that stays paused afterwards, for a limited time.
    pub held: Option<String>,
    /// The device of a suspended volume, and that of a snapshot from which it must not differ.
    pub unchanged: Option<(u32, u32)>,
    /// Mappings that must be removed, and gone from the target, before the rest is done.
    pub unmappings: Vec<Change>,
    /// The devices to create.
    pub devices: Vec<NewDevice>,
    /// The changes to commit atomically.
    pub changes: Vec<Change>,
}

impl Transaction {
    /// Whether it takes a snapshot of a volume, or clones it.
    pub(crate) fn copies(&self, volume: &Volume) -> bool {
        self.devices.iter().any(|device| device.origin == Some(volume.device))
    }

    /// Whether it stores a schedule, a protection group or a mirror that has a volume.
    pub(crate) fn enrolls(&self, name: &String) -> bool {
        self.changes.iter().any(|change| match change {
            Change::Schedule(_, Some(schedule)) => schedule.volumes.contains(name),
            Change::Group(_, Some(group)) => group.volumes.contains(name),
            Change::Mirror(_, Some(mirror)) => mirror.local_volumes().contains(name),
            _ => false,
        })
    }

    /// Whether it deletes, renames or resizes a volume, or gives it other contents.
    pub(crate) fn replaces(&self, name: &str, old: &Volume) -> bool {
        let is_same = |new: &Volume| (new.device, new.size_bytes) == (old.device, old.size_bytes);

        self.changes.iter().any(|change| {
            matches!(change, Change::Volume(changed, new) if changed == name && !new.as_ref().is_some_and(is_same))
        })
    }
}

/// The inputs of a plan other than the catalog.
#[allow(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub struct PlanContext<'a> {
    /// The time, in Unix seconds.
    pub now: u64,
    /// The number of this transaction.
    pub sequence: u64,
    /// The initiators that may have devices. Only the edits that give such a device other contents need them.
    pub device_holders: &'a BTreeSet<String>,
    /// Whether the pool has format 2, or a later one.
    pub has_format_2: bool,
    /// Whether the pool has format 3.
    pub has_format_3: bool,
    /// Whether the pool can afford to keep what is deleted.
    pub has_spare_space: bool,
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
        Edit::DeleteVolume { name, snapshots } => {
            planner.delete_volume(name, *snapshots, None, Disposal::Trash)?;
        }
        Edit::DeleteVolumeWithWwn { name, snapshots, wwn } => {
            planner.delete_volume(name, *snapshots, Some(wwn), Disposal::Trash)?;
        }
        Edit::PurgeVolume { name, snapshots, wwn } => {
            planner.delete_volume(name, *snapshots, wwn.as_ref(), Disposal::Purge)?;
        }
        Edit::RefreshClone(name, refresh) => planner.refresh_clone(name, refresh)?,
        Edit::CreateSnapshot(new) => planner.create_snapshot(new)?,
        Edit::DeleteSnapshot(name) => planner.remove_snapshot(name, Disposal::Trash)?,
        Edit::PurgeSnapshot(name) => planner.remove_snapshot(name, Disposal::Purge)?,
        Edit::LockSnapshot(name, lock) => planner.lock_snapshot(name, lock.until)?,
        Edit::Undelete(id, undeletion) => planner.undelete(*id, undeletion.name.as_ref())?,
        Edit::PurgeTrash(id) => planner.purge(&[*id].into()),
        Edit::Group(name, edit) => planner.edit_group(name, edit)?,
        Edit::StartImport(name, import) => planner.start_import(name, import)?,
        Edit::ReplaceImportSource(name, import, is_forced) => {
            planner.replace_import_source(name, import, *is_forced)?;
        }
        Edit::CancelImport(name) => planner.cancel_import(name)?,
        Edit::Move(name, ticket, edit) => planner.edit_move(name, *ticket, edit)?,
        Edit::Rollback(name) => planner.roll_back(name, false)?,
        Edit::RollbackWithSize(name) => planner.roll_back(name, true)?,
        Edit::SnapshotAndRollback { to, restores_size, keep_as } => {
            planner.keep_contents(&[to.volume.clone()].into(), Some(keep_as))?;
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

    let changes_mirrors = matches!(
        edit,
        Edit::Mirror(..) | Edit::Transfer(_) | Edit::Group(_, GroupEdit::Update(_) | GroupEdit::Follow(_))
    );
    if !changes_mirrors {
        planner.protect_mirrors()?;
    }
    planner.protect_locked_snapshots()?;
    planner.protect_mapped_snapshots()?;
    planner.protect_imports()?;
    planner.protect_moves(edit)?;
    planner.drop_diverged_followers();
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
        has_format_3: false,
        has_spare_space: false,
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
        self.transaction.discarded.insert(volume.to_owned());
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

    /// Refuses the records that the pool's format does not have.
    fn check_format(&self) -> PoolResult {
        let version_max = match (self.context.has_format_3, self.context.has_format_2) {
            (true, _) => return Ok(()),
            (false, true) => 4,
            (false, false) => 3,
        };
        let mut changes = self.transaction.changes.iter();
        let Some(change) = changes.find(|change| change.journal_version() > version_max) else {
            return Ok(());
        };

        let (feature, format) = match change {
            Change::Group(..) => ("protection groups", 3),
            Change::Import(..) => ("imports", 3),
            Change::Move(..) => ("moves", 3),
            Change::Snapshot(..) => ("locked snapshots", 3),
            Change::Schedule(..) => ("hourly, daily, weekly and monthly snapshots", 3),
            Change::SnapshotExport(..) => ("mapped snapshots", 2),
            Change::TokenScope(..) => ("tokens with a prefix, an expiry or superuser rights", 2),
            _ => ("labels, a LUN for each mapping, and volumes without a write cache", 2),
        };

        Err(ErrorKind::Refused
            .error(format!("{feature} need format {format}; run `plinth pool upgrade` first")))
    }

    fn retire(&mut self, is_retired: bool) -> PoolResult {
        if is_retired {
            self.catalog.check_unlocked(self.context.now, "its pool cannot be deleted")?;
        }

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
