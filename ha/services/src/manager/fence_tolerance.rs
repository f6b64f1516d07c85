//! Which nodes a fence may leave running, and how long their leases may lapse before their guards act ([`crate::manager::coverage`]).

use std::collections::BTreeSet;
use std::time::Duration;

use base::NodeId;
use ha_conf::{ClusterConf, ClusterNode, FenceKind, Method, MethodDevice};

/// The minimum tolerance. It lets a running daemon react to a loss of quorum first.
const TOLERANCE_MIN: Duration = Duration::from_secs(5);

/// The minimum tolerance with `two_node`, where the survivor has no lease during its peer's head start in the fence race.
const TWO_NODE_TOLERANCE_MIN: Duration = Duration::from_secs(8);

/// Returns the node's fence methods that leave it running.
pub fn storage_methods<'a>(conf: &'a ClusterConf, node: &'a ClusterNode) -> impl Iterator<Item = &'a Method> {
    let is_storage = move |device: &MethodDevice| {
        conf.declared_kind(node, &device.name) == Some(FenceKind::Fabric)
            || conf
                .parameters(device)
                .is_ok_and(|all| ha_conf::is_storage_fence_agent(ha_conf::agent_name(&all)))
    };

    node.methods
        .iter()
        .filter(move |method| conf.is_automatic(method) && method.devices.iter().all(is_storage))
}

/// The part of the coverage that depends on the cluster's fencing and quorum.
#[derive(Clone, Debug, Default)]
pub(crate) struct SelfFencing {
    /// The nodes that may still be running after they have been fenced.
    pub nodes: BTreeSet<NodeId>,
    /// How long a lease may lapse. A surviving node has none until its partition has quorum again.
    pub tolerance: Duration,
}

impl SelfFencing {
    pub fn of(conf: &ClusterConf) -> SelfFencing {
        let deadtime = Duration::from_millis(conf.timers.dead_after().into());
        let device_recovery = conf.quorumd.iter().map(|quorumd| match quorumd.witness {
            Some(_) if conf.nodes.len() > 2 => deadtime * 3,
            Some(_) => Duration::ZERO,
            None => Duration::from_millis(quorumd.recovery_ms()) + TOLERANCE_MIN,
        });

        let minimum = if conf.cman.two_node { TWO_NODE_TOLERANCE_MIN } else { TOLERANCE_MIN };
        let nodes = conf.nodes.iter().filter(|node| storage_methods(conf, node).next().is_some());

        SelfFencing {
            nodes: nodes.map(|node| node.id).collect(),
            tolerance: device_recovery.fold(minimum.max(deadtime * 2), Duration::max),
        }
    }
}
