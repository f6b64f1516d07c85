//! Decides which keys `fence_scsi` removes. Removing a key that is not registered succeeds, so the wrong key would leave the victim
//! writing.
//!
//! A node has two default keys, one for each initiator. The fencing node cannot know which of them the victim has registered: the
//! same device name can mean a kernel disk on one node and a Plinth disk on another, and cluster.conf can change it while the
//! victim runs. A fence therefore removes both.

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
        "the node's key {victim:#x} is not registered, but {unknown:#x} is, and belongs to no node in cluster.conf; the node may \
         still be writing with it, so turn the node off and run `fence_ack_manual`"
    )]
    Unexplained {
        /// The victim's key according to cluster.conf.
        victim: u64,
        /// The key that belongs to no node.
        unknown: u64,
    },
}

impl ScsiInitiator {
    const ALL: [ScsiInitiator; 2] = [ScsiInitiator::Plinth, ScsiInitiator::Kernel];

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
    /// Every key that the node may have registered under this cluster.conf.
    pub all: BTreeSet<u64>,
    /// Every key that the other nodes may have registered.
    others: BTreeSet<u64>,
    /// Whether the node has been a member, and so is known to use this cluster.conf's keys.
    was_member: bool,
}

impl VictimKeys {
    /// Derives the keys for a request that `initiator` carries out.
    pub fn new(run: &FenceRun, initiator: ScsiInitiator) -> Result<VictimKeys, ScsiKeyError> {
        let given = run.parameters.get("key");
        let primary = initiator.key(run, run.node, given)?;
        let possible = |node, given: Option<&String>| {
            ScsiInitiator::ALL.map(|initiator| initiator.key(run, node, given).ok()).into_iter().flatten()
        };
        let others: BTreeSet<u64> =
            run.other_keys.iter().flat_map(|(node, key)| possible(*node, key.as_ref())).collect();
        let all = possible(run.node, given).filter(|key| *key == primary || !others.contains(key)).collect();
        Ok(VictimKeys { primary, all, others, was_member: run.incarnation.is_some() })
    }

    /// Returns the node's keys among those that are `registered` with a disk.
    ///
    /// # Errors
    /// A node that this cluster has not seen may still be running with the key of an earlier cluster.conf. So if its keys are
    /// absent, every registered key has to belong to another node.
    pub fn among(&self, registered: &[u64]) -> Result<Vec<u64>, ScsiKeyError> {
        let present: Vec<u64> = self.all.iter().copied().filter(|key| registered.contains(key)).collect();
        match registered.iter().find(|key| !self.others.contains(key)) {
            Some(&unknown) if present.is_empty() && !self.was_member => {
                Err(ScsiKeyError::Unexplained { victim: self.primary, unknown })
            }
            _ => Ok(present),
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

    #[test]
    fn both_default_keys_are_removed_unless_another_node_has_one() {
        let registered = [0xddb4_0001, 0x6c9d_0003, 0xddb4_0003];
        for initiator in ScsiInitiator::ALL {
            let keys = VictimKeys::new(&request(&[]), initiator).unwrap();
            assert_eq!(keys.among(&registered), Ok(vec![0x6c9d_0003, 0xddb4_0003]));
        }
        let run = FenceRun { other_keys: vec![(NodeId(2), Some("6c9d0003".into()))], ..request(&[]) };
        let keys = VictimKeys::new(&run, ScsiInitiator::Kernel).unwrap();
        assert_eq!(keys.among(&registered), Ok(vec![0xddb4_0003]));
    }

    #[test]
    fn unknown_key_fails_only_the_fence_of_an_unseen_and_unregistered_node() {
        let keys = VictimKeys::new(&request(&[("key", "a3")]), ScsiInitiator::Kernel).unwrap();
        assert_eq!(keys.among(&[0x6c9d_0001, 0xddb4_0001, 0xb2]), Ok(vec![]));
        assert_eq!(keys.among(&[0x77, 0xa3]), Ok(vec![0xa3]));
        assert_eq!(keys.among(&[0xb2, 0x77]), Err(ScsiKeyError::Unexplained { victim: 0xa3, unknown: 0x77 }));
        let member = FenceRun { incarnation: Some(Incarnation(1)), ..request(&[]) };
        assert_eq!(VictimKeys::new(&member, ScsiInitiator::Kernel).unwrap().among(&[0x77]), Ok(vec![]));
    }
}
