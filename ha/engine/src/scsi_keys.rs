//! Decides which keys `fence_scsi` removes. Removing a key that is not registered succeeds, so the wrong key would leave the victim
//! writing.
//!
//! The fencing node cannot know every key that the victim has. There is one default key for each initiator, and the same device name
//! can mean a kernel disk on one node and a Plinth disk on another. A path can also keep a key from an earlier configuration. A fence
//! therefore removes every key that does not belong to another node.

use std::collections::BTreeSet;

use base::NodeId;
use ha_node::FenceRun;
use md5::{Digest, Md5};

/// The initiator through which a node reaches a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScsiInitiator {
    /// Plinth's. The default key is four hexadecimal digits of the MD5 of the cluster name, followed by the node ID.
    Plinth,
    /// The kernel's. The default key is the cluster ID followed by the node ID, as in RHCS.
    Kernel,
}

/// Why the keys of a request cannot fence its node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScsiKeyError {
    /// The node ID does not fit into a default key.
    #[error("node {0}: an ID above 65535 needs its own `key` for fence_scsi")]
    NoDefault(NodeId),
    /// The `key` parameter is malformed.
    #[error("key {0:?}: expected 1 to 16 hexadecimal digits, other than 0")]
    Invalid(String),
    /// A disk has a key that the victim may be using.
    #[error(
        "key {0:#x} belongs to no node in cluster.conf, so the node may still be running with another configuration; turn it off and \
         run `fence_ack_manual`"
    )]
    Unexplained(u64),
}

impl ScsiInitiator {
    fn other(self) -> ScsiInitiator {
        match self {
            ScsiInitiator::Plinth => ScsiInitiator::Kernel,
            ScsiInitiator::Kernel => ScsiInitiator::Plinth,
        }
    }

    /// The key that `node` registers through this initiator. `given` is its `key` parameter.
    pub fn key(self, run: &FenceRun, node: NodeId, given: Option<&String>) -> Result<u64, ScsiKeyError> {
        if let Some(text) = given {
            let key = u64::from_str_radix(text.trim().trim_start_matches("0x"), 16).ok();
            return key.filter(|&key| key != 0).ok_or_else(|| ScsiKeyError::Invalid(text.clone()));
        }
        let id = u16::try_from(node.0).map_err(|_| ScsiKeyError::NoDefault(node))?;
        let prefix = match self {
            ScsiInitiator::Plinth => {
                let hash = Md5::digest(run.by.cluster.as_bytes());
                u16::from_be_bytes([hash[0], hash[1]])
            }
            ScsiInitiator::Kernel => run.cluster_id,
        };
        Ok(u64::from(prefix) << 16 | u64::from(id))
    }
}

/// The keys of the node that a request is about.
#[derive(Debug)]
pub struct VictimKeys {
    /// The node's key for the initiator that carries out the request.
    pub primary: u64,
    /// The node's key for the other initiator.
    alternate: u64,
    /// The keys that stay registered.
    kept: BTreeSet<u64>,
    /// Whether the node has been a member of this cluster.
    was_member: bool,
    /// The default key of Pacemaker's first node. Pacemaker counts from 0, so its other keys are those that other nodes have for
    /// Plinth's initiator.
    pacemaker_key: u64,
}

impl VictimKeys {
    /// Derives the keys for a request that `initiator` carries out.
    pub fn new(run: &FenceRun, initiator: ScsiInitiator) -> Result<VictimKeys, ScsiKeyError> {
        let both = |node, given: Option<&String>| -> Result<[u64; 2], ScsiKeyError> {
            Ok([initiator.key(run, node, given)?, initiator.other().key(run, node, given)?])
        };
        let [primary, alternate] = both(run.node, run.parameters.get("key"))?;
        // A node with an invalid key has not registered.
        let mut kept: BTreeSet<u64> = run
            .other_keys
            .iter()
            .filter_map(|(node, key)| both(*node, key.as_ref()).ok())
            .flatten()
            .collect();
        let was_member = run.incarnation.is_some();
        let pacemaker_key = ScsiInitiator::Plinth.key(run, NodeId(0), None)?;
        // This key is the only sign that an unseen node may share its key with a member. On kernel disks, see `Self::leftover`.
        if was_member && !run.has_seen_all && initiator == ScsiInitiator::Plinth {
            kept.insert(pacemaker_key);
        }
        Ok(VictimKeys { primary, alternate, kept, was_member, pacemaker_key })
    }

    /// The node's key for the other initiator, unless another node has it. A node that joins with kernel disks removes it, because
    /// every later fence would keep it, and it can be the key that Pacemaker gave to another node.
    pub(crate) fn leftover(&self) -> Option<u64> {
        Some(self.alternate).filter(|key| *key != self.primary && !self.kept.contains(key))
    }

