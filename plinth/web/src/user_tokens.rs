//! Ties API tokens to the user who has created them.

use anyhow::Result;
use base::Root;
use pool_api::PoolClient;
use pool_catalog::api::{Caller, Credential};
use runtime::control;

use crate::users::{self, Role};

/// The role of the user with this account ID, if that user still exists.
pub fn owner_role(root: &Root, account: &str) -> Result<Option<Role>> {
    let users = users::read(root)?;
    let owner = users.iter().find(|(name, user)| user.account_id(name) == account);

    Ok(owner.map(|(_, user)| user.role()))
}

/// Removes a user, which invalidates the user's tokens, and then deletes them. Returns a warning if a pool may still list some.
pub fn remove_user(root: &Root, name: &str, version: Option<&str>) -> Result<Option<String>> {
    let account = users::read(root)?.get(name).map(|user| user.account_id(name));
    users::remove(root, name, version)?;

    let has_daemon = control::ControlClient::connect(root).is_ok();
    let Some(account) = account.filter(|_| has_daemon) else { return Ok(None) };
    let caller = Caller {
        name: format!("the removal of user {name}"),
        credential: Credential::Role(pool_catalog::Role::Admin),
    };

    let problem = match PoolClient::new(root, caller).without_retries().delete_tokens_of(&account) {
        Ok(unreached) if unreached.is_empty() => return Ok(None),
        Ok(unreached) => unreached.join("; "),
        Err(error) => error.to_string(),
    };
    Ok(Some(format!("the tokens of {name} are refused from now on, but may still be listed: {problem}")))
}
