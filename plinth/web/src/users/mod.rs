//! The web UI's users. The server reads their file for each request, and merges it with the files of the other nodes.

pub(crate) mod cluster_wide;

use std::collections::BTreeMap;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Error, Result, anyhow};
use argon2::Argon2;
use argon2::password_hash::{PasswordHash, PasswordHasher, PasswordVerifier, SaltString};
use base::Root;
use runtime::service::lock::LockError;
use runtime::{service, state};
use serde::{Deserialize, Serialize};

pub use crate::api::Role;
use crate::now_ms;

/// The path of the user file, relative to the root.
pub const FILE: &str = "/etc/plinth/web-users";
const LOCK: &str = "/run/plinth/web-users.lock";
/// How long to wait for another command's lock on the file.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const USERS_MAX: usize = 1000;
/// The maximum number of removals that are remembered. Beyond it, the oldest is forgotten.
const REMOVALS_MAX: usize = 10_000;
const NAME_BYTES_MAX: usize = 64;
const SALT_BYTES: usize = 16;
/// This much of the salt stays the same for as long as a user exists. See [`User::account_id`].
const ACCOUNT_BYTES: usize = 8;
const PASSWORD_CHARS_MIN: usize = 8;
pub(crate) const PASSWORD_BYTES_MAX: usize = 1024;

/// Why a change to a user was rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UserError {
    #[error(
        "invalid user name: expected 1 to {NAME_BYTES_MAX} characters, using only letters, digits and ._-@, and not only dots"
    )]
    InvalidName,
    #[error(
        "the password must have at least {PASSWORD_CHARS_MIN} characters and at most {PASSWORD_BYTES_MAX} bytes"
    )]
    InvalidPassword,
    #[error("user {0:?} already exists")]
    Exists(String),
    #[error("unknown user {0:?}; list the users with `plinth web users`")]
    Unknown(String),
    #[error(
        "user {0:?} was changed meanwhile, so this request has changed nothing; check the user, and try again"
    )]
    Changed(String),
    #[error("cannot add a user: the limit of {USERS_MAX} users has been reached")]
    Limit,
}

/// A user's record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct User {
    /// Whether the record is a cluster's. It then wins a merge against that of a host that joins. The derived order decides merges.
    #[serde(default)]
    is_shared: bool,
    /// When the record was written, or 0 for a user in cluster.conf.
    #[serde(default)]
    pub changed_ms: u64,
    /// The Argon2id password hash, as a PHC string.
    pub hash: String,
    pub view_only: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub superuser: bool,
}

impl User {
    pub fn new(hash: String, role: Role) -> User {
        let view_only = role == Role::ViewOnly;
        User { is_shared: false, changed_ms: 0, hash, view_only, superuser: role == Role::Superuser }
    }

    fn account_bytes(&self) -> Option<[u8; ACCOUNT_BYTES]> {
        let mut buffer = [0; 64];
        let salt = PasswordHash::new(&self.hash).ok()?.salt?.decode_b64(&mut buffer).ok()?;

        salt.first_chunk().copied()
    }

    /// Distinguishes the user from an earlier or later one of the same name. It comes from the salt, because that is the only part of
    /// the record that cluster.conf and earlier releases retain.
    pub fn account_id(&self, name: &str) -> String {
        // A user with an invalid hash cannot log in, but needs an ID to be repaired or deleted.
        let account = self.account_bytes().unwrap_or_default();

        short_digest(&format!("{name} {}", base::hex::encode(&account)))
    }

    /// Changes with every change to the user.
    pub fn version(&self) -> String {
        short_digest(&format!("{} {} {}", self.role().name(), self.changed_ms, self.hash))
    }

    pub fn role(&self) -> Role {
        match (self.view_only, self.superuser) {
            (true, _) => Role::ViewOnly,
            (_, true) => Role::Superuser,
            _ => Role::Admin,
        }
    }
}

fn short_digest(text: &str) -> String {
    base::hex::encode(&pool_api::token_digest(text)[..ACCOUNT_BYTES])
}

