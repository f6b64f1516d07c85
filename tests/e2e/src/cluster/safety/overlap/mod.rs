//! Seeded overlapping failures of whole machines.

use crate::Registry;

/// Registers the cases.
pub fn register(_registry: &mut Registry<'_, '_>) {}
