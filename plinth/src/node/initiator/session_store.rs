//! Persists the list of sessions, so that they survive a daemon restart, as kernel sessions do. The next daemon restores them
//! regardless of their records' startup setting. The list is under /run, so a reboot ends them.

use std::path::{Path, PathBuf};
use std::sync::Mutex;

use base::{Root, lock};
use initiator_adm::startup::RecordSessionKey;
use initiator_engine::api::ConnectParams;
use serde::{Deserialize, Serialize};
use state::Stored;

const SESSIONS_FILE: &str = "/run/plinth/sessions.json";

#[derive(Debug, Default, Serialize, Deserialize)]
struct PersistedSessions {
    sessions: Vec<RecordSessionKey>,
}

impl Stored for PersistedSessions {
    const VERSION: u32 = 1;
}

/// The list, and whether the file is up to date.
struct CachedSessions {
    now: PersistedSessions,
    is_written: bool,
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
                "{e}: sessions of the daemon before this one are made again by `iscsiadm --login` alone"
            );
            None
        });
        let now = list.unwrap_or_default();
        SessionStore { file, list: Mutex::new(CachedSessions { now, is_written: true }) }
    }

    pub fn places(&self) -> Vec<RecordSessionKey> {
        lock(&self.list).now.sessions.clone()
    }

    pub fn add(&self, session: &ConnectParams) {
        self.change(|sessions| {
            if let Some(place) = RecordSessionKey::of(session).filter(|place| !sessions.contains(place)) {
                sessions.push(place);
            }
        });
    }

    pub fn remove(&self, session: &ConnectParams) {
        let place = RecordSessionKey::of(session);
        self.change(|sessions| sessions.retain(|s| Some(s) != place.as_ref()));
    }

    /// Empties the list, so that no session is restored.
    pub fn clear(&self) {
        self.change(Vec::clear);
    }

    /// Retries a failed write of the list, and returns the error if it still fails.
    pub fn problem(&self) -> Option<String> {
        let mut list = lock(&self.list);
        list.write(&self.file).err()
    }

    fn change(&self, change: impl FnOnce(&mut Vec<RecordSessionKey>)) {
        let mut list = lock(&self.list);
        let before = list.now.sessions.clone();
        change(&mut list.now.sessions);
        list.is_written &= list.now.sessions == before;
        if let Err(e) = list.write(&self.file) {
            tracing::error!("{e}");
        }
    }
}

impl CachedSessions {
    fn write(&mut self, file: &Path) -> Result<(), String> {
        if !self.is_written {
            state::write(file, &self.now, 0o600).map_err(|e| {
                format!("{e}: after a restart of plinthd, sessions are made as their records say")
            })?;
            self.is_written = true;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_persist_across_daemon_restart() {
        let folder = world::TestDir::new();
        let session = |target: &str| ConnectParams {
            target: Some(target.into()),
            ..ConnectParams::new("10.0.0.1", 3260, "iqn.2026-01.org.example:me")
        };
        let kept = SessionStore::open(folder.root());
        ["iqn.a", "iqn.b", "iqn.a"].iter().for_each(|t| kept.add(&session(t)));
        let names = || -> Vec<String> {
            SessionStore::open(folder.root()).places().into_iter().map(|place| place.target).collect()
        };
        assert_eq!(names(), ["iqn.a", "iqn.b"]);
        kept.remove(&session("iqn.a"));
        assert_eq!(names(), ["iqn.b"]);
        kept.clear();
        assert!(names().is_empty());
        folder.put("run/plinth/sessions.json", "{broken");
        assert!(names().is_empty());
        // A failed write is reported, and is retried until it succeeds.
        let file = folder.path("run/plinth/sessions.json");
        std::fs::remove_file(&file).unwrap();
        std::fs::create_dir_all(file.join("in the way")).unwrap();
        kept.add(&session("iqn.c"));
        assert!(kept.problem().unwrap().contains("sessions.json"));
        std::fs::remove_dir_all(&file).unwrap();
        assert_eq!((kept.problem(), names()), (None, vec!["iqn.c".to_owned()]));
    }
}
