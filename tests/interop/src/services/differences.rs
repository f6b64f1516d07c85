//! Classifies the differences between Plinth's and Pacemaker's placements. Only the first service that differs counts, because it
//! can affect every service that is placed after it.

use ha_conf::rm::{Colocation, Rm, Role, Score};
use ha_services::{Candidate, Explanation, PlannerState, explain};

use super::crm_simulate::Placement;

const SCORE_TIE: &str = "nodes of the same score: which has less to do depends on who chose before";
const STACKED_INSTANCES: &str = "pacemaker puts several instances of a clone on one node while another one has none; we spread them first";
const NEGATIVE_SCORE_LIFTED: &str =
    "pacemaker lets a dependent's wish open a node whose own score is below 0; we do not";
const PROMOTED_APART: &str = "pacemaker promotes where a colocation of INFINITY is not met; we do not";
const DEPENDENT_PREFERENCES: &str =
    "what dependents want is weighed otherwise: we hear each once, rules first, and it closes no node";
const COLOCATION_OUTWEIGHS: &str =
    "for us a finite colocation can outweigh a clone's location below 0; pacemaker keeps the node closed";
const PLACED_NOWHERE: &str =
    "pacemaker runs a service nowhere where we do not count a preference that leaves no node";
const CLONED_GROUP_LOCATION: &str =
    "for us the locations of a cloned group count for its promotion, as those of a cloned primitive do";
const IGNORED_PREFERENCE: &str =
    "a preference that leaves no node: we do not count it, for pacemaker it levels all nodes or closes them";
const STICKINESS_TIE: &str =
    "nodes of the same score, but for the stickiness of a first placement that we do not carry out";
const DOUBLE_COLOCATION: &str =
    "a service has to be with two others: we do not bring these together for it, and pacemaker happens to";
const UNMET_ORDERING: &str = "pacemaker starts what comes after a clone that is not promoted there, or after what it does not start; we do not";
const UNSTARTABLE_SERVICE: &str =
    "pacemaker gives a node to a service that it cannot start, and colocations go by that; we leave it out";
const ANTI_COLOCATION_BROKEN: &str =
    "pacemaker runs a clone where a colocation of -INFINITY forbids it; we do not";
const PARTIAL_GROUP: &str =
    "a group with a stopped member: pacemaker counts its locations otherwise, and does not promote the rest";
const MEMBER_PREFERENCE: &str =
    "what a later member of a group wants moves the group for us, and not for pacemaker";
