//! `plinth dlm`: shows and explains the lock manager's state.

use std::fmt::Write;

use clap::{Parser, Subcommand};
use ha_engine::locks::api::{
    self, LockParty, LockQuery, LockspaceStatus, LockspaceWaits, ResourceContention,
};
use tool::{ExitError, LONG_REQUEST_TIMEOUT, Terminal, arguments};

use crate::cluster::failed;

const NO_LOCKSPACE: &str =
    "This node has not joined any lockspace. The first lock creates one; see `plinth lock --help`.\n";
const NO_LOCKSPACE_ON_ANY_NODE: &str =
    "No reachable node has joined a lockspace, so no requests are waiting.\n";

/// Show the holders and waiters of cluster locks
#[derive(Debug, Parser)]
#[command(name = "plinth dlm", version)]
struct DlmArgs {
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: DlmCommand,
}

#[derive(Debug, Subcommand)]
enum DlmCommand {
    /// List this node's lockspaces and their lock counts
    Status,
    /// Show who holds a resource, who is waiting for it, and what is blocking grants
    Holders {
        /// Resource name
        #[arg(value_parser = crate::lock::name)]
        name: String,
        /// Lockspace that contains the resource
        #[arg(short, long, default_value = "plinth")]
        lockspace: String,
    },
    /// Show all pending locks, recoveries and fencing on all nodes, and the most recent deadlocks
    Explain {
        /// Show only this lockspace
        #[arg(short, long)]
        lockspace: Option<String>,
    },
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let arguments: DlmArgs = match arguments(args, t) {
        Ok(arguments) => arguments,
        Err(code) => return code,
    };

    let result = match arguments.command {
        DlmCommand::Status => status(arguments.json, t),
        DlmCommand::Holders { name, lockspace } => holders(&lockspace, &name, arguments.json, t),
        DlmCommand::Explain { lockspace } => explain(lockspace.as_deref(), arguments.json, t),
    };

    t.finish("plinth dlm", result.map(|()| 0))
}

fn status(as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let all: Vec<LockspaceStatus> =
        tool::request::<api::ListLockspaces>(&t.root, &(), LONG_REQUEST_TIMEOUT).map_err(|e| failed(&e))?;
    if as_json {
        return Ok(t.json(&all)?);
    }

    if all.is_empty() {
        t.print(NO_LOCKSPACE);
    }

    for space in all {
        let members: Vec<String> = space.members.iter().map(u32::to_string).collect();
        let mut line = format!(
            "{}: nodes {}; {} locks on {} resources known to this node, {} of them its own",
            space.name,
            members.join(", "),
            space.locks,
            space.resources,
            space.local_locks
        );

        if !space.is_joined {
            line += "; not usable yet: the other nodes have not reported their locks";
        }

        if !space.fencing.is_empty() {
            let unfenced: Vec<String> = space.fencing.iter().map(u32::to_string).collect();
            let _ = write!(line, "; locks of node {} are retained until it is fenced", unfenced.join(", "));
        }

        t.print(&format!("{line}\n"));
    }

    Ok(())
}

fn holders(lockspace: &str, name: &str, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let query = LockQuery { lockspace: lockspace.to_owned(), name: name.to_owned() };
    let contention: ResourceContention =
        tool::request::<api::ExplainContention>(&t.root, &query, LONG_REQUEST_TIMEOUT)
            .map_err(|e| failed(&e))?;

    if as_json {
        return Ok(t.json(&contention)?);
    }

    t.print(&format_contention(name, &contention));
    Ok(())
}

fn explain(lockspace: Option<&str>, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let mut all: Vec<LockspaceWaits> =
        tool::request::<api::ExplainWaits>(&t.root, &(), LONG_REQUEST_TIMEOUT).map_err(|e| failed(&e))?;

    if let Some(name) = lockspace {
        all.retain(|space| space.lockspace == name);
        if all.is_empty() {
            return Err(format!("no reachable node has joined lockspace {name}").into());
        }
    }

    if as_json {
        return Ok(t.json(&all)?);
    }

    if all.is_empty() {
        t.print(NO_LOCKSPACE_ON_ANY_NODE);
    }

    for space in all.iter() {
        t.print(&format_lockspace_waits(space, tool::time::now()));
    }
    Ok(())
}

fn format_lockspace_waits(space: &LockspaceWaits, now: u64) -> String {
    let mut lines: Vec<String> =
        space.recovery_blockers.iter().map(|blocker| format!("Recovery is waiting for {blocker}.")).collect();
    lines.extend(space.unresponsive.iter().map(|node| {
        format!("Node {node} is not responding, so the resources that it masters are not shown.")
    }));

    for (name, contention) in &space.contended {
        lines.push(format!("{}:", sanitize_name(name)));
        lines.extend(format_contention(name, contention).lines().map(|line| format!("  {line}")));
    }

    if space.omitted > 0 {
        lines.push(format!("{} more resources have waiters.", space.omitted));
    }

    if lines.is_empty() {
        lines.push("No requests are waiting.".into());
    }

    for line in &space.deadlocks {
        lines.push(format!(
            "{} ago: {}.",
            format_age(now.saturating_sub(line.unix) as f64),
            sanitize_name(&line.text)
        ));
    }

    let lines: String = lines.iter().map(|line| format!("  {line}\n")).collect();
    format!("Lockspace {}:\n{lines}", sanitize_name(&space.lockspace))
}

