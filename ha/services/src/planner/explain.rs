//! Explains why a service is placed where it is and not elsewhere, from a trace of the real decision.

use std::fmt;

use base::shell_command;
use ha_conf::rm::{Rm, Role, Score, Service};
use serde::{Deserialize, Serialize};

use crate::planner::converge::{PlacementDecision, decide};
use crate::planner::facts::PlacementFacts;
use crate::planner::graph::graph;
use crate::planner::placement::{InstanceFault, PlacedInstance, find_same_instance, has, nodes};
use crate::planner::reasons::PlacementReason;
use crate::planner::rules::describe_inputs;
use crate::planner::{Plan, PlannerState};

/// One service's part in a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    /// The service's name.
    pub service: String,
    /// Where the service runs now.
    pub now: Vec<InstanceLocation>,
    /// Where the service will run.
    pub planned: Vec<InstanceLocation>,
    /// The service's position in the placement order, starting at 1.
    #[serde(rename = "turn")]
    pub placement_order: usize,
    /// Each node's evaluation for running the service.
    pub nodes: Vec<Candidate>,
    /// For each node on which the service will run, its evaluation for promotion.
    pub promotion: Vec<Candidate>,
    /// Notes on the resources that restart, are left untouched, or do not run with the rest.
    #[serde(rename = "remarks")]
    pub notes: Vec<String>,
    /// The service's steps, and all steps that they wait for. The steps in one inner list run concurrently.
    pub steps: Vec<Vec<String>>,
}

/// An instance of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceLocation {
    /// The node's name.
    pub node: String,
    /// Whether the instance is promoted.
    pub promoted: bool,
}

/// The evaluation of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// The node's name.
    pub node: String,
    /// The sum of the terms that are counted.
    pub score: Score,
    /// Whether the node was chosen.
    pub chosen: bool,
    /// Why the node was or was not chosen.
    pub verdict: String,
    /// The parts of the score, in the order in which they were added.
    pub terms: Vec<ScoreTerm>,
}

/// A part of a score.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScoreTerm {
    /// The amount.
    pub score: Score,
    /// The reason.
    #[serde(rename = "why")]
    pub reason: String,
    /// Whether the term is counted. A preference is not counted if it would exclude every node.
    pub counted: bool,
}

/// Explains what the plan for `state` does with `service`, which is an index into `rm.services`.
pub fn explain(rm: &Rm, state: &PlannerState, service: usize) -> Explanation {
    let facts = PlacementFacts::of(rm, state);
    let decision = decide(&facts, Some(service));
    let context =
        ExplainContext { facts: &facts, decision: &decision, index: service, service: &rm.services[service] };
    let leader = context.service.resources.start;

    let location = |instance: &PlacedInstance| InstanceLocation {
        node: rm.hosts[instance.node].name.clone(),
        promoted: instance.role == Role::Promoted,
    };

    let running = nodes(&decision.next[leader], Role::Started, |_| true);
    let promotable =
        (0..rm.hosts.len()).filter(|&node| has(running, node) && decision.trace.total_scores.len() > 1);
    Explanation {
        service: context.service.name.clone(),
        now: decision.now[leader].iter().map(location).collect(),
        planned: decision.next[leader].iter().map(location).collect(),
        placement_order: decision.trace.placement_order + 1,
        nodes: (0..rm.hosts.len()).map(|node| context.candidate(node, Role::Started)).collect(),
        promotion: promotable.map(|node| context.candidate(node, Role::Promoted)).collect(),
        notes: context.notes(),
        steps: context.steps(&graph(&facts, &decision)),
    }
}

struct ExplainContext<'a> {
    facts: &'a PlacementFacts<'a>,
    decision: &'a PlacementDecision,
    index: usize,
    service: &'a Service,
}