/// The contents of the user file. Earlier releases ignore the fields that they do not know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UserTable {
    users: BTreeMap<String, User>,
    /// When each former user of the cluster was removed, so that a node that was down cannot bring the user back.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    removed_ms: BTreeMap<String, u64>,
}

impl state::Stored for UserTable {
    const VERSION: u32 = 1;
}

impl UserTable {
    pub fn read(root: &Root) -> Result<UserTable> {
        let path = root.join(FILE);
        let mut table: UserTable = state::read(&path).map_err(Error::msg)?.unwrap_or_default();

        // Earlier releases did not record the time of a change.
        for user in table.users.values_mut().filter(|user| user.changed_ms == 0) {
            let modified = path.metadata()?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
            user.changed_ms = (modified.as_millis() as u64).max(1);
        }
        Ok(table)
    }

    /// Stores or removes a user. The change is newer than the previous one, even if the clock is behind.
    fn put(&mut self, name: &str, user: Option<User>, is_shared: bool, now_ms: u64) {
        let old = self.users.remove(name);
        let previous_ms = old.as_ref().map(|old| old.changed_ms).max(self.removed_ms.remove(name));
        let changed_ms = now_ms.max(previous_ms.unwrap_or(0) + 1);

        if let Some(user) = user {
            self.users.insert(name.to_owned(), User { is_shared, changed_ms, ..user });
        } else if is_shared {
            self.removed_ms.insert(name.to_owned(), changed_ms);
        }
    }

    /// Adds another node's table. For each name, the latest change in the cluster wins.
    fn merge(&mut self, other: UserTable) {
        for (name, offered) in other.users {
            if self.users.get(&name).is_none_or(|own| offered > *own) {
                self.users.insert(name, offered);
            }
        }

        for (name, removed_ms) in other.removed_ms {
            let own = self.removed_ms.entry(name).or_default();
            *own = removed_ms.max(*own);
        }

        self.users.retain(|name, user| {
            self.removed_ms.get(name).is_none_or(|removed_ms| user.is_shared && user.changed_ms > *removed_ms)
        });
        self.removed_ms.retain(|name, _| !self.users.contains_key(name));

        for user in self.users.values_mut() {
            user.is_shared = true;
        }

        while self.removed_ms.len() > REMOVALS_MAX {
            let oldest_ms = self.removed_ms.values().min().copied();
            self.removed_ms.retain(|_, removed_ms| Some(*removed_ms) != oldest_ms);
        }
    }

    /// The users who can log in, given those in cluster.conf.
    fn effective(&self, configured: &BTreeMap<String, Option<User>>) -> BTreeMap<String, User> {
        let mut users = self.users.clone();
        users.retain(|name, _| !configured.contains_key(name));
        users.extend(configured.iter().filter_map(|(name, user)| Some((name.clone(), user.clone()?))));
        users
    }
}

/// The users who can log in on this host.
pub(crate) fn read(root: &Root) -> Result<BTreeMap<String, User>> {
    Ok(UserTable::read(root)?.effective(&cluster_wide::read(root)?))
}

fn edit_file<T>(root: &Root, edit: impl FnOnce(&mut UserTable) -> Result<T>) -> Result<T> {
    let started_at = Instant::now();
    let _lock = loop {
        match service::lock::acquire(&root.join(LOCK)) {
            Err(LockError::Busy { .. }) if started_at.elapsed() < LOCK_TIMEOUT => {
                std::thread::sleep(tool::POLL_INTERVAL);
            }
            taken => break taken.map_err(Error::msg)?,
        }
    };

    let old = UserTable::read(root)?;
    let mut table = old.clone();
    let result = edit(&mut table)?;

    if table != old {
        state::write(&root.join(FILE), &table, 0o600).map_err(Error::msg)?;
    }
    Ok(result)
}

/// Merges another node's users into the file.
pub(crate) fn merge(root: &Root, other: UserTable) -> Result<()> {
    edit_file(root, |table| {
        table.merge(other);
        Ok(())
    })
}

