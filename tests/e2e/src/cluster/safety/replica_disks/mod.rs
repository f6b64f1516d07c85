//! The replicator and its disks.

use crate::Registry;

/// Registers the cases.
pub fn register(_registry: &mut Registry<'_, '_>) {}
