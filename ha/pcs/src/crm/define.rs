//! The `crm configure` statements that define objects.

use ha_conf::draft::{Element, GroupPosition, is_clone, referenced_resources};
use ha_conf::rm::Score;

use crate::agents::parameter_errors;
use crate::arguments::{
    NameValuePairs, assign, assign_meta, assign_parameters, check_id, meta, pairs, score, sections, strs,
    take,
};
use crate::attempt::{CommandAttempt, ExpectedState};
use crate::error::{Error, Result, refuse, refuse_all};
use crate::host_info::HostInfo;

/// The statement kinds in display order, which is also an order in which they can be loaded.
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

pub fn new(work: &mut CommandAttempt, kind: &str, words: &[String]) -> Result {
    let has_id = STATEMENT_KINDS[1..8].contains(&kind);
    if let Some(id) = words.first().filter(|id| has_id && work.conf.is_used(id)) {
        return refuse(taken(work, kind, id));
    }
    set(work, kind, words)
}

/// The kind of the object with this ID.
pub fn kind_of(work: &CommandAttempt, id: &str) -> Option<String> {
    let constraint = || work.conf.constraints().into_iter().find(|(own, _)| own == id).map(|(_, own)| own);
    match work.conf.resource(id).or_else(constraint) {
        Some(own) => Some(own.tag().replace("master", "ms")),
        None if work.conf.device(id).is_some() => Some("primitive".into()),
        None => work.conf.has_rgmanager_service(id).then(|| "service".into()),
    }
}

fn taken(work: &CommandAttempt, kind: &str, id: &str) -> String {
    format!(
        "Cannot create {kind} with ID '{id}': Found existing {} with same ID.",
        kind_of(work, id).unwrap_or_default()
    )
}

/// Creates the object that the statement describes, replacing any object with the same ID.
pub fn set(work: &mut CommandAttempt, kind: &str, words: &[String]) -> Result {
    match kind {
        "node" => return node(work, words),
        "fencing_topology" => return topology(work, words),
        "property" => return work.set_properties(&settings(words)?),
        "rsc_defaults" => return work.set_defaults(&settings(words)?),
        "op_defaults" => {
            settings(words)?.iter().for_each(|(name, value)| work.conf.set_op_default(name, value));
            return Ok(());
        }
        _ => {}
    }
    let [id, rest @ ..] = words else { return Err(Error::Usage) };
    check_id(id, "id")?;
    if kind_of(work, id).is_some_and(|old| old != kind) {
        return refuse(taken(work, kind, id));
    }
    match kind {
        "primitive" => primitive(work, id, rest),
        "group" => group(work, id, rest),
        "clone" | "ms" => clone(work, if kind == "ms" { "master" } else { kind }, id, rest),
        "location" => location(work, id, rest),
        "colocation" => colocation(work, id, rest),
        _ => order(work, id, rest),
    }
}

/// Parses names and values, skipping the ID that their set has in a CIB.
fn settings(words: &[String]) -> Result<NameValuePairs> {
    let is_id = |word: &String| word.starts_with("$id=") || (word.ends_with(':') && !word.contains('='));
    match &words[usize::from(words.first().is_some_and(is_id))..] {
        [] => Err(Error::Usage),
        rest => pairs(rest),
    }
}

fn node(work: &mut CommandAttempt, words: &[String]) -> Result {
    let (first, more) = sections(words, &["attributes"]);
    let ([name] | [_, name]) = first else { return Err(Error::Usage) };
    let mut given = Element::new("node");
    more.into_iter().try_for_each(|(_, own)| assign(&mut given, &pairs(own)?, &[]))?;
    if let Some((other, _)) = given.attributes().find(|(name, _)| !["standby", "maintenance"].contains(name))
    {
        return refuse(format!("nodes have no attributes but standby and maintenance: there is no {other}"));
    }
    if let Some((mode, value)) = given.attributes().find(|(_, value)| base::switch(value).is_none()) {
        return refuse(format!("invalid value '{value}' of {mode}: expected on or off"));
    }
    let name = name.trim_end_matches(":member");
    ["standby", "maintenance"]
        .iter()
        .try_for_each(|mode| work.switch_node_mode(name, mode, given.is_on(mode)))
}

