//! Checks in the background that this node can fence the other members, so that `plinth status` reports a broken device before a
//! failure exposes it.
//!
//! The frequent check asks built-in agents for their status, and verifies that the programs of external ones exist. Those are
//! asked only hourly, and not while the membership changes: many power switches accept one session at a time, so a check could
//! delay a real fence.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{Mono, NodeId};
use ha_cluster::node::{DeviceAction, FenceRun, Node, Registrations};
use ha_conf::Parameters;
use runtime::task;

use super::{BuiltInFencer, fence_agents};
use super::{FenceAgentError, shared_disks};

/// The delay between a change of the configuration or the members and the next check.
const SETTLE_DELAY: Duration = Duration::from_secs(1);
/// The least such delay for [`CheckKind::External`]. Each node adds its own, so that they do not meet at a switch.
const EXTERNAL_SETTLE_DELAY: Duration = Duration::from_secs(600);
const EXTERNAL_DELAY_PER_NODE: Duration = Duration::from_secs(60);
/// The minimum interval between comparisons of the member list. The cluster thread calls [`FenceMonitor::poll`] for every datagram.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of consecutive failed checks before a problem is reported. One failure may only mean that a server is restarting.
const FAILURES_TO_REPORT: u32 = 3;

/// What a monitor checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum CheckKind {
    /// Everything that does not contact an external agent's device.
    #[default]
    Frequent,
    /// Those devices.
    External,
}

impl CheckKind {
    /// The delay until the next check. A switch may lock an account whose logins fail too often.
    fn interval(self, is_failing: bool) -> Duration {
        Duration::from_secs(match (self, is_failing) {
            (CheckKind::Frequent, false) => 30,
            (CheckKind::Frequent, true) => 1,
            (CheckKind::External, false) => 3600,
            (CheckKind::External, true) => 300,
        })
    }

    /// The timeout for one device.
    fn timeout(self) -> Duration {
        Duration::from_secs(if self == CheckKind::Frequent { 5 } else { 30 })
    }
}

/// The schedule and results of the background fence device checks.
#[derive(Debug, Default)]
pub(super) struct FenceMonitor {
    kind: CheckKind,
    /// The `config_version` and the members that the results apply to.
    scope: (u64, Vec<NodeId>),
    next_poll: Mono,
    next_check: Mono,
    is_running: bool,
    consecutive_failures: u32,
    problems: Vec<String>,
}

/// The result of one check of all devices.
pub(super) struct FinishedCheck {
    scope: (u64, Vec<NodeId>),
    problems: Vec<String>,
}

/// Returns the usable members other than this node. The list is empty unless this node could fence now.
fn peers(node: &Node) -> Vec<NodeId> {
    let view = node.view().filter(|view| view.quorate && node.is_usable(node.me()));
    view.into_iter()
        .flat_map(ha_cluster::node::View::active)
        .filter(|&id| id != node.me() && node.is_usable(id))
        .collect()
}

/// Returns one status request for each device that fences one of `peers`, and a message for each misconfigured device.
fn status_requests(node: &Node, peers: &[NodeId], limit: Duration) -> (Vec<FenceRun>, Vec<String>) {
    let conf = node.conf();
    let by = node.incarnation();
    let mut devices: BTreeMap<&str, (NodeId, Parameters)> = BTreeMap::new();
    let mut problems = Vec::new();

    for peer in peers.iter().filter_map(|&id| conf.node(id)) {
        for device in peer.methods.iter().filter(|m| conf.is_automatic(m)).flat_map(|m| &m.devices) {
            match conf.fence_request(peer, device) {
                Ok(request) => drop(devices.entry(&device.name).or_insert((peer.id, request.parameters))),
                Err(error) => problems.push(format!(
                    "fence device {} cannot fence {}: {}; correct cluster.conf, and apply it with `ccs_tool update FILE`",
                    device.name, peer.name, ha_conf::fence_agent::sanitize(&error.to_string())
                )),
            }
        }
    }

    let registrations =
        Registrations { other_disks: node.fencing().other_disks(), ..Registrations::default() };
    let request = |(device, (node, parameters)): (&str, _)| FenceRun {
        id: 0,
        device: device.to_owned(),
        parameters,
        verb: DeviceAction::Status,
        node,
        epoch: by.epoch,
        incarnation: None,
        power: false,
        by: by.clone(),
        limit,
        cluster_id: conf.cluster_id(),
        has_seen_all: false,
        other_keys: conf.other_reservation_keys(node),
        registrations: registrations.clone(),
    };

    (devices.into_iter().map(request).collect(), problems)
}

