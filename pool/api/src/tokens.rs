//! API tokens.
//!
//! A token that a user of the web UI has created, directly or through other tokens, ends in that user's account ID. The digest covers
//! the ID, so the holder cannot change it, and the web server can refuse a removed user's token even if a pool has missed its deletion.

use std::collections::BTreeMap;

use pool_catalog::api::{
    AccessEdit, AccessOutcome, AccessRecords, Credential, Edit, Identity, NewToken, ObjectName, Precondition,
    TokenView, typed,
};
use pool_catalog::{Creator, ErrorKind, PoolResult, Secret, Token, TokenScope, TokenTerms};

use crate::access::{random_text, token_digest};
use crate::directory::Replies;
use crate::rest::Method;
use crate::routes::{object_path, scoped};
use crate::{PoolClient, Transport, requires_storage_node};

const TOKEN_CHARS: usize = 43;

/// The account ID of the user to whom a bearer token belongs.
pub fn token_owner(token: &str) -> Option<&str> {
    token.splitn(3, '_').nth(2)
}

/// The terms of an existing token. A pool that release 0.4 serves does not report them.
fn stored_terms<'a>(pools: impl IntoIterator<Item = &'a AccessRecords>, name: &str) -> TokenTerms {
    pools.into_iter().find_map(|records| records.token_terms.get(name)).cloned().unwrap_or_default()
}

impl PoolClient {
    /// Finds out who the caller is. A token is unrestricted if any pool knows it as such.
    pub fn identify(&self) -> PoolResult<Identity> {
        let Transport::Daemon(_, caller) = &self.transport else { return Err(requires_storage_node()) };
        if let Credential::Role(role) = caller.credential {
            return Ok(Identity {
                name: caller.name.clone(),
                role,
                is_unrestricted: true,
                is_superuser: false,
            });
        }

        let mut restricted = None;
        let mut unavailable = None;
        for pool in self.token_scope()? {
            match self.without_retries().send(&pool, typed::Identity) {
                Ok(identity) if identity.is_unrestricted => return Ok(identity),
                Ok(identity) => restricted = Some(identity),
                Err(error) if error.kind == ErrorKind::Login => {}
                Err(error) => {
                    unavailable =
                        Some(ErrorKind::Unavailable.error(format!("cannot check the token: {error}")));
                }
            }
        }

        let unknown = || ErrorKind::Login.error("the token is invalid, has expired, or was revoked");
        restricted.ok_or_else(|| unavailable.unwrap_or_else(unknown))
    }

    /// Checks that a clustered pool accepts the caller, if there is such a pool and a node may still run release 0.4. An
    /// unreplicated pool can miss a revocation then.
    pub fn confirm_token(&self) -> PoolResult {
        if self.has_directory()? {
            return Ok(());
        }

        let mut failures = Vec::new();
        for pool in self.definitions()?.iter().filter(|pool| pool.kind.is_clustered()) {
            match self.without_retries().send(&pool.name, typed::Identity) {
                Ok(_) => return Ok(()),
                Err(error) => failures.push(error),
            }
        }

        // A pool that is offline might accept it.
        failures.into_iter().min_by_key(|error| error.kind == ErrorKind::Login).map_or(Ok(()), Err)
    }

    /// Lists the tokens.
    pub fn tokens(&self, pool: Option<&str>) -> PoolResult<Vec<TokenView>> {
        if let Transport::Rest(api) = &self.transport {
            return api.list(&scoped("tokens", pool), "");
        }

        let Replies { pools, .. } = self.query_access(pool, &typed::Access)?;
        let mut all = BTreeMap::new();
        for (pool, mut records) in pools {
            for (name, token) in records.tokens {
                let TokenScope { is_cluster_wide, is_superuser, prefix, expires } =
                    records.token_scopes.remove(&name).unwrap_or_default();
                let view = all.entry((name.clone(), token.digest)).or_insert(TokenView {
                    name,
                    revision: token.revision(),
                    role: token.role,
                    pools: Vec::new(),
                    cluster_wide: false,
                    superuser: false,
                    prefix,
                    expires,
                    unreached: Vec::new(),
                    secret: None,
                });

                view.pools.extend((!pool.is_empty()).then(|| pool.clone()));
                view.cluster_wide |= is_cluster_wide;
                view.superuser |= is_superuser;
            }
        }

        Ok(all.into_values().collect())
    }

