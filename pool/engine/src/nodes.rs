//! The names of the cluster's nodes, and the addresses of their pools.

use pool_api::operations::PoolDefinition;
use pool_catalog::{ErrorKind, PoolResult};

use crate::host::PoolHost;

/// The nodes in cluster.conf.
pub(crate) struct Nodes {
    /// `None` while this node is not a member.
    pub own: Option<String>,
    pub others: Vec<String>,
}

impl Nodes {
    pub fn of(host: &dyn PoolHost) -> PoolResult<Nodes> {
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

    /// The name under which all nodes know one of this node's pools.
    pub fn address(&self, pool: &PoolDefinition) -> String {
        match self.own.as_ref().filter(|_| !pool.kind.is_clustered()) {
            Some(node) => format!("{}@{node}", pool.name),
            None => pool.name.clone(),
        }
    }
}

pub(crate) fn cluster_nodes(host: &dyn PoolHost) -> Vec<base::NodeId> {
    let conf = host.cluster_conf().and_then(|text| ha_conf::parse(&text).ok());
    Vec::from_iter(conf.iter().flat_map(|conf| &conf.nodes).map(|node| node.id))
}
