//! Collects the command tables of all modules.

use crate::opcodes::CommandEntry;

/// The command table of each module.
pub(crate) const TABLES: &[&[CommandEntry]] = &[
    crate::primary::COMMANDS,
    crate::inquiry::COMMANDS,
    crate::capacity::COMMANDS,
    crate::read_write::COMMANDS,
    crate::mode_commands::COMMANDS,
    crate::reservation::COMMANDS,
    crate::alua::COMMANDS,
    crate::copy::COMMANDS,
    crate::atomic::COMMANDS,
    crate::verify::COMMANDS,
    crate::provisioning::COMMANDS,
    crate::cache::COMMANDS,
    crate::removable::COMMANDS,
    crate::report_supported::COMMANDS,
    crate::diagnostics::COMMANDS,
    crate::sanitize::COMMANDS,
];
