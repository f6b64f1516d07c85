//! What `plinth status` reports, and the repairs that it names.

use crate::Registry;

/// Registers the cases.
pub fn register(_registry: &mut Registry<'_, '_>) {}
