//! Provides the contents of the kernel's /proc/drbd as a regular file, because a process cannot add files to /proc.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::Root;
use runtime::{state, task};

use crate::{Replicator, show};

/// The file's path, relative to the root. Programs can use its directory in place of /proc (`node_exporter --path.procfs`).
pub const FILE: &str = "/run/plinth/proc/drbd";
/// The maximum age of the counters while devices are busy. State changes appear immediately.
const BUSY_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum age of the counters while devices are idle.
const IDLE_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// How long to pause after an update, per byte of the file. This amounts to about 2 ms per device.
const PAUSE_PER_BYTE: Duration = Duration::from_micros(10);

/// Keeps the file up to date as long as `replicator` exists, and then removes it.
pub fn publish(root: &Root, replicator: &Arc<Replicator>) -> io::Result<()> {
    let path = root.join(FILE);
    path.parent().map_or(Ok(()), state::make_dir)?;

    let (replicator, events) = (Arc::downgrade(replicator), replicator.event_log());
    let body = move || {
        let mut last = String::new();
        let mut was_responsive = true;

        loop {
            let next = events.next();
            let Some(view) = replicator.upgrade().map(|replicator| replicator.view()) else { break };
            if was_responsive && view.is_none() {
                tracing::warn!(path = %path.display(), "the replicator is not responding; the replacement for /proc/drbd lists no devices");
            }

            was_responsive = view.is_some();
            let text = show::proc(&view.unwrap_or_default());
            let refresh_interval = if text == last { IDLE_REFRESH_INTERVAL } else { BUSY_REFRESH_INTERVAL };

            if text != last {
                match write(&path, &text) {
                    Ok(()) => last = text,
                    Err(e) => {
                        tracing::error!(path = %path.display(), error = %e, "cannot update the replacement for /proc/drbd");
                    }
                }
            }

            // Pause in proportion to the file size, because the cost of an update grows with the number of devices.
            std::thread::sleep(
                BUSY_REFRESH_INTERVAL.min(PAUSE_PER_BYTE * u32::try_from(last.len()).unwrap_or(u32::MAX)),
            );
            events.read(next, refresh_interval);
        }

        // The file may already be gone.
        let _ = fs::remove_file(&path);
    };

    task::detach("replica-proc", body)
}

/// Replaces the file atomically, so that a reader sees either the old or the new text.
fn write(path: &Path, text: &str) -> io::Result<()> {
    let new = PathBuf::from(format!("{}.new", path.display()));
    fs::write(&new, text)?;
    fs::set_permissions(&new, fs::Permissions::from_mode(0o644))?;
    fs::rename(&new, path)
}
