//! Enables, disables, moves and deletes resources.

use ha_conf::draft::within;

use super::command_line::PcsCommandLine;
use crate::arguments::{assign_meta, lifetime, pairs, strs, take};
use crate::attempt::{CommandAttempt, ExpectedState};
use crate::error::{Error, Result, refuse};
use crate::live_cluster::{DEFAULT_WAIT_TIMEOUT, instances};
use crate::moves::MoveRequest;
use crate::session::Session;

pub fn meta(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    let [id, rest @ ..] = words else { return Err(Error::Usage) };
    let given = pairs(super::some(rest)?)?;
    work.resource(id, format!("unable to find a resource/clone/group: {id}"))?;
    work.expect(id, ExpectedState::Anything);
    assign_meta(work.conf.resource_mut(id)?, &given)
}

/// Returns the named resources, if all of them exist.
fn named<'a>(work: &CommandAttempt, words: &'a [String]) -> Result<&'a [String]> {
    for id in super::some(words)? {
        work.resource(id, format!("bundle/clone/group/resource/tag '{id}' does not exist"))?;
    }
    Ok(words)
}

pub fn enable(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    for id in named(work, words)? {
        for own in work.with_its_clone(id) {
            work.conf.resource_mut(&own)?.unset("target-role");
        }
        work.expect(id, ExpectedState::Running);
    }
    words.iter().for_each(|id| work.warn_of_blocking_relatives(id, "target-role", &["Stopped"]));
    Ok(())
}

pub fn disable(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    for id in named(work, words)? {
        work.conf.resource_mut(id)?.set("target-role", "Stopped");
        work.warn_of_blocking_relatives(id, "is-managed", &["false", "0", "no", "off"]);
        work.expect(id, ExpectedState::Stopped);
    }
    Ok(())
}

fn set_managed(work: &mut CommandAttempt, line: &PcsCommandLine, words: &[String], managed: bool) -> Result {
    for id in named(work, words)? {
        let around: Vec<String> =
            work.conf.path_to_resource(id).iter().filter(|_| managed).map(|own| own.id().into()).collect();
        for own in work.family(id).into_iter().chain(around) {
            let resource = work.conf.resource_mut(&own)?;
            if managed || resource.tag() == "primitive" {
                resource.assign("is-managed", if managed { "" } else { "false" });
            }
            let monitors =
                resource.children_mut().filter(|op| op.text("name") == "monitor" && op.tag() == "op");
            let mut is_off = false;
            for monitor in monitors {
                if line.has("--monitor") {
                    monitor.assign("enabled", if managed { "" } else { "false" });
                }
                is_off |= monitor.get("enabled").is_some() && !monitor.is_on("enabled");
            }
            if managed && is_off {
                work.report.warn(format!("Resource '{own}' has a monitor that is not enabled. Re-run with '--monitor' to enable it."));
            }
        }
    }
    Ok(())
}

pub fn manage(work: &mut CommandAttempt, line: &PcsCommandLine, words: &[String]) -> Result {
    set_managed(work, line, words, true)
}

pub fn unmanage(work: &mut CommandAttempt, line: &PcsCommandLine, words: &[String]) -> Result {
    set_managed(work, line, words, false)
}

fn check_deletable(work: &CommandAttempt, words: &[String]) -> Result {
    super::some(words)?
        .iter()
        .try_for_each(|id| work.resource(id, format!("Resource '{id}' does not exist.")).map(drop))
}

/// Stops running resources before they are deleted, while the cluster still knows how to stop them and in which order.
pub fn stop_before_delete(session: &mut Session, line: &PcsCommandLine, words: &[String]) -> Result {
    if session.mode.force || session.mode.dry_run {
        return Ok(());
    }
    let Some(seen) = session.snapshot_if_live()? else { return Ok(()) };
    let running: Vec<String> =
        words.iter().filter(|id| !instances(&seen.rm, &seen.status, id).is_empty()).cloned().collect();
    if running.is_empty() {
        return Ok(());
    }
    let wait = session.mode.wait;
    session.mode.wait = wait.or(Some(DEFAULT_WAIT_TIMEOUT));
    let stopped =
        session.work(&|work| check_deletable(work, words).and_then(|()| disable(work, line, &running)));
    session.mode.wait = wait;
    stopped.map_err(|error| error.and("nothing was deleted (re-run with --force to force deletion)"))
}

