//! Login sessions. They are stored on disk and shared with the other nodes, but only under the digests of their tokens.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;

use base::{SharedSort, lock};
use runtime::state;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::token;
use crate::users::User;

/// A session ends after this long without a request.
const IDLE_TIMEOUT_MS: u64 = 30 * 60_000;
/// The maximum lifetime of a session.
const AGE_MS_MAX: u64 = 12 * 3_600_000;
/// A session's use is recorded at most this often, because each record is written to disk.
const USE_INTERVAL_MS: u64 = 60_000;
/// The maximum number of sessions per user. Beyond it, the least recently used session ends.
const SESSIONS_MAX: usize = 32;
/// The maximum number of logouts that are remembered per user.
const LOGOUTS_MAX: usize = 256;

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
    /// The digest of the user's record at the login. The session therefore ends on every node that learns of a change to the user.
    credentials: String,
    created_ms: u64,
    last_used_ms: u64,
    /// The record outlives a logout, so that another node's copy cannot restore the session.
    is_logged_out: bool,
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

/// The sessions of a cluster.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionTable {
    /// By the digest of their token.
    sessions: BTreeMap<String, SessionRecord>,
    /// When a user's oldest logout is forgotten, all sessions of the user that were created up to that one end.
    ended_until_ms: BTreeMap<String, u64>,
}

impl state::Stored for SessionTable {
    const VERSION: u32 = 1;
}

impl SessionTable {
    pub fn create(&mut self, name: &str, user: User, now_ms: u64) -> io::Result<AuthenticatedUser> {
        let token = token()?;
        let record = SessionRecord {
            user: name.to_owned(),
            credentials: credentials_digest(&user),
            created_ms: now_ms,
            last_used_ms: now_ms,
            is_logged_out: false,
        };

        self.sessions.insert(digest("session", &token), record);
        self.prune(now_ms);
        Ok(AuthenticatedUser::new(token, name.to_owned(), user))
    }

    /// Looks up a session, and records that it was used.
    pub fn find(&mut self, token: &str, now_ms: u64) -> Option<SessionRecord> {
        let record = self.sessions.get_mut(&digest("session", token))?;
        if record.is_logged_out || record.has_expired(now_ms) {
            return None;
        }

        if now_ms.saturating_sub(record.last_used_ms) >= USE_INTERVAL_MS {
            record.last_used_ms = now_ms;
        }
        Some(record.clone())
    }

    pub fn log_out(&mut self, token: &str, now_ms: u64) {
        if let Some(record) = self.sessions.get_mut(&digest("session", token)) {
            record.is_logged_out = true;
        }
        self.prune(now_ms);
    }

    /// Ends a user's sessions for good, even if the user's record later returns to its present state.
    pub fn log_out_user(&mut self, user: &str, now_ms: u64) {
        for record in self.sessions.values_mut().filter(|record| record.user == user) {
            record.is_logged_out = true;
        }
        self.prune(now_ms);
    }

    /// Adds another node's table.
    pub fn merge(&mut self, other: SessionTable, now_ms: u64) {
        for (id, offered) in other.sessions {
            let own = self.sessions.entry(id).or_insert_with(|| offered.clone());
            own.last_used_ms = own.last_used_ms.max(offered.last_used_ms);
            own.is_logged_out |= offered.is_logged_out;
        }

        for (user, until_ms) in other.ended_until_ms {
            self.end_until(user, until_ms);
        }
        self.prune(now_ms);
    }

    fn end_until(&mut self, user: String, until_ms: u64) {
        let own = self.ended_until_ms.entry(user).or_default();
        *own = until_ms.max(*own);
    }

    fn prune(&mut self, now_ms: u64) {
        let mut records = Vec::from_iter(std::mem::take(&mut self.sessions));
        records.retain(|(_, record)| !record.has_expired(now_ms));
        records.shared_sort_by_key(|(_, record)| {
            Reverse(if record.is_logged_out { record.created_ms } else { record.last_used_ms })
        });

        let mut counts = BTreeMap::<(String, bool), usize>::new();
        for (id, record) in records {
            let count = counts.entry((record.user.clone(), record.is_logged_out)).or_default();
            *count += 1;

            if *count <= if record.is_logged_out { LOGOUTS_MAX } else { SESSIONS_MAX } {
                self.sessions.insert(id, record);
            } else if record.is_logged_out {
                self.end_until(record.user, record.created_ms);
            }
        }

        self.ended_until_ms.retain(|_, until_ms| now_ms.abs_diff(*until_ms) < AGE_MS_MAX);
        self.sessions.retain(|_, record| {
            self.ended_until_ms.get(&record.user).is_none_or(|until_ms| record.created_ms > *until_ms)
        });
    }
}