fn topology(work: &mut CommandAttempt, words: &[String]) -> Result {
    let all: Vec<String> = work.conf.nodes().map(|node| node.text("name").into()).collect();
    let (mut meant, mut wanted) = (all.clone(), Vec::new());
    for word in words {
        if let Some(node) = word.strip_suffix(':') {
            meant = vec![work.node(node)?];
            continue;
        }
        let devices: Vec<&str> = word.split(',').collect();
        if let Some(name) = devices.iter().find(|name| work.conf.device(name).is_none()) {
            return refuse(format!("object {name} does not exist"));
        }
        wanted.extend(meant.iter().map(|node| (node.clone(), devices.clone())));
    }
    for node in &all {
        let new: Vec<&Vec<&str>> =
            wanted.iter().filter(|(own, _)| own == node).map(|(_, level)| level).collect();
        let mut old = work.conf.levels();
        old.retain(|(own, ..)| own == node);
        // Leave unchanged levels alone, because a fence method may have settings that this syntax cannot express.
        if old.iter().map(|(.., devices)| devices).eq(new.iter().copied()) {
            continue;
        }
        let numbers: Vec<u32> = old.into_iter().map(|(_, number, _)| number).collect();
        numbers.into_iter().for_each(|number| work.conf.remove_level(node, number));
        new.into_iter().zip(1..).for_each(|(devices, number)| work.conf.add_level(node, number, devices));
    }
    Ok(())
}

/// Expands an agent's name. Without a provider, it is `heartbeat`, or `plinth` if only that provider has the agent.
pub fn agent_name(around: &dyn HostInfo, name: &str) -> String {
    let ([bare] | ["ocf", bare]) = name.split(':').collect::<Vec<_>>()[..] else { return name.into() };
    let [usual, ours] = ["heartbeat", "plinth"].map(|provider| format!("ocf:{provider}:{bare}"));
    if around.agent(&usual).is_err() && around.agent(&ours).is_ok() { ours } else { usual }
}

fn primitive(work: &mut CommandAttempt, id: &str, words: &[String]) -> Result {
    let [agent, rest @ ..] = words else { return Err(Error::Usage) };
    let (first, more) = sections(rest, &["params", "meta", "op", "operations", "utilization"]);
    let (mut given, mut meta, mut ops) = (pairs(first)?, NameValuePairs::new(), Vec::new());
    meta.extend(take(&mut given, "description").map(|text| ("description".into(), text)));
    for (keyword, own) in more {
        match (keyword, own) {
            ("params", _) => given.extend(pairs(own)?),
            ("meta", _) => meta.extend(pairs(own)?),
            ("op", [name, options @ ..]) if !name.contains('=') => {
                let mut op = Element::new("op").with("name", name);
                assign(&mut op, &pairs(options)?, &["name"])?;
                ops.push(op);
            }
            ("operations", [only]) if only.starts_with("$id=") => {}
            ("utilization", _) => {
                return refuse("there is no utilization: locations say where a resource runs");
            }
            _ => return Err(Error::Usage),
        }
    }
    if work.conf.is_used(id) && agent.starts_with("stonith:") == work.conf.resource(id).is_some() {
        return refuse(taken(work, "primitive", id));
    }
    if let Some(agent) = agent.strip_prefix("stonith:") {
        let old =
            crate::fencing::parameters(&work.conf, id).into_iter().map(|(name, _)| (name, String::new()));
        let lacking: NameValuePairs =
            old.filter(|(name, _)| given.iter().all(|(own, _)| own != name)).collect();
        meta.retain(|(name, value)| name != "target-role" || value != "Started");
        return work.set_stonith(id, agent, [lacking, given].concat(), meta, !ops.is_empty());
    }
    let agent = agent_name(work.around, agent);
    let mut new = Element::new("primitive").with("id", id).with("agent", &agent);
    assign_meta(&mut new, &meta)?;
    assign_parameters(&mut new, &given)?;
    let new = ops.into_iter().fold(new, Element::around);
    match work.conf.resource_mut(id) {
        Ok(old) if *old == new => return Ok(()),
        Ok(old) => *old = new,
        Err(_) => work.conf.add(new),
    }
    work.expect(id, ExpectedState::Anything);
    check(work, id, &agent, &given)
}

