//! The `crm configure` statements that define objects.

use ha_conf::draft::{Element, GroupPosition, is_clone, referenced_resources};
use ha_conf::rm::{Expression, Score};

use crate::agents::parameter_errors;
use crate::arguments::{
    NameValuePairs, assign, assign_meta, assign_parameters, check_id, meta, pairs, score, sections, strs,
    take_pair, value_of,
};
use crate::attempt::{CommandAttempt, ExpectedState};
use crate::error::{Error, Result, refuse, refuse_all};
use crate::host_info::HostInfo;

/// The statement kinds in display order. Statements can also be loaded in this order.
pub const STATEMENT_KINDS: [&str; 12] = [
    "node",
    "primitive",
    "group",
    "ms",
    "clone",
    "colocation",
    "location",
    "order",
    "fencing_topology",
    "property",
    "rsc_defaults",
    "op_defaults",
];

pub fn new(attempt: &mut CommandAttempt, kind: &str, args: &[String]) -> Result {
    let has_id = STATEMENT_KINDS[1..8].contains(&kind);
    if let Some(id) = args.first().filter(|id| has_id && attempt.conf.is_used(id)) {
        return refuse(duplicate_id_message(attempt, kind, id));
    }

    set(attempt, kind, args)
}

/// The kind of the object with this ID.
pub fn kind_of(attempt: &CommandAttempt, id: &str) -> Option<String> {
    let constraint =
        || attempt.conf.constraints().into_iter().find(|(other, _)| other == id).map(|(_, element)| element);
    match attempt.conf.resource(id).or_else(constraint) {
        Some(element) => Some(element.tag().replace("master", "ms")),
        None if attempt.conf.device(id).is_some() => Some("primitive".into()),
        None => attempt.conf.has_rgmanager_service(id).then(|| "service".into()),
    }
}

fn duplicate_id_message(attempt: &CommandAttempt, kind: &str, id: &str) -> String {
    format!(
        "Cannot create {kind} with ID '{id}': Found existing {} with same ID.",
        kind_of(attempt, id).unwrap_or_default()
    )
}

/// Creates the object that the statement describes, replacing any object with the same ID.
pub fn set(attempt: &mut CommandAttempt, kind: &str, args: &[String]) -> Result {
    match kind {
        "node" => return node(attempt, args),
        "fencing_topology" => return topology(attempt, args),
        "property" => return attempt.set_properties(&settings(args)?),
        "rsc_defaults" => return attempt.set_defaults(&settings(args)?),
        "op_defaults" => {
            for (name, value) in settings(args)?.iter() {
                attempt.conf.set_op_default(name, value);
            }
            return Ok(());
        }
        _ => {}
    }

    let [id, rest @ ..] = args else { return Err(Error::Usage) };
    check_id(id, "id")?;

    if kind_of(attempt, id).is_some_and(|old| old != kind) {
        return refuse(duplicate_id_message(attempt, kind, id));
    }

    match kind {
        "primitive" => primitive(attempt, id, rest),
        "group" => group(attempt, id, rest),
        "clone" | "ms" => clone(attempt, if kind == "ms" { "master" } else { kind }, id, rest),
        "location" => location(attempt, id, rest),
        "colocation" => colocation(attempt, id, rest),
        _ => order(attempt, id, rest),
    }
}

/// Parses `name=value` words. A leading attribute set ID, which only a CIB uses, is skipped.
fn settings(args: &[String]) -> Result<NameValuePairs> {
    let is_id = |word: &String| word.starts_with("$id=") || (word.ends_with(':') && !word.contains('='));
    match &args[usize::from(args.first().is_some_and(is_id))..] {
        [] => Err(Error::Usage),
        rest => pairs(rest),
    }
}

