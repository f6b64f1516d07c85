//! Finds the program of an external fence agent, and says why running it failed.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use base::shell_command;
use ha_conf::AGENT_DIRS;
use runtime::service::program::ProgramError;

/// Why an external fence agent could not be used, or failed.
#[derive(Debug, thiserror::Error)]
pub enum AgentProgramError {
    /// There is no executable at this path.
    #[error("program {0} does not exist on this node or is not executable")]
    NoProgram(String),
    /// No agent with this name is installed.
    #[error(
        "fence agent {agent} is not installed in {} on this node (Debian's package fence-agents has many)",
        AGENT_DIRS.join(", ")
    )]
    NotInstalled {
        /// The agent's name.
        agent: String,
    },
    /// The victim must be powered off, but the agent only cuts it off from storage.
    #[error(
        "{agent} only cuts {victim} off, so that node may still be running; make sure that it is powered off, then run \
         `{command}`", command = shell_command!("fence_ack_manual {}", .victim))]
    NoPowerControl {
        /// The agent's name.
        agent: String,
        /// The victim's name.
        victim: String,
    },
    /// The named agent only cuts a node off from storage or the network.
    #[error("{0} is a fabric fence agent, so a node that it has fenced may still be running")]
    Fabric(String),
    /// A parameter cannot be passed to the agent.
    #[error(transparent)]
    Input(#[from] ha_conf::fence_agent::AgentInputError),
    /// The agent did not run to completion.
    #[error("{0}")]
    Program(ProgramError),
    /// The agent reported a failure.
    #[error("{} {}", path.display(), exit_text(*code, output))]
    Exit {
        /// The agent's path.
        path: PathBuf,
        /// The exit code, or `None` if the agent was killed.
        code: Option<i32>,
        /// The end of the agent's output.
        output: String,
    },
}

fn exit_text(code: Option<i32>, output: &str) -> String {
    let code = code.map_or_else(|| "was killed".to_owned(), |code| format!("exited with status {code}"));
    if output.is_empty() { format!("{code} and printed nothing") } else { format!("{code}: {output}") }
}

/// Finds an agent's executable by name or absolute path.
pub(super) fn find_program(agent: &str) -> Result<PathBuf, AgentProgramError> {
    let is_executable = |path: &Path| {
        std::fs::metadata(path).is_ok_and(|m| m.is_file() && m.permissions().mode() & 0o111 != 0)
    };

    if agent.starts_with('/') {
        let path = PathBuf::from(agent);
        return if is_executable(&path) { Ok(path) } else { Err(AgentProgramError::NoProgram(agent.into())) };
    }

    let found = AGENT_DIRS.iter().map(|dir| Path::new(dir).join(agent)).find(|path| is_executable(path));
    found.ok_or_else(|| AgentProgramError::NotInstalled { agent: agent.into() })
}
