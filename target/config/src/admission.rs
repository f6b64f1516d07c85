//! The table of fenced nodes whose logins are refused, and its file format.
//!
//! If a cluster fences a node that it has not seen since the cluster started, it does not know the node's incarnation. Such a fence
//! covers every incarnation that had joined the cluster by the fence's epoch. An incarnation that has not joined yet (epoch 0) is
//! covered only if this target saw it before the fence. An incarnation that the target first sees after the fence is admitted, because
//! it carries no earlier state and may need its quorum disk to make progress.

use std::collections::{BTreeMap, BTreeSet};

use base::limits::{FENCED_INCARNATIONS_MAX, FENCED_INITIATORS_MAX, FENCED_NODES_MAX};
use base::stored::{self, DecodeError, Stored};
use base::text::same_name;
use base::{Epoch, Incarnation, NodeId, NodeIncarnation};
use iscsi::name::{IscsiName, NameError};
use serde::{Deserialize, Serialize};

/// Why a fence cannot be added to the table, or the table cannot be loaded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FenceTableError {
    /// An initiator name is invalid.
    #[error("{0:?}: {1}")]
    InitiatorName(String, NameError),
    /// The request names too many initiators.
    #[error("too many initiators: the limit is {FENCED_INITIATORS_MAX} per node")]
    TooManyInitiators,
    /// The table cannot hold another node.
    #[error("cannot fence another node: the limit of {FENCED_NODES_MAX} fenced nodes is reached")]
    NodeLimit,
    /// The node's entry cannot hold the additional initiators.
    #[error("cannot fence more initiators of this node: the limit is {FENCED_INITIATORS_MAX}")]
    InitiatorLimit,
    /// The file is corrupt, or has an unknown version.
    #[error("{0}")]
    Decode(DecodeError),
}

/// A fenced node, as reported in the status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FencedNode {
    /// The node's cluster.
    pub cluster: String,
    /// The node ID.
    pub node: u32,
    /// The latest refused incarnations, each as incarnation number and epoch.
    pub last: Vec<(u64, u64)>,
    /// Logins with an epoch from 1 up to this value are also refused, whatever their incarnation number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub any_start: Option<u64>,
    /// The node's third-party initiators, which are also refused.
    pub initiators: Vec<String>,
}

impl FencedNode {
    /// Whether the entry is within the table's limits and its initiator names are valid.
    pub fn is_valid(&self) -> bool {
        self.cluster.len() <= CLUSTER_NAME_BYTES_MAX
            && self.last.len() <= FENCED_INCARNATIONS_MAX
            && self.initiators.len() <= FENCED_INITIATORS_MAX
            && names(&self.initiators).is_ok()
    }

    /// Returns an entry that refuses every login that this entry or `other` refuses.
    pub fn union(&self, other: &FencedNode) -> FencedNode {
        let mut refused = NodeFence::default();
        refused.add(self);
        refused.add(other);
        refused.entry(&self.cluster, NodeId(self.node))
    }

    /// This entry after its node has rejoined as `rejoined`; see [`AdmissionTable::open`].
    pub fn opened(&self, rejoined: &NodeIncarnation) -> FencedNode {
        let mut refused = NodeFence::default();
        refused.add(self);
        refused.open(rejoined);
        refused.entry(&self.cluster, NodeId(self.node))
    }

    /// The node's identity with the given incarnation number and epoch.
    pub fn node_incarnation(&self, (incarnation, epoch): (u64, u64)) -> NodeIncarnation {
        let incarnation = Incarnation(incarnation);
        let epoch = Epoch(epoch);
        NodeIncarnation { cluster: self.cluster.clone(), node: NodeId(self.node), incarnation, epoch }
    }

    /// Whether this entry refuses an incarnation of its node.
    pub fn refuses(&self, login: &NodeIncarnation) -> bool {
        self.fence_requests().iter().any(|fence| fence.concerns(Some(login), ""))
    }

