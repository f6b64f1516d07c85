//! Simulates storing and changing cluster.conf, and checks I10: a node's version never decreases, each version has one text, and
//! no node uses a refused text.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{Entropy, NodeId};
use ha_cluster::node::{
    Addresses, ConfChange, ConfJobKind, ConfRejection, ConfigurationJob, Node, StoredConf,
};
use ha_conf::ClusterConf;

use super::{ClusterEvent, ClusterSim, MS, Mutation, host};
use crate::{Failure, fail};

/// A host's cluster.conf and the pending writes to it.
#[derive(Debug)]
pub(super) struct ConfigFile {
    pub file: StoredConf,
    jobs: VecDeque<ConfigurationJob>,
}

impl ConfigFile {
    pub fn new(conf: &ClusterConf) -> ConfigFile {
        ConfigFile { file: StoredConf::of(conf), jobs: VecDeque::new() }
    }

    pub fn conf(&self) -> ClusterConf {
        ha_conf::parse(&self.file.text).unwrap_or_else(|e| panic!("invalid cluster.conf: {e:?}"))
    }

    fn write(&mut self, job: &ConfigurationJob) {
        match &job.kind {
            ConfJobKind::Prepare { record, .. } => {
                if let Some(record) = record {
                    self.file.record = record.clone();
                }
            }
            ConfJobKind::Install { text, record } => {
                self.file = StoredConf { text: text.clone(), record: record.clone() }
            }
            ConfJobKind::PersistRecord(record) => self.file.record = record.clone(),
        }
    }

    /// Simulates a crash in which only the first `arrived` pending jobs reach the disk. An `Install` job may write the file but not
    /// its record.
    pub fn crash(&mut self, arrived: usize) {
        for job in std::mem::take(&mut self.jobs).iter().take(arrived) {
            let record = self.file.record.clone();
            self.write(job);

            if arrived.is_multiple_of(2) && matches!(job.kind, ConfJobKind::Install { .. }) {
                self.file.record = record;
                break;
            }
        }
    }
}

/// All configuration texts that were accepted or refused.
#[derive(Debug, Default)]
pub(super) struct ConfigHistory {
    valid: BTreeMap<u64, String>,
    refused: BTreeSet<String>,
    /// The version that each node uses.
    active_versions: BTreeMap<NodeId, u64>,
    /// The proposed texts by node and incarnation, in ticket order.
    proposed: BTreeMap<(NodeId, u64), Vec<String>>,
    count: u64,
}

impl ConfigHistory {
    fn record_use(&mut self, id: NodeId, number: u64, text: &str) -> Result<(), Failure> {
        let before = self.active_versions.insert(id, number).unwrap_or(0);
        if number < before {
            fail!("node {id} went back to cluster.conf version {number} from version {before}");
        }

        if self.refused.contains(text) {
            fail!("node {id} uses cluster.conf version {number}, which was refused");
        }

        if self.valid.entry(number).or_insert_with(|| text.to_owned()) != text {
            fail!("node {id} and the other nodes have different texts for cluster.conf version {number}");
        }
        Ok(())
    }

    fn record_rejection(&mut self, text: String) -> Result<(), Failure> {
        if let Some((number, _)) = self.valid.iter().find(|(_, t)| **t == text) {
            fail!("cluster.conf version {number} is in use, but it was refused");
        }

        self.refused.insert(text);
        Ok(())
    }
}

impl ClusterSim {
    /// Makes a node propose a new configuration, and possibly a second node concurrently.
    pub(super) fn propose_configs(&mut self, node: NodeId, other: u32, random_value: u32) {
        self.propose_change(node, random_value as usize);
        if let Some(other) = self.ids().into_iter().find(|id| id.0 == other) {
            self.propose_change(other, random_value as usize / 2);
        }
    }

    fn propose_change(&mut self, id: NodeId, random_value: usize) {
        let host = &self.hosts[&id];
        let Some(node) = host.node.as_ref().filter(|_| host.paused_until <= self.now()) else { return };
        let mut conf = node.conf().clone();
        conf.version += 1 + random_value as u64 % 2;

        let n = random_value / 8 % conf.nodes.len();

        // Do not change the votes of the node that gets reinstalled. If it had as many votes as all other nodes together, they
        // would wait for an operator.
        let is_reinstalled = self.scenario.reinstalls && n == conf.nodes.len() - 1;
        if !conf.cman.two_node && random_value % 4 < 2 && !is_reinstalled {
            conf.nodes[n].votes = 1 + random_value as u32 / 4 % 2;
        }

        self.texts.count += 1;
        let text = format!("{}<!-- {} -->\n", ha_conf::write(&conf), self.texts.count);

        // Tickets start at 1 in each incarnation.
        self.texts.proposed.entry((id, host.incarnation)).or_default().push(text.clone());
        self.trace_event("configure", &[u64::from(id.0), conf.version, self.texts.count]);
        self.with(id, |n, cx| n.propose(cx, text));
    }