fn node(attempt: &mut CommandAttempt, args: &[String]) -> Result {
    let (first, keyword_sections) = sections(args, &["attributes"]);
    let ([name] | [_, name]) = first else { return Err(Error::Usage) };
    let words: Vec<String> = keyword_sections.into_iter().flat_map(|(_, words)| words).cloned().collect();
    let node = attempt.node(name.trim_end_matches(":member"))?;
    let given = pairs(&words)?;
    let old = attempt.conf.node_attributes(&node).into_iter().map(|(name, _)| (name, String::new()));
    let removed: NameValuePairs = old.filter(|(name, _)| value_of(&given, name).is_none()).collect();

    removed.iter().chain(&given).try_for_each(|(name, value)| attempt.set_node_attribute(&node, name, value))
}

fn topology(attempt: &mut CommandAttempt, args: &[String]) -> Result {
    let all: Vec<String> = attempt.conf.nodes().map(|node| node.text("name").into()).collect();
    let mut targets = all.clone();
    let mut wanted = Vec::new();

    for word in args {
        if let Some(node) = word.strip_suffix(':') {
            targets = vec![attempt.node(node)?];
            continue;
        }

        let devices: Vec<&str> = word.split(',').collect();
        if let Some(name) = devices.iter().find(|name| attempt.conf.device(name).is_none()) {
            return refuse(format!("object {name} does not exist"));
        }

        wanted.extend(targets.iter().map(|node| (node.clone(), devices.clone())));
    }

    for node in &all {
        let new: Vec<&Vec<&str>> =
            wanted.iter().filter(|(target, _)| target == node).map(|(_, level)| level).collect();
        let mut old = attempt.conf.levels();
        old.retain(|(target, ..)| target == node);

        // Leave unchanged levels alone, because a fence method may have settings that this syntax cannot express.
        if old.iter().map(|(.., devices)| devices).eq(new.iter().copied()) {
            continue;
        }

        let numbers: Vec<u32> = old.into_iter().map(|(_, number, _)| number).collect();
        for number in numbers {
            attempt.conf.remove_level(node, number);
        }

        for (devices, number) in new.into_iter().zip(1..) {
            attempt.conf.add_level(node, number, devices);
        }
    }

    Ok(())
}

/// Expands an agent's name to its full form. If the name has no provider, the provider is `heartbeat`, or `plinth` if only `plinth`
/// has the agent.
pub fn agent_name(host: &dyn HostInfo, name: &str) -> String {
    let ([bare] | ["ocf", bare]) = name.split(':').collect::<Vec<_>>()[..] else { return name.into() };
    crate::agents::with_default_provider(host, bare)
}

fn primitive(attempt: &mut CommandAttempt, id: &str, args: &[String]) -> Result {
    let [agent, rest @ ..] = args else { return Err(Error::Usage) };
    let (first, keyword_sections) = sections(rest, &["params", "meta", "op", "operations", "utilization"]);
    let mut given = pairs(first)?;
    let mut meta = NameValuePairs::new();
    let mut ops = Vec::new();

    meta.extend(take_pair(&mut given, "description").map(|text| ("description".into(), text)));
    for (keyword, words) in keyword_sections {
        match (keyword, words) {
            ("params", _) => given.extend(pairs(words)?),
            ("meta", _) => meta.extend(pairs(words)?),
            ("op", [name, options @ ..]) if !name.contains('=') => {
                let mut op = Element::new("op").with("name", name);
                assign(&mut op, &pairs(options)?, &["name"])?;
                ops.push(op);
            }
            ("operations", [only]) if only.starts_with("$id=") => {}
            ("utilization", _) => {
                return refuse(
                    "utilization is not supported; use location constraints to control where a resource runs",
                );
            }
            _ => return Err(Error::Usage),
        }
    }

    if attempt.conf.is_used(id) && agent.starts_with("stonith:") == attempt.conf.resource(id).is_some() {
        return refuse(duplicate_id_message(attempt, "primitive", id));
    }

    if let Some(agent) = agent.strip_prefix("stonith:") {
        let old =
            crate::fencing::parameters(&attempt.conf, id).into_iter().map(|(name, _)| (name, String::new()));
        let cleared: NameValuePairs =
            old.filter(|(name, _)| given.iter().all(|(key, _)| key != name)).collect();

        meta.retain(|(name, value)| name != "target-role" || value != "Started");
        return attempt.set_stonith(id, agent, [cleared, given].concat(), meta, !ops.is_empty());
    }

    let agent = agent_name(attempt.host, agent);
    let mut new = Element::new("primitive").with("id", id).with("agent", &agent);
    assign_meta(&mut new, &meta)?;
    assign_parameters(&mut new, &given)?;

    let new = ops.into_iter().fold(new, Element::with_child);
    match attempt.conf.resource_mut(id) {
        Ok(old) if *old == new => return Ok(()),
        Ok(old) => *old = new,
        Err(_) => attempt.conf.add(new),
    }

    attempt.expect(id, ExpectedState::Anything);
    check(attempt, id, &agent, &given)
}

