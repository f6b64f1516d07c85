//! Sets up the environment of an agent program, and interprets its exit status.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};
use std::{env, fs, io};

use base::Root;
use base::root::ROOT_VARIABLE;
use ha_conf::rm::Operation;
use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};

use crate::agents::kind::OCF_ROOT;
use crate::agents::parameters::{StepResult, error, instance};
use crate::agents::process::{self, ProcessEffect, ProcessResult};

/// The directory in which agents find Plinth's versions of the Pacemaker commands, and a `dmsetup` that knows Plinth's volumes.
/// They take precedence over the host's own.
const SHIM_DIR: &str = "/run/plinth/agents/bin";
const SHIM_COMMANDS: &[&str] = &[
    "attrd_updater",
    "cibadmin",
    "crm_attribute",
    "crm_master",
    "crm_mon",
    "crm_node",
    "crm_resource",
    "dmsetup",
];
const SCRATCH_DIR: &str = "/run/resource-agents";
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The feature set of Pacemaker 2.1.5. Agents use it to choose their commands.
const FEATURE_SET: &str = "3.16.2";
/// Prefixes of environment variables that are meant only for the daemon.
const DAEMON_ENV_PREFIXES: &[&str] = &[
    "OCF_",
    "NOTIFY_SOCKET",
    "WATCHDOG_",
    "LISTEN_",
    "INVOCATION_ID",
    "JOURNAL_STREAM",
    "PLINTH_BACKGROUND",
];
const EXIT_REASON_PREFIX: &str = "ocf-exit-reason:";
/// The maximum number of output lines that are logged per call.
const LOGGED_LINES: usize = 20;
const LOGGED_CHARS: usize = 400;

type Attacher = Box<dyn Fn(&str, Duration) -> Result<(), String> + Send + Sync>;

/// What the programs of this node's agents run with.
pub struct AgentEnvironment {
    /// The node's root directory.
    pub root: Root,
    /// The path of the daemon's executable. After an upgrade, the file at this path is the new release.
    program: io::Result<PathBuf>,
    is_prepared: Mutex<bool>,
    /// Only a daemon has one.
    pub(crate) attacher: OnceLock<Attacher>,
}

/// The result of a program that exited normally.
pub struct ProgramExit {
    pub(crate) code: i32,
    /// The standard output.
    pub out: String,
    pub(crate) err: String,
}

impl AgentEnvironment {
    pub(crate) fn new(root: &Root) -> AgentEnvironment {
        // Agents run in `/`, so the path must be absolute.
        let root = std::path::absolute(root.dir()).map_or_else(|_| root.clone(), Root::new);
        AgentEnvironment {
            root,
            program: env::current_exe(),
            is_prepared: Mutex::new(false),
            attacher: OnceLock::new(),
        }
    }

    /// Creates the directories that OCF agents expect.
    pub(crate) fn prepare(&self) -> StepResult<()> {
        let mut is_prepared = base::lock(&self.is_prepared);
        if *is_prepared {
            return Ok(());
        }

        let program = self
            .program
            .as_ref()
            .map_err(|e| error(format!("cannot determine the path of the daemon's executable: {e}")))?;

        let failed = |path: &Path, e: io::Error| error(format!("{}: {e}", path.display()));
        for directory in [SHIM_DIR, SCRATCH_DIR].map(|directory| self.root.join(directory)) {
            fs::create_dir_all(&directory).map_err(|e| failed(&directory, e))?;
        }

        for link in SHIM_COMMANDS.iter().map(|name| self.root.join(SHIM_DIR).join(name)) {
            // If the old link cannot be removed, creating the new one reports the error.
            let _ = fs::remove_file(&link);
            std::os::unix::fs::symlink(program, &link).map_err(|e| failed(&link, e))?;
        }

        *is_prepared = true;
        Ok(())
    }

    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        let is_daemon_only = |name: &OsString| {
            DAEMON_ENV_PREFIXES.iter().any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes()))
        };
        for (name, _) in env::vars_os().filter(|(name, _)| is_daemon_only(name)) {
            command.env_remove(name);
        }

        let mut path = self.root.join(SHIM_DIR).into_os_string();
        path.extend([":".into(), env::var_os("PATH").unwrap_or_else(|| PATH.into())]);
        command.env("PATH", path);

        if !self.root.is_system() {
            command.env(ROOT_VARIABLE, self.root.dir());
        }
        command
    }

    /// Builds a command that runs a subcommand of this executable.
    pub fn self_command(&self, name: &str) -> Command {
        let mut command = self.command("/proc/self/exe");
        command.arg0("plinth").arg(name);
        command
    }

    /// Sets the variables that an OCF agent always receives, even for `meta-data`.
    pub(crate) fn set_ocf_variables(&self, command: &mut Command, agent: &str) {
        let mut components = agent.rsplit(':');
        command.env("OCF_RESOURCE_TYPE", components.next().unwrap_or_default());
        command.envs(components.next().map(|provider| ("OCF_RESOURCE_PROVIDER", provider)));
        command.env("OCF_ROOT", self.root.join(OCF_ROOT));
        command.envs([("OCF_RA_VERSION_MAJOR", "1"), ("OCF_RA_VERSION_MINOR", "1")]);

        command.envs([
            ("OCF_EXIT_REASON_PREFIX", EXIT_REASON_PREFIX),
            ("OCF_RESKEY_crm_feature_set", FEATURE_SET),
        ]);

        command.envs([("HA_cluster_type", "corosync"), ("HA_quorum_type", "corosync")]);

        // Agents in Perl print their debug messages unless this is 0.
        command.env("HA_debug", env::var_os("HA_debug").unwrap_or_else(|| "0".into()));
        for (name, directory) in
            [("HA_SBIN_DIR", SHIM_DIR), ("HA_RSCTMP", SCRATCH_DIR), ("HA_VARRUN", "/run")]
        {
            command.env(name, self.root.join(directory));
        }
    }

    pub(crate) fn set_call_variables(&self, command: &mut Command, call: &AgentCall) {
        self.set_ocf_variables(command, &call.agent);
        let call_meta = [
            ("globally_unique", "false".to_owned()),
            ("name", call.operation.as_str().to_owned()),
            ("timeout", call.timeout_ms.to_string()),
            ("interval", call.interval_ms.to_string()),
        ];

        for (name, value) in
            call_meta.iter().map(|(n, v)| (*n, v)).chain(call.meta.iter().map(|(n, v)| (&**n, v)))
        {
            command.env(format!("OCF_RESKEY_CRM_meta_{}", name.replace('-', "_")), value);
        }

        for (name, value) in &call.parameters {
            let prefix = if name == "OCF_CHECK_LEVEL" { "" } else { "OCF_RESKEY_" };
            command.env(format!("{prefix}{name}"), value);
        }

        command.env("OCF_RESOURCE_INSTANCE", instance(call));
    }
}

