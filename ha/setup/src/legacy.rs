//! Steps as command lines. Operators see these lines, and hosts with release 0.3 exchange them through `plinth ha step`.
use std::fs::File;
use std::io::{Read, Seek};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use base::root::ROOT_VARIABLE;
use base::{Root, ShellCommand, shell_command};
use ha_admin::ssh::{RemoteCommand, Ssh};
use ha_admin::{daemon, files};
use pool_client::operations::{DiskAction, DiskRequest};
use replicator_ctl::admin::ReplicaChange;
use serde::{Deserialize, Serialize};
use service::program::{run_while, scratch};
use tool::Terminal;

use crate::facts::{self, EMPTY_CHECK_BYTES, FactsRequest, HostFacts, PENDING_CLUSTER_CONF};
use crate::steps::{DaemonState, Step};
use crate::wait;

/// The protocol version of [`VersionedRequest`] and its reply.
const VERSION: u32 = 2;
/// The timeout for a step.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// The maximum size of a request or reply.
const BYTES_MAX: u64 = 16 << 20;
/// The external programs that a step may run. Any other command is a Plinth subcommand.
const EXTERNAL_PROGRAMS: [&str; 4] = ["systemctl", "kill", "dd", "rm"];

/// An action to perform on a host.
#[derive(Serialize, Deserialize)]
enum StepAction {
    /// Writes a text file. `mode` restricts it to root if it may contain passwords.
    Write { path: String, text: String, mode: u32 },
    /// Installs the cluster key.
    Key { path: String, key: Vec<u8> },
    /// Runs a command with the given standard input.
    Run {
        #[serde(rename = "words")]
        args: Vec<String>,
        input: String,
    },
    /// Waits until the daemon runs these engines.
    #[serde(rename = "Engines")]
    WaitForEngines(Vec<String>),
    /// Waits until the named service runs.
    #[serde(rename = "Runs")]
    WaitForService(String),
}

impl StepAction {
    /// Builds a command from a line of words separated by spaces.
    pub fn run(line: &str) -> StepAction {
        StepAction::Run { args: line.split(' ').map(str::to_owned).collect(), input: String::new() }
    }

    /// The equivalent shell command, with passwords masked. `None` for a step that only waits.
    pub fn text(&self) -> Option<String> {
        match self {
            StepAction::Write { path, text, .. } => Some(format!(
                "{}\n{}END",
                shell_command!("cat > {} <<'END'", path),
                tool::secret::hidden(text)
            )),
            StepAction::Key { path, .. } => Some(
                shell_command!("install -D -m 600 KEY {}    # the same 32 random bytes on every host", path)
                    .into(),
            ),
            StepAction::Run { args, input } if input.is_empty() => {
                Some(ShellCommand::from_words(args).into())
            }
            StepAction::Run { args, input } => {
                Some(shell_command!("echo {} |", input.trim()).args(args).into())
            }
            StepAction::WaitForEngines(_) | StepAction::WaitForService(_) => None,
        }
    }
}

#[derive(Serialize, Deserialize)]
enum StepRequest {
    #[serde(rename = "Look")]
    GatherFacts(FactsRequest),
    #[serde(rename = "Do")]
    Execute(StepAction),
}

#[derive(Serialize, Deserialize)]
struct VersionedRequest {
    version: u32,
    #[serde(rename = "question")]
    request: StepRequest,
}

/// The reply to a step request. The error is a string, because it is sent to another host.
type StepReply = Result<Option<HostFacts>, String>;

fn replica_command(change: ReplicaChange) -> &'static str {
    match change {
        ReplicaChange::CreateMetadata => "drbdadm -- --force create-md",
        ReplicaChange::Adjust => "drbdadm adjust",
        ReplicaChange::Attach => "drbdadm attach",
        ReplicaChange::Detach => "drbdadm detach",
        ReplicaChange::SkipInitialSync => "drbdadm new-current-uuid --clear-bitmap",
        ReplicaChange::StartInitialSync => "drbdadm primary --force",
        ReplicaChange::Promote => "drbdadm primary",
        ReplicaChange::Demote => "drbdadm secondary",
        ReplicaChange::Grow => "drbdadm -- --assume-clean resize",
        ReplicaChange::EnableChecksums => "replica integrity enable",
    }
}

