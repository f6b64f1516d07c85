//! The sd_notify(3) messages for systemd's Type=notify and WatchdogSec=.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

/// Reports that the daemon is ready.
pub fn ready() {
    notify_supervisor("READY=1");
}

/// Reports that the daemon is shutting down.
pub fn stopping() {
    notify_supervisor("STOPPING=1");
}

/// Asks the supervisor to wait for `time` from now, because the shutdown is slow but making progress.
pub fn extend(time: Duration) {
    notify_supervisor(&format!("EXTEND_TIMEOUT_USEC={}", time.as_micros()));
}

/// Sets the one-line status that `systemctl status` shows.
pub fn status(text: &str) {
    notify_supervisor(&format!("STATUS={}", text.replace('\n', " ")));
}

/// Sends a watchdog heartbeat. Call it more often than [`watchdog_interval`].
pub fn watchdog_heartbeat() {
    notify_supervisor("WATCHDOG=1");
}

/// Returns how long the supervisor waits for [`watchdog_heartbeat`] before it considers the daemon stuck, or `None` if its watchdog is off.
pub fn watchdog_interval() -> Option<Duration> {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
    if number("WATCHDOG_PID").is_some_and(|pid| pid != u64::from(std::process::id())) {
        return None;
    }

    number("WATCHDOG_USEC").filter(|us| *us > 0).map(Duration::from_micros)
}

fn notify_supervisor(notification: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(e) = send(path.as_bytes(), notification) {
        tracing::warn!(notification, error = %e, "could not notify systemd");
    }
}

fn send(path: &[u8], notification: &str) -> std::io::Result<()> {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::SocketAddr;

    let socket = UnixDatagram::unbound()?;
    let address = match path.split_first() {
        Some((b'@', name)) => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(std::ffi::OsStr::from_bytes(path))?,
    };

    socket.send_to_addr(notification.as_bytes(), &address).map(drop)
}

/// Whether systemd has booted the host at `root`; see sd_booted(3).
pub fn is_systemd_running(root: &base::Root) -> bool {
    root.join("/run/systemd/system").is_dir()
}

/// Whether systemd is shutting down the host. The daemon then stops its parts in dependency order.
pub fn is_host_shutting_down(root: &base::Root) -> bool {
    let systemctl = crate::service::program::Program {
        path: std::path::Path::new("systemctl"),
        arguments: &["is-system-running"],
        variables: &[],
        input: "",
        limit: Duration::from_secs(30),
        output_bytes_max: 1 << 10,
    };

    root.is_system()
        && is_systemd_running(root)
        && systemctl.run().is_ok_and(|output| output.last(100).trim() == "stopping")
}