/// Validates the parameters against the agent's metadata.
pub fn check(work: &mut CommandAttempt, id: &str, agent: &str, given: &NameValuePairs) -> Result {
    let found = match work.around.agent(agent) {
        Ok(told) => parameter_errors(&work.conf, id, &told, given),
        Err(why) if work.force => {
            work.report.warn(format!("{agent}: no such resource agent: {why}"));
            return Ok(());
        }
        Err(why) => return refuse(format!("{agent}: no such resource agent: {why}")),
    };
    for (name, value, others) in found.not_unique {
        work.report.warn(format!(
            "Resources {},{id} violate uniqueness for parameter \"{name}\": \"{value}\"",
            others.join(",")
        ));
    }
    let missing = found.missing.iter().map(|name| format!("{id}: required parameter \"{name}\" not defined"));
    let all =
        missing.chain(found.unknown.iter().map(|name| format!("{id}: parameter \"{name}\" is not known")));
    if !work.force {
        return refuse_all(all.collect());
    }
    all.for_each(|doubt| work.report.warn(doubt));
    Ok(())
}

/// Parses the members and attributes of a group or clone.
fn contents<'a>(
    work: &CommandAttempt,
    kind: &str,
    id: &str,
    words: &'a [String],
) -> Result<(Vec<&'a str>, NameValuePairs)> {
    let (first, more) = sections(words, &["meta", "params"]);
    let (members, own) = first.split_at(first.iter().take_while(|word| !word.contains('=')).count());
    let all: Vec<String> = more.into_iter().flat_map(|(_, own)| own).chain(own).cloned().collect();
    for (at, member) in members.iter().enumerate() {
        let own = work.resource(member, format!("{id} refers to missing object {member}"))?;
        if let Some(parent) = work.conf.parent(member).filter(|parent| parent.id() != id) {
            let said = format!("Child {}:{member} already in {}:{}", own.tag(), parent.tag(), parent.id());
            return refuse(format!("Cannot create {kind}:{id}: {said}"));
        }
        if is_clone(own) || own.tag() == kind || members[..at].contains(member) {
            return refuse(format!("Cannot create {kind}:{id}: {}:{member} cannot be in it", own.tag()));
        }
    }
    if members.is_empty() { Err(Error::Usage) } else { Ok((strs(members), pairs(&all)?)) }
}

/// Replaces all of the resource's meta attributes with `given`.
fn replace_meta(work: &mut CommandAttempt, id: &str, given: &NameValuePairs) -> Result {
    let resource = work.conf.resource_mut(id)?;
    for (name, _) in meta(resource).iter().filter(|(name, _)| given.iter().all(|(own, _)| own != name)) {
        resource.unset(name);
    }
    assign_meta(resource, given)
}

fn group(work: &mut CommandAttempt, id: &str, words: &[String]) -> Result {
    let (members, given) = contents(work, "group", id, words)?;
    let old: Vec<String> = work.family(id).split_off(1);
    if old != members {
        work.conf.group(id, &members, GroupPosition::End)?;
        old.iter()
            .filter(|old| !members.contains(&old.as_str()))
            .try_for_each(|old| work.conf.release(old).map(drop))?;
    }
    replace_meta(work, id, &given)
}

fn clone(work: &mut CommandAttempt, tag: &str, id: &str, words: &[String]) -> Result {
    if words.first().is_some_and(|inner| work.skip_if_fence_device(inner, "a clone")) {
        return Ok(());
    }
    let (members, given) = contents(work, tag, id, words)?;
    let [inner] = members[..] else { return Err(Error::Usage) };
    match work.family(id).get(1) {
        None => work.conf.wrap(inner, Element::new(tag).with("id", id))?,
        Some(old) if old == inner => {}
        Some(old) => {
            return refuse(format!(
                "{id} is a clone of {old}; it is deleted before it becomes one of {inner}"
            ));
        }
    }
    replace_meta(work, id, &given)
}

fn put(work: &mut CommandAttempt, mut new: Element, options: &[String]) -> Result {
    let options: Vec<String> = options.iter().map(|word| word.trim_start_matches('$').to_owned()).collect();
    let mut options = pairs(&options)?;
    take(&mut options, "id");
    assign(&mut new, &options, &["rsc", "with-rsc", "node", "first", "then", "score"])?;
    if let Some(id) = referenced_resources(&new)
        .find(|id| work.conf.resource(id).is_none() && !work.conf.has_rgmanager_service(id))
    {
        return refuse(format!("{}: resource {id} does not exist", new.id()));
    }
    work.conf.set_constraint(new);
    Ok(())
}

/// Parses a score with its colon, such as `inf:`.
fn points(word: &str) -> Result<Score> {
    match word.strip_suffix(':').ok_or(Error::Usage)? {
        "mandatory" | "Mandatory" => Ok(Score::ALWAYS),
        "advisory" => Ok(Score::ZERO),
        word => score(word),
    }
}

