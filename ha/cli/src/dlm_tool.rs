//! `dlm_tool`: shows lockspaces and locks in the formats that existing scripts parse.

use std::fmt::Write;

use base::SharedSort;
use ha_cluster::node::api::NodeRequest;
use ha_engine::cluster::operations::AcknowledgeFence;
use ha_engine::locks::api::{self, DumpedLock, EventLogEntry, LockQuery, LockspaceStatus};
use runtime::control::{ControlClient, Operation};
use serde_json::json;
use tool::getopt::{JSON, OptionSpec};
use tool::{ExitError, LONG_REQUEST_TIMEOUT, ParsedArgs, Terminal};

use crate::daemon_client;

const USAGE: &str = "Usage:

dlm_tool [command] [options] [name]

Commands:
ls, status, dump, lockdump, lockdebug, join, leave, fence_ack

  ls [NAME]        Show this node's lockspaces
  status           Show cluster members, and lockspaces that are waiting for fencing
  dump             Show the lock manager's recent events
  lockdump NAME    Show this node's locks in a lockspace
  lockdebug NAME   Show all locks in a lockspace that this node knows of, by resource
  join NAME        Join a lockspace
  leave NAME       Leave a lockspace
  fence_ack ID     Confirm that the failed node with this ID is powered off

Options:
  -n               Show all node information in ls
  -M               Also show the locks of other nodes in lockdump
  -m <mode>, -e <0|1>, -f <0|1>
                   Accepted by join for compatibility; ignored
  -v               Show processes in lockdebug
  --json           Print JSON
  -h               Print this help, then exit
  -V               Print program version information, then exit
";

const NO_NAME: &str = "lockspace name required";

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    if args.iter().any(|a| a == "--help") {
        t.print(USAGE);
        return 0;
    }

    let Some(parsed) = ParsedArgs::read(args, &OptionSpec::short("MhVnm:e:f:vwsp:"), t) else {
        t.print_stderr("Please use '-h' for usage.\n");
        return 1;
    };

    if parsed.has('h') || parsed.has('V') {
        let version = format!("dlm_tool (plinth {})\n", env!("CARGO_PKG_VERSION"));
        t.print(if parsed.has('h') { USAGE } else { &version });
        return 0;
    }

    let mut operands = parsed.operands.iter().map(String::as_str);
    let command = operands.next();
    let name = operands.next();
    let required_name = || name.ok_or_else(|| ExitError::from(NO_NAME));

    let result = match command {
        None => {
            t.print(USAGE);
            return 1;
        }
        Some(command @ ("ls" | "status" | "dump" | "lockdump" | "lockdebug")) if parsed.has(JSON) => {
            print_json(command, name, parsed.has('M'), t)
        }
        Some("ls") => list(name, parsed.has('n'), t),
        Some("status") => status(t),
        Some("lockdump") => required_name().and_then(|name| dump(name, parsed.has('M'), t)),
        Some("lockdebug") => required_name().and_then(|name| print_by_resource(name, parsed.has('v'), t)),
        Some("join") => required_name().and_then(|name| join_lockspace(name, t)),
        Some("leave") => required_name().and_then(|name| leave_lockspace(name, t)),
        Some("dump") => print_event_log(t),
        Some("fence_ack") => acknowledge_fence(name, t),
        Some(word) => Err(format!("unknown command {word}").into()),
    };

    t.finish("dlm_tool", result.map(|()| 0))
}

fn acknowledge_fence(id: Option<&str>, t: &Terminal<'_>) -> Result<(), ExitError> {
    let id = id.ok_or("node ID required")?;
    let cluster = daemon_client::cluster(&t.root).map_err(|e| e.to_string())?;
    let node = cluster.nodes.iter().find(|node| node.id.to_string() == id);
    let node = node.ok_or_else(|| format!("no node has the ID {id}; see `dlm_tool status`"))?.name.clone();

    Ok(daemon_client::perform::<AcknowledgeFence>(&t.root, &NodeRequest { node })
        .map_err(|e| e.to_string())?)
}

/// Prints a command's data as JSON, in the form in which the daemon returns it.
fn print_json(
    command: &str,
    name: Option<&str>,
    with_others: bool,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    let shown = match command {
        "ls" => json!(fetch_lockspaces(name, t)?),
        "status" => {
            let cluster = daemon_client::cluster(&t.root).map_err(|e| e.to_string())?;
            json!({ "cluster": cluster, "fencing": daemon_client::fencing(&t.root).map_err(|e| e.to_string())? })
        }
        // Pass the reply through, because the daemon may run a different release whose events have different fields.
        "dump" => ControlClient::connect(&t.root)
            .and_then(|mut client| client.call(api::ReadEventLog::NAME, &(), LONG_REQUEST_TIMEOUT))
            .map_err(|e| e.to_string())?,
        _ => {
            let mut all = fetch_locks(name.ok_or(NO_NAME)?, t)?;
            let me = local_node_id(t)?;
            all.retain(|lock| command == "lockdebug" || with_others || lock.party.node == me);
            json!(all)
        }
    };
    Ok(t.json(&shown)?)
}

