//! Protection groups: volumes that are captured and rolled back at one instant.
//!
//! A schedule or mirror that *follows* a group always has the group's volumes. It stops following once another edit gives it others.

use std::collections::{BTreeMap, BTreeSet};

use base::SharedSort;

use crate::api::{
    Follower, GroupEdit, GroupRollback, GroupSnapshotView, GroupUpdate, GroupView, NewSnapshot, SnapshotName,
};
use crate::error::check_limit;
use crate::transaction::Planner;
use crate::{Catalog, Change, ErrorKind, Group, PoolResult, SCHEDULES_MAX, Schedule, Snapshot, names};

impl Catalog {
    /// Looks up a protection group.
    pub fn group(&self, name: &str) -> PoolResult<&Group> {
        self.groups.get(name).ok_or_else(|| {
            ErrorKind::NotFound.error(format!(
                "protection group {name:?} does not exist; see `plinth protection-group list`"
            ))
        })
    }

    /// A volume of the group whose snapshot `name` is missing, or from another instant than `reference`.
    fn volume_without<'a>(&self, group: &'a Group, name: &str, reference: &Snapshot) -> Option<&'a String> {
        let has_it = |volume: &String| {
            let own = self.snapshots.get(&(volume.clone(), name.to_owned()));
            own.is_some_and(|own| own.sequence == reference.sequence)
        };

        group.volumes.iter().find(|volume| !has_it(volume))
    }

    /// Describes a group.
    pub fn group_view(&self, pool: &str, name: &str, group: &Group) -> GroupView {
        let candidates = group.volumes.first().into_iter().flat_map(|volume| self.snapshots_of(volume));
        let mut common = Vec::from_iter(
            candidates.filter(|((_, name), snapshot)| self.volume_without(group, name, snapshot).is_none()),
        );
        common.shared_sort_by_key(|(_, snapshot)| snapshot.sequence);

        let view = |((_, name), snapshot): (&(String, String), &Snapshot)| GroupSnapshotView {
            name: name.clone(),
            created: snapshot.created,
        };
        let Group { volumes, schedules, mirrors } = group.clone();
        let snapshots = common.into_iter().map(view).collect();
        GroupView { pool: pool.to_owned(), name: name.to_owned(), volumes, schedules, mirrors, snapshots }
    }
}