/// The session table and its file.
pub struct SessionStore {
    pub table: Mutex<SessionTable>,
    path: PathBuf,
    /// What was last written. The lock is held during a write.
    saved: Mutex<SessionTable>,
}

impl SessionStore {
    pub fn open(path: PathBuf) -> SessionStore {
        let stored = state::read(&path).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the web UI's sessions; users must log in again");
            None
        });

        let table: SessionTable = stored.unwrap_or_default();
        SessionStore { saved: Mutex::new(table.clone()), table: Mutex::new(table), path }
    }

    /// Writes the table if it has changed. Users can log in even if the disk is full, so this deletes a file that it cannot
    /// replace, and fails only if a restart could restore an ended session.
    pub fn save(&self) -> io::Result<()> {
        let mut saved = lock(&self.saved);
        let table = lock(&self.table).clone();
        if table == *saved {
            return Ok(());
        }

        if let Err(error) = state::write(&self.path, &table, 0o600) {
            if self.path.exists() {
                std::fs::remove_file(&self.path).map_err(|_| io::Error::other(error.to_string()))?;
            }
            tracing::warn!(%error, "cannot store the web UI's sessions; a restart will end them");
        }

        *saved = table;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::users::Role;

    const START_MS: u64 = 1_800_000_000_000;

    fn log_in(table: &mut SessionTable, name: &str, now_ms: u64) -> String {
        table.create(name, User::new(String::new(), Role::Admin), now_ms).unwrap().token
    }

    #[test]
    fn change_to_a_user_ends_only_that_users_sessions_on_all_nodes() {
        let mut table = SessionTable::default();
        let [ann, bob] = ["ann", "bob"].map(|name| log_in(&mut table, name, START_MS));
        let stale = table.clone();

        table.log_out_user("ann", START_MS);
        table.merge(stale, START_MS);
        assert!(table.find(&ann, START_MS).is_none() && table.find(&bob, START_MS).is_some());
    }

    #[test]
    fn sessions_expire_when_idle_or_old_and_are_limited_per_user() {
        let mut table = SessionTable::default();
        let [idle, busy] = [(); 2].map(|()| log_in(&mut table, "ann", START_MS));
        let mut now_ms = START_MS;
        while now_ms - START_MS < AGE_MS_MAX {
            assert!(table.find(&busy, now_ms).is_some());
            now_ms += IDLE_TIMEOUT_MS / 2;
            assert!(now_ms - START_MS != IDLE_TIMEOUT_MS || table.find(&idle, now_ms).is_none());
        }

        assert!(table.find(&busy, now_ms).is_none());
        let bob = log_in(&mut table, "bob", now_ms);
        for _ in 0..100 {
            log_in(&mut table, "ann", now_ms + IDLE_TIMEOUT_MS / 2);
        }

        assert_eq!(table.sessions.len(), SESSIONS_MAX + 1);
        assert!(table.find(&bob, now_ms).is_some());
    }

    #[test]
    fn use_on_one_node_keeps_a_session_alive_on_another() {
        let mut active = SessionTable::default();
        let token = log_in(&mut active, "ann", START_MS);
        let mut standby = active.clone();

        active.find(&token, START_MS + IDLE_TIMEOUT_MS - 1);
        standby.merge(active, START_MS + IDLE_TIMEOUT_MS);
        assert!(standby.find(&token, START_MS + IDLE_TIMEOUT_MS).is_some());
    }

    #[test]
    fn stale_copy_does_not_restore_a_session_after_many_logouts() {
        let mut active = SessionTable::default();
        let first = log_in(&mut active, "ann", START_MS);
        let bob = log_in(&mut active, "bob", START_MS);
        let mut stale = active.clone();
        active.log_out(&first, START_MS);

        for now_ms in START_MS + 1..START_MS + 2 * LOGOUTS_MAX as u64 {
            let token = log_in(&mut active, "ann", now_ms);
            active.log_out(&token, now_ms);
        }
        assert_eq!(active.sessions.len(), LOGOUTS_MAX + 1);

        let now_ms = START_MS + 1000;
        active.merge(stale.clone(), now_ms);
        stale.merge(active.clone(), now_ms);
        for table in [&mut active, &mut stale] {
            assert!(table.find(&first, now_ms).is_none() && table.find(&bob, now_ms).is_some());
        }
    }
}
