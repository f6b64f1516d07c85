//! What a pool's nodes know about each other. Each standby sends a report to the serving node, whose reply has the namespaces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Entropy;
use pool_catalog::{ErrorKind, PoolResult};
use serde::{Deserialize, Serialize};
use target_engine::SizeLease;

use super::table::NamespaceTable;

const VERSION: u32 = 1;
/// A report with more hosts is sent in parts, so that each fits into a message.
const HOSTS_PER_REQUEST: usize = 64;
/// After this time without a report, a node counts as down.
const REPORT_LIFETIME: Duration = Duration::from_secs(20);
/// For this long after a request, a standby may report the sizes in its reply.
pub(super) const SIZE_LEASE: Duration = Duration::from_secs(3);

/// A node's part in a pool.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct NodeReport {
    /// Where hosts should connect to it.
    pub portals: Vec<SocketAddr>,
    /// The NQN of each host that has done so, with the node's and the host's address on each path.
    pub paths: BTreeMap<String, BTreeSet<(IpAddr, IpAddr)>>,
    /// Why it does not listen on some of its addresses.
    pub failures: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Request {
    version: u32,
    node: String,
    report: NodeReport,
    /// Whether its paths add to those of the previous request.
    is_continued: bool,
    /// The stamp of the table that it has.
    stamp: Option<u64>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Reply {
    stamp: u64,
    /// `None` if the standby has it.
    table: Option<Arc<NamespaceTable>>,
    /// The portals of each node.
    portals: BTreeMap<String, Vec<SocketAddr>>,
}

/// What one node knows about a pool.
#[derive(Default)]
pub(super) struct PoolKnowledge {
    pub is_served: bool,
    /// The namespaces with a random stamp, as they were when this node last served the pool or heard of it.
    pub table: Option<(u64, Arc<NamespaceTable>)>,
    /// How long the sizes in `table` count while another node serves the pool.
    pub size_lease: SizeLease,
    /// The stamp that each standby has reported last.
    pub stamps: BTreeMap<String, Option<u64>>,
    pub own: NodeReport,
    /// The other nodes, each with the time of its report to this one. Only the portals are known of the rest.
    pub others: BTreeMap<String, (NodeReport, Option<Instant>)>,
}

impl PoolKnowledge {
    /// Returns whether the table has changed.
    pub fn serve(&mut self, table: NamespaceTable) -> bool {
        let has_changed = self.table.as_ref().is_none_or(|(_, old)| **old != table);
        if has_changed {
            self.table = Some((reactor::SystemEntropy.next_u64(), Arc::new(table)));
        }

        self.is_served = true;
        has_changed
    }

    /// Whether another node may still report the sizes of an older table.
    pub fn has_outdated_standby(&self) -> bool {
        let stamp = self.table.as_ref().map(|(stamp, _)| *stamp);

        self.others.iter().any(|(node, (_, time))| {
            self.stamps.get(node) != Some(&stamp) && time.is_none_or(|time| time.elapsed() < SIZE_LEASE)
        })
    }

    pub fn portals(&self) -> Vec<SocketAddr> {
        let reports = self.others.values().map(|(report, _)| report).chain([&self.own]);

        BTreeSet::from_iter(reports.flat_map(|report| &report.portals)).into_iter().copied().collect()
    }

    pub fn standbys(&self) -> BTreeMap<String, NodeReport> {
        let running = self
            .others
            .iter()
            .filter(|(_, (_, time))| time.is_some_and(|time| time.elapsed() < REPORT_LIFETIME));

        running.map(|(node, (report, _))| (node.clone(), report.clone())).collect()
    }

    /// The requests with this node's report.
    pub fn requests(&self, own_node: &str) -> Vec<Request> {
        let NodeReport { portals, paths, failures } = &self.own;
        let part = |number: usize| {
            let paths = paths.iter().skip(number * HOSTS_PER_REQUEST).take(HOSTS_PER_REQUEST);
            let paths = paths.map(|(host, paths)| (host.clone(), paths.clone())).collect();

            Request {
                version: VERSION,
                node: own_node.to_owned(),
                report: NodeReport { portals: portals.clone(), paths, failures: failures.clone() },
                is_continued: number > 0,
                stamp: self.table.as_ref().map(|(stamp, _)| *stamp),
            }
        };

        (0..paths.len().div_ceil(HOSTS_PER_REQUEST).max(1)).map(part).collect()
    }

    pub fn answer(&mut self, own_node: String, request: Request) -> PoolResult<Reply> {
        if request.version != VERSION {
            return Err(ErrorKind::Refused
                .error(format!("version {} of the NVMe report is unknown", request.version)));
        }

        let table = self.table.clone().filter(|_| self.is_served);
        let (stamp, table) = table.ok_or_else(|| ErrorKind::Unavailable.error("the pool has moved"))?;

        self.stamps.insert(request.node.clone(), request.stamp);
        let (report, time) = self.others.entry(request.node).or_default();
        *time = Some(Instant::now());
        match request.is_continued {
            true => report.paths.extend(request.report.paths),
            false => *report = request.report,
        }

        let others = self.others.iter().map(|(node, (report, _))| (node.clone(), report.portals.clone()));
        let portals = others.chain([(own_node, self.own.portals.clone())]).collect();
        Ok(Reply { stamp, table: (request.stamp != Some(stamp)).then_some(table), portals })
    }

    /// Returns whether the table has changed.
    pub fn learn(&mut self, own_node: &str, Reply { stamp, table, portals }: Reply) -> bool {
        // This node may have taken over since it asked.
        if self.is_served {
            return false;
        }

        let has_changed = table.is_some();
        self.table = table.map(|table| (stamp, table)).or(self.table.take());
        self.others = portals
            .into_iter()
            .filter(|(node, _)| node != own_node)
            .map(|(node, portals)| (node, (NodeReport { portals, ..NodeReport::default() }, None)))
            .collect();
        has_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standby_reports_all_of_its_hosts_and_gets_the_table_once() {
        let node = |portal: &str| PoolKnowledge {
            own: NodeReport { portals: vec![portal.parse().unwrap()], ..NodeReport::default() },
            ..PoolKnowledge::default()
        };
        let (mut serving, mut standby) = (node("10.0.0.1:4420"), node("10.0.0.2:4420"));
        standby.own.paths.extend((0..150).map(|number| (format!("nqn.{number}"), BTreeSet::new())));
        serving.serve(NamespaceTable::default());

        for has_table in [true, false] {
            for request in standby.requests("b") {
                let reply = serving.answer("a".into(), request).unwrap();
                assert_eq!(reply.table.is_some(), has_table);
                assert_eq!(serving.has_outdated_standby(), has_table);
                standby.learn("b", reply);
            }
        }

        assert_eq!(serving.standbys()["b"].paths, standby.own.paths);
        assert_eq!((standby.portals().len(), standby.table), (2, serving.table));
    }
}
