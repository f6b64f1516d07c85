//! Markers for the targets that this host is logged in to. Each is a small file, so it survives the process.
//!
//! A target may still execute writes that a killed daemon had sent. The next daemon finds the markers, and its disks reset their
//! LUNs before they write (`initiator_core::disk::Disk::expect_stale_writes`). A logout that leaves no session or stale write removes
//! the marker.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use base::Root;
use runtime::state::{self, Stored};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

const MARKER_DIR: &str = "/var/lib/plinth/initiator/sessions";

#[derive(Serialize, Deserialize)]
struct LoginMarker {
    target: String,
}

impl Stored for LoginMarker {
    const VERSION: u32 = 1;
}

/// Whether a daemon has ever started a session on this host. The directory outlives its markers.
pub fn has_ever_logged_in(root: &Root) -> bool {
    root.join(MARKER_DIR).exists()
}

/// The persisted set of target markers. The default value persists nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoginMarkers(Option<Arc<MarkerDirectory>>);

#[derive(Debug)]
struct MarkerDirectory {
    dir: PathBuf,
    /// The targets that have a marker.
    marked_targets: Mutex<BTreeSet<String>>,
}

/// A lock on the markers. While it is held, no login or logout can change them.
pub(crate) struct MarkersGuard<'a>(Option<(&'a Path, MutexGuard<'a, BTreeSet<String>>)>);

impl LoginMarkers {
    /// Opens the markers below `root`. Also returns the targets that an earlier process left marked.
    pub fn open(root: &Root) -> (LoginMarkers, BTreeSet<String>) {
        let dir = root.join(MARKER_DIR);
        let files = std::fs::read_dir(&dir).into_iter().flatten().flatten();
        let read = |path: &Path| match state::read::<LoginMarker>(path) {
            Ok(marker) => marker.map(|m| m.target),
            Err(e) => {
                tracing::warn!(
                    error = %e,
                    "cannot read a login marker; assuming that its target had no earlier session"
                );
                None
            }
        };

        let leftover: BTreeSet<String> = files.filter_map(|file| read(&file.path())).collect();
        (
            LoginMarkers(Some(Arc::new(MarkerDirectory {
                dir,
                marked_targets: Mutex::new(leftover.clone()),
            }))),
            leftover,
        )
    }

    pub fn lock(&self) -> MarkersGuard<'_> {
        let directory = self.0.as_deref();
        MarkersGuard(directory.map(|p| (&*p.dir, base::lock(&p.marked_targets))))
    }
}

impl MarkersGuard<'_> {
    /// Creates the marker for `target`, before a session to it starts.
    pub fn create(&mut self, target: &str) {
        let Some((dir, marked)) = &mut self.0 else { return };
        if marked.contains(target) {
            return;
        }

        let marker = LoginMarker { target: target.to_owned() };
        match state::write(&dir.join(file_name(target)), &marker, 0o600) {
            Ok(()) => drop(marked.insert(marker.target)),
            Err(e) => {
                tracing::error!(
                    %target,
                    error = %e,
                    "cannot write the login marker; if this daemon is killed, the next one will not know about its pending writes"
                );
            }
        }
    }

    /// Removes the marker for `target`, which must have no sessions or stale writes left.
    pub fn remove(&mut self, target: &str) {
        let Some((dir, marked)) = &mut self.0 else { return };
        if !marked.contains(target) {
            return;
        }

        match std::fs::remove_file(dir.join(file_name(target))) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(path = %dir.display(), error = %e, "cannot remove the login marker");
            }
            _ => drop(marked.remove(target)),
        }
    }
}

/// Hashes a target name, because it can be too long for a file name or contain invalid characters.
fn file_name(target: &str) -> String {
    base::hex::encode(&Sha256::digest(target.as_bytes())[..16])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_markers_persist_until_removed() {
        let root = tempfile::tempdir().unwrap();
        let open = || LoginMarkers::open(&Root::new(root.path()));
        let (markers, leftover) = open();
        assert!(leftover.is_empty());

        for target in ["iqn.2001-04.com.example:a", "iqn.2001-04.com.example:b/../c"] {
            markers.lock().create(target);
        }

        markers.lock().remove("iqn.2001-04.com.example:a");
        markers.lock().remove("iqn.2001-04.com.example:never");

        let (markers, leftover) = open();
        assert_eq!(leftover.into_iter().collect::<Vec<_>>(), ["iqn.2001-04.com.example:b/../c"]);

        markers.lock().remove("iqn.2001-04.com.example:b/../c");
        assert!(open().1.is_empty());
    }
}
