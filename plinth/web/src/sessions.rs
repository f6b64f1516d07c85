//! Login sessions. They are stored only under the digests of their tokens.
//!
//! A login and a logout are commits to the replicated state, but a request only reads it. A session that cannot be
//! committed, for example during an upgrade from release 0.4 or on a full disk, stays on its node until it can.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;

use anyhow::Result;
use base::{Root, SharedSort, lock};
use runtime::state;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::shared_state::{self, Section, Standing, Update};
use crate::users::User;
use crate::{STATE_DIR, token};

const SECTION: &str = "web-sessions";
/// A session ends after this long without a request.
const IDLE_TIMEOUT_MS: u64 = 30 * 60_000;
/// The maximum lifetime of a session.
const AGE_MS_MAX: u64 = 12 * 3_600_000;
/// A session's use is stored at most this often.
const USE_INTERVAL_MS: u64 = 5 * 60_000;
/// The maximum number of records per user. Beyond it, logouts are forgotten, and then the least recently used
/// session ends.
const SESSIONS_MAX: usize = 32;

/// A logged-in user.
#[derive(Clone)]
pub struct AuthenticatedUser {
    /// The session token, which the cookie contains.
    pub token: String,
    pub name: String,
    pub user: User,
    pub csrf: String,
}

impl AuthenticatedUser {
    pub fn new(token: String, name: String, user: User) -> AuthenticatedUser {
        AuthenticatedUser { csrf: digest("csrf", &token), token, name, user }
    }
}

fn digest(purpose: &str, text: &str) -> String {
    base::hex::encode(&Sha256::digest(format!("{purpose} {text}")))
}

fn credentials_digest(user: &User) -> String {
    digest("credentials", &format!("{} {} {}", user.role().name(), user.changed_ms, user.hash))
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRecord {
    pub user: String,
    /// The digest of the user's record at the login. A change to the user therefore ends the session.
    credentials: String,
    created_ms: u64,
    last_used_ms: u64,
    /// The record outlives a logout, so that a node's session file cannot restore the session.
    is_logged_out: bool,
}

impl state::Stored for SessionRecord {
    const VERSION: u32 = 1;
}

impl SessionRecord {
    /// Whether the user is unchanged since the login.
    pub fn belongs_to(&self, user: &User) -> bool {
        self.credentials == credentials_digest(user)
    }

    fn has_expired(&self, now_ms: u64) -> bool {
        let is_idle = now_ms.saturating_sub(self.last_used_ms) >= IDLE_TIMEOUT_MS;
        now_ms.abs_diff(self.created_ms) >= AGE_MS_MAX || is_idle && !self.is_logged_out
    }
}

/// The sessions that are not in the replicated state yet, by the digest of their token.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SessionFile {
    sessions: BTreeMap<String, SessionRecord>,
}

impl state::Stored for SessionFile {
    const VERSION: u32 = 1;
}

/// The records of `user` that must go to make room for one more.
fn surplus<'a>(records: impl Iterator<Item = (&'a String, &'a SessionRecord)>, user: &str) -> Vec<String> {
    let mut own = Vec::from_iter(records.filter(|(_, record)| record.user == user));
    own.shared_sort_by_key(|(_, record)| (record.is_logged_out, Reverse(record.last_used_ms)));

    own.into_iter().skip(SESSIONS_MAX - 1).map(|(id, _)| id.clone()).collect()
}

/// The sessions that this node accepts. The methods block.
pub struct SessionStore {
    root: Root,
    path: PathBuf,
    local: Mutex<SessionFile>,
    /// When each session was last used on this node.
    used_ms: Mutex<BTreeMap<String, u64>>,
}

