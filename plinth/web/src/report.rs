//! One host's complete report, for its own web UI or that of another host.

use serde::{Deserialize, Serialize};

use crate::api::{
    Balancer, Cluster, Disk, ExplainTopic, FileSystem, LockWait, Machine, Problem, Replica, Service, Target,
    TopicKind,
};
use crate::facts::IdentifiedGroup;
use crate::status_cache::StatusCache;
use crate::{cluster_view, is_encrypted, lock, storage_view};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostReport {
    /// Identifies the reporting server; see [`StatusCache::instance`].
    pub instance: String,
    /// The host's node name in its cluster.
    pub node: Option<String>,
    pub page: Option<String>,
    pub version: String,
    pub uptime_s: Option<u64>,
    pub engines: Vec<String>,
    /// The problems on this host.
    pub degraded: Vec<String>,
    /// Whether some of the data is stale; see [`StatusCache::is_behind`].
    pub is_behind: bool,
    pub common: Option<ClusterReport>,
    pub replicas: Vec<Replica>,
    pub groups: Vec<IdentifiedGroup>,
    pub file_systems: Vec<FileSystem>,
    pub targets: Vec<Target>,
    pub disks: Vec<Disk>,
    pub balancers: Vec<Balancer>,
}

/// The cluster-wide state, as this node sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterReport {
    pub cluster: Cluster,
    pub nodes: Vec<Machine>,
    pub problems: Vec<Problem>,
    pub services: Vec<Service>,
    pub lock_waits: Vec<LockWait>,
}

impl HostReport {
    /// Builds the report. `me` is the requester's name for this host.
    pub fn of(cache: &StatusCache, me: &str) -> HostReport {
        let cache_problems = cache
            .unresponsive_subsystems()
            .into_values()
            .chain(cache.timeline.problem())
            .chain(cache.history.problem());
        let is_behind = cache.is_behind();
        let facts = lock(&cache.facts);
        let common = facts.view.as_ref().map(|view| {
            let (nodes, problems) = cluster_view::nodes(&facts, view, me);
            let services = cluster_view::services(&facts, me);
            let lock_waits = cluster_view::lock_waits(&facts, view, me);
            ClusterReport { cluster: cluster_view::cluster(view, me), nodes, problems, services, lock_waits }
        });

        let status = || facts.status.iter();
        HostReport {
            instance: cache.instance.clone(),
            node: facts.name.clone(),
            page: is_encrypted(cache.options.address).then(|| cache.url(me)),
            version: env!("CARGO_PKG_VERSION").into(),
            uptime_s: facts.status.as_ref().map(|status| status.uptime_s),
            engines: status()
                .flat_map(|s| &s.engines)
                .filter(|e| e.running)
                .map(|e| e.engine.clone())
                .collect(),
            degraded: status().flat_map(|status| status.degraded.clone()).chain(cache_problems).collect(),
            is_behind,
            common,
            replicas: storage_view::replicas(&facts, me),
            groups: storage_view::groups(&facts, me),
            file_systems: storage_view::file_systems(&facts, me),
            targets: storage_view::targets(&facts, me),
            disks: storage_view::disks(&facts, me),
            balancers: storage_view::balancers(&facts, me),
        }
    }

    /// Reduces the report to what this host reveals to a cluster that it serves but does not belong to.
    pub fn for_client(self, cluster: &str) -> HostReport {
        let HostReport {
            instance, page, version, uptime_s, engines, is_behind, mut targets, degraded, ..
        } = self;

        targets.retain_mut(|target| {
            target.sessions.retain(|session| session.cluster.as_deref() == Some(cluster));
            !target.sessions.is_empty()
        });

        // A problem can name another cluster's target or disk.
        let summary = "this server has a problem; run `plinth status` on it";
        let degraded = degraded.first().map(|_| summary.to_owned()).into_iter().collect();

        HostReport {
            instance,
            page,
            version,
            uptime_s,
            engines,
            degraded,
            is_behind,
            targets,
            ..HostReport::default()
        }
    }

    /// Whether the report contains this topic. Only names that pass this check reach a command.
    pub fn has(&self, requested: &ExplainTopic) -> bool {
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

        // Host and lock topics are always accepted, because their commands take no name. Also, a lock wait has often ended by the time
        // its explanation is requested.
        matches!(requested.kind, TopicKind::Host | TopicKind::Locks) || all.any(|known| known == requested)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::TargetSession;

    #[test]
    fn client_cluster_sees_only_its_own_sessions_and_their_targets() {
        let target = |name: &str, clusters: &[Option<&str>]| {
            let session = |cluster: &Option<&str>| TargetSession {
                cluster: cluster.map(str::to_owned),
                ..TargetSession::default()
            };
            Target {
                name: name.into(),
                sessions: clusters.iter().map(session).collect(),
                ..Target::default()
            }
        };
        let report = HostReport {
            node: Some("rival1".into()),
            degraded: vec!["rival-ledger is offline".into()],
            targets: vec![
                target("shared", &[Some("own"), Some("rival"), None]),
                target("rival-ledger", &[Some("rival")]),
                target("rival-idle", &[]),
            ],
            ..HostReport::default()
        };

        let shown = report.for_client("own");

        assert_eq!(shown.targets, [target("shared", &[Some("own")])]);
        assert_eq!(shown.degraded.len(), 1);
        assert!(!serde_json::to_string(&shown).unwrap().contains("rival"));
    }
}
