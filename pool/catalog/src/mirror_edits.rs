//! The rules for a mirror's record and its roles.

use std::collections::BTreeSet;

use crate::error::check_limit;
use crate::mirrors::{
    COPY_PREFIX, MIRRORS_MAX, Mirror, MirrorCopy, MirrorEdit, MirrorRole, MirrorSettings, Receiver,
    TransferEdit, key_bytes,
};
use crate::stream::TransferScope;
use crate::transaction::Planner;
use crate::{Change, ErrorKind, PoolResult, Secret, names};

/// A destination's target age until its source has sent one.
const FIRST_COPY_AGE_SECONDS: u64 = 86_400;

impl Mirror {
    pub(crate) fn snapshot_names(&self) -> BTreeSet<&String> {
        self.copies().chain(&self.history).map(|copy| &copy.name).collect()
    }

    /// Adds the newest copy to the history, regardless of its interval.
    pub(crate) fn retain_newest(&mut self) {
        let newest = self.copies().last().filter(|copy| !self.history.contains(copy)).cloned();
        self.history.extend(newest);
    }
}

impl Planner<'_> {
    /// Stores a mirror's record, and deletes the snapshots of the copies that it no longer lists.
    pub(crate) fn put_mirror(&mut self, name: &str, new: Mirror) {
        let old = self.catalog.mirrors.get(name);
        if old != Some(&new) {
            if let Some(old) = old {
                self.delete_copies(old, &new.snapshot_names());
            }
            self.change(Change::Mirror(name.to_owned(), Some(new)));
        }
    }

    fn delete_copies(&mut self, mirror: &Mirror, kept: &BTreeSet<&String>) {
        for name in mirror.snapshot_names().difference(kept) {
            for volume in mirror.local_volumes() {
                self.delete_unless_locked(&volume, name);
            }
        }
    }

    /// The existing record with a new key and new settings, or else a new record with `role`.
    fn configured(
        &self,
        name: &str,
        role: MirrorRole,
        key: &Secret,
        settings: MirrorSettings,
    ) -> PoolResult<Mirror> {
        let mirrors = &self.catalog.mirrors;
        names::check("mirror", name)?;
        key_bytes(key)?;

        let key = key.clone();
        let max_age = settings.check()?;
        let is_same_side =
            |other: &Mirror| std::mem::discriminant(&other.settings) == std::mem::discriminant(&settings);
        if let Some((other, _)) =
            mirrors.iter().find(|(other, mirror)| *other != name && mirror.key == key && is_same_side(mirror))
        {
            return Err(ErrorKind::InUse.error(format!(
                "mirror {other} uses this key; run `plinth mirror accept` once for each mirror"
            )));
        }

        let Some(old) = mirrors.get(name) else {
            check_limit(mirrors.len() + 1, MIRRORS_MAX, "mirrors in the pool")?;
            return Ok(Mirror {
                role,
                key,
                settings,
                volumes: BTreeSet::new(),
                max_age_seconds: max_age.unwrap_or(FIRST_COPY_AGE_SECONDS),
                created: self.context.now,
                base: None,
                pending: None,
                history: Vec::new(),
            });
        };

        if !is_same_side(old) {
            return Err(ErrorKind::Exists.error(format!(
                "mirror {name} has the role \"{}\" here; run this command at the other site, or choose another name",
                old.role
            )));
        }

        let new =
            Mirror { key, settings, max_age_seconds: max_age.unwrap_or(old.max_age_seconds), ..old.clone() };
        if new.local_volumes() != old.local_volumes() {
            return Err(ErrorKind::Refused.error("the prefix cannot change after the first copy"));
        }

        Ok(new)
    }

    /// Gives a source its first volumes, or further ones. Those join with the next copy that it takes.
    fn with_volumes(&self, name: &str, mirror: Mirror, volumes: &[String]) -> PoolResult<Mirror> {
        let wanted = BTreeSet::from_iter(volumes.iter().cloned());
        if self.catalog.mirrors.contains_key(name) && mirror.volumes == wanted {
            return Ok(mirror);
        }

        if !mirror.volumes.is_subset(&wanted) {
            return Err(ErrorKind::Exists.error(format!(
                "mirror {name} already exists with the volumes {}; name all of them, or see `plinth mirror remove`",
                Vec::from_iter(mirror.volumes).join(", ")
            )));
        }
        if mirror.role != MirrorRole::Source {
            return Err(ErrorKind::Refused
                .error(format!("mirror {name} is failing back; add volumes when that has finished")));
        }

        // A volume counts as part of a copy if it has that copy's snapshot.
        for volume in wanted.difference(&mirror.volumes) {
            if let Some(copy) = mirror.copies().find(|copy| self.catalog.snapshot(volume, &copy.name).is_ok())
            {
                return Err(ErrorKind::Exists.error(format!(
                    "snapshot {volume}@{} has the name of one of the mirror's copies; delete it first",
                    copy.name
                )));
            }
        }

        self.check_equal_sectors(volumes)?;
        Ok(Mirror { volumes: self.volume_group(volumes)?, ..mirror })
    }

    /// Gives the source of a mirror exactly these volumes. Those that stay are not sent again.
    pub(crate) fn change_mirror_volumes(&mut self, name: &str, wanted: &BTreeSet<String>) -> PoolResult {
        let old = self.catalog.mirror(name)?;
        if !matches!(old.settings, MirrorSettings::Outgoing(_)) {
            return Err(ErrorKind::Refused
                .error(format!("the other site decides the volumes of mirror {name}; change them there")));
        }

        let mirror = self.without_volumes(name, old, &(&old.volumes - wanted))?;
        let mirror = self.with_volumes(name, mirror, &Vec::from_iter(wanted.clone()))?;
        self.put_mirror(name, mirror);
        Ok(())
    }

    /// The record of a mirror without the `leaving` volumes, which have their local names.
    fn without_volumes(
        &mut self,
        name: &str,
        old: &Mirror,
        leaving: &BTreeSet<String>,
    ) -> PoolResult<Mirror> {
        let mut mirror = old.clone();
        mirror.volumes.retain(|volume| !leaving.contains(&old.local_name(volume)));
        if mirror == *old {
            return Ok(mirror);
        }

        if old.role.is_receiving() {
            return Err(ErrorKind::Refused.error(format!(
                "mirror {name} receives at this site; remove the volumes at the other site, or after the failback"
            )));
        }

        let has_all_copies =
            |volume: &String| old.copies().all(|copy| self.catalog.snapshot(volume, &copy.name).is_ok());
        if !mirror.local_volumes().iter().any(has_all_copies) {
            return Err(ErrorKind::Refused.error(format!(
                "mirror {name} must keep at least one volume of its last copy; run `plinth mirror sync` after adding another, or \
                 delete the mirror"
            )));
        }

        for volume in leaving.intersection(&old.local_volumes()) {
            for copy in old.copies().filter(|copy| !old.history.contains(copy)) {
                self.delete_unless_locked(volume, &copy.name);
            }
        }
        Ok(mirror)
    }

    fn mapped_volume(&self, mirror: &Mirror) -> Option<String> {
        mirror
            .local_volumes()
            .into_iter()
            .find(|name| self.catalog.volume(name).is_ok_and(|volume| !volume.mappings.is_empty()))
    }

    pub fn edit_mirror(&mut self, name: &str, edit: &MirrorEdit) -> PoolResult {
        let catalog = self.catalog;
        let mirror = match edit {
            MirrorEdit::Create(key, settings, volumes) => {
                let mirror = self.configured(
                    name,
                    MirrorRole::Source,
                    key,
                    MirrorSettings::Outgoing(settings.clone()),
                )?;
                self.with_volumes(name, mirror, volumes)?
            }
            MirrorEdit::Remove(volumes) => {
                let leaving = volumes.iter().map(|volume| catalog.volume(volume).map(|_| volume.clone()));
                self.without_volumes(name, catalog.mirror(name)?, &leaving.collect::<PoolResult<_>>()?)?
            }
            MirrorEdit::Accept(key, settings) => {
                if catalog.mirrors.get(name).is_some_and(|old| old.key != *key) {
                    self.abort_stream(Receiver::Mirror(name.to_owned()));
                }
                let mut mirror = self.configured(
                    name,
                    MirrorRole::Destination,
                    key,
                    MirrorSettings::Incoming(settings.clone()),
                )?;

                // A full pool accepts no further copy, so the surplus cannot wait for one.
                mirror.history.drain(..mirror.history.len().saturating_sub(settings.keep as usize));
                mirror
            }
            MirrorEdit::Promote | MirrorEdit::Delete
                if catalog.mirror(name).is_ok_and(|mirror| mirror.role == MirrorRole::HandingBack) =>
            {
                return Err(ErrorKind::Refused.error(format!(
                    "mirror {name} is handing its volumes back, so the other site can become writable at any time; finish with `plinth mirror failback` there, or run `plinth mirror promote --force` if that site is powered off or destroyed"
                )));
            }
            MirrorEdit::Promote | MirrorEdit::ForcePromote => self.promoted(name)?,
            MirrorEdit::FailBack(key, settings) => {
                let mirror = self.configured(
                    name,
                    MirrorRole::FailingBack,
                    key,
                    MirrorSettings::Outgoing(settings.clone()),
                )?;

                if mirror.role == MirrorRole::Source {
                    self.prepare_failback(&mirror)?;
                }

                Mirror { role: MirrorRole::FailingBack, ..mirror }
            }
            MirrorEdit::Delete => {
                let Some(old) = catalog.mirrors.get(name) else { return Ok(()) };
                if matches!(old.settings, MirrorSettings::Outgoing(_)) {
                    self.delete_copies(old, &BTreeSet::new());
                }

                self.abort_stream(Receiver::Mirror(name.to_owned()));
                self.change(Change::Mirror(name.to_owned(), None));
                return Ok(());
            }
        };

        self.put_mirror(name, mirror);
        Ok(())
    }

    fn promoted(&mut self, name: &str) -> PoolResult<Mirror> {
        let mut mirror = self.catalog.mirror(name)?.clone();
        if mirror.volumes.is_empty() {
            return Err(ErrorKind::Refused.error(format!(
                "mirror {name} has no complete copy yet; `plinth mirror delete` cancels it"
            )));
        }

        match mirror.role {
            MirrorRole::Destination | MirrorRole::HandingBack => {
                mirror.role = MirrorRole::Promoted;
                mirror.retain_newest();
            }
            MirrorRole::FailingBack => mirror.role = MirrorRole::Source,
            MirrorRole::Source | MirrorRole::Promoted => {}
        }

        self.abort_stream(Receiver::Mirror(name.to_owned()));
        Ok(mirror)
    }

    /// Preserves the writes that never reached the other site.
    fn prepare_failback(&mut self, mirror: &Mirror) -> PoolResult {
        if let Some(volume) = self.mapped_volume(mirror) {
            return Err(ErrorKind::InUse.error(format!(
                "a failback replaces the contents of volume {volume}; unmount it at this site, and run `plinth volume unmap` first"
            )));
        }

        if let Some(other) = self.other_receiver(mirror) {
            return Err(ErrorKind::InUse.error(format!("mirror {other} already receives these volumes")));
        }

        self.take_snapshots(&mirror.volumes, &format!("before-failback-{}", self.context.sequence), None)
    }

    /// A mirror that receives some of the volumes that `sender` sends.
    fn other_receiver(&self, sender: &Mirror) -> Option<&String> {
        let overlaps = |other: &Mirror| {
            other.role.is_receiving() && !other.local_volumes().is_disjoint(&sender.local_volumes())
        };
        self.catalog.mirrors.iter().find(|(_, other)| overlaps(other)).map(|(name, _)| name)
    }

    fn take_copy(&mut self, name: &str, hands_over: bool) -> PoolResult {
        let mut mirror = self.catalog.mirror(name)?.clone();
        let now = self.context.now;
        mirror.role.check_sending()?;

        if mirror.pending.is_some() || mirror.role.is_receiving() {
            return Ok(());
        }

        let copy = format!("{COPY_PREFIX}{now}-{:08x}", self.context.entropy.next_u64() as u32);
        self.take_snapshots(&mirror.local_volumes(), &copy, None)?;

        // In a chain of mirrors, the data is as old as the copy that this site has received.
        let received =
            self.other_receiver(&mirror).and_then(|other| self.catalog.mirrors[other].base.as_ref());
        mirror.pending =
            Some(MirrorCopy { name: copy, taken: received.map_or(now, |copy| copy.taken), stored: now });

        let starts_handing_back = hands_over
            && mirror.role == MirrorRole::Promoted
            && self.mapped_volume(&mirror).is_none()
            && self.other_receiver(&mirror).is_none();
        if starts_handing_back {
            mirror.role = MirrorRole::HandingBack;
            mirror.retain_newest();
        }

        self.put_mirror(name, mirror);
        Ok(())
    }

    pub fn edit_transfer(&mut self, edit: &TransferEdit) -> PoolResult {
        match edit {
            TransferEdit::TakeCopy(name, hands_over) => self.take_copy(name, *hands_over)?,
            TransferEdit::Confirm(name) => {
                let mirror = self.catalog.mirror(name)?;
                let role = if mirror.role == MirrorRole::HandingBack {
                    MirrorRole::Destination
                } else {
                    mirror.role
                };

                self.put_mirror(
                    name,
                    Mirror { role, base: mirror.copies().last().cloned(), pending: None, ..mirror.clone() },
                );
            }
            TransferEdit::DropPending(name) => {
                self.put_mirror(name, Mirror { pending: None, ..self.catalog.mirror(name)?.clone() });
            }
            TransferEdit::Begin(scope, header) => self.begin_stream(scope, header)?,
            TransferEdit::Checkpoint(receiver, position, digest) => {
                self.record_import_digest(receiver, *digest);

                let stream = self
                    .catalog
                    .streams
                    .get(receiver)
                    .map(|stream| crate::mirrors::PartialStream { position: *position, ..stream.clone() });
                self.change(Change::Stream(receiver.clone(), stream));
            }
            TransferEdit::Commit(TransferScope::Import(volume), _) => self.commit_import(volume, false)?,
            TransferEdit::CommitChangedImport(volume) => self.commit_import(volume, true)?,
            TransferEdit::Commit(TransferScope::Move(volume, ticket), _) => {
                self.commit_moved_snapshot(volume, *ticket)?;
            }
            TransferEdit::FailImport(volume, error) => self.end_import(volume, Some(error)),
            TransferEdit::FailMove(volume, error) => self.fail_move(volume, error),
            TransferEdit::Commit(scope, completion) => self.commit_stream(scope, *completion)?,
            TransferEdit::Abort(receiver) => self.abort_stream(receiver.clone()),
            TransferEdit::RecordBackup { volume, snapshot, is_complete } => {
                self.record_backup(volume, snapshot, *is_complete)?;
            }
        }

        if matches!(edit, TransferEdit::Commit(TransferScope::Restore { .. }, _)) {
            self.protect_mirrors()
        } else {
            Ok(())
        }
    }

    /// Refuses the changes of an ordinary edit that would break a mirror.
    pub fn protect_mirrors(&self) -> PoolResult {
        for (name, mirror) in &self.catalog.mirrors {
            let volumes = mirror.local_volumes();
            for change in self.transaction.changes.iter().rev() {
                let reason = match change {
                    Change::Volume(volume, None) if volumes.contains(volume) => {
                        format!(
                            "volume {volume} belongs to mirror {name}; run `plinth mirror remove` or `plinth mirror delete` first"
                        )
                    }
                    Change::Volume(volume, _) if mirror.role.is_receiving() && volumes.contains(volume) => {
                        format!(
                            "volume {volume} receives mirror {name}, so it cannot be mapped or changed; see `plinth mirror test` and `promote`"
                        )
                    }
                    // A new snapshot with a copy's name would count as a part of that copy.
                    Change::Snapshot(key @ (volume, snapshot), record)
                        if (record.is_none() || !self.catalog.snapshots.contains_key(key))
                            && volumes.contains(volume)
                            && mirror.copies().any(|copy| copy.name == *snapshot) =>
                    {
                        format!("mirror {name} needs snapshot {volume}@{snapshot} for its next transfer")
                    }
                    _ => continue,
                };
                return Err(ErrorKind::InUse.error(reason));
            }
        }
        Ok(())
    }
}
