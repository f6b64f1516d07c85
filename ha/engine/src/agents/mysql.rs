//! rgmanager's `mysql` element, for nodes that lack rgmanager's script.
//!
//! `ocf:heartbeat:mysql` is no substitute, because it overrides the data directory and the socket that my.cnf sets. This agent finds
//! the server by its process group, because the server has no PID file while it recovers from a crash. The PID file and its
//! option identify a server that an administrator has restarted by hand.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use base::Root;
use ha_conf::draft::{Draft, Element};
use ha_conf::rm::Operation;
use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};
use runtime::state;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::agents::environment::{AgentEnvironment, run_to_exit};
use crate::agents::parameters::{StepResult, config_error, error, nonempty_parameter, roles_unsupported};
use crate::agents::start_marker::StartMarker;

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
    /// Any other process, such as a script that `mysqld_safe` runs to start the server.
    Other,
}

struct Process {
    pid: Pid,
    parent: Option<Pid>,
    group: Option<Pid>,
    kind: ProcessKind,
}

/// The processes of one resource.
struct Instance {
    /// The process group that the agent has started.
    group: Option<Pid>,
    processes: Vec<Process>,
}

impl Instance {
    /// Scans all processes. `named` is the process that the PID file names.
    fn find(root: &Root, call: &AgentCall, named: Option<Pid>) -> StepResult<Instance> {
        let group = read_pid(&group_file(root, call))?;
        let entries = fs::read_dir("/proc").map_err(|e| error(format!("/proc: {e}")))?;

        // Some entries are not processes, and a process can exit during the scan.
        let stats = entries.filter_map(|entry| fs::read_to_string(entry.ok()?.path().join("stat")).ok());
        let mut processes: Vec<Process> = stats.filter_map(|stat| parse_stat(&stat)).collect();
        let option = [b"--pid-file=", pid_file(root, call).as_os_str().as_encoded_bytes()].concat();

        let has_option = |process: &Process| {
            let line = fs::read(format!("/proc/{}/cmdline", process.pid.as_raw_nonzero()));
            line.is_ok_and(|line| line.split(|byte| *byte == 0).any(|argument| argument == option))
        };

        let is_named = |process: &Process| match process.kind {
            ProcessKind::Server => Some(process.pid) == named || has_option(process),
            ProcessKind::Wrapper => has_option(process),
            ProcessKind::Other => false,
        };

        let wrapper = processes
            .iter()
            .find(|process| process.kind == ProcessKind::Server && is_named(process))
            .and_then(|server| server.parent);

        processes.retain(|process| {
            group.is_some() && process.group == group
                || is_named(process)
                || process.kind == ProcessKind::Wrapper && Some(process.pid) == wrapper
        });

        Ok(Instance { group, processes })
    }

    fn has(&self, kind: ProcessKind) -> bool {
        self.processes.iter().any(|process| process.kind == kind)
    }

    fn group_members(&self) -> impl Iterator<Item = &Process> {
        self.processes.iter().filter(|process| self.group.is_some() && process.group == self.group)
    }
}

fn file_stem(call: &AgentCall) -> String {
    let name = nonempty_parameter(call, "name").unwrap_or_default();
    format!("mysql:{}", name.replace('%', "%25").replace('/', "%2f"))
}

fn group_file(root: &Root, call: &AgentCall) -> PathBuf {
    root.join(GROUP_DIR).join(file_stem(call) + ".pgid")
}

fn pid_file(root: &Root, call: &AgentCall) -> PathBuf {
    root.join(PID_DIR).join(file_stem(call) + ".pid")
}

/// Whether this agent takes `call` instead of `script`. A running server stays with the agent that started it.
pub fn replaces(root: &Root, script: &Path, call: &AgentCall) -> bool {
    call.agent == "mysql"
        && (group_file(root, call).exists() || !script.exists() && !StartMarker::of(root, call).is())
}