/// Where a user is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UserLocation {
    /// In cluster.conf if the name is listed there, and otherwise in the user file.
    Default,
    ClusterConf,
}

/// Replaces a user's record with the result of `edit`, which receives the present one. `None` means that the user does not exist.
fn change(
    root: &Root,
    name: &str,
    location: UserLocation,
    edit: impl FnOnce(Option<&User>) -> Result<Option<User>, UserError>,
) -> Result<()> {
    edit_file(root, |table| {
        let configured = cluster_wide::read(root)?;
        let users = table.effective(&configured);
        let new = edit(users.get(name))?;

        // No URL can name such a user. One from an earlier release remains valid.
        if !users.contains_key(name) && name.chars().all(|c| c == '.') {
            return Err(UserError::InvalidName.into());
        }
        if !users.contains_key(name) && users.len() >= USERS_MAX {
            return Err(UserError::Limit.into());
        }

        if location == UserLocation::ClusterConf || configured.contains_key(name) {
            return cluster_wide::write(root, name, new.as_ref());
        }

        table.put(name, new, ha_api::local::is_configured(root), now_ms());
        Ok(())
    })
}

pub(crate) fn check_name(name: &str) -> Result<()> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-@".contains(c);
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed);
    if is_valid { Ok(()) } else { Err(UserError::InvalidName.into()) }
}

/// Hashes a password for a new user, or for the user `old`.
fn new_hash(password: &str, old: Option<&User>) -> Result<String> {
    if password.chars().count() < PASSWORD_CHARS_MIN || password.len() > PASSWORD_BYTES_MAX {
        return Err(UserError::InvalidPassword.into());
    }

    let mut salt = [0; SALT_BYTES];
    getrandom::fill(&mut salt).map_err(|e| anyhow!("cannot get random bytes: {e}"))?;
    if let Some(account) = old.and_then(User::account_bytes) {
        salt[..ACCOUNT_BYTES].copy_from_slice(&account);
    }

    hash(password, &salt)
}

/// Creates a user, or changes a password. Without a `role`, an existing user's role is unchanged, and a new user is an admin. Returns
/// the role.
pub fn set(root: &Root, name: &str, password: &str, role: Option<Role>) -> Result<Role> {
    set_at(root, name, password, role, UserLocation::Default)
}

pub(crate) fn set_at(
    root: &Root,
    name: &str,
    password: &str,
    mut role: Option<Role>,
    location: UserLocation,
) -> Result<Role> {
    check_name(name)?;
    let hash = new_hash(password, read(root)?.get(name))?;

    change(root, name, location, |old| {
        role = role.or(old.map(User::role));
        Ok(Some(User::new(hash, role.unwrap_or(Role::Admin))))
    })?;
    Ok(role.unwrap_or(Role::Admin))
}

/// Creates a user whose name is not in use.
pub(crate) fn create(root: &Root, name: &str, password: &str, role: Role) -> Result<()> {
    check_name(name)?;
    let user = User::new(new_hash(password, None)?, role);

    change(root, name, UserLocation::Default, |old| match old {
        Some(_) => Err(UserError::Exists(name.to_owned())),
        None => Ok(Some(user)),
    })
}

/// Returns the user, who must exist, and have `version` if that is given.
fn expect_user<'u>(user: Option<&'u User>, name: &str, version: Option<&str>) -> Result<&'u User, UserError> {
    match user.ok_or_else(|| UserError::Unknown(name.to_owned()))? {
        user if version.is_none_or(|version| version == user.version()) => Ok(user),
        _ => Err(UserError::Changed(name.to_owned())),
    }
}

/// Changes an existing user.
pub(crate) fn update(
    root: &Root,
    name: &str,
    version: Option<&str>,
    password: Option<&str>,
    role: Option<Role>,
) -> Result<()> {
    let users = read(root)?;
    let hash = password.map(|password| new_hash(password, users.get(name))).transpose()?;

    change(root, name, UserLocation::Default, |old| {
        let old = expect_user(old, name, version)?;
        Ok(Some(User::new(hash.unwrap_or_else(|| old.hash.clone()), role.unwrap_or(old.role()))))
    })
}

