//! Classifies the differences between Plinth's and Pacemaker's placements. Only the first service that differs counts, because it
//! can affect every service that is placed after it.

use ha_conf::rm::{Colocation, Rm, Role, Score};
use ha_services::planner::{Candidate, Explanation, PlannerState, explain};

use super::crm_simulate::Placement;

const SCORE_TIE: &str = "nodes with equal scores: the less loaded one depends on the order of placement";
const STACKED_INSTANCES: &str = "Pacemaker stacks instances of a clone on one node while another node has none; Plinth spreads them first";
const NEGATIVE_SCORE_LIFTED: &str =
    "Pacemaker lets a dependent's preference allow a node whose own score is below 0; Plinth does not";
const PROMOTED_WITHOUT_COLOCATION: &str =
    "Pacemaker promotes although an INFINITY colocation is not met; Plinth does not";
const DEPENDENT_PREFERENCES: &str = "the preferences of dependents are weighed differently: Plinth counts each once, applies rules first, and excludes no node for them";
const COLOCATION_OUTWEIGHS: &str = "in Plinth, a finite colocation can outweigh a clone's negative location score; Pacemaker still excludes the node";
const PLACED_NOWHERE: &str =
    "Pacemaker leaves a service stopped, whereas Plinth ignores a preference that would exclude every node";
const CLONED_GROUP_LOCATION: &str =
    "in Plinth, the locations of a cloned group count for its promotion, like those of a cloned primitive";
const IGNORED_PREFERENCE: &str = "Plinth ignores a preference that would exclude every node; in Pacemaker, it equalizes or excludes all nodes";
const STICKINESS_TIE: &str =
    "nodes with equal scores, except for the stickiness of a first placement that Plinth does not execute";
const DOUBLE_COLOCATION: &str = "a service must run with two others: Plinth does not bring those together for it, but Pacemaker happens to";
const UNMET_ORDERING: &str = "Pacemaker starts a service that is ordered after a clone that is not promoted there, or after one that it does not start; \
         Plinth does not";
const UNSTARTABLE_SERVICE: &str = "Pacemaker assigns a node to a service that it cannot start, and colocations follow that; Plinth ignores the service";
const ANTI_COLOCATION_BROKEN: &str =
    "Pacemaker runs a clone although a -INFINITY colocation forbids it; Plinth does not";
const PARTIAL_GROUP: &str = "a group with a stopped member: Pacemaker scores its locations differently, and does not promote the other members";
const MEMBER_PREFERENCE: &str =
    "the preference of a later group member moves the group in Plinth, but not in Pacemaker";
const PROMOTED_COLOCATION: &str = "in Plinth, a colocation of the promoted role affects only the promotion; in Pacemaker, it affects the placement or nothing";

/// Returns the known reason for the difference. If there is none, the error is Plinth's explanation of the first service that
/// differs.
pub fn reason(rm: &Rm, ours: &Placement, theirs: &Placement) -> Result<&'static str, String> {
    let differs = |service: &usize| {
        rm.resources[rm.services[*service].resources.clone()]
            .iter()
            .any(|r| ours.get(&r.name) != theirs.get(&r.name))
    };

    let state = PlannerState::empty(rm);
    let all = (0..rm.services.len()).filter(differs).map(|service| (service, explain(rm, &state, service)));
    let (service, explanation) = all
        .min_by_key(|(_, explanation)| explanation.placement_order)
        .ok_or("Pacemaker has resources that Plinth lacks")?;
    let members = &rm.resources[rm.services[service].resources.clone()];

    let colocations = colocation_traits(rm, service, ours, theirs);
    let theirs = theirs.get(&members[0].name).map_or(&[][..], Vec::as_slice);
    let has =
        |candidate: &Candidate, text: &str| candidate.terms.iter().any(|term| term.reason.contains(text));
    let has_negative_location =
        |c: &Candidate| c.terms.iter().any(|t| t.score < Score::ZERO && t.reason.starts_with("location"));

    let count = |candidate: &Candidate| theirs.iter().filter(|(node, _)| *node == candidate.node).count();
    let is_promoted = |candidate: &Candidate| theirs.contains(&(candidate.node.clone(), true));
    let moved: Vec<&Candidate> = explanation.nodes.iter().filter(|c| c.chosen != (count(c) > 0)).collect();
    let promoted: Vec<&Candidate> =
        explanation.promotion.iter().filter(|c| moved.is_empty() && c.chosen != is_promoted(c)).collect();
    let kinds = [
        (SCORE_TIE, is_tie(&explanation, theirs)),
        (STACKED_INSTANCES, moved.iter().any(|c| c.chosen) && explanation.nodes.iter().any(|c| count(c) > 1)),
        (
            NEGATIVE_SCORE_LIFTED,
            moved.iter().any(|c| c.verdict.contains("below 0") && has(c, "preference of ")),
        ),
        (
            COLOCATION_OUTWEIGHS,
            moved.iter().any(|c| c.chosen && has_negative_location(c) && has(c, "there (colocation")),
        ),
        (PLACED_NOWHERE, theirs.is_empty() && moved.iter().any(|c| c.terms.iter().any(|term| !term.counted))),
        (
            PROMOTED_WITHOUT_COLOCATION,
            promoted.iter().any(|c| !c.chosen && has(c, "it must be placed where")),
        ),
        (DEPENDENT_PREFERENCES, moved.iter().chain(&promoted).any(|c| has(c, "preference of "))),
        (CLONED_GROUP_LOCATION, members.len() > 1 && promoted.iter().any(|c| c.chosen && has(c, "location"))),
    ];

    let has_note = |words: &str| explanation.notes.iter().any(|remark| remark.contains(words));
    let score_without_stickiness = |c: &Candidate| {
        let terms = c.terms.iter().filter(|term| term.counted && !term.reason.contains("stickiness"));
        terms.fold(Score::ZERO, |sum, term| sum + term.score)
    };

    let is_theirs = |text| moved.iter().any(|c| !c.chosen && c.score == Score::NEVER && has(c, text));
    let rarer = [
        (IGNORED_PREFERENCE, moved.iter().chain(&promoted).any(|c| c.terms.iter().any(|term| !term.counted))),
        (
            STICKINESS_TIE,
            has_note("first placement")
                && moved.len() > 1
                && moved.iter().all(|c| score_without_stickiness(c) == score_without_stickiness(moved[0])),
        ),
        (DOUBLE_COLOCATION, colocations.shares_dependent_with_other_service),
        (UNMET_ORDERING, is_theirs("it is ordered after")),
        (UNSTARTABLE_SERVICE, colocations.involves_stopped_resource),
        (ANTI_COLOCATION_BROKEN, is_theirs("runs there (colocation")),
        (PARTIAL_GROUP, members.len() > 1 && has_note("target-role is Stopped")),
        (
            MEMBER_PREFERENCE,
            members[1..].iter().any(|one| moved.iter().any(|c| has(c, &format!("{}: ", one.name)))),
        ),
        (PROMOTED_COLOCATION, colocations.applies_to_promoted_role),
    ];

    kinds
        .into_iter()
        .chain(rarer)
        .find_map(|(kind, shows)| shows.then_some(kind))
        .ok_or_else(|| explanation.to_string())
}

