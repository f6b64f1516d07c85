//! systemd units. The outcome depends on the state that a unit reaches, not on the result of `systemctl start` or `stop`.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::{Root, shell_command};
use ha_conf::rm::Operation;
use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};
use runtime::service;

use crate::agents::environment::{AgentEnvironment, ProgramExit, run_to_exit};
use crate::agents::parameters::{StepResult, error, is_probe, roles_unsupported};
use crate::agents::scripts::{handle_missing_agent, run_and_record_state};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
pub const UNIT_DIRS: &[&str] =
    &["/etc/systemd/system", "/run/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"];
pub const SHOW_ARGS: [&str; 2] =
    ["show", "--property=LoadState,ActiveState,SubState,UnitFileState,Result,Description"];

/// The node was not booted with systemd, or has no `systemctl`.
#[derive(Debug, thiserror::Error)]
#[error("systemd is not running on this node")]
pub struct SystemdUnavailable;

pub fn systemctl(root: &Root) -> Result<PathBuf, SystemdUnavailable> {
    let program = ["/usr/bin/systemctl", "/bin/systemctl"].map(|path| root.join(path));
    let found = program.into_iter().find(|path| path.exists() && service::notify::is_systemd_running(root));
    found.ok_or(SystemdUnavailable)
}

/// The output of `systemctl show`.
pub struct UnitState(pub String);

impl UnitState {
    pub fn get(&self, name: &str) -> &str {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    }

    fn is_active(&self) -> bool {
        matches!(self.get("ActiveState"), "active" | "reloading" | "refreshing")
    }

    fn is_down(&self) -> bool {
        matches!(self.get("ActiveState"), "inactive" | "failed")
    }

    fn describe(&self) -> String {
        let result = Some(self.get("Result")).filter(|result| !["", "success"].contains(result));
        format!("{} ({})", self.get("ActiveState"), result.unwrap_or(self.get("SubState")))
    }
}

struct SystemdUnit<'a> {
    environment: &'a AgentEnvironment,
    systemctl: &'a Path,
    name: &'a str,
    call: &'a AgentCall,
    deadline: Instant,
}

pub fn run(environment: &AgentEnvironment, name: &str, call: &AgentCall, deadline: Instant) -> StepResult {
    let systemctl = match systemctl(&environment.root) {
        Ok(program) => program,
        Err(reason) => return handle_missing_agent(environment, call, &reason.to_string()),
    };

    let unit = SystemdUnit { environment, systemctl: &systemctl, name, call, deadline };
    run_and_record_state(environment, call, || match call.operation {
        Operation::Start => unit.start_or_stop(UnitState::is_active),
        Operation::Stop => unit.start_or_stop(UnitState::is_down),
        Operation::Monitor => unit.monitor(),
        Operation::Promote
        | Operation::Demote
        | Operation::Notify
        | Operation::MigrateTo
        | Operation::MigrateFrom => Ok(roles_unsupported(call)),
    })
}

impl SystemdUnit<'_> {
    fn run_systemctl(&self, arguments: &[&str]) -> StepResult<ProgramExit> {
        let mut command = self.environment.command(self.systemctl);
        run_to_exit(command.args(arguments).args(["--", self.name]), self.call, self.deadline)
    }

    /// Waits until the unit is not in a transition, and returns its state.
    fn wait_until_settled(&self) -> StepResult<UnitState> {
        loop {
            let exit = self.run_systemctl(&SHOW_ARGS)?;
            let state = UnitState(exit.out.clone());
            if exit.code != 0 || state.get("ActiveState").is_empty() {
                return Err(error(format!("systemctl show {} failed: {}", self.name, exit.output_tail())));
            }

            // A unit that is waiting to be restarted has failed.
            if state.is_active() || state.is_down() || state.get("SubState").starts_with("auto-restart") {
                return Ok(state);
            }

            if Instant::now() + 2 * POLL_INTERVAL > self.deadline {
                return Err(AgentOutcome::because(
                    OcfCode::TimedOut,
                    &format!("{} is {}", self.name, state.describe()),
                ));
            }

            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn not_loaded_outcome(&self, state: &UnitState) -> Option<AgentOutcome> {
        let load = state.get("LoadState");
        (load != "loaded")
            .then(|| AgentOutcome::because(OcfCode::NotInstalled, &format!("{} is {load}", self.name)))
    }

    fn start_or_stop(&self, is_done: fn(&UnitState) -> bool) -> StepResult {
        let exit = self.run_systemctl(&[self.call.operation.as_str()])?;
        let state = self.wait_until_settled()?;
        if is_done(&state) {
            return Ok(AgentOutcome::of(OcfCode::Ok));
        }

        let failed = || error(format!("{} is {}. {}", self.name, state.describe(), exit.output_tail()));
        Ok(self.not_loaded_outcome(&state).unwrap_or_else(failed))
    }

    fn monitor(&self) -> StepResult {
        let state = self.wait_until_settled()?;
        if state.is_active() {
            let is_enabled = is_probe(self.call) && state.get("UnitFileState").starts_with("enabled");
            let reason = format!(
                "{} is also enabled in systemd, which starts it at boot; run `{}`",
                self.name,
                shell_command!("systemctl disable {}", self.name)
            );

            return Ok(AgentOutcome::because(OcfCode::Ok, if is_enabled { &reason } else { "" }));
        }

        let reason = format!("{} is {}", self.name, state.describe());
        Ok(match state.get("ActiveState") {
            "inactive" => self.not_loaded_outcome(&state).unwrap_or(AgentOutcome::of(OcfCode::NotRunning)),
            "failed" => AgentOutcome::because(OcfCode::NotRunning, &reason),
            _ => error(reason),
        })
    }
}
