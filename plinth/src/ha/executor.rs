//! Runs a step on a host: either locally, or through `ssh HOST plinth ha step`, which reads the step as JSON.

use std::io::Read;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use base::Root;
use base::root::ROOT_VARIABLE;
use ha_manager::api::{self, ServiceState};
use serde::{Deserialize, Serialize};
use service::program::{run_while, scratch};
use tool::{ExitError, Terminal};

use super::facts::{self, FactsRequest, HostFacts};

/// The protocol version of [`VersionedRequest`] and its reply.
const VERSION: u32 = 2;
/// The timeout for a step. It allows time for typing a password.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to wait for the cluster to reach a state.
const CLUSTER_WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum size of a request or reply.
const BYTES_MAX: u64 = 16 << 20;
/// The external programs that a step may run. Any other command is a Plinth subcommand.
const EXTERNAL_PROGRAMS: [&str; 4] = ["systemctl", "kill", "dd", "rm"];

/// An action to perform on a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepAction {
    /// Writes a text file. `mode` restricts it to root if it may contain passwords.
    Write { path: String, text: String, mode: u32 },
    /// Installs the cluster key.
    Key { path: String, key: Vec<u8> },
    /// Runs a command with the given standard input.
    Run { words: Vec<String>, input: String },
    /// Waits until the daemon runs these engines.
    Engines(Vec<String>),
    /// Waits until the named service runs.
    Runs(String),
}

impl StepAction {
    /// Builds a command from a line of words separated by spaces.
    pub fn run(line: &str) -> StepAction {
        StepAction::Run { words: line.split(' ').map(str::to_owned).collect(), input: String::new() }
    }

    /// The equivalent shell command, with passwords masked. `None` for a step that only waits.
    pub fn text(&self) -> Option<String> {
        match self {
            StepAction::Write { path, text, .. } => {
                Some(format!("cat > {path} <<'END'\n{}END", tool::secret::hidden(text)))
            }
            StepAction::Key { path, .. } => {
                Some(format!("install -D -m 600 KEY {path}    # the same 32 random bytes everywhere"))
            }
            StepAction::Run { words, input } if input.is_empty() => Some(words.join(" ")),
            StepAction::Run { words, input } => Some(format!("echo {} | {}", input.trim(), words.join(" "))),
            StepAction::Engines(_) | StepAction::Runs(_) => None,
        }
    }
}

#[derive(Serialize, Deserialize)]
enum StepRequest {
    Look(FactsRequest),
    Do(StepAction),
}

#[derive(Serialize, Deserialize)]
struct VersionedRequest {
    version: u32,
    question: StepRequest,
}

type StepReply = Result<Option<HostFacts>, String>;

/// The host on which a step runs.
pub enum StepHost<'a> {
    Here(&'a Root),
    There { ssh: &'a str, host: &'a str },
}

impl StepHost<'_> {
    pub fn look(&self, about: FactsRequest) -> Result<HostFacts, String> {
        let facts = self
            .ask(StepRequest::Look(about))
            .and_then(|facts| facts.ok_or_else(|| "it said nothing".into()));
        facts.map_err(
            |why| if let StepHost::There { host, .. } = self { format!("{host}: {why}") } else { why },
        )
    }

    pub fn carry_out(&self, order: StepAction) -> Result<(), String> {
        self.ask(StepRequest::Do(order)).map(drop)
    }

    fn ask(&self, question: StepRequest) -> StepReply {
        let (ssh, host) = match self {
            StepHost::Here(root) => return answer(root, question),
            StepHost::There { ssh, host } => (ssh, host),
        };
        let input = serde_json::to_string(&VersionedRequest { version: VERSION, question })
            .map_err(|e| e.to_string())?;
        let mut words = ssh.split_whitespace();
        let mut command = Command::new(words.next().unwrap_or("ssh"));
        command.args(words).args([host, "plinth", "ha", "step"]);
        let advice = format!("`{ssh} {host} plinth --version` has to work, as root and with this version");
        let said = output(command, &input, true).map_err(|why| format!("{why}; {advice}"))?;
        // The remote shell's startup files may print other lines first.
        let last = said.lines().last().unwrap_or_default();
        serde_json::from_str::<StepReply>(last)
            .map_err(|e| format!("its answer makes no sense ({e}); {advice}"))?
    }
}

/// Runs `plinth ha step`: reads one request, performs it, and prints the reply.
pub fn serve(t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let asked: VersionedRequest = serde_json::from_reader(Read::take(&mut *t.input, BYTES_MAX))?;
    if asked.version != VERSION {
        return Err(format!("a step of version {}; this plinth knows {VERSION}", asked.version).into());
    }
    let said = serde_json::to_string(&answer(&t.root, asked.question))?;
    t.print(&format!("{said}\n"));
    Ok(())
}

fn answer(root: &Root, question: StepRequest) -> StepReply {
    let order = match question {
        StepRequest::Look(about) => return facts::look(root, &about).map(Some),
        StepRequest::Do(order) => order,
    };
    match order {
        StepAction::Write { path, text, mode } => write(root, &path, text.as_bytes(), mode),
        StepAction::Key { path, key } => write(root, &path, &key, 0o600),
        StepAction::Run { words, input } => {
            run(root, &words.iter().map(String::as_str).collect::<Vec<_>>(), &input).map(drop)
        }
        StepAction::Engines(wanted) => until(|| engines(root, &wanted)),
        StepAction::Runs(service) => until(|| runs(root, &service)),
    }
    .map(|()| None)
}

