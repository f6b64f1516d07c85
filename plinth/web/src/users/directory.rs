//! The users as one host knows them: those in the replicated state, with the changes that have yet to be moved
//! there from the user file and cluster.conf.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use base::Root;
use ha_api::state::NotCurrent;

use super::cluster_wide;
use super::file::{self, FILE, LocalUser, UserFile};
use super::record::{User, UserRecord};
use crate::now_ms;
use crate::shared_state::{self, Section, Standing, Update};

/// The section of the replicated state that has the users.
pub const SECTION: &str = "web-users";
/// The maximum number of removals that are remembered. Beyond it, the oldest is forgotten.
const REMOVALS_MAX: usize = 1000;
/// The maximum number of users that are imported together. Their names fit into one audit record.
const IMPORTS_MAX: usize = 32;

pub(crate) struct Directory {
    stored: Section<UserRecord>,
    /// The records that supersede the stored ones.
    pending: BTreeMap<String, UserRecord>,
    file: Option<UserFile>,
    is_in_cluster: bool,
}

impl Directory {
    pub fn read(root: &Root) -> Result<Directory> {
        // The file comes first, because a migration deletes it after its commit.
        let file = UserFile::read(root)?;
        let configured = cluster_wide::read(root)?;
        let stored = Section::<UserRecord>::read(root, SECTION)?;
        let is_in_cluster = ha_api::local::is_configured(root);

        let mut pending = BTreeMap::new();
        let mut offer = |name: &String, changed_ms, user: Option<&User>, may_replace: bool| {
            let known = stored.get(name);
            let is_newer = |known: &UserRecord| may_replace && known.changed_ms < changed_ms;
            if known.is_none_or(is_newer) {
                let cluster = known.is_some_and(|known| known.cluster);
                pending.insert(name.clone(), UserRecord { changed_ms, cluster, user: user.cloned() });
            }
        };

        if let Some(UserFile { users, removed_ms }) = &file {
            for (name, LocalUser { user, is_shared, .. }) in users {
                offer(name, user.changed_ms, Some(user), *is_shared || !is_in_cluster);
            }
            for (name, removed_ms) in removed_ms {
                offer(name, *removed_ms, None, true);
            }
        }

        for (name, user) in configured {
            if !stored.was_deleted(&name) && !stored.get(&name).is_some_and(|known| known.cluster) {
                pending.insert(name, UserRecord { changed_ms: now_ms(), cluster: true, user });
            }
        }

        Ok(Directory { stored, pending, file, is_in_cluster })
    }

    pub fn standing(&self) -> &Standing {
        &self.stored.standing
    }

    /// Records that a node of release 0.4 may have changed a user.
    pub fn mark_stale(&mut self, cause: NotCurrent) {
        self.stored.standing = Standing::Stale(cause);
    }

    pub fn is_in_cluster(&self) -> bool {
        self.is_in_cluster
    }

    pub(super) fn record(&self, name: &str) -> Option<&UserRecord> {
        self.pending.get(name).or_else(|| self.stored.get(name))
    }

    pub fn get(&self, name: &str) -> Option<&User> {
        self.record(name)?.user.as_ref()
    }

    pub fn users(&self) -> BTreeMap<&String, &User> {
        let names = self.stored.iter().map(|(name, _)| name).chain(self.pending.keys());
        names.filter_map(|name| Some((name, self.get(name)?))).collect()
    }

    pub fn by_account(&self, id: &str) -> Option<(&String, &User)> {
        self.users().into_iter().find(|(name, user)| user.account_id(name) == id)
    }

    /// Whether the user was set with `--cluster`.
    pub fn is_cluster_user(&self, name: &str) -> bool {
        self.record(name).is_some_and(|record| record.cluster)
    }

    /// Whether cluster.conf still defines the name.
    pub(super) fn is_in_cluster_conf(&self, name: &str) -> bool {
        self.is_cluster_user(name) && !self.stored.get(name).is_some_and(|record| record.cluster)
    }

    /// Whether only this node knows the user, so that no other node can have removed it.
    pub fn is_provisional(&self, name: &str) -> bool {
        let local = self.file.as_ref().and_then(|file| file.users.get(name));
        local.is_some_and(|local| local.is_provisional)
            && self.stored.get(name).is_none()
            && !self.is_cluster_user(name)
    }

    /// Replaces a name's record in the replicated state, unless it has changed since it was read.
    pub(super) fn update(&self, name: &str, record: &UserRecord) -> Result<Update> {
        let mut update = Update::default();
        update.put(&self.stored, name, record)?;

        let removals =
            || self.stored.iter().filter(|(other, record)| record.user.is_none() && *other != name);
        // The record of a user from cluster.conf must stay, because the entry there would be valid again.
        let oldest =
            removals().filter(|(_, record)| !record.cluster).min_by_key(|(_, record)| record.changed_ms);
        if let Some((oldest, _)) = oldest.filter(|_| removals().count() >= REMOVALS_MAX) {
            update.delete(&self.stored, oldest);
        }
        Ok(update)
    }

    /// Stores a name's record in the user file. The caller holds its lock.
    pub(super) fn write_file(&self, root: &Root, name: &str, record: UserRecord) -> Result<()> {
        let is_provisional = matches!(self.standing(), Standing::Stale(_));
        let is_shared = self.is_in_cluster && !is_provisional;

        let mut file = self.file.clone().unwrap_or_default();
        file.users.remove(name);
        file.removed_ms.remove(name);

        if let Some(user) = record.user {
            file.users.insert(name.to_owned(), LocalUser { user, is_shared, is_provisional });
        } else if self.stored.get(name).is_some() {
            file.removed_ms.insert(name.to_owned(), record.changed_ms);
        }
        file.write(root)
    }

    fn needs_migration(&self) -> bool {
        *self.standing() == Standing::Current && (self.file.is_some() || !self.pending.is_empty())
    }

    /// Reads the users, after moving what is pending into the replicated state if this node is current. The caller
    /// holds the file's lock. An interrupted migration can be repeated, because only newer changes count.
    pub(super) fn read_migrated(root: &Root) -> Result<Directory> {
        loop {
            let directory = Directory::read(root)?;
            if !directory.needs_migration() {
                return Ok(directory);
            }

            if directory.pending.is_empty() {
                std::fs::remove_file(root.join(FILE)).with_context(|| format!("cannot delete {FILE}"))?;
            } else {
                directory.commit_pending(root)?;
            }
        }
    }

    fn commit_pending(&self, root: &Root) -> Result<()> {
        let mut update = Update::default();
        let mut changes = Vec::new();

        for (name, record) in self.pending.iter().take(IMPORTS_MAX) {
            update.put(&self.stored, name, record)?;
            changes.push(format!(
                "{name} ({})",
                record.user.as_ref().map_or("removed", |user| user.role().name())
            ));
        }

        update.audit("root", format!("import users from this host's files: {}", changes.join(", ")));
        update.commit(root)
    }
}

/// Moves the users of the user file and of cluster.conf into the replicated state, once this node is current.
pub(crate) fn migrate_users(root: &Root) -> Result<()> {
    if !Directory::read(root)?.needs_migration() {
        return Ok(());
    }

    file::with_lock(root, || shared_state::retry_conflicts(|| Directory::read_migrated(root).map(drop)))
}
