//! The command table: the supported commands, with the allowed CDB bits and the preconditions of each. Command dispatch, the checks
//! that precede dispatch, and REPORT SUPPORTED OPERATION CODES all use this table.

use std::sync::LazyLock;

use crate::cdb::u8_at;
use crate::task::CommandHandler;
use crate::{LuConfig, LuKind};

/// The kind of access that a command needs, for reservation conflict checks (SPC-4 table 67, SBC-3 table 13).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MediumAccess {
    /// Allowed under any reservation.
    Always,
    /// Reads the medium or the LUN's state. Conflicts with another nexus's Exclusive Access reservation.
    Read,
    /// Changes the medium or the LUN's state. Conflicts with any reservation of another nexus.
    Write,
    /// The handler checks for conflicts itself (persistent reservation commands, RESERVE, RELEASE).
    CheckedByHandler,
}

/// A command's preconditions, and the conditions that it ignores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Preconditions {
    /// Runs despite a pending unit attention, and leaves it pending (SAM-5 5.14.2).
    pub(crate) ignores_attention: bool,
    /// Needs the medium: online, loaded, started.
    pub(crate) medium: bool,
    /// Refused if the LUN is write-protected.
    pub(crate) writable: bool,
    /// Runs while a sanitize operation is in progress (SBC-3 4.11.2).
    pub(crate) during_sanitize: bool,
    /// Also supported by a LUN without a medium (the controller).
    pub(crate) allows_any_lun_kind: bool,
    /// Supported only by thin-provisioned LUNs.
    pub(crate) thin: bool,
}

/// The preconditions of commands that are always answered, such as INQUIRY.
pub(crate) const INQUIRY_LIKE: Preconditions = Preconditions {
    ignores_attention: true,
    medium: false,
    writable: false,
    during_sanitize: true,
    allows_any_lun_kind: true,
    thin: false,
};
/// Reports or changes the LUN's state, not the medium.
pub(crate) const UNIT: Preconditions = Preconditions {
    ignores_attention: false,
    medium: false,
    writable: false,
    during_sanitize: false,
    allows_any_lun_kind: true,
    thin: false,
};
/// As [`UNIT`], and allowed during a sanitize operation.
pub(crate) const UNIT_ANY_TIME: Preconditions = Preconditions { during_sanitize: true, ..UNIT };
/// Reads the medium.
pub(crate) const READS: Preconditions = Preconditions { medium: true, allows_any_lun_kind: false, ..UNIT };
/// Changes the medium.
pub(crate) const WRITES: Preconditions = Preconditions { writable: true, ..READS };

/// One command.
pub(crate) struct CommandEntry {
    pub(crate) opcode: u8,
    /// SERVICE ACTION (bits 4-0 of byte 1), if the operation code has one.
    pub(crate) service_action: Option<u16>,
    pub(crate) name: &'static str,
    /// CDB USAGE DATA (SPC-4 6.35.3): the operation code, followed by the bits that are evaluated. It has the same length as the
    /// CDB.
    pub(crate) usage: &'static [u8],
    pub(crate) access: MediumAccess,
    pub(crate) needs: Preconditions,
    /// The nominal and recommended timeout in seconds (SPC-4 6.35.4), or 0 if not reported.
    pub(crate) timeout_seconds: u16,
    pub(crate) handler: CommandHandler,
}

impl CommandEntry {
    /// Whether a LUN with this configuration supports the command.
    pub(crate) fn is_supported_by(&self, config: &LuConfig) -> bool {
        let needs = self.needs;
        (needs.allows_any_lun_kind || config.kind == LuKind::Disk)
            && (config.thin || !needs.thin)
            && !self.is_disabled(config)
    }

    /// Whether the configuration rules the command out, mostly because other nodes would not see the state that it creates.
    fn is_disabled(&self, config: &LuConfig) -> bool {
        match (self.opcode, self.service_action) {
            // Reservation commands, and atomic commands, which must exclude other writes.
            (0x16 | 0x17 | 0x56 | 0x57 | 0x5e | 0x5f | 0x89 | 0x8b | 0x9c, _) => {
                config.has_uncoordinated_writers()
            }
            (0x04 | 0x48, _) if config.forbids_erasure => true,
            // Format state and mode parameters.
            (0x04 | 0x48 | 0x15 | 0x55, _) => config.is_shared,
            // Port states.
            (0xa4, Some(0x0a)) => config.is_shared || config.is_cluster_managed,
            _ => false,
        }
    }

    /// Whether the command changes the LUN for other nexuses without changing its data: mode parameters, reservations, port
    /// states, or loading and ejecting.
    pub(crate) fn changes_shared_settings(&self, cdb: &[u8]) -> bool {
        match self.opcode {
            0x15 | 0x16 | 0x55 | 0x56 | 0x5f | 0xa4 => true,
            // LOEJ
            0x1b => u8_at(cdb, 4) & 0x02 != 0,
            _ => false,
        }
    }

    /// The command's class: `Some(false)` for an ordinary read of the medium, `Some(true)` for an ordinary write, and otherwise
    /// `None`. All commands of a class are subject to the same checks.
    pub(crate) fn class(&self) -> Option<bool> {
        match (self.access, self.needs.writable) {
            _ if !self.needs.medium || self.needs.ignores_attention => None,
            _ if self.needs.thin || self.needs.during_sanitize => None,
            (MediumAccess::Read, false) => Some(false),
            (MediumAccess::Write, true) => Some(true),
            _ => None,
        }
    }
}

/// The commands indexed by operation code, and sorted by service action within each.
static INDEX: LazyLock<Vec<Vec<&'static CommandEntry>>> = LazyLock::new(|| {
    let mut index: Vec<Vec<&CommandEntry>> = (0..256).map(|_| Vec::new()).collect();
    for entry in crate::commands::TABLES.iter().flat_map(|t| t.iter()) {
        index[usize::from(entry.opcode)].push(entry);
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
