//! Decides whether this node may keep its quorum device.
//!
//! Separate threads renew the witness's vote and the quorum disk's heartbeat. If they continued while the cluster thread is stuck,
//! this node would serve nothing and still prevent its peer from taking over. They therefore call [`Liveness::problem`] before each
//! renewal.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::lock;
use runtime::health::{FailureScope, Probe, ProbeSubject};

/// The cluster thread reports progress at least this often.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum stall timeout, so that a short `token` timeout does not make a busy host look stalled.
const STALL_TIMEOUT_MIN: Duration = Duration::from_secs(3);
/// How long a healthy verdict from the daemon is cached, because computing a verdict reads every health probe.
const VERDICT_LIFETIME: Duration = Duration::from_secs(1);

/// Returns the daemon's reason for this node to release its quorum device, if there is one.
pub type NodeProblem = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// Creates a health probe for a thread that can recover from a stall only through a restart of the daemon.
pub(crate) fn thread_probe(name: &str, scope: FailureScope, stall_timeout: Duration) -> Probe {
    let remedy = "run `systemctl restart plinthd` on this node".into();
    Probe::new(ProbeSubject { name: name.into(), scope, stall_timeout, remedy })
}

/// Combines the cluster thread's progress with the daemon's health verdict.
pub(crate) struct Liveness {
    cluster_thread: Probe,
    node_problem: NodeProblem,
    healthy_at: Mutex<Option<Instant>>,
}

impl Liveness {
    /// Creates the monitor for a node that its peers declare dead after `deadtime` of silence.
    pub fn new(deadtime: Duration, node_problem: NodeProblem) -> Liveness {
        let timeout = deadtime.max(STALL_TIMEOUT_MIN) + HEARTBEAT_INTERVAL;
        let cluster_thread = thread_probe("the cluster thread", FailureScope::Node, timeout);
        Liveness { cluster_thread, node_problem, healthy_at: Mutex::default() }
    }

    /// Records that the cluster thread is making progress.
    pub fn record_progress(&self) {
        self.cluster_thread.set_oldest(Some(Instant::now()));
    }

    /// Records that the cluster thread has left the cluster gracefully.
    pub fn finish(&self) {
        self.cluster_thread.set_oldest(None);
    }

    /// Returns the reason why this node must not renew its hold on the quorum device, if there is one.
    pub fn problem(&self) -> Option<String> {
        let now = Instant::now();
        let reading = self.cluster_thread.read(now);
        if !reading.is_healthy() {
            return Some(reading.to_string());
        }
        if lock(&self.healthy_at).is_some_and(|at| now < at + VERDICT_LIFETIME) {
            return None;
        }

        let problem = (self.node_problem)();
        *lock(&self.healthy_at) = problem.is_none().then_some(now);
        problem
    }
}
