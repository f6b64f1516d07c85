//! rgmanager's `mysql` element, for nodes that lack rgmanager's script.
//!
//! `ocf:heartbeat:mysql` is no substitute, because it overrides the data directory and the socket that my.cnf sets. This agent finds
//! the server by its process group, because the server has no PID file while it recovers from a crash.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use base::Root;
use ha_conf::draft::{Draft, Element};
use ha_conf::rm::Operation;
use ha_manager::agent::{AgentCall, AgentOutcome, OcfCode};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use crate::environment::{AgentEnvironment, run_to_exit};
use crate::parameters::{StepResult, config_error, error, nonempty_parameter, roles_unsupported};
use crate::start_marker::StartMarker;

/// Each file holds the process group of one server. The suffix is the version of the directory's format.
const GROUP_DIR: &str = "/run/plinth/agents/mysql.1";
const PID_DIR: &str = "/run/cluster/mysql";
const CLUSTER_CONF: &str = "/etc/cluster/cluster.conf";
const DEFAULT_CONFIG_FILE: &str = "/etc/my.cnf";
const PARAMETERS: [&str; 7] = [
    "name",
    "service_name",
    "config_file",
    "listen_address",
    "mysqld_options",
    "startup_wait",
    "shutdown_wait",
];
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs in a child process, because my.cnf may be on a device that the daemon serves.
const START_SCRIPT: &str = r#"
group_file=$1 pid_file=$2 config_file=$3
shift 3
fail() { echo "ocf-exit-reason:$2" >&2; exit "$1"; }
wrapper=$(command -v mariadbd-safe || command -v mysqld_safe) || fail 5 "mysqld_safe is not installed"
[ -r "$config_file" ] || fail 5 "cannot read config_file $config_file; Debian's file is /etc/mysql/my.cnf"
install -d "${group_file%/*}" "${pid_file%/*}" && chown mysql "${pid_file%/*}" || exit 1
rm -f "$pid_file" && echo $$ > "$group_file.new" && mv "$group_file.new" "$group_file" || exit 1
"$wrapper" --defaults-file="$config_file" --pid-file="$pid_file" "$@" &
until [ -s "$pid_file" ]; do
    kill -0 $! 2> /dev/null || fail 1 "the database server exited during startup; see its error log"
    sleep 0.2
done
"#;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProcessKind {
    /// `mysqld_safe`, which ignores SIGTERM and restarts a server that has crashed.
    Wrapper,
    Server,
}

fn file_stem(call: &AgentCall) -> String {
    let name = nonempty_parameter(call, "name").unwrap_or_default();
    format!("mysql:{}", name.replace('%', "%25").replace('/', "%2f"))
}

fn group_file(root: &Root, call: &AgentCall) -> PathBuf {
    root.join(GROUP_DIR).join(file_stem(call) + ".pgid")
}

/// Whether this agent takes `call` instead of `script`. A running server stays with the agent that started it.
pub fn replaces(root: &Root, script: &Path, call: &AgentCall) -> bool {
    call.agent == "mysql"
        && (group_file(root, call).exists() || !script.exists() && !StartMarker::of(root, call).is())
}

pub fn run(environment: &AgentEnvironment, call: &AgentCall, deadline: Instant) -> StepResult {
    let group_file = group_file(&environment.root, call);
    let running = processes(&group_file)?;
    let has_server = running.iter().any(|(_, kind)| *kind == ProcessKind::Server);
    match call.operation {
        Operation::Start | Operation::Monitor if has_server => Ok(AgentOutcome::of(OcfCode::Ok)),
        Operation::Start | Operation::Monitor if !running.is_empty() => {
            Err(error("mysqld_safe is running without a database server"))
        }
        Operation::Monitor => Ok(AgentOutcome::of(OcfCode::NotRunning)),
        Operation::Start => start(environment, call, deadline),
        Operation::Stop => stop(&group_file, call, deadline),
        Operation::Promote
        | Operation::Demote
        | Operation::Notify
        | Operation::MigrateTo
        | Operation::MigrateFrom => Ok(roles_unsupported(call)),
    }
}

fn start(environment: &AgentEnvironment, call: &AgentCall, deadline: Instant) -> StepResult {
    let root = &environment.root;
    if let Some((name, _)) =
        call.parameters.iter().find(|(name, value)| !value.is_empty() && !PARAMETERS.contains(&name.as_str()))
    {
        return Err(config_error(format!(
            "mysql has no attribute {name}; expected {}",
            PARAMETERS.join(", ")
        )));
    }
    let address = listen_address(root, call)?;
    let mut command = environment.command("/bin/sh");
    command.args(["-c", START_SCRIPT, "mysql"]).arg(group_file(root, call));
    command.arg(root.join(PID_DIR).join(file_stem(call) + ".pid"));
    command.arg(nonempty_parameter(call, "config_file").unwrap_or(DEFAULT_CONFIG_FILE));
    command.args(
        address.iter().filter_map(|cidr| cidr.split('/').next()).map(|ip| format!("--bind-address={ip}")),
    );
    command.args(nonempty_parameter(call, "mysqld_options").unwrap_or_default().split_whitespace());
    run_to_exit(&mut command, call, deadline).map(|exit| exit.outcome(call, OcfCode::of(exit.code)))
}