/// Separates plain words from `name=value` words.
fn split(words: &[String]) -> Result<(Vec<String>, Vec<String>)> {
    if words.iter().any(|word| word.starts_with(['(', '[', '{', '/'])) {
        return refuse("there are no resource sets and no patterns: a constraint names each resource");
    }
    Ok(words.iter().cloned().partition(|word| !word.contains('=')))
}

fn location(work: &mut CommandAttempt, id: &str, words: &[String]) -> Result {
    let (plain, options) = split(words)?;
    let (resource, score, node) = match strs(&plain)[..] {
        [resource, score, node] | [resource, "rule", score, "#uname", "eq", node] => (resource, score, node),
        [_, "rule", ..] => {
            return refuse("there are no rules but `#uname eq NODE`: a location names one node");
        }
        _ => return Err(Error::Usage),
    };
    if work.skip_if_fence_device(resource, "a location") {
        return Ok(());
    }
    let new = Element::new("location").with("id", id).with("rsc", resource).with("node", &work.node(node)?);
    put(work, new.with("score", &points(score)?.to_string()), &options)
}

/// Sets the attribute `name` of `constraint` to the resource in `word`, and the attribute `more` to the part after its colon.
fn side(work: &CommandAttempt, constraint: Element, word: &str, [name, more]: [&str; 2]) -> Element {
    match word.rsplit_once(':').filter(|_| !work.conf.has_rgmanager_service(word)) {
        Some((id, how)) => constraint.with(name, id).with(more, how),
        None => constraint.with(name, word),
    }
}

/// Returns each pair of adjacent resources with the ID of its constraint.
fn neighbours<'a>(
    work: &mut CommandAttempt,
    id: &str,
    all: &'a [String],
) -> Result<Vec<(String, &'a [String])>> {
    if all.len() > 2 {
        work.report.warn(format!(
            "{id}: there are no resource sets: each two neighbours get a constraint of their own"
        ));
    }
    let name = |at| if at == 0 { id.to_owned() } else { format!("{id}-{at}") };
    let pairs: Vec<_> = all.windows(2).enumerate().map(|(at, two)| (name(at), two)).collect();
    let kind = kind_of(work, id);
    match pairs.iter().skip(1).find(|(own, _)| work.conf.is_used(own) && kind_of(work, own) != kind) {
        Some((own, _)) => refuse(taken(work, "constraint", own)),
        None if pairs.is_empty() => Err(Error::Usage),
        None => Ok(pairs),
    }
}

fn colocation(work: &mut CommandAttempt, id: &str, words: &[String]) -> Result {
    let (plain, options) = split(words)?;
    let [score, all @ ..] = &plain[..] else { return Err(Error::Usage) };
    for (id, two) in neighbours(work, id, all)? {
        // With two resources, the first follows the second. In a set, each resource follows the previous one.
        let (own, with) = if all.len() == 2 { (&two[0], &two[1]) } else { (&two[1], &two[0]) };
        let new = side(work, Element::new("colocation").with("id", &id), own, ["rsc", "rsc-role"]);
        let new = side(work, new, with, ["with-rsc", "with-rsc-role"]);
        put(work, new.with("score", &points(score)?.to_string()), &options)?;
    }
    Ok(())
}

fn order(work: &mut CommandAttempt, id: &str, words: &[String]) -> Result {
    let (plain, options) = split(words)?;
    let (kind, all) = match &plain[..] {
        [kind, all @ ..] if ["Mandatory:", "Optional:", "Serialize:"].contains(&kind.as_str()) => {
            (kind.trim_end_matches(':'), all)
        }
        [score, all @ ..] if score.ends_with(':') => {
            (if points(score)? > Score::ZERO { "Mandatory" } else { "Optional" }, all)
        }
        all => ("", all),
    };
    for (id, two) in neighbours(work, id, all)? {
        let new = side(work, Element::new("order").with("id", &id), &two[0], ["first", "first-action"]);
        let mut new = side(work, new, &two[1], ["then", "then-action"]);
        // In Pacemaker, the second action defaults to the first.
        if new.get("then-action").is_none() && new.get("first-action") == Some("promote") {
            let is_promotable =
                work.conf.enclosing_clone(new.text("then")).is_some_and(crate::moves::is_promotable);
            new.set("then-action", if is_promotable { "promote" } else { "start" });
        }
        new.assign("kind", kind);
        put(work, new, &options)?;
    }
    Ok(())
}