    /// Returns the keys to remove from a disk that has the keys `registered`. The node is fenced once this set is empty.
    ///
    /// # Errors
    /// The node has not been a member, and the disk was evidently last used with another configuration. The node may still be
    /// running with that configuration, in which its key can be the one that another node has now.
    pub fn to_remove(&self, registered: &[u64]) -> Result<BTreeSet<u64>, ScsiKeyError> {
        let remove: BTreeSet<u64> = registered
            .iter()
            .copied()
            .filter(|key| *key == self.primary || !self.kept.contains(key))
            .collect();
        let is_foreign = !remove.contains(&self.primary) || remove.contains(&self.pacemaker_key);
        match remove.iter().find(|key| ![self.primary, self.alternate].contains(key)) {
            Some(&unknown) if is_foreign && !self.was_member => Err(ScsiKeyError::Unexplained(unknown)),
            _ => Ok(remove),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use base::{Epoch, Incarnation, NodeIncarnation};
    use ha_node::DeviceAction;

    use super::*;

    /// Held by the tests that write and run programs. A newly written program cannot be run while another thread forks.
    pub(crate) static PROGRAMS: std::sync::Mutex<()> = std::sync::Mutex::new(());

    /// Node 1 fences node 3 at startup. The default keys begin with 6c9d (`printf mycluster | md5sum`) and ddb4 (cman's ID).
    pub(crate) fn request(parameters: &[(&str, &str)]) -> FenceRun {
        FenceRun {
            id: 1,
            device: "lun".into(),
            parameters: parameters.iter().map(|&(name, value)| (name.into(), value.into())).collect(),
            verb: DeviceAction::Off,
            node: NodeId(3),
            epoch: Epoch(1),
            incarnation: None,
            power: false,
            limit: Duration::from_secs(60),
            cluster_id: 0xddb4,
            has_seen_all: true,
            other_keys: vec![(NodeId(1), None), (NodeId(2), Some("b2".into()))],
            by: NodeIncarnation {
                cluster: "mycluster".into(),
                node: NodeId(1),
                incarnation: Incarnation(1),
                epoch: Epoch(1),
            },
        }
    }

    #[test]
    fn keys_match_those_of_rhcs() {
        let run = request(&[]);
        assert_eq!(ScsiInitiator::Plinth.key(&run, NodeId(12), None), Ok(0x6c9d_000c));
        assert_eq!(ScsiInitiator::Kernel.key(&run, NodeId(3), None), Ok(0xddb4_0003));
        let large = NodeId(70_000);
        assert_eq!(ScsiInitiator::Kernel.key(&run, large, None), Err(ScsiKeyError::NoDefault(large)));
        let given = |text: &str| ScsiInitiator::Kernel.key(&run, large, Some(&text.to_owned()));
        assert_eq!((given("0x00AB1"), given("ab1")), (Ok(0xab1), Ok(0xab1)));
        for bad in ["", "0", "xyz", "12345678901234567"] {
            assert_eq!(given(bad), Err(ScsiKeyError::Invalid(bad.into())));
        }
    }

    fn to_remove(
        run: &FenceRun,
        initiator: ScsiInitiator,
        registered: &[u64],
    ) -> Result<Vec<u64>, ScsiKeyError> {
        Ok(VictimKeys::new(run, initiator)?.to_remove(registered)?.into_iter().collect())
    }

    #[test]
    fn fence_of_a_member_leaves_only_the_keys_of_other_nodes() {
        let run = FenceRun { incarnation: Some(Incarnation(1)), ..request(&[]) };
        for initiator in [ScsiInitiator::Plinth, ScsiInitiator::Kernel] {
            let registered = [0xddb4_0001, 0xb2, 0xa3, 0x6c9d_0003, 0xddb4_0003];
            assert_eq!(to_remove(&run, initiator, &registered), Ok(vec![0xa3, 0x6c9d_0003, 0xddb4_0003]));
            assert_eq!(to_remove(&run, initiator, &[0x6c9d_0001, 0xb2]), Ok(vec![]));
        }
        // Node 1 may be using either of its default keys.
        assert_eq!(to_remove(&run, ScsiInitiator::Kernel, &[0xddb4_0001, 0x6c9d_0001]), Ok(vec![]));
        // Pacemaker's first key stays while the fence of an unseen node may depend on it.
        assert_eq!(to_remove(&run, ScsiInitiator::Plinth, &[0x6c9d_0000]), Ok(vec![0x6c9d_0000]));
        let run = FenceRun { has_seen_all: false, ..run };
        assert_eq!(to_remove(&run, ScsiInitiator::Plinth, &[0x6c9d_0000]), Ok(vec![]));
    }

    #[test]
    fn fence_of_an_unseen_node_fails_if_it_may_run_with_another_configuration() {
        let run = request(&[]);
        let kernel = |registered: &[u64]| to_remove(&run, ScsiInitiator::Kernel, registered);
        assert_eq!(kernel(&[0xddb4_0001, 0xb2]), Ok(vec![]));
        assert_eq!(kernel(&[0xddb4_0001, 0x6c9d_0003]), Ok(vec![0x6c9d_0003]));
        assert_eq!(kernel(&[0x77, 0xddb4_0003]), Ok(vec![0x77, 0xddb4_0003]));
        assert_eq!(kernel(&[0x77, 0x6c9d_0003]), Err(ScsiKeyError::Unexplained(0x77)));
        // Pacemaker's keys.
        assert_eq!(
            to_remove(&run, ScsiInitiator::Plinth, &[0x6c9d_0000, 0x6c9d_0001, 0x6c9d_0003]),
            Err(ScsiKeyError::Unexplained(0x6c9d_0000))
        );
    }
}