/// The actions that have the effect of `step`.
fn actions(step: Step) -> anyhow::Result<Vec<StepAction>> {
    let run = |line: String| StepAction::run(&line);
    let write_private = |path: &str, text| StepAction::Write { path: path.into(), text, mode: 0o600 };

    Ok(match step {
        Step::WriteFile { path, text, mode } => vec![StepAction::Write { path, text, mode }],
        Step::RemoveFile(path) => vec![run(format!("rm {path}"))],
        Step::InstallCluster(files) => {
            let key = files.key.map(|key| StepAction::Key { path: ha_engine::KEY_PATH.into(), key });
            key.into_iter().chain([write_private(ha_engine::CONF_PATH, files.conf)]).collect()
        }
        Step::AddWitnessKey { cluster, key } => {
            vec![StepAction::Key { path: format!("{}/{cluster}", ha_engine::witness::KEYS_DIR), key }]
        }
        Step::EnableDaemon => vec![StepAction::run("systemctl enable plinthd.socket plinthd")],
        Step::StartDaemon { state, engines } => {
            let start = match state {
                DaemonState::Running(pid) => run(format!("kill -HUP {pid}")),
                DaemonState::StoppedUnit => StepAction::run("systemctl enable --now plinthd"),
                DaemonState::Stopped => StepAction::run("plinthd"),
            };
            vec![start, StepAction::WaitForEngines(engines)]
        }
        Step::FormatQuorumDisk { path, label } => vec![StepAction::Run {
            args: ["mkqdisk", "-c", &path, "-l", &label].map(str::to_owned).into(),
            input: "y\n".into(),
        }],
        Step::WipeDisk { path, has_metadata, .. } => {
            let metadata = has_metadata.then(|| format!("drbdmeta --force - v08 {path} internal wipe-md"));
            let start =
                format!("dd if=/dev/zero of={path} bs={EMPTY_CHECK_BYTES} count=1 conv=notrunc,fsync");
            metadata.into_iter().chain([start]).map(run).collect()
        }
        // No single command erases any disk without allocating a thin one.
        Step::Erase(_) => Vec::new(),
        Step::InvalidateDisk(path) => vec![run(format!("drbdmeta - v08 {path} internal invalidate"))],
        Step::CreateBlankVolume { path, .. } => {
            vec![run(format!("drbdmeta --force - v08 {path} internal create-md"))]
        }
        Step::RetireDisk(path) => vec![run(format!("drbdmeta - v08 {path} internal outdate"))],
        // Release 0.3 records no disks.
        Step::ForgetDisks(_) => Vec::new(),
        Step::Replica(replica, change) => {
            let volume =
                replica.volume.filter(|_| change != ReplicaChange::Adjust).map(|volume| format!("/{volume}"));
            vec![run(format!("{} {}{}", replica_command(change), replica.name, volume.unwrap_or_default()))]
        }
        Step::PoolDisk(DiskRequest { pool, action, format, .. }) => vec![run(match action {
            DiskAction::Release => format!("pool release {pool}"),
            DiskAction::FormatReplica(device) => format!(
                "pool format {pool} {device}{}",
                format.map(|format| format!(" --format {format}")).unwrap_or_default()
            ),
            DiskAction::EraseReplica(disk) => format!("pool erase {pool} {disk}"),
            other => bail!("{other:?} is not a setup step"),
        })],
        Step::UpdateCluster(text) => vec![
            write_private(PENDING_CLUSTER_CONF, text),
            run(format!("ccs_tool update {PENDING_CLUSTER_CONF}")),
            run(format!("rm {PENDING_CLUSTER_CONF}")),
        ],
        Step::CleanUp(resource) => vec![run(format!("pcs resource cleanup {resource}"))],
        Step::WaitForQuorum => vec![StepAction::run("cman_tool wait -q -t 120")],
        Step::WaitForPeer(replica) => vec![run(format!(
            "drbdsetup wait-connect {} --wfc-timeout=120 --degr-wfc-timeout=120 --outdated-wfc-timeout=120",
            replica.minor
        ))],
        Step::WaitForService(name) => vec![StepAction::WaitForService(name)],
    })
}

/// The shell commands that have the effect of `step`, with passwords masked.
pub fn commands(step: &Step) -> anyhow::Result<Vec<String>> {
    let prefix = if matches!(step, Step::PoolDisk(_) | Step::Replica(_, ReplicaChange::EnableChecksums)) {
        "plinth "
    } else {
        ""
    };
    Ok(actions(step.clone())?
        .iter()
        .filter_map(StepAction::text)
        .map(|text| format!("{prefix}{text}"))
        .collect())
}

pub fn gather_facts(ssh: &Ssh, host: &str, request: FactsRequest) -> anyhow::Result<HostFacts> {
    send(ssh, host, StepRequest::GatherFacts(request))?.context("the reply contains no host facts")
}

