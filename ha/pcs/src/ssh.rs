//! Runs commands on other nodes through root's ssh, because a daemon that has left its cluster cannot be reached through the
//! cluster.

use std::process::{Command, Stdio};

use crate::session::Session;

/// The environment variable that names a program, with options, to use instead of ssh. The node and the command are appended to its
/// arguments.
const ENV_SSH: &str = "PLINTH_SSH";
/// ssh runs for all nodes concurrently, so it cannot prompt for passwords.
const DEFAULT_SSH_COMMAND: &str = "ssh -o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=10";

impl Session<'_, '_> {
    /// Runs `plinth` with `args` on all `nodes` concurrently. Returns an error message for each node that failed.
    pub fn run_on_nodes(&self, nodes: &[&str], args: &[&str]) -> Vec<String> {
        let ssh =
            self.t.variable(ENV_SSH).filter(|ssh| !ssh.trim().is_empty()).unwrap_or(DEFAULT_SSH_COMMAND);
        let ssh: Vec<&str> = ssh.split_whitespace().collect();
        let start = |node: &&str| {
            let mut command = Command::new(ssh[0]);
            command.args(&ssh[1..]).args([node, "plinth"]).args(args);
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()
        };
        let children: Vec<_> = nodes.iter().map(start).collect();
        let finish = |(node, child): (&&str, std::io::Result<std::process::Child>)| {
            let reason = match child.and_then(std::process::Child::wait_with_output) {
                Ok(output) if output.status.success() => return None,
                Ok(output) => {
                    let stderr = String::from_utf8_lossy(&output.stderr);
                    stderr.lines().next_back().map_or_else(|| output.status.to_string(), Into::into)
                }
                Err(e) => e.to_string(),
            };
            Some(format!("`{} {node} plinth {}`: {reason}", ssh[0], args.join(" ")))
        };
        nodes.iter().zip(children).filter_map(finish).collect()
    }
}
