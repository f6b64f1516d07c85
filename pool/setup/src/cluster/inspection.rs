//! Fetches the inventories of hosts, with the doctor's findings.
use anyhow::{Context as _, Result};
use base::SharedSort;
use pool_api::procedures::{self, Node, NodeDisk};

use crate::cluster::doctor::{self, Member, Report, Role, Topology};
use crate::cluster::hosts::{SetupHosts, SetupRequest};
use crate::cluster::steps::Host;
use crate::cluster::survey;

impl SetupHosts {
    /// The nodes of this host's cluster, with this host first. Without a cluster, that is the only one.
    pub fn cluster_nodes(&self) -> Result<Vec<Host>> {
        let mut nodes = Vec::new();
        if ha_engine::cluster::is_configured(self.root()) {
            nodes.extend(
                ha_engine::cluster::configured(self.root())?.nodes.iter().map(|node| self.host(&node.name)),
            );
        }

        if !nodes.iter().any(|node| node.is_local) {
            nodes.push(Host::local());
        }
        nodes.shared_sort_by_key(|node| !node.is_local);
        Ok(nodes)
    }

    /// The disks of a host.
    pub fn disks(&self, host: &Host) -> Result<Vec<NodeDisk>> {
        Ok(self.call::<Node>(host, &SetupRequest::Inventory).with_context(|| host.name.clone())?.disks)
    }

    /// Forgets a host's missing disk.
    pub fn forget_disk(&self, host: &Host, path: &str) -> Result<()> {
        self.call::<Vec<String>>(host, &SetupRequest::ForgetMissingDisk(path.to_owned())).map(drop)
    }

    /// Examines and checks each host, concurrently.
    pub fn inspect(&self, hosts: &[Host]) -> Vec<Node> {
        self.map(hosts, |host| {
            let member = Member { host: host.clone(), role: Role::Target, names: Vec::new() };
            let mut report = Report::default();

            let node = match report.reply(&member, self.call::<Node>(host, &SetupRequest::Inventory)) {
                Some(node) => {
                    report = doctor::check(self, &Topology { members: vec![member], ..Topology::default() });
                    node
                }
                None => Node {
                    error: report.findings.first().map(|finding| finding.problem.clone()),
                    ..Node::default()
                },
            };

            let findings = report.findings.into_iter().map(Into::into).collect();
            Node { name: host.name.clone(), local: host.is_local, findings, ..node }
        })
    }
}

impl From<survey::Finding> for procedures::Finding {
    fn from(survey::Finding { severity, host, check, problem, fix }: survey::Finding) -> procedures::Finding {
        let severity = match severity {
            survey::Severity::Error => procedures::Severity::Error,
            survey::Severity::Warning => procedures::Severity::Warning,
            survey::Severity::Note => procedures::Severity::Note,
        };

        procedures::Finding { severity, node: host, check, problem, fix }
    }
}