/// Properties of a service's colocations.
struct ColocationTraits {
    /// Some resource must run with both this service and another service. Pacemaker runs that resource, but Plinth does not.
    shares_dependent_with_other_service: bool,
    /// The service is colocated, in either direction, with a resource that neither scheduler runs.
    involves_stopped_resource: bool,
    /// The service has a colocation for its promoted role.
    applies_to_promoted_role: bool,
}

fn colocation_traits(rm: &Rm, service: usize, ours: &Placement, theirs: &Placement) -> ColocationTraits {
    let of = |resource: usize| rm.resources[resource].service;
    let runs = |all: &Placement, resource: usize| all.contains_key(&rm.resources[resource].name);
    let own_colocations =
        || rm.colocations.iter().filter(|c| of(c.resource) == service || of(c.with) == service);

    let has_other = |c: &Colocation| {
        let same = rm
            .colocations
            .iter()
            .filter(|other| other.resource == c.resource && other.score == Score::ALWAYS);
        same.map(|other| of(other.with)).any(|other| other != service)
    };

    let other = |c: &Colocation| if of(c.with) == service { c.resource } else { c.with };
    ColocationTraits {
        shares_dependent_with_other_service: own_colocations().any(|c| {
            c.score == Score::ALWAYS
                && of(c.with) == service
                && has_other(c)
                && runs(theirs, c.resource)
                && !runs(ours, c.resource)
        }),
        involves_stopped_resource: own_colocations()
            .any(|c| !runs(ours, other(c)) && !runs(theirs, other(c))),
        applies_to_promoted_role: own_colocations()
            .any(|c| of(c.resource) == service && c.role == Role::Promoted),
    }
}

/// Returns whether the placements differ only by a tie: by Plinth's scores, Pacemaker's choice of nodes is exactly as good as
/// Plinth's.
fn is_tie(explanation: &Explanation, theirs: &[(String, bool)]) -> bool {
    let ours: Vec<(String, bool)> =
        explanation.planned.iter().map(|location| (location.node.clone(), location.promoted)).collect();
    let has_same_nodes = ours.iter().map(|(node, _)| node).eq(theirs.iter().map(|(node, _)| node));
    let candidates = if has_same_nodes { &explanation.promotion } else { &explanation.nodes };

    let scores = |instances: &[(String, bool)]| {
        let counted = instances.iter().filter(|(_, is_promoted)| *is_promoted || !has_same_nodes);
        let of = |(node, _): &(String, bool)| {
            candidates.iter().find(|c: &&Candidate| c.node == *node).map(|c| c.score)
        };
        let mut scores: Vec<_> = counted.map(of).collect();

        scores.sort();
        scores
    };

    ours != theirs && scores(&ours) == scores(theirs)
}