impl SessionStore {
    pub fn open(root: &Root) -> SessionStore {
        let path = root.join(STATE_DIR).join("sessions");
        let stored = state::read(&path).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the web UI's sessions; users must log in again");
            None
        });

        let local = Mutex::new(stored.unwrap_or_default());
        SessionStore { root: root.clone(), path, local, used_ms: Mutex::default() }
    }

    fn read(&self) -> Result<Section<SessionRecord>> {
        Section::read(&self.root, SECTION)
    }

    /// Changes the local sessions. Users can log in even if the disk is full, so this deletes a file that it cannot
    /// replace, and fails only if a restart could restore an ended session.
    fn edit_local(&self, edit: impl FnOnce(&mut BTreeMap<String, SessionRecord>)) -> Result<()> {
        let mut local = lock(&self.local);
        let before = local.clone();
        edit(&mut local.sessions);
        if *local == before {
            return Ok(());
        }

        if !local.sessions.is_empty() {
            match state::write(&self.path, &*local, 0o600) {
                Ok(()) => return Ok(()),
                Err(error) => {
                    tracing::warn!(%error, "cannot store the web UI's sessions; a restart will end them");
                }
            }
        }

        if self.path.exists() {
            std::fs::remove_file(&self.path)?;
        }
        Ok(())
    }

    pub fn create(&self, name: &str, user: User, now_ms: u64) -> Result<AuthenticatedUser> {
        let token = token()?;
        let id = digest("session", &token);
        let record = SessionRecord {
            user: name.to_owned(),
            credentials: credentials_digest(&user),
            created_ms: now_ms,
            last_used_ms: now_ms,
            is_logged_out: false,
        };

        let committed = shared_state::retry_conflicts(|| {
            let stored = self.read()?;
            let mut update = Update::default();
            update.put(&stored, &id, &record)?;
            surplus(stored.iter(), name).iter().for_each(|id| update.delete(&stored, id));
            update.commit(&self.root)
        });

        if let Err(error) = committed {
            tracing::info!(error = %format_args!("{error:#}"), "a web UI login is valid only on this node for now");
            self.edit_local(|sessions| {
                surplus(sessions.iter(), name).iter().for_each(|id| drop(sessions.remove(id)));
                sessions.insert(id, record);
            })?;
        }
        Ok(AuthenticatedUser::new(token, name.to_owned(), user))
    }

    /// The record with its latest use on this node.
    fn with_use(&self, id: &str, record: &SessionRecord) -> SessionRecord {
        let used_ms = lock(&self.used_ms).get(id).copied().unwrap_or(0);
        SessionRecord { last_used_ms: record.last_used_ms.max(used_ms), ..record.clone() }
    }

    /// Looks up a session, and records that it was used.
    pub fn find(&self, token: &str, now_ms: u64) -> Result<Option<SessionRecord>> {
        let id = digest("session", token);

        // The local record comes first, because a migration deletes it after its commit.
        let local = lock(&self.local).sessions.get(&id).cloned();
        let stored = self.read()?;
        let records = || stored.get(&id).into_iter().chain(&local);

        let record = records().next().map(|record| self.with_use(&id, record));
        let record = record.filter(|record| !record.has_expired(now_ms));
        if record.is_none() || stored.was_deleted(&id) || records().any(|record| record.is_logged_out) {
            return Ok(None);
        }

        lock(&self.used_ms).insert(id, now_ms);
        Ok(record)
    }

    /// Ends a session on every node that accepts it.
    pub fn log_out(&self, token: &str) -> Result<()> {
        let id = digest("session", token);
        let mut local = None;
        self.edit_local(|sessions| {
            sessions.entry(id.clone()).and_modify(|record| record.is_logged_out = true);
            local = sessions.get(&id).cloned();
        })?;

        shared_state::retry_conflicts(|| {
            let stored = self.read()?;
            let local = local.as_ref().filter(|_| stored.standing == Standing::Current);
            let Some(record) = stored.get(&id).or(local) else { return Ok(()) };

            let mut update = Update::default();
            update.put(&stored, &id, &SessionRecord { is_logged_out: true, ..record.clone() })?;
            update.commit(&self.root)
        })
    }

    /// The logouts that are not in the replicated state yet.
    pub fn local_logouts(&self) -> BTreeMap<String, SessionRecord> {
        let mut sessions = lock(&self.local).sessions.clone();
        sessions.retain(|_, record| record.is_logged_out);
        sessions
    }

    /// Ends the local sessions that have ended on a node of release 0.4.
    pub fn merge_logouts(
        &self,
        others: &BTreeMap<String, SessionRecord>,
        ended_until_ms: &BTreeMap<String, u64>,
    ) -> Result<()> {
        self.edit_local(|sessions| {
            for (id, record) in sessions {
                record.is_logged_out |= others.get(id).is_some_and(|other| other.is_logged_out)
                    || ended_until_ms
                        .get(&record.user)
                        .is_some_and(|until_ms| record.created_ms <= *until_ms);
            }
        })
    }

    /// The record with its latest use, if it is time to store that.
    fn renewed(&self, id: &str, record: &SessionRecord, now_ms: u64) -> Option<SessionRecord> {
        let is_due = now_ms.saturating_sub(record.last_used_ms) >= USE_INTERVAL_MS;
        Some(self.with_use(id, record)).filter(|used| is_due && used != record)
    }

    /// Stores the use of sessions, deletes the expired ones, and moves the local ones into the replicated state.
    pub fn maintain(&self, now_ms: u64) -> Result<()> {
        lock(&self.used_ms).retain(|_, used_ms| now_ms.abs_diff(*used_ms) < IDLE_TIMEOUT_MS);
        self.edit_local(|sessions| {
            sessions.retain(|id, record| {
                *record = self.renewed(id, record, now_ms).unwrap_or_else(|| record.clone());
                !record.has_expired(now_ms)
            });
        })?;

        let stored = self.read()?;
        if stored.standing != Standing::Current {
            return Ok(());
        }

        let mut update = Update::default();
        for (id, record) in stored.iter() {
            match self.renewed(id, record, now_ms) {
                Some(renewed) => update.put(&stored, id, &renewed)?,
                None if record.has_expired(now_ms) => update.delete(&stored, id),
                None => {}
            }
        }
        update.commit(&self.root)?;

        self.migrate_local()
    }

    fn migrate_local(&self) -> Result<()> {
        let local = Vec::from_iter(lock(&self.local).sessions.clone());
        if local.is_empty() {
            return Ok(());
        }

        // The nodes of release 0.4 have copies of the same sessions, so a logout on any of them counts.
        let stored = self.read()?;
        let mut update = Update::default();
        for (id, record) in &local {
            let is_new_logout = |known: &SessionRecord| record.is_logged_out && !known.is_logged_out;
            if !stored.was_deleted(id) && stored.get(id).is_none_or(is_new_logout) {
                update.put(&stored, id, record)?;
            }
        }
        update.commit(&self.root)?;

        self.edit_local(|sessions| {
            sessions.retain(|id, record| {
                !local.iter().any(|(known, migrated)| known == id && migrated == record)
            });
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::users::Role;

    const START_MS: u64 = 1_800_000_000_000;

    fn log_in(store: &SessionStore, name: &str, now_ms: u64) -> String {
        store.create(name, User::new(String::new(), Role::Admin), now_ms).unwrap().token
    }

    fn is_valid(store: &SessionStore, token: &str, now_ms: u64) -> bool {
        store.find(token, now_ms).unwrap().is_some()
    }

    #[test]
    fn sessions_expire_when_idle_or_old() {
        let directory = world::TestDir::new();
        let store = SessionStore::open(directory.root());
        let [idle, busy] = [(); 2].map(|()| log_in(&store, "ann", START_MS));

        for age_ms in (0..AGE_MS_MAX).step_by(IDLE_TIMEOUT_MS as usize / 2) {
            assert!(is_valid(&store, &busy, START_MS + age_ms));
            assert!(age_ms != IDLE_TIMEOUT_MS || !is_valid(&store, &idle, START_MS + age_ms));
        }
        assert!(!is_valid(&store, &busy, START_MS + AGE_MS_MAX));
    }

    #[test]
    fn too_many_logins_end_only_that_users_oldest_sessions() {
        let directory = world::TestDir::new();
        let store = SessionStore::open(directory.root());
        let bob = log_in(&store, "bob", START_MS);

        let logins = (0..SESSIONS_MAX as u64 + 2).map(|number| log_in(&store, "ann", START_MS + number));
        let tokens = Vec::from_iter(logins);
        let ended = tokens.iter().map(|token| !is_valid(&store, token, START_MS + 100));

        assert!(ended.eq((0..SESSIONS_MAX + 2).map(|number| number < 2)));
        assert!(is_valid(&store, &bob, START_MS + 100));
    }
}