/// Returns all lockspaces of this node, or only the named one.
fn fetch_lockspaces(name: Option<&str>, t: &Terminal<'_>) -> Result<Vec<LockspaceStatus>, ExitError> {
    let mut all: Vec<LockspaceStatus> =
        tool::request::<api::ListLockspaces>(&t.root, &(), LONG_REQUEST_TIMEOUT)
            .map_err(|e| e.to_string())?;

    if let Some(name) = name {
        all.retain(|space| space.name == name);
        if all.is_empty() {
            return Err(format!("this node has not joined lockspace {name}").into());
        }
    }
    Ok(all)
}

fn list(name: Option<&str>, with_nodes: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let all = fetch_lockspaces(name, t)?;
    if !all.is_empty() {
        t.print("dlm lockspaces\n");
    }

    for space in &all {
        let nodes = if with_nodes { format_nodes(space) } else { String::new() };
        t.print(&format!("{}{nodes}\n", format_lockspace(space)));
    }
    Ok(())
}

/// Formats a lockspace like `dlm_tool ls`.
fn format_lockspace(s: &LockspaceStatus) -> String {
    let members: String = s.members.iter().map(|id| format!("{id} ")).collect();
    let is_stopped = !s.is_quorate || !s.is_joined || s.changes.0 != s.changes.1;
    let flags = if is_stopped { "0x00000004 kern_stop" } else { "0x00000000 " };

    let change = format!(
        "member {} joined {} remove {} failed {} seq {},{}",
        s.members.len(),
        s.joined,
        s.removed,
        s.failed,
        s.changes.0,
        s.changes.1
    );

    let mut text = format!(
        "name          {}\nid            {:#010x}\nflags         {flags}\nchange        {change}\nmembers       {members}\n",
        escape_name(&s.name),
        s.id
    );

    let wait_reason = match () {
        () if !s.is_quorate => Some("quorum"),
        () if !s.fencing.is_empty() => Some("fencing"),
        () => None,
    };

    if let Some(reason) = wait_reason {
        let _ =
            write!(text, "new change    {change}\nnew status    wait {reason}\nnew members   {members}\n");
    }
    text
}

/// Formats the node list for `-n`. The sequence numbers are 0, because Plinth does not record the membership change in which a node
/// joined.
fn format_nodes(s: &LockspaceStatus) -> String {
    let mut all: Vec<(u32, bool)> = s.members.iter().map(|id| (*id, true)).collect();
    all.extend(s.fencing.iter().filter(|id| !s.members.contains(id)).map(|id| (*id, false)));
    all.sort_unstable();

    let line = |(id, is_member): (u32, bool)| {
        let member = u8::from(is_member);
        let failed = u8::from(!is_member);
        let check = if s.fencing.contains(&id) { "fence 0" } else { "none" };
        format!(
            "nodeid {id} member {member} failed {failed} start {member} seq_add 0 seq_rem 0 check {check}\n"
        )
    };

    format!("all nodes\n{}", all.into_iter().map(line).collect::<String>())
}

/// Escapes quotes, backslashes and control characters, so that a quoted name is parsed as one field on one line.
fn escape_name(name: &str) -> String {
    let escape_char = |c: char| {
        if c.is_control() || matches!(c, '"' | '\\') { c.escape_default().to_string() } else { c.into() }
    };
    name.chars().map(escape_char).collect()
}

/// Runs `dlm_tool status`. It prints times as Unix timestamps, and 0 means never.
fn status(t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let cluster = daemon_client::cluster(&t.root).map_err(|e| e.to_string())?;
    let fencing = daemon_client::fencing(&t.root).map_err(|e| e.to_string())?;
    let quorate = u8::from(fencing.quorate);
    let ring = cluster.generation;
    let mut text = format!("cluster nodeid {} quorate {quorate} ring seq {ring} {ring}\n", cluster.me);
    let _ = writeln!(text, "daemon now {} fence_pid 0", tool::time::now());

    for victim in &fencing.victims {
        let _ = writeln!(text, "fence {} wait", victim.node);
    }

    for node in &cluster.nodes {
        let mark = if fencing.members.contains(&node.id) { 'M' } else { 'X' };
        let fenced = fencing.history.iter().rfind(|record| record.node == node.id && record.success);
        let added = node.joined_unix.unwrap_or(0);
        let fenced = fenced.map_or(0, |record| record.unix);
        let _ = writeln!(
            text,
            "node {} {mark} add {added} rem 0 fail {fenced} fence {fenced} at {fenced} 0",
            node.id
        );
    }

    t.print(&text);
    Ok(())
}