const PROMOTED_COLOCATION: &str = "a colocation of the promoted role counts for the promotion alone with us; for pacemaker it places, or does nothing";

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
    let (service, told) =
        all.min_by_key(|(_, told)| told.turn).ok_or("pacemaker has resources that we lack")?;
    let members = &rm.resources[rm.services[service].resources.clone()];
    let tied = tied(rm, service, ours, theirs);
    let theirs = theirs.get(&members[0].name).map_or(&[][..], Vec::as_slice);
    let has = |candidate: &Candidate, why: &str| candidate.terms.iter().any(|term| term.why.contains(why));
    let dislikes =
        |c: &Candidate| c.terms.iter().any(|t| t.score < Score::ZERO && t.why.starts_with("location"));
    let count = |candidate: &Candidate| theirs.iter().filter(|(node, _)| *node == candidate.node).count();
    let is_promoted = |candidate: &Candidate| theirs.contains(&(candidate.node.clone(), true));
    let moved: Vec<&Candidate> = told.nodes.iter().filter(|c| c.chosen != (count(c) > 0)).collect();
    let promoted: Vec<&Candidate> =
        told.promotion.iter().filter(|c| moved.is_empty() && c.chosen != is_promoted(c)).collect();
    let kinds = [
        (SCORE_TIE, is_tie(&told, theirs)),
        (STACKED_INSTANCES, moved.iter().any(|c| c.chosen) && told.nodes.iter().any(|c| count(c) > 1)),
        (NEGATIVE_SCORE_LIFTED, moved.iter().any(|c| c.verdict.contains("below 0") && has(c, " wants, "))),
        (COLOCATION_OUTWEIGHS, moved.iter().any(|c| c.chosen && dislikes(c) && has(c, "there (colocation"))),
        (PLACED_NOWHERE, theirs.is_empty() && moved.iter().any(|c| c.terms.iter().any(|term| !term.counted))),
        (PROMOTED_APART, promoted.iter().any(|c| !c.chosen && has(c, "it has to be where"))),
        (DEPENDENT_PREFERENCES, moved.iter().chain(&promoted).any(|c| has(c, " wants, "))),
        (CLONED_GROUP_LOCATION, members.len() > 1 && promoted.iter().any(|c| c.chosen && has(c, "location"))),
    ];
    let remarks = |words: &str| told.remarks.iter().any(|remark| remark.contains(words));
    let bare = |c: &Candidate| {
        let terms = c.terms.iter().filter(|term| term.counted && !term.why.contains("stickiness"));
        terms.fold(Score::ZERO, |sum, term| sum + term.score)
    };
    let is_theirs = |why| moved.iter().any(|c| !c.chosen && c.score == Score::NEVER && has(c, why));
    let rarer = [
        (IGNORED_PREFERENCE, moved.iter().chain(&promoted).any(|c| c.terms.iter().any(|term| !term.counted))),
        (
            STICKINESS_TIE,
            remarks("first placement") && moved.len() > 1 && moved.iter().all(|c| bare(c) == bare(moved[0])),
        ),
        (DOUBLE_COLOCATION, tied.to_two),
        (UNMET_ORDERING, is_theirs("it comes after")),
        (UNSTARTABLE_SERVICE, tied.to_unstarted),
        (ANTI_COLOCATION_BROKEN, is_theirs("runs there (colocation")),
        (PARTIAL_GROUP, members.len() > 1 && remarks("target-role is Stopped")),
        (
            MEMBER_PREFERENCE,
            members[1..].iter().any(|one| moved.iter().any(|c| has(c, &format!("{}: ", one.name)))),
        ),
        (PROMOTED_COLOCATION, tied.when_promoted),
    ];
    kinds
        .into_iter()
        .chain(rarer)
        .find_map(|(kind, shows)| shows.then_some(kind))
        .ok_or_else(|| told.to_string())
}

/// Properties of a service's colocations.
struct ColocationTraits {
    /// A resource that must run with both this service and another one runs only under Pacemaker.
    to_two: bool,
    /// The service is colocated, in either direction, with a resource that neither scheduler runs.
    to_unstarted: bool,
    when_promoted: bool,
}

fn tied(rm: &Rm, service: usize, ours: &Placement, theirs: &Placement) -> ColocationTraits {
    let of = |resource: usize| rm.resources[resource].service;
    let runs = |all: &Placement, resource: usize| all.contains_key(&rm.resources[resource].name);
    let its = || rm.colocations.iter().filter(|c| of(c.resource) == service || of(c.with) == service);
    let has_other = |c: &Colocation| {
        let same = rm
            .colocations
            .iter()
            .filter(|other| other.resource == c.resource && other.score == Score::ALWAYS);
        same.map(|other| of(other.with)).any(|other| other != service)
    };
    let other = |c: &Colocation| if of(c.with) == service { c.resource } else { c.with };
    ColocationTraits {
        to_two: its().any(|c| {
            c.score == Score::ALWAYS
                && of(c.with) == service
                && has_other(c)
                && runs(theirs, c.resource)
                && !runs(ours, c.resource)
        }),
        to_unstarted: its().any(|c| !runs(ours, other(c)) && !runs(theirs, other(c))),
        when_promoted: its().any(|c| of(c.resource) == service && c.role == Role::Promoted),
    }
}

/// Returns whether the nodes that Pacemaker chose have the same scores as Plinth's choice, by Plinth's scoring.
fn is_tie(told: &Explanation, theirs: &[(String, bool)]) -> bool {
    let ours: Vec<(String, bool)> =
        told.planned.iter().map(|spot| (spot.node.clone(), spot.promoted)).collect();
    let has_same_nodes = ours.iter().map(|(node, _)| node).eq(theirs.iter().map(|(node, _)| node));
    let candidates = if has_same_nodes { &told.promotion } else { &told.nodes };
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