pub fn run(environment: &AgentEnvironment, call: &AgentCall, deadline: Instant) -> StepResult {
    let instance = Instance::find(&environment.root, call, read_pid(&pid_file(&environment.root, call))?)?;
    match call.operation {
        Operation::Start | Operation::Monitor if instance.has(ProcessKind::Server) => {
            Ok(AgentOutcome::of(OcfCode::Ok))
        }
        Operation::Start | Operation::Monitor if instance.has(ProcessKind::Wrapper) => {
            Err(error("mysqld_safe is running without a database server"))
        }
        Operation::Monitor => Ok(AgentOutcome::of(OcfCode::NotRunning)),
        Operation::Start => start(environment, call, deadline),
        Operation::Stop => stop(&environment.root, call, deadline),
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
    command.arg(pid_file(root, call));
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

fn stop(root: &Root, call: &AgentCall, deadline: Instant) -> StepResult {
    // A failed stop would get the node fenced, which is no better for the database than SIGKILL.
    let kill_time = Instant::now() + deadline.saturating_duration_since(Instant::now()) * 9 / 10;

    // The number of an empty group can be reused, so only a wrapper or a server proves that the group is still this resource's.
    let mut owns_group = false;
    let mut named = None;

    // A wrapper can start a server between a scan and the signal, so only an empty scan ends the loop.
    loop {
        // A server removes its PID file before it exits.
        named = read_pid(&pid_file(root, call))?.or(named);
        let instance = Instance::find(root, call, named)?;
        owns_group = instance.group_members().any(|member| owns_group || member.kind != ProcessKind::Other);

        let has_server = instance.has(ProcessKind::Server);
        if !owns_group && !has_server && !instance.has(ProcessKind::Wrapper) {
            break;
        }
        if Instant::now() >= deadline {
            return Err(AgentOutcome::because(OcfCode::TimedOut, "the database server is still running"));
        }

        if let Some(group) = instance.group.filter(|_| owns_group && !has_server) {
            check_signal(group, kill_process_group(group, Signal::KILL))?;
        }

        for process in &instance.processes {
            let signal = match process.kind {
                ProcessKind::Other => continue,
                ProcessKind::Wrapper => Signal::KILL,
                ProcessKind::Server if Instant::now() < kill_time => Signal::TERM,
                ProcessKind::Server => {
                    tracing::warn!(resource = %call.resource, "killing the database server: it did not shut down in time");
                    Signal::KILL
                }
            };
            check_signal(process.pid, kill_process(process.pid, signal))?;
        }

        std::thread::sleep(STOP_POLL_INTERVAL);
    }

    for path in [pid_file(root, call), group_file(root, call)] {
        state::remove_if_exists(&path).map_err(|e| error(format!("{}: {e}", path.display())))?;
    }

    Ok(AgentOutcome::of(OcfCode::Ok))
}

fn check_signal(pid: Pid, result: Result<(), Errno>) -> StepResult<()> {
    match result {
        Ok(()) | Err(Errno::SRCH) => Ok(()),
        Err(e) => Err(error(format!("cannot signal process {}: {e}", pid.as_raw_nonzero()))),
    }
}

fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.trim().parse().ok().filter(|number| *number > 0)?)
}

fn read_pid(path: &Path) -> StepResult<Option<Pid>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(parse_pid(&text)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(error(format!("{}: {e}", path.display()))),
    }
}

/// Parses `/proc/PID/stat`, which starts with `PID (NAME) STATE PARENT GROUP`. Field 20 is the number of threads. Returns `None` for a
/// process that has exited.
fn parse_stat(stat: &str) -> Option<Process> {
    let (pid, rest) = stat.split_once(" (")?;
    let (name, rest) = rest.rsplit_once(") ")?;
    let mut fields = rest.split(' ');
    let state = fields.next()?;
    let parent = fields.next()?;
    let group = fields.next()?;

    let threads = fields.nth(14)?;

    // The main thread can be a zombie while other threads are still writing.
    if state == "Z" && threads == "1" {
        return None;
    }

    let kind = match name.strip_prefix("mysqld").or(name.strip_prefix("mariadbd")) {
        Some("_safe" | "-safe") => ProcessKind::Wrapper,
        // The wrapper's helper for the error log has "safe" in its name too.
        Some(suffix) if !suffix.contains("safe") => ProcessKind::Server,
        _ => ProcessKind::Other,
    };

    Some(Process { pid: parse_pid(pid)?, parent: parse_pid(parent), group: parse_pid(group), kind })
}