    /// The fence requests that together match all sessions that this entry refuses.
    pub fn fence_requests(&self) -> Vec<FenceParams> {
        let initiators = names(&self.initiators).unwrap_or_else(|error| {
            tracing::error!(node = self.node, %error, "cannot match the initiators of a fenced node");
            Vec::new()
        });

        let known = self.last.iter().map(|&last| (last, false));
        let fence = |(last, any_start)| FenceParams {
            last: self.node_incarnation(last),
            any_start,
            initiators: initiators.clone(),
        };

        known.chain(self.any_start.map(|epoch| ((0, epoch), true))).map(fence).collect()
    }
}

/// An upper bound on the length of a cluster name.
const CLUSTER_NAME_BYTES_MAX: usize = 255;

/// Why a login is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FencedReason {
    /// This incarnation of a cluster node is fenced.
    Incarnation,
    /// The initiator names no incarnation, and belongs to a fenced node.
    Initiator,
}

/// What is refused for one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct NodeFence {
    /// The latest refused incarnations. No entry covers another.
    last: Vec<(Incarnation, Epoch)>,
    /// Refuses every incarnation that had joined the cluster by this epoch.
    any_start: Option<Epoch>,
    /// Third-party initiators, which are refused until the node rejoins.
    initiators: BTreeSet<IscsiName>,
}

/// The fenced nodes of all clusters that use this target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AdmissionTable {
    nodes: BTreeMap<(String, NodeId), NodeFence>,
    /// The latest incarnation of each node that has logged in.
    latest_incarnations: BTreeMap<(String, NodeId), Incarnation>,
}

/// One fence request.
#[derive(Debug)]
pub struct FenceParams {
    /// The latest incarnation to refuse.
    pub last: NodeIncarnation,
    /// Also refuses later incarnations, if they had joined the cluster by the epoch of `last`.
    pub any_start: bool,
    /// Third-party initiators to refuse.
    pub initiators: Vec<IscsiName>,
}

fn names(texts: &[String]) -> Result<Vec<IscsiName>, FenceTableError> {
    texts
        .iter()
        .map(|text| IscsiName::parse(text).map_err(|e| FenceTableError::InitiatorName(text.clone(), e)))
        .collect()
}

impl FenceParams {
    /// Creates a fence for a node's incarnations up to `last`, and for its third-party initiators.
    pub fn new(last: &NodeIncarnation, initiators: &[String]) -> Result<Self, FenceTableError> {
        let initiators = names(initiators)?;
        if initiators.len() > FENCED_INITIATORS_MAX {
            return Err(FenceTableError::TooManyInitiators);
        }

        Ok(FenceParams { last: last.clone(), any_start: false, initiators })
    }

    /// The fence as a table entry.
    pub fn entry(&self) -> FencedNode {
        let NodeIncarnation { cluster, node, incarnation, epoch } = &self.last;
        let any_start = self.any_start.then_some(*epoch);
        let initiators = self.initiators.iter().cloned().collect();
        NodeFence { last: vec![(*incarnation, *epoch)], any_start, initiators }.entry(cluster, *node)
    }

    /// Whether the fence applies to a session. If the session names an incarnation, only the incarnation is compared. The initiator
    /// name is then ignored, because a third-party initiator on the same node may use the same name.
    pub fn concerns(&self, login: Option<&NodeIncarnation>, initiator: &str) -> bool {
        match login {
            Some(login) => {
                let any = NodeIncarnation { incarnation: UNKNOWN_INCARNATION, ..self.last.clone() };
                login.is_covered_by(&self.last)
                    || (self.any_start && login.epoch.0 > 0 && login.is_covered_by(&any))
            }
            None => self.initiators.iter().any(|name| same_name(name.as_str(), initiator)),
        }
    }
}

impl NodeFence {
    /// Merges in the fences of `fenced`, which must be valid.
    fn add(&mut self, fenced: &FencedNode) {
        for &(incarnation, epoch) in fenced.last.iter() {
            self.fence(Incarnation(incarnation), Epoch(epoch));
        }

        self.any_start = self.any_start.max(fenced.any_start.map(Epoch));
        self.initiators.extend(fenced.initiators.iter().filter_map(|name| IscsiName::parse(name).ok()));
    }

