//! The inputs and the output of planning.
use std::net::IpAddr;

use super::spec::{ReplicatedSpec, Workload};
use crate::cluster::facts::HostFacts;
use crate::cluster::steps::{Host, Plan};

/// One of the two nodes.
pub(super) struct Node<'a> {
    pub host: Host,
    pub facts: &'a HostFacts,
    /// Its address on the route between the nodes.
    pub ip: IpAddr,
    /// The volume that `facts` and the following fields refer to.
    pub volume: usize,
    /// Its disk on the command line.
    pub disk: &'a str,
    /// Whether that disk already belongs to the resource.
    pub has_replica: bool,
}

impl Node<'_> {
    /// The current name of its disk.
    pub fn current_disk(&self) -> &str {
        self.facts.disk.renamed_to.as_deref().unwrap_or(self.disk)
    }

    pub fn has_address(&self, ip: IpAddr) -> bool {
        self.ip == ip || self.facts.interfaces.iter().any(|own| own.ip == ip && !ip.is_loopback())
    }
}

pub(super) struct Planner<'a> {
    pub spec: &'a ReplicatedSpec,
    pub workload: &'a dyn Workload,
    /// This host and its peer.
    pub nodes: &'a [Node<'a>; 2],
    /// The same for each volume.
    pub volumes: &'a [[Node<'a>; 2]],
    pub witness: Option<(Host, &'a HostFacts)>,
    pub plan: Plan,
}
