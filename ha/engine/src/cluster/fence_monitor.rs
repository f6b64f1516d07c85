//! Checks in the background that this node can fence the other members, so that `plinth status` reports a broken device before a
//! failure exposes it.
//!
//! Built-in agents are asked for their status. For an external agent, the check only verifies that the program exists: many power
//! switches accept one session at a time, and a check must never delay a real fence.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{Mono, NodeId};
use ha_cluster::node::{DeviceAction, FenceRun, Node, Registrations};
use ha_conf::Parameters;
use runtime::task;

use super::{BuiltInFencer, fence_agents};
use super::{FenceAgentError, shared_disks};

/// The interval between checks while all devices work.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between checks while a device is failing.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The minimum interval between comparisons of the member list. The cluster thread calls [`FenceMonitor::poll`] for every datagram.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout for one device.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of consecutive failed checks before a problem is reported. One failure may only mean that a server is restarting.
const FAILURES_TO_REPORT: u32 = 3;

/// The schedule and results of the background fence device checks.
#[derive(Debug, Default)]
pub(super) struct FenceMonitor {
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
fn status_requests(node: &Node, peers: &[NodeId]) -> (Vec<FenceRun>, Vec<String>) {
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
        limit: CHECK_TIMEOUT,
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
    let error = shared_disks::with_current_names(root, run, check).err()?.to_string();

    let device = &run.device;
    let error = ha_conf::fence_agent::sanitize(&error);
    Some(format!("fence device {device} cannot fence: {error}; repair it, then run `plinth fence --drill`"))
}

impl FenceMonitor {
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
            self.scope = scope;
            self.next_check = now + RETRY_DELAY;
        }
        if self.is_running || now < self.next_check {
            return;
        }
        let (mut requests, mut problems) = status_requests(node, &self.scope.1);
        for run in &mut requests {
            crate::cluster::witness::add_witness_addresses(run, node.conf());
        }

        if requests.is_empty() {
            return self.record_check_result(now, problems);
        }
        let agent = Arc::clone(agent);
        let scope = self.scope.clone();
        let root = root.clone();
        let body = move || {
            problems.extend(requests.iter().filter_map(|run| check(&root, run, &agent)));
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

        self.next_check = now + if problems.is_empty() { CHECK_INTERVAL } else { RETRY_DELAY };
        self.problems = problems;
    }
}
