//! The `crm configure` commands that change or read existing objects.

use ha_conf::draft::{Element, GroupPosition, is_constraint, is_resource, referenced_resources};
use ha_conf::rm::{is_default, is_property};

use super::define::{self, STATEMENT_KINDS, kind_of};
use crate::arguments::{check_id, role, script, strs, value_of};
use crate::attempt::CommandAttempt;
use crate::error::{Error, Result, refuse};

pub fn verify(work: &mut CommandAttempt, words: &[String]) -> Result {
    if words.is_empty() { work.verify() } else { Err(Error::Usage) }
}

pub fn property(work: &mut CommandAttempt, words: &[String]) -> Result {
    let all = [work.settings(is_property), work.default_properties()].concat();
    for name in words {
        let value = value_of(&all, name).ok_or_else(|| format!("Property not set: {name}"))?;
        work.report.line(value);
        work.report.tell(name, value.into());
    }
    if words.is_empty() { Err(Error::Usage) } else { Ok(()) }
}

fn missing(id: &str) -> String {
    format!("object {id} does not exist")
}

pub fn monitor(work: &mut CommandAttempt, words: &[String]) -> Result {
    let [resource, times] = words else { return Err(Error::Usage) };
    let [(id, role), (interval, timeout)] =
        [resource, times].map(|word| word.split_once(':').unwrap_or((word, "")));
    work.resource(id, missing(id))?;
    let mut op = Element::new("op").with("name", "monitor").with("interval", interval);
    op.assign("timeout", timeout);
    op.assign("role", role);
    work.conf.resource_mut(id)?.push(op);
    Ok(())
}

pub fn modgroup(work: &mut CommandAttempt, words: &[String]) -> Result {
    let (group, id, beside) = match strs(words)[..] {
        [group, "add", id] => (group, id, Some(GroupPosition::End)),
        [group, "add", id, "after", other] => (group, id, Some(GroupPosition::After(other))),
        [group, "add", id, "before", other] => (group, id, Some(GroupPosition::Before(other))),
        [group, "remove", id] => (group, id, None),
        _ => return Err(Error::Usage),
    };
    if work.conf.resource(group).is_none_or(|own| own.tag() != "group") {
        return refuse(format!("group {group} does not exist"));
    }
    let is_primitive = work.resource(id, missing(id))?.tag() == "primitive";
    let gone = match (beside, work.conf.parent(id).map(Element::id)) {
        (Some(beside), None) if is_primitive => work.conf.group(group, &[id], beside)?,
        (Some(_), None) => return refuse(format!("{id} is no primitive")),
        (Some(_), Some(parent)) => return refuse(format!("{id} is in {parent} already")),
        (None, Some(parent)) if parent == group => work.conf.release(id)?,
        (None, _) => return refuse(format!("{id} is not member of {group}")),
    };
    work.removed(gone);
    Ok(())
}

/// The constraints that refer to a resource, as `kind:id`.
fn naming(work: &CommandAttempt, resource: &str) -> Vec<String> {
    let all = work
        .conf
        .constraints()
        .into_iter()
        .filter(|(_, own)| referenced_resources(own).any(|id| id == resource));
    all.map(|(id, own)| format!("{}:{id}", own.tag())).collect()
}

fn report_retargeted(work: &mut CommandAttempt, old: &str, new: &str) {
    naming(work, old)
        .iter()
        .for_each(|constraint| work.report.say(format!("modified {constraint} from {old} to {new}")));
}

/// Refuses to change running resources from under the cluster.
fn check_stopped(work: &CommandAttempt, ids: &[String], what: &str) -> Result {
    if work.force || ids.is_empty() {
        return Ok(());
    }
    let status = work.around.status()?.unwrap_or_default();
    match ids.iter().find(|id| status.instances.iter().any(|instance| instance.resource == **id)) {
        Some(id) => refuse(format!("resource {id} is running, can't {what} it")),
        None => Ok(()),
    }
}

pub fn rename(work: &mut CommandAttempt, words: &[String]) -> Result {
    let [id, new] = words else { return Err(Error::Usage) };
    check_id(new, "id")?;
    if work.conf.is_used(new) {
        return refuse(format!("object {new} already exists"));
    }
    if let Some((_, old)) = work.conf.constraints().into_iter().find(|(own, _)| own == id) {
        let renamed = old.clone().with("id", new);
        work.conf.remove_constraints(|own, _| own == id);
        work.conf.set_constraint(renamed);
        return Ok(());
    }
    work.resource(id, missing(id))?;
    check_stopped(work, &work.family(id), "rename")?;
    report_retargeted(work, id, new);
    Ok(work.conf.rename(id, new)?)
}

