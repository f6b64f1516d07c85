//! Sends requests about hosts and tokens to every pool of the cluster, including the unreplicated pools of other nodes.
//!
//! This node's own pools, and the clustered ones, must all reply. Other nodes may be down, so the caller gets a list of what was not
//! reached, and must report it.

use base::SharedSort;
use pool_catalog::api::{AccessEdit, AccessRecords, Edit, Outcome, typed};
use pool_catalog::{ErrorKind, PoolError, PoolResult};

use crate::PoolClient;
use crate::operations::{ListRemotePools, RemotePools, split_remote};

/// The pools' replies to one request.
pub(crate) struct Replies<T> {
    /// Each pool's name and reply. All nodes use the same order.
    pub pools: Vec<(String, T)>,
    /// Describes each node or pool that has not replied.
    pub unreached: Vec<String>,
}

/// The result of a request that is sent to as many pools as possible.
pub(crate) struct Revocation {
    pub changed: bool,
    /// What failed in the pools that must reply.
    pub failures: Vec<PoolError>,
    /// Describes each unreplicated pool of another node in which it is not in effect.
    pub missed_pools: Vec<String>,
    /// Describes each node that has not replied, and is not known to have such a pool.
    pub unreached_nodes: Vec<String>,
}

impl Revocation {
    pub fn unreached(&self) -> Vec<String> {
        [&self.missed_pools[..], &self.unreached_nodes].concat()
    }

    /// Fails if a pool that must reply has not.
    pub fn check(&self) -> PoolResult {
        let Some(last) = self.failures.last() else { return Ok(()) };
        let messages = self.failures.iter().map(|error| error.message.clone());
        let others = self.unreached().into_iter().map(|what| format!("also not reached: {what}"));

        Err(last.kind.error(Vec::from_iter(messages.chain(others)).join("; ")))
    }
}

impl PoolClient {
    /// The unreplicated pools of the other nodes, unless the request is restricted to `pool`.
    pub(crate) fn remote_pools(&self, pool: Option<&str>) -> PoolResult<RemotePools> {
        if pool.is_some() {
            return Ok(RemotePools::default());
        }

        match self.call::<ListRemotePools>(&()) {
            // The running daemon does not have the operation.
            Err(error) if error.kind == ErrorKind::Refused => {
                let has_peers = self.definitions()?.iter().any(|pool| pool.kind.is_clustered());
                let unreached =
                    has_peers.then(|| "the other nodes, because this node's daemon is too old".to_owned());

                Ok(RemotePools { pools: Vec::new(), unreached: unreached.into_iter().collect() })
            }
            reply => reply?,
        }
    }

    /// Sends a query to one pool, or to all.
    pub(crate) fn query_everywhere<Q: typed::Request + Clone>(
        &self,
        pool: Option<&str>,
        query: &Q,
    ) -> PoolResult<Replies<Q::Reply>> {
        let mut pools =
            self.read_each(pool, |pool| Ok((pool.to_owned(), self.send(pool, query.clone())?)))?;
        let RemotePools { pools: remote, mut unreached } = self.remote_pools(pool)?;

        for pool in remote {
            match self.without_retries().send(&pool, query.clone()) {
                Ok(reply) => pools.push((pool, reply)),
                Err(error) => unreached.push(format!("pool {pool} ({error})")),
            }
        }

        pools.shared_sort_by_key(|(pool, _)| {
            split_remote(pool).map_or(pool.as_str(), |(name, _)| name).to_owned()
        });
        Ok(Replies { pools, unreached })
    }

    pub(crate) fn access_records(&self, pool: Option<&str>) -> PoolResult<Replies<AccessRecords>> {
        self.query_everywhere(pool, &typed::Access)
    }

    /// Performs an edit in each of some pools.
    pub(crate) fn edit_each(&self, edits: &[(String, AccessEdit)]) -> PoolResult<Outcome> {
        if edits.is_empty() {
            return Err(ErrorKind::Refused
                .error("hosts and tokens are stored in pools; run `plinth pool create` first"));
        }

        let in_pool = |pool: &str, error: PoolError, advice: &str| match edits {
            [_] => error,
            _ => error.kind.error(format!("pool {pool}: {error}{advice}")),
        };

        // All pools check their edit before any performs it, because it is atomic only within each pool.
        if edits.len() > 1 {
            for (pool, edit) in edits {
                self.send(pool, typed::Check(Edit::Access(edit.clone())))
                    .map_err(|error| in_pool(pool, error, ""))?;
            }
        }

        let mut changed = false;
        for (pool, edit) in edits {
            let outcome = self.edit(pool, Edit::Access(edit.clone()));
            changed |= outcome
                .map_err(|error| in_pool(pool, error, "; repeat the request, so that all pools agree"))?
                .changed;
        }

        Ok(Outcome { changed })
    }

    /// Sends a revocation to all pools, so that one offline pool does not leave the others open.
    pub(crate) fn revoke(
        &self,
        pool: Option<&str>,
        command: &(impl typed::Request<Reply = Outcome> + Clone),
    ) -> PoolResult<Revocation> {
        let impatient = self.without_retries();
        let mut changed = false;
        let mut delayed = Vec::new();
        for pool in self.scope(pool)? {
            match impatient.send(&pool, command.clone()) {
                Ok(outcome) => changed |= outcome.changed,
                Err(_) => delayed.push(pool),
            }
        }

        let RemotePools { pools: remote, unreached: unreached_nodes } = self.remote_pools(pool)?;
        let mut missed_pools = Vec::new();
        for pool in remote {
            match impatient.send(&pool, command.clone()) {
                Ok(outcome) => changed |= outcome.changed,
                Err(error) if error.kind == ErrorKind::Login => {
                    missed_pools.push(format!(
                        "pool {pool} (it does not accept your token; use another one, or name a pool)"
                    ));
                }
                Err(error) => missed_pools.push(format!("pool {pool} ({error})")),
            }
        }

        let mut failures = Vec::new();
        for pool in delayed {
            match self.send(&pool, command.clone()) {
                Ok(outcome) => changed |= outcome.changed,
                Err(error) => {
                    let is_rejected = matches!(error.kind, ErrorKind::Login | ErrorKind::Forbidden);
                    let how = if is_rejected { " with another token" } else { "" };
                    failures.push(error.kind.error(format!(
                        "{error}; repeat the request{how}, because it is not in effect in pool {pool}"
                    )));
                }
            }
        }

        Ok(Revocation { changed, failures, missed_pools, unreached_nodes })
    }
}
