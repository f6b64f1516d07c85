//! `plinth demo --pool`: a replicated pool on two demo hosts, with a third as its witness.

use std::io::Write;
use std::time::Duration;

use anyhow::Result;
use runtime::control::ControlClient;

use crate::plan::{INITIATOR, POOL_TARGET};
use crate::protocol::{Overview, RunOnHost};

/// Demo hosts run no sshd. They reach each other through this socket in their root directories, which the demo process serves.
pub const SSH_SOCKET: &str = "/.ssh-relay";
const SSH_TIMEOUT: Duration = Duration::from_secs(400);

/// The commands that show a failover.
pub fn tour(overview: &Overview, demo: &base::ShellCommand) -> String {
    let iscsi = format!("{} iscsi", quickstart::quoted_current_exe());
    let address = overview.address;
    format!(
        "  volume='--initiator {INITIATOR} iscsi://{address}/{POOL_TARGET}/1'\n  \
         yes hello | head -c 4096 > block; {iscsi} write $volume block\n  \
         {demo} kill san1   # power off the node that serves the pool\n  \
         {demo} on san2 plinth volume list   # waits for the failover\n  \
         {iscsi} read $volume --length 4096 | head -1\n  \
         {demo} start san1\n"
    )
}

/// Runs a command line on another demo host. Of ssh's options, it accepts those that Plinth's commands use.
pub fn ssh(mut arguments: &[String]) -> Result<i32> {
    while let [option, _, rest @ ..] = arguments
        && matches!(option.as_str(), "-l" | "-o")
    {
        arguments = rest;
    }

    let [host, _, ..] = arguments else { anyhow::bail!("expected a host and a command") };
    let input = if std::io::IsTerminal::is_terminal(&std::io::stdin()) {
        String::new()
    } else {
        std::io::read_to_string(std::io::stdin())?
    };

    let request = (host.clone(), arguments[1..].join(" "), input);
    let (code, out, err) =
        ControlClient::connect_to(SSH_SOCKET.as_ref())?.request::<RunOnHost>(&request, SSH_TIMEOUT)?;
    std::io::stdout().write_all(out.as_bytes()).and_then(|()| std::io::stderr().write_all(err.as_bytes()))?;
    Ok(code)
}
