//! Reaches the unreplicated pools of other nodes. The router addresses such a pool as `POOL@NODE`, and the list of a node's pools as
//! `@NODE`.
//!
//! Each node also announces its list, and the others store it. While the node is down, they can thus name its pools.

use std::collections::BTreeMap;

use base::SharedSort;
use pool_api::operations::{ForeignPool, PoolDefinition, RemotePools, split_remote};
use pool_catalog::{ErrorKind, PoolResult};
use runtime::state;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::credentials::CREDENTIAL_PREFIX;
use crate::keys::read_credential;
use crate::manager::PoolManager;
use crate::nodes::Nodes;
use crate::router::Destination;
use crate::watch::standby::FENCE_SERVICE_PREFIX;

const ANNOUNCED_FILE: &str = "/var/lib/plinth/remote-pools";
const NOT_A_MEMBER: &str = "this node is not a cluster member";

#[derive(Serialize, Deserialize)]
struct Announcement {
    node: String,
    pools: Vec<String>,
    /// Release 0.4 sends none.
    #[serde(default)]
    definitions: Vec<PoolDefinition>,
}

/// The unreplicated pools that the other nodes last announced. Nodes without any are omitted.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct AnnouncedPools {
    nodes: BTreeMap<String, Vec<String>>,
    #[serde(default)]
    described: Vec<ForeignPool>,
}

impl state::Stored for AnnouncedPools {
    const VERSION: u32 = 1;
}

fn names(pools: &[PoolDefinition]) -> Vec<String> {
    pools.iter().map(|pool| pool.name.clone()).collect()
}

impl PoolManager {
    /// Joins the other nodes if there is a cluster. Even a node without pools does, so that they can find out that it has none.
    pub fn join_cluster(&self) -> PoolResult {
        if self.host()?.cluster_conf().is_some() { self.router.start(&self.this) } else { Ok(()) }
    }

    fn nodes(&self) -> PoolResult<Nodes> {
        Nodes::of(&*self.host()?)
    }

    fn own_pools(&self) -> PoolResult<Vec<PoolDefinition>> {
        Ok(self.definitions()?.into_iter().filter(|pool| !pool.kind.is_clustered()).collect())
    }

    pub(crate) fn describe_own_pools(&self) -> PoolResult<Value> {
        let node = self.nodes()?.own.ok_or_else(|| ErrorKind::Unavailable.error(NOT_A_MEMBER))?;
        let definitions = self.own_pools()?;
        let announcement = Announcement { node, pools: names(&definitions), definitions };

        serde_json::to_value(announcement).map_err(|e| ErrorKind::Storage.error(e))
    }

    fn announced_pools(&self) -> PoolResult<AnnouncedPools> {
        let stored = state::read(&self.host()?.root().join(ANNOUNCED_FILE));
        Ok(stored.map_err(|e| ErrorKind::Storage.error(e))?.unwrap_or_default())
    }

    /// Stores an announcement. Only the router's thread calls this.
    pub(crate) fn record_pools(&self, announcement: Value) -> PoolResult {
        let Announcement { node, pools, definitions } =
            serde_json::from_value(announcement).map_err(|e| ErrorKind::Invalid.error(e))?;
        let others = self.nodes()?.others;
        let old = self.announced_pools()?;

        let mut new = old.clone();
        new.described.retain(|pool| pool.node != node);
        new.described
            .extend(definitions.into_iter().map(|definition| ForeignPool { node: node.clone(), definition }));
        new.described.retain(|pool| others.contains(&pool.node));
        new.described.shared_sort_by_key(ForeignPool::address);

        new.nodes.insert(node, pools);
        new.nodes.retain(|node, pools| others.contains(node) && !pools.is_empty());
        if new == old {
            return Ok(());
        }

        state::write(&self.host()?.root().join(ANNOUNCED_FILE), &new, 0o644)
            .map_err(|e| ErrorKind::Storage.error(e))
    }

    /// See [`pool_api::operations::ListForeignPools`].
    pub(crate) fn foreign_pools(&self) -> PoolResult<Vec<ForeignPool>> {
        let AnnouncedPools { mut nodes, mut described } = self.announced_pools()?;
        if described.is_empty() {
            return Ok(described);
        }

        let others = self.nodes()?.others;
        nodes.retain(|node, _| others.contains(node));
        let own = names(&self.definitions()?);
        let is_unique =
            |name| nodes.values().flatten().chain(&own).filter(|other| **other == name).count() == 1;

        described.retain(|pool| nodes.contains_key(&pool.node) && is_unique(pool.definition.name.clone()));
        Ok(described)
    }

    /// The address of the other node's pool that is called `name`.
    pub(crate) fn foreign_address(&self, name: &str) -> PoolResult<String> {
        let pool = self.foreign_pools()?.into_iter().find(|pool| pool.definition.name == name);
        Ok(pool.ok_or_else(|| pool_api::unknown_pool(name))?.address())
    }

    /// The other nodes' unreplicated pools. For a node that does not reply, these are the ones that it last announced.
    pub(crate) fn remote_pools(&self) -> PoolResult<RemotePools> {
        self.join_cluster()?;
        let mut announced = self.announced_pools()?.nodes;
        let mut found = RemotePools::default();

        let others = match self.nodes() {
            Ok(Nodes { own, others }) if own.is_some() || others.is_empty() => others,
            unknown => {
                let reason = unknown.map_or_else(|error| error.message, |_| NOT_A_MEMBER.to_owned());
                found.unreached.push(format!("the other nodes ({reason})"));
                announced.keys().cloned().collect()
            }
        };

        for node in others {
            let reply = self.router.forward(&format!("@{node}"), Value::Null);
            let listed = reply.ok().and_then(|names| serde_json::from_value::<Vec<String>>(names).ok());

            match listed.or_else(|| announced.remove(&node)) {
                Some(names) => found.pools.extend(names.iter().map(|pool| format!("{pool}@{node}"))),
                None => {
                    found.unreached.push(format!("node {node} (it is down or cut off)"));
                }
            }
        }

        Ok(found)
    }

    /// What this node does with a request from the router, or `None` if it is for another node.
    pub(crate) fn resolve(&self, address: &str) -> Option<Destination> {
        if let Some(node) = address.strip_prefix(FENCE_SERVICE_PREFIX) {
            let host = self.host().ok()?;
            let describe = move || serde_json::to_value(host.fence_service()).ok();
            return (self.nodes().ok()?.own? == node).then(|| Destination::Task(Box::new(describe)));
        }

        if let Some((node, name)) =
            address.strip_prefix(CREDENTIAL_PREFIX).and_then(|rest| rest.split_once('/'))
        {
            let key_id = || Value::from(read_credential(name).ok().map(|key| key.id()));
            return (self.nodes().ok()?.own? == node).then(|| Destination::Reply(Ok(key_id())));
        }

        let Some((pool, node)) = split_remote(address) else {
            let worker = self.worker(address).filter(|worker| worker.config().definition.kind.is_clustered());
            return worker.map(Destination::Worker);
        };

        if self.nodes().ok()?.own? != node {
            return None;
        }

        if pool.is_empty() {
            return Some(Destination::Reply(self.own_pools().map(|pools| Value::from(names(&pools)))));
        }

        let stopped = || Destination::Reply(Err(ErrorKind::Unavailable.error("it is not running")));
        Some(self.worker(pool).map_or_else(stopped, Destination::Worker))
    }
}
