//! Persists the list of sessions, so that they survive a daemon restart, as kernel sessions do. The next daemon restores them
//! regardless of their records' startup setting. The list is under /run, so no session is restored after a reboot.

use std::path::{Path, PathBuf};
use std::sync::Mutex;

use base::{Root, lock};
use runtime::state::{self, StateError, Stored};
use serde::{Deserialize, Serialize};

use crate::api::ConnectParams;
use crate::local::startup::RecordSessionKey;

const SESSIONS_FILE: &str = "/run/plinth/sessions.json";

#[derive(Debug, Default, Serialize, Deserialize)]
struct PersistedSessions {
    sessions: Vec<RecordSessionKey>,
}

impl Stored for PersistedSessions {
    const VERSION: u32 = 1;
}

/// The list could not be persisted.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot save the session list: {0}; after plinthd restarts, the records' startup settings determine which sessions are created"
)]
struct WriteError(StateError);

/// The list, and whether the file is up to date.
struct CachedSessions {
    current: PersistedSessions,
    is_persisted: bool,
}

/// The persisted list of sessions.
pub struct SessionStore {
    file: PathBuf,
    list: Mutex<CachedSessions>,
}

impl SessionStore {
    /// Loads the previous daemon's list, if it left one.
    pub fn open(root: &Root) -> SessionStore {
        let file = root.join(SESSIONS_FILE);
        let list = state::read(&file).unwrap_or_else(|e| {
            tracing::error!(
                error = %e,
                "cannot read the previous daemon's session list; restore its sessions with `iscsiadm --login`"
            );
            None
        });

        let current = list.unwrap_or_default();
        SessionStore { file, list: Mutex::new(CachedSessions { current, is_persisted: true }) }
    }

    pub fn keys(&self) -> Vec<RecordSessionKey> {
        lock(&self.list).current.sessions.clone()
    }

    pub fn add(&self, session: &ConnectParams) {
        self.change(|sessions| {
            if let Some(key) = RecordSessionKey::of(session).filter(|key| !sessions.contains(key)) {
                sessions.push(key);
            }
        });
    }

    pub fn remove(&self, session: &ConnectParams) {
        let key = RecordSessionKey::of(session);
        self.change(|sessions| sessions.retain(|s| Some(s) != key.as_ref()));
    }

    /// Retries a failed write of the list, and returns the error if it still fails.
    pub fn problem(&self) -> Option<String> {
        let mut list = lock(&self.list);
        list.write(&self.file).err().map(|error| error.to_string())
    }

    fn change(&self, change: impl FnOnce(&mut Vec<RecordSessionKey>)) {
        let mut list = lock(&self.list);
        let before = list.current.sessions.clone();
        change(&mut list.current.sessions);
        list.is_persisted &= list.current.sessions == before;

        if let Err(e) = list.write(&self.file) {
            tracing::error!("{e}");
        }
    }
}

impl CachedSessions {
    fn write(&mut self, file: &Path) -> Result<(), WriteError> {
        if !self.is_persisted {
            state::write(file, &self.current, 0o600).map_err(WriteError)?;
            self.is_persisted = true;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_persist_across_daemon_restart() {
        let dir = world::TestDir::new();
        let session = |target: &str| ConnectParams {
            target: Some(target.into()),
            ..ConnectParams::new("10.0.0.1", 3260, "iqn.2026-01.org.example:me")
        };

        let store = SessionStore::open(dir.root());
        for t in ["iqn.a", "iqn.b", "iqn.a"].iter() {
            store.add(&session(t));
        }

        let names = || -> Vec<String> {
            SessionStore::open(dir.root()).keys().into_iter().map(|key| key.target).collect()
        };
        assert_eq!(names(), ["iqn.a", "iqn.b"]);

        store.remove(&session("iqn.a"));
        assert_eq!(names(), ["iqn.b"]);

        store.remove(&session("iqn.b"));
        assert!(names().is_empty());

        dir.write_file("run/plinth/sessions.json", "{broken");
        assert!(names().is_empty());

        // A failed write is reported, and is retried until it succeeds.
        let file = dir.path("run/plinth/sessions.json");
        std::fs::remove_file(&file).unwrap();
        std::fs::create_dir_all(file.join("in the way")).unwrap();
        store.add(&session("iqn.c"));
        assert!(store.problem().unwrap().contains("sessions.json"));

        std::fs::remove_dir_all(&file).unwrap();
        assert_eq!((store.problem(), names()), (None, vec!["iqn.c".to_owned()]));
    }
}
