//! Fencing, service recovery, health reports and overlapping failures.

mod fencing;
mod overlap;
mod services;
mod status;

use crate::CaseRegistry;

/// Registers the cases.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    fencing::register(registry);
    overlap::register(registry);
    services::register(registry);
    status::register(registry);
}
