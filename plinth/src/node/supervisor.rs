//! Sends status lines and watchdog pings to systemd. Each has its own thread, because the status may wait for any subsystem, and
//! a slow subsystem must not get the daemon killed.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use service::notify;

use super::subsystems::Subsystems;

/// The interval between updates of the status line.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);

/// Starts the notification threads if a supervisor is listening.
pub(super) fn start(subsystems: &Arc<Subsystems>) -> std::io::Result<()> {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return Ok(());
    }
    if let Some(limit) = notify::watchdog_interval() {
        // Use half of the supervisor's timeout, as sd_watchdog_enabled(3) recommends.
        let (subsystems, interval) = (Arc::downgrade(subsystems), (limit / 2).min(STATUS_INTERVAL));
        let body = move || run_watchdog_notifier(&subsystems, interval);
        task::detach("watchdog", body)?;
    }
    let subsystems = Arc::downgrade(subsystems);
    task::detach("status-line", move || run_status_notifier(&subsystems))
}

fn run_watchdog_notifier(subsystems: &Weak<Subsystems>, interval: Duration) {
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
        std::thread::sleep(interval.saturating_sub(started.elapsed()));
    }
}

fn run_status_notifier(subsystems: &Weak<Subsystems>) {
    let mut last = String::new();
    while let Some(subsystems) = subsystems.upgrade() {
        let text = subsystems.status_line();
        if text != last {
            notify::status(&text);
            last = text;
        }
        drop(subsystems);
        std::thread::sleep(STATUS_INTERVAL);
    }
}
