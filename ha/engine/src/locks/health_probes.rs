//! The lock manager's health probes: one for its thread, and one for each member that it has no connection to.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use base::{Mono, NodeId};
use runtime::health::{FailureScope, Probe, ProbeSubject};

use crate::locks::links::PORT;

/// How often the connections are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const THREAD_STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a member may be disconnected before it is reported. This is longer than a connection attempt and its handshake.
const DISCONNECTED_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct HealthProbes {
    /// The probe of the lock manager's thread. A stall counts as a failure of the whole node, because it blocks every node that shares
    /// a lockspace with this node.
    pub thread: Probe,
    disconnected: BTreeMap<NodeId, Probe>,
    next_check: Mono,
}

impl HealthProbes {
    pub fn new() -> HealthProbes {
        let thread = Probe::new(ProbeSubject {
            name: "the lock manager's thread".into(),
            scope: FailureScope::Node,
            stall_timeout: THREAD_STALL_TIMEOUT,
            remedy: "restart the daemon with `systemctl restart plinthd`".into(),
        });
        HealthProbes { thread, disconnected: BTreeMap::new(), next_check: Mono::ZERO }
    }

    /// Whether [`HealthProbes::set_disconnected`] is due.
    pub fn is_due(&self, now: Mono) -> bool {
        now >= self.next_check || !self.disconnected.is_empty()
    }

    /// Records which members of this node's lockspaces have no connection to it.
    pub fn set_disconnected(&mut self, now: Mono, members: &BTreeSet<NodeId>) {
        self.next_check = now + CHECK_INTERVAL;
        self.disconnected.retain(|node, _| members.contains(node));

        for &node in members {
            self.disconnected.entry(node).or_insert_with(|| {
                let probe = Probe::new(ProbeSubject {
                    name: format!("the lock manager of node {node}"),
                    scope: FailureScope::Report,
                    stall_timeout: DISCONNECTED_TIMEOUT,
                    remedy: format!(
                        "lock requests are blocked; open TCP port {PORT} between the nodes, or remove that node with `fence_node NAME`"
                    ),
                });

                probe.set_oldest(Some(Instant::now()));
                probe
            });
        }
    }
}
