//! `plinthd --watchdog`: resets the host if the daemon freezes, dies without being restarted, or judges its own node unhealthy.
//!
//! Without it, a node whose daemon is frozen keeps its addresses and programs running after the cluster has moved them.

use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::health::{self, FailureScope, InFlight, Probe, ProbeSubject};
use crate::service::watchdog::Watchdog;
use crate::task::{self, Task};

/// How many times the watchdog is fed within its timeout.
const FEEDS_PER_TIMEOUT: u32 = 4;
/// How long the daemon may take to start. Services of a crashed predecessor may be running meanwhile.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// The thread that feeds the watchdog. If this is dropped, the watchdog stays armed and resets the host.
pub struct WatchdogFeeder {
    disarm: SyncSender<()>,
    task: Task,
    startup: Option<InFlight>,
}

impl WatchdogFeeder {
    /// Arms the device.
    pub fn start(path: &Path, seconds: u16) -> Result<WatchdogFeeder> {
        let watchdog = Watchdog::arm(path, seconds).with_context(|| {
            format!(
                "cannot use the watchdog {}; load its driver, and stop any other program that has it open",
                path.display()
            )
        })?;

        tracing::info!(path = %path.display(), timeout_s = watchdog.timeout().as_secs(), "watchdog armed");
        let startup = Probe::new(ProbeSubject {
            name: "the daemon's startup".into(),
            scope: FailureScope::Node,
            stall_timeout: STARTUP_TIMEOUT,
            remedy: "see `journalctl -u plinthd`".into(),
        });

        let (disarm, disarmed) = sync_channel(1);
        let task = task::spawn("hw-watchdog", move || feed(watchdog, &disarmed))?;
        Ok(WatchdogFeeder { disarm, task, startup: Some(startup.track_request()) })
    }

    /// Records that the daemon has started, which ends the startup timeout.
    pub fn started(&mut self) {
        self.startup = None;
    }

    /// Disarms the watchdog. Call this only if the daemon is exiting and has stopped every service that the cluster will start
    /// elsewhere.
    pub fn disarm(self) {
        if self.disarm.send(()).is_err() || self.task.join().is_none() {
            tracing::error!("cannot disarm the watchdog; it will reset this host");
        }
    }
}

fn feed(watchdog: Watchdog, disarmed: &Receiver<()>) {
    let mut was_fed = true;
    loop {
        let fed = match health::verdict().node_problem() {
            Some(problem) => Err(problem.to_string()),
            None => watchdog.feed().map_err(|error| error.to_string()),
        };
        match &fed {
            Err(reason) if was_fed => {
                tracing::error!(%reason, "the watchdog is no longer being fed; it will reset this host");
            }
            Ok(()) if !was_fed => tracing::warn!("resumed feeding the watchdog"),
            _ => {}
        }

        was_fed = fed.is_ok();
        match disarmed.recv_timeout(watchdog.timeout() / FEEDS_PER_TIMEOUT) {
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
            Ok(()) => break,
        }
    }

    match watchdog.disarm() {
        Ok(()) => tracing::info!("watchdog disarmed"),
        Err(error) => tracing::error!(%error, "cannot disarm the watchdog; it will reset this host"),
    }
}
