//! API tokens.

use std::collections::BTreeMap;

use pool_catalog::api::{
    AccessEdit, AccessOutcome, AccessRecords, Credential, Edit, Identity, NewToken, TokenView, typed,
};
use pool_catalog::{ErrorKind, PoolResult, Secret, Token, TokenScope};

use crate::access::{random_text, token_digest};
use crate::everywhere::Replies;
use crate::rest::Method;
use crate::routes::{object_path, scoped};
use crate::{PoolClient, Transport, requires_storage_node};

const TOKEN_CHARS: usize = 43;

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
        for pool in self.scope(None)? {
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

    /// Checks that a clustered pool accepts the caller, if there is such a pool. An unreplicated one may have missed a revocation.
    pub fn confirm_token(&self) -> PoolResult {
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

        let mut all = BTreeMap::new();
        for (pool, mut records) in self.access_records(pool)?.pools {
            for (name, Token { role, .. }) in records.tokens {
                let TokenScope { is_cluster_wide, is_superuser, prefix, expires } =
                    records.token_scopes.remove(&name).unwrap_or_default();
                let view = all.entry((name.clone(), role, prefix.clone(), expires)).or_insert(TokenView {
                    name,
                    role,
                    pools: Vec::new(),
                    cluster_wide: false,
                    superuser: false,
                    prefix,
                    expires,
                    unreached: Vec::new(),
                    secret: None,
                });

                view.pools.push(pool.clone());
                view.cluster_wide |= is_cluster_wide;
                view.superuser |= is_superuser;
            }
        }

        Ok(all.into_values().collect())
    }

    /// Creates a token. If it exists, it keeps its secret, which is not returned again.
    pub fn create_token(&self, pool: Option<&str>, new: NewToken) -> PoolResult<TokenView> {
        if let Transport::Rest(api) = &self.transport {
            return api.send(&Method::POST, &scoped("tokens", pool), &new);
        }

        let NewToken { name, role, prefix, expires, superuser } = new;
        let Replies { pools: all, unreached } = self.access_records(pool)?;
        let (digest, secret) = match all.iter().find_map(|(_, records)| records.tokens.get(&name)) {
            Some(token) => (token.digest, None),
            None => {
                let secret = format!("plinth_{}", random_text(TOKEN_CHARS)?);
                (token_digest(&secret), Some(Secret(secret)))
            }
        };

        // The admin of a single pool may have created an existing token, so repeating the request never makes one cluster-wide.
        let was_cluster_wide = |records: &AccessRecords| {
            records.token_scopes.get(&name).is_some_and(|scope| scope.is_cluster_wide)
        };
        let may_be_cluster_wide =
            pool.is_none() && (secret.is_some() || all.iter().any(|(_, records)| was_cluster_wide(records)));

        // A pool of format 1 takes a token without limits, but cannot record that it is cluster-wide.
        let mut cluster_wide = false;
        let mut edits = Vec::new();
        for (target, records) in &all {
            let is_cluster_wide = may_be_cluster_wide && (records.accepts_cluster_tokens || superuser);
            let scope =
                TokenScope { is_cluster_wide, is_superuser: superuser, prefix: prefix.clone(), expires };

            cluster_wide |= is_cluster_wide;
            edits.push((target.clone(), AccessEdit::create_token(&name, Token { digest, role }, scope)));
        }
        self.edit_each(&edits)?;

        let pools = all.into_iter().map(|(pool, _)| pool).collect();
        Ok(TokenView { name, role, pools, cluster_wide, superuser, prefix, expires, unreached, secret })
    }

    /// Revokes a token in every pool that can be reached, and fails if it knows of another one.
    pub fn delete_token(&self, pool: Option<&str>, name: &str) -> PoolResult<AccessOutcome> {
        if let Transport::Rest(api) = &self.transport {
            return api.delete(&scoped(&object_path("token", name)?, pool));
        }

        let deletion = typed::Edit(Edit::Access(AccessEdit::DeleteToken(name.to_owned())));
        let revocation = self.revoke(pool, &deletion)?;

        // A new pool may have copied the token meanwhile. The failures of this round say nothing new: a pool that has just revoked the
        // caller's own token refuses it.
        if revocation.changed && pool.is_none() {
            self.without_retries().revoke(None, &deletion)?;
        }

        revocation.check()?;
        if !revocation.missed_pools.is_empty() {
            return Err(ErrorKind::Unavailable.error(format!(
                "token {name} is revoked in the pools that replied, but not in {}; repeat the request later, or on that node",
                revocation.missed_pools.join(", ")
            )));
        }

        Ok(AccessOutcome { changed: revocation.changed, unreached: revocation.unreached_nodes })
    }
}