/// Validates the parameters against the agent's metadata.
pub fn check(attempt: &mut CommandAttempt, id: &str, agent: &str, given: &NameValuePairs) -> Result {
    let found = match attempt.host.agent(agent) {
        Ok(metadata) => parameter_errors(&attempt.conf, id, &metadata, given),
        Err(error) if attempt.force => {
            attempt.report.warn(format!("{agent}: no such resource agent: {error}"));
            return Ok(());
        }
        Err(error) => return refuse(format!("{agent}: no such resource agent: {error}")),
    };

    for (name, value, others) in found.not_unique {
        attempt.report.warn(format!(
            "Resources {},{id} violate uniqueness for parameter \"{name}\": \"{value}\"",
            others.join(",")
        ));
    }

    let missing = found.missing.iter().map(|name| format!("{id}: required parameter \"{name}\" not defined"));
    let all =
        missing.chain(found.unknown.iter().map(|name| format!("{id}: parameter \"{name}\" is not known")));

    if !attempt.force {
        return refuse_all(all.collect());
    }

    for problem in all {
        attempt.report.warn(problem);
    }
    Ok(())
}

/// Parses the members and attributes of a group or clone.
fn parse_members_and_meta<'a>(
    attempt: &CommandAttempt,
    kind: &str,
    id: &str,
    args: &'a [String],
) -> Result<(Vec<&'a str>, NameValuePairs)> {
    let (first, keyword_sections) = sections(args, &["meta", "params"]);
    let (members, attributes) = first.split_at(first.iter().take_while(|word| !word.contains('=')).count());
    let all: Vec<String> =
        keyword_sections.into_iter().flat_map(|(_, words)| words).chain(attributes).cloned().collect();

    for (at, member) in members.iter().enumerate() {
        let resource = attempt.resource(member, format!("{id} refers to missing object {member}"))?;
        if let Some(parent) = attempt.conf.parent(member).filter(|parent| parent.id() != id) {
            let reason =
                format!("Child {}:{member} already in {}:{}", resource.tag(), parent.tag(), parent.id());
            return refuse(format!("Cannot create {kind}:{id}: {reason}"));
        }

        if is_clone(resource) || resource.tag() == kind || members[..at].contains(member) {
            return refuse(format!(
                "Cannot create {kind}:{id}: {}:{member} cannot be a member",
                resource.tag()
            ));
        }
    }

    if members.is_empty() { Err(Error::Usage) } else { Ok((strs(members), pairs(&all)?)) }
}

/// Replaces all of the resource's meta attributes with `given`.
fn replace_meta(attempt: &mut CommandAttempt, id: &str, given: &NameValuePairs) -> Result {
    let resource = attempt.conf.resource_mut(id)?;
    for (name, _) in meta(resource).iter().filter(|(name, _)| given.iter().all(|(key, _)| key != name)) {
        resource.unset(name);
    }

    assign_meta(resource, given)
}

fn group(attempt: &mut CommandAttempt, id: &str, args: &[String]) -> Result {
    let (members, given) = parse_members_and_meta(attempt, "group", id, args)?;
    let old: Vec<String> = attempt.self_and_descendants(id).split_off(1);
    if old != members {
        attempt.conf.group(id, &members, GroupPosition::End)?;
        old.iter()
            .filter(|old| !members.contains(&old.as_str()))
            .try_for_each(|old| attempt.conf.release(old).map(drop))?;
    }

    replace_meta(attempt, id, &given)
}

