//! Services and their agents.

use crate::Registry;

/// Registers the cases.
pub fn register(_registry: &mut Registry<'_, '_>) {}