fn write(root: &Root, path: &str, bytes: &[u8], mode: u32) -> Result<(), String> {
    let file = root.join(path);
    let made = file.parent().map_or(Ok(()), std::fs::create_dir_all);
    made.and_then(|()| state::write_durably(&file, bytes, mode)).map_err(|e| format!("{path}: {e}"))
}

/// Resolves an argument that names a configuration file relative to the root.
fn below(root: &Root, word: &str) -> PathBuf {
    if word.starts_with("/etc/") { root.join(word) } else { word.into() }
}

/// Runs a command and returns its output.
pub fn run(root: &Root, words: &[&str], input: &str) -> Result<String, String> {
    let mut command = match words.first() {
        Some(first) if EXTERNAL_PROGRAMS.contains(first) => Command::new(first),
        first => {
            let mut own = Command::new(std::env::current_exe().map_err(|e| e.to_string())?);
            own.args(first);
            own
        }
    };
    command.args(words.iter().skip(1).map(|word| below(root, word))).env(ROOT_VARIABLE, root.dir());
    output(command, input, false).map_err(|why| format!("{}: {why}", words.join(" ")))
}

/// Runs `command` and returns its output. If `asks` is set, it may prompt on the terminal, and so stays in this process group.
fn output(mut command: Command, input: &str, asks: bool) -> Result<String, String> {
    let files = || Ok::<_, std::io::Error>([scratch(input)?, scratch("")?, scratch("")?]);
    let [input, out, err] = files().map_err(|e| e.to_string())?;
    let copy = |file: &std::fs::File| file.try_clone().map(Stdio::from).map_err(|e| e.to_string());
    command.stdin(input).stdout(copy(&out)?).stderr(copy(&err)?);
    let status = if asks {
        command.status().map(Some)
    } else {
        run_while(&mut command, Instant::now() + STEP_TIMEOUT, || true)
    };
    let text = |mut file: std::fs::File| {
        let mut bytes = Vec::new();
        let _ = std::io::Seek::rewind(&mut file).and_then(|()| file.take(BYTES_MAX).read_to_end(&mut bytes));
        String::from_utf8_lossy(&bytes).trim().to_owned()
    };
    match status.map_err(|e| format!("{}: {e}", command.get_program().to_string_lossy()))? {
        Some(status) if status.success() => Ok(text(out)),
        Some(status) => Err([text(err), text(out), status.to_string()]
            .into_iter()
            .find(|t| !t.is_empty())
            .unwrap_or_default()),
        None => Err(format!("no end within {} s", STEP_TIMEOUT.as_secs())),
    }
}

/// Polls `check` until it succeeds. Its error gives the reason, and whether further waiting could help.
fn until(check: impl Fn() -> Result<(), (String, bool)>) -> Result<(), String> {
    let end = Instant::now() + CLUSTER_WAIT_TIMEOUT;
    loop {
        match check() {
            Err((_, true)) if Instant::now() < end => std::thread::sleep(POLL_INTERVAL),
            done => return done.map_err(|(why, _)| why),
        }
    }
}

fn engines(root: &Root, wanted: &[String]) -> Result<(), (String, bool)> {
    let status: crate::node::status::DaemonStatus =
        tool::view(root, "status").map_err(|e| (e.to_string(), true))?;
    let Some(missing) = status.engines.iter().find(|e| !e.running && wanted.contains(&e.engine)) else {
        return Ok(());
    };
    let why = missing.why.as_deref().unwrap_or_default();
    Err((format!("the {} does not run: {why}; --engines of plinthd has to have it", missing.engine), true))
}

/// Checks that the target accepts logins. A running target defers them until the reservations of its LUNs are known.
fn accepts_logins(root: &Root) -> Result<(), (String, bool)> {
    let units: target_cluster::LedgerReport =
        tool::ask(root, crate::unit::LIST, &serde_json::json!({}), tool::LONG_REQUEST_TIMEOUT)
            .map_err(|e| (e.to_string(), true))?;
    units
        .unknown
        .map_or(Ok(()), |why| Err((format!("the target runs, and takes no logins yet: {why}"), true)))
}

fn runs(root: &Root, service: &str) -> Result<(), (String, bool)> {
    let status: api::ManagerStatus =
        tool::ask(root, api::op::STATUS, &serde_json::json!({}), tool::SHORT_REQUEST_TIMEOUT)
            .map_err(|e| (e.to_string(), true))?;
    let state = status.services.iter().find(|s| s.name == service).map(|s| s.state);
    let own = status.failures.iter().rfind(|failure| failure.resource.starts_with(&format!("{service}-")));
    match own.filter(|_| status.settled) {
        _ if !status.settled => {
            Err((format!("{service} is still on its way: `plinth service explain {service}`"), true))
        }
        Some(f) if !status.instances.iter().any(|instance| instance.resource == f.resource) => Err((
            format!("{} failed on {}: {}; `pcs resource cleanup` tries again", f.resource, f.node, f.reason),
            false,
        )),
        _ if state == Some(ServiceState::Started) => accepts_logins(root),
        _ => Err((
            format!("{service} does not run: `plinth service explain {service}` says why"),
            state != Some(ServiceState::Disabled),
        )),
    }
}
