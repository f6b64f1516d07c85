//! Renames a volume. Its ID stays, and with it its SCSI identity and the LUNs that are bound to it.

use crate::api::VolumeRename;
use crate::mirrors::Receiver;
use crate::transaction::Planner;
use crate::{Change, ErrorKind, PoolResult, Volume, names};

/// Replaces the volume in `VOLUME` or `VOLUME@SNAPSHOT`, if it is `old`.
fn renamed(reference: &str, old: &str, new: &str) -> Option<String> {
    let rest = reference.strip_prefix(old).filter(|rest| rest.is_empty() || rest.starts_with('@'))?;

    Some(format!("{new}{rest}"))
}

impl Planner<'_> {
    pub fn rename_volume(&mut self, old: &str, VolumeRename { name: new, wwn }: &VolumeRename) -> PoolResult {
        let catalog = self.catalog;
        names::check("volume", new)?;

        let has_wwn = |volume: &Volume| wwn.as_ref().is_some_and(|wwn| volume.has_wwn(wwn));
        if catalog.volumes.get(new).is_some_and(has_wwn) {
            return Ok(());
        }

        let volume = catalog.volume(old)?;
        if wwn.is_some() && !has_wwn(volume) {
            return Err(ErrorKind::NotFound.error(format!("volume {old} has another WWN than the request")));
        }
        if old == new {
            return Ok(());
        }
        if catalog.volumes.contains_key(new) {
            return Err(
                ErrorKind::Exists.error(format!("volume {new} already exists; choose a different name"))
            );
        }

        // A restore finds its volume by name when it ends.
        for name in [old, new] {
            if catalog.streams.contains_key(&Receiver::Restore(name.to_owned())) {
                return Err(ErrorKind::InUse
                    .error(format!("volume {name} is being restored; wait until that has ended")));
            }
        }

        self.change(Change::Volume(old.to_owned(), None));
        self.change(Change::Volume(new.clone(), Some(volume.clone())));
        self.reserve(old, false);
        self.reserve(new, catalog.reservations.contains(old));
        self.move_snapshots(old, new);
        self.update_references(old, new, volume);
        Ok(())
    }

    fn move_snapshots(&mut self, old: &str, new: &str) {
        let catalog = self.catalog;

        for (key, snapshot) in catalog.snapshots_of(old) {
            let new_key = (new.to_owned(), key.1.clone());
            self.change(Change::Snapshot(key.clone(), None));
            self.change(Change::Snapshot(new_key.clone(), Some(snapshot.clone())));

            if let Some(id) = catalog.received_ids.get(key) {
                self.change(Change::ReceivedId(new_key, Some(*id)));
            }
        }

        for (name, export) in &catalog.snapshot_exports {
            if let Some(new_name) = renamed(name, old, new) {
                self.change(Change::SnapshotExport(name.clone(), None));
                self.change(Change::SnapshotExport(new_name, Some(export.clone())));
            }
        }
    }

    fn update_references(&mut self, old: &str, new: &str, volume: &Volume) {
        let catalog = self.catalog;

        for (name, schedule) in
            catalog.schedules.iter().filter(|(_, schedule)| schedule.volumes.contains(old))
        {
            let mut schedule = schedule.clone();
            schedule.volumes.remove(old);
            schedule.volumes.insert(new.to_owned());
            self.change(Change::Schedule(name.clone(), Some(schedule)));
        }

        self.replace_in_groups(old, Some(new));

        self.detach_clones(new, |clone| clone.id != volume.id);

        // An older clone is from a deleted volume of the same name.
        let later =
            catalog.volumes.iter().filter(|(name, other)| *name != old && other.created >= volume.created);
        for (name, clone) in later {
            if let Some(source) = clone.source.as_ref().and_then(|source| renamed(source, old, new)) {
                self.put_volume(name, Volume { source: Some(source), ..clone.clone() });
            }
        }
    }
}
