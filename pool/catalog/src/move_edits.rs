//! The steps of [moves](crate::moves), and what a volume refuses during one.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::{Edit, MapOptions, ScheduleSettings};
use crate::error::check_limit;
use crate::mirrors::{Receiver, TransferEdit, key_bytes};
use crate::moves::{MOVES_MAX, Move, MoveEdit, MoveStage, MovedVolume};
use crate::stream::{StreamHeader, TransferScope, invalid};
use crate::transaction::Planner;
use crate::trash::Disposal;
use crate::{
    Change, ErrorKind, PoolError, PoolResult, SNAPSHOTS_MAX, Secret, Snapshot, Volume, VolumeExtras, labels,
    names, volumes,
};

/// The maximum length of a recorded error.
const ERROR_CHARACTERS_MAX: usize = 4096;

fn cancelled(name: &str) -> PoolError {
    ErrorKind::NotFound.error(format!("the move of volume {name} was cancelled"))
}

impl<'a> Planner<'a> {
    fn own_move(&self, name: &str, ticket: u64) -> Option<&'a Move> {
        self.catalog.moves.get(name).filter(|record| record.ticket == ticket)
    }

    fn incoming_move(&self, name: &str, ticket: u64) -> PoolResult<&'a Move> {
        let is_incoming = |record: &&Move| matches!(record.stage, MoveStage::Receiving { .. });

        self.own_move(name, ticket).filter(is_incoming).ok_or_else(|| cancelled(name))
    }

    fn put_move(&mut self, name: &str, record: Option<Move>) {
        if self.catalog.moves.get(name) != record.as_ref() {
            self.change(Change::Move(name.to_owned(), record));
        }
    }

    /// The temporary snapshots of a volume's move, oldest first.
    fn temporary_snapshots(&self, name: &'a str, record: &Move) -> Vec<(&'a String, &'a Snapshot)> {
        let prefix = record.snapshot_prefix();

        self.catalog.snapshots_in_order(name).filter(|(snapshot, _)| snapshot.starts_with(&prefix)).collect()
    }

    /// Deletes the temporary snapshots, except for the newest `kept`.
    fn drop_temporary_snapshots(&mut self, name: &str, record: &Move, kept: usize) {
        let catalog = self.catalog;
        let Some((name, _)) = catalog.volumes.get_key_value(name) else { return };

        for (snapshot, _) in self.temporary_snapshots(name, record).into_iter().rev().skip(kept) {
            self.change(Change::Snapshot((name.clone(), snapshot.clone()), None));
        }
    }

    fn newest_temporary_device(&self, name: &str, record: &Move) -> PoolResult<u32> {
        let name = self.catalog.volumes.get_key_value(name).map(|(name, _)| name);
        let newest = name.and_then(|name| self.temporary_snapshots(name, record).pop());

        newest
            .map(|(_, snapshot)| snapshot.device)
            .ok_or_else(|| ErrorKind::Unavailable.error("the move's snapshot was deleted"))
    }

    pub fn edit_move(&mut self, name: &str, ticket: u64, edit: &MoveEdit) -> PoolResult {
        let record = self.own_move(name, ticket);

        match (edit, record.map(|record| (record, &record.stage))) {
            (MoveEdit::Start(to, key), _) => self.start_move(name, ticket, to, key)?,
            (MoveEdit::Snapshot | MoveEdit::Seal, Some((record, MoveStage::Sending))) => {
                let snapshot = format!("{}{}", record.snapshot_prefix(), self.context.sequence);

                // The next stream builds on the previous snapshot.
                self.drop_temporary_snapshots(name, record, 1);
                self.take_snapshots(&[name.to_owned()].into(), &snapshot, None)?;
                self.transaction.held = (*edit == MoveEdit::Seal).then(|| name.to_owned());
            }
            (MoveEdit::Release, Some((record, MoveStage::Sending))) => {
                let devices =
                    (self.catalog.volume(name)?.device, self.newest_temporary_device(name, record)?);

                self.suspend(name);
                self.transaction.held = Some(name.to_owned());
                self.transaction.unchanged = Some(devices);
                self.put_move(name, Some(Move { stage: MoveStage::Released, ..record.clone() }));
            }
            (MoveEdit::Finish, Some((_, MoveStage::Released)))
            | (MoveEdit::Discard, Some((_, MoveStage::Receiving { .. }))) => self.delete_standby(name)?,
            (MoveEdit::Cancel, Some((_, MoveStage::Released))) => {
                return Err(
                    ErrorKind::InUse.error(format!("volume {name} has been handed to the other pool"))
                );
            }
            (
                MoveEdit::Cancel | MoveEdit::TakeBack,
                Some((record, MoveStage::Sending | MoveStage::Released)),
            ) => {
                self.stop_sending(name, record, None);
            }
            (MoveEdit::ForceBack, Some((record, MoveStage::Released))) => {
                let volume = self.catalog.volume(name)?;

                self.unmap(name, volume.clone(), &Vec::from_iter(volume.mappings.keys().cloned()))?;
                self.stop_sending(name, record, None);
            }
            (MoveEdit::Forget, _) => self.put_move(name, self.catalog.running_move(name).cloned()),
            (MoveEdit::Accept(accepted), _) => self.accept_move(name, ticket, &accepted.0, &accepted.1)?,
            (MoveEdit::Update(moved), Some((_, MoveStage::Receiving { .. }))) => {
                self.follow_source(name, self.catalog.volume(name)?.clone(), moved)?;
            }
            (MoveEdit::Activate(moved), Some((record, MoveStage::Receiving { .. }))) => {
                self.activate(name, record, moved)?;
            }
            (MoveEdit::Activate(moved), None) if self.has_arrived(moved) => {}
            (MoveEdit::Release, Some((_, MoveStage::Released)))
            | (
                MoveEdit::Finish
                | MoveEdit::Cancel
                | MoveEdit::TakeBack
                | MoveEdit::ForceBack
                | MoveEdit::Discard,
                None,
            ) => {}
            _ => return Err(cancelled(name)),
        }

        Ok(())
    }

    fn check_move_limit(&self, name: &str) -> PoolResult {
        let others = self.catalog.moves.keys().filter(|other| *other != name).count();

        check_limit(others + 1, MOVES_MAX, "running or failed moves in the pool")
    }

    fn start_move(&mut self, name: &str, ticket: u64, to: &str, key: &Secret) -> PoolResult {
        let catalog = self.catalog;
        names::check_pool(to)?;
        key_bytes(key)?;
        catalog.check_transport(name, catalog.volume(name)?, true)?;

        if let Some(old) = catalog.running_move(name) {
            return (old.is_outgoing() && old.peer == to).then_some(()).ok_or_else(|| {
                ErrorKind::InUse
                    .error(format!("volume {name} is already being moved; see `plinth volume moves`"))
            });
        }

        let mirror = catalog.mirrors.iter().find(|(_, mirror)| mirror.local_volumes().contains(name));
        let group = catalog.groups.iter().find(|(_, group)| group.volumes.contains(name));
        let snapshots = || catalog.snapshots_of(name);
        let locked = snapshots().find(|(_, snapshot)| snapshot.is_locked(self.context.now));
        let mapped = snapshots()
            .find(|((_, snapshot), _)| catalog.snapshot_exports.contains_key(&format!("{name}@{snapshot}")));

        let obstacles = [
            catalog.live_import(name).map(|_| "it is being imported; see `plinth volume imports`".to_owned()),
            mirror.map(|(mirror, _)| {
                format!("it belongs to mirror {mirror}; run `plinth mirror remove` first")
            }),
            group.map(|(group, _)| {
                format!("it belongs to protection group {group}; run `plinth group remove` first")
            }),
            locked.map(|((_, snapshot), _)| {
                format!("its snapshot {snapshot} is locked, and must stay in this pool")
            }),
            mapped.map(|((_, snapshot), _)| {
                format!("its snapshot {snapshot} is mapped; run `plinth snapshot unmap` first")
            }),
        ];
        if let Some(obstacle) = obstacles.into_iter().flatten().next() {
            return Err(ErrorKind::InUse.error(format!("cannot move volume {name}: {obstacle}")));
        }

        self.check_move_limit(name)?;
        self.put_move(
            name,
            Some(Move { peer: to.to_owned(), ticket, key: key.clone(), stage: MoveStage::Sending }),
        );
        Ok(())
    }

    fn stop_sending(&mut self, name: &str, record: &Move, next: Option<Move>) {
        // This also ends a pause.
        self.suspend(name);
        self.drop_temporary_snapshots(name, record, 0);
        self.put_move(name, next);
    }

    pub(crate) fn fail_move(&mut self, name: &str, error: &str) {
        let Some(record) = self.catalog.moves.get(name).filter(|record| record.is_outgoing()) else { return };
        let stage = MoveStage::Failed(format!("{error:.ERROR_CHARACTERS_MAX$}"));

        self.stop_sending(name, record, Some(Move { stage, ..record.clone() }));
    }

    /// Its hosts may stay logged in, because it serves no data.
    fn delete_standby(&mut self, name: &str) -> PoolResult {
        self.delete_volume(name, true, None, Disposal::Purge)?;
        self.transaction.discarded.remove(name);

        self.abort_stream(Receiver::Move(name.to_owned()));
        self.put_move(name, None);
        Ok(())
    }

    fn has_arrived(&self, moved: &MovedVolume) -> bool {
        let catalog = self.catalog;

        catalog
            .volumes
            .iter()
            .any(|(name, volume)| volume.has_wwn(&moved.identity.wwn) && !catalog.is_incomplete(name))
    }

    fn accept_move(&mut self, name: &str, ticket: u64, record: &Move, moved: &MovedVolume) -> PoolResult {
        let catalog = self.catalog;
        names::check("volume", name)?;
        names::check_pool(&record.peer)?;
        key_bytes(&record.key)?;
        if record.ticket != ticket || !matches!(record.stage, MoveStage::Receiving { .. }) {
            return Err(ErrorKind::Invalid.error("expected the record of a move's destination"));
        }

        self.check_move_limit(name)?;
        self.put_move(name, Some(record.clone()));
        if self.incoming_move(name, ticket).is_ok() {
            return self.follow_source(name, catalog.volume(name)?.clone(), moved);
        }

        if catalog.volumes.contains_key(name) {
            let advice =
                if catalog.is_standby(name) { "see `plinth volume moves`" } else { "rename one of them" };
            return Err(ErrorKind::Exists.error(format!("the other pool has a volume {name} too; {advice}")));
        }

        moved.identity.check()?;
        catalog.check_unused_identity(&moved.identity)?;
        self.check_new_volume()?;
        check_limit(catalog.snapshots.len() + moved.snapshots.len(), SNAPSHOTS_MAX, "snapshots in the pool")?;

        let volume = Volume {
            id: self.context.entropy.next_u64(),
            device: self.new_device(None),
            size_bytes: volumes::rounded_size(moved.size_bytes)?,
            created: moved.created,
            source: None,
            limits: moved.limits,
            lun: 0,
            mappings: BTreeMap::new(),
            extras: VolumeExtras::default(),
            identity: Some(moved.identity.clone()),
        };
        self.store_sectors(volume.id, moved.sectors);
        self.detach_clones(name, |_| true);
        self.follow_source(name, volume, moved)
    }

    fn follow_source(&mut self, name: &str, mut volume: Volume, moved: &MovedVolume) -> PoolResult {
        labels::check(&moved.labels)?;
        for (schedule, settings) in &moved.schedules {
            if self
                .catalog
                .schedules
                .get(schedule)
                .is_some_and(|own| (own.every_seconds, own.keep, own.retention) != *settings)
            {
                return Err(ErrorKind::Exists.error(format!(
                    "both pools have a schedule {schedule}, with different settings; change or delete one of them"
                )));
            }
        }

        let kept = BTreeSet::from_iter(moved.snapshots.iter().map(|snapshot| (&snapshot.name, snapshot.id)));
        for (key, _) in self.catalog.snapshots_of(name) {
            if !kept.contains(&(&key.1, self.catalog.snapshot_id(name, &key.1)?)) {
                self.change(Change::Snapshot(key.clone(), None));
            }
        }

        volume.limits = moved.limits;
        volume.extras.labels.clone_from(&moved.labels);
        volume.extras.is_write_through = moved.is_write_through;
        volume.extras.was_written = moved.was_written;
        volume.mappings.retain(|host, _| moved.mappings.contains_key(host));
        volume.normalize_luns();

        let added = Vec::from_iter(
            moved.mappings.keys().filter(|host| !volume.mappings.contains_key(*host)).cloned(),
        );
        if !added.is_empty() {
            volume = self.with_mappings(name, volume, &added, &MapOptions::default())?;
        }

        volume.mappings.clone_from(&moved.mappings);
        self.put_volume(name, volume);
        Ok(())
    }

    fn activate(&mut self, name: &str, record: &Move, moved: &MovedVolume) -> PoolResult {
        let catalog = self.catalog;
        let prefix = record.snapshot_prefix();
        let mut contents = None;

        for snapshot in &moved.snapshots {
            let own = catalog.identified_snapshot(name, &snapshot.name, snapshot.id).ok_or_else(|| {
                ErrorKind::Unavailable.error(format!("snapshot {} has not arrived yet", snapshot.name))
            })?;

            let key = (name.to_owned(), snapshot.name.clone());
            if snapshot.name.starts_with(&prefix) {
                contents = Some(own.device);
                self.change(Change::Snapshot(key, None));
            } else if snapshot.schedule.is_some() {
                self.change(Change::Snapshot(
                    key,
                    Some(Snapshot { schedule: snapshot.schedule.clone(), ..own.clone() }),
                ));
            }
        }

        let contents =
            contents.ok_or_else(|| ErrorKind::Unavailable.error("the move's snapshot was deleted"))?;
        let volume = Volume { device: self.new_device(Some(contents)), ..catalog.volume(name)?.clone() };
        self.follow_source(name, volume, moved)?;

        for (schedule, &(every_seconds, keep, retention)) in &moved.schedules {
            let others =
                catalog.schedules.get(schedule).into_iter().flat_map(|own| own.volumes.iter().cloned());
            let volumes = others.chain([name.to_owned()]).collect();

            self.set_schedule(schedule, &ScheduleSettings { volumes, every_seconds, keep, retention })?;
        }

        self.suspend(name);
        self.reserve(name, moved.is_reserved);
        self.abort_stream(Receiver::Move(name.to_owned()));
        self.put_move(name, None);
        Ok(())
    }

    /// Checks that a stream is a new snapshot of an arriving volume.
    pub(crate) fn check_moved_snapshot(&self, name: &str, ticket: u64, header: &StreamHeader) -> PoolResult {
        self.incoming_move(name, ticket)?;
        if header.volumes.len() != 1 || self.catalog.snapshot(name, &header.snapshot).is_ok() {
            return Err(
                ErrorKind::Unavailable.error(format!("snapshot {} has arrived already", header.snapshot))
            );
        }

        check_limit(self.catalog.snapshots.len() + 1, SNAPSHOTS_MAX, "snapshots in the pool")
    }

    pub(crate) fn commit_moved_snapshot(&mut self, name: &str, ticket: u64) -> PoolResult {
        let receiver = Receiver::Move(name.to_owned());
        let stream = self.catalog.streams.get(&receiver).ok_or_else(|| invalid("it has not begun"))?;
        self.check_moved_snapshot(name, ticket, &stream.header)?;

        let (volume, device) = stream
            .header
            .volumes
            .iter()
            .zip(&stream.devices)
            .next()
            .ok_or_else(|| invalid("it has no device"))?;
        let key = (name.to_owned(), stream.header.snapshot.clone());
        let snapshot = Snapshot {
            device: *device,
            size_bytes: volume.size_bytes,
            created: stream.header.taken,
            sequence: self.context.sequence,
            schedule: None,
            locked_until: 0,
        };

        self.change(Change::ReceivedId(key.clone(), Some(volume.id)));
        self.change(Change::Snapshot(key, Some(snapshot)));
        self.abort_stream(receiver);
        Ok(())
    }

    /// Refuses the changes that a move could not take along. A volume on standby follows only its move, and the deletion of hosts.
    pub fn protect_moves(&self, edit: &Edit) -> PoolResult {
        if matches!(
            edit,
            Edit::Move(..)
                | Edit::Access(_)
                | Edit::Transfer(
                    TransferEdit::FailMove(..) | TransferEdit::Commit(TransferScope::Move(..), _)
                )
        ) {
            return Ok(());
        }

        for name in self.catalog.moves.keys() {
            let Some((record, volume)) = self.catalog.running_move(name).zip(self.catalog.volumes.get(name))
            else {
                continue;
            };
            let is_standby = record.is_standby();
            let is_refused = |change: &Change| match change {
                Change::Volume(changed, _) | Change::Reservation(changed, _) => changed == name && is_standby,
                Change::Snapshot((owner, snapshot), new) => {
                    let is_locked = new.as_ref().is_some_and(|new| new.locked_until > 0);
                    owner == name
                        && (is_standby || is_locked || snapshot.starts_with(&record.snapshot_prefix()))
                }
                Change::SnapshotExport(export, Some(_)) => export.split('@').next() == Some(name),
                Change::Mirror(_, Some(mirror)) => mirror.local_volumes().contains(name),
                Change::Group(_, Some(group)) => group.volumes.contains(name),
                Change::Schedule(_, Some(schedule)) => is_standby && schedule.volumes.contains(name),
                _ => false,
            };

            let transaction = &self.transaction;
            if transaction.replaces(name, volume)
                || is_standby && transaction.copies(volume)
                || transaction.changes.iter().any(is_refused)
            {
                return Err(ErrorKind::InUse.error(format!(
                    "volume {name} is being moved; wait until `plinth volume moves` no longer lists it, or run `plinth volume cancel-move`"
                )));
            }
        }

        Ok(())
    }
}