fn clone(attempt: &mut CommandAttempt, tag: &str, id: &str, args: &[String]) -> Result {
    if args.first().is_some_and(|inner| attempt.skip_if_fence_device(inner, "a clone")) {
        return Ok(());
    }

    let (members, given) = parse_members_and_meta(attempt, tag, id, args)?;
    let [inner] = members[..] else { return Err(Error::Usage) };

    match attempt.self_and_descendants(id).get(1) {
        None => attempt.conf.wrap(inner, Element::new(tag).with("id", id))?,
        Some(old) if old == inner => {}
        Some(old) => {
            return refuse(format!(
                "{id} is already a clone of {old}; delete it before you make it a clone of {inner}"
            ));
        }
    }

    replace_meta(attempt, id, &given)
}

fn add_constraint(attempt: &mut CommandAttempt, mut new: Element, options: &[String]) -> Result {
    let options: Vec<String> = options.iter().map(|word| word.trim_start_matches('$').to_owned()).collect();
    let mut options = pairs(&options)?;
    take_pair(&mut options, "id");
    assign(&mut new, &options, &["rsc", "with-rsc", "node", "first", "then", "score"])?;

    if let Some(id) = referenced_resources(&new)
        .find(|id| attempt.conf.resource(id).is_none() && !attempt.conf.has_rgmanager_service(id))
    {
        return refuse(format!("{}: resource {id} does not exist", new.id()));
    }

    attempt.conf.set_constraint(new);
    Ok(())
}

/// Parses a score with its colon, such as `inf:`.
fn parse_score(word: &str) -> Result<Score> {
    match word.strip_suffix(':').ok_or(Error::Usage)? {
        "mandatory" | "Mandatory" => Ok(Score::ALWAYS),
        "advisory" => Ok(Score::ZERO),
        word => score(word),
    }
}

/// Separates plain words from `name=value` words.
fn split(args: &[String]) -> Result<(Vec<String>, Vec<String>)> {
    if args.iter().take_while(|word| *word != "rule").any(|word| word.starts_with(['{', '/'])) {
        return refuse("resource lists and patterns are not supported; give each resource its own location");
    }
    Ok(args.iter().cloned().partition(|word| !word.contains('=')))
}

/// Parses the words after `rule`: options, a score or the name of an attribute with a colon, and the expression.
fn rule(words: &[String]) -> Result<Element> {
    let (options, rest) = words.split_at(words.iter().take_while(|word| word.contains('=')).count());
    let options: Vec<String> = options.iter().map(|word| word.trim_start_matches('$').to_owned()).collect();
    let mut rule = Element::new("rule");
    assign(&mut rule, &pairs(&options)?, &["score", "score-attribute", "expression"])?;

    let (score, expression) = match rest {
        [score, expression @ ..] if score.ends_with(':') => (score.as_str(), expression),
        expression => ("inf:", expression),
    };
    match parse_score(score) {
        Ok(score) => rule.set("score", &score.to_string()),
        Err(_) => rule.set("score-attribute", score.trim_end_matches(':')),
    }

    if expression.is_empty() {
        Err(Error::Usage)
    } else {
        Ok(rule.with("expression", &Expression::join(expression)))
    }
}

