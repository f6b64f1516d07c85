//! GFS2 mounts, their options and the tools that guard them.

use crate::Registry;

/// Registers the cases.
pub fn register(_registry: &mut Registry<'_, '_>) {}