fn print_event_log(t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let all: Vec<EventLogEntry> =
        tool::request::<api::ReadEventLog>(&t.root, &(), LONG_REQUEST_TIMEOUT).map_err(|e| e.to_string())?;
    t.print(&all.iter().map(format_event).collect::<String>());
    Ok(())
}

/// Formats a log entry: the Unix timestamp, the lockspace if there is one, and the message.
fn format_event(event: &EventLogEntry) -> String {
    let separator = if event.lockspace.is_empty() { "" } else { " " };
    format!("{} {}{separator}{}\n", event.unix, escape_name(&event.lockspace), escape_name(&event.text))
}

fn fetch_locks(name: &str, t: &Terminal<'_>) -> Result<Vec<DumpedLock>, ExitError> {
    let query = LockQuery { lockspace: name.to_owned(), name: String::new() };
    tool::request::<api::DumpLocks>(&t.root, &query, LONG_REQUEST_TIMEOUT).map_err(|e| e.to_string().into())
}

fn local_node_id(t: &Terminal<'_>) -> Result<u32, ExitError> {
    Ok(daemon_client::cluster(&t.root).map_err(|e| e.to_string())?.me.0)
}

/// The lock's ID, truncated to the eight hex digits that parsers expect. That is enough to tell current locks apart.
fn short_lock_id(lock: &DumpedLock) -> u32 {
    lock.party.lock as u32
}

/// Formats a lock as `id 00000001 gr EX rq IV pid 7 master 2 "name"`. As in the kernel, master 0 means this node.
fn format_lock(lock: &DumpedLock, me: u32) -> String {
    let mode = |mode: Option<ha_locks::Mode>| mode.map_or("IV", |mode| mode.name());
    let party = &lock.party;
    let location = match (party.node == me, lock.master == me) {
        (true, true) => "master 0".to_owned(),
        (true, false) => format!("master {}", lock.master),
        (false, _) => format!("MSTCPY {}", party.node),
    };

    format!(
        "id {:08x} gr {} rq {} pid {} {location} \"{}\"\n",
        short_lock_id(lock),
        mode(party.mode),
        mode(party.requested),
        party.pid,
        escape_name(&lock.name)
    )
}

fn dump(name: &str, with_others: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let all = fetch_locks(name, t)?;
    let me = local_node_id(t)?;
    let shown = all.iter().filter(|lock| with_others || lock.party.node == me);
    t.print(&shown.map(|lock| format_lock(lock, me)).collect::<String>());
    Ok(())
}

/// Formats a lock for the list under its resource: `00000001 EX` or `00000002 -- (PR) Remote:   2 00000007`.
fn format_queue_entry(lock: &DumpedLock, me: u32, with_process: bool) -> String {
    let party = &lock.party;
    let held = party.mode.map_or("--", |mode| mode.name());
    let requested = party.requested.map_or("    ".to_owned(), |mode| format!("({})", mode.name()));

    let location = match (party.node == me, lock.master == me) {
        (true, true) => " ".repeat(20),
        (true, false) => format!("Master: {:3} {:08x}", lock.master, short_lock_id(lock)),
        (false, _) => format!("Remote: {:3} {:08x}", party.node, short_lock_id(lock)),
    };

    let process = if with_process { format!(" pid {}", party.pid) } else { String::new() };
    format!("{:08x} {held} {requested} {location}{process}\n", short_lock_id(lock))
}

fn print_by_resource(name: &str, with_processes: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let mut all = fetch_locks(name, t)?;
    let me = local_node_id(t)?;
    all.shared_sort_by(|a, b| a.name.cmp(&b.name));

    let mut text = String::new();
    for locks in all.chunk_by(|a, b| a.name == b.name) {
        let name = &locks[0].name;
        let master = locks[0].master;
        let master = if master == me { "Master".to_owned() } else { format!("Master:{master}") };
        let _ = write!(text, "\nResource len {:2}  \"{}\"\n{master:16} \n", name.len(), escape_name(name));

        let mut queue = |title: &str, is_in: fn(&DumpedLock) -> bool| {
            let lines: String = locks
                .iter()
                .filter(|lock| is_in(lock))
                .map(|lock| format_queue_entry(lock, me, with_processes))
                .collect();
            if !lines.is_empty() {
                let _ = write!(text, "{title}\n{lines}");
            }
        };

        queue("Granted", |lock| lock.party.requested.is_none());
        queue("Convert", |lock| lock.party.requested.is_some() && lock.party.mode.is_some());
        queue("Waiting", |lock| lock.party.requested.is_some() && lock.party.mode.is_none());
    }

    t.print(&format!("{text}\n"));
    Ok(())
}

