//! `plinth demo --pool`: a replicated pool on two demo hosts, with a third as its witness.

use std::io::Write;
use std::time::Duration;

use anyhow::Result;
use control::ControlClient;

use crate::plan::{self, ClusterParams, Step, StepAction};
use crate::protocol::{Overview, RunOnHost};
use crate::single_host::{INITIATOR, POOL_TARGET};

/// Demo hosts run no sshd. They reach each other through this socket in their root directories, which the demo process serves.
pub const SSH_SOCKET: &str = "/.ssh-relay";
const SSH_TIMEOUT: Duration = Duration::from_secs(400);

pub fn steps(params: ClusterParams) -> Vec<Step> {
    let step = |title, on: &[&str], text: String| Step {
        title,
        on: on.iter().map(|&name| name.into()).collect(),
        action: StepAction::Commands(text),
    };

    let all = ["san1", "san2", "san3"];
    let ssh =
        "printf '#!/bin/sh\\nexec plinth demo ssh -- \"$@\"\\n' | install /dev/stdin /usr/local/bin/ssh";
    vec![
        step(
            "Give the nodes a disk and a stand-in for ssh",
            &all[..2],
            format!("mkdir -p /srv\ntruncate -s 32G /srv/disk.img\n{ssh}"),
        ),
        step("Start the daemon with its web UI, now and at every boot", &all, plan::daemon_script()),
        step(
            "Create a replicated pool, a host and a volume",
            &all[..1],
            format!(
                "plinth pool create tank --disk /srv/disk.img --peer san2 --witness san3 --address @SITE@ \\\n    \
                 --prefer san1 --iqn {POOL_TARGET} --token {}\n\
                 plinth host create demo --no-chap --initiator {INITIATOR}\n\
                 plinth volume create tank/demo --size 10G --host demo",
                params.token_ms
            ),
        ),
    ]
}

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
