//! The changes that a backup or restore requests from the administration layer, which takes the VG lock and honors lvm.conf.

pub use clvm_api::helper::VolumeChange;

use crate::error::VolumeError;

/// Applies [`VolumeChange`]s.
pub trait VolumeAdmin {
    /// Changes the volume `name` in the VG `group`.
    ///
    /// # Errors
    /// The change was refused, or its outcome is unknown.
    fn apply(&self, group: &str, name: &str, change: VolumeChange) -> Result<(), VolumeError>;
}