fn location(attempt: &mut CommandAttempt, id: &str, args: &[String]) -> Result {
    let (head, rules) = sections(args, &["rule"]);
    let (plain, options) = split(args)?;
    let (resource, score, node) = match strs(&plain)[..] {
        [resource, "rule", score, "#uname", "eq", node] if parse_score(score).is_ok() => {
            (resource, score, node)
        }
        [resource, "rule", ..] if attempt.skip_if_fence_device(resource, "a location") => return Ok(()),
        [resource, "rule", ..] => {
            let mut new = Element::new("location").with("id", id).with("rsc", resource);
            rules.into_iter().try_for_each(|(_, words)| rule(words).map(|rule| new.push(rule)))?;
            return add_constraint(attempt, new, &split(head)?.1);
        }
        [resource, score, node] => (resource, score, node),
        _ => return Err(Error::Usage),
    };

    if attempt.skip_if_fence_device(resource, "a location") {
        return Ok(());
    }

    let new =
        Element::new("location").with("id", id).with("rsc", resource).with("node", &attempt.node(node)?);
    add_constraint(attempt, new.with("score", &parse_score(score)?.to_string()), &options)
}

/// Parses `word` as `RESOURCE[:SUFFIX]`. Sets the attribute `name` of `constraint` to the resource, and the attribute `suffix_name` to
/// the suffix.
fn with_resource_operand(
    attempt: &CommandAttempt,
    constraint: Element,
    word: &str,
    [name, suffix_name]: [&str; 2],
) -> Element {
    match word.rsplit_once(':').filter(|_| !attempt.conf.has_rgmanager_service(word)) {
        Some((id, suffix)) => constraint.with(name, id).with(suffix_name, suffix),
        None => constraint.with(name, word),
    }
}

/// Returns each pair of adjacent resources with the ID of its constraint.
fn adjacent_pairs<'a>(
    attempt: &mut CommandAttempt,
    id: &str,
    all: &'a [String],
) -> Result<Vec<(String, &'a [String])>> {
    if all.len() > 2 {
        attempt.report.warn(format!("{id}: creating a constraint for each pair of adjacent resources"));
    }

    let name = |at| if at == 0 { id.to_owned() } else { format!("{id}-{at}") };
    let pairs: Vec<_> = all.windows(2).enumerate().map(|(at, pair)| (name(at), pair)).collect();
    let kind = kind_of(attempt, id);
    match pairs
        .iter()
        .skip(1)
        .find(|(pair_id, _)| attempt.conf.is_used(pair_id) && kind_of(attempt, pair_id) != kind)
    {
        Some((pair_id, _)) => refuse(duplicate_id_message(attempt, "constraint", pair_id)),
        None if pairs.is_empty() => Err(Error::Usage),
        None => Ok(pairs),
    }
}

fn has_brackets(args: &[String]) -> bool {
    args.iter().any(|word| word.contains(['(', '[']))
}

/// Parses resources and bracketed lists of them into `resource_set` elements, and returns those with the remaining options. Adjacent
/// resources outside brackets form one sequential set if they have the same suffix, which is stored in the attribute `qualifier`.
fn resource_sets(
    attempt: &CommandAttempt,
    args: &[String],
    qualifier: &str,
) -> Result<(Vec<Element>, Vec<String>)> {
    let spaced = ["(", ")", "[", "]"]
        .iter()
        .fold(args.join(" "), |text, bracket| text.replace(bracket, &format!(" {bracket} ")));
    let mut sets = Vec::<Element>::new();
    let mut options = Vec::new();

    // The closing bracket of the open list, and whether the last set can take more members.
    let mut closing = None;
    let mut is_open = false;

    for word in spaced.split_whitespace() {
        match (word, closing, sets.last_mut().filter(|_| is_open)) {
            ("(" | "[", None, _) => {
                let mut set = Element::new("resource_set").with("resources", "").with("sequential", "false");
                set.assign("require-all", if word == "[" { "false" } else { "" });
                sets.push(set);
                closing = Some(if word == "(" { ")" } else { "]" });
                is_open = true;
            }
            _ if Some(word) == closing => (closing, is_open) = (None, false),
            ("(" | "[" | ")" | "]", ..) => return Err(Error::Usage),
            (_, Some(_), Some(set)) if word.contains('=') => {
                assign(set, &pairs(&[word.to_owned()])?, &["resources"])?;
            }
            _ if word.contains('=') => options.push(word.to_owned()),
            (_, _, last) => {
                let member = with_resource_operand(
                    attempt,
                    Element::new("resource_set"),
                    word,
                    ["resources", qualifier],
                );

                match last {
                    Some(set)
                        if set.text("resources").is_empty()
                            || set.get(qualifier) == member.get(qualifier) =>
                    {
                        set.set(
                            "resources",
                            format!("{} {}", set.text("resources"), member.text("resources")).trim_start(),
                        );
                        set.assign(qualifier, member.text(qualifier));
                    }
                    Some(_) if closing.is_some() => {
                        return refuse(format!(
                            "{word}: all resources in brackets must have the same {qualifier}"
                        ));
                    }
                    _ => sets.push(member),
                }

                is_open = true;
            }
        }
    }

    if closing.is_some() || sets.is_empty() { Err(Error::Usage) } else { Ok((sets, options)) }
}