    pub(super) fn configure(&mut self, id: NodeId, job: ConfigurationJob) {
        let after = self.random.below(5 * MS);
        if let (Some(Mutation::WriteEarly), ConfJobKind::Prepare { record: Some(record), .. }) =
            (self.mutation, &job.kind)
            && let Some(prepared) = &record.prepared
        {
            self.host_mut(id).files.file.text.clone_from(&prepared.text);
        }

        let host = self.host_mut(id);
        host.files.jobs.push_back(job);

        let incarnation = host.incarnation;
        let waiting = host.files.jobs.len() as u64;
        self.push(after + waiting * 5 * MS, ClusterEvent::Configured { node: id, incarnation });
    }

    /// Completes or fails a host's oldest configuration job.
    pub(super) fn configured(&mut self, id: NodeId) {
        let full = self.random.below(40) == 0;
        let paths = self.paths;
        let Some(job) = self.host_mut(id).files.jobs.pop_front() else { return };

        let result = if full {
            Err("no space left on device".to_owned())
        } else {
            self.host_mut(id).files.write(&job);
            Ok(match &job.kind {
                ConfJobKind::Prepare { conf, .. } => host::addresses(conf, paths),
                ConfJobKind::Install { .. } | ConfJobKind::PersistRecord(_) => Addresses::new(),
            })
        };

        self.with(id, |n, cx| n.configured(cx, job.number, result));
    }

    /// Checks the result of a proposal. If it was accepted, all members of the proposer's view must have the text. If it was rejected,
    /// no node may ever use the text.
    pub(super) fn check_proposal_result(
        &mut self,
        id: NodeId,
        ticket: u64,
        result: &Result<ConfChange, ConfRejection>,
    ) {
        let incarnation = self.hosts[&id].incarnation;
        let kind = match result {
            Ok(change) => change.to << 8,
            Err(ConfRejection::Busy(_)) => 1,
            Err(ConfRejection::Text(_)) => 2,
            Err(ConfRejection::Refused(_) | ConfRejection::OutcomeUnknown(_)) => 3,
        };

        self.trace_event("reply", &[u64::from(id.0), ticket, kind]);
        let proposed =
            self.texts.proposed.get(&(id, incarnation)).and_then(|all| all.get(ticket as usize - 1)).cloned();
        let Some(text) = proposed else { return };

        let checked = match result {
            Ok(change) if change.deferred.is_empty() => self.check_all_have_version(id, change.to),
            Ok(_) => Ok(()),
            Err(ConfRejection::OutcomeUnknown(_)) => Ok(()),
            Err(_) => self.texts.record_rejection(text),
        };

        self.check(checked);
    }

    fn check_all_have_version(&self, id: NodeId, version: u64) -> Result<(), Failure> {
        // A node that joins in the next view receives the text before it participates.
        let view = self.hosts[&id].reported_view.as_ref();
        for member in view.into_iter().flat_map(|v| v.active()) {
            // A node that must discard its state does not participate, and receives the text afterwards.
            let active = self.hosts[&member].node.as_ref().filter(|n| n.is_active());
            let has = active.map_or(u64::MAX, |n| n.conf().version);
            if has < version {
                fail!(
                    "node {id} reports that all nodes have cluster.conf version {version}, but node {member} has version {has}"
                );
            }
        }

        Ok(())
    }

    /// If the node has switched to another version of cluster.conf, records the switch and checks it.
    pub(super) fn check_active_config(&mut self, id: NodeId) {
        let Some(node) = &self.hosts[&id].node else { return };
        let number = node.conf().version;
        if self.texts.active_versions.get(&id) != Some(&number) {
            let result = self.texts.record_use(id, number, node.text());
            self.trace_event("config version", &[u64::from(id.0), number]);
            self.check(result);
        }
    }

    pub(super) fn all_use_same_config(&self) -> bool {
        let texts = || self.hosts.values().filter_map(|m| m.node.as_ref()).map(Node::text);
        texts().all(|text| Some(text) == texts().next())
    }
}
