//! Sends status lines and watchdog pings to systemd. Each has its own thread, because the status may wait for any subsystem, and
//! a slow subsystem must not get the daemon killed.

use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use runtime::health;
use runtime::service::notify;
use runtime::task::{StopSignal, Worker};

use super::subsystems::Subsystems;

/// The interval between updates of the status line.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);

/// Starts the notification workers if a supervisor is listening. They run until they are dropped.
pub(super) fn start(subsystems: &Arc<Subsystems>) -> std::io::Result<Vec<Worker>> {
    let mut workers = Vec::new();
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return Ok(workers);
    }

    if let Some(limit) = notify::watchdog_interval() {
        // Use half of the supervisor's timeout, as sd_watchdog_enabled(3) recommends.
        let subsystems = Arc::downgrade(subsystems);
        let interval = (limit / 2).min(STATUS_INTERVAL);
        let body = move |stop: &StopSignal| run_watchdog_notifier(&subsystems, interval, stop);
        workers.push(Worker::start("watchdog", body)?);
    }

    workers.push(start_status_notifier(Arc::downgrade(subsystems))?);
    Ok(workers)
}

fn run_watchdog_notifier(subsystems: &Weak<Subsystems>, interval: Duration, stop: &StopSignal) {
    while let Some(subsystems) = subsystems.upgrade() {
        let started = Instant::now();
        match (subsystems.ping_reactor(interval), health::verdict().node_problem()) {
            (Ok(()), None) => notify::watchdog_heartbeat(),
            (Err(error), _) => {
                tracing::error!(%error, "not feeding the systemd watchdog: the main I/O thread is not responding");
            }
            (_, Some(problem)) => {
                tracing::error!(%problem, "not feeding the systemd watchdog: the node is unhealthy");
            }
        }

        drop(subsystems);
        if stop.wait(interval.saturating_sub(started.elapsed())) {
            return;
        }
    }
}

fn start_status_notifier(subsystems: Weak<Subsystems>) -> std::io::Result<Worker> {
    let mut last = String::new();
    Worker::every("status-line", STATUS_INTERVAL, move || {
        let Some(subsystems) = subsystems.upgrade() else { return ControlFlow::Break(()) };
        let text = subsystems.status_line();
        if text != last {
            notify::status(&text);
            last = text;
        }

        ControlFlow::Continue(())
    })
}
