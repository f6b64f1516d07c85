//! Derives the consequences of past failures, by Pacemaker's rules for primitives and by rgmanager's rules for resource trees.

use std::collections::BTreeMap;

use base::SharedSort;
use ha_conf::rm::{OnFail, Operation, Recovery, RestartLimit, Rm};

use crate::planner::placement::{ALL_NODES, NodeMask, only};
use crate::planner::reasons::PlacementReason;
use crate::planner::{Failure, PlannerState, Severity};

/// The consequences of all past failures.
#[derive(Default)]
pub(crate) struct FailureEffects {
    /// Each banned resource, and the nodes on which it may not run.
    pub bans: Vec<(usize, NodeMask, PlacementReason)>,
    /// The nodes that a failure put in standby, each with the resource that failed there.
    pub standby: Vec<(usize, usize)>,
    /// For each service and node, the time of the failure after which the service prefers any other node.
    pub avoided_since: BTreeMap<(usize, usize), u64>,
    /// The (independent subtree, node) pairs whose last failure exceeded the subtree's limit. Such a failure counts as a failure of
    /// the whole service.
    pub escalated: Vec<(usize, usize)>,
    pub recheck_ms: Option<u64>,
}

/// Returns the resource of a tree that is restarted when `resource` fails: the nearest enclosing independent subtree, or else the
/// root.
pub(crate) fn restart_scope(rm: &Rm, mut resource: usize) -> usize {
    while let Some(parent) = rm.resources[resource].needs.filter(|_| rm.resources[resource].subtree.is_none())
    {
        resource = parent;
    }
    resource
}

/// Evaluates all recorded failures. `index` maps resource names to indexes.
pub(crate) fn evaluate_failures(
    rm: &Rm,
    state: &PlannerState,
    index: &BTreeMap<&str, usize>,
) -> FailureEffects {
    let mut failure_effects = FailureEffects::default();
    let mut scopes: BTreeMap<(usize, usize), Vec<Failure>> = BTreeMap::new();

    for ((name, id), failures) in &state.failures {
        let node = rm.hosts.iter().position(|host| host.id == *id);
        let Some((&resource, node)) = index.get(name.as_str()).zip(node) else { continue };
        if rm.service_of(resource).tree.is_some() {
            let counted = failures.iter().filter(|failure| failure.operation != Operation::Stop);
            scopes.entry((restart_scope(rm, resource), node)).or_default().extend(counted);
        } else {
            failure_effects.apply_primitive_failures(rm, resource, node, failures, state.now_ms);
        }
    }

    // Iterate in reverse, so that each subtree escalates its failures before its root is evaluated. A subtree has a higher index than
    // its root.
    while let Some(((resource, node), mut failures)) = scopes.pop_last() {
        failures.shared_sort_by_key(|failure| failure.at_ms);
        let root = rm.service_of(resource).resources.start;
        if resource == root {
            failure_effects.apply_tree_failures(rm, root, node, &failures);
        } else {
            scopes
                .entry((root, node))
                .or_default()
                .extend(failure_effects.apply_subtree_failures(rm, resource, node, &failures));
        }
    }

    failure_effects
}

/// Returns the resources that, after a failure, stay stopped on all nodes until an administrator intervenes.
pub fn disabled_by_failures(rm: &Rm, state: &PlannerState) -> Vec<usize> {
    let index = rm.resources.iter().enumerate().map(|(at, resource)| (resource.name.as_str(), at)).collect();
    let bans = evaluate_failures(rm, state, &index).bans.into_iter();
    bans.filter(|(_, _, reason)| *reason == PlacementReason::DisabledByFailure)
        .map(|(resource, ..)| resource)
        .collect()
}

/// A ban that keeps a resource from running because of its past failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ban {
    /// An index into [`Rm::resources`].
    pub resource: usize,
    /// An index into [`Rm::hosts`], or `None` if the ban covers all nodes.
    pub host: Option<usize>,
}

/// Returns the bans that last until a cleanup, a `failure-timeout` or the node's next join.
pub fn bans(rm: &Rm, state: &PlannerState) -> Vec<Ban> {
    let index = rm.resources.iter().enumerate().map(|(at, resource)| (resource.name.as_str(), at)).collect();
    let FailureEffects { bans, standby, .. } = evaluate_failures(rm, state, &index);
    let host = |nodes: NodeMask| (nodes != ALL_NODES).then(|| nodes.trailing_zeros() as usize);
    let bans = bans.into_iter().map(|(resource, nodes, _)| Ban { resource, host: host(nodes) });

    bans.chain(standby.into_iter().map(|(host, resource)| Ban { resource, host: Some(host) })).collect()
}