pub fn apply(ssh: &Ssh, host: &str, step: Step) -> anyhow::Result<()> {
    for action in actions(step)? {
        send(ssh, host, StepRequest::Execute(action))?;
    }
    Ok(())
}

fn send(ssh: &Ssh, host: &str, request: StepRequest) -> anyhow::Result<Option<HostFacts>> {
    let input = serde_json::to_string(&VersionedRequest { version: VERSION, request })?;
    let reply: StepReply = ssh.spawn(host, &["ha", "step"], &input).and_then(RemoteCommand::reply)?;

    reply.map_err(anyhow::Error::msg)
}

/// Runs `plinth ha step`: reads one request, performs it, and prints the reply.
pub fn serve(t: &mut Terminal<'_>) -> anyhow::Result<()> {
    let received: VersionedRequest = serde_json::from_reader(Read::take(&mut *t.input, BYTES_MAX))?;
    if received.version != VERSION {
        bail!(
            "unsupported step protocol version {}; this plinth supports version {VERSION}",
            received.version
        );
    }

    let reply: StepReply = perform(&t.root, received.request).map_err(|e| format!("{e:#}"));
    let reply = serde_json::to_string(&reply)?;
    t.print(&format!("{reply}\n"));
    Ok(())
}

fn perform(root: &Root, request: StepRequest) -> anyhow::Result<Option<HostFacts>> {
    let action = match request {
        StepRequest::GatherFacts(request) => {
            let facts = facts::gather_facts(root, &request)?;

            // The sender would erase whatever has the path now.
            if let Some(current) = facts.disk.renamed_to {
                bail!("the disk is now called {current}; run this command on a host with this release");
            }

            return Ok(Some(facts));
        }
        StepRequest::Execute(action) => action,
    };

    match action {
        StepAction::Write { path, text, mode } => files::write(&root.join(path), text.as_bytes(), mode)?,
        StepAction::Key { path, key } => files::write(&root.join(path), &key, 0o600)?,
        StepAction::Run { args, input } => {
            _ = run_step_command(root, &Vec::from_iter(args.iter().map(String::as_str)), &input)?;
        }
        StepAction::WaitForEngines(engines) => {
            for engine in engines {
                daemon::start_engine(root, &engine)?;
            }
        }
        StepAction::WaitForService(service) => wait::for_service(root, &service)?,
    }
    Ok(None)
}

/// If `arg` names a configuration file, resolves it relative to `root`.
fn resolve_under_root(root: &Root, arg: &str) -> PathBuf {
    if arg.starts_with("/etc/") { root.join(arg) } else { arg.into() }
}

/// Runs an external program or a Plinth subcommand, and returns the file that holds its output.
fn run_step_command(root: &Root, args: &[&str], input: &str) -> anyhow::Result<File> {
    let mut command = match args.first() {
        Some(first) if EXTERNAL_PROGRAMS.contains(first) => Command::new(first),
        first => {
            let mut plinth = Command::new(std::env::current_exe()?);
            plinth.args(first);
            plinth
        }
    };

    command.args(args.iter().skip(1).map(|arg| resolve_under_root(root, arg))).env(ROOT_VARIABLE, root.dir());
    run_captured(command, input).with_context(|| args.join(" "))
}

/// Runs `command` and returns the file that holds its output.
fn run_captured(mut command: Command, input: &str) -> anyhow::Result<File> {
    let files = || Ok::<_, std::io::Error>([scratch(input)?, scratch("")?, scratch("")?]);
    let [input, out, err] = files()?;
    let copy = |file: &File| file.try_clone().map(Stdio::from);
    command.stdin(input).stdout(copy(&out)?).stderr(copy(&err)?);

    let status = run_while(&mut command, Instant::now() + STEP_TIMEOUT, || true);
    match status.map_err(|e| anyhow!("{}: {e}", command.get_program().to_string_lossy()))? {
        Some(status) if status.success() => Ok(out),
        Some(status) => {
            // If the output is empty or unreadable, report the exit status.
            let message =
                [err, out].into_iter().filter_map(|file| read_output(file).ok()).find(|t| !t.is_empty());
            Err(anyhow!(message.unwrap_or_else(|| status.to_string())))
        }
        None => Err(anyhow!("timed out after {} s", STEP_TIMEOUT.as_secs())),
    }
}

fn read_output(mut file: File) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()
        .and_then(|()| file.take(BYTES_MAX).read_to_end(&mut bytes))
        .context("cannot read the command's output")?;

    Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
}
