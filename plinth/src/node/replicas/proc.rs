//! What a kernel's DRBD tells in /proc/drbd, as a file: nobody can add one to /proc.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::Root;
use replicator_engine::{Replicator, show};

/// The file, below the root. Its folder is what programs take for /proc (`node_exporter --path.procfs`).
pub const FILE: &str = "/run/plinth/proc/drbd";
/// How old its counters get while something goes on, and while nothing does. States are there at once.
const BUSY: Duration = Duration::from_secs(1);
const IDLE: Duration = Duration::from_secs(5);
/// The pause after an update, for each byte of the file: about 2 ms for each device.
const PAUSE_PER_BYTE: Duration = Duration::from_micros(10);

/// Keeps the file up to date for as long as there is `replicator`, and takes it away then.
pub fn keep(root: &Root, replicator: &Arc<Replicator>) -> io::Result<()> {
    let path = root.join(FILE);
    path.parent().map_or(Ok(()), state::make_dir)?;
    let (replicator, news) = (Arc::downgrade(replicator), replicator.news());
    let body = move || {
        let mut last = String::new();
        loop {
            let next = news.next();
            let Some(text) = text(&replicator) else { break };
            let limit = if text == last { IDLE } else { BUSY };
            if text != last {
                match write(&path, &text) {
                    Ok(()) => last = text,
                    Err(e) => tracing::error!("{}: {e}", path.display()),
                }
            }
            // The cost of an update grows with the number of devices, so their frequency must shrink.
            std::thread::sleep(BUSY.min(PAUSE_PER_BYTE * u32::try_from(last.len()).unwrap_or(u32::MAX)));
            news.read(next, limit);
        }
        // Where it is gone already, nothing is to be done.
        let _ = fs::remove_file(&path);
    };
    std::thread::Builder::new().name("replica-proc".into()).spawn(body).map(drop)
}

/// None at the end.
fn text(replicator: &Weak<Replicator>) -> Option<String> {
    let view = replicator.upgrade()?.view();
    Some(show::proc(&view.unwrap_or_default()))
}

/// Whoever reads it gets all of the old text or all of the new one.
fn write(path: &Path, text: &str) -> io::Result<()> {
    let new = PathBuf::from(format!("{}.new", path.display()));
    fs::write(&new, text)?;
    fs::set_permissions(&new, fs::Permissions::from_mode(0o644))?;
    fs::rename(&new, path)
}