impl ExplainContext<'_> {
    fn candidate(&self, node: usize, role: Role) -> Candidate {
        let rm = self.facts.rm;
        let leader = self.service.resources.start;
        let trace = &self.decision.trace;
        let mut terms: Vec<ScoreTerm> = Vec::new();

        for &(_, resource, part, counted) in
            trace.score_parts.iter().filter(|(of, _, part, _)| *of == role && has(part.nodes, node))
        {
            // Report a problem with the node only once. A later group member's unmet requirement is reported in the notes.
            let is_reported =
                resource != leader && (!counted || self.facts.unavailable_reasons[node] == Some(part.reason));
            if part.score != Score::ZERO && !is_reported {
                let prefix = if resource == leader {
                    String::new()
                } else {
                    format!("{}: ", rm.resources[resource].name)
                };

                let mut reason = prefix + &part.reason.text(rm);
                if let PlacementReason::Rule(rule) = part.reason {
                    reason +=
                        &format!(": {}", describe_inputs(self.facts.state, &rm.rules[rule], &rm.hosts[node]));
                }

                terms.push(ScoreTerm { score: part.score, reason, counted });
            }
        }

        let chosen = has(nodes(&self.decision.next[leader], role, |_| true), node);
        let score = trace.total_scores[usize::from(role == Role::Promoted)].0.0[node];
        Candidate {
            node: rm.hosts[node].name.clone(),
            score,
            chosen,
            verdict: self.verdict(node, role),
            terms,
        }
    }

    /// Explains a node's rank, using the same keys as the ranking.
    fn verdict(&self, node: usize, role: Role) -> String {
        let rm = self.facts.rm;
        let trace = &self.decision.trace;
        let leader = self.service.resources.start;
        let (sum, eligible) = trace.total_scores[usize::from(role == Role::Promoted)];
        let instances = &self.decision.next[leader];
        let name = |node: usize| &rm.hosts[node].name;

        let avoided_since = |node: usize| self.facts.failure_effects.avoided_since.get(&(self.index, node));
        if let Some(reason) = instances
            .iter()
            .filter(|instance| instance.node == node)
            .find_map(|instance| instance.blocked_reason)
        {
            return format!("left unchanged: {}", reason.text(rm));
        }

        let chosen = nodes(instances, role, |_| true);
        if has(chosen, node) {
            return "chosen".into();
        }

        if !has(eligible, node) {
            return if sum.0[node] == Score::NEVER {
                "not allowed"
            } else {
                "not allowed: its score is below 0"
            }
            .into();
        }

        let winners = (0..rm.hosts.len()).filter(|&other| has(chosen & eligible, other));
        let Some(winner) = winners.min_by_key(|&other| sum.0[other]) else {
            return "no instances are left to place".into();
        };

        let is_on_winner =
            has(nodes(&self.decision.now[leader], role, PlacedInstance::counts_for_stickiness), winner);
        let load = trace.load;
        let other = name(winner);

        match () {
            () if role == Role::Started && avoided_since(node) > avoided_since(winner) => {
                "the service failed there and is being relocated".into()
            }
            () if sum.0[node] < sum.0[winner] => format!("{other} has a higher score"),
            () if sum.0[node] > sum.0[winner] => format!("the service must not be moved from {other}"),
            () if is_on_winner
                && (role == Role::Promoted
                    || self.facts.state.skip_rebalancing
                    || sum.0[node] > Score::ZERO
                    || load[winner] == load[node]) =>
            {
                format!("tied with {other}, where the service already runs")
            }
            () if role == Role::Started && load[winner] < load[node] => {
                format!(
                    "tied with {other}, which had fewer resources ({} compared with {})",
                    load[winner], load[node]
                )
            }
            () => format!("tied with {other}, which is listed first"),
        }
    }

    fn notes(&self) -> Vec<String> {
        let rm = self.facts.rm;
        let PlacementDecision { now, next, trace, .. } = self.decision;
        let leader = self.service.resources.start;
        let mut notes = Vec::new();

        for resource in self.service.resources.clone() {
            let name = &rm.resources[resource].name;
            let on = |instance: &PlacedInstance| &rm.hosts[instance.node].name;

            for instance in &next[resource] {
                let verb = if instance.retained_role.is_some() { "is promoted again" } else { "restarts" };
                let own_reason = instance
                    .replacement_reason
                    .filter(|reason| !matches!(reason, PlacementReason::RestartsWith(_)));

                notes.extend(
                    own_reason
                        .map(|reason| format!("{name} {verb} on {}: {}", on(instance), reason.text(rm))),
                );

                let own_reason = instance.blocked_reason.filter(|_| {
                    resource != leader
                        && find_same_instance(&next[leader], instance)
                            .is_none_or(|s| s.blocked_reason != instance.blocked_reason)
                });

                notes.extend(own_reason.map(|reason| {
                    format!("{name} is left unchanged on {}: {}", on(instance), reason.text(rm))
                }));
            }

            for instance in now[resource].iter().filter(|instance| {
                instance.fault == Some(InstanceFault::MultipleActive)
                    && find_same_instance(&next[resource], instance).is_none()
            }) {
                notes.push(format!(
                    "{name} stops on {}: {}",
                    on(instance),
                    PlacementReason::MultipleActive.text(rm)
                ));
            }

            let offered = rm.resources[resource].needs.map_or(&[][..], |needs| &next[needs]);
            for instance in
                offered.iter().filter(|instance| find_same_instance(&next[resource], instance).is_none())
            {
                let mut parts = trace
                    .score_parts
                    .iter()
                    .filter(|(role, of, ..)| (*role, *of) == (Role::Started, resource));

                let ban = parts
                    .find(|(_, _, part, _)| part.score == Score::NEVER && has(part.nodes, instance.node));
                let reason = ban.map_or("it is left unchanged on another node".into(), |(_, _, part, _)| {
                    part.reason.text(rm)
                });

                notes.push(format!("{name} and its dependents do not run on {}: {reason}", on(instance)));
            }
        }

        let needed = rm.colocations.iter().filter(|c| c.score == Score::ALWAYS && next[leader].is_empty());
        for c in needed.filter(|c| self.service.resources.contains(&c.resource)) {
            let primary = rm.service_of(c.with);
            if nodes(&next[primary.resources.start], c.with_role, |_| true) == 0 {
                let name = &primary.name;
                let state = if c.with_role == Role::Promoted { "is not promoted" } else { "does not run" };
                notes.push(format!(
                    "{name} {state} on any node: `{}` shows why",
                    shell_command!("plinth service explain {}", name)
                ));
            }
        }

        let is_sticky = self
            .service
            .resources
            .clone()
            .any(|resource| rm.resources[resource].meta.stickiness > Score::ZERO);

        if !is_sticky && !next[leader].is_empty() {
            notes.push("resource-stickiness is 0: the service is stopped and moved whenever another node has a higher score or fewer resources".into());
        }

        if self.decision.is_from_later_round {
            notes.push(
                "these scores apply after a first placement of all services, which would not have been stable"
                    .into(),
            );
        }
        notes
    }

    fn steps(&self, plan: &Plan) -> Vec<Vec<String>> {
        let rm = self.facts.rm;
        let is_own = |step: &usize| {
            let resources = &rm.resources[self.service.resources.clone()];
            plan.steps[*step]
                .action
                .instance()
                .is_some_and(|one| resources.iter().any(|r| r.name == one.resource))
        };

        let mut waiting: Vec<usize> = (0..plan.steps.len()).filter(is_own).collect();
        let mut is_listed = vec![false; plan.steps.len()];

        while let Some(step) = waiting.pop() {
            if !std::mem::replace(&mut is_listed[step], true) {
                waiting.extend(&plan.steps[step].after);
            }
        }

        let texts = |wave: Vec<usize>| -> Vec<String> {
            wave.into_iter()
                .filter(|&step| is_listed[step])
                .map(|step| plan.steps[step].action.text(rm))
                .collect()
        };

        plan.waves().into_iter().map(texts).filter(|wave| !wave.is_empty()).collect()
    }
}

