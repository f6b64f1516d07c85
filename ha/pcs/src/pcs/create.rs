//! `pcs resource create` and `update`.

use std::fmt::Display;

use base::SharedSort;
use ha_conf::draft::{Element, is_clone_attribute};
use ha_engine::agents::OcfMetadata;

use super::command_line::PcsCommandLine;
use super::{groups, ops};
use crate::agents::{name_rank, parameter_errors, recommended_ops};
use crate::arguments::{
    NameValuePairs, assign_meta, assign_parameters, check_id, pairs, sections, value_of, without_agent,
};
use crate::attempt::{CommandAttempt, CommandReport, ExpectedState};
use crate::error::{Error, Result, plural, quoted, refuse, refuse_all};
use crate::host_info::HostInfo;

/// The arguments that follow the ID and the agent.
#[derive(Default)]
struct ResourceArgs<'a> {
    parameters: NameValuePairs,
    meta: NameValuePairs,
    ops: Vec<Element>,
    /// Whether the clone is promotable, and the clone's arguments.
    clone: Option<(bool, Vec<String>)>,
    keywords: Vec<&'a str>,
}

/// With `is_future`, each `meta` section after `clone` belongs to the clone, as in pcs 0.12.
fn parse_resource_args(args: &[String], is_future: bool) -> Result<ResourceArgs<'_>> {
    let (first, sections) = sections(args, &["op", "meta", "clone", "promotable"]);
    let mut parts = ResourceArgs { parameters: pairs(first)?, ..ResourceArgs::default() };
    let mut meta = Vec::new();

    for (keyword, words) in sections {
        let follows_clone = matches!(parts.keywords.last(), Some(&"clone" | &"promotable"));
        match (keyword, &mut parts.clone) {
            ("op", _) => parts.ops.extend(ops::read(words)?),
            ("meta", Some((_, args)))
                if is_future || (follows_clone && args.iter().all(|word| !word.contains('='))) =>
            {
                args.extend_from_slice(words);
            }
            ("meta", _) => meta.extend_from_slice(words),
            (_, Some(_)) => return refuse("you can specify only one of clone, promotable or --group"),
            (_, None) => parts.clone = Some((keyword == "promotable", words.to_vec())),
        }

        parts.keywords.push(keyword);
    }

    parts.meta = pairs(&meta)?;
    parts.parameters.shared_sort();
    Ok(parts)
}

/// Expands an agent's name to its full form.
pub fn agent_name(host: &dyn HostInfo, name: &str, report: &mut CommandReport) -> Result<String> {
    match name.split(':').collect::<Vec<_>>()[..] {
        ["ocf", _, _] | ["heartbeat" | "lsb" | "service" | "systemd", _] => return Ok(name.into()),
        ["stonith", _] => return refuse("use `pcs stonith create` to create a fence device"),
        [_] => {}
        _ => {
            return refuse(format!(
                "Invalid resource agent name '{name}'. Use standard:provider:type when standard is 'ocf' or standard:type otherwise."
            ));
        }
    }

    let mut found = host.agents();
    found.retain(|agent| {
        !agent.starts_with("service:")
            && !agent.starts_with("heartbeat:")
            && agent.rsplit(':').next().is_some_and(|base_name| base_name.eq_ignore_ascii_case(name))
    });

    // Built-in agents must not make an otherwise unique name ambiguous.
    let best = found.iter().map(|agent| name_rank(host, agent)).min();
    found.retain(|agent| Some(name_rank(host, agent)) == best);

    match &found[..] {
        [] => refuse(format!("Unable to find agent '{name}', try specifying its full name")),
        [only] => {
            report.add_message(format!("Assumed agent name '{only}' (deduced from '{name}')"));
            Ok(only.clone())
        }
        all => refuse(format!(
            "Multiple agents match '{name}', please specify full name: {}",
            quoted(all.iter().map(String::as_str))
        )),
    }
}

pub fn not_installed(agent: &str, reason: &(impl Display + ?Sized)) -> String {
    format!("Agent '{agent}' is not installed or does not provide valid metadata: {reason}")
}

/// Returns the agent's metadata, or `None` if it is unavailable and the command is forced.
fn fetch_agent_metadata(attempt: &mut CommandAttempt, agent: &str) -> Result<Option<OcfMetadata>> {
    let mut errors = Vec::new();
    let metadata = attempt
        .host
        .agent(agent)
        .map_err(|reason| attempt.report_forceable(not_installed(agent, &reason), &mut errors));

    refuse_all(errors).map(|()| metadata.ok())
}

