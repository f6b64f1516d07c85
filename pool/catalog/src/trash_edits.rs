//! Moves volumes and snapshots into the [trash](crate::trash), and restores or purges them.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::{SnapshotName, TrashView};
use crate::error::check_limit;
use crate::transaction::Planner;
use crate::trash::{Disposal, TRASH_ITEMS_MAX, TrashItem, TrashedSnapshot, TrashedVolume};
use crate::{Catalog, Change, ErrorKind, Extension, PoolResult, SNAPSHOTS_MAX, Snapshot, Volume, names};

impl Catalog {
    fn volume_with_id(&self, id: u64) -> Option<&String> {
        self.volumes.iter().find(|(_, volume)| volume.id == id).map(|(name, _)| name)
    }

    /// The name that decides who may use an item. That of a snapshot follows its volume.
    pub(crate) fn trash_owner<'a>(&'a self, item: &'a TrashItem) -> &'a String {
        self.volume_with_id(item.volume_id).unwrap_or(&item.volume_name)
    }

    /// Describes all items, oldest first.
    pub fn trash_views(&self, pool: &str) -> impl Iterator<Item = TrashView> {
        let names = BTreeMap::from_iter(self.volumes.iter().map(|(name, volume)| (volume.id, name)));

        self.trash.iter().map(move |(id, item)| {
            let volume_bytes = item.volume.as_ref().map(|volume| volume.record.size_bytes);
            let snapshot_bytes = item.snapshots.first().map(|snapshot| snapshot.record.size_bytes);

            TrashView {
                pool: pool.to_owned(),
                id: *id,
                volume: names.get(&item.volume_id).copied().unwrap_or(&item.volume_name).clone(),
                snapshot: item.snapshot_name().cloned(),
                snapshots: item.volume.as_ref().map_or(0, |_| item.snapshots.len() as u64),
                size_bytes: volume_bytes.or(snapshot_bytes).unwrap_or(0),
                deleted: item.deleted,
                expires: item.expires(),
                imported_wwn: item
                    .volume
                    .as_ref()
                    .and_then(|volume| Some(volume.identity.as_ref()?.wwn.clone())),
            }
        })
    }

    /// The changes that destroy these items. A volume takes its deleted snapshots along, which nothing could restore without it.
    pub fn purge_changes(&self, ids: &BTreeSet<u64>) -> Vec<Change> {
        let items = ids.iter().filter_map(|id| self.trash.get(id));
        let volumes = BTreeSet::from_iter(items.filter(|item| item.is_volume()).map(|item| item.volume_id));

        self.purge_where(|id, item| ids.contains(&id) || volumes.contains(&item.volume_id))
    }

    fn purge_where(&self, is_purged: impl Fn(u64, &TrashItem) -> bool) -> Vec<Change> {
        let purged = Vec::from_iter(self.trash.iter().filter(|(id, item)| is_purged(**id, item)));
        let devices = BTreeSet::from_iter(purged.iter().flat_map(|(_, item)| item.devices()));
        let backups = self
            .extensions
            .iter()
            .filter(|record| matches!(record, Extension::Backup { device, .. } if devices.contains(device)));

        let items = purged.iter().map(|(id, _)| Change::Trash(**id, None));
        items.chain(backups.map(|record| Change::Extension(record.clone(), false))).collect()
    }
}

