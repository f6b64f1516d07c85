//! Reads and changes the hosts and tokens of all pools, including the unreplicated pools of other nodes.
//!
//! A change is one commit to the cluster's directory ([`pool_catalog::directory`]). The pools only check it against their volumes
//! beforehand. There is no directory while a node runs release 0.4, so each pool then gets the edit itself.

use pool_catalog::api::{AccessEdit, AccessOutcome, Edit, ObjectName, Outcome, typed};
use pool_catalog::directory::AccessChange;
use pool_catalog::{ErrorKind, PoolError, PoolResult};

use crate::operations::{ChangeAccess, HasDirectory, PoolRequest, QueryDirectory, RemotePools, split_remote};
use crate::{PoolClient, Transport, decode, requires_storage_node};

/// The replies to one request.
pub(crate) struct Replies<T> {
    /// Each pool's name and reply. Without any pool, the empty name has what the first one will get.
    pub pools: Vec<(String, T)>,
    /// Describes each node or pool that has not replied.
    pub unreached: Vec<String>,
}

fn is_offline(error: &PoolError) -> bool {
    matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Storage)
}

fn describe(pool: &str, error: &PoolError) -> String {
    format!("pool {pool} ({error})")
}

/// Turns the error of a daemon that does not have an operation into `None`.
pub(crate) fn if_supported<T>(reply: PoolResult<PoolResult<T>>) -> PoolResult<Option<T>> {
    match reply {
        Err(error) if error.kind == ErrorKind::Refused => Ok(None),
        reply => reply?.map(Some),
    }
}

impl PoolClient {
    /// Whether the cluster's replicated state is the authority for hosts and tokens.
    pub fn has_directory(&self) -> PoolResult<bool> {
        Ok(if_supported(self.call::<HasDirectory>(&()))? == Some(true))
    }

    /// The name `pool`, or else the pools of all nodes.
    fn selected_pools(&self, pool: Option<&str>) -> PoolResult<RemotePools> {
        match pool {
            Some(pool) => Ok(RemotePools { pools: vec![pool.to_owned()], unreached: Vec::new() }),
            None => self.all_pools(),
        }
    }

    /// Whether a pool is another node's, and so has no failover to wait for.
    fn is_on_other_node(&self, pool: &str) -> bool {
        split_remote(pool).is_some()
            || self.refuse_foreign(pool).is_err_and(|error| error.kind == ErrorKind::Refused)
    }

    /// Sends a request, and waits for a failover unless the pool cannot have one.
    fn send_patiently<Q: typed::Request>(&self, pool: &str, request: Q) -> PoolResult<Q::Reply> {
        if self.is_on_other_node(pool) {
            self.without_retries().send(pool, request)
        } else {
            self.send(pool, request)
        }
    }

    fn query_directory<Q: typed::Request>(&self, pool: &str, query: Q) -> PoolResult<Option<Q::Reply>> {
        let Transport::Daemon(_, caller) = &self.transport else { return Err(requires_storage_node()) };
        let request = PoolRequest { pool: pool.to_owned(), caller: caller.clone(), command: query.into() };

        if_supported(self.call::<QueryDirectory>(&request))?.flatten().map(decode).transpose()
    }

    /// Reads the hosts or tokens of one pool, or of all. In the latter case, the directory answers for those that are offline.
    pub(crate) fn query_access<Q: typed::Request + Clone>(
        &self,
        only: Option<&str>,
        query: &Q,
    ) -> PoolResult<Replies<Q::Reply>> {
        let RemotePools { pools: names, mut unreached } = self.selected_pools(only)?;
        let mut pools = Vec::new();
        if names.is_empty() {
            pools.extend(self.query_directory("", query.clone())?.map(|reply| (String::new(), reply)));
        }

        for pool in names {
            let reply = match self.without_retries().send(&pool, query.clone()) {
                Err(error) if is_offline(&error) => {
                    match only.is_none().then(|| self.query_directory(&pool, query.clone())) {
                        Some(Ok(Some(stored))) => {
                            unreached.push(describe(&pool, &error));
                            Ok(stored)
                        }
                        _ => self.send_patiently(&pool, query.clone()),
                    }
                }
                reply => reply,
            };

            match reply {
                Ok(reply) => pools.push((pool, reply)),
                Err(error) if only.is_none() && self.is_on_other_node(&pool) => {
                    unreached.push(describe(&pool, &error));
                }
                Err(error) if only.is_some() || error.kind == ErrorKind::Forbidden => return Err(error),
                Err(error) => {
                    return Err(error
                        .kind
                        .error(format!("{error}; use --pool to restrict the request to another pool")));
                }
            }
        }

        Ok(Replies { pools, unreached })
    }

