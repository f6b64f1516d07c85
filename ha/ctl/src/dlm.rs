//! `plinth dlm`: shows and explains the lock manager's state.

use std::fmt::Write;

use clap::{Parser, Subcommand};
use ha_locks::api::{self, LockParty, LockQuery, LockspaceStatus, LockspaceWaits, ResourceContention};
use tool::{ExitError, LONG_REQUEST_TIMEOUT, Terminal, arguments};

use crate::cluster::failed;

const NO_LOCKSPACE: &str = "This node is in no lockspace. The first lock makes one: `plinth lock --help`.\n";
const NO_LOCKSPACE_ON_ANY_NODE: &str = "No node that answers is in a lockspace: nobody waits for anything.\n";

/// Who has a lock of the cluster, and who waits for it.
#[derive(Debug, Parser)]
#[command(name = "plinth dlm", version)]
struct DlmArgs {
    /// print JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: DlmCommand,
}

#[derive(Debug, Subcommand)]
enum DlmCommand {
    /// lockspaces of this node, and how many locks they have
    Status,
    /// who has a resource, who waits for it, and what nothing is granted for
    Why {
        /// the resource
        #[arg(value_parser = crate::lock::name)]
        name: String,
        /// where
        #[arg(short, long, default_value = "plinth")]
        lockspace: String,
    },
    /// all that is waited for, on any node: locks, recoveries, fencings; and the last deadlocks
    Explain {
        /// only there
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
        DlmCommand::Why { name, lockspace } => why(&lockspace, &name, arguments.json, t),
        DlmCommand::Explain { lockspace } => explain(lockspace.as_deref(), arguments.json, t),
    };
    t.end("plinth dlm", result.map(|()| 0))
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
            "{}: nodes {}; {} locks on {} resources are known here, {} of them this node's",
            space.name,
            members.join(", "),
            space.locks,
            space.resources,
            space.own_locks
        );
        if !space.is_joined {
            line += "; it cannot be used yet: the others have not said what they have";
        }
        if !space.fencing.is_empty() {
            let lost: Vec<String> = space.fencing.iter().map(u32::to_string).collect();
            let _ = write!(line, "; locks of node {} stay until it is fenced", lost.join(", "));
        }
        t.print(&format!("{line}\n"));
    }
    Ok(())
}

fn why(lockspace: &str, name: &str, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let about = LockQuery { lockspace: lockspace.to_owned(), name: name.to_owned() };
    let why: ResourceContention =
        tool::request::<api::ExplainContention>(&t.root, &about, LONG_REQUEST_TIMEOUT)
            .map_err(|e| failed(&e))?;
    if as_json {
        return Ok(t.json(&why)?);
    }
    t.print(&text(name, &why));
    Ok(())
}

fn explain(lockspace: Option<&str>, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let mut all: Vec<LockspaceWaits> =
        tool::request::<api::ExplainWaits>(&t.root, &(), LONG_REQUEST_TIMEOUT).map_err(|e| failed(&e))?;
    if let Some(name) = lockspace {
        all.retain(|space| space.lockspace == name);
        if all.is_empty() {
            return Err(format!("no node that answers is in lockspace {name}").into());
        }
    }
    if as_json {
        return Ok(t.json(&all)?);
    }
    if all.is_empty() {
        t.print(NO_LOCKSPACE_ON_ANY_NODE);
    }
    all.iter().for_each(|space| t.print(&explained(space, tool::time::now())));
    Ok(())
}

fn explained(space: &LockspaceWaits, now: u64) -> String {
    let mut lines: Vec<String> =
        space.waits_for.iter().map(|what| format!("Recovery waits for {what}.")).collect();
    lines.extend(
        space
            .silent
            .iter()
            .map(|node| format!("Node {node} does not answer: what it decides on is missing here.")),
    );
    for (name, why) in &space.contended {
        lines.push(format!("{}:", plain(name)));
        lines.extend(text(name, why).lines().map(|line| format!("  {line}")));
    }
    if space.more > 0 {
        lines.push(format!("{} more resources are waited for.", space.more));
    }
    if lines.is_empty() {
        lines.push("Nobody waits for anything.".into());
    }
    for line in &space.deadlocks {
        lines.push(format!("{} ago, a {}.", age(now.saturating_sub(line.unix) as f64), plain(&line.text)));
    }
    let lines: String = lines.iter().map(|line| format!("  {line}\n")).collect();
    format!("Lockspace {}:\n{lines}", plain(&space.lockspace))
}

