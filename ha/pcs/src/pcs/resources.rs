//! Enables, disables, moves and deletes resources.

use base::{SharedSort, shell_command};
use ha_conf::draft::nested_resources;
use ha_conf::rm::Operation;

use super::command_line::PcsCommandLine;
use crate::arguments::{assign_meta, lifetime, pairs, strs, take_pair};
use crate::attempt::{CommandAttempt, ExpectedState};
use crate::error::{Error, Result, plural, quoted, refuse};
use crate::live_cluster::{DEFAULT_WAIT_TIMEOUT, instances};
use crate::moves::MoveRequest;
use crate::session::Session;

pub fn meta(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    let [id, rest @ ..] = args else { return Err(Error::Usage) };
    let given = pairs(super::require_args(rest)?)?;
    attempt.resource(id, format!("unable to find a resource/clone/group: {id}"))?;
    attempt.expect(id, ExpectedState::Anything);

    assign_meta(attempt.conf.resource_mut(id)?, &given)
}

/// Returns the named resources, if all of them exist.
fn require_existing_resources<'a>(attempt: &CommandAttempt, args: &'a [String]) -> Result<&'a [String]> {
    for id in super::require_args(args)? {
        attempt.resource(id, format!("bundle/clone/group/resource/tag '{id}' does not exist"))?;
    }
    Ok(args)
}

pub fn enable(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    for id in require_existing_resources(attempt, args)? {
        for affected_id in attempt.with_paired_clone(id) {
            attempt.conf.resource_mut(&affected_id)?.unset("target-role");
        }
        attempt.expect(id, ExpectedState::Running);
    }

    for id in args.iter() {
        attempt.warn_of_blocking_relatives(id, "target-role", &["Stopped"]);
    }
    Ok(())
}

pub fn disable(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    for id in require_existing_resources(attempt, args)? {
        attempt.conf.resource_mut(id)?.set("target-role", "Stopped");
        attempt.warn_of_blocking_relatives(id, "is-managed", &["false", "0", "no", "off"]);
        attempt.expect(id, ExpectedState::Stopped);
    }
    Ok(())
}

/// With `--safe`, refuses to disable resources if that would affect others.
pub fn check_safe_disable(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    let is_safe = line.has("--safe");
    let is_strict = !line.has("--no-strict");
    if !is_safe {
        return if is_strict { Ok(()) } else { refuse("--no-strict requires --safe") };
    }

    check_others_unaffected(session, args, is_strict)
}

/// The check of `safe-disable`, which `--force` skips.
pub fn check_unless_forced(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    let is_strict = !line.has("--no-strict");
    if !session.options.force {
        return check_others_unaffected(session, args, is_strict);
    }
    if !is_strict {
        return refuse("'--force' cannot be used with '--no-strict'");
    }

    session
        .report
        .warn("option '--force' is specified therefore checks for disabling resource safely will be skipped");
    Ok(())
}

fn check_others_unaffected(session: &Session, args: &[String], is_strict: bool) -> Result {
    if session.options.file.is_some() {
        return refuse("a safe disable cannot be used with -f, because a file does not show what is running");
    }

    let affected =
        session.snapshot_if_live()?.map(|snapshot| snapshot.affected_by_disabling(args, is_strict));
    match affected.filter(|affected| !affected.is_empty()) {
        Some(affected) => refuse(format!(
            "Disabling specified resource{} would have an effect on these resources: {}",
            plural(args.len()),
            quoted(affected.iter().map(String::as_str))
        )),
        None => Ok(()),
    }
}

fn set_managed(
    attempt: &mut CommandAttempt,
    line: &PcsCommandLine,
    args: &[String],
    managed: bool,
) -> Result {
    for id in require_existing_resources(attempt, args)? {
        let ancestors: Vec<String> = attempt
            .conf
            .path_to_resource(id)
            .iter()
            .filter(|_| managed)
            .map(|ancestor| ancestor.id().into())
            .collect();
        for affected_id in attempt.self_and_descendants(id).into_iter().chain(ancestors) {
            let resource = attempt.conf.resource_mut(&affected_id)?;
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
                attempt.report.warn(format!(
                    "Resource '{affected_id}' has a disabled monitor operation. Re-run with '--monitor' to enable it."
                ));
            }
        }
    }
    Ok(())
}

pub fn manage(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    set_managed(attempt, line, args, true)
}

pub fn unmanage(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    set_managed(attempt, line, args, false)
}

/// Refuses to delete only a part of a storage pool. The daemon would refuse that too, but only after the part had been stopped.
fn check_no_partial_pool(attempt: &CommandAttempt, args: &[String]) -> Result {
    for group in attempt.conf.rm().children() {
        let Some(pool) = group.children().find(|member| member.text("agent") == "ocf:plinth:pool") else {
            continue;
        };

        let portals = || pool.children().flat_map(|parameters| parameters.text("portals").split_whitespace());
        let is_portal = |ip: &str| {
            portals()
                .any(|portal| portal == ip || portal.replace(['[', ']'], "").starts_with(&format!("{ip}:")))
        };

        let deleted_members = group.children().filter(|member| args.iter().any(|id| id == member.id()));
        let loses_portal = deleted_members
            .flat_map(|member| member.children())
            .any(|parameters| parameters.get("ip").is_some_and(is_portal));
        let deleted = ["", "-disk-clone", "-pool", "-disk"]
            .map(|suffix| args.contains(&format!("{}{suffix}", group.id())));

        let has_replica = attempt.conf.resource(&format!("{}-disk-clone", group.id())).is_some();
        if (loses_portal || deleted.contains(&true)) && deleted[..2] != [true, has_replica] {
            return refuse(format!(
                "cannot delete a resource that pool {} owns; use `{}`",
                group.id(),
                shell_command!("plinth pool delete {}", group.id())
            ));
        }
    }
    Ok(())
}