impl Planner<'_> {
    pub fn edit_group(&mut self, name: &str, edit: &GroupEdit) -> PoolResult {
        let catalog = self.catalog;

        match edit {
            GroupEdit::Create(volumes) => self.create_group(name, volumes),
            GroupEdit::Update(update) => self.update_group(name, update),
            GroupEdit::Follow(follower) => {
                let mut group = catalog.group(name)?.clone();
                self.give_volumes(follower, &group.volumes)?;

                match follower.clone() {
                    Follower::Schedule(schedule) => group.schedules.insert(schedule),
                    Follower::Mirror(mirror) => group.mirrors.insert(mirror),
                };
                self.put_group(name, Some(group));
                self.leave_other_groups(name, follower);
                Ok(())
            }
            GroupEdit::Snapshot(snapshot) => {
                let volumes = Vec::from_iter(catalog.group(name)?.volumes.clone());
                self.create_snapshot(&NewSnapshot { name: snapshot.clone(), volumes })
            }
            GroupEdit::Rollback(rollback) => self.roll_back_group(name, rollback),
            GroupEdit::Delete => {
                self.put_group(name, None);
                Ok(())
            }
        }
    }

    pub(crate) fn put_group(&mut self, name: &str, group: Option<Group>) {
        if self.catalog.groups.get(name) != group.as_ref() {
            self.change(Change::Group(name.to_owned(), group));
        }
    }

    fn create_group(&mut self, name: &str, volumes: &[String]) -> PoolResult {
        names::check("protection group", name)?;
        let volumes = self.volume_group(volumes)?;

        match self.catalog.groups.get(name) {
            Some(old) if old.volumes == volumes => Ok(()),
            Some(_) => Err(ErrorKind::Exists.error(format!(
                "protection group {name} already exists with other volumes; see `plinth protection-group add`"
            ))),
            None => {
                check_limit(self.catalog.groups.len() + 1, SCHEDULES_MAX, "protection groups in the pool")?;
                self.put_group(name, Some(Group { volumes, ..Group::default() }));
                Ok(())
            }
        }
    }

    fn update_group(&mut self, name: &str, update: &GroupUpdate) -> PoolResult {
        let old = self.catalog.group(name)?;
        for volume in &update.remove_volumes {
            self.catalog.volume(volume)?;
        }

        let staying = old.volumes.iter().filter(|volume| !update.remove_volumes.contains(volume));
        let wanted = Vec::from_iter(BTreeSet::from_iter(staying.chain(&update.add_volumes).cloned()));
        if wanted.is_empty() {
            return Err(ErrorKind::Refused.error(format!(
                "protection group {name} needs at least one volume; delete the group instead"
            )));
        }
        let volumes = self.volume_group(&wanted)?;

        let schedules = old.schedules.iter().cloned().map(Follower::Schedule);
        for follower in schedules.chain(old.mirrors.iter().cloned().map(Follower::Mirror)) {
            self.give_volumes(&follower, &volumes)?;
        }

        self.put_group(name, Some(Group { volumes, ..old.clone() }));
        Ok(())
    }

    fn give_volumes(&mut self, follower: &Follower, volumes: &BTreeSet<String>) -> PoolResult {
        match follower {
            Follower::Mirror(name) => self.change_mirror_volumes(name, volumes),
            Follower::Schedule(name) => {
                let old = self.catalog.schedule(name)?;
                self.put_schedule(name, Schedule { volumes: volumes.clone(), ..old.clone() })
            }
        }
    }

    /// Two groups can have the same volumes.
    fn leave_other_groups(&mut self, except: &str, follower: &Follower) {
        for (name, group) in self.catalog.groups.iter().filter(|(name, _)| *name != except) {
            let mut group = group.clone();

            match follower {
                Follower::Schedule(schedule) => group.schedules.remove(schedule),
                Follower::Mirror(mirror) => group.mirrors.remove(mirror),
            };
            self.put_group(name, Some(group));
        }
    }

    fn roll_back_group(
        &mut self,
        name: &str,
        GroupRollback { snapshot, keep_as }: &GroupRollback,
    ) -> PoolResult {
        let catalog = self.catalog;
        let group = catalog.group(name)?;
        let reference = group.volumes.iter().find_map(|volume| catalog.snapshot(volume, snapshot).ok());
        let reference = reference.ok_or_else(|| {
            ErrorKind::NotFound.error(format!(
                "protection group {name} has no snapshot {snapshot:?}; see `plinth protection-group show`"
            ))
        })?;

        if let Some(volume) = catalog.volume_without(group, snapshot, reference) {
            return Err(ErrorKind::Refused.error(format!(
                "volume {volume} has no snapshot {snapshot} from the same instant as the group's other volumes; choose one that \
                 `plinth protection-group show` lists, or remove the volume from the group"
            )));
        }

        self.keep_contents(&group.volumes, keep_as.as_ref())?;
        for volume in &group.volumes {
            self.roll_back(&SnapshotName { volume: volume.clone(), name: snapshot.clone() }, false)?;
        }
        Ok(())
    }

    /// Replaces a volume in its groups, or without `new`, removes it from them.
    pub(crate) fn replace_in_groups(&mut self, old: &str, new: Option<&str>) {
        for (name, group) in self.catalog.groups.iter().filter(|(_, group)| group.volumes.contains(old)) {
            let mut group = group.clone();
            group.volumes.remove(old);
            group.volumes.extend(new.map(str::to_owned));

            self.put_group(name, Some(group).filter(|group| !group.volumes.is_empty()));
        }
    }

    /// Drops the followers that this transaction deletes, or leaves with other volumes than their group.
    pub(crate) fn drop_diverged_followers(&mut self) {
        let mut groups =
            BTreeMap::from_iter(self.catalog.groups.iter().map(|(name, group)| (name, Some(group))));
        let mut schedules = BTreeMap::new();
        let mut mirrors = BTreeMap::new();

        for change in &self.transaction.changes {
            match change {
                Change::Group(name, group) => _ = groups.insert(name, group.as_ref()),
                Change::Schedule(name, new) => {
                    schedules.insert(name, new.as_ref().map(|new| &new.volumes));
                }
                Change::Mirror(name, new) => _ = mirrors.insert(name, new.as_ref().map(|new| &new.volumes)),
                _ => {}
            }
        }

        let mut changes = Vec::new();
        for (name, group) in groups.into_iter().filter_map(|(name, group)| Some((name, group?))) {
            let agrees = |volumes: Option<&Option<&BTreeSet<String>>>| {
                volumes.is_none_or(|volumes| *volumes == Some(&group.volumes))
            };

            let mut updated = group.clone();
            updated.schedules.retain(|schedule| agrees(schedules.get(schedule)));
            updated.mirrors.retain(|mirror| agrees(mirrors.get(mirror)));
            if updated != *group {
                changes.push(Change::Group(name.clone(), Some(updated)));
            }
        }

        self.transaction.changes.extend(changes);
    }
}
