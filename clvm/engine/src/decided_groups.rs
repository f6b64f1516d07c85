//! Remembers the clustered VGs that boot activation skips.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Mutex;

use base::{Root, lock};
use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{Uuid, VolumeGroup};
use runtime::state::{self, Stored};
use serde::{Deserialize, Serialize};

/// The state file. It survives a daemon restart, but not a reboot.
const STATE_FILE: &str = "/run/plinth/volumes-started.json";

#[derive(Default, Serialize, Deserialize)]
struct SavedGroups {
    /// The UUIDs of the VGs.
    groups: BTreeSet<String>,
}

impl Stored for SavedGroups {
    const VERSION: u32 = 1;
}

/// The clustered VGs for which an earlier boot activation or a command has already decided which volumes are
/// active on this node.
pub(crate) struct DecidedGroups {
    path: PathBuf,
    saved: Mutex<SavedGroups>,
}

impl DecidedGroups {
    pub fn load(root: &Root) -> DecidedGroups {
        let path = root.join(STATE_FILE);
        let read = state::read(&path).inspect_err(|e| {
            tracing::error!(error = %e, "cannot read the boot activation state; activating clustered volume groups as after a reboot");
        });

        DecidedGroups { path, saved: Mutex::new(read.ok().flatten().unwrap_or_default()) }
    }

    /// Records that a VG's activation has been decided.
    pub fn insert(&self, vg: &VolumeGroup) {
        let mut saved = lock(&self.saved);
        if vg.flags.has(&Flags::CLUSTERED)
            && saved.groups.insert(vg.uuid.to_string())
            && let Err(e) = state::write(&self.path, &*saved, 0o600)
        {
            tracing::error!(vg = %vg.name, error = %e, "cannot save the boot activation state; a restarted daemon will activate all volumes of this volume group");
        }
    }

    pub fn contains(&self, group: Uuid) -> bool {
        lock(&self.saved).groups.contains(&group.to_string())
    }
}
