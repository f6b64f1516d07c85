//! Decides which keys `fence_scsi` removes. Removing a key that is not registered succeeds, so a fence with the wrong key would
//! report success while the victim keeps writing.
//!
//! The fencing node cannot know every key that the victim has. A node has one default key for each initiator (Plinth's and the
//! kernel's), and the same device name can mean a kernel disk on one node and a Plinth disk on another. A path can also keep a key
//! from an earlier configuration. A fence therefore removes every key that does not belong to another node.
//!
//! The victim could also be registered with another node's key. To rule that out, a node *claims* its keys when it registers: it
//! removes all earlier registrations of those keys. A startup fence keeps only keys that have been claimed (see
//! [`ha_cluster::node::Registrations`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::NodeId;
use ha_cluster::node::FenceRun;
use md5::{Digest, Md5};

/// How long a member waits for the others to register when `fence_scsi` is added to a running cluster. The member reserves a disk or
/// claims a key only after this wait, because either action would fail the writes of a member that has not registered yet.
pub const REGISTRATION_WINDOW: Duration = Duration::from_secs(2);

/// The initiator through which a node reaches a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScsiInitiator {
    /// Plinth's initiator. The default key is four hexadecimal digits of the MD5 of the cluster name, followed by the node ID.
    Plinth,
    /// The kernel's initiator. The default key is the cluster ID followed by the node ID, as in RHCS.
    Kernel,
}

/// Why the keys of a request cannot fence its node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScsiKeyError {
    /// The node ID does not fit into a default key.
    #[error("node {0}: an ID above 65535 needs its own `key` for fence_scsi")]
    NoDefault(NodeId),
    /// The `key` parameter is malformed.
    #[error("invalid key {0:?}: expected a nonzero value of 1 to 16 hexadecimal digits")]
    Invalid(String),
    /// A disk has a key that the victim may be using.
    #[error(
        "key {0:#x} belongs to no node in cluster.conf, so the node may still be running with another configuration; turn it off and \
         run `fence_ack_manual`"
    )]
    Unexplained(u64),
    /// A member's key is registered on a disk, but that member did not register it.
    #[error(
        "key {key:#x} belongs to node {owner}, which has not registered with this disk, so the missing node may be using it; check the \
         <unfence> devices of node {owner}, or turn the missing node off and run `fence_ack_manual`"
    )]
    Unclaimed {
        /// The registered key.
        key: u64,
        /// The node that cluster.conf gives the key to.
        owner: NodeId,
    },
}

impl ScsiInitiator {
    fn other(self) -> ScsiInitiator {
        match self {
            ScsiInitiator::Plinth => ScsiInitiator::Kernel,
            ScsiInitiator::Kernel => ScsiInitiator::Plinth,
        }
    }

