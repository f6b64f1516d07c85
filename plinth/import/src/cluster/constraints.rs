//! Converts the CIB's constraints to simple ones: sets become pairs, and rules on node names are evaluated for each node at
//! import time. If a mandatory constraint cannot be imported, its resource is stopped.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow, bail};
use ha_conf::draft::{Element, nested_resources};
use ha_conf::rm::{Expression, Score};
use roxmltree::{Document, Node as Xml};

use super::builder::{ClusterConfBuilder, ITEMS_MAX};
use super::cib_query::{
    children_named, conditional_node_attributes, id, is_on, node_attributes, resolve_id_ref, section, tag,
    value,
};
use super::rules::{self, RULE_DEPTH_MAX};

/// A resource in a constraint, with its role or action.
type ConstraintOperand<'a> = (&'a str, Option<&'a str>);

struct ConstraintReader<'a, 'b> {
    document: &'a Document<'a>,
    omitted_resources: &'a BTreeSet<String>,
    builder: &'a mut ClusterConfBuilder<'b>,
    constraints_added: usize,
}

pub fn convert(
    document: &Document<'_>,
    omitted_resources: &BTreeSet<String>,
    builder: &mut ClusterConfBuilder<'_>,
) {
    let mut reader = ConstraintReader { document, omitted_resources, builder, constraints_added: 0 };
    for node in section(document, "constraints") {
        if children_named(node, "lifetime").next().is_some() {
            let note = format!("constraint {}: its lifetime is ignored, so it applies permanently", id(node));
            reader.builder.plan.note_changed(note);
        }
        match tag(node) {
            "rsc_location" => reader.location(node),
            "rsc_colocation" => reader.colocation(node),
            "rsc_order" => reader.order(node),
            other => {
                let all: Vec<String> = reader.resources(node).into_iter().map(|(name, _)| name).collect();
                reader.report_incomplete(node, &format!("{other} is not supported"), &all);
            }
        }
    }
}

fn is_infinite(score: &str) -> bool {
    Score::parse(score).is_none_or(|score| score == Score::ALWAYS || score == Score::NEVER)
}

