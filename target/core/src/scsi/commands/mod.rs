//! The command table, and the handlers of all commands. Command dispatch, the checks that precede dispatch, and REPORT SUPPORTED
//! OPERATION CODES all use this table.

mod alua;
mod atomic;
mod cache;
mod capacity;
pub(crate) mod copy;
mod diagnostics;
pub(crate) mod inquiry;
mod mode_commands;
pub(crate) mod primary;
mod provisioning;
mod read_write;
mod removable;
mod report_supported;
mod reservations;
mod sanitize;
mod verify;

use std::sync::LazyLock;

use crate::scsi::cdb::u8_at;
use crate::scsi::handler::CommandEntry;

/// The command table of each module.
const TABLES: &[&[CommandEntry]] = &[
    primary::COMMANDS,
    inquiry::COMMANDS,
    capacity::COMMANDS,
    read_write::COMMANDS,
    mode_commands::COMMANDS,
    reservations::COMMANDS,
    alua::COMMANDS,
    copy::COMMANDS,
    atomic::COMMANDS,
    verify::COMMANDS,
    provisioning::COMMANDS,
    cache::COMMANDS,
    removable::COMMANDS,
    report_supported::COMMANDS,
    diagnostics::COMMANDS,
    sanitize::COMMANDS,
];

/// The commands indexed by operation code, and sorted by service action within each.
static INDEX: LazyLock<Vec<Vec<&'static CommandEntry>>> = LazyLock::new(|| {
    let mut index: Vec<Vec<&CommandEntry>> = (0..256).map(|_| Vec::new()).collect();
    for entry in TABLES.iter().flat_map(|t| t.iter()) {
        index[usize::from(entry.opcode())].push(entry);
    }

    for entries in &mut index {
        entries.sort_by_key(|e| e.service_action);
    }
    index
});

/// The commands, in order of operation code and service action.
pub(crate) fn table() -> impl Iterator<Item = &'static CommandEntry> {
    INDEX.iter().flatten().copied()
}

/// The entry for a CDB.
pub(crate) fn find(cdb: &[u8]) -> Option<&'static CommandEntry> {
    let entries = &INDEX[usize::from(u8_at(cdb, 0))];
    match entries.as_slice() {
        [only] if only.service_action.is_none() => Some(only),
        several => {
            let action = Some(u16::from(u8_at(cdb, 1) & 0x1f));
            several.iter().find(|e| e.service_action == action).copied()
        }
    }
}

/// Whether any entry has this operation code.
pub(crate) fn known_opcode(opcode: u8) -> bool {
    !INDEX[usize::from(opcode)].is_empty()
}

/// The standard name of a CDB's command.
pub fn command_name(cdb: &[u8]) -> Option<&'static str> {
    find(cdb).map(|e| e.name)
}
