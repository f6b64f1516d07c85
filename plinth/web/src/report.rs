//! One host's complete report, for its own web UI or that of another host.

use serde::{Deserialize, Serialize};

use crate::api::{
    Balancer, Cluster, Disk, FileSystem, LockWait, Machine, Problem, Replica, Service, Target, Topic,
    TopicKind,
};
use crate::facts::Group;
use crate::station::Station;
use crate::{is_encrypted, lock, members, storage};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Identifies the reporting server; see [`Station::instance`].
    pub instance: String,
    /// The host's node name in its cluster.
    pub node: Option<String>,
    pub page: Option<String>,
    pub version: String,
    pub uptime_s: Option<u64>,
    pub engines: Vec<String>,
    /// The problems on this host.
    pub degraded: Vec<String>,
    /// Whether some of the data is stale; see [`Station::is_behind`].
    pub is_behind: bool,
    pub common: Option<Common>,
    pub replicas: Vec<Replica>,
    pub groups: Vec<Group>,
    pub file_systems: Vec<FileSystem>,
    pub targets: Vec<Target>,
    pub disks: Vec<Disk>,
    pub balancers: Vec<Balancer>,
}

/// The cluster-wide state, as this node sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Common {
    pub cluster: Cluster,
    pub nodes: Vec<Machine>,
    pub problems: Vec<Problem>,
    pub services: Vec<Service>,
    pub lock_waits: Vec<LockWait>,
}

pub fn topic(kind: TopicKind, machine: &str, name: &str) -> Topic {
    Topic { kind, machine: machine.to_owned(), name: name.to_owned() }
}

impl Report {
    /// Builds the report. `me` is the requester's name for this host.
    pub fn of(station: &Station, me: &str) -> Report {
        let silent = station.silent_parts().into_values().chain(station.timeline.problem());
        let is_behind = station.is_behind();
        let facts = lock(&station.facts);
        let common = facts.view.as_ref().map(|view| {
            let (nodes, problems) = members::nodes(&facts, view, me);
            let (services, lock_waits) =
                (members::services(&facts, me), members::lock_waits(&facts, view, me));
            Common { cluster: members::cluster(view, me), nodes, problems, services, lock_waits }
        });
        let status = || facts.status.iter();
        Report {
            instance: station.instance.clone(),
            node: facts.name.clone(),
            page: is_encrypted(station.options.address).then(|| station.url(me)),
            version: env!("CARGO_PKG_VERSION").into(),
            uptime_s: facts.status.as_ref().map(|status| status.uptime_s),
            engines: status()
                .flat_map(|s| &s.engines)
                .filter(|e| e.running)
                .map(|e| e.engine.clone())
                .collect(),
            degraded: status().flat_map(|status| status.degraded.clone()).chain(silent).collect(),
            is_behind,
            common,
            replicas: storage::replicas(&facts, me),
            groups: storage::groups(&facts, me),
            file_systems: storage::file_systems(&facts, me),
            targets: storage::targets(&facts, me),
            disks: storage::disks(&facts, me),
            balancers: storage::balancers(&facts, me),
        }
    }

    /// Reduces the report to what a node reveals to a cluster that it serves but does not belong to.
    pub fn for_guests(self) -> Report {
        let Report { instance, version, uptime_s, engines, is_behind, targets, .. } = self;
        Report { instance, version, uptime_s, engines, is_behind, targets, ..Report::default() }
    }

    /// Whether the report contains this topic. Only names that pass this check reach a command.
    pub fn has(&self, wanted: &Topic) -> bool {
        let common = || self.common.iter();
        let sides = self.replicas.iter().flat_map(|replica| &replica.sides);
        let mounts = self.file_systems.iter().flat_map(|system| &system.mounts);
        let mut all = (common().map(|common| &common.cluster.explain))
            .chain(common().flat_map(|common| &common.nodes).map(|node| &node.explain))
            .chain(common().flat_map(|common| &common.services).map(|service| &service.explain))
            .chain(sides.map(|side| &side.explain))
            .chain(self.groups.iter().map(|group| &group.group.explain))
            .chain(mounts.map(|mount| &mount.explain))
            .chain(self.targets.iter().map(|target| &target.explain))
            .chain(self.disks.iter().map(|disk| &disk.explain))
            .chain(self.balancers.iter().map(|balancer| &balancer.explain));
        // These topics take no name. A lock wait has often ended by the time it is requested.
        matches!(wanted.kind, TopicKind::Machine | TopicKind::Locks) || all.any(|known| known == wanted)
    }
}