impl<'a> ConstraintReader<'a, '_> {
    /// Expands a name to resource IDs. A tag or template can stand for several resources.
    fn expand_name(&self, name: &'a str) -> Vec<&'a str> {
        let tagged = section(self.document, "tags")
            .filter(|element| id(*element) == name)
            .flat_map(|element| children_named(element, "obj_ref"));
        let instances = section(self.document, "resources")
            .flat_map(|element| element.descendants())
            .filter(|element| element.attribute("template") == Some(name));
        let all: Vec<&str> = tagged.chain(instances).map(id).collect();

        if all.is_empty() { vec![name] } else { all }
    }

    fn members(&self, set: Xml<'a, 'a>) -> Vec<&'a str> {
        children_named(set, "resource_ref").flat_map(|reference| self.expand_name(id(reference))).collect()
    }

    /// The resources to which a location or ticket constraint applies, each with the role that its set or the constraint gives it.
    fn resources(&self, node: Xml<'a, 'a>) -> Vec<(String, Option<&'a str>)> {
        let role = node.attribute("role");
        let sets = children_named(node, "resource_set").flat_map(|set| {
            self.members(set).into_iter().map(move |name| (name.into(), set.attribute("role").or(role)))
        });
        let named = node.attribute("rsc").into_iter().flat_map(|name| self.expand_name(name));

        named.map(|name| (name.into(), role)).chain(sets).collect()
    }

    fn report_incomplete<T: AsRef<str>>(&mut self, node: Xml<'_, '_>, reason: &str, resources_to_stop: &[T]) {
        self.builder.plan.note_not_imported(format!("constraint {}: {reason}", id(node)));
        for id in resources_to_stop.iter() {
            self.builder.keep_stopped(id.as_ref());
        }
    }

    /// Adds a constraint. If that fails, the `resources_to_stop` are stopped, because they must not run without the constraint.
    fn add(&mut self, node: Xml<'_, '_>, mut constraint: Element, resources_to_stop: &[&str]) {
        if ha_conf::draft::referenced_resources(&constraint).any(|name| self.omitted_resources.contains(name))
        {
            return;
        }

        for name in ["rsc", "with-rsc", "first", "then"] {
            let clone = constraint
                .get(name)
                .and_then(|resource| self.builder.draft.enclosing_clone(resource))
                .map(|clone| clone.id().to_owned());
            if let Some(clone) = clone {
                constraint.set(name, &clone);
            }
        }

        constraint.set("id", &self.builder.draft.unused_id(id(node)));
        self.constraints_added += 1;

        let added = match self.constraints_added {
            0..=ITEMS_MAX => self.builder.change(|draft| draft.rm_mut().push(constraint)),
            _ => Err(anyhow!("the limit of {ITEMS_MAX} constraints is exceeded")),
        };
        if let Err(error) = added {
            self.report_incomplete(node, &format!("{error:#}"), resources_to_stop);
        }
    }

    fn location(&mut self, node: Xml<'a, 'a>) {
        let mut resources = self.resources(node);
        if let Some(pattern) = node.attribute("rsc-pattern") {
            let (pattern, should_match) =
                pattern.strip_prefix('!').map_or((pattern, true), |rest| (rest, false));
            let all = nested_resources(self.builder.draft.rm())
                .into_iter()
                .filter(|candidate| self.builder.draft.parent(candidate.id()).is_none());
            let all: Vec<String> = all.map(|candidate| candidate.id().into()).collect();

            let Ok(pattern) = regex_lite::Regex::new(pattern) else {
                return self.report_incomplete(node, "cannot parse its pattern", &all);
            };

            let matching = all.into_iter().filter(|candidate| pattern.is_match(candidate) == should_match);
            resources.extend(matching.map(|name| (name, node.attribute("role"))));
            self.builder.plan.note_changed(format!(
                "constraint {}: its pattern applies only to the resources that exist now",
                id(node)
            ));
        }

        resources.retain(|(candidate, _)| !self.omitted_resources.contains(candidate));
        let rules: Vec<Xml> = children_named(node, "rule").map(resolve_id_ref).collect();
        for rule in if rules.is_empty() { vec![node] } else { rules } {
            let score = rule.attribute("score").unwrap_or_default();

            // Stop the resource only if a ban cannot be imported. Dropping a preference is safe even in an opt-in cluster, where a
            // resource runs only on the nodes that a location constraint allows.
            let is_ban = score.starts_with('-') || rules::score_attribute(rule).is_some();
            let resources_to_stop: Vec<&str> =
                resources.iter().map(|(name, _)| name.as_str()).filter(|_| is_ban).collect();

            let locations = match self.locations(rule) {
                Ok(locations) => locations,
                Err(error) => {
                    self.report_incomplete(node, &format!("{error:#}"), &resources_to_stop);
                    continue;
                }
            };

            for ((resource, role), location) in resources
                .iter()
                .flat_map(|resource| locations.iter().map(move |location| (resource, location)))
            {
                let mut constraint = location.clone().with("rsc", resource);

                // Pacemaker ignores the role of a constraint that has rules.
                let role = if rule == node { *role } else { rule.attribute("role") };
                constraint.assign("role", role.filter(|role| *role != "Started").unwrap_or_default());
                constraint
                    .assign("resource-discovery", node.attribute("resource-discovery").unwrap_or_default());
                self.add(node, constraint, &[resource.as_str()][..usize::from(is_ban)]);
            }
        }
    }

    /// Converts a location constraint, or one of its rules, to `location` elements that still lack their resource.
    fn locations(&mut self, rule: Xml<'a, 'a>) -> Result<Vec<Element>> {
        let conditional = conditional_node_attributes(self.document);
        if let Some(name) = rules::variable_attributes(rule).iter().find(|name| conditional.contains(*name)) {
            bail!("node attribute {name} has a value that depends on a rule");
        }

        let empty = Element::new("location").with("id", "").with("rsc", "");
        let nodes = match (self.matching_nodes(rule), self.convert_rule(rule)) {
            (Some(nodes), _) if rules::variable_attributes(rule).is_empty() => nodes,
            (Some(nodes), Err(error)) => {
                self.builder.plan.note_changed(format!(
                    "rule {} applies only to the nodes that match it now: {error:#}",
                    id(rule)
                ));
                nodes
            }
            (_, converted) => return Ok(vec![empty.with_child(converted?)]),
        };

        let score = rule.attribute("score").unwrap_or_default();
        Ok(nodes.iter().map(|node| empty.clone().with("node", node).with("score", score)).collect())
    }

    /// Converts a rule, unless it reads a permanent attribute that the import has dropped.
    fn convert_rule(&self, rule: Xml<'a, 'a>) -> Result<Element> {
        let names = rules::variable_attributes(rule);
        for node in self.builder.nodes().iter().filter(|_| !names.is_empty()) {
            let old = node_attributes(self.document, node);
            let new = self.builder.draft.node_attributes(node);
            if let Some(name) = names.iter().find(|name| value(&old, name) != value(&new, name)) {
                bail!("attribute {name} of {node} is not imported");
            }
        }

        rules::convert(rule)
    }

    /// The nodes that match a location constraint or one of its rules. Returns `None` if that cannot be determined at import time.
    fn matching_nodes(&mut self, rule: Xml<'a, 'a>) -> Option<Vec<String>> {
        if rules::score_attribute(rule).is_some() {
            return None;
        }

        if let Some(name) = rule.attribute("node") {
            let known = self.builder.draft.node(name);
            if known.is_none() {
                self.builder.plan.note_changed(format!(
                    "constraint {} is omitted because {name} is not a cluster node",
                    id(rule)
                ));
            }

            return Some(Vec::from_iter(known));
        }

        let mut all = Vec::new();
        for node in self.builder.nodes() {
            all.extend(self.evaluate_rule(rule, &node, 0)?.then_some(node));
        }
        Some(all)
    }

    fn evaluate_rule(&self, rule: Xml<'a, 'a>, node: &str, depth: usize) -> Option<bool> {
        let part = |part: Xml<'a, 'a>| match tag(part) {
            "rule" if depth < RULE_DEPTH_MAX && !part.has_attribute("id-ref") => {
                self.evaluate_rule(part, node, depth + 1)
            }
            "expression" => self.evaluate_expression(part, node),
            _ => None,
        };

        let parts: Vec<bool> = rule.children().filter(Xml::is_element).map(part).collect::<Option<_>>()?;
        Some(if rules::is_disjunction(rule) { parts.contains(&true) } else { !parts.contains(&false) })
    }

    fn evaluate_expression(&self, expression: Xml<'_, '_>, node: &str) -> Option<bool> {
        let name = expression.attribute("attribute").unwrap_or_default();
        let attribute_of = |node: &str| value(&node_attributes(self.document, node), name).map(str::to_owned);
        let actual = match name {
            "#uname" => Some(node.to_owned()),
            "#kind" => Some("cluster".into()),
            _ if self.builder.nodes().iter().any(|node| attribute_of(node).is_some()) => attribute_of(node),
            // Agents set this attribute at run time.
            _ => return None,
        };

        let parsed = Expression::parse(&rules::expression_text(expression).ok()?).ok()?;
        Some(parsed.matches(&|_| actual.clone()))
    }

    /// The resource pairs of a constraint that has no sets.
    fn operand_pairs(
        &self,
        node: Xml<'a, 'a>,
        [one, other]: [(&str, &str); 2],
    ) -> Vec<[ConstraintOperand<'a>; 2]> {
        let side = |(name, qualifier): (&str, &str)| -> Vec<ConstraintOperand<'a>> {
            node.attribute(name)
                .into_iter()
                .flat_map(|name| self.expand_name(name))
                .map(|name| (name, node.attribute(qualifier)))
                .collect()
        };
        product(&side(one), &side(other))
    }

    /// Each set's members with their role or action, and whether the set is sequential.
    fn resource_sets(&self, node: Xml<'a, 'a>, qualifier: &str) -> Vec<(Vec<ConstraintOperand<'a>>, bool)> {
        let set = |set: Xml<'a, 'a>| {
            let members =
                self.members(set).into_iter().filter(|name| !self.omitted_resources.contains(*name));
            (
                members.map(|name| (name, set.attribute(qualifier))).collect::<Vec<_>>(),
                is_on(set.attribute("sequential")) != Some(false),
            )
        };
        children_named(node, "resource_set").map(set).filter(|(members, _)| !members.is_empty()).collect()
    }

    fn colocation(&mut self, node: Xml<'a, 'a>) {
        let score = node
            .attribute("score")
            .or(children_named(node, "resource_set").find_map(|set| set.attribute("score")))
            .unwrap_or("0");

        let mut pairs = self.operand_pairs(node, [("rsc", "rsc-role"), ("with-rsc", "with-rsc-role")]);
        let sets = self.resource_sets(node, "role");

        // Within a sequential set, each member is placed relative to the members before it. Each set is placed relative to the next
        // set.
        for (members, _) in sets.iter().filter(|(_, is_sequential)| *is_sequential) {
            for index in 1..members.len() {
                pairs.extend(product(
                    &members[index..=index],
                    &members[if score.starts_with('-') { 0 } else { index - 1 }..index],
                ));
            }
        }

        for pair in sets.windows(2) {
            pairs.extend(product(boundary_members(&pair[0], false), boundary_members(&pair[1], true)));
        }

        for [(resource, role), (with, with_role)] in pairs.into_iter().take(ITEMS_MAX + 1) {
            let resources_to_stop = &[resource][..usize::from(is_infinite(score))];
            let top =
                |name: &str| self.builder.draft.path_to_resource(name).first().map(|top| top.id().to_owned());

            if node.attribute("node-attribute").is_some_and(|name| name != "#uname") {
                self.report_incomplete(
                    node,
                    "colocation by node attribute is not supported",
                    resources_to_stop,
                );
            } else if top(resource).is_some() && top(resource) == top(with) && !score.starts_with('-') {
                self.builder.plan.note_changed(format!(
                    "constraint {}: {resource} and {with} are in the same group, so they already run on the same node",
                    id(node)
                ));
            } else {
                let mut constraint = Element::new("colocation")
                    .with("id", "")
                    .with("rsc", resource)
                    .with("with-rsc", with)
                    .with("score", score);

                for (name, role) in [("rsc-role", role), ("with-rsc-role", with_role)] {
                    constraint.assign(name, role.filter(|role| *role != "Started").unwrap_or_default());
                }

                self.add(node, constraint, resources_to_stop);
            }
        }
    }

    fn order(&mut self, node: Xml<'a, 'a>) {
        let by_score = node
            .attribute("score")
            .filter(|score| Score::parse(score) == Some(Score::ZERO))
            .map(|_| "Optional");

        let kind = node.attribute("kind").or(by_score).filter(|kind| *kind != "Mandatory");
        let mut pairs = self.operand_pairs(node, [("first", "first-action"), ("then", "then-action")]);
        for [first, then] in pairs.iter_mut() {
            then.1 = then.1.or(first.1);
        }

        let sets = self.resource_sets(node, "action");
        for (members, _) in sets.iter().filter(|(_, is_sequential)| *is_sequential) {
            pairs.extend(members.windows(2).map(|pair| [pair[0], pair[1]]));
        }

        for pair in sets.windows(2) {
            pairs.extend(product(boundary_members(&pair[0], true), boundary_members(&pair[1], false)));
        }

        if node.descendants().any(|item| is_on(item.attribute("require-all")) == Some(false)) {
            self.builder.plan.note_changed(format!(
                "constraint {}: require-all is ignored; a resource waits for all resources ordered before it",
                id(node)
            ));
        }

        let is_symmetrical = is_on(node.attribute("symmetrical")) != Some(false);
        for [mut first, mut then] in pairs.into_iter().take(ITEMS_MAX + 1) {
            let opposite = |action| {
                [("stop", "start"), ("demote", "promote")]
                    .iter()
                    .find(|item| Some(item.0) == action)
                    .map(|item| item.1)
            };

            // A symmetrical constraint that stops A before B is equivalent to one that starts B before A.
            if let Some((one, other)) = opposite(first.1).zip(opposite(then.1)).filter(|_| is_symmetrical) {
                (first, then) = ((then.0, Some(other)), (first.0, Some(one)));
            }

            let mut constraint =
                Element::new("order").with("id", "").with("first", first.0).with("then", then.0);

            // A clone that is not promotable can only be started.
            let can_promote =
                self.builder.draft.enclosing_clone(then.0).is_some_and(|clone| clone.is_on("promotable"));
            let then_action = then.1.filter(|action| *action != "promote" || can_promote);
            for (name, action) in [("first-action", first.1), ("then-action", then_action)] {
                constraint.assign(name, action.filter(|action| *action != "start").unwrap_or_default());
            }

            constraint.assign("kind", kind.unwrap_or_default());
            constraint.assign("symmetrical", if is_symmetrical { "" } else { "false" });
            self.add(node, constraint, &[then.0][..usize::from(kind.is_none())]);
        }
    }
}

/// Returns the members of a set that are paired with a neighboring set. For a sequential set, returns the last member if `last` is
/// true, and otherwise the first. For any other set, returns all members.
fn boundary_members<'s, 'a>(
    (members, is_sequential): &'s (Vec<ConstraintOperand<'a>>, bool),
    last: bool,
) -> &'s [ConstraintOperand<'a>] {
    match (is_sequential, last) {
        (false, _) => members,
        (true, true) => &members[members.len() - 1..],
        (true, false) => &members[..1],
    }
}

fn product<'a>(
    ones: &[ConstraintOperand<'a>],
    others: &[ConstraintOperand<'a>],
) -> Vec<[ConstraintOperand<'a>; 2]> {
    ones.iter().flat_map(|one| others.iter().map(|other| [*one, *other])).take(ITEMS_MAX + 1).collect()
}
