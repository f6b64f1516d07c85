//! The web UI's users, and the changes to them.
//!
//! Users are in the replicated state. Where a change goes depends on the node's [`Standing`]:
//!
//! | standing | a change goes to |
//! |---|---|
//! | current | the replicated state, with its audit record |
//! | inactive | cluster.conf, which the nodes of release 0.4 obey too |
//! | stale | the user file, and only for a new name, so that root can look at the node |
//! | stopped | the user file, unless it removes a user of a cluster |

mod cluster_wide;
mod directory;
mod file;
mod record;

use anyhow::{Result, anyhow};
use base::Root;
use base::text::escape_unprintable;
pub use directory::SECTION;
pub(crate) use directory::{Directory, migrate_users};
pub use file::FILE;
pub(crate) use file::{UserFile, merge};
use record::UserRecord;
pub(crate) use record::{User, verify};

pub use crate::api::Role;
use crate::now_ms;
use crate::shared_state::{self, Standing};

const USERS_MAX: usize = 1000;
const NAME_BYTES_MAX: usize = 64;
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
    #[error(
        "cannot change user {name:?} on this node: {reason}; use a node that has quorum, or, to look at this one, \
         create a user with a new name"
    )]
    Stale { name: String, reason: String },
    #[error(
        "cannot change user {0:?} on all nodes, because plinthd is not running; start it, or use another node"
    )]
    Stopped(String),
}

pub(crate) fn check_name(name: &str) -> Result<()> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-@".contains(c);
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed);
    if is_valid { Ok(()) } else { Err(UserError::InvalidName.into()) }
}

/// The result of an edit that sets a password.
fn with_password(password: &str, role: Role, old: Option<&User>) -> Result<Option<User>> {
    if password.chars().count() < PASSWORD_CHARS_MIN || password.len() > PASSWORD_BYTES_MAX {
        return Err(UserError::InvalidPassword.into());
    }

    Ok(Some(User::new(record::new_hash(password, old)?, role)))
}

fn describe(name: &str, old: Option<&User>, new: Option<&User>) -> String {
    match (old, new) {
        (_, None) => format!("delete user {name}"),
        (None, Some(new)) => format!("create user {name} with the role {}", new.role().name()),
        (Some(old), Some(new)) if old.hash == new.hash => {
            format!("give {name} the role {}", new.role().name())
        }
        (Some(old), Some(new)) if old.role() == new.role() => format!("change the password of {name}"),
        (Some(_), Some(new)) => format!("give {name} a new password and the role {}", new.role().name()),
    }
}

/// A change that was made.
pub(crate) struct Applied {
    pub old: Option<User>,
    pub new: Option<User>,
    pub description: String,
    /// The standing of the node at that time, which says where the change was stored.
    pub standing: Standing,
}

/// A change to one user.
pub(crate) struct UserEdit<'a> {
    pub root: &'a Root,
    /// Who makes the change, for the audit log.
    pub caller: &'a str,
    pub name: &'a str,
    /// The [`User::version`] that the user must have.
    pub version: Option<&'a str>,
    /// Whether the change must reach the whole cluster now, or else fail.
    pub cluster: bool,
}

