//! Groups and clones.

use base::{SharedSort, shell_command};
use ha_conf::draft::{Element, GroupPosition, is_clone, nested_resources};
use serde_json::{Map, json};

use super::command_line::PcsCommandLine;
use crate::arguments::{assign_meta, check_id, pairs, strs, value_of};
use crate::attempt::{CommandAttempt, ExpectedState};
use crate::error::{Error, Result, refuse, refuse_all};

pub fn group_position(line: &PcsCommandLine) -> Result<GroupPosition<'_>> {
    match (line.value("--before"), line.value("--after")) {
        (None, None) => Ok(GroupPosition::End),
        (Some(id), None) => Ok(GroupPosition::Before(id)),
        (None, Some(id)) => Ok(GroupPosition::After(id)),
        _ => refuse("you cannot specify both --before and --after"),
    }
}

pub fn list(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)?;
    let mut all = Map::new();

    for group in nested_resources(attempt.conf.rm()).into_iter().filter(|resource| resource.tag() == "group")
    {
        let members: Vec<&str> = group.children().map(Element::id).collect();
        attempt.report.add_line(format!("{}: {}", group.id(), members.join(" ")));
        all.insert(group.id().into(), json!(members));
    }

    attempt.report.add_result("groups", all.into());
    Ok(())
}

pub fn add_to_group(
    attempt: &mut CommandAttempt,
    group: &str,
    members: &[&str],
    group_position: GroupPosition,
) -> Result {
    let mut errors = Vec::new();
    match attempt.conf.resource(group) {
        Some(resource) if resource.tag() == "group" => {}
        _ if attempt.conf.is_used(group) => errors.push(format!("'{group}' is not a group")),
        _ => check_id(group, "group name")?,
    }

    match group_position {
        GroupPosition::Before(id) | GroupPosition::After(id) if members.contains(&id) => {
            errors.push(format!("Cannot put resource '{id}' next to itself"));
        }
        GroupPosition::Before(id) | GroupPosition::After(id) if attempt.conf.resource(id).is_none() => {
            errors.push(format!("'{id}' does not exist"));
        }
        _ => {}
    }

    for (at, id) in members.iter().enumerate() {
        errors.extend(
            match (attempt.resource(id, format!("'{id}' does not exist"))?, attempt.conf.parent(id)) {
                _ if members[..at].contains(id) => Some(format!("'{id}' is specified more than once")),
                (resource, _) if resource.tag() != "primitive" => {
                    Some(format!("'{id}' is a {}, and cannot be put into a group", resource.tag()))
                }
                (_, Some(parent)) if is_clone(parent) => Some(format!(
                    "'{id}' cannot be put into a group because its parent '{}' is a clone resource",
                    parent.id()
                )),
                (_, Some(parent)) if parent.id() == group && group_position == GroupPosition::End => {
                    Some(format!("Cannot add resource '{id}', it is already present in group '{group}'"))
                }
                _ => None,
            },
        );
    }

    refuse_all(errors)?;
    let removed = attempt.conf.group(group, members, group_position)?;
    attempt.report_removed_constraints(removed);
    Ok(())
}

pub fn add(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    let [group, members @ ..] = args else { return Err(Error::Usage) };
    attempt.expect(group, ExpectedState::Anything);
    add_to_group(attempt, group, &strs(super::require_args(members)?), group_position(line)?)
}

pub fn remove(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    let [group, requested @ ..] = args else { return Err(Error::Usage) };
    let resource = attempt.conf.resource(group).filter(|resource| resource.tag() == "group");
    let resource = resource.ok_or_else(|| format!("Group '{group}' does not exist"))?;
    let mut members: Vec<String> = resource.children().map(|member| member.id().to_owned()).collect();
    if let Some(id) = requested.iter().find(|id| !members.contains(id)) {
        return refuse(format!("Resource '{id}' does not exist in group '{group}'"));
    }

    let before = members.len();
    members.retain(|id| requested.is_empty() || requested.contains(id));

    if members.len() == before && attempt.conf.enclosing_clone(group).is_some() {
        return refuse(format!(
            "Cannot remove all resources from a cloned group; run `{}` first",
            shell_command!("pcs resource unclone {}", group)
        ));
    }

    for id in members {
        let removed = attempt.conf.release(&id)?;
        attempt.report_removed_constraints(removed);
    }
    Ok(())
}

/// Wraps a resource in a clone. `args` holds the clone's optional ID and its attributes.
pub fn wrap(attempt: &mut CommandAttempt, id: &str, promotable: bool, args: &[String]) -> Result {
    let resource = attempt.resource(id, format!("unable to find group or resource: {id}"))?;
    if attempt.conf.enclosing_clone(id).is_some() {
        let reason = if resource.tag() == "group" {
            "cannot clone a group that has already been cloned".into()
        } else {
            format!("{id} is already a clone resource")
        };
        return refuse(reason);
    }

    let mut args: Vec<String> = args.iter().filter(|word| *word != "meta").cloned().collect();
    let name = match args.first().filter(|word| !word.contains('=')) {
        Some(_) => args.remove(0),
        None => attempt.conf.unused_id(&format!("{id}-clone")),
    };

    check_id(&name, "clone id")?;
    if attempt.conf.is_used(&name) {
        return refuse(format!("'{name}' already exists"));
    }

    let mut meta = pairs(&args)?;
    if promotable && value_of(&meta, "promotable").is_some() {
        return refuse("you cannot specify both promotable option and promotable keyword");
    }

    meta.extend(promotable.then(|| ("promotable".into(), "true".into())));
    meta.shared_sort();

    let mut clone = Element::new("clone").with("id", &name);
    assign_meta(&mut clone, &meta)?;

    if attempt.conf.parent(id).is_some() {
        let removed = attempt.conf.release(id)?;
        attempt.report_removed_constraints(removed);
    }

    attempt.conf.wrap(id, clone)?;
    attempt.expect(&name, ExpectedState::Anything);
    Ok(())
}

pub fn clone(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    let [id, rest @ ..] = args else { return Err(Error::Usage) };
    wrap(attempt, id, false, rest)
}

pub fn promotable(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    let [id, rest @ ..] = args else { return Err(Error::Usage) };
    wrap(attempt, id, true, rest)
}

pub fn master(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    let (name, id, rest) = match args {
        [name, id, rest @ ..] if !id.contains('=') && id != "meta" => (name.clone(), id, rest),
        [id, rest @ ..] => (attempt.conf.unused_id(&format!("{id}-master")), id, rest),
        [] => return Err(Error::Usage),
    };
    wrap(attempt, id, true, &[&[name], rest].concat())
}

pub fn unclone(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    let [id] = args else { return Err(Error::Usage) };
    attempt.resource(id, format!("could not find resource: {id}"))?;

    let clone = attempt.conf.enclosing_clone(id).ok_or_else(|| format!("'{id}' is not a clone resource"))?;
    let inner = clone.children().next().map_or("", Element::id).to_owned();

    // If the resource is one of several members, it leaves its group, and the others stay cloned.
    let is_one_of_many =
        attempt.conf.parent(id).is_some_and(|group| !is_clone(group) && group.children().count() > 1);
    let freed = if is_one_of_many { id } else { &inner };
    let removed = attempt.conf.release(freed)?;

    attempt.report_removed_constraints(removed);
    attempt.expect(freed, ExpectedState::Anything);
    Ok(())
}