/// Runs a program for `call`.
pub fn run_to_exit(command: &mut Command, call: &AgentCall, deadline: Instant) -> StepResult<ProgramExit> {
    let effect =
        if call.operation == Operation::Monitor { ProcessEffect::ReadOnly } else { ProcessEffect::Change };
    let ProcessResult { status, out, err } = process::run(command, deadline, effect).map_err(|e| {
        let code = match e.kind() {
            io::ErrorKind::NotFound => OcfCode::NotInstalled,
            io::ErrorKind::PermissionDenied => OcfCode::NoPermission,
            _ => OcfCode::Error,
        };
        AgentOutcome::because(code, &format!("{}: {e}", command.get_program().display()))
    })?;

    let exit = ProgramExit { code: status.and_then(|status| status.code()).unwrap_or(-1), out, err };
    let outcome = match status.map(|status| status.signal()) {
        Some(None) => return Ok(exit),
        Some(Some(signal)) => {
            AgentOutcome::because(OcfCode::Killed, &format!("the agent was killed by signal {signal}"))
        }
        None => AgentOutcome::because(OcfCode::TimedOut, exit.reason().unwrap_or_default()),
    };

    exit.log(call, true);
    Err(outcome)
}

impl ProgramExit {
    fn reason(&self) -> Option<&str> {
        self.err.lines().rev().find_map(|line| line.strip_prefix(EXIT_REASON_PREFIX))
    }

    /// The last non-empty line of stderr, or else of stdout.
    pub fn output_tail(&self) -> &str {
        self.out.lines().chain(self.err.lines()).rfind(|line| !line.trim().is_empty()).unwrap_or_default()
    }

    /// Builds the outcome with the agent's exit reason. A failure without a reason uses the last line of output.
    pub(crate) fn outcome(&self, call: &AgentCall, code: OcfCode) -> AgentOutcome {
        let is_monitor_result =
            call.operation == Operation::Monitor && matches!(code, OcfCode::NotRunning | OcfCode::Promoted);
        let has_failed = code != OcfCode::Ok && !is_monitor_result;
        self.log(call, has_failed);

        let reason = self.reason().or(has_failed.then(|| self.output_tail()));
        AgentOutcome::because(code, reason.filter(|_| code != OcfCode::Ok).unwrap_or_default())
    }

    fn log(&self, call: &AgentCall, has_failed: bool) {
        let lines = self.out.lines().chain(self.err.lines()).filter(|line| !line.trim().is_empty());
        let last: Vec<&str> = lines.rev().take(LOGGED_LINES).collect();
        for line in last.into_iter().rev() {
            let line: String = line.chars().take(LOGGED_CHARS).collect();
            let line = format!(
                "{} of {}: {}",
                call.operation.as_str(),
                call.resource,
                base::text::escape_unprintable(&line)
            );

            if has_failed {
                tracing::warn!("{line}");
            } else if call.operation == Operation::Monitor {
                tracing::debug!("{line}");
            } else {
                tracing::info!("{line}");
            }
        }
    }
}