    fn open(&mut self, rejoined: &NodeIncarnation) {
        self.initiators.clear();
        for (incarnation, epoch) in std::mem::take(&mut self.last) {
            let unknown = incarnation == UNKNOWN_INCARNATION && epoch < rejoined.epoch;
            self.fence(if unknown { rejoined.incarnation } else { incarnation }, epoch);
        }

        if let Some(epoch) = self.any_start.take_if(|epoch| *epoch < rejoined.epoch) {
            self.fence(rejoined.incarnation, epoch);
        }
    }

    fn entry(&self, cluster: &str, node: NodeId) -> FencedNode {
        FencedNode {
            cluster: cluster.to_owned(),
            node: node.0,
            last: self.last.iter().map(|&(i, e)| (i.0, e.0)).collect(),
            any_start: self.any_start.map(|e| e.0),
            initiators: self.initiators.iter().map(IscsiName::to_string).collect(),
        }
    }

    fn fence(&mut self, incarnation: Incarnation, epoch: Epoch) {
        if self.last.iter().any(|&(i, e)| incarnation <= i && epoch <= e) {
            return;
        }

        self.last.retain(|&(i, e)| i > incarnation || e > epoch);
        self.last.push((incarnation, epoch));

        if self.last.len() > FENCED_INCARNATIONS_MAX {
            // Incarnations and epochs both increase, so the list rarely has more than one entry. Collapsing it can only refuse
            // more logins, which is safe.
            let latest =
                self.last.iter().fold((Incarnation(0), Epoch(0)), |m, l| (m.0.max(l.0), m.1.max(l.1)));
            self.last = vec![latest];
        }
    }
}

impl AdmissionTable {
    /// Adds a fence. If the incarnation in `fence` is unknown, replaces it with the node's latest incarnation that this target has
    /// seen.
    pub fn close(&mut self, fence: &mut FenceParams) -> Result<(), FenceTableError> {
        let last = &mut fence.last;
        let key = (last.cluster.clone(), last.node);
        if last.incarnation == UNKNOWN_INCARNATION
            && let Some(&latest_seen) = self.latest_incarnations.get(&key)
        {
            last.incarnation = latest_seen;
            fence.any_start = true;
        }

        if !self.nodes.contains_key(&key) && self.nodes.len() >= FENCED_NODES_MAX {
            return Err(FenceTableError::NodeLimit);
        }

        let node = self.nodes.entry(key).or_default();
        if node.initiators.union(&fence.initiators.iter().cloned().collect()).count() > FENCED_INITIATORS_MAX
        {
            return Err(FenceTableError::InitiatorLimit);
        }

        node.fence(last.incarnation, last.epoch);
        if fence.any_start {
            node.any_start = node.any_start.max(Some(last.epoch));
        }

        node.initiators.extend(fence.initiators.iter().cloned());
        Ok(())
    }

    /// Records that the node has rejoined its cluster as `rejoined`, so that its third-party initiators may log in again. Fenced
    /// incarnations stay refused. A fence of an unknown incarnation no longer covers incarnations later than `rejoined`.
    pub fn open(&mut self, rejoined: &NodeIncarnation) {
        if let Some(node) = self.nodes.get_mut(&(rejoined.cluster.clone(), rejoined.node)) {
            node.open(rejoined);
        }
    }

    /// Merges in an entry from another target's table. The entry must be valid.
    pub fn add(&mut self, fenced: &FencedNode) {
        self.nodes.entry((fenced.cluster.clone(), NodeId(fenced.node))).or_default().add(fenced);
    }

