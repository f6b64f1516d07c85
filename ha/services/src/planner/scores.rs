//! A resource's own score for each node, independent of where other resources are placed.

use base::NODES_MAX;
use ha_conf::rm::{ISOLATED_ATTRIBUTE_PREFIX, Role, Score, Service};

use crate::planner::facts::PlacementFacts;
use crate::planner::ordering::NodeExclusions;
use crate::planner::placement::{ALL_NODES, NodeMask, PlacedInstance, Placement, has, nodes, only};
use crate::planner::reasons::PlacementReason;
use crate::planner::rules::promotion_score;
use crate::planner::score_part::ScorePart;

/// The score for membership in a failover domain.
const DOMAIN_MEMBER_SCORE: i64 = 1000;
/// The score for each step of priority from 100 to 1.
const PRIORITY_STEP_SCORE: i64 = 10;
/// The score that `nofailback` adds to the current node. It equals the largest score difference between two priorities.
const NO_FAILBACK_SCORE: i64 = 100 * PRIORITY_STEP_SCORE;
/// The score for a working storage link. It outweighs ordinary stickiness and promotion scores.
const STORAGE_LINK_SCORE: i64 = 100_000;

/// A score for each node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Scores(pub [Score; NODES_MAX]);

impl Scores {
    /// Returns neutral scores for a cluster of `hosts` nodes.
    pub fn zero(hosts: usize) -> Scores {
        Scores(std::array::from_fn(|node| if node < hosts { Score::ZERO } else { Score::NEVER }))
    }

    pub fn with(mut self, parts: &[ScorePart]) -> Scores {
        for part in parts {
            for node in (0..NODES_MAX).filter(|&node| has(part.nodes, node)) {
                self.0[node] = self.0[node] + part.score;
            }
        }
        self
    }

    /// Returns the nodes whose score allows running there.
    pub fn eligible_nodes(&self) -> NodeMask {
        (0..NODES_MAX).filter(|&node| self.0[node] >= Score::ZERO).fold(0, |all, node| all | only(node))
    }

    /// Adds other preferences unless they would exclude every node. Returns whether they were added.
    pub fn add_if_feasible(&mut self, other: &Scores) -> bool {
        let sum = Scores(std::array::from_fn(|node| self.0[node] + other.0[node]));
        let is_possible = sum.eligible_nodes() != 0;
        if is_possible {
            *self = sum;
        }
        is_possible
    }

    /// Scales a dependent's preferences by `weight`, for the primary service that the dependent follows or avoids. If the dependent
    /// avoids both a node and the primary, the primary does not gain a preference for that node.
    pub fn weighted(&self, weight: Score) -> Scores {
        Scores(self.0.map(|score| {
            if weight < Score::ZERO && score < Score::ZERO { Score::ZERO } else { score.weighted(weight) }
        }))
    }
}

/// Collects the score parts for running `resource`.
pub(crate) fn placement_scores(
    facts: &PlacementFacts,
    now: &Placement,
    exclusions: &NodeExclusions,
    resource: usize,
    parts: &mut Vec<ScorePart>,
) {
    let rm = facts.rm;
    let service = facts.rm.service_of(resource);
    let current_nodes = nodes(&now[resource], Role::Started, PlacedInstance::counts_for_stickiness);
    parts.extend(
        facts
            .unavailable_reasons
            .iter()
            .enumerate()
            .filter_map(|(node, reason)| Some(ScorePart::never(only(node), (*reason)?))),
    );
    parts.extend(facts.bans[resource].iter().map(|&(nodes, reason)| ScorePart::never(nodes, reason)));
    constraint_score_parts(facts, exclusions, resource, Role::Started, parts);
    if resource == service.resources.start && service.tree.is_none() && rm.policy.opt_in {
        let locations = service.resources.clone().flat_map(|member| &facts.constraints.locations[member]);
        let named =
            locations.map(|&index| &rm.locations[index]).filter(|location| location.role == Role::Started);
        let rules = facts.rule_scores[service.resources.clone()].iter().flatten();
        let matched =
            rules.filter(|(role, _)| *role == Role::Started).fold(0, |all, (_, part)| all | part.nodes);

        parts.push(ScorePart::never(
            named.fold(ALL_NODES & !matched, |rest, location| rest & !only(location.host)),
            PlacementReason::OptIn,
        ));
    }
    if let Some(index) =
        service.tree.and_then(|tree| tree.domain).filter(|_| resource == service.resources.start)
    {
        let domain = &rm.domains[index];
        let mut members = 0;

        for &(node, priority) in &domain.members {
            let priority = priority.filter(|_| domain.ordered);
            let score = Score::new(
                DOMAIN_MEMBER_SCORE + priority.map_or(0, |p| PRIORITY_STEP_SCORE * (101 - i64::from(p))),
            );

            parts.push(ScorePart {
                nodes: only(node),
                score,
                reason: PlacementReason::Member { domain: index, priority },
            });

            members |= only(node);
        }

        if domain.restricted {
            parts.push(ScorePart::never(ALL_NODES & !members, PlacementReason::Restricted(index)));
        }

        if domain.ordered && domain.nofailback {
            parts.push(ScorePart {
                nodes: current_nodes & members,
                score: Score::new(NO_FAILBACK_SCORE),
                reason: PlacementReason::NoFailback(index),
            });
        }
    }
    parts.push(ScorePart {
        nodes: current_nodes,
        score: rm.resources[resource].meta.stickiness,
        reason: PlacementReason::Stickiness,
    });

    if resource == service.resources.start {
        parts.extend(storage_link_score(facts, service));
    }
}