/// Removes a group or clone but keeps its members. The first member inherits the constraints that can apply to it.
fn dissolve(work: &mut CommandAttempt, id: &str) -> Result {
    if let Some(clone) = work.conf.parent(id) {
        return refuse(format!("{id} is in {}, which is deleted first", clone.id()));
    }
    let members: Vec<String> =
        work.conf.resource(id).into_iter().flat_map(Element::children).map(|own| own.id().into()).collect();
    let Some(first) = members.first() else { return Ok(work.conf.delete(id).map(drop)?) };
    let sides = [
        ("rsc", "role"),
        ("rsc", "rsc-role"),
        ("with-rsc", "with-rsc-role"),
        ("first", "first-action"),
        ("then", "then-action"),
    ];
    let promotes = |own: &Element, (name, how): &(&str, &str)| {
        own.text(name) == id && (own.text(how) == "promote" || role(own.text(how)) == Some("Promoted"))
    };
    let gone = work.conf.remove_constraints(|_, own| sides.iter().any(|side| promotes(own, side)));
    work.removed(gone);
    report_retargeted(work, id, first);
    work.conf.retarget(id, first);
    members.iter().try_for_each(|member| Ok(work.conf.release(member).map(drop)?))
}

pub fn delete(work: &mut CommandAttempt, words: &[String]) -> Result {
    if let Some(id) = words.iter().find(|id| kind_of(work, id).is_none()) {
        return refuse(missing(id));
    }
    for id in words {
        match work.conf.resource(id).map(Element::tag) {
            Some("primitive") => {
                check_stopped(work, &work.family(id), "delete")?;
                let before: Vec<_> =
                    work.conf.constraints().into_iter().map(|(id, own)| (id, own.tag().to_owned())).collect();
                let gone = work.conf.delete(id)?;
                let hanging = before.iter().filter(|(id, _)| gone.contains(id));
                hanging.for_each(|(id, kind)| work.report.say(format!("hanging {kind}:{id} deleted")));
            }
            Some(_) => dissolve(work, id)?,
            None if work.conf.device(id).is_some() => work.conf.delete_device(id),
            None if work.conf.has_rgmanager_service(id) => work.resource(id, "").map(drop)?,
            None => drop(work.conf.remove_constraints(|own, _| own == id)),
        }
    }
    if words.is_empty() { Err(Error::Usage) } else { Ok(()) }
}

/// Removes all Pacemaker-style configuration, except node modes and fence devices.
fn wipe(work: &mut CommandAttempt) {
    let settings = [work.settings(is_property), work.settings(is_default)].concat();
    let rm = work.conf.rm_mut();
    settings.iter().for_each(|(name, _)| drop(rm.unset(name)));
    rm.take(|child| is_resource(child) || is_constraint(child) || child.tag() == "op-defaults");
}

fn all_ids(work: &CommandAttempt) -> Vec<String> {
    ha_conf::draft::within(work.conf.rm()).iter().map(|own| own.id().into()).collect()
}

pub fn erase(work: &mut CommandAttempt, words: &[String]) -> Result {
    if !words.is_empty() {
        return Err(Error::Usage);
    }
    check_stopped(work, &all_ids(work), "delete")?;
    wipe(work);
    Ok(())
}

pub fn load(work: &mut CommandAttempt, words: &[String]) -> Result {
    let [how @ ("update" | "replace"), path] = strs(words)[..] else { return Err(Error::Usage) };
    let (mut statements, mut before) = (Vec::new(), all_ids(work));
    for (line, words) in script(&work.around.read(path)?)? {
        let kind = words[0].replace("master", "ms").replace("collocation", "colocation");
        match STATEMENT_KINDS.iter().position(|own| *own == kind) {
            Some(rank) => statements.push((rank, line, words)),
            None if kind == "commit" => {}
            None => return Err(Error::from(format!("{kind}: No such command")).at(line)),
        }
    }
    statements.sort();
    if how == "replace" {
        if statements.is_empty() {
            return refuse(format!("{path} has no statements; `crm configure erase` takes everything away"));
        }
        wipe(work);
    }
    for (rank, line, words) in statements {
        let command = super::find("configure", &[STATEMENT_KINDS[rank].to_owned()])?.0;
        command
            .explained(define::set(work, STATEMENT_KINDS[rank], &words[1..]))
            .map_err(|error| error.at(line))?;
    }
    before.retain(|id| work.conf.resource(id).is_none());
    check_stopped(work, &before, "delete")
}