    /// If `login` is fenced, returns the latest incarnation that the matching fence covers.
    pub fn refuses(&self, login: &NodeIncarnation) -> Option<NodeIncarnation> {
        let node = self.nodes.get(&(login.cluster.clone(), login.node))?;
        let any = node.any_start.filter(|_| login.epoch.0 > 0).map(|epoch| (UNKNOWN_INCARNATION, epoch));
        let latest_refused = node.last.iter().copied().chain(any);
        let mut latest_refused = latest_refused.map(|(incarnation, epoch)| NodeIncarnation {
            incarnation,
            epoch,
            ..login.clone()
        });

        latest_refused.find(|last| login.is_covered_by(last))
    }

    /// Whether any incarnation of this node has logged in.
    pub fn has_admitted(&self, node: &NodeIncarnation) -> bool {
        self.latest_incarnations.contains_key(&(node.cluster.clone(), node.node))
    }

    /// Records that an incarnation was admitted. Returns true if it is later than any seen before.
    pub fn record_admitted(&mut self, login: &NodeIncarnation) -> bool {
        let key = (login.cluster.clone(), login.node);
        if !self.latest_incarnations.contains_key(&key) && self.latest_incarnations.len() >= FENCED_NODES_MAX
        {
            // Without a record of the node, a fence of an unknown incarnation covers all of its incarnations.
            return false;
        }

        let latest_seen = self.latest_incarnations.entry(key).or_insert(Incarnation(0));
        let is_newer = login.incarnation > *latest_seen;
        *latest_seen = login.incarnation.max(*latest_seen);
        is_newer
    }

    /// Checks whether a login is admitted.
    pub fn admits(&self, login: Option<&NodeIncarnation>, initiator: &IscsiName) -> Result<(), FencedReason> {
        match login {
            Some(login) if self.refuses(login).is_some() => Err(FencedReason::Incarnation),
            None if self.nodes.values().any(|n| n.initiators.contains(initiator)) => {
                Err(FencedReason::Initiator)
            }
            _ => Ok(()),
        }
    }

    /// All entries of the table.
    pub fn closed(&self) -> Vec<FencedNode> {
        self.nodes.iter().map(|((cluster, node), refused)| refused.entry(cluster, *node)).collect()
    }

    /// Serializes the table with a checksum, because one corrupted digit could admit a fenced node.
    pub fn to_bytes(&self) -> Vec<u8> {
        let latest_seen = self
            .latest_incarnations
            .iter()
            .map(|((cluster, node), i)| (cluster.clone(), node.0, i.0))
            .collect();
        stored::to_bytes(&SavedAdmissionTable { fenced: self.closed(), latest_incarnations: latest_seen })
            .unwrap_or_else(|error| {
                debug_assert!(false, "the table has only strings and numbers: {error}");
                tracing::error!(%error, "cannot serialize the table of fenced nodes");
                Vec::new()
            })
    }

    /// Parses the output of [`AdmissionTable::to_bytes`] from this release or an earlier one.
    pub fn from_bytes(bytes: &[u8]) -> Result<AdmissionTable, FenceTableError> {
        let saved: SavedAdmissionTable = stored::from_bytes(bytes).map_err(FenceTableError::Decode)?;
        let node = |fenced: FencedNode| {
            let last = fenced.last.into_iter().map(|(i, e)| (Incarnation(i), Epoch(e))).collect();
            let initiators = names(&fenced.initiators)?;
            let any_start = fenced.any_start.map(Epoch);
            let node = NodeFence { last, any_start, initiators: initiators.into_iter().collect() };

            Ok::<_, FenceTableError>(((fenced.cluster, NodeId(fenced.node)), node))
        };

        let nodes = saved.fenced.into_iter().map(node).collect::<Result<_, _>>()?;
        let latest_seen = saved
            .latest_incarnations
            .into_iter()
            .map(|(cluster, node, i)| ((cluster, NodeId(node)), Incarnation(i)));

        Ok(AdmissionTable { nodes, latest_incarnations: latest_seen.collect() })
    }
}

