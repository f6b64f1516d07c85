//! Brings a pool's copy up to date. The pool may have been offline when a change was checked, so this never refuses one: whatever
//! takes access away is applied, and whatever conflicts with the pool's LUNs is left out and reported.

use std::collections::BTreeSet;

use super::Registration;
use crate::access_set::AccessSet;
use crate::transaction::plan_without_devices;
use crate::{AuditEntry, Catalog, Change, Extension, Host, Stamp};

/// How a catalog follows the directory.
#[derive(Debug, Default)]
pub struct FollowPlan {
    /// The changes of one transaction.
    pub changes: Vec<Change>,
    /// Describes each host that lacks some of its initiators or groups.
    pub conflicts: Vec<String>,
}

/// A catalog with the changes that have been planned so far.
struct Draft {
    catalog: Catalog,
    sequence: u64,
    plan: FollowPlan,
}

impl Draft {
    fn apply(&mut self, changes: impl IntoIterator<Item = Change>) {
        for change in changes {
            if self.catalog.apply(change.clone()) != change {
                self.plan.changes.push(change);
            }
        }
    }

    fn unmap(&mut self, is_gone: impl Fn(&String) -> bool) {
        let mut changes = Vec::new();
        for (name, old) in self.catalog.units().filter(|(_, volume)| volume.mappings.keys().any(&is_gone)) {
            let mut volume = old.clone();
            volume.mappings.retain(|to, _| !is_gone(to));
            volume.normalize_luns();

            changes.push(match name.contains('@') {
                true => Change::SnapshotExport(
                    name.clone(),
                    Some(volume).filter(|export| !export.mappings.is_empty()),
                ),
                false => Change::Volume(name.clone(), Some(volume)),
            });
        }

        self.apply(changes);
    }

    /// Applies the part of the hosts' changes that cannot conflict with anything.
    fn restrict_hosts(&mut self, wanted: &AccessSet) {
        let restricted = |(name, old): (&String, &Host)| {
            let host = wanted.hosts.get(name).map(|new| Host {
                initiators: &old.initiators & &new.initiators,
                groups: &old.groups & &new.groups,
                secret: new.secret.clone(),
            });

            Change::Host(name.clone(), host)
        };

        self.apply(Vec::from_iter(self.catalog.hosts.iter().map(restricted)));
    }

    fn extend_hosts(&mut self, wanted: &AccessSet) {
        for (name, record) in &wanted.hosts {
            let host = record.host();
            if self.catalog.hosts.get(name) == Some(&host) {
                continue;
            }

            match plan_without_devices(&self.catalog, 0, self.sequence, true, |planner| {
                planner.set_host(name, host)
            }) {
                Ok(changes) => self.apply(changes),
                Err(error) => self
                    .plan
                    .conflicts
                    .push(format!("it cannot apply the new settings of host {name}: {error}")),
            }
        }
    }

    fn replace_tokens_and_extensions(&mut self, wanted: &AccessSet) {
        let model = wanted.to_catalog();
        let names: BTreeSet<String> =
            self.catalog.tokens.keys().chain(model.tokens.keys()).cloned().collect();
        for name in names {
            let scope = model.token_scopes.get(&name).cloned();
            self.apply([
                Change::Token(name.clone(), model.tokens.get(&name).cloned()),
                Change::TokenScope(name, scope),
            ]);
        }

        let is_obsolete = |extension: &&Extension| {
            matches!(extension, Extension::OldSecret { .. } | Extension::TokenTerms(..))
                && !model.extensions.contains(extension)
        };
        let obsolete = self
            .catalog
            .extensions
            .iter()
            .filter(is_obsolete)
            .map(|old| Change::Extension(old.clone(), false));
        self.apply(Vec::from_iter(obsolete));
        self.apply(model.extensions.into_iter().map(|new| Change::Extension(new, true)));
    }
}

impl Catalog {
    /// Plans the transaction with the number `sequence` that gives the pool the records of its [authority](super::Directory::authority).
    pub fn follow(&self, pool: &Registration, sequence: u64) -> FollowPlan {
        let applied = self.stamp().filter(|stamp| pool.has_produced(stamp)).map_or(0, |stamp| stamp.serial);
        let names = pool.records.names();
        let mut draft = Draft { catalog: self.clone(), sequence, plan: FollowPlan::default() };

        draft.unmap(|name| {
            !names.contains(name) || pool.removed.get(name).is_some_and(|serial| *serial > applied)
        });
        draft.restrict_hosts(&pool.records);
        draft.extend_hosts(&pool.records);
        draft.replace_tokens_and_extensions(&pool.records);

        for change in pool.log.iter().filter(|change| change.serial > applied) {
            let entry = |(caller, action)| AuditEntry { sequence, time: change.time / 1000, caller, action };
            draft.plan.changes.extend(change.audit.clone().map(entry).map(Change::Audit));
        }

        if let Some(last) = pool.log.back() {
            let digest = draft.catalog.access_set().digest();
            let stamp = Stamp {
                origin: pool.origin,
                registration: pool.id,
                serial: last.serial,
                id: last.id,
                time: last.time,
                digest,
            };
            draft.plan.changes.extend(self.replace_stamp(stamp));
        }

        draft.plan
    }
}
