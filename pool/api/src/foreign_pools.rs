//! The unreplicated pools of the cluster's other nodes.
//!
//! Such a pool goes by its name on every node, unless another pool has that name too. It is then `POOL@NODE`, and only its own node
//! lists its volumes, because they would look like the other pool's.

use pool_catalog::api::PoolView;
use pool_catalog::{ErrorKind, PoolResult};

use crate::directory::if_supported;
use crate::operations::{
    ForeignPool, ListForeignPools, ListRemotePools, PoolDefinition, PoolKind, RemotePools,
};
use crate::{PoolClient, unknown_pool};

impl PoolClient {
    /// The other nodes' pools that go by their name. This checks no credentials.
    pub(crate) fn foreign_pools(&self) -> PoolResult<Vec<ForeignPool>> {
        Ok(if_supported(self.call::<ListForeignPools>(&()))?.unwrap_or_default())
    }

    /// The pools that go by their name on this node.
    pub(crate) fn named_pools(&self) -> PoolResult<Vec<PoolDefinition>> {
        let mut pools = self.definitions()?;
        pools.extend(self.foreign_pools()?.into_iter().map(|pool| pool.definition));

        Ok(pools)
    }

    /// The pools that can vouch for a token. Another node's pool can only once all nodes share their revocations.
    pub(crate) fn token_scope(&self) -> PoolResult<Vec<String>> {
        let foreign = self.foreign_pools()?;
        let is_trusted = !foreign.is_empty() && self.has_directory()?;
        let foreign = foreign.into_iter().filter(|_| is_trusted).map(|pool| pool.definition);

        Ok(self.definitions()?.into_iter().chain(foreign).map(|pool| pool.name).collect())
    }

    /// Fails if `name` is another node's pool, for a request that needs the pool's disks or files.
    pub fn refuse_foreign(&self, name: &str) -> PoolResult {
        match self.foreign_pools()?.iter().find(|pool| pool.definition.name == name) {
            Some(ForeignPool { node, .. }) => {
                Err(ErrorKind::Refused
                    .error(format!("pool {name} is only on {node}; use that node for this")))
            }
            None => Ok(()),
        }
    }

    /// Looks up a pool that must exist, and must not be another node's. This checks no credentials.
    pub fn own_definition(&self, name: &str) -> PoolResult<PoolDefinition> {
        match self.definition(name)? {
            Some(pool) => Ok(pool),
            None => self.refuse_foreign(name).and(Err(unknown_pool(name))),
        }
    }

    /// The pools of all nodes, each under a name that a request can use.
    pub fn all_pools(&self) -> PoolResult<RemotePools> {
        let mut all = self.call::<ListRemotePools>(&())??;
        for foreign in self.foreign_pools()? {
            let address = foreign.address();
            all.pools
                .iter_mut()
                .filter(|pool| **pool == address)
                .for_each(|pool| pool.clone_from(&foreign.definition.name));
        }

        all.pools.splice(..0, self.definitions()?.into_iter().map(|pool| pool.name));
        Ok(all)
    }

    /// The current state of the pools that [`PoolClient::pools`] omits, as `POOL@NODE`. They lack their device and target.
    pub fn ambiguous_pools(&self) -> PoolResult<Vec<PoolView>> {
        let definition = |name| PoolDefinition {
            name,
            device: String::new(),
            more_devices: Vec::new(),
            target: String::new(),
            kind: PoolKind::Local,
        };

        let names = self
            .all_pools()?
            .pools
            .into_iter()
            .filter(|name| crate::operations::split_remote(name).is_some());
        self.views(names.map(definition).collect())
    }
}