impl Planner<'_> {
    fn uses_trash(&self, disposal: Disposal) -> bool {
        disposal == Disposal::Trash && self.context.has_format_3 && self.context.has_spare_space
    }

    fn trashed_snapshot(&self, key: &(String, String), record: &Snapshot) -> TrashedSnapshot {
        TrashedSnapshot {
            name: key.1.clone(),
            record: Snapshot { locked_until: 0, ..record.clone() },
            received_id: self.catalog.received_ids.get(key).copied(),
        }
    }

    fn add_to_trash(&mut self, item: TrashItem) {
        let trash = &self.catalog.trash;
        let surplus = trash.keys().take((trash.len() + 1).saturating_sub(TRASH_ITEMS_MAX));

        self.purge(&surplus.copied().collect());
        self.change(Change::Trash(self.context.sequence, Some(item)));
    }

    pub fn purge(&mut self, ids: &BTreeSet<u64>) {
        self.transaction.changes.extend(self.catalog.purge_changes(ids));
    }

    /// Decides about the data of a volume that this transaction deletes with its snapshots.
    pub(crate) fn dispose_of_volume(&mut self, name: &str, volume: &Volume, disposal: Disposal) {
        let catalog = self.catalog;
        if !self.uses_trash(disposal) {
            self.transaction.changes.extend(catalog.purge_where(|_, item| item.volume_id == volume.id));
            return;
        }

        let mut record = Volume { mappings: BTreeMap::new(), ..volume.clone() };
        record.normalize_luns();
        let extras = std::mem::take(&mut record.extras);
        let identity = record.identity.take();
        let snapshots = catalog.snapshots_of(name).map(|(key, record)| self.trashed_snapshot(key, record));

        self.add_to_trash(TrashItem {
            deleted: self.context.now,
            volume_id: volume.id,
            volume_name: name.to_owned(),
            volume: Some(Box::new(TrashedVolume {
                record,
                extras,
                identity,
                sectors: catalog.sector_sizes(name),
            })),
            snapshots: snapshots.collect(),
        });
    }

    /// Deletes a snapshot at a user's request.
    pub(crate) fn remove_snapshot(&mut self, name: &SnapshotName, disposal: Disposal) -> PoolResult {
        let key = (name.volume.clone(), name.name.clone());
        let Some(snapshot) = self.catalog.snapshots.get(&key) else { return Ok(()) };

        if self.uses_trash(disposal) {
            self.add_to_trash(TrashItem {
                deleted: self.context.now,
                volume_id: self.catalog.volume(&name.volume)?.id,
                volume_name: name.volume.clone(),
                volume: None,
                snapshots: vec![self.trashed_snapshot(&key, snapshot)],
            });
        }

        self.change(Change::Snapshot(key, None));
        Ok(())
    }

    /// Restores an item, under `new_name` if that is given.
    pub fn undelete(&mut self, id: u64, new_name: Option<&String>) -> PoolResult {
        let catalog = self.catalog;
        let item = catalog.trash.get(&id).ok_or_else(|| {
            ErrorKind::NotFound.error(format!(
                "the trash has no item {id}; it was restored or purged, see `plinth trash list`"
            ))
        })?;
        check_limit(catalog.snapshots.len() + item.snapshots.len(), SNAPSHOTS_MAX, "snapshots in the pool")?;

        match &item.volume {
            Some(volume) => {
                let name = new_name.unwrap_or(&item.volume_name);
                self.undelete_volume(name, volume)?;
                self.detach_clones(name, |clone| *name != item.volume_name || clone.created > item.deleted);

                for snapshot in &item.snapshots {
                    self.undelete_snapshot(name, &snapshot.name, snapshot)?;
                }
            }
            None => {
                let volume = catalog.volume_with_id(item.volume_id).ok_or_else(|| {
                    ErrorKind::NotFound
                        .error(format!("the volume of {} was deleted too; undelete that first", item.name()))
                })?;

                for snapshot in &item.snapshots {
                    self.undelete_snapshot(volume, new_name.unwrap_or(&snapshot.name), snapshot)?;
                }
            }
        }

        self.change(Change::Trash(id, None));
        Ok(())
    }

    fn undelete_volume(&mut self, name: &str, trashed: &TrashedVolume) -> PoolResult {
        let TrashedVolume { record, extras, identity, sectors } = trashed.clone();
        names::check("volume", name)?;
        self.check_new_volume()?;

        if self.catalog.volumes.contains_key(name) {
            return Err(ErrorKind::Exists.error(format!(
                "another volume is called {name} now; give this one a different name with --as"
            )));
        }
        if let Some(identity) = &identity {
            self.catalog.check_unused_identity(identity)?;
        }

        if let Some(sectors) = sectors {
            self.store_sectors(record.id, sectors);
        }
        self.change(Change::Volume(name.to_owned(), Some(Volume { extras, identity, ..record })));
        Ok(())
    }

    fn undelete_snapshot(&mut self, volume: &str, name: &str, trashed: &TrashedSnapshot) -> PoolResult {
        let key = (volume.to_owned(), name.to_owned());
        names::check("snapshot", name)?;

        if self.catalog.snapshots.contains_key(&key) {
            return Err(ErrorKind::Exists.error(format!(
                "another snapshot is called {volume}@{name} now; give this one a different name with --as"
            )));
        }

        if trashed.received_id.is_some() {
            self.change(Change::ReceivedId(key.clone(), trashed.received_id));
        }
        self.change(Change::Snapshot(key, Some(trashed.record.clone())));
        Ok(())
    }
}
