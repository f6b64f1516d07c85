//! Ties API tokens to the user who has created them.

use anyhow::Result;
use pool_api::PoolClient;
use pool_catalog::api::{Caller, Credential};

use crate::shared_state::Standing;
use crate::users::{Applied, UserEdit};

/// Removes a user, which invalidates the user's tokens, and then deletes them. Also returns a warning if a pool may
/// still list some.
pub fn remove_user(edit: &UserEdit<'_>) -> Result<(Applied, Option<String>)> {
    let UserEdit { root, name, .. } = *edit;
    let applied = edit.remove()?;

    let can_delete = matches!(applied.standing, Standing::Current | Standing::Inactive);
    let Some(user) = applied.old.as_ref().filter(|_| can_delete) else { return Ok((applied, None)) };
    let caller = Caller {
        name: format!("the removal of user {name}"),
        credential: Credential::Role(pool_catalog::Role::Admin),
    };

    let problem =
        match PoolClient::new(root, caller).without_retries().delete_tokens_of(&user.account_id(name)) {
            Ok(unreached) if unreached.is_empty() => return Ok((applied, None)),
            Ok(unreached) => unreached.join("; "),
            Err(error) => error.to_string(),
        };

    let warning = format!("the tokens of {name} are refused from now on, but may still be listed: {problem}");
    Ok((applied, Some(warning)))
}