impl<'a> UserEdit<'a> {
    pub fn new(root: &'a Root, caller: &'a str, name: &'a str) -> UserEdit<'a> {
        UserEdit { root, caller, name, version: None, cluster: false }
    }

    /// Creates the user, or changes the password. Without a `role`, an existing user's role is unchanged, and a new
    /// user is an admin.
    pub fn set(&self, password: &str, role: Option<Role>) -> Result<Applied> {
        self.apply(|old| with_password(password, role.or(old.map(User::role)).unwrap_or(Role::Admin), old))
    }

    /// Creates a user whose name is not in use.
    pub fn create(&self, password: &str, role: Role) -> Result<Applied> {
        self.apply(|old| match old {
            Some(_) => Err(UserError::Exists(self.name.to_owned()).into()),
            None => with_password(password, role, None),
        })
    }

    /// Changes an existing user.
    pub fn update(&self, password: Option<&str>, role: Option<Role>) -> Result<Applied> {
        self.apply(|old| {
            let old = self.expect(old)?;
            let role = role.unwrap_or(old.role());

            match password {
                Some(password) => with_password(password, role, Some(old)),
                None => Ok(Some(User::new(old.hash.clone(), role))),
            }
        })
    }

    pub fn remove(&self) -> Result<Applied> {
        self.apply(|old| self.expect(old).map(|_| None))
    }

    fn expect<'u>(&self, user: Option<&'u User>) -> Result<&'u User> {
        match user.ok_or_else(|| UserError::Unknown(self.name.to_owned()))? {
            user if self.version.is_none_or(|version| version == user.version()) => Ok(user),
            _ => Err(UserError::Changed(self.name.to_owned()).into()),
        }
    }

    /// Replaces the user with the result of `edit`. `None` means that the user does not exist.
    fn apply(&self, edit: impl Fn(Option<&User>) -> Result<Option<User>>) -> Result<Applied> {
        let attempt = || {
            let directory = Directory::read_migrated(self.root)?;
            let old = directory.get(self.name);
            let new = edit(old)?;

            if old.is_none() {
                self.check_addition(&directory)?;
            }

            let description = describe(self.name, old, new.as_ref());
            let new = self.store(&directory, new, &description)?;
            Ok(Applied { old: old.cloned(), new, description, standing: directory.standing().clone() })
        };

        shared_state::wait_until_settled(self.root)?;
        file::with_lock(self.root, || shared_state::retry_conflicts(attempt))
    }

    fn check_addition(&self, directory: &Directory) -> Result<()> {
        check_name(self.name)?;

        // No URL can name such a user. One from an earlier release remains valid.
        if self.name.chars().all(|c| c == '.') {
            return Err(UserError::InvalidName.into());
        }
        if directory.users().len() >= USERS_MAX {
            return Err(UserError::Limit.into());
        }
        Ok(())
    }

    /// Returns the user as it was stored.
    fn store(&self, directory: &Directory, user: Option<User>, description: &str) -> Result<Option<User>> {
        let UserEdit { root, name, .. } = *self;
        let previous = directory.record(name);

        // The change is newer than the previous one, even if the clock is behind.
        let changed_ms = now_ms().max(previous.map_or(0, |previous| previous.changed_ms + 1));
        let record = UserRecord {
            changed_ms,
            cluster: self.cluster || directory.is_cluster_user(name),
            user: user.clone().map(|user| User { changed_ms, ..user }),
        };

        match directory.standing() {
            Standing::Current => {
                let mut update = directory.update(name, &record)?;
                update.audit(self.caller, description.to_owned());
                update.commit(root)?;
            }
            Standing::Inactive => return cluster_wide::write(root, name, user.as_ref()).map(|()| user),
            Standing::Stale(reason)
                if self.cluster || previous.is_some() && !directory.is_provisional(name) =>
            {
                return Err(UserError::Stale { name: name.to_owned(), reason: reason.to_string() }.into());
            }
            Standing::Stopped
                if self.cluster
                    || directory.is_in_cluster_conf(name)
                    || directory.is_in_cluster() && user.is_none() =>
            {
                return Err(UserError::Stopped(name.to_owned()).into());
            }
            Standing::Stale(_) | Standing::Stopped => directory.write_file(root, name, record.clone())?,
        }

        Ok(record.user)
    }
}

/// Checks an entry of [`SECTION`] that comes from a file.
pub fn check_entry(name: &str, value: &serde_json::Value) -> Result<()> {
    check_name(name)?;

    // The decoder's message could quote a hash.
    let record: UserRecord = shared_state::decode(value).map_err(|_| anyhow!("not the record of a user"))?;
    record.user.as_ref().map_or(Ok(()), |user| user.parsed_hash().map(drop))
}

/// The administrator who runs this command, for the audit log.
pub(crate) fn shell_caller() -> String {
    let user = std::env::var("SUDO_USER").or_else(|_| std::env::var("USER"));
    format!("{} in a shell", escape_unprintable(user.as_deref().unwrap_or("root")))
}

/// Creates a user, or changes a password, as `plinth web passwd` does.
pub fn set(root: &Root, name: &str, password: &str, role: Option<Role>) -> Result<()> {
    UserEdit::new(root, &shell_caller(), name).set(password, role).map(drop)
}

/// Removes a user. The pools still list the user's tokens, which are refused.
pub fn remove(root: &Root, name: &str) -> Result<()> {
    UserEdit::new(root, &shell_caller(), name).remove().map(drop)
}
