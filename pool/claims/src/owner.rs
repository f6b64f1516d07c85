//! The record on a shared disk that names the cluster which serves its pool.
//!
//! It is the first block behind the part that the pool may use, so it needs no checksum and no change of the pool's format. A pool
//! has none until this release has served it.

use std::fmt;

use base::text::escape_unprintable;
use pool_catalog::{ErrorKind, PoolResult};
use pool_store::DiskIo;
use pool_store::layout::{self, DiskContents};
use serde::{Deserialize, Serialize};

use crate::disks::PoolDisk;
use crate::host::PoolHost;

const RECORD_BYTES: usize = 4096;
const SIGNATURE: &[u8] = b"PLINTH OWNER ";
const VERSION: &[u8] = b"1 ";
/// The number of node names that always fit.
const NODES_MAX: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    /// The pool. A record that an earlier pool has left means nothing.
    pub uuid: String,
    pub cluster: String,
    /// The node that wrote the record, and then other nodes of its cluster.
    pub nodes: Vec<String>,
    pub portals: Vec<String>,
    /// False once the pool has stopped in order.
    pub is_serving: bool,
}

/// The UUID of the pool on a disk, even if it is not formatted yet.
pub(crate) fn pool_uuid(disk: &PoolDisk) -> PoolResult<Option<String>> {
    Ok(match layout::probe(disk)? {
        DiskContents::Pool { uuid, .. } | DiskContents::Claimed(uuid) => Some(uuid),
        DiskContents::Empty | DiskContents::Other => None,
    })
}

impl Owner {
    /// This node's cluster, as an owner that is not serving the pool.
    pub fn local(host: &dyn PoolHost, uuid: &str) -> PoolResult<Owner> {
        let conf = host.cluster_conf().and_then(|text| ha_conf::parse(&text).ok());
        let (conf, incarnation) = conf.zip(host.cluster_incarnation()).ok_or_else(|| {
            ErrorKind::Unavailable.error("this node is not in a cluster with a valid cluster.conf")
        })?;

        let (own, others): (Vec<_>, Vec<_>) = conf.nodes.iter().partition(|node| node.id == incarnation.node);
        let nodes = own.into_iter().chain(others).take(NODES_MAX).map(|node| node.name.clone()).collect();

        Ok(Owner {
            uuid: uuid.to_owned(),
            cluster: conf.name.clone(),
            nodes,
            portals: Vec::new(),
            is_serving: false,
        })
    }

    /// Reads the owner of the pool with this UUID.
    pub fn read(disk: &PoolDisk, uuid: &str) -> PoolResult<Option<Owner>> {
        let block = disk.read(disk.usable_bytes(), RECORD_BYTES).map_err(|e| {
            ErrorKind::Unavailable.error(format!("this node cannot read the shared disk: {e}"))
        })?;

        let Some(record) = block.strip_prefix(SIGNATURE) else { return Ok(None) };
        let Some(json) = record.strip_prefix(VERSION) else {
            return Err(
                ErrorKind::Refused.error("a later release has recorded the disk's owner; upgrade Plinth")
            );
        };

        // A torn or corrupt record must not keep the pool offline.
        Ok(serde_json::from_slice(json).ok().filter(|owner: &Owner| owner.uuid == uuid))
    }

    pub fn write(&self, disk: &PoolDisk) -> PoolResult {
        let json = serde_json::to_vec(self).map_err(|e| ErrorKind::Storage.error(e))?;
        let mut block = [SIGNATURE, VERSION, &json].concat();
        if block.len() > RECORD_BYTES {
            return Err(ErrorKind::Limit.error("the names of the cluster and its nodes are too long"));
        }
        block.resize(RECORD_BYTES, b' ');

        disk.write(disk.usable_bytes(), &block).and_then(|()| disk.flush()).map_err(|e| {
            ErrorKind::Unavailable.error(format!("this node cannot write to the shared disk: {e}"))
        })
    }

    /// Fails if the disk names another cluster than this owner's.
    ///
    /// A cluster has no unique ID, and guides suggest the same names to everyone. It must therefore also have a node in common with
    /// the record, and an address if the pool has not stopped.
    pub fn check_not_replaced(&self, disk: &PoolDisk) -> PoolResult {
        let Some(found) = Owner::read(disk, &self.uuid)? else { return Ok(()) };
        let overlap = |a: &[String], b: &[String]| a.iter().any(|item| b.contains(item));
        let compares_portals = found.is_serving && self.is_serving;

        if found.cluster == self.cluster
            && overlap(&found.nodes, &self.nodes)
            && (!compares_portals || overlap(&found.portals, &self.portals))
        {
            return Ok(());
        }

        Err(ErrorKind::Refused.error(format!(
            "its disk now belongs to {found}; to take it back, delete the pool's resource, and adopt the pool again"
        )))
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.nodes.first().map_or("?", String::as_str);

        write!(f, "cluster {} (node {})", escape_unprintable(&self.cluster), escape_unprintable(node))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use block::MemoryDevice;
    use pool_client::operations::PoolKind;

    use super::*;

    fn serving(cluster: &str, nodes: &[&str], portal: &str) -> Owner {
        Owner {
            uuid: "pool".into(),
            cluster: cluster.into(),
            nodes: nodes.iter().map(|node| (*node).to_owned()).collect(),
            portals: vec![portal.into()],
            is_serving: true,
        }
    }

    #[test]
    fn only_the_recorded_cluster_may_open_the_pool() {
        let disk =
            PoolDisk::new("lun", Arc::new(MemoryDevice::new(64 << 20, 512)), PoolKind::Shared).unwrap();
        let may_open = |owner: &Owner| owner.check_not_replaced(&disk).is_ok();
        let first = serving("san", &["a", "b"], "10.0.0.5:3260");
        let other_address = serving("san", &["a", "b"], "10.0.0.6:3260");
        let other_name = serving("second", &["a", "b"], "10.0.0.5:3260");
        assert!(may_open(&other_name), "a pool from an earlier release has no record");

        first.write(&disk).unwrap();
        assert!(may_open(&serving("san", &["c", "b"], "10.0.0.5:3260")));
        assert!(!may_open(&serving("san", &["c", "d"], "10.0.0.5:3260")));
        assert!(!may_open(&other_name));
        assert!(!may_open(&other_address));

        Owner { is_serving: false, ..first }.write(&disk).unwrap();
        assert!(may_open(&other_address));
        assert!(!may_open(&other_name));
        assert!(may_open(&Owner { uuid: "new pool".into(), ..other_name }));
    }
}