/// Returns `listen_address`, which defaults to the service's first address.
fn listen_address(root: &Root, call: &AgentCall) -> StepResult<Option<String>> {
    if let Some(address) = nonempty_parameter(call, "listen_address") {
        return Ok(Some(address.into()));
    }
    let Some(name) = nonempty_parameter(call, "service_name") else { return Ok(None) };
    let failed = |reason: String| {
        error(format!("cannot find the address of service {name} in {CLUSTER_CONF}: {reason}"))
    };
    let bytes = fs::read(root.join(CLUSTER_CONF)).map_err(|e| failed(e.to_string()))?;
    let draft =
        ha_conf::text(&bytes).and_then(|text| Draft::open(&text)).map_err(|e| failed(e.to_string()))?;
    let mut services = draft.rm().children().filter(|child| child.tag() == "service");
    let service = services.find(|service| service.get("name").or(service.get("ref")) == Some(name));
    Ok(first_address(service.ok_or_else(|| failed("no such service".into()))?).map(Into::into))
}

fn first_address(element: &Element) -> Option<&str> {
    match element.tag() {
        "ip" => element.get("ref").or(element.get("address")),
        _ => element.children().find_map(first_address),
    }
}

fn stop(group_file: &Path, call: &AgentCall, deadline: Instant) -> StepResult {
    // A failed stop would get the node fenced, which is no better for the database than SIGKILL.
    let kill_time = Instant::now() + deadline.saturating_duration_since(Instant::now()) * 9 / 10;
    // A wrapper can start a server between a scan and the signal, so only an empty scan ends the loop.
    while let running @ [_, ..] = &processes(group_file)?[..] {
        if Instant::now() >= deadline {
            return Err(AgentOutcome::because(OcfCode::TimedOut, "the database server is still running"));
        }
        for &(pid, kind) in running {
            let signal = match kind {
                ProcessKind::Wrapper => Signal::KILL,
                ProcessKind::Server if Instant::now() < kill_time => Signal::TERM,
                ProcessKind::Server => {
                    tracing::warn!(resource = %call.resource, "killing the database server: it did not shut down in time");
                    Signal::KILL
                }
            };
            match kill_process(pid, signal) {
                Ok(()) | Err(Errno::SRCH) => {}
                Err(e) => return Err(error(format!("cannot signal process {}: {e}", pid.as_raw_nonzero()))),
            }
        }
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
    match fs::remove_file(group_file) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(error(format!("{}: {e}", group_file.display()))),
        _ => Ok(AgentOutcome::of(OcfCode::Ok)),
    }
}

/// Lists the wrappers and servers in the recorded process group.
fn processes(group_file: &Path) -> StepResult<Vec<(Pid, ProcessKind)>> {
    let group = match fs::read_to_string(group_file) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.map_err(|e| error(format!("{}: {e}", group_file.display())))?,
    };
    let entries = fs::read_dir("/proc").map_err(|e| error(format!("/proc: {e}")))?;
    // Some entries are not processes, and a process can exit during the scan.
    let stats = entries.filter_map(|entry| fs::read_to_string(entry.ok()?.path().join("stat")).ok());
    Ok(stats.filter_map(|stat| group_member(&stat, group.trim())).collect())
}

/// Parses `/proc/PID/stat`, which starts with `PID (NAME) STATE PARENT GROUP`. Field 20 is the number of threads.
fn group_member(stat: &str, group: &str) -> Option<(Pid, ProcessKind)> {
    let (pid, rest) = stat.split_once(" (")?;
    let (name, rest) = rest.rsplit_once(") ")?;
    let mut fields = rest.split(' ');
    let (state, process_group, threads) = (fields.next()?, fields.nth(1)?, fields.nth(14)?);
    // The main thread can be a zombie while other threads are still writing.
    if state == "Z" && threads == "1" || process_group != group {
        return None;
    }
    let kind = match name.strip_prefix("mysqld").or(name.strip_prefix("mariadbd"))? {
        "_safe" | "-safe" => ProcessKind::Wrapper,
        // The wrapper's helper writes the error log, and exits with the server.
        suffix if suffix.contains("safe") => return None,
        _ => ProcessKind::Server,
    };
    Some((Pid::from_raw(pid.parse().ok()?)?, kind))
}
