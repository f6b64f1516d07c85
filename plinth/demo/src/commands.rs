//! The commands that act on a running demo cluster.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use control::{CallError, ControlClient, Operation};
use tool::ExitError;

use crate::directory::DemoDir;
use crate::protocol::{self, GetOverview, MachineAction, Overview, StopDemo, SwitchMachine};

/// The exit code if no demo is running. It is the same as for an unreachable daemon.
pub const EXIT_NO_DEMO: i32 = 20;
/// The request timeout. It is longer than any of the demo's own timeouts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(400);
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// The caller's environment variables that are passed to a command on a machine.
const FORWARDED_VARIABLES: [&str; 2] = ["TERM", "NO_COLOR"];

fn request<O: Operation>(folder: &DemoDir, body: &O::Request) -> Result<O::Reply> {
    crate::requirements::root()?;
    let none = || {
        let (dir, demo) = (folder.dir().display(), folder.command());
        ExitError::new(
            EXIT_NO_DEMO,
            format!("no cluster runs in {dir}: `{demo} --cluster` starts one, and --dir names another"),
        )
    };
    let (_open, socket) = match folder.socket() {
        Err(e) if e.kind() == ErrorKind::NotFound => return Err(none().into()),
        socket => socket.with_context(|| folder.dir().display().to_string())?,
    };
    match ControlClient::connect_to(&socket).and_then(|mut demo| demo.request::<O>(body, REQUEST_TIMEOUT)) {
        Err(CallError::NoDaemon { .. } | CallError::Broken { .. }) => Err(none().into()),
        answer => Ok(answer?),
    }
}

pub fn is_no_demo_error(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ExitError>().is_some_and(|stop| stop.code == EXIT_NO_DEMO)
}

pub fn overview(folder: &DemoDir) -> Result<Overview> {
    request::<GetOverview>(folder, &())
}

/// Replaces this process with a command that runs on the machine `name`.
pub fn on(folder: &DemoDir, name: &str, words: &[OsString]) -> Result<Infallible> {
    let machines = overview(folder)?.machines;
    let door = machines[protocol::find(machines.iter(), name)?].door();
    let off = || format!("{name} is off: `{} start {name}` turns it on", folder.command());
    let mut command = door.with_context(off)?.command();
    command.envs(FORWARDED_VARIABLES.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
    match words {
        [] => command.args(["sh", "-c", "cd; command -v bash >/dev/null && exec bash; exec sh"]),
        _ => command.args(words),
    };
    Err(command.exec()).context("cannot run nsenter")
}

pub fn switch(folder: &DemoDir, what: MachineAction, name: &str, json: bool) -> Result<()> {
    let machine = request::<SwitchMachine>(folder, &(what, name.to_owned()))?;
    match what {
        _ if json => say!("{}", serde_json::to_string_pretty(&machine)?),
        MachineAction::Kill => say!("{name} is off."),
        MachineAction::Start if machine.cut => say!("{name} is on, and its cable is still out."),
        MachineAction::Start => say!("{name} is on."),
        MachineAction::Cut => say!("The cable of {name} is out."),
        MachineAction::Heal => say!("The cable of {name} is in."),
    }
    Ok(())
}

/// Stops the demo and waits until its files are gone. It also removes what a killed demo left behind.
pub fn stop(folder: &DemoDir, json: bool) -> Result<()> {
    let (was_there, until) = (folder.is_used(), Instant::now() + STOP_TIMEOUT);
    loop {
        match request::<StopDemo>(folder, &()) {
            Err(e) if !was_there || !is_no_demo_error(&e) => return Err(e),
            _ if !folder.is_used() => break,
            _ if !folder.is_held() => {
                // Take the directory first, because the demo may have cleaned up since the check.
                folder.take()?.remove()?;
                break;
            }
            _ => {
                ensure!(Instant::now() < until, "the demo has not ended within {} s", STOP_TIMEOUT.as_secs());
            }
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    // The demo process may not have removed the directories yet.
    folder.remove_if_empty();
    say!("{}", if json { "{\"stopped\": true}" } else { "The demo has ended." });
    Ok(())
}