/// Whether the last of `failures` needs more restarts than `restarts` allows.
fn exceeds_restart_limit(failures: &[Failure], restarts: RestartLimit) -> bool {
    let Some((last, max)) = failures.last().zip(restarts.max) else { return false };
    let counts = |failure: &&Failure| {
        failure.forgiven == last.forgiven
            && restarts.expire_ms.is_none_or(|ms| last.at_ms - failure.at_ms < ms)
    };

    failures.iter().rev().take_while(counts).nth(max).is_some()
}

impl FailureEffects {
    fn apply_primitive_failures(
        &mut self,
        rm: &Rm,
        index: usize,
        node: usize,
        mut failures: &[Failure],
        now_ms: u64,
    ) {
        let resource = &rm.resources[index];
        if let Some((timeout, last)) = resource.meta.failure_timeout_ms.zip(failures.last()) {
            let ends_ms = last.at_ms.saturating_add(timeout);
            if ends_ms <= now_ms {
                return;
            }

            self.recheck_ms = Some(self.recheck_ms.map_or(ends_ms, |other| other.min(ends_ms)));
            let gap =
                failures.windows(2).rposition(|pair| pair[1].at_ms.saturating_sub(pair[0].at_ms) >= timeout);
            failures = &failures[gap.map_or(0, |before| before + 1)..];
        }

        let on_fail = |failure: &Failure| resource.on_fail(failure.operation, failure.role);
        if failures.iter().any(|failure| on_fail(failure) == OnFail::Stop) {
            self.bans.push((index, ALL_NODES, PlacementReason::DisabledByFailure));
        }

        let counted =
            || failures.iter().filter(|failure| !failure.forgiven && on_fail(failure) != OnFail::Ignore);
        if counted().any(|failure| on_fail(failure) == OnFail::Standby) {
            self.standby.push((node, index));
        }

        if counted().any(|failure| failure.severity == Severity::Fatal) {
            self.bans.push((index, ALL_NODES, PlacementReason::NotConfigured));
        } else if counted().any(|failure| failure.severity == Severity::Hard) {
            self.bans.push((index, only(node), PlacementReason::HardError));
        } else if !rm.policy.retries_failed_starts
            && counted().any(|failure| failure.operation == Operation::Start)
        {
            self.bans.push((index, only(node), PlacementReason::StartFailed));
        } else if resource.meta.threshold.is_some_and(|threshold| counted().count() >= threshold) {
            self.bans.push((index, only(node), PlacementReason::Threshold { failures: counted().count() }));
        }
    }

    /// Evaluates a subtree's `failures`, and returns those that escalate to the service.
    fn apply_subtree_failures(
        &mut self,
        rm: &Rm,
        resource: usize,
        node: usize,
        failures: &[Failure],
    ) -> Vec<Failure> {
        let Some(subtree) = rm.resources[resource].subtree else { return Vec::new() };
        let is_over_limit = |&at: &usize| {
            failures[at].operation == Operation::Start
                || exceeds_restart_limit(&failures[..=at], subtree.restarts)
                || !subtree.critical && subtree.restarts.max.is_none()
        };

        let over_limit: Vec<usize> = (0..failures.len()).filter(is_over_limit).collect();
        if !subtree.critical {
            if over_limit.iter().any(|&at| !failures[at].forgiven) {
                self.bans.push((resource, only(node), PlacementReason::NonCriticalFailed));
            }
            return Vec::new();
        }

        if over_limit.last().is_some_and(|at| at + 1 == failures.len()) {
            self.escalated.push((resource, node));
        }

        over_limit.into_iter().map(|at| failures[at]).collect()
    }

    fn apply_tree_failures(&mut self, rm: &Rm, root: usize, node: usize, failures: &[Failure]) {
        let Some((tree, last)) = rm.service_of(root).tree.zip(failures.last()) else { return };
        if failures.iter().any(|failure| failure.operation == Operation::Start && !failure.forgiven) {
            self.bans.push((root, only(node), PlacementReason::StartFailed));
        }

        let is_exhausted = exceeds_restart_limit(failures, tree.restarts);
        let (relocates, disables) = match tree.recovery {
            Recovery::Restart => (is_exhausted, false),
            Recovery::Relocate => (true, false),
            Recovery::RestartDisable => (false, is_exhausted),
            Recovery::Disable => (false, last.operation != Operation::Start),
        };

        if disables {
            self.bans.push((root, ALL_NODES, PlacementReason::DisabledByFailure));
        }

        if relocates && !last.forgiven {
            self.avoided_since.insert((rm.resources[root].service, node), last.at_ms);
        }
    }
}
