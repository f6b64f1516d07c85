//! Fencing, quorum, the witness and the watchdog.

use crate::Registry;

/// Registers the cases.
pub fn register(_registry: &mut Registry<'_, '_>) {}
