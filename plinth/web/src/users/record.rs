//! What is stored about a user, and how passwords are hashed.

use anyhow::{Error, Result, anyhow};
use argon2::Argon2;
use argon2::password_hash::{PasswordHash, PasswordHasher, PasswordVerifier, SaltString};
use runtime::state;
use serde::{Deserialize, Serialize};

use crate::api::Role;

const SALT_BYTES: usize = 16;
/// This much of the salt stays the same for as long as a user exists. See [`User::account_id`].
const ACCOUNT_BYTES: usize = 8;

/// A user's password and role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct User {
    /// When the user was last changed, or 0 for a user from cluster.conf.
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
        User { changed_ms: 0, hash, view_only: role == Role::ViewOnly, superuser: role == Role::Superuser }
    }

    pub(super) fn parsed_hash(&self) -> Result<PasswordHash<'_>> {
        PasswordHash::new(&self.hash).map_err(|e| anyhow!("invalid password hash: {e}"))
    }

    fn account_bytes(&self) -> Option<[u8; ACCOUNT_BYTES]> {
        let mut buffer = [0; 64];
        let salt = self.parsed_hash().ok()?.salt?.decode_b64(&mut buffer).ok()?;

        salt.first_chunk().copied()
    }

    /// Distinguishes the user from an earlier or later one of the same name. It comes from the salt, because that
    /// is the only part of the record that cluster.conf and earlier releases retain.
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

/// The latest change to a name. It outlives the user, so that an old user file cannot bring the user back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UserRecord {
    pub changed_ms: u64,
    /// Whether the name was set with `--cluster`. The record then supersedes the name's entry in cluster.conf.
    pub cluster: bool,
    pub user: Option<User>,
}

impl state::Stored for UserRecord {
    const VERSION: u32 = 1;
}

fn short_digest(text: &str) -> String {
    base::hex::encode(&pool_api::token_digest(text)[..ACCOUNT_BYTES])
}

fn hash(password: &str, salt: &[u8]) -> Result<String> {
    let salt = SaltString::encode_b64(salt).map_err(Error::msg)?;
    let hash = Argon2::default().hash_password(password.as_bytes(), &salt);
    hash.map(|hash| hash.to_string()).map_err(Error::msg)
}

/// Hashes a password for a new user, or for the user `old`.
pub(super) fn new_hash(password: &str, old: Option<&User>) -> Result<String> {
    let mut salt = [0; SALT_BYTES];
    getrandom::fill(&mut salt).map_err(|e| anyhow!("cannot get random bytes: {e}"))?;
    if let Some(account) = old.and_then(User::account_bytes) {
        salt[..ACCOUNT_BYTES].copy_from_slice(&account);
    }

    hash(password, &salt)
}

/// Returns the user if the password is correct. The check takes the same time for an unknown user.
pub(crate) fn verify(user: Option<User>, password: &str) -> Result<Option<User>> {
    let Some(user) = user else {
        return hash(password, &[0; SALT_BYTES]).map(|_| None);
    };

    let hash = user.parsed_hash()?;
    let is_correct = Argon2::default().verify_password(password.as_bytes(), &hash).is_ok();
    Ok(is_correct.then_some(user))
}