/// Changes a user's password, unless the record is no longer the one against which the old password was `verified`.
pub(crate) fn change_own_password(root: &Root, name: &str, verified: &User, password: &str) -> Result<()> {
    let hash = new_hash(password, Some(verified))?;

    change(root, name, UserLocation::Default, |old| match old {
        Some(old) if old.hash == verified.hash => Ok(Some(User::new(hash, old.role()))),
        _ => Err(UserError::Changed(name.to_owned())),
    })
}

/// Removes a user.
pub fn remove(root: &Root, name: &str, version: Option<&str>) -> Result<()> {
    change(root, name, UserLocation::Default, |old| expect_user(old, name, version).map(|_| None))
}

fn hash(password: &str, salt: &[u8]) -> Result<String> {
    let salt = SaltString::encode_b64(salt).map_err(Error::msg)?;
    let hash = Argon2::default().hash_password(password.as_bytes(), &salt);
    hash.map(|hash| hash.to_string()).map_err(Error::msg)
}

/// Returns the user if the password is correct. The check takes the same time for an unknown name.
pub(crate) fn admit(root: &Root, name: &str, password: &str) -> Result<Option<User>> {
    let Some(user) = read(root)?.remove(name) else {
        return hash(password, &[0; SALT_BYTES]).map(|_| None);
    };

    let hash = PasswordHash::new(&user.hash)
        .map_err(|e| anyhow!("{FILE}: invalid password hash for {name}: {e}"))?;
    let is_correct = Argon2::default().verify_password(password.as_bytes(), &hash).is_ok();
    Ok(is_correct.then_some(user))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(hash: &str) -> Option<User> {
        Some(User::new(hash.into(), Role::Admin))
    }

    /// Merges in both directions, and returns each user's name and hash.
    fn exchange(one: &mut UserTable, other: &mut UserTable) -> Vec<String> {
        let before = one.clone();
        one.merge(other.clone());
        other.merge(before);

        assert_eq!(one, other);
        one.users.iter().map(|(name, user)| format!("{name} {}", user.hash)).collect()
    }

    #[test]
    fn own_password_change_does_not_overwrite_a_reset() {
        let directory = world::TestDir::new();
        let root = directory.root().clone();
        set(&root, "ann", "stolen password", None).unwrap();
        let verified = admit(&root, "ann", "stolen password").unwrap().unwrap();

        update(&root, "ann", None, Some("reset password"), None).unwrap();
        assert!(change_own_password(&root, "ann", &verified, "another password").is_err());
        assert!(admit(&root, "ann", "reset password").unwrap().is_some());
    }

    #[test]
    fn changes_win_against_a_stale_copy_even_if_the_clock_is_behind() {
        let mut active = UserTable::default();
        for name in ["ann", "bob", "eve"] {
            active.put(name, user("old"), true, 1000);
        }

        let mut stale = active.clone();
        active.put("ann", user("new"), true, 10);
        active.put("bob", None, true, 10);
        active.put("eve", None, true, 10);
        assert_eq!(exchange(&mut active, &mut stale), ["ann new"]);

        stale.put("bob", user("again"), true, 5);
        assert_eq!(exchange(&mut active, &mut stale), ["ann new", "bob again"]);
    }

    #[test]
    fn joining_host_adds_users_but_does_not_override_the_clusters() {
        let mut cluster = UserTable::default();
        for name in ["ann", "bob", "eve"] {
            cluster.put(name, user("cluster"), true, 10);
        }
        cluster.put("eve", None, true, 20);

        let mut host = UserTable::default();
        for name in ["ann", "bob", "dan", "eve"] {
            host.put(name, user("host"), false, 1000);
        }
        host.put("bob", None, false, 2000);

        assert_eq!(exchange(&mut cluster, &mut host), ["ann cluster", "bob cluster", "dan host"]);
    }
}
