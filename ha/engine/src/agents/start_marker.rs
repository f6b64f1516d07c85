//! Records which instances may be running on this node, for agents that cannot determine that themselves. Each such instance has an
//! empty marker file, which disappears at reboot.

use std::path::PathBuf;
use std::{fs, io};

use base::Root;
use ha_services::manager::agent::AgentCall;

use crate::agents::parameters::{StepResult, error, instance};

/// The suffix is the version of the directory's format.
const MARKER_DIR: &str = "/run/plinth/agents/started.1";
/// The same for instances of a stock agent that its built-in replacement runs.
const REPLACEMENT_MARKER_DIR: &str = "/run/plinth/agents/replaced.1";
/// Longer file names are split into several path components.
const PATH_COMPONENT_BYTES: usize = 200;

/// The marker file of one instance.
pub struct StartMarker(PathBuf);

impl StartMarker {
    /// The marker for the instance that `call` addresses.
    pub fn of(root: &Root, call: &AgentCall) -> StartMarker {
        StartMarker::in_directory(root.join(MARKER_DIR), &instance(call))
    }

    /// The marker that is set while a built-in agent runs `instance` in place of a stock agent's script.
    pub fn of_replacement(root: &Root, instance: &str) -> StartMarker {
        StartMarker::in_directory(root.join(REPLACEMENT_MARKER_DIR), instance)
    }

    fn in_directory(mut path: PathBuf, instance: &str) -> StartMarker {
        let mut component = String::new();
        for byte in instance.bytes() {
            if component.len() > PATH_COMPONENT_BYTES {
                path.push(std::mem::take(&mut component) + "+");
            }
            match byte {
                b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' | b':' | b'-' | b'_' => component.push(byte.into()),
                _ => component.push_str(&format!("%{byte:02x}")),
            }
        }

        StartMarker(path.join(component))
    }

    /// Whether the instance was started and has not been stopped since.
    pub fn is(&self) -> bool {
        self.0.exists()
    }

    /// Marks the instance as started or stopped.
    pub fn set(&self, is_started: bool) -> StepResult<()> {
        let result = match (is_started, self.is()) {
            (true, false) => self.create(),
            (false, true) => fs::remove_file(&self.0),
            _ => Ok(()),
        };
        result.map_err(|e| error(format!("{}: {e}", self.0.display())))
    }

    fn create(&self) -> io::Result<()> {
        self.0.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(&self.0, "")
    }
}
