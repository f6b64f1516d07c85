//! Sends status lines and watchdog pings to systemd. Each has its own thread, because the status may wait for any subsystem, and
//! a slow subsystem must not get the daemon killed.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use service::notify;

use super::subsystems::Subsystems;

/// The interval between updates of the status line.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);

/// Starts the notification threads if a supervisor is listening.
pub(super) fn start(parts: &Arc<Subsystems>) -> std::io::Result<()> {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return Ok(());
    }
    if let Some(limit) = notify::watchdog_interval() {
        // Use half of the supervisor's timeout, as sd_watchdog_enabled(3) recommends.
        let (parts, interval) = (Arc::downgrade(parts), (limit / 2).min(STATUS_INTERVAL));
        let body = move || run_watchdog_notifier(&parts, interval);
        task::detach("watchdog", body)?;
    }
    let parts = Arc::downgrade(parts);
    task::detach("status-line", move || run_status_notifier(&parts))
}

fn run_watchdog_notifier(parts: &Weak<Subsystems>, interval: Duration) {
    while let Some(parts) = parts.upgrade() {
        let began = Instant::now();
        match (parts.is_alive(interval), health::verdict().node_problem()) {
            (Ok(()), None) => notify::alive(),
            (Err(error), _) => tracing::error!("systemd's watchdog is not fed: {error}"),
            (_, Some(problem)) => tracing::error!("systemd's watchdog is not fed: {problem}"),
        }
        drop(parts);
        std::thread::sleep(interval.saturating_sub(began.elapsed()));
    }
}

fn run_status_notifier(parts: &Weak<Subsystems>) {
    let mut last = String::new();
    while let Some(parts) = parts.upgrade() {
        let text = parts.status_line();
        if text != last {
            notify::status(&text);
            last = text;
        }
        drop(parts);
        std::thread::sleep(STATUS_INTERVAL);
    }
}