fn colocation(attempt: &mut CommandAttempt, id: &str, args: &[String]) -> Result {
    let (plain, options) = split(args)?;
    let ([score, all @ ..], [_, rest @ ..]) = (&plain[..], args) else { return Err(Error::Usage) };
    let (sets, set_options) = resource_sets(attempt, rest, "role")?;

    // A plain chain becomes pairs.
    if has_brackets(rest) || all.len() > 2 && (sets.len() > 1 || parse_score(score)? < Score::ZERO) {
        let new = Element::new("colocation").with("id", id).with("score", &parse_score(score)?.to_string());
        return add_constraint(attempt, sets.into_iter().fold(new, Element::with_child), &set_options);
    }

    for (id, pair) in adjacent_pairs(attempt, id, all)? {
        // With two resources, the first is placed with the second. With more, each resource is placed with the previous one.
        let (dependent, with) = if all.len() == 2 { (&pair[0], &pair[1]) } else { (&pair[1], &pair[0]) };
        let new = with_resource_operand(
            attempt,
            Element::new("colocation").with("id", &id),
            dependent,
            ["rsc", "rsc-role"],
        );

        let new = with_resource_operand(attempt, new, with, ["with-rsc", "with-rsc-role"]);
        add_constraint(attempt, new.with("score", &parse_score(score)?.to_string()), &options)?;
    }

    Ok(())
}

fn order(attempt: &mut CommandAttempt, id: &str, args: &[String]) -> Result {
    let (plain, options) = split(args)?;
    let (kind, all) = match &plain[..] {
        [kind, all @ ..] if ["Mandatory:", "Optional:", "Serialize:"].contains(&kind.as_str()) => {
            (kind.trim_end_matches(':'), all)
        }
        [score, all @ ..] if score.ends_with(':') => {
            (if parse_score(score)? > Score::ZERO { "Mandatory" } else { "Optional" }, all)
        }
        all => ("", all),
    };

    if has_brackets(args) {
        let (sets, options) = resource_sets(attempt, &args[plain.len() - all.len()..], "action")?;
        let mut new = sets.into_iter().fold(Element::new("order").with("id", id), Element::with_child);
        new.assign("kind", kind);
        return add_constraint(attempt, new, &options);
    }

    for (id, pair) in adjacent_pairs(attempt, id, all)? {
        let new = with_resource_operand(
            attempt,
            Element::new("order").with("id", &id),
            &pair[0],
            ["first", "first-action"],
        );

        let mut new = with_resource_operand(attempt, new, &pair[1], ["then", "then-action"]);

        // In Pacemaker, the second action defaults to the first.
        let is_promotable =
            attempt.conf.enclosing_clone(new.text("then")).is_some_and(crate::moves::is_promotable);
        let implied = match new.text("first-action") {
            _ if new.get("then-action").is_some() => None,
            "promote" => Some(if is_promotable { "promote" } else { "start" }),
            "demote" if is_promotable => Some("demote"),
            "demote" | "stop" => Some("stop"),
            _ => None,
        };

        if let Some(action) = implied {
            new.set("then-action", action);
        }

        new.assign("kind", kind);
        add_constraint(attempt, new, &options)?;
    }

    Ok(())
}