/// The incarnation number in a fence that does not know the node's incarnation.
const UNKNOWN_INCARNATION: Incarnation = Incarnation(u64::MAX);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedAdmissionTable {
    fenced: Vec<FencedNode>,
    /// The latest incarnation of each node, as cluster name, node ID and incarnation number.
    #[serde(rename = "seen")]
    latest_incarnations: Vec<(String, u32, u64)>,
}

impl Stored for SavedAdmissionTable {
    const VERSION: u32 = 1;
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOREIGN: &str = "iqn.2004-10.com.example:web1";

    fn incarnation(text: &str) -> NodeIncarnation {
        text.parse().unwrap()
    }

    fn table(incarnations: &[&str]) -> AdmissionTable {
        let mut table = AdmissionTable::default();
        for last in incarnations {
            table.close(&mut FenceParams::new(&incarnation(last), &[]).unwrap()).unwrap();
        }
        table
    }

    fn latest_refused(table: &AdmissionTable) -> Vec<(u64, u64)> {
        table.closed().into_iter().flat_map(|c| c.last).collect()
    }

    #[test]
    fn only_latest_fenced_incarnations_are_retained() {
        assert_eq!(latest_refused(&table(&["c/4/12/17", "c/4/11/9", "c/4/12/17"])), [(12, 17)]);
        assert_eq!(latest_refused(&table(&["c/4/11/9", "c/4/12/17"])), [(12, 17)]);

        let both = table(&["c/4/12/17", "c/4/13/0"]);
        assert_eq!(latest_refused(&both), [(12, 17), (13, 0)]);

        for (login, refused) in
            [("c/4/12/3", true), ("c/4/13/0", true), ("c/4/13/17", false), ("c/5/1/1", false)]
        {
            assert_eq!(both.refuses(&incarnation(login)).is_some(), refused, "{login}");
        }

        let many: Vec<String> =
            (0..=FENCED_INCARNATIONS_MAX as u64).map(|n| format!("c/4/{n}/{}", 99 - n)).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        assert_eq!(latest_refused(&table(&many)), [(FENCED_INCARNATIONS_MAX as u64, 99)]);
    }

    #[test]
    fn foreign_initiator_is_rejected_until_its_node_rejoins() {
        let mut t = table(&[]);
        let names = ["IQN.2004-10.com.example:Web1".to_owned()];
        t.close(&mut FenceParams::new(&incarnation("c/4/12/17"), &names).unwrap()).unwrap();

        let [foreign, other] =
            [FOREIGN, "iqn.2004-10.com.example:web2"].map(|n| IscsiName::parse(n).unwrap());
        assert_eq!(t.admits(None, &foreign), Err(FencedReason::Initiator));
        assert_eq!(t.admits(None, &other), Ok(()));
        assert_eq!(
            t.admits(Some(&incarnation("c/4/13/0")), &foreign),
            Ok(()),
            "a login that names an incarnation is judged only by it"
        );
        assert_eq!(t.admits(Some(&incarnation("c/4/12/17")), &foreign), Err(FencedReason::Incarnation));

        t.open(&incarnation("c/5/1/20"));
        assert_eq!(
            t.admits(None, &foreign),
            Err(FencedReason::Initiator),
            "the rejoin of another node must not lift the fence"
        );

        t.open(&incarnation("c/4/13/18"));
        assert_eq!(t.admits(None, &foreign), Ok(()));
        assert_eq!(
            t.admits(Some(&incarnation("c/4/12/17")), &foreign),
            Err(FencedReason::Incarnation),
            "a fenced incarnation stays refused"
        );
        assert!(FenceParams::new(&incarnation("c/4/12/17"), &["web\n1".to_owned()]).is_err());
    }

    #[test]
    fn fence_of_unknown_incarnation_does_not_cover_starts_after_rejoin() {
        let mut t = table(&["c/4/18446744073709551615/17"]);
        assert!(t.refuses(&incarnation("c/4/5/0")).is_some());

        t.open(&incarnation("c/4/5/18"));
        assert_eq!(latest_refused(&t), [(5, 17)]);
        assert!(
            t.refuses(&incarnation("c/4/6/0")).is_none() && t.refuses(&incarnation("c/4/5/17")).is_some()
        );
    }

