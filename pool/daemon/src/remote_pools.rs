//! Reaches the unreplicated pools of other nodes. The router addresses such a pool as `POOL@NODE`, and the list of a node's pools as
//! `@NODE`. A node of release 0.3 declines both, because it has no pool of such a name.

use pool_catalog::{ErrorKind, PoolResult};
use pool_client::operations::{RemotePools, split_remote};
use serde_json::Value;

use crate::manager::PoolManager;
use crate::router::Destination;

/// The nodes in cluster.conf.
struct Nodes {
    /// `None` while this node is not a member.
    own: Option<String>,
    others: Vec<String>,
}

impl PoolManager {
    /// Joins the other nodes if there is a cluster. Even a node without pools does, so that they can find out that it has none.
    pub fn join_cluster(&self) -> PoolResult {
        if self.host()?.cluster_conf().is_some() { self.router.start(&self.this) } else { Ok(()) }
    }

    fn nodes(&self) -> PoolResult<Nodes> {
        let host = self.host()?;
        let mut nodes = Nodes { own: None, others: Vec::new() };
        let Some(text) = host.cluster_conf() else { return Ok(nodes) };
        let conf = ha_conf::parse(&text).map_err(|_| ErrorKind::Refused.error("cluster.conf is invalid"))?;

        let own_id = host.cluster_incarnation().map(|incarnation| incarnation.node);
        let is_alone = conf.nodes.len() == 1;
        for node in conf.nodes {
            if is_alone || Some(node.id) == own_id {
                nodes.own = Some(node.name);
            } else {
                nodes.others.push(node.name);
            }
        }

        Ok(nodes)
    }

    pub(crate) fn remote_pools(&self) -> RemotePools {
        let none = |reason| RemotePools {
            pools: Vec::new(),
            unreached: vec![format!("the other nodes ({reason})")],
        };
        let others = match self.join_cluster().and_then(|()| self.nodes()) {
            Ok(Nodes { own: None, others }) if !others.is_empty() => {
                return none("this node is not a cluster member".to_owned());
            }
            Ok(Nodes { others, .. }) => others,
            Err(error) => return none(error.message),
        };

        let mut found = RemotePools::default();
        for node in others {
            let reply = self.router.forward(&format!("@{node}"), Value::Null);
            match reply.ok().and_then(|names| serde_json::from_value::<Vec<String>>(names).ok()) {
                Some(names) => found.pools.extend(names.iter().map(|pool| format!("{pool}@{node}"))),
                None => {
                    found.unreached.push(format!("node {node} (it is down, cut off, or runs release 0.3)"));
                }
            }
        }

        found
    }

    /// What this node does with a request from the router, or `None` if it is for another node.
    pub(crate) fn resolve(&self, address: &str) -> Option<Destination> {
        let Some((pool, node)) = split_remote(address) else {
            let worker = self.worker(address).filter(|worker| worker.config().definition.kind.is_clustered());
            return worker.map(Destination::Worker);
        };

        if self.nodes().ok()?.own? != node {
            return None;
        }

        if pool.is_empty() {
            let local =
                self.definitions().map(|pools| pools.into_iter().filter(|pool| !pool.kind.is_clustered()));
            return Some(Destination::Reply(local.map(|pools| pools.map(|pool| pool.name).collect())));
        }

        let stopped = || Destination::Reply(Err(ErrorKind::Unavailable.error("it is not running")));
        Some(self.worker(pool).map_or_else(stopped, Destination::Worker))
    }
}