/// Replaces control characters, because names are arbitrary, untrusted bytes.
fn sanitize_name(name: &str) -> String {
    name.chars().map(|c| if c.is_control() { '?' } else { c }).collect()
}

fn describe_party(party: &LockParty) -> String {
    let command = if party.command.is_empty() { String::new() } else { format!(" ({})", party.command) };
    let unfenced = if party.is_awaiting_fence { ", which has failed and is not fenced yet" } else { "" };
    let orphan = if party.is_orphan { " (orphaned: the process has exited)" } else { "" };
    format!("process {}{command} on node {}{unfenced}{orphan}", party.pid, party.node)
}

/// Formats a duration, such as `3.5 s`, `12 min` or `5 h`.
fn format_age(seconds: f64) -> String {
    match seconds {
        ..120.0 => format!("{seconds:.1} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.0} h", seconds / 3600.0),
    }
}

/// Describes a resource's holders and waiters in sentences.
fn format_contention(name: &str, contention: &ResourceContention) -> String {
    let mut text = String::new();
    let name = sanitize_name(name);
    let age = |party: &LockParty| format_age(party.seconds);

    for party in &contention.holders {
        let mode = party.mode.map_or("", |mode| mode.name());
        let _ = writeln!(text, "{name} is held as {mode} by {}, for {}.", describe_party(party), age(party));
    }

    for party in &contention.waiters {
        let mode = party.requested.map_or("", |mode| mode.name());
        let _ = writeln!(
            text,
            "{name} is requested as {mode} by {}, waiting for {}.",
            describe_party(party),
            age(party)
        );
    }

    if contention.omitted > 0 {
        let _ = writeln!(text, "{} more holders or waiters are not shown.", contention.omitted);
    }

    for blocker in &contention.blockers {
        let _ = writeln!(text, "Grants are blocked pending {blocker}.");
    }

    if contention.is_partial {
        let _ = writeln!(
            text,
            "Its master, node {}, is not responding, so the locks of other nodes are not shown.",
            contention.master
        );
        return text;
    }

    if text.is_empty() {
        let _ = writeln!(text, "{name} has no holders or waiters.");
    }

    let _ = writeln!(text, "Its master is node {}.", contention.master);
    text
}

#[cfg(test)]
mod tests {
    use ha_locks::Mode;

    use super::*;

    #[test]
    fn explanation_lists_holders_and_blockers() {
        let party = |node, mode, requested| LockParty {
            node,
            pid: 7,
            command: "backup".into(),
            lock: 1,
            mode,
            requested,
            seconds: 90.0,
            is_awaiting_fence: node == 2,
            is_orphan: false,
        };

        let mut contention = ResourceContention {
            master: 1,
            holders: vec![party(2, Some(Mode::Ex), None)],
            waiters: vec![party(3, None, Some(Mode::Pr))],
            blockers: vec!["the fencing of node 2".into()],
            is_partial: false,
            omitted: 0,
        };

        let output = format_contention("vg0", &contention);
        for part in [
            "vg0 is held as EX by process 7 (backup) on node 2, which has failed and is not fenced yet, for ",
            "vg0 is requested as PR by process 7 (backup) on node 3, waiting for ",
            "Grants are blocked pending the fencing of node 2.",
            "Its master is node 1.",
        ] {
            assert!(output.contains(part), "{output}");
        }

        let mut space = LockspaceWaits { lockspace: "clvmd".into(), ..LockspaceWaits::default() };
        assert_eq!(format_lockspace_waits(&space, 100), "Lockspace clvmd:\n  No requests are waiting.\n");

        space.recovery_blockers.clone_from(&contention.blockers);
        space.contended = vec![("vg0".into(), contention.clone())];
        space.unresponsive = vec![4];
        space.deadlocks =
            vec![api::EventLogEntry { unix: 97, lockspace: "clvmd".into(), text: "deadlock: a\nb".into() }];

        let output = format_lockspace_waits(&space, 100);
        for part in [
            "\n  Recovery is waiting for the fencing of node 2.\n  Node 4 is not responding",
            "\n  vg0:\n    vg0 is held as EX by process 7",
            "\n  3.0 s ago: deadlock: a?b.\n",
        ] {
            assert!(output.contains(part), "{output}");
        }

        contention.holders.clear();
        assert!(format_contention("vg0", &contention).starts_with("vg0 is requested as PR by process 7"));

        contention = ResourceContention { waiters: Vec::new(), blockers: Vec::new(), ..contention };
        assert!(format_contention("vg0", &contention).starts_with("vg0 has no holders or waiters"));

        let partial = format_contention("vg0", &ResourceContention { is_partial: true, ..contention });
        assert!(partial.starts_with("Its master, node 1, is not responding"), "{partial}");
    }
}