/// Prefers the other nodes if a node has lost all links of `service`. A negative score for that node would stop the service if it
/// cannot move.
fn storage_link_score(facts: &PlacementFacts, service: &Service) -> Option<ScorePart> {
    let name = format!("{ISOLATED_ATTRIBUTE_PREFIX}{}", service.name);

    let mut isolated: NodeMask = 0;
    for (node, host) in facts.rm.hosts.iter().enumerate() {
        if facts.state.attributes.get(&host.id).is_some_and(|attributes| attributes.contains_key(&name)) {
            isolated |= only(node);
        }
    }

    (isolated != 0).then(|| ScorePart {
        nodes: ALL_NODES & !isolated,
        score: Score::new(STORAGE_LINK_SCORE),
        reason: PlacementReason::StorageLink,
    })
}

/// Collects the score parts for promoting the service whose first resource is `resource`.
pub(crate) fn promotion_score_parts(
    facts: &PlacementFacts,
    exclusions: &NodeExclusions,
    resource: usize,
    parts: &mut Vec<ScorePart>,
) {
    let rm = facts.rm;
    let service = facts.rm.service_of(resource);

    for (node, host) in rm.hosts.iter().enumerate() {
        parts.push(match promotion_score(rm, facts.state, service, host) {
            Some(score) => ScorePart { nodes: only(node), score, reason: PlacementReason::PromotionScore },
            None => ScorePart::never(only(node), PlacementReason::NoPromotionScore),
        });
    }

    if rm.resources[resource].meta.unpromoted {
        parts.push(ScorePart::never(ALL_NODES, PlacementReason::Unpromoted));
    }

    if !facts.may_start {
        parts.push(ScorePart::never(ALL_NODES, PlacementReason::NoQuorum));
    }

    constraint_score_parts(facts, exclusions, resource, Role::Promoted, parts);
}

/// Collects the location constraints of `resource` in `role`.
pub(crate) fn location_score_parts(
    facts: &PlacementFacts,
    resource: usize,
    role: Role,
    parts: &mut Vec<ScorePart>,
) {
    parts.extend(facts.rule_scores[resource].iter().filter(|(of, _)| *of == role).map(|(_, part)| *part));
    for &index in &facts.constraints.locations[resource] {
        let location = &facts.rm.locations[index];
        if location.role == role {
            parts.push(ScorePart {
                nodes: only(location.host),
                score: location.score,
                reason: PlacementReason::Location(index),
            });
        }
    }
}

fn add_move_score_parts(facts: &PlacementFacts, resource: usize, role: Role, parts: &mut Vec<ScorePart>) {
    let service = facts.rm.service_of(resource);
    let is_promotable = service.clone.is_some_and(|clone| clone.promoted_max.is_some());
    let applies = resource == service.resources.start && is_promotable == (role == Role::Promoted);
    let Some(target) = facts.state.moves.get(&service.name).filter(|_| applies) else { return };

    // If the service has failed on the destination, ignore the move. Returning directly to the original node is better than going
    // through a third node.
    let destination = facts.rm.hosts.iter().position(|host| target.to == Some(host.id));
    let mut bans = facts.bans[service.resources.clone()].iter().flatten();
    let has_failed = |reason| {
        matches!(
            reason,
            PlacementReason::StartFailed | PlacementReason::HardError | PlacementReason::Threshold { .. }
        )
    };

    if destination
        .is_some_and(|destination| bans.any(|&(nodes, reason)| has(nodes, destination) && has_failed(reason)))
    {
        return;
    }

    for (node, host) in facts.rm.hosts.iter().enumerate() {
        if target.from.contains(&host.id) {
            parts.push(ScorePart::never(only(node), PlacementReason::MovedFrom));
        } else if target.to == Some(host.id) {
            parts.push(ScorePart {
                nodes: only(node),
                score: Score::ALWAYS,
                reason: PlacementReason::MovedTo,
            });
        }
    }
}

fn constraint_score_parts(
    facts: &PlacementFacts,
    exclusions: &NodeExclusions,
    resource: usize,
    role: Role,
    parts: &mut Vec<ScorePart>,
) {
    location_score_parts(facts, resource, role, parts);
    add_move_score_parts(facts, resource, role, parts);

    for &index in
        facts.constraints.orders[resource].iter().filter(|&&index| facts.rm.orders[index].then_role == role)
    {
        parts.push(ScorePart::never(exclusions.by_order[index], PlacementReason::Order(index)));
    }

    if role == Role::Started {
        parts.extend(
            exclusions.ineligible[resource]
                .iter()
                .map(|&(node, reason)| ScorePart::never(only(node), reason)),
        );
    }
}
