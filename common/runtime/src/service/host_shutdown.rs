//! Unmounts attached disks when the host shuts down, because no later daemon will serve them. systemd unmounts `_netdev` file systems
//! before this daemon stops. It unmounts all other file systems afterwards, when their devices no longer respond.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::service::notify;
use crate::service::program::{Program, ProgramError, ProgramOutput};

/// The time that systemd gives the file systems' users to exit.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(90);
const UNMOUNT_RETRY_DELAY: Duration = Duration::from_millis(500);

fn run(program: &str, arguments: &[&str]) -> Result<ProgramOutput, ProgramError> {
    let path = Path::new(program);
    notify::extend(2 * UNMOUNT_TIMEOUT);
    Program { path, arguments, variables: &[], input: "", limit: UNMOUNT_TIMEOUT, output_bytes_max: 64 << 10 }
        .run()
}

/// Whether systemd runs this daemon, and is shutting the host down.
pub fn is_in_progress() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
        && run("systemctl", &["is-system-running"]).is_ok_and(|output| output.last(100).trim() == "stopping")
}

/// Unmounts file systems if systemd runs this daemon and is shutting the host down. `mount_points` lists those that are still
/// mounted.
pub fn unmount(mount_points: impl Fn() -> Vec<PathBuf>) {
    if mount_points().is_empty() || !is_in_progress() {
        return;
    }

    let started = Instant::now();
    while started.elapsed() < UNMOUNT_TIMEOUT && !mount_points().is_empty() {
        for path in mount_points().iter().rev().map(|path| path.to_string_lossy()) {
            notify::status(&format!("unmounting {path}"));
            match run("umount", &["--recursive", &path]) {
                Ok(output) if output.status.success() => {
                    tracing::info!(%path, "unmounted for host shutdown");
                }
                // The file system's users are still being terminated.
                _ => std::thread::sleep(UNMOUNT_RETRY_DELAY),
            }
        }
    }

    for path in mount_points().iter().map(|path| path.to_string_lossy()) {
        let is_synced = run("sync", &["--file-system", &path]).is_ok_and(|output| output.status.success());
        let lost = if is_synced { "all further writes" } else { "all unflushed writes" };
        tracing::error!(%path, lost, "cannot unmount before host shutdown; writes will be lost");
    }
}
