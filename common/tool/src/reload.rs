//! Makes the node daemon reread its configuration.

use anyhow::{Context as _, Result};
use base::Root;
use control::{CallError, Failure, GetStatus, Reload, ReloadReport};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use crate::{LONG_REQUEST_TIMEOUT, query, request};

/// How far a reload has come.
#[derive(Debug)]
pub enum ReloadOutcome {
    /// The daemon has read its files.
    Finished(ReloadReport),
    /// The daemon is older than 0.4. It has received SIGHUP, and reloads in the background.
    Signaled,
}

#[derive(Serialize, Deserialize)]
struct DaemonProcess {
    pid: u32,
}

/// Reloads the daemon of `root`, and waits for the result if the daemon can report one.
pub fn reload(root: &Root) -> Result<ReloadOutcome> {
    match request::<Reload>(root, &(), LONG_REQUEST_TIMEOUT) {
        Err(CallError::Refused(failure)) if failure.kind == Failure::UNKNOWN_OP => {}
        reply => return Ok(ReloadOutcome::Finished(reply?)),
    }

    let daemon = query::<GetStatus<DaemonProcess>>(root)?;
    let pid = Pid::from_raw(daemon.pid.try_into()?).context("plinthd reported the PID 0")?;
    kill_process(pid, Signal::HUP).context("cannot send SIGHUP to plinthd")?;

    Ok(ReloadOutcome::Signaled)
}