/// Sends `O`, the request to join or to leave the lockspace `name`.
fn change_membership<O: Operation<Request = LockQuery>>(
    name: &str,
    t: &Terminal<'_>,
) -> Result<(), ExitError> {
    let query = LockQuery { lockspace: name.to_owned(), name: String::new() };
    // Allow time for the other nodes to report their locks.
    let limit = LONG_REQUEST_TIMEOUT + std::time::Duration::from_secs(60);
    tool::request::<O>(&t.root, &query, limit).map(drop).map_err(|e| e.to_string().into())
}

fn join_lockspace(name: &str, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    t.print(&format!("Joining lockspace \"{name}\" permission 600 \n"));

    // Ignore errors here, because the join request below reports them.
    if let Some(cluster) = daemon_client::cluster(&t.root).ok().filter(|cluster| !cluster.quorum.quorate) {
        t.print_stderr(&format!(
            "dlm_tool: no quorum: {}; waiting for up to a minute\n",
            cluster.quorum.reason
        ));
    }

    change_membership::<api::JoinLockspace>(name, t)?;
    t.print("done\n");
    Ok(())
}

fn leave_lockspace(name: &str, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    t.print(&format!("Leaving lockspace \"{name}\"\n"));
    change_membership::<api::LeaveLockspace>(name, t)?;
    t.print("done\n");
    Ok(())
}

#[cfg(test)]
mod tests {
    use ha_engine::locks::api::LockParty;
    use ha_locks::Mode;

    use super::*;

    fn lock(name: &str, node: u32, master: u32, requested: Option<Mode>) -> DumpedLock {
        let mode = requested.is_none().then_some(Mode::Ex);
        let command = String::new();
        let is_awaiting_fence = false;
        let is_orphan = false;

        let party = LockParty {
            node,
            pid: 7,
            command,
            lock: 0xd_0000_0002,
            mode,
            requested,
            seconds: 1.0,
            is_awaiting_fence,
            is_orphan,
        };

        DumpedLock { name: name.into(), master, party }
    }

    #[test]
    fn lock_listing_uses_stock_format() {
        assert_eq!(format_lock(&lock("a", 1, 1, None), 1), "id 00000002 gr EX rq IV pid 7 master 0 \"a\"\n");
        assert_eq!(
            format_lock(&lock("a", 1, 3, Some(Mode::Pr)), 1),
            "id 00000002 gr IV rq PR pid 7 master 3 \"a\"\n"
        );
        assert_eq!(format_lock(&lock("a", 2, 1, None), 1), "id 00000002 gr EX rq IV pid 7 MSTCPY 2 \"a\"\n");
        assert_eq!(
            format_queue_entry(&lock("a", 2, 1, Some(Mode::Pr)), 1, true),
            "00000002 -- (PR) Remote:   2 00000002 pid 7\n"
        );

        let formatted = |lockspace: &str| {
            format_event(&EventLogEntry { unix: 5, lockspace: lockspace.into(), text: "a\nb".into() })
        };
        assert_eq!([formatted("clvmd"), formatted("")], ["5 clvmd a\\nb\n", "5 a\\nb\n"]);

        let forged = format_lock(&lock("a\"\nid 1\u{1b}[31m", 1, 1, None), 1);
        assert!(forged.lines().count() == 1 && forged.ends_with("\"a\\\"\\nid 1\\u{1b}[31m\"\n"), "{forged}");
    }

    #[test]
    fn lockspace_status_shows_wait_reason() {
        let mut space = LockspaceStatus {
            name: "lvm_global".into(),
            id: 0x12aa_bd2d,
            is_joined: true,
            is_quorate: true,
            members: vec![1, 2],
            joined: 1,
            removed: 0,
            failed: 0,
            changes: (1, 1),
            fencing: vec![],
            locks: 0,
            local_locks: 0,
            resources: 0,
        };

        let expected = "name          lvm_global\nid            0x12aabd2d\nflags         0x00000000 \n\
                     change        member 2 joined 1 remove 0 failed 0 seq 1,1\nmembers       1 2 \n";
        assert_eq!(format_lockspace(&space), expected);

        space.fencing = vec![3];
        assert!(format_lockspace(&space).contains("new status    wait fencing\n"));
        assert!(
            format_nodes(&space)
                .ends_with("nodeid 3 member 0 failed 1 start 0 seq_add 0 seq_rem 0 check fence 0\n")
        );

        space.is_quorate = false;
        let stopped = format_lockspace(&space);
        assert!(
            stopped.contains("flags         0x00000004 kern_stop\n") && stopped.contains("wait quorum\n")
        );
    }
}