fn check_deletable(attempt: &CommandAttempt, args: &[String]) -> Result {
    check_no_partial_pool(attempt, args)?;
    super::require_args(args)?
        .iter()
        .try_for_each(|id| attempt.resource(id, format!("Resource '{id}' does not exist.")).map(drop))
}

/// Stops running resources before they are deleted, while the cluster still knows how to stop them and in which order.
pub fn stop_before_delete(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    if session.options.force || session.options.dry_run {
        return Ok(());
    }

    let Some(snapshot) = session.snapshot_if_live()? else { return Ok(()) };
    let running: Vec<String> =
        args.iter().filter(|id| !instances(&snapshot.rm, &snapshot.status, id).is_empty()).cloned().collect();
    if running.is_empty() {
        return Ok(());
    }

    let wait = session.options.wait;
    session.options.wait = wait.or(Some(DEFAULT_WAIT_TIMEOUT));

    let stopped = session.run_command(&|attempt| {
        check_deletable(attempt, args).and_then(|()| disable(attempt, line, &running))
    });
    session.options.wait = wait;

    stopped.map_err(|error| error.and("nothing was deleted (re-run with --force to force deletion)"))
}

pub fn delete(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    check_deletable(attempt, args)?;
    for id in args {
        // The resource may have been deleted together with one named earlier.
        let Some(resource) = attempt.conf.resource(id) else { continue };
        if resource.tag() == "group" {
            attempt.report.add_message(format!("Removing group: {id} (and all resources within group)"));
        }

        let all = std::iter::once(resource)
            .chain(nested_resources(resource))
            .filter(|inner| inner.tag() == "primitive");
        for primitive in all.map(|primitive| primitive.id().to_owned()).collect::<Vec<_>>() {
            let group = attempt.conf.parent(&primitive).filter(|parent| parent.tag() == "group");
            let group_note =
                if group.is_some_and(|group| group.children().count() == 1) { " (and group)" } else { "" };
            let mut removed = attempt.conf.delete(&primitive)?;

            removed.shared_sort();
            attempt.report_removed_constraints(removed);
            attempt.report.add_message(format!("Deleting Resource{group_note} - {primitive}"));
        }
    }

    Ok(())
}

fn parse_move_request<'a>(line: &PcsCommandLine, args: &'a [String]) -> Result<MoveRequest<'a>> {
    let (lifetimes, names): (Vec<&str>, Vec<&str>) =
        strs(args).into_iter().partition(|word| word.starts_with("lifetime="));
    let (id, node) = match (&names[..], lifetimes.len()) {
        ([id], 0 | 1) => (*id, None),
        ([id, node], 0 | 1) => (*id, Some(*node)),
        _ => return Err(Error::Usage),
    };

    let lifetime =
        lifetimes.first().map(|word| lifetime(word.trim_start_matches("lifetime="))).transpose()?;
    Ok(MoveRequest { id, node, promoted: line.has("--promoted"), lifetime })
}

pub fn ban(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    let request = parse_move_request(line, args)?;
    let (constraint, node) = attempt.ban(request)?;
    let id = request.id;
    let activity = if request.promoted { "being promoted" } else { "running" };

    attempt.report.warn(format!(
        "Creating location constraint '{constraint}' with a score of -INFINITY for resource {id} on {node}.\n\
         \tThis will prevent {id} from {activity} on {node} until the constraint is removed\n\
         \tThis will be the case even if {node} is the last node in the cluster"
    ));
    Ok(())
}

pub fn pin(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    let request = parse_move_request(line, args)?;
    if request.node.is_none() {
        ban(attempt, line, args)?;
        attempt.expect(request.id, ExpectedState::Running);
        return Ok(());
    }

    attempt.prefer(request)?;
    attempt.report.warn(format!(
        "A move constraint has been created and the resource '{}' may or may not move depending on other configuration",
        request.id
    ));
    Ok(())
}

pub fn clear(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    let request @ MoveRequest { lifetime: None, .. } = parse_move_request(line, args)? else {
        return Err(Error::Usage);
    };

    for id in attempt.clear(request, line.has("--expired"))? {
        attempt.report.add_message(format!("Removing constraint: {id}"));
    }
    Ok(())
}

pub fn relocate(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    let request = parse_move_request(line, args)?;
    if request.lifetime.is_some() {
        return refuse(
            "move does not accept a lifetime because it leaves no constraint; use move-with-constraint",
        );
    }

    session.relocate(request.id, request.node, request.promoted)
}

pub fn restart(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    match args {
        [id] => session.restart(id),
        [_, _] => refuse(
            "restarting on a single node is not supported; use `pcs resource ban` and then `clear`, or omit the node to restart on all \
             nodes",
        ),
        _ => Err(Error::Usage),
    }
}

/// Parses `[ID] [node=NODE]`.
pub fn resource_and_node<'a>(
    line: &PcsCommandLine,
    args: &'a [String],
) -> Result<(Option<&'a str>, Option<String>)> {
    let id = args.first().filter(|word| !word.contains('='));
    let mut options = pairs(&args[usize::from(id.is_some())..])?;
    let node = match (take_pair(&mut options, "node"), line.value("--node")) {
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

pub fn cleanup(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    let (id, node) = resource_and_node(line, args)?;
    session.cleanup(id, node.as_deref())
}

/// `debug-start`, `debug-stop` and `debug-monitor`, which exit with the agent's code.
pub fn debug(session: &mut Session, line: &PcsCommandLine, args: &[String], operation: Operation) -> Result {
    let is_verbose = line.has("--full");
    let [id] = args else { return Err(Error::Usage) };

    session.exit_code = session.debug_run(id, operation, is_verbose)?.number();
    Ok(())
}
