//! The record on a shared disk that names the cluster which serves its pool.
//!
//! It is the first block behind the part that the pool may use, so it needs no checksum and no change of the pool's format. A pool
//! has none until this release has served it. On a LUN, the next block is the owner's heartbeat.

use std::fmt;
use std::time::SystemTime;

use base::text::escape_unprintable;
use pool_catalog::{ErrorKind, PoolResult};
use serde::{Deserialize, Serialize};

use crate::claims::disk::OwnedDisk;

const RECORD_BYTES: usize = 4096;
const SIGNATURE: &[u8] = b"PLINTH OWNER ";
const VERSION: &[u8] = b"1 ";
const HEARTBEAT_SIGNATURE: &str = "PLINTH HEARTBEAT 1";

/// The cluster that may open a shared pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The pool. A record that an earlier pool has left means nothing.
    pub uuid: String,
    /// The cluster's name.
    pub cluster: String,
    /// The node that wrote the record, and then other nodes of its cluster.
    pub nodes: Vec<String>,
    /// The pool's addresses.
    pub portals: Vec<String>,
    /// False once the pool has stopped in order.
    pub is_serving: bool,
    /// Whether the cluster has adopted the pool, and has not opened it yet.
    #[serde(default)]
    pub is_adopted: bool,
}

fn read_block(disk: &dyn OwnedDisk, offset: u64) -> PoolResult<Vec<u8>> {
    disk.read(offset, RECORD_BYTES)
        .map(|block| block.to_vec())
        .map_err(|e| ErrorKind::Unavailable.error(format!("this node cannot read the shared disk: {e}")))
}

fn write_block(disk: &dyn OwnedDisk, offset: u64, mut block: Vec<u8>) -> PoolResult {
    block.resize(RECORD_BYTES, b' ');

    disk.write(offset, &block)
        .and_then(|()| disk.flush())
        .map_err(|e| ErrorKind::Unavailable.error(format!("this node cannot write to the shared disk: {e}")))
}

/// A block that changes while a node serves the pool. It is apart from the record, so that a beat never undoes a takeover.
#[derive(Debug, PartialEq, Eq)]
pub struct Heartbeat(Vec<u8>);

impl Heartbeat {
    fn offset(disk: &dyn OwnedDisk) -> u64 {
        disk.pool_end() + RECORD_BYTES as u64
    }

    /// Reads the block.
    pub fn read(disk: &dyn OwnedDisk) -> PoolResult<Heartbeat> {
        read_block(disk, Heartbeat::offset(disk)).map(Heartbeat)
    }

    /// Writes a new heartbeat. Readers only compare its bytes, so the nodes' clocks may differ.
    pub fn beat(disk: &dyn OwnedDisk) -> PoolResult {
        let text = format!("{HEARTBEAT_SIGNATURE} {:?}", SystemTime::now());

        write_block(disk, Heartbeat::offset(disk), text.into_bytes())
    }
}

impl Owner {
    /// Reads the owner of the pool with this UUID.
    pub fn read(disk: &dyn OwnedDisk, uuid: &str) -> PoolResult<Option<Owner>> {
        let block = read_block(disk, disk.pool_end())?;

        let Some(record) = block.strip_prefix(SIGNATURE) else { return Ok(None) };
        let Some(json) = record.strip_prefix(VERSION) else {
            return Err(
                ErrorKind::Refused.error("a later release has recorded the disk's owner; upgrade Plinth")
            );
        };

        // A torn or corrupt record must not keep the pool offline.
        Ok(serde_json::from_slice(json).ok().filter(|owner: &Owner| owner.uuid == uuid))
    }

    /// Durably replaces the record.
    pub fn write(&self, disk: &dyn OwnedDisk) -> PoolResult {
        let json = serde_json::to_vec(self).map_err(|e| ErrorKind::Storage.error(e))?;
        let block = [SIGNATURE, VERSION, &json].concat();
        if block.len() > RECORD_BYTES {
            return Err(ErrorKind::Limit.error("the names of the cluster and its nodes are too long"));
        }

        write_block(disk, disk.pool_end(), block)
    }

    /// Fails if the disk names another cluster than this owner's.
    ///
    /// A cluster has no unique ID, and guides suggest the same names to everyone. It must therefore also have a node in common with
    /// the record, and an address if the pool has not stopped.
    pub fn check_not_replaced(&self, disk: &dyn OwnedDisk) -> PoolResult {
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
    use linux::disks::RawDisk;

    use super::*;
    use crate::claims::UnusedDisk;

    fn disk() -> UnusedDisk {
        UnusedDisk(RawDisk::of(Arc::new(MemoryDevice::new(64 << 20, 512))).unwrap())
    }

    #[test]
    fn late_heartbeat_does_not_undo_a_takeover() {
        let disk = disk();
        let successor = serving("second", &["c"], "10.0.0.6:3260");
        successor.write(&disk).unwrap();
        let before = Heartbeat::read(&disk).unwrap();

        Heartbeat::beat(&disk).unwrap();

        assert_ne!(Heartbeat::read(&disk).unwrap(), before);
        assert_eq!(Owner::read(&disk, "pool").unwrap(), Some(successor));
    }

    fn serving(cluster: &str, nodes: &[&str], portal: &str) -> Owner {
        Owner {
            uuid: "pool".into(),
            cluster: cluster.into(),
            nodes: nodes.iter().map(|node| (*node).to_owned()).collect(),
            portals: vec![portal.into()],
            is_serving: true,
            is_adopted: false,
        }
    }

    #[test]
    fn only_the_recorded_cluster_may_open_the_pool() {
        let disk = disk();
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
