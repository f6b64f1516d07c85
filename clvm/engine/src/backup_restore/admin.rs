//! The changes that a backup or restore requests from the administration layer, which takes the VG lock and honors lvm.conf.

use serde::{Deserialize, Serialize};

use crate::error::VolumeError;

/// A change to one volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum VolumeChange {
    /// Activates the volume if this host owns its VG, even if it has the activation skip flag.
    Activate,
    /// Creates and activates a linear volume, without wiping it.
    Create {
        /// The minimum size.
        bytes: u64,
        /// Only checks that the volume could be created.
        is_dry_run: bool,
    },
    /// Creates an inactive snapshot store, which is never autoactivated.
    CreateStore {
        /// The size.
        bytes: u64,
        /// The tag that names the source volume.
        tag: String,
    },
    /// Removes a snapshot store.
    RemoveStore,
}

/// Applies [`VolumeChange`]s.
pub trait VolumeAdmin {
    /// Changes the volume `name` in the VG `group`.
    ///
    /// # Errors
    /// The change was refused, or its outcome is unknown.
    fn apply(&self, group: &str, name: &str, change: VolumeChange) -> Result<(), VolumeError>;
}