impl Explanation {
    /// Formats the planned placement, such as `on n1 (promoted), n2` or `nowhere`.
    pub fn location_text(&self) -> String {
        location_text(&self.planned)
    }
}

fn location_text(locations: &[InstanceLocation]) -> String {
    let all: Vec<String> = locations
        .iter()
        .map(|location| format!("{}{}", location.node, if location.promoted { " (promoted)" } else { "" }))
        .collect();
    if all.is_empty() { "nowhere".into() } else { format!("on {}", all.join(", ")) }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} would run {}", self.service, self.location_text())?;
        if !self.now.is_empty() {
            write!(f, "; before that, it ran {}", location_text(&self.now))?;
        }

        writeln!(f, ".")?;
        for (title, candidates) in [("Nodes", &self.nodes), ("Promotion", &self.promotion)] {
            if !candidates.is_empty() {
                writeln!(f, "\n{title}:")?;
            }
            for Candidate { node, score, verdict, terms, .. } in candidates {
                writeln!(f, "  {node}, score {score}: {verdict}")?;
                for ScoreTerm { score, reason, counted } in terms {
                    writeln!(
                        f,
                        "    {score:>9}  {reason}{}",
                        if *counted { "" } else { "; not counted, because it would exclude every node" }
                    )?;
                }
            }
        }

        if !self.notes.is_empty() {
            writeln!(f, "\nRemarks:")?;
        }

        self.notes.iter().try_for_each(|note| writeln!(f, "  {note}"))?;
        if !self.steps.is_empty() {
            writeln!(f, "\nSteps (steps with the same number run concurrently):")?;
        }

        for (number, wave) in (1..).zip(&self.steps) {
            wave.iter().try_for_each(|step| writeln!(f, "  {number:>2}  {step}"))?;
        }
        Ok(())
    }
}
