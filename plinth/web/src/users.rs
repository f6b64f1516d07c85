//! The web UI's users. `plinth web` writes their file, and the server reads it for each request.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Error, Result, anyhow, bail};
use argon2::Argon2;
use argon2::password_hash::{PasswordHash, PasswordHasher, PasswordVerifier, SaltString};
use base::Root;
use serde::{Deserialize, Serialize};
use service::lock::LockError;

/// The path of the user file, relative to the root.
pub const FILE: &str = "/etc/plinth/web-users";
const LOCK: &str = "/run/plinth/web-users.lock";
/// How long to wait for another command's lock on the file.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const USERS_MAX: usize = 1000;
const NAME_BYTES_MAX: usize = 64;
const PASSWORD_CHARS_MIN: usize = 8;
pub(crate) const PASSWORD_BYTES_MAX: usize = 1024;

/// A user's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct User {
    /// The Argon2id password hash, as a PHC string.
    hash: String,
    pub view_only: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct Users {
    users: BTreeMap<String, User>,
}

impl state::Stored for Users {
    const VERSION: u32 = 1;
}

pub(crate) fn read(root: &Root) -> Result<BTreeMap<String, User>> {
    let users = state::read::<Users>(&root.join(FILE)).map_err(Error::msg)?;
    Ok(users.unwrap_or_default().users)
}

fn change(root: &Root, edit: impl FnOnce(&mut BTreeMap<String, User>) -> Result<()>) -> Result<()> {
    let started_at = Instant::now();
    let _lock = loop {
        match service::lock::acquire(&root.join(LOCK)) {
            Err(LockError::Busy { .. }) if started_at.elapsed() < LOCK_TIMEOUT => {
                std::thread::sleep(tool::POLL_INTERVAL);
            }
            taken => break taken.map_err(Error::msg)?,
        }
    };
    let mut users = read(root)?;
    edit(&mut users)?;
    state::write(&root.join(FILE), &Users { users }, 0o600).map_err(Error::msg)
}

pub(crate) fn check_name(name: &str) -> Result<()> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-@".contains(c);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(anyhow!(
        "invalid user name: expected 1 to {NAME_BYTES_MAX} characters, using only letters, digits and ._-@"
    ))
}

/// Creates a user or changes a password. If `view_only` is `None`, an existing user's rights are unchanged, and a new user gets
/// full rights. Returns whether the user is view-only.
pub fn set(root: &Root, name: &str, password: &str, view_only: Option<bool>) -> Result<bool> {
    check_name(name)?;
    if password.chars().count() < PASSWORD_CHARS_MIN || password.len() > PASSWORD_BYTES_MAX {
        bail!(
            "the password must have at least {PASSWORD_CHARS_MIN} characters and at most {PASSWORD_BYTES_MAX} bytes"
        );
    }
    let mut salt = [0; 16];
    getrandom::fill(&mut salt).map_err(|e| anyhow!("cannot get random bytes: {e}"))?;
    let mut user = User { hash: hash(password, &salt)?, view_only: false };
    change(root, |users| {
        let old = users.get(name).map(|old| old.view_only);
        if old.is_none() && users.len() >= USERS_MAX {
            bail!("cannot add a user: the limit of {USERS_MAX} users has been reached");
        }
        user.view_only = view_only.or(old).unwrap_or(false);
        users.insert(name.to_owned(), user.clone());
        Ok(())
    })?;
    Ok(user.view_only)
}

/// Removes a user.
pub fn remove(root: &Root, name: &str) -> Result<()> {
    change(root, |users| {
        let removed = users.remove(name).map(drop);
        removed.with_context(|| format!("unknown user {name:?}; list the users with `plinth web users`"))
    })
}

fn hash(password: &str, salt: &[u8]) -> Result<String> {
    let salt = SaltString::encode_b64(salt).map_err(Error::msg)?;
    let hash = Argon2::default().hash_password(password.as_bytes(), &salt);
    hash.map(|hash| hash.to_string()).map_err(Error::msg)
}

/// Returns the user if the password is correct. The check takes the same time for an unknown name.
pub(crate) fn admit(root: &Root, name: &str, password: &str) -> Result<Option<User>> {
    let Some(user) = read(root)?.remove(name) else {
        return hash(password, &[0; 16]).map(|_| None);
    };
    let hash = PasswordHash::new(&user.hash)
        .map_err(|e| anyhow!("{FILE}: invalid password hash for {name}: {e}"))?;
    let is_correct = Argon2::default().verify_password(password.as_bytes(), &hash).is_ok();
    Ok(is_correct.then_some(user))
}
