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
pub(super) struct UserFile {
    pub users: BTreeMap<String, LocalUser>,
    /// When each former user was removed.
    #[serde(default)]
    pub removed_ms: BTreeMap<String, u64>,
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