fn check(root: &base::Root, run: &FenceRun, agent: &BuiltInFencer) -> Option<String> {
    let check = |run: &FenceRun| {
        agent(run, "").unwrap_or_else(|| fence_agents::check_external(run).map_err(FenceAgentError::failed))
    };

    Some(describe(run, &shared_disks::with_current_names(root, run, check).err()?))
}

fn describe(run: &FenceRun, error: &dyn std::fmt::Display) -> String {
    let device = &run.device;
    let error = ha_conf::fence_agent::sanitize(&error.to_string());

    format!("fence device {device} cannot fence: {error}; repair it, then run `plinth fence --drill`")
}

impl FenceMonitor {
    pub fn new(kind: CheckKind) -> FenceMonitor {
        FenceMonitor { kind, ..FenceMonitor::default() }
    }

    /// Returns one message for each device that keeps failing.
    pub fn problems(&self) -> &[String] {
        if self.consecutive_failures >= FAILURES_TO_REPORT { &self.problems } else { &[] }
    }

    /// Starts a check on its own thread, if one is due. The caller must pass its result to [`FenceMonitor::finish_check`].
    pub fn poll(
        &mut self,
        now: Mono,
        root: &base::Root,
        node: &Node,
        agent: &BuiltInFencer,
        on_done: impl FnOnce(FinishedCheck) + Send + 'static,
    ) {
        if now < self.next_poll {
            return;
        }
        self.next_poll = now + POLL_INTERVAL;
        let scope = (node.conf().version, peers(node));
        if scope != self.scope {
            // A new configuration may have repaired a device.
            let is_urgent =
                self.kind == CheckKind::Frequent || scope.0 != self.scope.0 && !self.problems.is_empty();
            let own_delay = EXTERNAL_SETTLE_DELAY + EXTERNAL_DELAY_PER_NODE * (node.me().0 % 16);

            self.scope = scope;
            self.next_check = now + if is_urgent { SETTLE_DELAY } else { own_delay };
        }
        if self.is_running || now < self.next_check {
            return;
        }
        let (mut requests, mut problems) = status_requests(node, &self.scope.1, self.kind.timeout());
        if self.kind == CheckKind::External {
            problems.clear();
        }
        for run in &mut requests {
            crate::cluster::witness::add_witness_addresses(run, node.conf());
        }

        if requests.is_empty() {
            return self.record_check_result(now, problems);
        }
        let agent = Arc::clone(agent);
        let scope = self.scope.clone();
        let root = root.clone();
        let kind = self.kind;
        let name_of = |run: &FenceRun| node.conf().node(run.node).map(|peer| peer.name.clone());
        let requests = Vec::from_iter(requests.into_iter().filter_map(|run| Some((name_of(&run)?, run))));

        let body = move || {
            problems.extend(requests.iter().filter_map(|(name, run)| match kind {
                CheckKind::Frequent => check(&root, run, &agent),
                CheckKind::External => Some(describe(run, &fence_agents::query_external(run, name).err()?)),
            }));
            on_done(FinishedCheck { scope, problems });
        };
        match task::detach("fence-check", body) {
            Ok(()) => self.is_running = true,
            Err(e) => {
                self.record_check_result(
                    now,
                    vec![format!("cannot start a thread to check the fence devices: {e}")],
                );
            }
        }
    }

    /// Records a check's result, unless the configuration or the members have changed since it began.
    pub fn finish_check(&mut self, now: Mono, check: FinishedCheck) {
        self.is_running = false;
        if self.scope == check.scope {
            self.record_check_result(now, check.problems);
        }
    }

    fn record_check_result(&mut self, now: Mono, problems: Vec<String>) {
        self.consecutive_failures =
            if problems.is_empty() { 0 } else { self.consecutive_failures.saturating_add(1) };

        if self.consecutive_failures == FAILURES_TO_REPORT {
            for problem in problems.iter() {
                tracing::warn!("{problem}");
            }
        }

        self.next_check = now + self.kind.interval(!problems.is_empty());
        self.problems = problems;
    }
}