    /// Creates a token, for the user with the account ID `owner` if there is one. If it exists, it keeps its secret, which is not
    /// returned again.
    pub fn create_token(
        &self,
        pool: Option<&str>,
        new: NewToken,
        owner: Option<&str>,
    ) -> PoolResult<TokenView> {
        let creator = match &self.transport {
            Transport::Rest(api) => return api.send(&Method::POST, &scoped("tokens", pool), &new),
            Transport::Daemon(_, caller) => match caller.credential {
                Credential::Token(digest) => Some(Creator::Token(digest)),
                Credential::Role(_) => owner.map(|account| Creator::User(account.to_owned())),
            },
        };

        let NewToken { name, role, prefix, expires, superuser, fail_if_exists } = new;
        let Replies { pools: all, .. } = self.query_access(pool, &typed::Access)?;
        let (digest, secret, terms) = match all.iter().find_map(|(_, records)| records.tokens.get(&name)) {
            Some(_) if fail_if_exists => {
                return Err(
                    ErrorKind::Exists.error(format!("token {name} already exists; choose another name"))
                );
            }
            Some(token) => (token.digest, None, stored_terms(all.iter().map(|(_, records)| records), &name)),
            None => {
                let suffix = owner.map(|account| format!("_{account}")).unwrap_or_default();
                let secret = format!("plinth_{}{suffix}", random_text(TOKEN_CHARS)?);
                (
                    token_digest(&secret),
                    Some(Secret(secret)),
                    TokenTerms::new(creator, role, prefix.as_deref()),
                )
            }
        };

        // The admin of a single pool may have created an existing token, so repeating the request never makes one cluster-wide.
        let was_cluster_wide = |records: &AccessRecords| {
            records.token_scopes.get(&name).is_some_and(|scope| scope.is_cluster_wide)
        };
        let may_be_cluster_wide =
            pool.is_none() && (secret.is_some() || all.iter().any(|(_, records)| was_cluster_wide(records)));

        if secret.is_none()
            && !may_be_cluster_wide
            && all.iter().any(|(_, records)| !records.tokens.contains_key(&name))
        {
            return Err(ErrorKind::Exists.error(format!(
                "token {name} already exists for fewer pools; delete it first, or choose another name"
            )));
        }

        let cluster_wide = may_be_cluster_wide
            && (superuser || all.iter().any(|(_, records)| records.accepts_cluster_tokens));

        let scope = TokenScope {
            is_cluster_wide: cluster_wide,
            is_superuser: superuser,
            prefix: prefix.clone(),
            expires,
        };
        let edit = AccessEdit::create_token(&name, Token { digest, role }, scope, terms);
        let AccessOutcome { unreached, .. } = self.change_access(pool, edit)?;

        let pools = all.into_iter().map(|(pool, _)| pool).filter(|pool| !pool.is_empty()).collect();
        let revision = Token { digest, role }.revision();
        Ok(TokenView {
            name,
            revision,
            role,
            pools,
            cluster_wide,
            superuser,
            prefix,
            expires,
            unreached,
            secret,
        })
    }

    /// Deletes the tokens that a user has created. Returns the pools that may still have some.
    pub fn delete_tokens_of(&self, account: &str) -> PoolResult<Vec<String>> {
        let creator = Some(Creator::User(account.to_owned()));
        let has_directory = self.has_directory()?;
        let Replies { pools, unreached } = self.query_access(None, &typed::Access)?;

        for (pool, records) in pools {
            let is_owned =
                |name: &String| records.token_terms.get(name).is_some_and(|terms| terms.creator == creator);

            for (name, token) in records.tokens.iter().filter(|(name, _)| is_owned(name)) {
                let edit = AccessEdit::DeleteToken(name.clone());
                if !has_directory {
                    self.edit(&pool, Edit::Access(edit))?;
                    continue;
                }

                // Another user's token can have the same name. It is a reason to refuse only once this one is gone.
                let expected =
                    Precondition { object: ObjectName::Token(name.clone()), expected: token.revision() };
                match self.expecting(vec![expected]).change_access(None, edit) {
                    Err(error) if error.kind != ErrorKind::Refused => return Err(error),
                    _ => {}
                }
            }
        }

        Ok(if has_directory { Vec::new() } else { unreached })
    }

    /// Revokes a token, and those that it has created.
    pub fn delete_token(&self, pool: Option<&str>, name: &str) -> PoolResult<AccessOutcome> {
        if let Transport::Rest(api) = &self.transport {
            return api.delete(&scoped(&object_path("token", name)?, pool));
        }

        self.change_access(pool, AccessEdit::DeleteToken(name.to_owned()))
    }
}
