//! Finds one agent's program and reads its metadata, without considering built-in replacements.

use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use base::Root;

use crate::agents::environment::AgentEnvironment;
use crate::agents::kind::{AgentKind, CallingConvention, InvalidAgentName, OCF_ROOT};
use crate::agents::metadata::{MetadataError, OcfAction, OcfMetadata};
use crate::agents::process::{self, ProcessEffect};
use crate::agents::{filesystem, heartbeat, scripts, systemd};

pub(crate) const PROVIDER: &str = "plinth";

/// The agents of `PROVIDER` that are built into the daemon, with their metadata.
pub(crate) const BUILT_IN: &[(&str, &str)] = &[
    ("IPaddr2", include_str!("../../metadata/IPaddr2.xml")),
    ("LVM-activate", include_str!("../../metadata/LVM-activate.xml")),
    ("LVS", include_str!("../../metadata/LVS.xml")),
    ("iSCSILogicalUnit", include_str!("../../metadata/iSCSILogicalUnit.xml")),
    ("iSCSITarget", include_str!("../../metadata/iSCSITarget.xml")),
    ("pool", include_str!("../../metadata/pool.xml")),
];

const METADATA_TIMEOUT: Duration = Duration::from_secs(30);

/// How much of an init script is searched for its header.
const HEADER_BYTES: u64 = 16 << 10;