    #[test]
    fn start_seen_after_wildcard_fence_may_access_quorum_disk() {
        let mut t = AdmissionTable::default();
        assert!(
            t.record_admitted(&incarnation("c/4/5/0"))
                && !t.record_admitted(&incarnation("c/4/5/9"))
                && !t.record_admitted(&incarnation("c/4/4/2"))
        );

        let mut fence = FenceParams::new(&incarnation("c/4/18446744073709551615/17"), &[]).unwrap();
        t.close(&mut fence).unwrap();

        for (login, refused) in [
            ("c/4/5/0", true),
            ("c/4/5/17", true),
            ("c/4/6/17", true),
            ("c/4/6/0", false),
            ("c/4/5/18", false),
        ] {
            assert_eq!(t.refuses(&incarnation(login)).is_some(), refused, "{login}");
            assert_eq!(fence.concerns(Some(&incarnation(login)), FOREIGN), refused, "{login}");
        }

        let reloaded = AdmissionTable::from_bytes(&t.to_bytes()).unwrap();
        assert_eq!(reloaded, t);

        t.open(&incarnation("c/4/6/18"));
        assert_eq!(latest_refused(&t), [(6, 17)]);
        assert!(
            t.refuses(&incarnation("c/4/7/17")).is_none(),
            "the fence must not cover incarnations after the rejoin"
        );
    }

    #[test]
    fn table_round_trips_and_corruption_is_detected() {
        let mut t = table(&["c/4/12/17", "c/4/13/0", "d/1/18446744073709551615/2"]);
        t.close(&mut FenceParams::new(&incarnation("c/4/12/17"), &[FOREIGN.to_owned()]).unwrap()).unwrap();

        let bytes = t.to_bytes();
        assert_eq!(AdmissionTable::from_bytes(&bytes).unwrap(), t);
        assert_eq!(
            AdmissionTable::from_bytes(&AdmissionTable::default().to_bytes()).unwrap(),
            AdmissionTable::default()
        );

        for at in 0..bytes.len() {
            let mut corrupted = bytes.clone();
            corrupted[at] ^= 1;
            assert!(
                AdmissionTable::from_bytes(&corrupted).is_err(),
                "{}",
                String::from_utf8_lossy(&corrupted)
            );
        }

        assert!(AdmissionTable::from_bytes(&bytes[..bytes.len() / 2]).is_err());
    }

    #[test]
    fn table_from_first_release_is_readable() {
        let table = AdmissionTable::from_bytes(
            b"{\"version\":1,\"fenced\":[{\"cluster\":\"alpha\",\"node\":3,\"last\":[[1797856782,3]],\"initiators\":\
              [\"iqn.2001-04.com.example:foreign3\"]}],\"seen\":[]}\ncrc32c ddbbc371\n",
        );

        let table = table.unwrap();
        assert_eq!(latest_refused(&table), [(1_797_856_782, 3)]);

        let foreign = IscsiName::parse("iqn.2001-04.com.example:foreign3").unwrap();
        assert_eq!(table.admits(None, &foreign), Err(FencedReason::Initiator));
    }

    #[test]
    fn fenced_nodes_and_initiators_are_bounded() {
        let mut t = AdmissionTable::default();
        for n in 0..FENCED_NODES_MAX {
            t.close(&mut FenceParams::new(&incarnation(&format!("c/{n}/1/1")), &[]).unwrap()).unwrap();
        }

        assert!(t.close(&mut FenceParams::new(&incarnation("d/1/1/1"), &[]).unwrap()).is_err());
        t.close(&mut FenceParams::new(&incarnation("c/1/2/2"), &[]).unwrap()).unwrap();

        let names: Vec<String> = (0..=FENCED_INITIATORS_MAX).map(|n| format!("{FOREIGN}{n}")).collect();
        assert!(FenceParams::new(&incarnation("c/1/2/2"), &names).is_err());
    }
}