fn check_parameters(
    attempt: &mut CommandAttempt,
    id: &str,
    name: &str,
    agent: &OcfMetadata,
    given: &NameValuePairs,
    is_new: bool,
) -> Result {
    let mut found = parameter_errors(&attempt.conf, id, agent, given);
    let mut errors = Vec::new();
    found.missing.retain(|name| is_new || value_of(given, name).is_some());

    if !found.unknown.is_empty() {
        let allowed = match agent.parameters.len() {
            0 => "there are no options allowed".to_owned(),
            n => format!(
                "allowed option{} {}",
                if n == 1 { " is" } else { "s are:" },
                quoted(agent.parameters.iter().map(|p| p.name.as_str()))
            ),
        };

        let unknown = quoted(found.unknown.iter().map(String::as_str));
        attempt.report_forceable(
            format!("invalid resource option{} {unknown}, {allowed}", plural(found.unknown.len())),
            &mut errors,
        );
    }

    if !found.missing.is_empty() {
        let s = plural(found.missing.len());
        let are = if found.missing.len() == 1 { "is" } else { "are" };
        let missing = quoted(found.missing.iter().map(String::as_str));
        attempt.report_forceable(format!("required resource option{s} {missing} {are} missing"), &mut errors);
    }

    for (option, value, others) in found.not_unique {
        let others = quoted(others.iter().map(String::as_str));
        let problem = format!(
            "Value '{value}' of option '{option}' is not unique across '{name}' resources. Following resources are configured with the same value of the instance attribute: {others}"
        );

        attempt.report_forceable(problem, &mut errors);
    }

    refuse_all(errors)
}

pub fn create(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    let [id, agent, rest @ ..] = args else { return Err(Error::Usage) };
    let ResourceArgs { parameters, mut meta, mut ops, mut clone, .. } =
        parse_resource_args(rest, line.has("--future"))?;
    let group = line.value("--group");
    let position = groups::group_position(line)?;

    if let Some(option) =
        ["--before", "--after"].into_iter().find(|option| group.is_none() && line.has(option))
    {
        return refuse(format!("you cannot use {option} without --group"));
    }

    if group.is_some() && clone.is_some() {
        return refuse("you can specify only one of clone, promotable or --group");
    }

    check_id(id, "resource name")?;
    if attempt.conf.is_used(id) {
        return refuse(format!("'{id}' already exists"));
    }

    let agent = agent_name(attempt.host, agent, &mut attempt.report)?;
    let metadata = fetch_agent_metadata(attempt, &agent)?;
    let recommended = recommended_ops(&metadata.clone().unwrap_or_default());

    let is_missing = |op: &Element| {
        (op.text("name") == "monitor" || !line.has("--no-default-ops"))
            && ops.iter().all(|given| given.get("name") != op.get("name"))
    };

    ops.extend(recommended.into_iter().filter(is_missing).collect::<Vec<_>>());
    ops.shared_sort_by(|one, other| one.text("name").cmp(other.text("name")));
    ops::check_no_duplicate_ops(&ops)?;

    let disabled = line.has("--disabled").then(|| ("target-role".to_owned(), "Stopped".to_owned()));
    match &mut clone {
        Some((_, clone_args)) => {
            // Scripts put these attributes before `--clone`, but intend them for the clone.
            let clone_meta = meta.extract_if(.., |(name, _)| is_clone_attribute(name)).chain(disabled);
            clone_args.extend(clone_meta.map(|(name, value)| format!("{name}={value}")));
        }
        None => meta.extend(disabled),
    }

    meta.shared_sort_by(|one, other| one.0.cmp(&other.0));
    let mut primitive = Element::new("primitive").with("id", id).with("agent", &agent);
    assign_meta(&mut primitive, &meta)?;
    assign_parameters(&mut primitive, &parameters)?;
    attempt.conf.add(ops.into_iter().fold(primitive, Element::with_child));

    if let Some(metadata) = metadata {
        check_parameters(attempt, id, &agent, &metadata, &parameters, true)?;
    }

    if let Some(group) = group {
        groups::add_to_group(attempt, group, &[id], position)?;
    }

    if let Some((promotable, args)) = clone {
        groups::wrap(attempt, id, promotable, &args)?;
    }

    let is_stopped = attempt
        .conf
        .path_to_resource(id)
        .iter()
        .any(|resource| resource.text("target-role").eq_ignore_ascii_case("Stopped"));

    attempt.expected =
        vec![(id.clone(), if is_stopped { ExpectedState::Stopped } else { ExpectedState::Running })];
    Ok(())
}

pub fn update(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    let [id, rest @ ..] = args else { return Err(Error::Usage) };
    let rest = match attempt.conf.resource(id).and_then(|resource| resource.get("agent")) {
        Some(agent) => without_agent(rest, agent)?,
        None => rest,
    };

    let ResourceArgs { parameters, meta, ops, clone: None, .. } =
        parse_resource_args(super::require_args(rest)?, false)?
    else {
        return Err(Error::Usage);
    };

    let agent =
        attempt.resource(id, format!("Unable to find resource: {id}"))?.get("agent").map(str::to_owned);
    attempt.expect(id, ExpectedState::Anything);

    let resource = attempt.conf.resource_mut(id)?;
    assign_meta(resource, &meta)?;

    let Some(agent) = agent else {
        if !ops.is_empty() {
            return refuse(format!("'{id}' is a {}; only a primitive can have operations", resource.tag()));
        }
        return assign_meta(resource, &parameters);
    };

    assign_parameters(resource, &parameters)?;
    for op in ops {
        ops::replace(resource, op);
    }

    match parameters.is_empty() {
        true => Ok(()),
        false => fetch_agent_metadata(attempt, &agent)?
            .map_or(Ok(()), |metadata| check_parameters(attempt, id, &agent, &metadata, &parameters, false)),
    }
}
