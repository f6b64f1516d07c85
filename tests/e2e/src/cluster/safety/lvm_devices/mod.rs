//! Volumes identify their disks and lock before they write.

use crate::Registry;

/// Registers the cases.
pub fn register(_registry: &mut Registry<'_, '_>) {}