pub fn delete(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    check_deletable(work, words)?;
    for id in words {
        // The resource may have been deleted together with one named earlier.
        let Some(own) = work.conf.resource(id) else { continue };
        if own.tag() == "group" {
            work.report.say(format!("Removing group: {id} (and all resources within group)"));
        }
        let all = std::iter::once(own).chain(within(own)).filter(|inner| inner.tag() == "primitive");
        for primitive in all.map(|primitive| primitive.id().to_owned()).collect::<Vec<_>>() {
            let group = work.conf.parent(&primitive).filter(|parent| parent.tag() == "group");
            let too =
                if group.is_some_and(|group| group.children().count() == 1) { " (and group)" } else { "" };
            let mut gone = work.conf.delete(&primitive)?;
            gone.sort();
            work.removed(gone);
            work.report.say(format!("Deleting Resource{too} - {primitive}"));
        }
    }
    Ok(())
}

fn order<'a>(line: &PcsCommandLine, words: &'a [String]) -> Result<MoveRequest<'a>> {
    let (lifetimes, names): (Vec<&str>, Vec<&str>) =
        strs(words).into_iter().partition(|word| word.starts_with("lifetime="));
    let (id, node) = match (&names[..], lifetimes.len()) {
        ([id], 0 | 1) => (*id, None),
        ([id, node], 0 | 1) => (*id, Some(*node)),
        _ => return Err(Error::Usage),
    };
    let lifetime =
        lifetimes.first().map(|word| lifetime(word.trim_start_matches("lifetime="))).transpose()?;
    Ok(MoveRequest { id, node, promoted: line.has("--promoted"), lifetime })
}

pub fn ban(work: &mut CommandAttempt, line: &PcsCommandLine, words: &[String]) -> Result {
    let order = order(line, words)?;
    let ((constraint, node), id) = (work.ban(order)?, order.id);
    let what = if order.promoted { "being promoted" } else { "running" };
    work.report.warn(format!(
        "Creating location constraint '{constraint}' with a score of -INFINITY for resource {id} on {node}.\n\
         \tThis will prevent {id} from {what} on {node} until the constraint is removed\n\
         \tThis will be the case even if {node} is the last node in the cluster"
    ));
    Ok(())
}

pub fn pin(work: &mut CommandAttempt, line: &PcsCommandLine, words: &[String]) -> Result {
    let order = order(line, words)?;
    if order.node.is_none() {
        ban(work, line, words)?;
        work.expect(order.id, ExpectedState::Running);
        return Ok(());
    }
    work.prefer(order)?;
    work.report.warn(format!(
        "A move constraint has been created and the resource '{}' may or may not move depending on other configuration",
        order.id
    ));
    Ok(())
}

pub fn clear(work: &mut CommandAttempt, line: &PcsCommandLine, words: &[String]) -> Result {
    let order @ MoveRequest { lifetime: None, .. } = order(line, words)? else { return Err(Error::Usage) };
    for id in work.clear(order, line.has("--expired"))? {
        work.report.say(format!("Removing constraint: {id}"));
    }
    Ok(())
}

pub fn relocate(session: &mut Session, line: &PcsCommandLine, words: &[String]) -> Result {
    let order = order(line, words)?;
    if order.lifetime.is_some() {
        return refuse("move leaves no constraint that could have a lifetime; move-with-constraint does");
    }
    session.relocate(order.id, order.node, order.promoted)
}

pub fn restart(session: &mut Session, _: &PcsCommandLine, words: &[String]) -> Result {
    match words {
        [id] => session.restart(id),
        [_, _] => refuse(
            "a resource is restarted on all of its nodes; on one, `pcs resource ban` and `clear` do it",
        ),
        _ => Err(Error::Usage),
    }
}

/// Parses `[ID] [node=NODE]`.
pub fn resource_and_node<'a>(
    line: &PcsCommandLine,
    words: &'a [String],
) -> Result<(Option<&'a str>, Option<String>)> {
    let id = words.first().filter(|word| !word.contains('='));
    let mut options = pairs(&words[usize::from(id.is_some())..])?;
    let node = match (take(&mut options, "node"), line.value("--node")) {
        (Some(one), Some(other)) if one != other => return refuse("node= and --node name different nodes"),
        (one, other) => one.or(other.map(Into::into)),
    };
    match options.first() {
        Some((name, _)) => {
            refuse(format!("Unknown option '{name}'; failures are counted by resource and node"))
        }
        None => Ok((id.map(String::as_str), node)),
    }
}

pub fn cleanup(session: &mut Session, line: &PcsCommandLine, words: &[String]) -> Result {
    let (id, node) = resource_and_node(line, words)?;
    session.cleanup(id, node.as_deref())
}