/// Replaces control characters, because names are arbitrary, untrusted bytes.
fn plain(name: &str) -> String {
    name.chars().map(|c| if c.is_control() { '?' } else { c }).collect()
}

fn who(party: &LockParty) -> String {
    let command = if party.command.is_empty() { String::new() } else { format!(" ({})", party.command) };
    let lost = if party.is_lost { ", which is lost and not fenced yet" } else { "" };
    let orphan = if party.is_orphan { "; that process is gone, and left it behind" } else { "" };
    format!("process {}{command} on node {}{lost}{orphan}", party.pid, party.node)
}

/// Formats a duration, such as `3.5 s`, `12 min` or `5 h`.
fn age(seconds: f64) -> String {
    match seconds {
        ..120.0 => format!("{seconds:.1} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.0} h", seconds / 3600.0),
    }
}

/// Describes a resource's holders and waiters in sentences.
fn text(name: &str, why: &ResourceContention) -> String {
    let mut text = String::new();
    let name = plain(name);
    let age = |party: &LockParty| age(party.seconds);
    for party in &why.holders {
        let mode = party.mode.map_or("", |mode| mode.name());
        let _ = writeln!(text, "{name} is held as {mode} by {}, for {}.", who(party), age(party));
    }
    for party in &why.waiters {
        let mode = party.wanted.map_or("", |mode| mode.name());
        let _ = writeln!(text, "{name} is waited for as {mode} by {}, for {}.", who(party), age(party));
    }
    if why.more > 0 {
        let _ = writeln!(text, "{} more have it, or wait for it.", why.more);
    }
    for what in &why.waits_for {
        let _ = writeln!(text, "Nothing is granted before: {what}.");
    }
    if why.is_partial {
        let _ = writeln!(
            text,
            "Node {} decides on it, and does not answer: locks of other nodes are missing here.",
            why.master
        );
        return text;
    }
    if text.is_empty() {
        let _ = writeln!(text, "Nobody has {name}, and nobody waits for it.");
    }
    let _ = writeln!(text, "Node {} decides on it.", why.master);
    text
}

#[cfg(test)]
mod tests {
    use ha_dlm::Mode;

    use super::*;

    #[test]
    fn explanation_lists_holders_and_blockers() {
        let party = |node, mode, wanted| LockParty {
            node,
            pid: 7,
            command: "backup".into(),
            lock: 1,
            mode,
            wanted,
            seconds: 90.0,
            is_lost: node == 2,
            is_orphan: false,
        };
        let mut why = ResourceContention {
            master: 1,
            holders: vec![party(2, Some(Mode::Ex), None)],
            waiters: vec![party(3, None, Some(Mode::Pr))],
            waits_for: vec!["the fencing of node 2".into()],
            is_partial: false,
            more: 0,
        };
        let said = text("vg0", &why);
        for part in [
            "vg0 is held as EX by process 7 (backup) on node 2, which is lost and not fenced yet, for ",
            "vg0 is waited for as PR by process 7 (backup) on node 3, for ",
            "before: the fencing of node 2.",
            "Node 1 decides",
        ] {
            assert!(said.contains(part), "{said}");
        }
        let mut space = LockspaceWaits { lockspace: "clvmd".into(), ..LockspaceWaits::default() };
        assert_eq!(explained(&space, 100), "Lockspace clvmd:\n  Nobody waits for anything.\n");
        space.waits_for.clone_from(&why.waits_for);
        (space.contended, space.silent) = (vec![("vg0".into(), why.clone())], vec![4]);
        space.deadlocks =
            vec![api::EventLogEntry { unix: 97, lockspace: "clvmd".into(), text: "deadlock: a\nb".into() }];
        let said = explained(&space, 100);
        for part in [
            "\n  Recovery waits for the fencing of node 2.\n  Node 4 does not answer",
            "\n  vg0:\n    vg0 is held as EX by process 7",
            "\n  3.0 s ago, a deadlock: a?b.\n",
        ] {
            assert!(said.contains(part), "{said}");
        }
        why.holders.clear();
        assert!(text("vg0", &why).starts_with("vg0 is waited for as PR by process 7"));
        why = ResourceContention { waiters: Vec::new(), waits_for: Vec::new(), ..why };
        assert!(text("vg0", &why).starts_with("Nobody has vg0"));
        let unsure = text("vg0", &ResourceContention { is_partial: true, ..why });
        assert!(unsure.starts_with("Node 1 decides on it, and does not answer"), "{unsure}");
    }
}
