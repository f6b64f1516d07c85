//! What systemd is told while the daemon runs: a line of status, and that the threads still turn. Each has a thread of its own: the
//! line may wait for any part of the node, and a slow one is no reason to end a node.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use service::notify;

use super::parts::Parts;

/// How often the status line is looked at.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);

/// Starts the threads that tell, where somebody listens.
pub(super) fn start(parts: &Arc<Parts>) -> std::io::Result<()> {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return Ok(());
    }
    if let Some(limit) = notify::watchdog_interval() {
        // Half of what the supervisor allows, as sd_watchdog_enabled(3) advises.
        let (parts, interval) = (Arc::downgrade(parts), (limit / 2).min(STATUS_INTERVAL));
        let body = move || tell_alive(&parts, interval);
        std::thread::Builder::new().name("watchdog".into()).spawn(body)?;
    }
    let parts = Arc::downgrade(parts);
    std::thread::Builder::new().name("status-line".into()).spawn(move || tell_status(&parts)).map(drop)
}

fn tell_alive(parts: &Weak<Parts>, interval: Duration) {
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

fn tell_status(parts: &Weak<Parts>) {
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
