//! Carries the open directories across a restart of the daemon.

use serde::{Deserialize, Serialize};

use super::state::{Directory, Guard};
use super::{DirectoryLocks, TrackedDirectory};
use crate::node::file_id::FileId;

/// A directory that is open or guarded.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedDirectory {
    pub file: u64,
    handles: Vec<u64>,
    /// Without a guard, a local process may hold a lock, so the next node needs the glock.
    pub is_guarded: bool,
}

impl DirectoryLocks {
    /// Whether the host is placing or removing a guard. A guard that waits for a local lock does not count.
    pub fn has_changing_guard(&self) -> bool {
        let table = self.table.borrow();
        table.directories.values().any(|d| matches!(d.state.guard, Guard::Placing | Guard::Removing))
    }

    pub(crate) fn save_directories(&self) -> Vec<SavedDirectory> {
        let table = self.table.borrow();
        let all = table.directories.iter().map(|(file, d)| SavedDirectory {
            file: file.0,
            handles: d.state.open.iter().copied().collect(),
            is_guarded: d.state.guard == Guard::Placed,
        });

        all.filter(|saved| saved.is_guarded || !saved.handles.is_empty()).collect()
    }

    pub(crate) fn restore_directories(&self, directories: &[SavedDirectory]) {
        for saved in directories {
            let file = FileId(saved.file);
            let state = Directory::restored(saved.handles.iter().copied().collect(), saved.is_guarded);

            self.track_directory(file);
            self.with_directory(file, |d: &mut TrackedDirectory| d.state = state);
            self.table.borrow_mut().guards += u32::from(saved.is_guarded);
            self.advance_directory(file);
        }
    }
}
