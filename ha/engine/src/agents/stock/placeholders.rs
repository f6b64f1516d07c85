//! `Dummy` and `Stateful`, which only record their state. They use the same state files as the stock scripts.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::{fs, io};

use ha_conf::rm::{Operation, Score};
use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};

use crate::agents::environment::AgentEnvironment;
use crate::agents::parameters::{
    StepResult, error, instance, is_probe, nonempty_parameter, roles_unsupported,
};

const PROMOTED: &str = "Promoted\n";
const UNPROMOTED: &str = "Unpromoted\n";
const PROMOTED_POINTS: i64 = 10;
const UNPROMOTED_POINTS: i64 = 5;

/// A file that exists while the instance runs.
struct StateFile(PathBuf);

impl StateFile {
    fn of(environment: &AgentEnvironment, call: &AgentCall, default_prefix: &str) -> StateFile {
        let default = || environment.root.join(format!("{default_prefix}-{}.state", instance(call)));
        StateFile(nonempty_parameter(call, "state").map_or_else(default, PathBuf::from))
    }

    /// Converts a result. A missing file gives `None`.
    fn if_found<T>(&self, result: io::Result<T>) -> StepResult<Option<T>> {
        match result {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            other => other.map(Some).map_err(|e| error(format!("{}: {e}", self.0.display()))),
        }
    }

    fn exists(&self) -> StepResult<bool> {
        self.if_found(fs::metadata(&self.0)).map(|found| found.is_some())
    }

    fn write(&self, text: &str) -> StepResult<()> {
        let result =
            self.0.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&self.0, text));
        result.map_err(|e| error(format!("{}: {e}", self.0.display())))
    }

    fn remove(&self) -> StepResult<()> {
        self.if_found(fs::remove_file(&self.0)).map(drop)
    }
}

pub fn dummy(environment: &AgentEnvironment, call: &AgentCall) -> StepResult {
    let is_heartbeat = call.agent.starts_with("ocf:heartbeat:");
    let file = StateFile::of(
        environment,
        call,
        if is_heartbeat { "/run/resource-agents/Dummy" } else { "/run/Dummy" },
    );

    match call.operation {
        Operation::Start if !file.exists()? => file.write("")?,
        Operation::Stop => file.remove()?,
        Operation::Monitor if !file.exists()? => return Ok(AgentOutcome::of(OcfCode::NotRunning)),
        Operation::Start | Operation::Monitor => {}
        _ => return Ok(roles_unsupported(call)),
    }

    Ok(AgentOutcome::of(OcfCode::Ok))
}

pub fn stateful(environment: &AgentEnvironment, call: &AgentCall) -> StepResult {
    let file = StateFile::of(environment, call, "/run/Stateful");
    let is_promoted = file.if_found(fs::read(&file.0))?.map(|state| state == PROMOTED.as_bytes());
    let [promoted, unpromoted] = [PROMOTED_POINTS, UNPROMOTED_POINTS].map(Score::new);

    let (code, promotion) = match (call.operation, is_promoted) {
        (Operation::Stop, _) => file.remove().map(|()| (OcfCode::Ok, Some(Score::NEVER)))?,
        (Operation::Start, _) | (Operation::Demote, Some(_)) => {
            file.write(UNPROMOTED).map(|()| (OcfCode::Ok, Some(unpromoted)))?
        }
        (_, None) => (OcfCode::NotRunning, None),
        (Operation::Promote, _) => file.write(PROMOTED).map(|()| (OcfCode::Ok, Some(promoted)))?,
        // A recurring monitor leaves the score alone, so that an administrator can change it.
        (Operation::Monitor, Some(true)) => (OcfCode::Promoted, is_probe(call).then_some(promoted)),
        (_, Some(_)) => (OcfCode::Ok, is_probe(call).then_some(unpromoted)),
    };

    Ok(AgentOutcome { promotion, ..AgentOutcome::of(code) })
}
