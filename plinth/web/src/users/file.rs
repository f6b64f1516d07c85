//! The user file. It holds the users of release 0.4, and changes that were made while the replicated state could
//! not take them, such as before the daemon's first start. It is deleted once they are in that state.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Error, Result};
use base::Root;
use runtime::service::lock::{self, LockError};
use runtime::state;
use serde::{Deserialize, Serialize};

use super::record::User;

/// The path of the user file, relative to the root.
pub const FILE: &str = "/etc/plinth/web-users";
const LOCK: &str = "/run/plinth/web-users.lock";
/// How long to wait for another command's lock on the file.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LocalUser {
    #[serde(flatten)]
    pub user: User,
    /// Whether the change is meant for a cluster. Otherwise, it cannot replace a user of a cluster.
    #[serde(default)]
    pub is_shared: bool,
    /// Whether root has created the user on a node that was not current, to look at that node.
    #[serde(default)]
    pub is_provisional: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UserFile {
    pub(super) users: BTreeMap<String, LocalUser>,
    /// When each former user was removed.
    #[serde(default)]
    pub(super) removed_ms: BTreeMap<String, u64>,
}

impl state::Stored for UserFile {
    const VERSION: u32 = 1;
}

impl UserFile {
    pub fn read(root: &Root) -> Result<Option<UserFile>> {
        let path = root.join(FILE);
        let Some(mut file) = state::read::<UserFile>(&path).map_err(Error::msg)? else { return Ok(None) };

        // Earlier releases did not record the time of a change.
        for local in file.users.values_mut().filter(|local| local.user.changed_ms == 0) {
            let modified = path.metadata()?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
            local.user.changed_ms = (modified.as_millis() as u64).max(1);
        }
        Ok(Some(file))
    }

    pub fn write(&self, root: &Root) -> Result<()> {
        state::write(&root.join(FILE), self, 0o600).map_err(Error::msg)
    }

    /// For each name, the latest change in the cluster wins, and a host's own user loses. Release 0.4 has the same rule.
    fn merge(&mut self, other: UserFile) {
        let rank = |local: &LocalUser| (local.is_shared, local.user.changed_ms);
        for (name, offered) in other.users {
            if self.users.get(&name).is_none_or(|own| rank(&offered) > rank(own)) {
                self.users.insert(name, offered);
            }
        }

        for (name, removed_ms) in other.removed_ms {
            let own = self.removed_ms.entry(name).or_default();
            *own = removed_ms.max(*own);
        }

        self.users.retain(|name, local| self.removed_ms.get(name).is_none_or(|at| rank(local) > (true, *at)));
        self.removed_ms.retain(|name, _| !self.users.contains_key(name));
    }
}

/// Adds the users of a node of release 0.4 to the file.
pub(crate) fn merge(root: &Root, other: UserFile) -> Result<()> {
    with_lock(root, || {
        let old = UserFile::read(root)?.unwrap_or_default();
        let mut new = old.clone();

        new.merge(other);
        if new == old { Ok(()) } else { new.write(root) }
    })
}

/// Runs `work` while no other process on this host changes users.
pub(super) fn with_lock<T>(root: &Root, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let started_at = Instant::now();
    let _lock = loop {
        match lock::acquire(&root.join(LOCK)) {
            Err(LockError::Busy { .. }) if started_at.elapsed() < LOCK_TIMEOUT => {
                std::thread::sleep(tool::POLL_INTERVAL);
            }
            taken => break taken.map_err(Error::msg)?,
        }
    };

    work()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn file(users: &[(&str, u64)], removed_ms: &serde_json::Value) -> UserFile {
        let user = |changed_ms| json!({ "changed_ms": changed_ms, "hash": "", "view_only": false, "is_shared": true });
        let users = BTreeMap::from_iter(users.iter().map(|(name, changed_ms)| (*name, user(changed_ms))));

        serde_json::from_value(json!({ "users": users, "removed_ms": removed_ms })).unwrap()
    }

    #[test]
    fn latest_change_to_each_name_wins_a_merge_in_either_order() {
        let one = file(&[("ann", 10), ("bob", 10), ("eve", 30)], &json!({ "joe": 20 }));
        let two = file(&[("ann", 20), ("joe", 10)], &json!({ "bob": 20, "eve": 20 }));

        for (mut own, other) in [(one.clone(), two.clone()), (two, one)] {
            own.merge(other);
            assert_eq!(own, file(&[("ann", 20), ("eve", 30)], &json!({ "bob": 20, "joe": 20 })));
        }
    }
}
