//! Gives a new pool the cluster's hosts and tokens.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use pool_catalog::api::{AccessEdit, AccessRecords, Edit, typed};
use pool_catalog::{PoolResult, Token, TokenScope};

use crate::PoolClient;
use crate::operations::split_remote;

/// The valid cluster-wide tokens that all of these pools have. One that a pool lacks may have been revoked while another was offline.
fn shared_tokens(sources: &[AccessRecords]) -> BTreeMap<String, (Token, TokenScope)> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let mut shared = BTreeMap::new();

    for records in sources {
        for (name, token) in &records.tokens {
            let Some(scope) = records.token_scopes.get(name).filter(|scope| scope.is_cluster_wide) else {
                continue;
            };
            let is_valid = scope.expires.is_none_or(|expires| expires > now);

            if is_valid && sources.iter().all(|other| other.tokens.get(name) == Some(token)) {
                shared.insert(name.clone(), (token.clone(), scope.clone()));
            }
        }
    }

    shared
}

impl PoolClient {
    /// The records of this node's other pools or, if it has none, those of the other nodes' unreplicated pools.
    fn inheritance_sources(&self, pool: &str) -> PoolResult<Vec<AccessRecords>> {
        let others = self.access_records(None)?.pools.into_iter().filter(|(name, _)| name != pool);
        let (remote, own): (Vec<_>, Vec<_>) = others.partition(|(name, _)| split_remote(name).is_some());
        let sources = if own.is_empty() { remote } else { own };

        Ok(sources.into_iter().map(|(_, records)| records).collect())
    }

    /// Copies to `pool` the hosts and cluster-wide tokens that it lacks and on which the other pools agree. That gives the hosts no
    /// volume. Returns the hosts that were left out.
    pub fn inherit_hosts(&self, pool: &str) -> PoolResult<Vec<String>> {
        let own = self.send(pool, typed::Access)?;
        let sources = self.inheritance_sources(pool)?;
        let mut missing: BTreeMap<_, _> = sources.iter().flat_map(|records| &records.hosts).collect();
        missing.retain(|name, _| !own.hosts.contains_key(*name));

        let mut omitted = Vec::new();
        for (name, host) in missing {
            if sources.iter().all(|records| records.hosts.get(name) == Some(host)) {
                self.edit(pool, Edit::Access(AccessEdit::CreateHost(name.clone(), host.clone())))?;
            } else {
                omitted.push(name.clone());
            }
        }

        self.inherit_tokens(pool, &own, &sources)?;
        Ok(omitted)
    }

    fn inherit_tokens(&self, pool: &str, own: &AccessRecords, sources: &[AccessRecords]) -> PoolResult {
        let mut copied = Vec::new();
        for (name, (token, mut scope)) in shared_tokens(sources) {
            // A pool of format 1 can store only tokens without limits.
            scope.is_cluster_wide = own.accepts_cluster_tokens;
            scope.is_superuser &= own.accepts_cluster_tokens;
            let can_store = own.accepts_cluster_tokens || scope == TokenScope::default();

            if can_store && !own.tokens.contains_key(&name) {
                let terms = crate::tokens::stored_terms(sources, &name);
                self.edit(pool, Edit::Access(AccessEdit::create_token(&name, token.clone(), scope, terms)))?;
                copied.push((name, token));
            }
        }

        if copied.is_empty() {
            return Ok(());
        }

        // A revocation may have passed this pool before the copy was made. If that cannot be checked, no copy remains.
        let sources = self.inheritance_sources(pool);
        let current = sources.as_deref().map(shared_tokens).unwrap_or_default();
        for (name, token) in copied {
            if current.get(&name).is_none_or(|(valid, _)| *valid != token) {
                self.edit(pool, Edit::Access(AccessEdit::DeleteToken(name)))?;
            }
        }

        sources.map(drop)
    }
}