    /// The key that `node` registers through this initiator. `configured` is its `key` parameter.
    pub fn key(self, run: &FenceRun, node: NodeId, configured: Option<&String>) -> Result<u64, ScsiKeyError> {
        if let Some(text) = configured {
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

fn temporary_key(key: u64) -> u64 {
    (!key).max(1)
}

/// The keys of the node that a request is about.
#[derive(Debug)]
pub struct VictimKeys {
    /// The node's key for the initiator that carries out the request.
    pub primary: u64,
    /// The node's key for the other initiator.
    alternate: u64,
    /// The keys of the other nodes.
    retained: BTreeSet<u64>,
    /// The keys in `retained` that a startup fence removes anyway, because their owners are absent too.
    absent: BTreeSet<u64>,
    /// The keys in `retained` that their owners have not claimed, each with its owner. A startup fence can neither remove nor keep
    /// them.
    unclaimed: BTreeMap<u64, NodeId>,
    /// Whether the node has been a member of this cluster.
    was_member: bool,
    /// The default key of Pacemaker's first node. Pacemaker numbers its nodes from 0, so all its other keys coincide with default
    /// keys for Plinth's initiator.
    pacemaker_key: u64,
}

impl VictimKeys {
    /// Derives the keys for a request that `initiator` carries out.
    pub fn new(run: &FenceRun, initiator: ScsiInitiator) -> Result<VictimKeys, ScsiKeyError> {
        let keys_for = |node, configured: Option<&String>| -> Result<[u64; 2], ScsiKeyError> {
            Ok([initiator.key(run, node, configured)?, initiator.other().key(run, node, configured)?])
        };
        let [primary, alternate] = keys_for(run.node, run.parameters.get("key"))?;

        // A node with an invalid key has not registered.
        let others = run
            .other_keys
            .iter()
            .filter_map(|(node, key)| Some((*node, keys_for(*node, key.as_ref()).ok()?)));

        let others: Vec<(u64, NodeId)> =
            others.flat_map(|(node, keys)| keys.map(|key| (key, node))).collect();
        let registrations = &run.registrations;
        let mut retained: BTreeSet<u64> = others.iter().map(|(key, _)| *key).collect();
        let has_member = |key: &u64| {
            others.iter().any(|(owned, node)| owned == key && !registrations.absent.contains(node))
        };
        let absent = retained.iter().copied().filter(|key| !has_member(key)).collect();

        let unclaimed =
            others.iter().copied().filter(|(_, node)| registrations.unregistered.contains(node)).collect();
        let was_member = run.incarnation.is_some();
        let pacemaker_key = ScsiInitiator::Plinth.key(run, NodeId(0), None)?;

        // Keep Pacemaker's first key, because it is the only sign that an unseen node may share a key with a member. For kernel
        // disks, see `Self::claimed`.
        if was_member && !run.has_seen_all && initiator == ScsiInitiator::Plinth {
            retained.insert(pacemaker_key);
        }

        Ok(VictimKeys { primary, alternate, retained, absent, unclaimed, was_member, pacemaker_key })
    }

    /// Returns the keys that the node must claim on a disk. `registered` lists the keys that the disk had before the node registered.
    /// The node claims its keys for both initiators, because fencing another node leaves both of those keys on the disk.
    pub fn claimed(&self, registered: &[u64]) -> Vec<u64> {
        let mut keys = vec![self.alternate, self.primary];
        keys.dedup();
        keys.retain(|key| registered.contains(key) && !self.retained.contains(key));
        keys
    }

    /// Returns the temporary key that the node's own paths switch to while the node claims its keys. This keeps the paths registered,
    /// and so keeps the reservation in place.
    pub fn temporary(&self) -> u64 {
        temporary_key(self.primary)
    }

    /// Returns the keys to remove from a disk that has the keys `registered`. The node is fenced once this set is empty.
    ///
    /// # Errors
    /// Fails if a registered key belongs to a member that has not claimed it yet. Also fails if the victim has never been a member and
    /// the disk was last used with another configuration. In that case, the victim may still be running with that configuration, using
    /// a key that now belongs to another node.
    pub fn to_remove(&self, registered: &[u64]) -> Result<BTreeSet<u64>, ScsiKeyError> {
        if let Some((&key, &owner)) = self.unclaimed.iter().find(|(key, _)| registered.contains(key)) {
            return Err(ScsiKeyError::Unclaimed { key, owner });
        }

        let remove: BTreeSet<u64> = registered
            .iter()
            .copied()
            .filter(|key| *key == self.primary || !self.retained.contains(key) || self.absent.contains(key))
            .collect();

        let is_foreign = !remove.contains(&self.primary) || remove.contains(&self.pacemaker_key);

        // An interrupted claim leaves a temporary key.
        let is_temporary = |key: u64| {
            self.retained.iter().chain([&self.primary]).any(|&original| temporary_key(original) == key)
        };
        let is_known = |key: u64| {
            [self.primary, self.alternate].contains(&key) || self.absent.contains(&key) || is_temporary(key)
        };

        match remove.iter().find(|&&key| !is_known(key)) {
            Some(&unknown) if is_foreign && !self.was_member => Err(ScsiKeyError::Unexplained(unknown)),
            _ => Ok(remove),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use base::{Epoch, Incarnation, NodeIncarnation};
    use ha_cluster::node::{DeviceAction, Registrations};

    use super::*;

    /// Held by the tests that write and run programs. A newly written program cannot be run while another thread forks.
    pub(crate) static PROGRAMS: std::sync::Mutex<()> = std::sync::Mutex::new(());

    /// Builds a request in which node 1 fences node 3 at startup. The default keys begin with 6c9d (`printf mycluster | md5sum`)
    /// and ddb4 (cman's ID).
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
            registrations: Registrations { is_joining: true, ..Registrations::default() },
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

        let parse = |text: &str| ScsiInitiator::Kernel.key(&run, large, Some(&text.to_owned()));
        assert_eq!((parse("0x00AB1"), parse("ab1")), (Ok(0xab1), Ok(0xab1)));

        for bad in ["", "0", "xyz", "12345678901234567"] {
            assert_eq!(parse(bad), Err(ScsiKeyError::Invalid(bad.into())));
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
    fn startup_fence_keeps_only_claimed_keys() {
        let mut run = request(&[]);
        run.registrations.unregistered = vec![NodeId(2)];

        let kernel = |run: &FenceRun, registered: &[u64]| to_remove(run, ScsiInitiator::Kernel, registered);
        assert_eq!(kernel(&run, &[0xddb4_0001, 0xddb4_0003]), Ok(vec![0xddb4_0003]));
        assert_eq!(
            kernel(&run, &[0xb2, 0xddb4_0003]),
            Err(ScsiKeyError::Unclaimed { key: 0xb2, owner: NodeId(2) })
        );

        run.registrations = Registrations { absent: vec![NodeId(2)], ..Registrations::default() };
        assert_eq!(kernel(&run, &[0xddb4_0001, 0xb2]), Ok(vec![0xb2]));
    }

    #[test]
    fn node_claims_its_own_registered_keys() {
        let claimed = |parameters: &[(&str, &str)], registered: &[u64]| {
            VictimKeys::new(&request(parameters), ScsiInitiator::Kernel).unwrap().claimed(registered)
        };
        assert_eq!(claimed(&[], &[0xddb4_0003, 0x6c9d_0003, 0xb2]), [0x6c9d_0003, 0xddb4_0003]);
        assert_eq!(claimed(&[("key", "a3")], &[0xa3, 0xa3, 0xddb4_0003]), [0xa3]);
        assert_eq!(claimed(&[("key", "b2")], &[0xb2]), [0_u64; 0], "node 2 is using it");
    }

    #[test]
    fn fence_of_an_unseen_node_fails_if_it_may_run_with_another_configuration() {
        let run = request(&[]);
        let kernel = |registered: &[u64]| to_remove(&run, ScsiInitiator::Kernel, registered);
        assert_eq!(kernel(&[0xddb4_0001, 0xb2]), Ok(vec![]));
        assert_eq!(kernel(&[0xddb4_0001, 0x6c9d_0003]), Ok(vec![0x6c9d_0003]));
        assert_eq!(kernel(&[0x77, 0xddb4_0003]), Ok(vec![0x77, 0xddb4_0003]));
        assert_eq!(kernel(&[0x77, 0x6c9d_0003]), Err(ScsiKeyError::Unexplained(0x77)));
        assert_eq!(kernel(&[!0xb2, !0xddb4_0003]), Ok(vec![!0xddb4_0003, !0xb2]), "temporary keys");

        // Pacemaker's keys.
        assert_eq!(
            to_remove(&run, ScsiInitiator::Plinth, &[0x6c9d_0000, 0x6c9d_0001, 0x6c9d_0003]),
            Err(ScsiKeyError::Unexplained(0x6c9d_0000))
        );
    }
}
