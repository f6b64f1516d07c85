//! The commands that act on a running demo cluster.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use runtime::control::{CallError, ControlClient, Operation};
use tool::ExitError;

use crate::directory::DemoDir;
use crate::protocol::{self, ControlHost, GetOverview, HostAction, Overview, StopDemo};

/// The exit code if no demo is running. It is the same as for an unreachable daemon.
pub const EXIT_NO_DEMO: i32 = 20;
/// The request timeout. It is longer than any of the demo's own timeouts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(400);
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// The caller's environment variables that are passed to a command on a demo host.
const FORWARDED_VARIABLES: [&str; 2] = ["TERM", "NO_COLOR"];

fn request<O: Operation>(directory: &DemoDir, body: &O::Request) -> Result<O::Reply> {
    crate::requirements::root()?;
    let not_running = || {
        let dir = directory.dir().display();
        let demo = directory.command();
        ExitError::new(
            EXIT_NO_DEMO,
            format!(
                "no cluster is running in {dir}; start one with `{demo} --cluster`, or select another directory with --dir"
            ),
        )
    };

    let (_open, socket) = match directory.socket() {
        Err(e) if e.kind() == ErrorKind::NotFound => return Err(not_running().into()),
        socket => socket.with_context(|| directory.dir().display().to_string())?,
    };
    match ControlClient::connect_to(&socket).and_then(|mut demo| demo.request::<O>(body, REQUEST_TIMEOUT)) {
        Err(CallError::NoDaemon { .. } | CallError::Broken { .. }) => Err(not_running().into()),
        reply => Ok(reply?),
    }
}

pub fn is_no_demo_error(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ExitError>().is_some_and(|exit| exit.code == EXIT_NO_DEMO)
}

pub fn overview(directory: &DemoDir) -> Result<Overview> {
    request::<GetOverview>(directory, &())
}

/// Replaces this process with a command that runs on the demo host `name`.
pub fn on(directory: &DemoDir, name: &str, argv: &[OsString]) -> Result<Infallible> {
    let hosts = overview(directory)?.hosts;
    let handle = hosts[protocol::find(hosts.iter(), name)?].host_handle();
    let off = || format!("{name} is off; power it on with `{} start {name}`", directory.command());
    let mut command = handle.with_context(off)?.command();

    command.envs(FORWARDED_VARIABLES.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
    match argv {
        [] => command.args(["sh", "-c", "cd; command -v bash >/dev/null && exec bash; exec sh"]),
        _ => command.args(argv),
    };

    Err(command.exec()).context("cannot run nsenter")
}

pub fn control_host(directory: &DemoDir, action: HostAction, name: &str, json: bool) -> Result<()> {
    let host = request::<ControlHost>(directory, &(action, name.to_owned()))?;
    match action {
        _ if json => say!("{}", serde_json::to_string_pretty(&host)?),
        HostAction::Kill => say!("{name} is off."),
        HostAction::Start if host.is_unplugged => {
            say!("{name} is on, but its network cable is still unplugged.");
        }
        HostAction::Start => say!("{name} is on."),
        HostAction::Disconnect => say!("{name}'s network cable is unplugged."),
        HostAction::Reconnect => say!("{name}'s network cable is plugged in."),
    }

    Ok(())
}

/// Stops the demo and waits until its files are gone. It also removes what a killed demo left behind.
pub fn stop(directory: &DemoDir, json: bool) -> Result<()> {
    let existed = directory.is_used();
    let deadline = Instant::now() + STOP_TIMEOUT;

    loop {
        match request::<StopDemo>(directory, &()) {
            Err(e) if !existed || !is_no_demo_error(&e) => return Err(e),
            _ if !directory.is_used() => break,
            _ if !directory.is_locked() => {
                // Create and lock the directory before removing it, because the demo may have cleaned up since the check.
                directory.create_and_lock()?.remove()?;
                break;
            }
            _ => {
                ensure!(
                    Instant::now() < deadline,
                    "the demo did not stop within {} s",
                    STOP_TIMEOUT.as_secs()
                );
            }
        }
        std::thread::sleep(Duration::from_millis(50));
    }

    // The demo process may not have removed the directories yet.
    directory.remove_if_empty();
    say!("{}", if json { "{\"stopped\": true}" } else { "The demo has stopped." });
    Ok(())
}