/// The reason why an agent's metadata is unavailable.
#[derive(Debug, thiserror::Error)]
pub enum DescribeError {
    /// The agent's name has no known form.
    #[error(transparent)]
    Name(#[from] InvalidAgentName),
    /// The agent is not installed at this path.
    #[error("{}", scripts::not_installed_message(.0, .1))]
    NotInstalled(String, PathBuf),
    /// The agent is built into rgmanager's model, and has no metadata.
    #[error("{0} is an rgmanager element and has no metadata; `rg_test test` checks its attributes")]
    RgmanagerElement(String),
    /// The agent is a unit, but systemd is not running.
    #[error(transparent)]
    Systemd(#[from] systemd::SystemdUnavailable),
    /// The unit has this load state.
    #[error("unit {0} is {1}")]
    UnitNotLoaded(String, String),
    /// This program could not be run or read.
    #[error("{}: {}", .0.display(), .1)]
    Io(PathBuf, io::Error),
    /// The agent failed, with this last line on standard error.
    #[error("cannot get the metadata of {0} ({1}): {2}")]
    Failed(String, ExitStatus, String),
    /// The agent did not exit in time.
    #[error("cannot get the metadata of {0}: timed out after {seconds} s", seconds = METADATA_TIMEOUT.as_secs())]
    Timeout(String),
    /// The agent printed invalid metadata.
    #[error("invalid metadata from {0}: {1}")]
    Metadata(String, MetadataError),
}

pub(crate) fn is_program(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

pub(crate) fn ocf_agent_dir(root: &Root) -> PathBuf {
    root.join(OCF_ROOT).join("resource.d")
}

/// Whether the OCF agent `ocf:PROVIDER:NAME` is a program on this node.
pub(crate) fn has_ocf_program(root: &Root, agent: &str) -> bool {
    let Some((provider, name)) = agent.strip_prefix("ocf:").and_then(|rest| rest.split_once(':')) else {
        return false;
    };
    !name.contains(':') && is_program(&ocf_agent_dir(root).join(provider).join(name))
}

/// Returns the metadata of exactly this agent, without considering a replacement.
pub(crate) fn describe_by_name(root: &Root, agent: &str) -> Result<OcfMetadata, DescribeError> {
    let parse = |xml: &str| OcfMetadata::parse(xml).map_err(|e| DescribeError::Metadata(agent.to_owned(), e));
    if let Some((_, xml)) = BUILT_IN.iter().find(|(name, _)| agent == format!("ocf:{PROVIDER}:{name}")) {
        return parse(xml);
    }

    let environment = AgentEnvironment::new(root);
    match agent {
        "ocf:pacemaker:controld" => return parse(include_str!("../../metadata/controld.xml")),
        "ocf:linbit:drbd" | "ocf:plinth:drbd" => {
            return parse(&output_of(environment.self_command("ocf-drbd").arg("meta-data"), agent)?);
        }
        _ => {}
    }

    match AgentKind::of(&environment.root, agent)? {
        AgentKind::Program(_, path) if !path.exists() => {
            Err(DescribeError::NotInstalled(agent.to_owned(), path))
        }
        AgentKind::Program(CallingConvention::Lsb, path) => from_lsb_header(agent, &path),
        AgentKind::Program(CallingConvention::Heartbeat, path) => {
            let long = format!("Runs {} with the numbered parameters as its arguments.", path.display());
            let metadata = parameterless_metadata(agent, "Heartbeat resource script", &long, "60s");
            Ok(OcfMetadata { parameters: heartbeat::parameters(), ..metadata })
        }
        AgentKind::Program(_, path) => {
            let mut command = environment.command(path);
            environment.set_ocf_variables(&mut command, agent);
            parse(&output_of(command.arg("meta-data"), agent)?)
        }
        AgentKind::Filesystem if agent.contains(':') => {
            parse(&output_of(environment.self_command(filesystem::COMMAND).arg("meta-data"), agent)?)
        }
        AgentKind::SystemdUnit(unit) => {
            let mut command = environment.command(systemd::systemctl(&environment.root)?);
            let state =
                systemd::UnitState(output_of(command.args(systemd::SHOW_ARGS).args(["--", &unit]), agent)?);
            match state.get("LoadState") {
                "loaded" => Ok(parameterless_metadata(
                    agent,
                    &format!("systemd unit {unit}"),
                    state.get("Description"),
                    "100s",
                )),
                load => Err(DescribeError::UnitNotLoaded(unit, load.to_owned())),
            }
        }
        _ => Err(DescribeError::RgmanagerElement(agent.to_owned())),
    }
}

fn output_of(command: &mut Command, agent: &str) -> Result<String, DescribeError> {
    let result = process::run(command, Instant::now() + METADATA_TIMEOUT, ProcessEffect::ReadOnly);
    let result = result.map_err(|e| DescribeError::Io(command.get_program().into(), e))?;
    let last_line = base::text::escape_unprintable(result.err.trim_end().lines().last().unwrap_or_default());

    match result.status {
        Some(status) if status.success() => Ok(result.out),
        Some(status) => Err(DescribeError::Failed(agent.to_owned(), status, last_line.to_string())),
        None => Err(DescribeError::Timeout(agent.to_owned())),
    }
}

/// Builds metadata from an init script's header comment (LSB Core 5.0, 22.3).
fn from_lsb_header(agent: &str, path: &Path) -> Result<OcfMetadata, DescribeError> {
    let mut header = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(HEADER_BYTES).read_to_end(&mut header));
    read.map_err(|e| DescribeError::Io(path.to_owned(), e))?;

    let header = String::from_utf8_lossy(&header);
    let field = |name: &str| {
        let mut lines = header.lines();
        let first = lines.find_map(|line| line.strip_prefix("# ")?.strip_prefix(name))?;
        let continuation = lines.map_while(|line| line.strip_prefix("#  ").or(line.strip_prefix("#\t")));
        Some([first].into_iter().chain(continuation).map(str::trim).collect::<Vec<_>>().join(" "))
    };

    let short = field("Short-Description:").unwrap_or_else(|| path.display().to_string());
    Ok(parameterless_metadata(agent, &short, &field("Description:").unwrap_or_else(|| short.clone()), "15s"))
}

/// Builds metadata for an agent without parameters.
fn parameterless_metadata(agent: &str, short: &str, long: &str, timeout: &str) -> OcfMetadata {
    let action = |name: &str| OcfAction {
        name: name.to_owned(),
        timeout: Some(timeout.to_owned()),
        interval: (name == "monitor").then(|| "60s".to_owned()),
        ..OcfAction::default()
    };
    OcfMetadata {
        name: agent.split_once(':').map_or(agent, |(_, name)| name).to_owned(),
        short: short.to_owned(),
        long: long.to_owned(),
        parameters: Vec::new(),
        actions: ["start", "stop", "monitor"].map(action).into(),
    }
}