    /// Sends a revocation to all pools, so that one offline pool does not leave the others open. Fails if it misses a known one.
    pub(crate) fn revoke(
        &self,
        only: Option<&str>,
        request: &(impl typed::Request<Reply = Outcome> + Clone),
    ) -> PoolResult<AccessOutcome> {
        let RemotePools { pools, unreached } = self.selected_pools(only)?;
        let attempts =
            Vec::from_iter(pools.iter().map(|pool| self.without_retries().send(pool, request.clone())));
        let mut changed = false;
        let mut failure: Option<PoolError> = None;

        for (pool, attempt) in pools.iter().zip(attempts) {
            match attempt.or_else(|_| self.send_patiently(pool, request.clone())) {
                Ok(outcome) => changed |= outcome.changed,
                Err(error) => {
                    let earlier = failure.map(|earlier| format!("{earlier}; ")).unwrap_or_default();
                    failure = Some(error.kind.error(format!(
                        "{earlier}{error}; repeat the request, because it is not in effect in pool {pool}"
                    )));
                }
            }
        }

        failure.map_or(Ok(AccessOutcome { changed, unreached }), Err)
    }

    /// Changes a host or token in one pool, or in all. A pool that is not reached applies the change before it admits anyone.
    pub(crate) fn change_access(&self, only: Option<&str>, edit: AccessEdit) -> PoolResult<AccessOutcome> {
        let Transport::Daemon(_, caller) = &self.transport else { return Err(requires_storage_node()) };
        if !self.has_directory()? {
            return self.change_catalogs(only, &edit);
        }

        let RemotePools { pools, mut unreached } = self.selected_pools(only)?;
        let is_checked = self.check_in_pools(&pools, &edit, only.is_some())? && unreached.is_empty();

        let request = AccessChange {
            caller: caller.clone(),
            pool: only.map(str::to_owned),
            edit,
            preconditions: self.preconditions.clone(),
            is_checked,
        };
        let Outcome { changed } = self.call::<ChangeAccess>(&request)??;

        // A pool applies the change before it replies, and thereby ends the revoked sessions. The caller's token may have ended too.
        for pool in &pools {
            let error = self.without_retries().send(pool, typed::UpdateAccess).err();
            unreached.extend(error.filter(is_offline).map(|error| describe(pool, &error)));
        }

        Ok(AccessOutcome { changed, unreached })
    }

    /// Fails if a pool refuses an edit. Returns whether all of them have replied.
    fn check_in_pools(&self, pools: &[String], edit: &AccessEdit, must_reply: bool) -> PoolResult<bool> {
        let mut have_replied = true;

        for pool in pools {
            // A pool that misses the check loses the mappings that would have made it refuse.
            let check = typed::Check(Edit::Access(edit.for_format(false)));
            let reply = match must_reply || edit.may_orphan_mappings() {
                true => self.send_patiently(pool, check),
                false => self.without_retries().send(pool, check),
            };

            match reply {
                Err(error) if is_offline(&error) && !must_reply => have_replied = false,
                Err(error)
                    if is_offline(&error) || edit.is_about_host() && error.kind != ErrorKind::NotFound =>
                {
                    return Err(if pools.len() > 1 {
                        error.kind.error(format!("pool {pool}: {error}"))
                    } else {
                        error
                    });
                }
                _ => {}
            }
        }

        Ok(have_replied)
    }

    /// Performs an edit in each pool's catalog, as release 0.4 does. It is atomic only within each pool.
    fn change_catalogs(&self, only: Option<&str>, edit: &AccessEdit) -> PoolResult<AccessOutcome> {
        let has_nqn = match edit {
            AccessEdit::CreateHost(_, host) => host.initiators.iter().any(|name| nvme::is_nqn(name)),
            AccessEdit::UpdateHost(_, update) => update.add_initiators.iter().any(|name| nvme::is_nqn(name)),
            _ => false,
        };
        if has_nqn {
            return Err(ErrorKind::Refused.error("hosts cannot use NVMe/TCP until all nodes are upgraded"));
        }

        for expected in &self.preconditions {
            let ObjectName::Token(name) = &expected.object else {
                return Err(
                    ErrorKind::Refused.error("hosts have no id or version until all nodes are upgraded")
                );
            };
            let pools = self.query_access(only, &typed::Access)?.pools;

            pools
                .iter()
                .filter_map(|(_, records)| records.tokens.get(name))
                .try_for_each(|token| expected.check(token.revision()))?;
        }
        if matches!(edit, AccessEdit::DeleteToken(_)) {
            return self.revoke(only, &typed::Edit(Edit::Access(edit.clone())));
        }

        let Replies { pools, unreached } = self.query_access(only, &typed::Access)?;
        if pools.len() < self.selected_pools(only)?.pools.len() {
            return Err(ErrorKind::Unavailable.error(format!(
                "cannot reach {}; until all nodes are upgraded, a change needs every pool, or --pool",
                unreached.join(", ")
            )));
        }
        if pools.is_empty() {
            return Err(ErrorKind::Refused.error("there is no pool yet; run `plinth pool create` first"));
        }

        let affected = pools.iter().filter(|(_, records)| edit.applies_to(&records.hosts));
        let edits =
            Vec::from_iter(affected.map(|(pool, records)| {
                (pool, Edit::Access(edit.for_format(records.accepts_cluster_tokens)))
            }));
        for (pool, edit) in &edits {
            self.send(pool, typed::Check(edit.clone()))?;
        }

        let mut changed = false;
        for (pool, edit) in edits {
            let advise = |error: PoolError| {
                error.kind.error(format!("pool {pool}: {error}; repeat the request, so that all pools agree"))
            };
            changed |= self.edit(pool, edit).map_err(advise)?.changed;
        }

        Ok(AccessOutcome { changed, unreached })
    }
}
