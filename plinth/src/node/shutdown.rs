//! Unmounts attached disks when the host shuts down, because no later daemon will serve them. systemd unmounts `_netdev` file
//! systems before this daemon stops, but all others afterwards, when their devices no longer respond.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use service::notify;
use service::program::{Program, ProgramError, ProgramOutput};

use super::attachments;
use super::context::NodeContext;

/// The time that systemd gives the file systems' users to exit.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(90);
const UNMOUNT_RETRY_DELAY: Duration = Duration::from_millis(500);

fn run(program: &str, arguments: &[&str]) -> Result<ProgramOutput, ProgramError> {
    let path = Path::new(program);
    notify::extend(2 * UNMOUNT_TIMEOUT);
    Program { path, arguments, variables: &[], input: "", limit: UNMOUNT_TIMEOUT, output_bytes_max: 64 << 10 }
        .run()
}

fn is_host_shutting_down() -> bool {
    run("systemctl", &["is-system-running"]).is_ok_and(|ended| ended.last(100).trim() == "stopping")
}

/// Unmounts the file systems on attached disks, if systemd runs this daemon and is shutting the host down.
pub fn unmount(context: &NodeContext) {
    let Some(attached) = attachments::attached(context) else { return };
    // Skip attachments that are waiting for their device, because the unmount would hang.
    let disks = || attached.list().into_iter().filter(|a| !a.waiting);
    let places = || disks().flat_map(|a| attach::usage::places(&a.path)).collect::<Vec<PathBuf>>();
    if std::env::var_os("NOTIFY_SOCKET").is_none() || places().is_empty() || !is_host_shutting_down() {
        return;
    }
    let began = Instant::now();
    while began.elapsed() < UNMOUNT_TIMEOUT && !places().is_empty() {
        for place in places().iter().rev().map(|place| place.to_string_lossy()) {
            notify::status(&format!("unmounting {place}"));
            match run("umount", &["--recursive", &place]) {
                Ok(ended) if ended.status.success() => {
                    tracing::info!("{place} is unmounted: the machine ends");
                }
                // The file system's users are still being terminated.
                _ => std::thread::sleep(UNMOUNT_RETRY_DELAY),
            }
        }
    }
    for place in places().iter().map(|place| place.to_string_lossy()) {
        let is_synced = run("sync", &["--file-system", &place]).is_ok_and(|ended| ended.status.success());
        let lost = if is_synced { "is written from now on" } else { "is not on the disk yet" };
        tracing::error!("{place} stays mounted while the machine ends: what {lost} is lost");
    }
}
