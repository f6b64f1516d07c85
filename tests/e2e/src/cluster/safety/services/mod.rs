//! Services and their agents.

mod repairs;

use crate::CaseRegistry;
use crate::cluster::{Case, add};

const CASES: &[Case] = &[("e2e::ha_target::documented_repairs_restore_the_target", 4, repairs::all)];

/// Registers the cases.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    add(registry, CASES, crate::LONG_TIMEOUT);
}
